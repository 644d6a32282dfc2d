//! Applies evidence from devices, both the contact's and those of this device's user.

use std::collections::BTreeSet;

use oncekey_types::{DeviceId, Epoch};
use oncekey_x3dh::keys::{AccountPublic, IdentityPublic};

use super::state::Transition;
use crate::{
    protocol::{
        Basis, Contradiction, DecisionsRevoked, Fact, Fingerprint, NewDevices, PairingProof,
        PairingSecret, PeerDevice, PinnedDeviceList, SessionId, SessionReplaced, Statement,
        TrustChange,
    },
    trust::{
        events::EventFilter,
        evidence::{Header, Refusal},
        record::{ListPosition, TrustRecord},
    },
};

impl Transition<'_> {
    pub(super) fn on_header(&mut self, header: Header<'_>) {
        let Header { sender, list, access_key, held_since } = header;
        if self.record.check_listed(sender.device, sender.fingerprint()).is_err() {
            return;
        }
        let pinned = self.record.list().map(PinnedDeviceList::seq);
        let announced = self.record.announced_list();
        let is_newer = Some(list) > pinned.max(announced.map(|position| position.seq));
        let is_void = held_since.is_some_and(|arrived| self.predates_rewind(arrived));
        if is_newer && !is_void {
            let device = sender.fingerprint();
            let arrived = self.context.now;
            self.record.pin.announced = Some(ListPosition { seq: list, device, arrived });
        }
        let Some(key) = access_key.filter(|_| !self.is_own()) else { return };
        if self.record.lookup().is_some() {
            self.add_spare_access_key(key);
        } else {
            // The list was read with the key of a forged envelope. If the record stayed without a key, a reply to this
            // sender would allow identified lookups.
            self.adopt_access_key(key);
        }
    }

    pub(super) fn on_logout(&mut self, peer: &PeerDevice) {
        if self.record.check_listed(peer.device, peer.fingerprint()).is_err() {
            return;
        }
        let pin = &mut self.record.pin;
        if pin.logouts.contains_key(&peer.device) {
            return;
        }
        pin.logouts.insert(peer.device, self.context.now);
        // The announcement alone confirms nothing, so the device counts as registered until the servers have been asked.
        if pin.checked.is_none() && !pin.registered.contains(&peer.device) {
            pin.registered.push(peer.device);
        }
    }

    pub(super) fn on_session_replaced(
        &mut self,
        peer: &PeerDevice,
        session: Option<SessionId>,
        policy: NewDevices,
    ) {
        if session
            .is_some_and(|session| self.record.accepted_sessions.contains(&(peer.device, session)))
        {
            return;
        }
        self.raise_again(TrustChange::Session(SessionReplaced {
            user: peer.user.clone(),
            device: peer.device,
            identity: peer.identity,
            is_waiting: policy == NewDevices::AskUser,
            session,
        }));
    }

    pub(super) fn on_identity_used(
        &mut self,
        device: DeviceId,
        identity: &IdentityPublic,
    ) -> Result<(), Refusal> {
        if !self.record.allows_session(device, identity) {
            return Err(Refusal::Stale);
        }
        self.record.is_known = true;
        if self.record.pinned_identity(device).is_none() {
            self.record.identities.push((device, *identity));
        }
        Ok(())
    }

    pub(super) fn on_statements(
        &mut self,
        sender: Fingerprint,
        statements: &[Statement],
        listed: &[Fingerprint],
    ) {
        if statements.is_empty() {
            return;
        }
        self.make_known();
        let former = self.record.account();
        let former_rewind = self.record.statements.last_rewind();
        let was_in_conflict = self.has_conflicting_first_uses();
        let me = Fingerprint::of(self.context.me.identity().public());
        for statement in statements {
            // A stolen device must not be able to overrule its own rejection.
            let involved = [me, sender, statement.author.unwrap_or(sender)];
            let is_about_involved_device =
                matches!(statement.fact, Fact::Device(device, _) if involved.contains(&device));
            if is_about_involved_device {
                continue;
            }
            if !self.is_shared(&statement.fact) {
                continue;
            }
            self.record.statements.merge(sender, statement, self.context.now);
        }
        self.record.statements.retain_sources(listed);
        if self.record.statements.last_rewind() > former_rewind {
            let announced = self.record.pin.announced;
            self.record.pin.announced =
                announced.filter(|list| !self.predates_rewind(list.arrived));
        }
        let account = self.record.account();
        if former.is_some() && former != account && !self.has_shown_offer_of(account) {
            self.raise_again(self.contradiction(Contradiction::Replaced));
        } else if self.has_conflicting_first_uses() && !was_in_conflict {
            self.raise_again(self.contradiction(Contradiction::BetweenOwnDevices));
        }
        self.close_decided_devices();
    }

    /// Whether the application has seen the event that offers `account`.
    fn has_shown_offer_of(&self, account: Option<AccountPublic>) -> bool {
        let is_offered = self.record.offered_list().map(|list| *list.account()) == account;
        let mut unseen = self.record.events.changes(EventFilter::New);
        is_offered && !unseen.any(|change| matches!(change, TrustChange::Account(_)))
    }

    /// Whether servers have shown different account keys to this user's devices, and the user has chosen none.
    pub(super) fn has_conflicting_first_uses(&self) -> bool {
        match self.record.statements.account() {
            Some((key, Basis::FirstUse)) => self.record.statements.has_other_account(&key),
            _ => false,
        }
    }

    /// Revokes all statements of the devices that are no longer `listed`, because nobody knows when a removed device
    /// was stolen.
    pub(super) fn on_own_devices(&mut self, listed: &[Fingerprint]) {
        let before = Effects::of(&self.record);
        self.record.statements.retain_sources(listed);
        let after = Effects::of(&self.record);
        if before == after {
            return;
        }
        if !after.has_access_key {
            self.record.failure = None;
        }
        let mut revoked = DecisionsRevoked {
            user: self.record.user.clone(),
            was_verified: before.verified.is_some() && before.verified != after.verified,
            was_blocked: before.is_blocked && !after.is_blocked,
        };
        // A verified key needs no proof from the log. Without its verification, it must pass that
        // check before the next message.
        if revoked.was_verified && self.record.is_unconfirmed() {
            self.record.pin.checked = None;
        }
        for unseen in self.record.events.changes(EventFilter::New) {
            if let TrustChange::DecisionsRevoked(unseen) = unseen {
                revoked.was_verified |= unseen.was_verified;
                revoked.was_blocked |= unseen.was_blocked;
            }
        }
        self.raise_again(TrustChange::DecisionsRevoked(revoked));
    }

    pub(super) fn on_own_list(
        &mut self,
        list: &PinnedDeviceList,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        let account = *list.account();
        if self
            .record
            .list()
            .is_some_and(|pinned| *pinned.account() == account && pinned.seq() > list.seq())
        {
            return Err(Refusal::Stale);
        }
        self.record.offer = None;
        if self.held_account() == Some(account) && self.record.verified_account() != Some(account) {
            self.add_statement(Fact::Account(account, Basis::Verified));
            self.record.pairing_secret = None;
        }
        if self.record.account() != Some(account) {
            return Err(Refusal::Stale);
        }
        self.pin_list(list, epoch);
        Ok(())
    }

    /// A device shows the same code until a pairing has used it.
    pub(super) fn on_pairing_started(&mut self, secret: PairingSecret) {
        self.record.pairing_secret.get_or_insert(secret);
    }

    pub(super) fn on_pairing_proof(&mut self, proof: &PairingProof) {
        let Some(secret) = self.record.pairing_secret else { return };
        if !secret.verifies(proof) {
            return;
        }
        self.record.pairing_secret = None;
        // An offered key has already raised an event, which tells the user to pair this device again after a reset.
        let is_offered =
            self.record.offered_list().is_some_and(|list| *list.account() == proof.account);
        if !is_offered
            && self.record.verified_account().is_some_and(|former| former != proof.account)
        {
            self.raise_again(self.contradiction(Contradiction::Replaced));
        }
        self.add_statement(Fact::Account(proof.account, Basis::Verified));
    }

    pub(super) fn on_restore(&mut self) {
        self.record.pin.checked = None;
        self.record.failure = None;
        self.record.pairing_secret = None;
    }
}

/// The combined effect of the statements about a user.
#[derive(PartialEq)]
struct Effects {
    account: Option<AccountPublic>,
    verified: Option<AccountPublic>,
    is_account_rejected: bool,
    rejected_devices: BTreeSet<Fingerprint>,
    has_access_key: bool,
    has_access: bool,
    is_blocked: bool,
}

impl Effects {
    fn of(record: &TrustRecord) -> Self {
        let statements = &record.statements;
        Self {
            account: record.account(),
            verified: record.verified_account(),
            is_account_rejected: record.is_account_rejected(),
            rejected_devices: statements.rejected_devices(),
            has_access_key: !statements.access_keys().is_empty(),
            has_access: record.has_access(),
            is_blocked: record.is_blocked(),
        }
    }
}
