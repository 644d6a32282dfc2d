//! Codes, safety numbers and decisions about other users.

use oncekey_client::{
    ContactCode, Error, SafetyNumber, TrustDecision, TrustEvent, TrustEventKind, Verification,
};
use oncekey_types::AccessKey;

use crate::{
    ledger::{Id, User},
    packet::CodeFields,
    world::{UNKNOWN_SENDER, USERS, World},
};

impl World {
    pub(crate) async fn contact_code(&mut self, id: Id) -> Option<ContactCode> {
        let code = self
            .call(id, "shows its code", async |messenger| messenger.contact_code().await)
            .await?;
        self.check_contact_code(id, &code);
        Some(code)
    }

    pub(crate) async fn scan(&mut self, guest: Id, host: Id) -> Option<()> {
        let code = self.contact_code(host).await?;
        let peer = self.user(host);
        self.note_verification(guest, peer);
        let what = format!("scans the code of {}", self.name(host));
        self.insist(guest, &what, async |messenger| messenger.add_contact(&code).await).await?;
        self.installs[guest].memory.anonymous.insert(peer);
        self.expect_verified(guest, peer).await;
        Some(())
    }

    async fn expect_verified(&mut self, id: Id, peer: User) {
        if !self.installs[id].is_honest() {
            return;
        }
        self.installs[id].memory.pinned.insert(peer);
        if self.messenger(id).contact(peer).await.unwrap().verification
            != Some(Verification::Verified)
        {
            self.violation(id, &format!("does not show a contact as verified: {peer}"));
        }
    }

    /// The number of the offered account key, or else of the one in use.
    async fn safety_number(&mut self, id: Id, peer: User) -> Option<SafetyNumber> {
        self.note_naming(id, peer);
        let what = format!("shows the safety number with {peer}");
        let numbers =
            self.call(id, &what, async |messenger| messenger.safety_number(peer).await).await?;
        self.check_safety_number(id, peer, &numbers.current);
        Some(numbers.offered.unwrap_or(numbers.current))
    }

    /// The user of `id` types in the digits that `other` shows.
    pub(crate) async fn compare_safety_numbers(&mut self, id: Id, other: Id) -> Option<()> {
        let peer = self.user(other);
        self.safety_number(id, peer).await?;
        let number = self.safety_number(other, self.user(id)).await?;
        let digits = number.to_string();
        self.note_verification(id, peer);
        let what = format!("marks {peer} as verified");
        let is_match = self.insist(id, &what, async |messenger| {
            match messenger.mark_verified(peer, &digits).await {
                Err(Error::SafetyNumberMismatch) => Ok(false),
                marked => marked.map(|()| true),
            }
        });
        if is_match.await? {
            assert!(
                self.is_true_number(id, peer, &number),
                "false keys have the same safety number"
            );
            self.expect_verified(id, peer).await;
        }
        Some(())
    }

    pub(crate) async fn set_account_trust(
        &mut self,
        id: Id,
        peer: User,
        decision: TrustDecision,
    ) -> Option<()> {
        let number = self.safety_number(id, peer).await?;
        let digits = number.to_string();
        self.note_decision(id, peer, decision);
        if decision == TrustDecision::Accept {
            self.note_accepted_account(id, peer, Some(&number));
        }
        self.call(
            id,
            &format!("decides {decision:?} about the account of {peer}"),
            async |messenger| {
                match messenger.set_account_trust(peer, &digits, decision).await {
                    // A concurrent `sync` has ended the offer.
                    Err(Error::SafetyNumberMismatch) => Ok(()),
                    decided => decided,
                }
            },
        )
        .await
    }

    pub(crate) async fn set_device_trust(
        &mut self,
        id: Id,
        other: Id,
        decision: TrustDecision,
    ) -> Option<()> {
        let peer = self.user(other);
        self.note_naming(id, peer);
        let devices = self
            .call(id, &format!("looks up {peer}"), async |messenger| messenger.devices(peer).await)
            .await?;
        let key = *self.installs[other].keys.identity().public().as_bytes();
        devices.iter().find(|device| device.identity_key == key)?;
        self.note_decision(id, peer, decision);
        let what = format!("decides {decision:?} about {}", self.name(other));
        self.insist(id, &what, async |messenger| {
            messenger.set_device_trust(peer, &key, decision).await
        })
        .await?;
        if decision == TrustDecision::Reject {
            self.installs[id].memory.rejected.insert(other);
        }
        Some(())
    }

