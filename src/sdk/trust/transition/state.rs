//! A change of a trust record in progress, and the steps that all kinds of evidence share.
//!
//! Each of the local user's devices *vouches* for the account key that it has chosen for the
//! record's user, and the latest choice is the key *in use*. A different key from the servers is
//! only *offered*, which opens a *question*: messages wait until the local user decides.
//!
//! These invariants hold after every transition:
//!
//! * The account key in use has signed the pinned list.
//! * An offered key has an open event, unless the local user has rejected that key.
//! * There are no events about a sender whom the application has never seen.
//!
//! No trust in a device outlasts its removal from the pinned list. The transition that pins a list
//! returns the sessions with devices that are not on it, and the key store retires or ends them in
//! the same transaction. If the list is the local user's, that transaction also applies
//! [`Evidence::OwnDevices`] to the contacts, which withdraws the account keys that removed devices
//! have vouched for.

use oncekey_types::{DeviceId, Epoch, Seq, limits};
use oncekey_x3dh::keys::AccountPublic;

use crate::{
    events::{Cause, EventFilter},
    evidence::{Context, Evidence, Outcome, Refusal},
    former::{Departure, FormerDevice},
    protocol::{PeerDevice, PinnedDeviceList},
    record::{DeviceKey, Pin, TrustRecord},
    statements::{Basis, Choice, ListPosition, Register, Vouches},
};

pub(super) struct Transition<'a> {
    pub(super) record: TrustRecord,
    pub(super) context: &'a Context<'a>,
    before: TrustRecord,
    ended_sessions: Vec<DeviceKey>,
    retired_sessions: Vec<DeviceKey>,
}

impl<'a> Transition<'a> {
    pub(super) fn new(mut record: TrustRecord, context: &'a Context<'a>) -> Self {
        record.is_own = record.user == *context.me.user;
        record.is_known |= record.is_own;
        Self {
            before: record.clone(),
            record,
            context,
            ended_sessions: Vec::new(),
            retired_sessions: Vec::new(),
        }
    }

    /// The public account key, if this is the local user's record and this device holds the private
    /// key.
    pub(super) fn held_account(&self) -> Option<AccountPublic> {
        self.context.me.account.filter(|_| self.record.is_own)
    }

    pub(super) fn raise(&mut self, cause: Cause) {
        self.record.events.raise(cause, self.context.now);
    }

    pub(super) fn raise_again(&mut self, cause: Cause) {
        self.record.events.raise_again(cause, self.context.now);
    }

    /// Marks the user as known to the application. Until now, a key may have been pinned only to
    /// check an unsolicited envelope. That key is discarded, since the application has seen nothing
    /// that relies on it.
    pub(super) fn make_known(&mut self) {
        if !self.record.is_known {
            self.forget_account();
            self.record.is_known = true;
        }
    }

    pub(super) fn forget_account(&mut self) {
        self.record.offer = None;
        self.change_vouches(|vouches| *vouches = Vouches::default());
    }

    /// Puts `key` into use because the local user has chosen it on this device, and closes any open
    /// question.
    pub(super) fn choose(&mut self, key: AccountPublic, basis: Basis) {
        let basis = if self.held_account() == Some(key) { Basis::Verified } else { basis };
        let record = &mut self.record;
        let clock = record.account_clock().next(self.context.now);

        // Note which key the local user was being asked about. From this, the other devices can
        // tell whether the choice also answers the question that they have open.
        let answers = record.offered_account().filter(|other| *other != key).or(record.withdrawn);

        // The choice overrides every earlier rejection, also one on another device.
        if record.is_undecided() || record.decisions.rejected.value.is_some() {
            record.decisions.rejected = Register { clock, value: None };
        }
        record.events.delete(|cause| *cause == Cause::Withdrawn);

        let choice = Choice { key, basis, clock, answers };
        self.change_vouches(|vouches| vouches.own.choice = Some(choice));
        self.end_question();
    }

    /// Whether `key` would replace the key in use without the user having been asked about it.
    pub(super) fn is_unexpected(&self, key: AccountPublic) -> bool {
        let is_other = self.record.account().is_some_and(|account| account != key);
        is_other && self.record.offered_account() != Some(key)
    }

    /// Closes the question about the account key. The offered list is pinned if its key is now in
    /// use, and is dropped otherwise.
    pub(super) fn end_question(&mut self) {
        self.record.withdrawn = None;
        let Some(offer) = self.record.offer.take() else { return };
        let Some(list) = offer.list else { return };

        if self.record.account() == Some(*list.account()) && self.record.list().is_none() {
            self.pin_list(&list, offer.epoch);
            self.record.failure = None;
            if self.record.is_own {
                self.record.log.restart_count();
            }
        }
    }

