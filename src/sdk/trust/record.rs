//! The trust record of one user, and the queries on it that need no settings.
//!
//! The record is about a contact, or about the *local user*, who owns this device. It pins the
//! user's account key, and the newest device list that this key has signed. A device is *listed* if
//! it is on that list, and *registered* if the servers have its keys.
//!
//! Each of the local user's devices *vouches* for the account key that it has chosen, and the
//! latest decision determines the key *in use*. A different key from the servers is only *offered*
//! to the local user. The *log* is the key transparency log.

use std::collections::BTreeMap;

use oncekey_types::{AccessKey, DeviceId, Epoch, Seq, TimestampMs, UserId};
use oncekey_x3dh::{
    device_list::ListedDevice,
    keys::{AccountPublic, IdentityPublic},
};
use serde::{Deserialize, Serialize};

use crate::{
    events::{Cause, EventFilter, Events, TrustEvent, TrustEventKind},
    former::{Departure, FormerDevice, Logout},
    log::{LogCheck, LogStatus},
    lookup::{Access, Backoff, Baseline, Lookups},
    protocol::{Fingerprint, PairingSecret, PeerDevice, PinnedDeviceList, Reason, encoding},
    statements::{Basis, Decisions, HybridClock, ListPosition, Register, Statements, Vouches},
};

/// A device of the record's user with an identity key.
pub type DeviceKey = (DeviceId, IdentityPublic);

/// The states of a user's account key. Messages pass only while it is pinned or verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccountState {
    Unknown,
    /// The key is trusted on first use, is in the transparency log, or was accepted.
    Pinned,
    /// The key was proved independently of the servers.
    Verified,
    /// A new key is offered, a key was rejected, or the device that vouched for the key was
    /// removed. Messages wait until the local user decides.
    Changed,
}

/// How well a user's account key is verified. Each level withstands stronger attackers than the one
/// before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum Verification {
    /// The key comes from the servers, and is pinned: only a later change of it is detected.
    #[default]
    TrustedOnFirstUse,
    /// The key is in the transparency log (`Config::tlog_policy`), which witnesses have
    /// cosigned. Servers that lie get caught.
    Logged,
    /// A contact code, a safety number or a pairing has verified the key, on any device of this
    /// user. This holds even if all servers lie.
    Verified,
}

/// When `sync` looks up a user to whom nobody is writing. Such a lookup only reports changes
/// sooner; it is not needed for security, because every message waits for a fresh list.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum BackgroundCheck {
    Never,
    EachSync,
    /// These users are looked up round-robin: the one whose `last` lookup is the oldest is next.
    InTurn {
        last: TimestampMs,
    },
}

/// All that this device trusts about one user.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct TrustRecord {
    pub(crate) user: UserId,
    /// Whether this is the record of the local user.
    pub(crate) is_own: bool,
    /// Whether the application knows of the user, on this or another device: it has passed the
    /// user's name to the library, or was given a message from the user. Until then, the record
    /// exists only because an unsolicited envelope claims to be from this user. Such a record
    /// raises no events, and cleanup deletes it.
    pub(crate) is_known: bool,
    pub(crate) decisions: Decisions,
    pub(crate) vouches: Vouches,
    pub(crate) access: Access,
    /// Whether the record has changes that the local user's other devices have not been sent.
    pub(crate) is_unsynced: bool,
    /// What servers have shown under the account key in use.
    pub(crate) pin: Pin,
    /// The devices that have left the pinned list, the latest last.
    pub(crate) former_devices: Vec<FormerDevice>,
    /// The first account key that has gone out of use since a list was last pinned.
    #[serde(default, with = "encoding")]
    pub(crate) replaced: Option<AccountPublic>,
    /// A different account key, which the local user is asked to accept or reject.
    pub(crate) offer: Option<Offer>,
    /// Set while we cannot tell which account key is right. The local user is then asked about
    /// whichever key the servers show. The value is the key that was dropped, in one of two ways:
    ///
    /// * It was in use, and the device that vouched for it was removed.
    /// * It was on offer here when the local user chose a third key on another device.
    #[serde(with = "encoding")]
    pub(crate) withdrawn: Option<AccountPublic>,
    pub(crate) log: LogCheck,
    /// Why the lookups since the last good one have failed.
    pub(crate) failure: Option<Failure>,
    /// For this device's own user: the secret of the pairing code that this device shows.
    pub(crate) pairing_secret: Option<PairingSecret>,
    pub(crate) events: Events,
}

