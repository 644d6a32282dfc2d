//! The state of a transition in progress. These invariants hold after every transition:
//!
//! * The account key in use has signed the pinned list, and an offer has another key.
//! * While a list is pinned, every pinned identity key is on it. A session with any other key has ended, or an open event
//!   names it. A rejected device has no session.
//! * Whatever waits for a decision has an open event.

use oncekey_types::{AccessKey, DeviceId, Epoch, Seq, limits};
use oncekey_x3dh::{
    Address,
    device_list::ListedDevice,
    keys::{AccountPublic, IdentityPublic},
};

use crate::{
    protocol::{
        AccountChanged, Approval, Contradiction, DevicesChanged, Fact, Fingerprint,
        IdentityChanged, ListContradiction, PeerDevice, PinnedDeviceList, TrustChange,
        UnlistedDevices,
    },
    trust::{
        events::EventFilter,
        evidence::Context,
        record::{DeviceKey, Pin, TrustRecord},
    },
};

/// Each spare key costs a request while the servers refuse the user's access key.
const SPARE_KEYS_MAX: usize = 3;

pub(super) struct Transition<'a> {
    pub(super) record: TrustRecord,
    pub(super) context: &'a Context<'a>,
    pub(super) ended_sessions: Vec<DeviceKey>,
    /// The account key that the record's pin belongs to.
    pinned_account: Option<AccountPublic>,
}

impl<'a> Transition<'a> {
    pub(super) fn new(record: TrustRecord, context: &'a Context<'a>) -> Self {
        let pinned_account = record.account();
        let mut transition = Self { record, context, ended_sessions: Vec::new(), pinned_account };
        transition.record.is_known |= transition.is_own();
        transition
    }

    pub(super) fn is_own(&self) -> bool {
        self.record.user == *self.context.me.user()
    }

    /// The user's account key, if this device has its secret.
    pub(super) fn held_account(&self) -> Option<AccountPublic> {
        self.context.me.account().filter(|_| self.is_own()).map(|account| *account.public())
    }

    /// The account key that must have signed a list. A device may have its own before it has published one.
    pub(super) fn expected_account(&self) -> Option<AccountPublic> {
        self.record.account().or(self.held_account())
    }

    pub(super) fn add_statement(&mut self, fact: Fact) {
        let was_unsynced = self.record.statements.is_unsynced;
        self.record.statements.state(fact, self.context.now);
        if !self.is_shared(&fact) {
            self.record.statements.is_unsynced = was_unsynced;
        }
        self.follow_account();
    }

    /// Whether one device of the user may tell another one `fact`. Only a pairing can give a device its own account key.
    pub(super) fn is_shared(&self, fact: &Fact) -> bool {
        !self.is_own() || matches!(fact, Fact::Device(_, Approval::Accepted | Approval::Rejected))
    }

    pub(super) fn raise(&mut self, change: TrustChange) {
        self.record.events.raise(change, self.context.now);
    }

    pub(super) fn raise_again(&mut self, change: TrustChange) {
        self.record.events.raise_again(change, self.context.now);
    }

    pub(super) fn contradiction(&self, kind: Contradiction) -> TrustChange {
        TrustChange::Contradiction(ListContradiction { user: self.record.user.clone(), kind })
    }

    /// Ends the offer of another account key, and tells the application that there was one.
    pub(super) fn withdraw_offer(&mut self) {
        let withdrawn = self.record.offer.take();
        if withdrawn.is_some() {
            self.raise_again(self.contradiction(Contradiction::Withdrawn));
        }
    }

    /// Marks the user as known. The application has seen nothing of an unknown sender, so the account key that was
    /// pinned for that sender is discarded.
    pub(super) fn make_known(&mut self) {
        if !self.record.is_known {
            self.forget_account();
            self.record.is_known = true;
        }
    }

    pub(super) fn forget_account(&mut self) {
        self.record.statements.delete(|fact| matches!(fact, Fact::Account(..)));
        self.record.offer = None;
        self.follow_account();
    }

    /// Makes `key` the access key that requests carry.
    pub(super) fn adopt_access_key(&mut self, key: AccessKey) {
        let former = self.record.lookup().and_then(|lookup| lookup.access_key());
        let is_stated_here =
            self.record.statements.own_facts().any(|fact| fact == Fact::AccessKey(key));
        if former == Some(key) && is_stated_here {
            return;
        }
        self.add_statement(Fact::AccessKey(key));
        self.record.spare_access_keys.retain(|spare| *spare != key);
        if let Some(former) = former {
            self.add_spare_access_key(former);
        }
    }

