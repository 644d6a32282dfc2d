//! Updates a trust record with evidence from devices, both the contact's and the local user's.
//!
//! Each of the local user's devices *vouches* for the account key that it has chosen for a contact,
//! and syncs that choice to the others in its *statements*. The latest decision determines the key
//! in use. When a device is removed, its choices are *withdrawn*. When the servers show a different
//! key, that key is *offered*, which opens a *question*: messages wait until the local user
//! decides.

use oncekey_types::Epoch;
use oncekey_x3dh::keys::AccountPublic;

use super::state::Transition;
use crate::{
    events::Cause,
    evidence::{Header, Refusal},
    former::Logout,
    protocol::{Fingerprint, PairingProof, PeerDevice, PinnedDeviceList},
    record::{Announcement, Offer, TrustRecord},
    statements::{Basis, Choice, ListPosition, Register, Statements},
};

impl Transition<'_> {
    /// Learns of a newer device list or access key from an envelope, if its sender is on the pinned
    /// list.
    pub(super) fn on_header(&mut self, Header { sender, list, access_key, is_held }: Header<'_>) {
        let record = &mut self.record;
        let Some(pinned) = record.list_with(sender).map(PinnedDeviceList::seq) else { return };

        // Remember that a newer list exists, so that the servers cannot hide it from this device.
        if list > record.announced_list().map_or(pinned, |announced| announced.seq) {
            let device = sender.fingerprint();
            record.pin.announced =
                Some(Announcement { seq: list, device, arrived: self.context.now });
        }

        let Some(key) = access_key.filter(|_| !record.is_own) else { return };
        let key = key.no_later_than(pinned);
        // An envelope that cannot be read yet is held, and its header is applied again at each
        // attempt. Since `merge` replaces a refused access key by any other, two held envelopes
        // with different invalid keys would replace each other's key forever. So take the key of a
        // held envelope only if it is newer than the stored one.
        if !is_held || record.access.is_older_than(key) {
            record.access.merge(key);
        }
    }

    /// Records the first announcement of a listed device that it has logged out.
    pub(super) fn on_logout(&mut self, peer: &PeerDevice) {
        if self.record.list_with(peer).is_none() {
            return;
        }
        let pin = &mut self.record.pin;
        pin.logouts.entry(peer.device).or_insert(Logout { arrived: self.context.now });

        // A device counts as logged out once it has announced that and is missing from
        // `registered`. If no lookup has filled `registered` yet, the announcement alone would
        // suffice. So count the device as registered until the servers have been asked.
        if pin.checked.is_none() && !pin.registered.contains(&peer.device) {
            pin.registered.push(peer.device);
        }
    }

    /// Merges what another of the local user's devices has synced about this contact. The sender
    /// must be among the `listed` devices of the local user.
    pub(super) fn on_statements(
        &mut self,
        sender: Fingerprint,
        statements: &Statements,
        listed: &[Fingerprint],
    ) {
        // Ignore statements about the local user, whose account key must come from a pairing.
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
            self.on_synced_choice(choice, former.map(|former| former.key));
        }
        self.record.decisions.merge(&statements.decisions, now);

        // Access keys and offers are ranked by the sequence numbers of lists, which are comparable
        // only if both devices use the same account key.
        let is_comparable = statements.choice().map(|choice| choice.key) == self.record.account();
        if let Some(key) = statements.access_key
            && (is_comparable || self.record.access.usable().is_none())
        {
            self.record.access.merge(key);
        }
        if let Some(question) = statements.question.filter(|_| is_comparable) {
            self.adopt_question(question);
        }
    }

    /// Adopts an open question from another of the local user's devices, to which the servers have
    /// shown a new account key. Otherwise the servers could keep showing the old key to this
    /// device, and this device would keep writing to it.
    ///
    /// `clock` identifies the last decision that the other device knew of. The question is adopted
    /// only if that is this device's last decision too, since a later decision may have answered
    /// it.
    fn adopt_question(&mut self, Register { clock, value: position }: Register<ListPosition>) {
        let record = &mut self.record;
        let is_other_key = record.account().is_some_and(|key| key != position.account);
        // An offer with a list came directly from the servers, and is never replaced from here.
        let is_new = match &record.offer {
            Some(offer) => offer.list.is_none() && offer.position.seq < position.seq,
            None => true,
        };

        if is_other_key && is_new && clock == record.account_clock() {
            let epoch = Epoch::default();
            record.offer = Some(Offer { position, list: None, epoch, replaced: Vec::new() });
        }
    }

    /// Updates the events and the open question after a `choice` from another of the local user's
    /// devices has become the winning one. `former` is the key that was in use before.
    ///
    /// The devices may have been shown different keys. Say that Bob's key was K1, and this device
    /// is asking about K2. What happens depends on the decision that the other device has synced:
    ///
    /// | the user has chosen there | the question here |
    /// |---|---|
    /// | K2, or any key while being asked about K2 | ends, because it is answered |
    /// | K3, which has a newer list than K2 | ends, because K2 is obsolete |
    /// | K3 otherwise | stays, about whichever key the servers show next |
    /// | K1, without knowing of K2 | stays as it is |
    fn on_synced_choice(&mut self, choice: Choice, former: Option<AccountPublic>) {
        // Report a replaced key, unless the application has already seen the new key as an offer.
        let key_changed = former != Some(choice.key);
        let was_seen = self.record.events.is_acknowledged(&Cause::Offer(choice.key));
        if key_changed && former.is_some() && !was_seen {
            self.raise_again(Cause::Replaced(choice.key));
        }

        // Trust on first use is automatic, so it cannot answer a question to the local user.
        if !choice.is_decision() {
            return;
        }

        // The decision settles a key if the user was being asked about it, or has switched to it.
        let settles = |key| choice.answers == Some(key) || (key_changed && choice.key == key);

        // A question can be about two keys: `withdrawn` and the offered one. First clear
        // `withdrawn` if the decision settles it. The warning that a vouching device was removed
        // stays, unless the new choice is verified.
        let record = &mut self.record;
        record.withdrawn.take_if(|withdrawn| settles(*withdrawn));
        if choice.basis == Basis::Verified {
            record.events.delete(|cause| *cause == Cause::Withdrawn);
        }

        // Then check the offered key. While `withdrawn` is set, any key that the servers show is
        // offered, even the key in use. If the other device has chosen that key without settling
        // `withdrawn`, its user was not asked our question, so the choice is no answer.
        let Some(offered) = record.offered() else { return };
        let is_chosen = choice.key == offered.account && record.withdrawn.is_none();
        let is_answered = settles(offered.account) || is_chosen;
        // The sequence numbers of lists continue across a reset of the account key, so the key with
        // the newer list is the later key, unless a reset is known to have replaced it.
        let is_replaced = record
            .offer
            .as_ref()
            .is_some_and(|offer| offer.replaced.contains(choice.key.as_bytes()));
        let is_obsolete = key_changed && !is_replaced && record.newest_list() > Some(offered.seq);

        if is_answered || is_obsolete {
            self.end_question();
        } else if key_changed {
            // We cannot tell whether the chosen key or the offered one is later. Setting
            // `withdrawn` makes us ask the local user about whichever key the servers show next.
            record.withdrawn = Some(offered.account);
        }
    }

    /// Withdraws the choices of devices that have left the local user's list. A removed device may
    /// have been stolen, and nobody knows when, so even its oldest choices are withdrawn.
    pub(super) fn on_own_devices(&mut self, before: &TrustRecord, after: &TrustRecord) {
        let former = self.record.vouches.choice();
        let was_looked_up = self.record.list().is_some();
        self.change_vouches(|vouches| vouches.reassign(|device| successor(device, before, after)));
        let Some(former) = former else { return };

        let is_revised = match self.record.vouches.choice() {
            // No device vouches for any key now. This device has never pinned a list under the
            // former key, so the contact simply becomes unknown again.
            None if !was_looked_up => former.is_decision(),
            // A remaining device vouches for the same key, so at most a verification is lost.
            Some(remaining) if remaining.key == former.key => {
                former.basis == Basis::Verified && remaining.basis != Basis::Verified
            }
            // No remaining device's choice keeps the former key in use. Do not silently fall back
            // to an earlier key, which the contact may have reset because it was stolen. Ask the
            // local user instead.
            _ => {
                self.record.withdrawn = Some(former.key);
                true
            }
        };
        if is_revised {
            self.raise_again(Cause::Withdrawn);
        }
    }

    /// Pins a list of the local user that this device has published.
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

        // If this device holds the private account key, the key needs no other verification.
        if self.held_account() == Some(account) && self.record.verified_account() != Some(account) {
            // After a change of the key, the transparency log may have entries for the former key,
            // and for the operator's erasure of the account. Do not report them as forged lists.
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

    /// Verifies the local user's account key, if `proof` matches the secret of this device's
    /// pairing code. The secret works only once.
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

    /// Discards what may be outdated in a record from a backup, so that the user is looked up again
    /// before the next message.
    pub(super) fn on_restore(&mut self) {
        self.record.pin.checked = None;
        self.record.failure = None;
        self.record.pairing_secret = None;

        // If we were waiting for a proof from the transparency log, it may have arrived after the
        // backup was made. So restart the one-day grace period, instead of warning at once.
        if let Some(since) = &mut self.record.log.unconfirmed_since {
            *since = self.context.now;
        }
    }
}

/// Returns the installation that inherits the vouches of `device` after the local user's list has
/// changed, or `None` if they are withdrawn.
///
/// A device that is still listed keeps its vouches. If a device has logged out, and a new
/// installation is paired under the same device id, the new installation inherits them. But if the
/// old device was still logged in at that pairing, it may have been stolen, and counts as removed.
fn successor(
    device: Fingerprint,
    before: &TrustRecord,
    after: &TrustRecord,
) -> Option<Fingerprint> {
    if after.fingerprints().contains(&device) {
        return Some(device);
    }

    // If we have missed a list in between, that list may have removed `device`.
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