/// The state that is discarded when another account key comes into use.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct Pin {
    #[serde(with = "encoding")]
    pub(crate) list: Option<PinnedDeviceList>,
    /// The cluster's epoch when it showed the list. The epoch rises with each restore from a
    /// backup.
    pub(crate) epoch: Epoch,
    pub(crate) log_status: LogStatus,
    /// The start of the last lookup that showed the list to be current.
    pub(crate) checked: Option<TimestampMs>,
    /// The listed devices that were registered at the time `checked`. While `checked` is `None`, a
    /// device that announces its logout is added here, so that it does not count as logged out
    /// before the servers confirm that.
    pub(crate) registered: Vec<DeviceId>,
    /// Whether the servers had no account of the user at the time `checked`.
    pub(crate) is_account_gone: bool,
    /// Whether a restore of the cluster may explain that, so that the account may come back.
    #[serde(default)]
    pub(crate) may_be_lost: bool,
    /// The newest list that a device of the user has named in an envelope.
    pub(crate) announced: Option<Announcement>,
    /// The listed devices that have announced their logout.
    pub(crate) logouts: BTreeMap<DeviceId, Logout>,
}

/// A device's claim about which list is its user's current one.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    pub(crate) seq: Seq,
    pub(crate) device: Fingerprint,
    pub(crate) arrived: TimestampMs,
}

/// An account key that awaits the local user's decision.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) position: ListPosition,
    /// The device list that came with the key. It is `None` if the servers have shown the key only
    /// to another of the local user's devices.
    #[serde(with = "encoding")]
    pub(crate) list: Option<PinnedDeviceList>,
    pub(crate) epoch: Epoch,
    /// The keys that this list, or one that was on offer before it, names as replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) replaced: Vec<[u8; 32]>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) reason: Reason,
    pub(crate) backoff: Backoff,
}

impl TrustRecord {
    /// The record of a user of whom nothing is known.
    pub fn new(user: UserId) -> Self {
        Self {
            user,
            is_own: false,
            is_known: false,
            decisions: Decisions::default(),
            vouches: Vouches::default(),
            access: Access::default(),
            is_unsynced: false,
            pin: Pin::default(),
            former_devices: Vec::new(),
            replaced: None,
            offer: None,
            withdrawn: None,
            log: LogCheck::default(),
            failure: None,
            pairing_secret: None,
            events: Events::default(),
        }
    }

    pub fn user(&self) -> &UserId {
        &self.user
    }

    pub fn is_known(&self) -> bool {
        self.is_known
    }

    pub fn pairing_secret(&self) -> Option<PairingSecret> {
        self.pairing_secret
    }

    pub fn is_blocked(&self) -> bool {
        self.decisions.blocked.value
    }

    /// Whether the user was written to or added by code.
    pub fn was_contacted(&self) -> bool {
        self.decisions.is_contact
    }

    /// Whether the user was written to or added by code, and is not blocked.
    pub fn is_contact(&self) -> bool {
        self.was_contacted() && !self.is_blocked()
    }

    /// The events for the application. Those that a blocked user can cause wait until the block
    /// ends.
    pub fn events(&self, filter: EventFilter) -> Vec<TrustEvent> {
        let is_shown =
            |cause: &Cause| !self.is_blocked() || cause.kind() == TrustEventKind::TrustRevised;
        let stored = self.events.matching(filter).filter(|event| is_shown(&event.cause));
        let events = stored.map(|event| TrustEvent {
            user: self.user.clone(),
            kind: event.cause.kind(),
            noticed: event.noticed,
            cause: Box::new(event.cause.clone()),
            is_own: self.is_own,
        });
        events.collect()
    }