    pub(super) fn add_spare_access_key(&mut self, key: AccessKey) {
        let is_in_use = self.record.access_key_in_use() == Some(key);
        let spares = &mut self.record.spare_access_keys;
        if !is_in_use && !spares.contains(&key) {
            spares.insert(0, key);
            spares.truncate(SPARE_KEYS_MAX);
        }
    }

    /// Raises an event if another identity key than `offered` is pinned for the device.
    pub(super) fn compare_identity(&mut self, device: DeviceId, offered: &IdentityPublic) {
        let Some(pinned) = self.record.pinned_identity(device) else { return };
        if pinned != *offered {
            let peer = Address::new(&self.record.user, device);
            self.raise(TrustChange::Identity(IdentityChanged { peer, pinned, offered: *offered }));
        }
    }

    /// Ends the sessions with a key, and deletes its pin and the events and decisions about those sessions.
    pub(super) fn revoke(&mut self, key: &DeviceKey) {
        let (device, identity) = key;
        self.ended_sessions.push(*key);
        self.record.identities.retain(|pinned| pinned != key);
        self.record.accepted_sessions.retain(|(accepted, _)| accepted != device);
        self.record.events.delete(
            |change| matches!(change, TrustChange::Session(replaced) if replaced.identity == *identity),
        );
    }

    /// Pins a list of the account key in use.
    pub(super) fn pin_list(&mut self, list: &PinnedDeviceList, epoch: Epoch) {
        self.revoke_all_but(Some(list));
        self.record.pin.list = Some(list.clone());
        self.record.pin.epoch = epoch;
        self.note_list(list.account(), list.seq());
        self.record.events.delete(|change| matches!(change, TrustChange::Identity(_)));
        self.report_unlisted(list);
    }

    /// States that `account` has signed a list at this position.
    pub(super) fn note_list(&mut self, account: &AccountPublic, seq: Seq) {
        let earlier = self.record.statements.own_newest_list(account).unwrap_or(seq);
        self.add_statement(Fact::List(*account, seq.max(earlier)));
    }

    /// Revokes the devices of the pinned list that are not on the `next` one.
    fn revoke_all_but(&mut self, next: Option<&PinnedDeviceList>) {
        let stays =
            |peer: &PeerDevice| next.is_some_and(|list| list.has(peer.device, &peer.identity));
        let (kept, removed): (Vec<_>, Vec<_>) = self.record.devices().into_iter().partition(stays);
        for peer in removed {
            self.revoke(&(peer.device, peer.identity));
            self.record.pin.logouts.remove(&peer.device);
            // An approval is about an identity key, so it still applies to another device that has the same key.
            if kept.iter().all(|other| other.identity != peer.identity) {
                self.end_approval(peer.fingerprint());
            }
        }
    }

    /// Makes a new device of the pinned list wait for a decision. If another listed device has the same identity key,
    /// both wait. Otherwise the thief of an accepted key could list it under a second id, and get a new session.
    pub(super) fn await_approval(&mut self, new: &ListedDevice) {
        let key = Fingerprint::of(&new.identity);
        let shares_key =
            |other: &ListedDevice| other.identity == new.identity && other.device != new.device;
        if self.record.listed().iter().any(shares_key) {
            self.record.statements.suspend_acceptance(key);
        }
        self.add_statement(Fact::Device(key, Approval::Pending));
    }

    /// Deletes a device's pending or accepted state after its removal or logout. A rejection is kept.
    pub(super) fn end_approval(&mut self, device: Fingerprint) {
        let ended =
            [Approval::Pending, Approval::Accepted].map(|approval| Fact::Device(device, approval));
        self.record.statements.delete(|fact| ended.contains(fact));
    }

    /// Reports the identity keys that the handshake API has used and that are not on `list`. Such a key either never
    /// belonged to the user or is not listed yet, so its sessions wait for a decision.
    fn report_unlisted(&mut self, list: &PinnedDeviceList) {
        let reported =
            self.record.events.changes(EventFilter::Open).flat_map(|change| match change {
                TrustChange::Unlisted(unlisted) => &unlisted.devices[..],
                _ => &[],
            });
        let mut devices = Vec::new();
        for key in reported.chain(&self.record.identities).chain(self.context.sessions) {
            let (device, identity) = key;
            if !list.has(*device, identity)
                && !self.ended_sessions.contains(key)
                && !devices.contains(key)
            {
                devices.push(*key);
            }
        }
        self.record.identities.retain(|key| !devices.contains(key));
        if devices.is_empty() {
            self.record.events.delete(|change| matches!(change, TrustChange::Unlisted(_)));
        } else {
            self.raise(TrustChange::Unlisted(UnlistedDevices {
                user: self.record.user.clone(),
                devices,
            }));
        }
    }

