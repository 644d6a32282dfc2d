//! Codes, safety numbers and decisions about other users.

use oncekey_client::{
    ContactCode, Error, Reason, SafetyNumber, TrustDecision, TrustEvent, Verification,
};

use crate::{
    ledger::{BlockDecision, Id, User},
    world::{UNKNOWN_SENDER, USERS, World, user_named},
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
        self.insist(guest, &what, async |messenger| messenger.add_contact(peer, &code).await)
            .await?;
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

    /// The number of the account key in use, and that of an offered one.
    async fn safety_numbers(&mut self, id: Id, peer: User) -> Option<Vec<SafetyNumber>> {
        self.note_naming(id, peer);
        let what = format!("shows the safety number with {peer}");
        let numbers =
            self.call(id, &what, async |messenger| messenger.safety_number(peer).await).await?;
        self.check_safety_number(id, peer, &numbers.current);
        Some([numbers.current].into_iter().chain(numbers.offered).collect())
    }

    /// The user of `id` types in the digits that `other` shows.
    pub(crate) async fn compare_safety_numbers(&mut self, id: Id, other: Id) -> Option<()> {
        let peer = self.user(other);
        self.safety_numbers(id, peer).await?;
        let number = self.safety_numbers(other, self.user(id)).await?.pop()?;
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

    /// Blocks `peer`, or lifts the block if this device shows one.
    pub(crate) async fn toggle_block(&mut self, id: Id, peer: User) -> Option<()> {
        let was_blocked = self.messenger(id).contact(peer).await.unwrap().is_blocked;
        if was_blocked {
            self.insist(id, &format!("unblocks {peer}"), async |messenger| {
                messenger.unblock(peer).await
            })
            .await?;
        } else {
            self.insist(id, &format!("blocks {peer}"), async |messenger| {
                messenger.block(peer).await
            })
            .await?;
        }

        let decision = BlockDecision { at: self.now(), is_blocked: !was_blocked };
        self.ledger.relation_mut(self.user(id), peer).blocks.push(decision);
        self.installs[id].memory.blocks.insert(peer, decision);
        Some(())
    }

    /// Ends a rejection, if one of the keys that the device shows for `peer` is the true one.
    pub(crate) async fn accept_true_key(&mut self, id: Id, peer: User) -> Option<()> {
        self.note_naming(id, peer);
        let has_verified = self.ledger.relation(self.user(id), peer).has_verified;
        let is_undecided =
            self.call(id, "looks up", async |messenger| match messenger.devices(peer).await {
                Err(Error::KeysUnavailable(Reason::Undecided)) => Ok(true),
                // A block hides whether a key is undecided, and to accept it ends its verification.
                Err(Error::KeysUnavailable(Reason::Blocked)) => Ok(!has_verified),
                _ if messenger.contact(peer).await?.is_rejected => Ok(true),
                devices => {
                    Ok(devices?.iter().any(|device| device.unusable == Some(Reason::Undecided)))
                }
            });
        if !is_undecided.await? {
            return None;
        }

        let numbers = self.safety_numbers(id, peer).await?;
        let digits =
            numbers.iter().find(|number| self.is_true_number(id, peer, number))?.to_string();
        self.note_decision(id, peer, TrustDecision::Accept);
        self.call(id, &format!("accepts the key of {peer}"), async |messenger| {
            messenger.set_account_trust(peer, &digits, TrustDecision::Accept).await
        })
        .await
    }

    /// Decides the events for which messages wait in the same way, without a look at them.
    pub(crate) async fn resolve_blindly(&mut self, id: Id, decision: TrustDecision) {
        for event in self.show_events(id).await {
            if event.needs_decision() {
                self.resolve(id, &event, decision).await;
            }
        }
    }

    /// Shows the open events, and the state of each contact.
    pub(crate) async fn show_contacts(&mut self, id: Id) {
        self.show_events(id).await;
        let user = self.user(id);
        let contacts = self.messenger(id).contacts().await.unwrap();
        for peer in USERS.into_iter().chain([UNKNOWN_SENDER]).filter(|peer| *peer != user) {
            let contact = self.messenger(id).contact(peer).await.unwrap();
            if contact.verification.is_some() && !contacts.contains(&contact) {
                self.violation(id, &format!("does not list a contact: {peer}"));
            }
            self.check_block(id, peer, &contact);
            self.check_contact(id, peer, &contact);
        }
    }

    pub(crate) async fn show_events(&mut self, id: Id) -> Vec<TrustEvent> {
        let events = self.messenger(id).trust_events().await.unwrap();
        events.iter().for_each(|event| self.check_event(id, event));
        events
    }

    /// Decides about changed keys as a user who asks the peer does. Returns how many there were.
    pub(crate) async fn resolve_carefully(&mut self, id: Id) -> usize {
        let mut events = self.show_events(id).await;
        events.retain(TrustEvent::needs_decision);
        for event in &events {
            let is_true = self.is_true_key(event.user.as_str(), event.offered_account());
            let decision = if is_true { TrustDecision::Accept } else { TrustDecision::Reject };
            self.resolve(id, event, decision).await;
        }
        events.len()
    }

    async fn resolve(&mut self, id: Id, event: &TrustEvent, decision: TrustDecision) {
        let peer = user_named(event.user.as_str());
        self.note_decision(id, peer, decision);
        self.ledger.relation_mut(self.user(id), peer).has_resolved = true;
        if decision == TrustDecision::Accept && !self.is_true_key(peer, event.offered_account()) {
            self.ledger.relation_mut(self.user(id), peer).has_accepted_false_keys = true;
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

    pub(crate) async fn rotate_access_key(&mut self, id: Id) {
        self.insist(id, "rotates the access key", async |messenger| {
            messenger.rotate_access_key().await
        })
        .await;
    }
}