    /// Whether the user's other devices have yet to be sent the [statements](Self::statements).
    pub fn is_unsynced(&self) -> bool {
        self.is_unsynced && self.is_known && !self.is_own
    }

    /// What this device tells the local user's other devices about this contact.
    pub fn statements(&self) -> Statements {
        Statements {
            decisions: self.decisions,
            access_key: self.access.to_sync(),
            own: self.vouches.own,
            relayed: self.vouches.to_relay(),
            question: self.offered().map(|value| Register { clock: self.account_clock(), value }),
        }
    }

    /// Whether the record has changed since `earlier` in a way that may unblock messages that could
    /// not be sent, or envelopes that could not be read.
    pub fn may_release(&self, earlier: &Self) -> bool {
        self.state() != earlier.state()
            || self.account() != earlier.account()
            || self.decisions != earlier.decisions
            || self.list() != earlier.list()
            || self.pin.registered != earlier.pin.registered
            || self.pin.logouts != earlier.pin.logouts
            || self.is_disputed() != earlier.is_disputed()
            || self.access.key() != earlier.access.key()
            || self.access.allows_token != earlier.access.allows_token
            || (earlier.is_behind() && !self.is_behind())
            || (earlier.failure.is_some() && self.failure.is_none())
    }
}

/// The account key.
impl TrustRecord {
    pub fn state(&self) -> AccountState {
        if self.offer.is_some() || self.withdrawn.is_some() || self.rejected().is_some() {
            return AccountState::Changed;
        }
        match self.vouches.choice().map(|choice| choice.basis) {
            None => AccountState::Unknown,
            Some(Basis::FirstUse | Basis::Accepted) => AccountState::Pinned,
            Some(Basis::Verified) => AccountState::Verified,
        }
    }

    pub fn is_undecided(&self) -> bool {
        self.state() == AccountState::Changed
    }

    /// The account key in use.
    pub fn account(&self) -> Option<AccountPublic> {
        self.vouches.choice().map(|choice| choice.key)
    }

    /// The account key in use, if it is verified independently of the servers.
    pub fn verified_account(&self) -> Option<AccountPublic> {
        self.account().filter(|_| self.verification() == Some(Verification::Verified))
    }

    /// How well the account key in use is verified, or `None` if no key is in use.
    pub fn verification(&self) -> Option<Verification> {
        let basis = self.vouches.choice()?.basis;
        Some(if self.is_account_rejected() {
            Verification::TrustedOnFirstUse
        } else if basis == Basis::Verified {
            Verification::Verified
        } else if self.pin.log_status == LogStatus::Included && !self.log.is_disputed() {
            Verification::Logged
        } else {
            Verification::TrustedOnFirstUse
        })
    }

    /// The new key that the local user is asked about. Without an offer on this device, it is the
    /// new key that the local user has rejected on another device.
    pub fn offered_account(&self) -> Option<AccountPublic> {
        let rejected = self.rejected().filter(|key| self.account() != Some(*key));
        self.offered().map(|offered| offered.account).or(rejected)
    }

    pub(crate) fn offered(&self) -> Option<ListPosition> {
        self.offer.as_ref().map(|offer| offer.position)
    }

    pub fn offered_list(&self) -> Option<&PinnedDeviceList> {
        self.offer.as_ref()?.list.as_ref()
    }

    /// Whether the local user has rejected the key in use, or a new one.
    pub fn has_rejection(&self) -> bool {
        self.rejected().is_some()
    }

    /// Whether the local user has rejected a key, and no other is on offer.
    pub(crate) fn is_question_rejected(&self) -> bool {
        self.rejected().is_some_and(|key| self.offered_account().is_none_or(|new| new == key))
    }

    /// Whether the local user has rejected the key in use.
    pub fn is_account_rejected(&self) -> bool {
        self.rejected().is_some_and(|key| self.account() == Some(key))
    }