    /// Applies `change` to the vouches. If that changes the account key in use, this also drops the
    /// pinned list and the other state that depended on the former key.
    pub(super) fn change_vouches(&mut self, change: impl FnOnce(&mut Vouches)) {
        let former = self.record.account();
        change(&mut self.record.vouches);
        if self.record.account() == former {
            return;
        }

        // The devices of a rejected key were never the user's.
        if !self.before.is_account_rejected() {
            for peer in self.record.devices() {
                self.note_departure(&peer, Departure::AwaitsList);
            }
        }

        let record = &mut self.record;
        record.pin = Pin::default();
        record.failure = None;
        if former.is_none() {
            return;
        }

        record.replaced = record.replaced.or(former).filter(|_| record.is_known);
        record.log.end_dispute();
        record.events.delete(|cause| matches!(cause, Cause::Devices { .. } | Cause::Reset(_)));
        // Keep the access key, which may still work. Access keys are ranked by the sequence number
        // of the list that they were shared with. Set that number to 0, so that any access key that
        // is shared under the new account key replaces this one.
        if let Some(shared) = &mut record.access.shared {
            shared.list = Seq(0);
        }
    }

    /// Remembers a device that leaves the list, unless the application has never relied on it.
    fn note_departure(&mut self, peer: &PeerDevice, departure: Departure) {
        if !self.record.is_known {
            return;
        }

        let PeerDevice { device, identity, .. } = *peer;
        let all = &mut self.record.former_devices;
        all.push(FormerDevice { device, identity, departure, noticed: self.context.now });
        if all.len() > limits::DEVICES_PER_USER_MAX {
            all.remove(0);
        }
    }

    /// Updates the former devices and the sessions for a `list` that is about to be pinned.
    ///
    /// The sessions with a former device are retired, so that its last messages can be read. They
    /// end if it is listed again, because it begins new ones when it is paired.
    fn update_former_devices(&mut self, list: &PinnedDeviceList) {
        for peer in self.record.devices() {
            if !list.has_current(peer.device, &peer.identity) {
                self.record.pin.logouts.remove(&peer.device);
            }
            if !list.has(peer.device, &peer.identity) {
                self.note_departure(&peer, Departure::Removed(list.seq()));
            }
        }

        let named = self.record.list().map_or(&[][..], PinnedDeviceList::departed).iter();
        let returning = named.filter(|left| list.has_current(left.device, &left.identity));
        self.ended_sessions.extend(returning.map(|left| (left.device, left.identity)));

        let former_devices = &mut self.record.former_devices;
        let is_listed = |former: &mut FormerDevice| list.has(former.device, &former.identity);
        let returning = former_devices.extract_if(.., is_listed);
        let returning = returning.filter(|former| former.departure != Departure::AwaitsList);
        self.ended_sessions.extend(returning.map(|former| (former.device, former.identity)));

        for former in former_devices.iter_mut() {
            if former.departure == Departure::AwaitsList {
                former.departure = Departure::KeyReplaced(list.seq());
            }
        }

        let sessions = self.context.sessions.iter();
        for key in sessions.filter(|(device, identity)| !list.has(*device, identity)) {
            let is_former = |former: &FormerDevice| (former.device, former.identity) == *key;
            if list.has_departed(key.0, &key.1) || former_devices.iter().any(is_former) {
                self.retired_sessions.push(*key);
            } else {
                self.ended_sessions.push(*key);
            }
        }
    }

    /// Pins a list of the account key in use. Nothing is sent any more in the sessions with devices
    /// that are not on it.
    pub(super) fn pin_list(&mut self, list: &PinnedDeviceList, epoch: Epoch) {
        self.update_former_devices(list);
        self.record.replaced = None;
        self.record.pin.list = Some(list.clone());
        self.record.pin.epoch = epoch;
        self.note_list(*list.account(), list.seq());
    }

    /// Records that `account` has signed a list with this `seq`, so that servers cannot pass off an
    /// older list as current.
    pub(super) fn note_list(&mut self, account: AccountPublic, seq: Seq) {
        self.record.vouches.own.note_list(Some(ListPosition { account, seq }), Some(account));
    }

