//! Whose keys a device may use.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncekey_client::{
    ContactCode, ContactInfo, SafetyNumber, TrustDecision, TrustEventKind, Verification,
    internal::Fingerprint,
};
use oncekey_types::TimestampMs;
use oncekey_x3dh::keys::AccountPublic;

use crate::{
    calls::export_of,
    clock::MINUTE,
    ledger::{Acceptance, Id, Memory, ShownTrust, User},
    servers::Log,
    world::{Owner, USERS, World},
};

/// How soon a device learns of a new device list if the servers answer.
const LEARNS_WITHIN: Duration = MINUTE.saturating_mul(10);

impl World {
    pub(crate) fn note_removal(&mut self, by: Id, id: Id) {
        let now = self.now();
        self.installs[id].removed.get_or_insert(now);
        self.installs[by].memory.known_removed.insert(id);
    }

    pub(crate) fn note_decision(&mut self, id: Id, peer: User, decision: TrustDecision) {
        let at = self.now();
        let relation = self.ledger.relation_mut(self.user(id), peer);
        match decision {
            TrustDecision::Accept => {
                relation.acceptances.push(Acceptance { at, on: id });
                self.installs[id].memory.accepted.insert(peer, at);
            }
            TrustDecision::Reject => relation.has_rejected = true,
        }
    }

    pub(crate) fn note_verification(&mut self, id: Id, peer: User) {
        self.note_decision(id, peer, TrustDecision::Accept);
        self.ledger.relation_mut(self.user(id), peer).has_verified |= self.installs[id].is_honest();
    }

    /// Only the user makes a contact verified, and only the user ends that.
    pub(crate) fn check_contact(&mut self, id: Id, peer: User, contact: &ContactInfo) {
        let is_unconfirmed = contact.is_unconfirmed;
        let shown = contact.verification.map(|level| ShownTrust { level, is_unconfirmed });
        self.installs[id].screen.trust.insert(peer, shown);
        if !self.installs[id].is_honest() || self.may_trust_thief(id) {
            return;
        }
        let relation = self.ledger.relation(self.user(id), peer);
        let memory = &self.installs[id].memory;
        let is_verified = contact.verification == Some(Verification::Verified);
        if is_verified && !relation.has_verified {
            self.violation(
                id,
                &format!("shows a contact as verified whom nobody has verified: {peer}"),
            );
        }
        let may_have_ended = relation.has_resolved || self.was_revised(id, peer);
        if !is_verified && memory.verified.contains(peer) && !may_have_ended {
            self.violation(id, &format!("forgets that a contact is verified: {peer}"));
        }
        self.installs[id].memory.verified.extend(is_verified.then_some(peer));
    }

    /// Whether the application was told that another device, or its removal, has changed the trust
    /// in `peer`.
    fn was_revised(&self, id: Id, peer: User) -> bool {
        let mut events = self.installs[id].screen.events.iter();
        events.any(|event| {
            event.user.as_str() == peer && matches!(event.kind, TrustEventKind::TrustRevised)
        })
    }

    pub(crate) fn note_restore(&mut self, id: Id, memory: Memory) {
        let install = &mut self.installs[id];
        let newer = std::mem::replace(&mut install.memory, memory);
        install.memory.anonymous.retain(|peer| newer.anonymous.contains(peer));
        install.restores += 1;
        self.ledger.stale_prekeys.insert(id);
        for peer in USERS {
            self.note_lost_sessions(id, peer);
            // A device that this one has just paired may still wait for the code that is lost now.
            if newer.anonymous.contains(peer) && !self.installs[id].memory.anonymous.contains(peer)
            {
                self.allow_name(self.user(id), peer);
            }
        }
    }

    /// Whether `id` had to know at the time `at` that the list of `peer` has `changed`.
    fn must_know(&self, id: Id, peer: User, changed: TimestampMs, at: TimestampMs) -> bool {
        let install = &self.installs[id];
        let is_served = at.since(install.last_failure) > LEARNS_WITHIN;
        let limit = if is_served { LEARNS_WITHIN } else { install.preset.config().max_list_age };
        at.since(changed) > limit && !self.ledger.rolled_back.contains(peer)
    }

    /// Whether `id` may still trust a stolen device of its own user.
    pub(crate) fn may_trust_thief(&self, id: Id) -> bool {
        let stolen =
            self.select(|install| install.user == self.user(id) && install.owner == Owner::Thief);
        stolen.iter().any(|thief| !self.installs[id].memory.known_removed.contains(thief))
    }

    /// Checks that `id` may exchange a message with `other`, which was written or encrypted at the
    /// time `at`.
    pub(crate) fn check_peer(
        &mut self,
        id: Id,
        other: Id,
        at: TimestampMs,
        shown: Option<ShownTrust>,
    ) {
        let peer = self.user(other);
        let memory = &self.installs[id].memory;
        let name = self.name(other);
        if memory.known_removed.contains(&other) {
            self.violation(id, &format!("trusts a device that it knows to be removed: {name}"));
        }
        let left = self.installs[other].logged_out.or(self.installs[other].removed);
        if left.is_some_and(|left| self.must_know(id, peer, left, at)) {
            self.violation(id, &format!("has not learned of a removal in time: {name}"));
        }
        if self.installs[other].owner == Owner::Impostor {
            self.check_false_keys(id, peer, shown);
        }
    }