    /// The key that the local user has rejected. A rejection no longer counts if the user has later
    /// chosen that key, on a device that had not heard of the rejection.
    pub(crate) fn rejected(&self) -> Option<AccountPublic> {
        let Register { clock, value } = self.decisions.rejected;
        let key = AccountPublic::from_bytes(&value?).ok()?;
        let later_choice = self.vouches.choice().filter(|choice| choice.clock > clock);
        later_choice.is_none_or(|choice| choice.key != key).then_some(key)
    }

    /// The clock of the latest decision about the account key.
    pub(crate) fn account_clock(&self) -> HybridClock {
        let chosen = self.vouches.choice().map(|choice| choice.clock);
        chosen.unwrap_or_default().max(self.decisions.rejected.clock)
    }
}

/// The devices.
impl TrustRecord {
    /// The pinned device list. The account key in use has signed it.
    pub fn list(&self) -> Option<&PinnedDeviceList> {
        self.pin.list.as_ref()
    }

    pub fn listed(&self) -> &[ListedDevice] {
        self.list().map_or(&[], PinnedDeviceList::devices)
    }

    pub fn devices(&self) -> Vec<PeerDevice> {
        let peer = |listed: &ListedDevice| PeerDevice {
            user: self.user.clone(),
            device: listed.device,
            identity: listed.identity,
        };
        self.listed().iter().map(peer).collect()
    }

    pub fn fingerprints(&self) -> Vec<Fingerprint> {
        self.listed().iter().map(|listed| Fingerprint::of(&listed.identity)).collect()
    }

    /// The pinned list, if `peer` is on it and has not departed.
    pub(crate) fn list_with(&self, peer: &PeerDevice) -> Option<&PinnedDeviceList> {
        self.list().filter(|list| list.has_current(peer.device, &peer.identity))
    }

    /// Whether the pinned list names `peer` as departed.
    pub(crate) fn has_departed(&self, peer: &PeerDevice) -> bool {
        self.list().is_some_and(|list| list.has_departed(peer.device, &peer.identity))
    }

    /// The listed devices that have not logged out.
    pub fn devices_in_use(&self) -> Vec<PeerDevice> {
        self.devices().into_iter().filter(|peer| !self.is_logged_out(peer.device)).collect()
    }

    /// Checks that a device is on the pinned list.
    ///
    /// # Errors
    ///
    /// [`Reason::Unconfirmed`] if no list is pinned yet for the account key in use, and otherwise
    /// [`Reason::NotListed`] if the device is not listed with this identity key.
    pub fn check_listed(&self, device: DeviceId, key: Fingerprint) -> Result<(), Reason> {
        if self.list().is_none() && self.account().is_some() {
            // The account key has just changed, and its list may have the device.
            return Err(Reason::Unconfirmed);
        }

        let listed = self.listed().iter().find(|listed| listed.device == device);
        if listed.map(|listed| Fingerprint::of(&listed.identity)) != Some(key) {
            return Err(Reason::NotListed);
        }
        Ok(())
    }

    /// Whether the last lookup has shown the listed device as registered.
    pub fn is_registered(&self, device: DeviceId) -> bool {
        self.pin.checked.is_some() && self.pin.registered.contains(&device)
    }

    /// Whether a listed device has logged out. Until the list says so, that takes both the device's
    /// announcement and a lookup that lacks its registration, so that neither a replayed
    /// announcement nor a lying server alone can cut the device off.
    pub fn is_logged_out(&self, device: DeviceId) -> bool {
        let listed = self.listed().iter().find(|listed| listed.device == device);
        let named = self.list().zip(listed);
        named.is_some_and(|(list, listed)| list.has_departed(device, &listed.identity))
            || (self.pin.logouts.contains_key(&device) && !self.pin.registered.contains(&device))
    }

