//! Applies evidence from devices, both the contact's and those of this device's user.

use oncekey_types::Epoch;
use oncekey_x3dh::keys::AccountPublic;

use super::state::Transition;
use crate::{
    events::Cause,
    evidence::{Header, Refusal},
    protocol::{Fingerprint, PairingProof, PeerDevice, PinnedDeviceList},
    record::{Announcement, Offer, TrustRecord},
    statements::{Basis, Choice, Register, SignedPosition, Statements},
};

impl Transition<'_> {
    pub(super) fn on_header(&mut self, Header { sender, list, access_key, is_held }: Header<'_>) {
        let record = &mut self.record;
        let Some(pinned) = record.list_with(sender).map(PinnedDeviceList::seq) else { return };

        if list > record.announced_list().map_or(pinned, |announced| announced.seq) {
            let device = sender.fingerprint();
            record.pin.announced =
                Some(Announcement { seq: list, device, arrived: self.context.now });
        }

        let Some(key) = access_key.filter(|_| !record.is_own) else { return };
        let key = key.no_later_than(pinned);
        // Two held envelopes would otherwise take turns in replacing each other's refused key.
        if !is_held || record.access.is_older_than(key) {
            record.access.merge(key);
        }
    }

    pub(super) fn on_logout(&mut self, peer: &PeerDevice) {
        if self.record.list_with(peer).is_none() {
            return;
        }
        let pin = &mut self.record.pin;
        if pin.logouts.contains_key(&peer.device) {
            return;
        }

        pin.logouts.insert(peer.device, self.context.now);
        // The announcement alone confirms nothing, so the device counts as registered until the
        // servers have been asked.
        if pin.checked.is_none() && !pin.registered.contains(&peer.device) {
            pin.registered.push(peer.device);
        }
    }

    pub(super) fn on_statements(
        &mut self,
        sender: Fingerprint,
        statements: &Statements,
        listed: &[Fingerprint],
    ) {
        // Only a pairing can give a device its own user's account key.
        if self.record.is_own {
            return;
        }
        if !listed.contains(&sender) {
            return;
        }
        self.make_known();

        let now = self.context.now;
        let former = self.record.vouches.choice();
        self.change_vouches(|vouches| vouches.merge(sender, statements, listed, now));
        if let Some(choice) = self.record.vouches.choice().filter(|new| Some(*new) != former) {
            self.follow_choice(choice, former.map(|former| former.key));
        }
        self.record.decisions.merge(&statements.decisions, now);

        // Access keys and questions can be compared only under one account key.
        let is_comparable = statements.choice().map(|choice| choice.key) == self.record.account();
        if let Some(key) = statements.access_key
            && (is_comparable || self.record.access.usable().is_none())
        {
            self.record.access.merge(key);
        }
        if let Some(question) = statements.question.filter(|_| is_comparable) {
            self.join_question(question);
        }
    }

    /// Asks about the key that another device was shown, unless the user has decided since.
    /// Otherwise this device would write to the old key for as long as servers show it that one.
    fn join_question(&mut self, Register { clock, value: position }: Register<SignedPosition>) {
        let record = &mut self.record;
        let is_other_key = record.account().is_some_and(|key| key != position.account);
        let is_new = match &record.offer {
            Some(offer) => offer.list.is_none() && offer.position.seq < position.seq,
            None => true,
        };

        if is_other_key && is_new && clock == record.account_clock() {
            record.offer = Some(Offer { position, list: None, epoch: Epoch::default() });
        }
    }

    /// Another device's `choice` has come to hold. It ends a question only if it is about it.
    fn follow_choice(&mut self, choice: Choice, former: Option<AccountPublic>) {
        let is_new_key = former != Some(choice.key);
        let was_seen = self.record.events.is_acknowledged(&Cause::Offer(choice.key));
        if is_new_key && former.is_some() && !was_seen {
            self.raise_again(Cause::Replaced(choice.key));
        }
        if !choice.is_decision() {
            return;
        }

        let record = &mut self.record;
        let is_about = |key| choice.answers == Some(key) || (is_new_key && choice.key == key);
        record.withdrawn.take_if(|withdrawn| is_about(*withdrawn));
        record.events.delete(|cause| *cause == Cause::Withdrawn && choice.basis == Basis::Verified);

        let Some(offered) = record.offered() else { return };
        let is_chosen = choice.key == offered.account && record.withdrawn.is_none();
        // A reset continues the numbers of the lists, so this key has followed the offered one.
        let is_successor = is_new_key && record.newest_list() > Some(offered.seq);
        if is_about(offered.account) || is_chosen || is_successor {
            self.end_question();
        } else if is_new_key {
            // Either key may be the later one, so the user is asked about what the servers show.
            record.withdrawn = Some(offered.account);
        }
    }

    /// Withdraws all vouches of the removed devices, because nobody knows when one was stolen.
    pub(super) fn on_own_devices(&mut self, before: &TrustRecord, after: &TrustRecord) {
        let former = self.record.vouches.choice();
        let was_looked_up = self.record.list().is_some();
        self.change_vouches(|vouches| vouches.reassign(|device| successor(device, before, after)));
        let Some(former) = former else { return };

        let is_revised = match self.record.vouches.choice() {
            None if !was_looked_up => former.is_decision(),
            Some(left) if left.key == former.key => {
                former.basis == Basis::Verified && left.basis != Basis::Verified
            }
            // Any other key may be that of a stolen phone, so the user is asked again.
            _ => {
                self.record.withdrawn = Some(former.key);
                true
            }
        };
        if is_revised {
            self.raise_again(Cause::Withdrawn);
        }
    }

    pub(super) fn on_own_list(
        &mut self,
        list: &PinnedDeviceList,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        let account = *list.account();
        let pinned = self.record.list().filter(|pinned| *pinned.account() == account);
        if pinned.is_some_and(|pinned| pinned.seq() > list.seq()) {
            return Err(Refusal::Stale);
        }

        self.record.offer = None;
        if self.held_account() == Some(account) && self.record.verified_account() != Some(account) {
            // The log may have entries of the former key, and of its erasure by the operator.
            if self.record.account().is_some_and(|former| former != account) {
                self.record.log.restart_count();
                self.record.log.unconfirmed_since = None;
            }
            self.choose(account, Basis::Verified);
            self.record.pairing_secret = None;
        }
        if self.record.account() != Some(account) {
            return Err(Refusal::Stale);
        }

        self.pin_list(list, epoch);
        Ok(())
    }

    pub(super) fn on_pairing_proof(&mut self, proof: &PairingProof) {
        let Some(secret) = self.record.pairing_secret else { return };
        if !secret.verifies(proof) {
            return;
        }

        self.record.pairing_secret = None;
        if self.record.verified_account().is_some() && self.is_unexpected(proof.account) {
            self.raise_again(Cause::Replaced(proof.account));
        }
        self.choose(proof.account, Basis::Verified);
    }

    pub(super) fn on_restore(&mut self) {
        self.record.pin.checked = None;
        self.record.failure = None;
        self.record.pairing_secret = None;

        // The proof that the backup lacks may have come since, so the day begins again.
        if let Some(since) = &mut self.record.log.unconfirmed_since {
            *since = self.context.now;
        }
    }
}

/// The installation that stands for `device` after its user's list has changed: itself, or the one
/// that was paired under its id after it had logged out. Pairing over a device that is still logged
/// in is a removal, since that device may be stolen.
fn successor(
    device: Fingerprint,
    before: &TrustRecord,
    after: &TrustRecord,
) -> Option<Fingerprint> {
    if after.fingerprints().contains(&device) {
        return Some(device);
    }
    // A list that this device has missed may have removed it.
    let is_next_list = after.list()?.seq().0.checked_sub(before.list()?.seq().0) == Some(1);
    if before.account() != after.account() || !is_next_list {
        return None;
    }

    let id = before.devices().iter().find(|peer| peer.fingerprint() == device)?.device;
    let has_logged_out = before.pin.logouts.contains_key(&id) || before.is_absent(id);
    if !has_logged_out {
        return None;
    }
    after.devices().iter().find(|peer| peer.device == id).map(PeerDevice::fingerprint)
}