    /// False keys work only at a first contact, and are never more than trusted on first use.
    pub(crate) fn check_false_keys(&mut self, id: Id, peer: User, shown: Option<ShownTrust>) {
        let relation = self.ledger.relation(self.user(id), peer);
        if relation.has_accepted_false_keys || self.may_trust_thief(id) {
            return;
        }
        if self.installs[id].memory.pinned.contains(peer) {
            self.violation(
                id,
                &format!("uses false keys although it has had the true ones: {peer}"),
            );
        } else if !relation.may_be_deceived {
            self.violation(id, &format!("uses false keys that it could have refused: {peer}"));
        } else if shown.is_some_and(|shown| shown.level != Verification::TrustedOnFirstUse) {
            self.violation(id, &format!("shows false keys as {shown:?}: {peer}"));
        } else if self.log == Log::Witnessed && shown.is_some_and(|shown| !shown.is_unconfirmed) {
            self.violation(id, &format!("does not mark false keys that are not logged: {peer}"));
        }
        self.installs[id].memory.deceived_about.insert(peer);
    }

    /// The account key that has signed the list on which `id` is.
    fn account_of(&self, id: Id) -> AccountPublic {
        *self.installs[self.installs[id].primary].keys.account().unwrap().public()
    }

    /// Like [`account_of`](Self::account_of), also for a device that is on no list yet.
    pub(crate) fn account_key_of(&self, id: Id) -> Option<AccountPublic> {
        Some(*self.installs[self.installs[id].primary].keys.account()?.public())
    }

    /// The true account keys of the users whom `id` has pinned, unless it may use false ones.
    pub(crate) fn pinned_account_keys(&self, id: Id) -> BTreeMap<User, AccountPublic> {
        let key =
            |user: &User| Some((*user, self.account_key_of(*self.devices_of(user).first()?)?));
        let is_true =
            |user: &&User| !self.ledger.relation(self.user(id), user).has_accepted_false_keys;
        self.installs[id].memory.pinned.iter().filter(is_true).filter_map(key).collect()
    }

    /// Those of the `peers` for whom `id` uses an impostor's key, and remembers no true device.
    pub(crate) async fn known_only_as_impostors(&self, id: Id, peers: &[User]) -> BTreeSet<User> {
        let impostors = self.select(|install| install.owner == Owner::Impostor);
        if impostors.is_empty() {
            return BTreeSet::new();
        }

        let records = export_of(&self.messenger(id)).await.trust;
        let is_only_impostor = |peer: &User| {
            let Some(record) = records.iter().find(|record| record.user().as_str() == *peer) else {
                return false;
            };
            let is_in_use = |key| record.account().is_some_and(|account| Some(account) == key);
            let remembers_true_device = self.installs.iter().any(|install| {
                let identity = Fingerprint::of(install.keys.identity().public());
                // An impostor can put a true device on his own list.
                let is_known = record.fingerprints().contains(&identity)
                    || record.departure_of(install.address.device(), identity).is_some();
                install.owner != Owner::Impostor && is_known
            });
            impostors.iter().any(|impostor| is_in_use(self.account_key_of(*impostor)))
                && !remembers_true_device
        };
        peers
            .iter()
            .copied()
            .filter(|peer| *peer != self.user(id))
            .filter(is_only_impostor)
            .collect()
    }

    pub(crate) fn check_contact_code(&self, id: Id, code: &ContactCode) {
        if self.installs[id].is_honest() && code.account != self.account_of(id) {
            self.violation(id, "shows a contact code with a false account key");
        }
    }

    /// Whichever key of the peer a safety number has, the other one is the user's true key.
    pub(crate) fn check_safety_number(&self, id: Id, peer: User, number: &SafetyNumber) {
        let has_own_key =
            self.ledger.account_keys.iter().any(|key| self.number_with(id, peer, key) == *number);
        if self.installs[id].is_honest() && !has_own_key {
            self.violation(id, "shows a safety number with a false key of its own user");
        }
    }

    pub(crate) fn is_true_key(&self, peer: &str, key: Option<AccountPublic>) -> bool {
        self.devices_of(peer).first().is_some_and(|id| key == Some(self.account_of(*id)))
    }

    pub(crate) fn is_true_number(&self, id: Id, peer: &str, number: &SafetyNumber) -> bool {
        let devices = self.devices_of(peer);
        devices.first().is_some_and(|other| {
            self.number_with(id, peer, &self.account_of(*other)).to_string() == number.to_string()
        })
    }

    fn number_with(&self, id: Id, peer: &str, key: &AccountPublic) -> SafetyNumber {
        SafetyNumber::new((&self.account_of(id), self.user(id).as_bytes()), (key, peer.as_bytes()))
    }

    /// Whether the application has got an event that puts the account key of `peer` in doubt.
    pub(crate) fn was_warned(&self, id: Id, peer: &str) -> bool {
        let mut events = self.installs[id].screen.events.iter();
        events.any(|event| {
            event.user.as_str() == peer
                && !matches!(event.kind, TrustEventKind::DevicesChanged { .. })
        })
    }
}