    /// The devices that have logged out, and that the pinned list does not name as departed yet.
    pub fn unsigned_logouts(&self) -> Vec<ListedDevice> {
        let announced = |listed: &&ListedDevice| self.pin.logouts.contains_key(&listed.device);
        let listed = self.listed().iter().filter(announced);
        listed.filter(|listed| self.is_logged_out(listed.device)).copied().collect()
    }

    /// When a device has departed: when this device saw it leave the pinned list, or else when that
    /// list says.
    pub fn departure_of(&self, device: DeviceId, key: Fingerprint) -> Option<TimestampMs> {
        if let Some(former) = self.former_devices.iter().find(|former| former.is(device, key)) {
            return Some(former.noticed);
        }
        let mut named = self.list()?.departed().iter();
        let left =
            named.find(|left| left.device == device && Fingerprint::of(&left.identity) == key);
        left.map(|left| TimestampMs(left.left_at.0.saturating_mul(1000)))
    }

    /// Whether a device has left with a list that is newer than the one with this `seq`.
    pub fn has_lost_device_after(&self, seq: Seq) -> bool {
        self.former_devices.iter().any(|former| match former.departure {
            Departure::Removed(list) | Departure::KeyReplaced(list) => list > seq,
            Departure::AwaitsList => false,
        })
    }

    /// The devices that may be the user's, whichever of the account keys that this device has seen
    /// is the true one.
    pub fn possible_devices(&self) -> Vec<PeerDevice> {
        let offered = self.offered_list().map_or(&[][..], PinnedDeviceList::devices);
        let offered = offered.iter().map(|listed| (listed.device, listed.identity));
        let former = self.former_devices.iter();
        let replaced = former.filter(|former| !matches!(former.departure, Departure::Removed(_)));
        let replaced = replaced.map(|former| (former.device, former.identity));

        let mut devices = self.devices_in_use();
        for (device, identity) in offered.chain(replaced) {
            let peer = PeerDevice { user: self.user.clone(), device, identity };
            if !devices.contains(&peer) {
                devices.push(peer);
            }
        }
        devices
    }

    /// Why a user who [has no devices](Self::has_no_devices) cannot be written to.
    pub(crate) fn why_no_devices(&self) -> Reason {
        if self.has_no_account() && !self.pin.may_be_lost {
            Reason::AccountGone
        } else {
            Reason::NoKeys
        }
    }

    /// Whether the servers have no account of a contact whose account key is known.
    pub(crate) fn has_no_account(&self) -> bool {
        self.pin.is_account_gone && self.has_no_devices() && !self.is_own
    }

    /// Whether the account key in use has changed since `earlier`.
    pub fn has_new_key_since(&self, earlier: &Self) -> bool {
        let old = earlier.account().or(earlier.withdrawn).or(earlier.replaced);
        old.zip(self.account()).is_some_and(|(old, new)| old != new)
    }

    /// Why the messages that were written up to `earlier` must go to no further device, if the
    /// change since then shows that their recipient's account has ended. The name may get another
    /// owner, as a phone number does.
    pub fn end_of_account_since(&self, earlier: &Self) -> Option<Reason> {
        let is_gone = |record: &Self| record.why_no_devices() == Reason::AccountGone;
        let has_new_key = self.has_new_key_since(earlier);
        if (is_gone(self) && !is_gone(earlier)) || (has_new_key && earlier.has_no_account()) {
            return Some(Reason::AccountGone);
        }

        // The erasure may have gone unseen. Then the first list of the new key gives it away.
        let former = || earlier.former_devices.iter();
        let awaits_list = former().any(|former| former.departure == Departure::AwaitsList);
        let old_key = earlier.replaced.or(earlier.account().filter(|_| has_new_key));
        if self.is_own || (old_key.is_none() && !awaits_list) {
            return None;
        }
        // Messages may wait for two keys that came without a list, and only the first is remembered.
        if has_new_key && !awaits_list && earlier.replaced.and(earlier.account()).is_some() {
            return Some(Reason::AccountChanged);
        }
        let new = self.list().filter(|_| has_new_key || earlier.list().is_none())?;

        // Former devices count too, because the user may return from a false key to the true one.
        let listed = earlier.listed().iter().map(|listed| (listed.device, listed.identity));
        let former = former().map(|former| (former.device, former.identity));
        let known = Vec::from_iter(former.chain(listed));
        (!new.may_continue(old_key, &known, earlier.list())).then_some(Reason::AccountChanged)
    }