    /// Reports a change of devices together with an earlier one that the application has not seen. So a device that is added
    /// and removed again does not go unnoticed.
    pub(super) fn report_devices(&mut self, mut changed: DevicesChanged) {
        for earlier in self.record.events.changes(EventFilter::New) {
            if let TrustChange::Devices(earlier) = earlier {
                prepend(&mut changed.added, &earlier.added);
                prepend(&mut changed.renewed, &earlier.renewed);
                prepend(&mut changed.removed, &earlier.removed);
            }
        }
        for pending in self.pending_devices() {
            changed.trusted = false;
            if !changed.new_devices().any(|new| new.identity == pending.identity) {
                changed.added.push(pending);
            }
        }
        self.raise_again(TrustChange::Devices(changed));
    }

    /// If the statements have put another account key into use, drops all that rested on the former one.
    pub(super) fn follow_account(&mut self) {
        let account = self.record.account();
        let former = std::mem::replace(&mut self.pinned_account, account);
        if account == former {
            return;
        }
        let is_offered = self.record.offered_list().map(|list| *list.account()) == account;
        let offer = self.record.offer.take().filter(|_| is_offered);
        self.revoke_all_but(offer.as_ref().and_then(|offer| offer.list.as_ref()));
        self.record.pin = Pin::default();
        self.record.failure = None;
        if former.is_some() {
            self.record.log.end_dispute();
            self.record.events.delete(|change| {
                matches!(change, TrustChange::Devices(_) | TrustChange::AccountKeyReset(_))
            });
        }
        let Some(offer) = offer else { return };
        if self.is_own() {
            self.record.log.restart_count();
        }
        if let Some(list) = &offer.list {
            self.pin_list(list, offer.epoch);
        }
        if let Some(key) = offer.access_key {
            self.adopt_access_key(key);
        }
    }

    /// Establishes the [invariants](self).
    pub(super) fn reconcile(&mut self) {
        self.follow_account();
        self.reconcile_offer();
        self.reconcile_devices();
    }

    fn reconcile_offer(&mut self) {
        let offered = self.record.offered_list().cloned();
        let is_rejected =
            offered.as_ref().is_some_and(|list| self.record.statements.is_rejected(list.account()));
        match self.expected_account() {
            Some(pinned) if self.record.has_offer() && !is_rejected => {
                let user = self.record.user.clone();
                self.raise(TrustChange::Account(AccountChanged { user, pinned, offered }));
            }
            _ => self.record.events.delete(|change| matches!(change, TrustChange::Account(_))),
        }
    }

    fn reconcile_devices(&mut self) {
        for key @ (_, identity) in self.context.sessions {
            if self.record.statements.approval(Fingerprint::of(identity))
                == Some(Approval::Rejected)
            {
                self.revoke(key);
            }
        }
        let is_reported = |pending: &ListedDevice| {
            self.record.has_open(|change| match change {
                TrustChange::Devices(changed) => {
                    !changed.trusted
                        && changed.new_devices().any(|new| new.identity == pending.identity)
                }
                _ => false,
            })
        };
        if let Some(list) = self.record.list()
            && !self.pending_devices().iter().all(is_reported)
        {
            self.report_devices(DevicesChanged::none(&self.record.user, list));
        }
    }

    /// Deletes the event about new devices if the user has decided about each of them, perhaps on another device.
    pub(super) fn close_decided_devices(&mut self) {
        let statements = &self.record.statements;
        let is_decided = |new: &ListedDevice| {
            let approval = statements.approval(Fingerprint::of(&new.identity));
            matches!(approval, Some(Approval::Accepted | Approval::Rejected))
        };
        self.record.events.delete(|change| match change {
            TrustChange::Devices(changed) => {
                change.can_be_rejected() && changed.new_devices().all(is_decided)
            }
            _ => false,
        });
    }

    fn pending_devices(&self) -> Vec<ListedDevice> {
        let approval = |listed: &ListedDevice| {
            self.record.statements.approval(Fingerprint::of(&listed.identity))
        };
        let listed =
            self.record.listed().iter().filter(|listed| !self.record.is_logged_out(listed.device));
        listed.filter(|listed| approval(listed) == Some(Approval::Pending)).copied().collect()
    }
}

/// Puts the `earlier` items before the `later` ones, without duplicates and up to the maximum length of a device list.
fn prepend<T: Copy + PartialEq>(later: &mut Vec<T>, earlier: &[T]) {
    for item in earlier.iter().rev() {
        if later.len() < limits::DEVICES_PER_USER_MAX && !later.contains(item) {
            later.insert(0, *item);
        }
    }
}