    /// Completes the transition: compares the record with its former state, and updates the sync
    /// flag, the backoff and the events accordingly.
    pub(super) fn finish(
        mut self,
        evidence: Evidence<'_>,
        verdict: Result<(), Refusal>,
    ) -> Outcome {
        // Changes are synced to the local user's other devices, except after evidence that those
        // devices receive themselves.
        if !matches!(evidence, Evidence::Statements { .. } | Evidence::OwnDevices { .. }) {
            self.record.is_unsynced |= self.has_changes_to_sync();
        }

        // If the access key has changed, skip the backoff, since a lookup may now succeed.
        if self.record.access.key() != self.before.access.key()
            && let Some(failure) = &mut self.record.failure
        {
            failure.backoff.retry_at = self.context.now;
        }

        if !matches!(evidence, Evidence::OwnListPublished(..)) {
            self.report_devices();
        }
        self.reconcile_events();
        let Self { record, ended_sessions, retired_sessions, .. } = self;
        Outcome { record, ended_sessions, retired_sessions, verdict }
    }

    /// Whether this transition has changed anything that the local user's other devices should be
    /// told.
    fn has_changes_to_sync(&self) -> bool {
        let Self { record, before, .. } = self;
        record.decisions != before.decisions
            || record.access.key() != before.access.key()
            || record.vouches.choice() != before.vouches.choice()
            || record.newest_list() != before.newest_list()
            || record.offered_account() != before.offered_account()
    }

    /// Raises an event for the devices that this transition has added or removed.
    ///
    /// A device that registers again after its logout counts as added. Otherwise a thief could log
    /// a stolen device out, so that it is reported as gone, and then resume using it unnoticed.
    fn report_devices(&mut self) {
        let Some((old, new)) = self.before.list().zip(self.record.list()) else { return };
        // A record that nothing relies on yet can go back to an older list from a stale replica.
        // The devices that are missing from that list were not removed.
        if old.account() != new.account() || new.seq() < old.seq() {
            return;
        }

        let former = self.before.devices_in_use();
        let current = self.record.devices_in_use();
        let added = current.iter().filter(|peer| !former.contains(peer));
        // This device does not report its own addition.
        let added =
            added.filter(|peer| !self.record.is_own || peer.identity != *self.context.me.identity);
        let mut added = Vec::from_iter(added.map(|peer| peer.device));

        let mut removed = Vec::from_iter(former.iter().map(|peer| peer.device));
        let is_gone = |device: &DeviceId| current.iter().all(|peer| peer.device != *device);
        removed.retain(is_gone);
        if added.is_empty() && removed.is_empty() {
            return;
        }

        // The new event replaces the previous one, so carry over the changes that the application
        // has not seen. A device that was added and removed again could read messages meanwhile,
        // and must not go unreported.
        for unseen in self.record.events.matching(EventFilter::New) {
            if let Cause::Devices { added: came, removed: went, .. } = &unseen.cause {
                prepend(&mut added, came);
                prepend(&mut removed, went);
            }
        }
        removed.retain(is_gone);
        self.raise_again(Cause::Devices { list: new.seq(), added, removed });
    }

    /// Raises the events that follow from the record's state, and deletes those whose cause is
    /// gone. Events that may be the only trace of an attack, such as a forked list, are not
    /// deleted.
    fn reconcile_events(&mut self) {
        let record = &mut self.record;
        let offered = record.offered().map(|offered| offered.account);
        let question = offered.filter(|key| record.rejected() != Some(*key));
        if let Some(key) = question {
            record.events.raise(Cause::Offer(key), self.context.now);
        }

        // Report if the local user's devices have trusted different keys on first use, and the
        // local user has not chosen between them.
        let first_use = record.vouches.choice().filter(|choice| !choice.is_decision());
        let has_two_keys =
            first_use.is_some_and(|used| record.vouches.has_other_account(&used.key));
        if has_two_keys {
            record.events.raise(Cause::TwoKeys, self.context.now);
        }

        let is_current =
            record.failure.is_none() && record.checked().is_some() && !record.is_behind();
        record.events.delete(|cause| match cause {
            _ if !record.is_known => true,
            Cause::Offer(_) => question.is_none(),
            // The reset has taken effect, so it is too late to object.
            Cause::Reset(_) => question.is_some(),
            Cause::TwoKeys => !has_two_keys && !record.is_own,
            Cause::OlderList { .. } => is_current,
            Cause::NoProof => record.log.unconfirmed_since.is_none(),
            _ => false,
        });
    }
}

/// Inserts the `earlier` devices at the front of `later`. Skips duplicates, and stops at the
/// maximum length of a device list.
fn prepend(later: &mut Vec<DeviceId>, earlier: &[DeviceId]) {
    for device in earlier.iter().rev() {
        if later.len() < limits::DEVICES_PER_USER_MAX && !later.contains(device) {
            later.insert(0, *device);
        }
    }
}