    /// Whether the servers have no device of a user whose account key is known.
    pub fn has_no_devices(&self) -> bool {
        self.account().is_some() && self.pin.checked.is_some() && self.pin.registered.is_empty()
    }

    /// Whether the cluster, which is now in `epoch`, was restored from a backup after it showed the
    /// pinned list. If so, it may have lost that list, and showing an older one is no sign of an
    /// attack.
    pub fn predates_restore(&self, epoch: Option<Epoch>) -> bool {
        epoch.is_some_and(|epoch| !epoch.is_first() && epoch != self.pin.epoch)
    }

    /// Whether a message can skip this listed device without counting as failed. That is so if the
    /// device has logged out or is not registered yet, and its user can read the message on another
    /// device.
    pub fn is_absent(&self, device: DeviceId) -> bool {
        let is_listed = self.listed().iter().any(|listed| listed.device == device);
        let is_current = self.failure.is_none() && self.checked().is_some();
        let is_unregistered = is_listed && is_current && !self.is_registered(device);
        let has_others = self.is_own || !self.has_no_devices();
        has_others && (is_unregistered || self.is_logged_out(device))
    }

    /// Whether this device knows of a newer list than the pinned one. The newer list may have
    /// removed a stolen device, and the servers may be hiding it.
    pub fn is_behind(&self) -> bool {
        let is_missed = self.list().is_some_and(|list| self.newest_list() > Some(list.seq()));
        is_missed || self.announced_list().is_some()
    }

    /// The highest sequence number of a list under the account key in use, according to contact
    /// codes and the local user's devices.
    pub(crate) fn newest_list(&self) -> Option<Seq> {
        self.vouches.newest_list(&self.account()?)
    }

    /// A newer list than the pinned one, if a device has named it in an envelope. The claim counts
    /// only while that device is listed and has not departed.
    pub(crate) fn announced_list(&self) -> Option<Announcement> {
        let pinned = self.list()?.seq();
        let newer = self.pin.announced.filter(|announced| announced.seq > pinned);
        newer.filter(|announced| {
            let mut current =
                self.devices().into_iter().filter(|peer| self.list_with(peer).is_some());
            current.any(|peer| peer.fingerprint() == announced.device)
        })
    }
}

/// Lookups and the transparency log.
impl TrustRecord {
    /// The start of the last lookup that showed the pinned list to be current.
    pub fn checked(&self) -> Option<TimestampMs> {
        self.pin.checked
    }

    /// Why the last lookup has failed, if it has.
    pub fn failure(&self) -> Option<Reason> {
        self.failure.map(|failure| failure.reason)
    }

    /// The user's access key, unless the servers have refused it.
    pub fn access_key(&self) -> Option<AccessKey> {
        self.access.usable().map(|shared| shared.key)
    }

    /// Whether the servers have refused the user's access key, and no working key is known yet.
    pub(crate) fn is_access_key_refused(&self) -> bool {
        self.access.refusal.is_some() || self.failure() == Some(Reason::AccessKeyRefused)
    }

    pub fn lookup_mode(&self) -> Lookups {
        match self.access.shared {
            _ if self.access.has_fallen_back => Lookups::FellBack,
            Some(_) => Lookups::Anonymous,
            None => Lookups::Identified,
        }
    }

    /// Copies the keys and the list's sequence number at the start of a lookup, in order to detect
    /// whether they change before the response arrives.
    pub(crate) fn baseline(&self) -> Baseline {
        let list = self.list().map(PinnedDeviceList::seq);
        Baseline { account: self.account(), offered: self.offered_account(), list }
    }