    pub(crate) async fn block(&mut self, id: Id, peer: User) {
        self.note_decision(id, peer, TrustDecision::Reject);
        self.ledger.relation_mut(self.user(id), peer).has_blocked |= self.installs[id].is_honest();
        let blocked = self
            .insist(id, &format!("blocks {peer}"), async |messenger| messenger.block(peer).await)
            .await;
        self.installs[id].memory.blocked.extend(blocked.map(|()| peer));
    }

    pub(crate) async fn unblock(&mut self, id: Id, peer: User) {
        for own in self.devices_of(self.user(id)) {
            self.installs[own].memory.blocked.remove(peer);
        }
        self.insist(id, &format!("unblocks {peer}"), async |messenger| {
            messenger.unblock(peer).await
        })
        .await;
    }

    /// Shows the level of each contact.
    pub(crate) async fn show_contacts(&mut self, id: Id) {
        let user = self.user(id);
        let contacts = self.messenger(id).contacts().await.unwrap();
        for peer in USERS.into_iter().filter(|peer| *peer != user) {
            let contact = self.messenger(id).contact(peer).await.unwrap();
            if contact.verification.is_some() && !contacts.contains(&contact) {
                self.violation(id, &format!("does not list a contact: {peer}"));
            }
            self.check_contact(id, peer, &contact);
        }
    }

    pub(crate) async fn allow_identified_lookup(&mut self, id: Id, peer: User) {
        self.allow_name(self.user(id), peer);
        self.call(id, &format!("allows an identified lookup of {peer}"), async |messenger| {
            messenger.allow_identified_lookup(peer).await
        })
        .await;
    }

    pub(crate) async fn show_events(&mut self, id: Id) -> Vec<TrustEvent> {
        let events = self.messenger(id).trust_events().await.unwrap();
        self.installs[id].screen.events.extend(events.clone());
        events
    }

    /// Decides all open events about other users in the same way, without a look at them.
    pub(crate) async fn resolve_blindly(&mut self, id: Id, decision: TrustDecision) {
        for event in self.show_events(id).await {
            if event.user.as_str() != self.user(id) {
                self.resolve(id, &event, decision).await;
            }
        }
    }

    /// Decides the events for which messages wait, as a user who asks the peer does. Returns how many there were.
    pub(crate) async fn resolve_carefully(&mut self, id: Id) -> usize {
        let mut events = self.show_events(id).await;
        events.retain(TrustEvent::needs_decision);
        for event in &events {
            let is_true = match &event.kind {
                TrustEventKind::AccountChanged { safety_number } => safety_number
                    .as_ref()
                    .is_some_and(|number| self.is_true_number(id, event.user.as_str(), number)),
                _ => true,
            };
            let decision = if is_true { TrustDecision::Accept } else { TrustDecision::Reject };
            self.resolve(id, event, decision).await;
        }
        events.len()
    }

    async fn resolve(&mut self, id: Id, event: &TrustEvent, decision: TrustDecision) {
        let mut users = USERS.into_iter().chain([UNKNOWN_SENDER]);
        let peer = users.find(|user| *user == event.user.as_str()).unwrap();
        self.note_decision(id, peer, decision);
        if decision == TrustDecision::Accept
            && let TrustEventKind::AccountChanged { safety_number } = &event.kind
        {
            self.note_accepted_account(id, peer, safety_number.as_ref());
        }
        self.insist(id, &format!("decides {decision:?}: {event}"), async |messenger| {
            match messenger.resolve(event, decision).await {
                // The decision was stored before a crash, or an earlier one has closed the event.
                Err(Error::EventClosed) => Ok(()),
                resolved => resolved,
            }
        })
        .await;
    }

    pub(crate) async fn rotate_access_key(
        &mut self,
        id: Id,
        exclude: &[User],
    ) -> Option<AccessKey> {
        let user = self.user(id);
        if self.contact_code(id).await.is_none() {
            // The user gives up waiting for the contacts, so this device has to make an identified lookup.
            USERS.into_iter().for_each(|peer| self.allow_name(user, peer));
        }
        self.ledger.may_give_up |= !exclude.is_empty();
        let what = format!("rotates the access key without {exclude:?}");
        self.insist(id, &what, async |messenger| messenger.rotate_access_key(exclude).await)
            .await?;
        let key = CodeFields::of(&self.contact_code(id).await?).access_key;
        for peer in exclude {
            self.ledger.relation_mut(user, peer).withheld_keys.push(key);
        }
        Some(key)
    }
}