    /// Says how often `sync` should look up this user when no message requires it.
    pub fn background_check(&self) -> BackgroundCheck {
        // A user without a known key is still checked after an outage, because a first message may
        // be waiting for the lookup.
        let is_unavailable = self.failure() == Some(Reason::Unavailable);
        let may_have_keys = self.account().is_some() || is_unavailable;
        if !self.is_known || self.is_blocked() || !may_have_keys || self.has_no_devices() {
            return BackgroundCheck::Never;
        }

        // Find the time that orders this user among the others. A pinned list without a time of its
        // last check, as after a restore, gets time 0 and so comes first. If no list is pinned
        // either, check at each sync, because control messages from the user cannot be read without
        // a list.
        let last = self.failure.map(|failure| failure.backoff.retry_at).or(self.checked());
        let last = last.or(self.list().map(|_| TimestampMs(0)));
        let Some(last) = last else { return BackgroundCheck::EachSync };

        if is_unavailable || (self.is_unconfirmed() && !self.is_undecided()) {
            BackgroundCheck::EachSync
        } else if self.is_contact() || self.is_undecided() {
            BackgroundCheck::InTurn { last }
        } else {
            BackgroundCheck::Never
        }
    }

    /// Whether the account key in use is not verified, and has not passed the check against the
    /// transparency log either.
    pub fn is_unconfirmed(&self) -> bool {
        let has_passed = self.pin.log_status != LogStatus::Unconfirmed && !self.log.is_disputed();
        self.verification() == Some(Verification::TrustedOnFirstUse) && !has_passed
    }

    /// Whether the transparency log has other keys of the user than the pinned ones.
    pub fn is_disputed(&self) -> bool {
        self.log.is_disputed()
    }

    /// Whether the log has confirmed the pinned list, or its absence, in the last day.
    pub fn is_in_log(&self, now: TimestampMs) -> bool {
        self.log.confirms(self.list(), now)
    }

    pub fn log_checked(&self) -> TimestampMs {
        self.log.checked
    }

    /// Since when the log does not confirm what the servers show.
    pub fn unconfirmed_since(&self) -> Option<TimestampMs> {
        self.log.unconfirmed_since
    }

    /// Whether the user should be looked up again for a proof from the transparency log.
    pub fn awaits_log(&self) -> bool {
        // Stop asking for proofs about a user who seems to be gone, but only after the warning
        // about a missing proof was raised. Otherwise servers could show a forged key, and then
        // avoid that warning by claiming that the user does not exist.
        let lacks_proof = self.is_unconfirmed() && self.unconfirmed_since().is_some();
        let is_warning_due = lacks_proof && !self.events.has(&Cause::NoProof);

        let is_gone = self.has_no_devices() || self.failure() == Some(Reason::AccessKeyRefused);
        self.log.awaits_proof()
            && self.is_known
            && !self.is_blocked()
            && (!is_gone || is_warning_due)
    }
}

/// The tombstone that remains when the application deletes a user's record. It has neither a name
/// nor a key. It keeps a block in force. Its clocks show whether a decision that another device
/// syncs later is new, or was already part of the deleted record.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Forgotten {
    blocked: Register<bool>,
    account_clock: HybridClock,
}

impl Forgotten {
    pub fn update(&mut self, record: &TrustRecord) {
        self.blocked = self.blocked.max(record.decisions.blocked);
        self.account_clock = self.account_clock.max(record.account_clock());
    }

    pub fn record(&self, user: UserId) -> TrustRecord {
        let decisions = Decisions { blocked: self.blocked, ..Decisions::default() };
        TrustRecord { decisions, ..TrustRecord::new(user) }
    }

    /// Whether another device's `statements` contain a decision that is newer than the forgotten
    /// record.
    pub fn has_new_decision(&self, statements: &Statements) -> bool {
        statements.decisions.blocked > self.blocked
            || statements.decisions.rejected.clock > self.account_clock
            || statements.choice().is_some_and(|choice| choice.clock > self.account_clock)
    }
}
