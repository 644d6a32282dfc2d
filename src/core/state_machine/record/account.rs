//! A user: the account and its signed device list.
//!
//! The account holds everything about a user that a fetch changes: the cursors (head and tail) of
//! the prekey pools, and the token buckets of the rate limits. So a fetch reads and writes this
//! record once, however many devices there are. The device list has its own record, because a fetch
//! needs only the list's sequence number.
//!
//! An account outlasts its devices, so that installation ids never repeat. Only an erasure deletes
//! it.

use oncekey_types::{
    AccessKeyHash, AnyDeviceId, HashedAccessKey, InstallationId, PreKeyKind, Seq, TimestampMs,
    UnixSeconds, UserId, key::SignedPreKey,
};
use serde::{Deserialize, Serialize};

use super::{
    BincodeValue, Key, KeyWriter, Kind, callers::CallerBuckets, pool::Cursor, used_keys::AccountTag,
};
use crate::{command::DeviceList, outcome::AccountKeyReset};

/// The longest time that a device in use stays without a publish.
const ABANDONED_AFTER_S: u64 = 14 * 24 * 60 * 60;

/// The storage key of a user's account.
pub(crate) struct AccountRecordKey<'a>(pub(crate) &'a UserId);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Account {
    /// The registered devices, in ascending order of ids.
    pub(crate) devices: Vec<DeviceEntry>,
    /// How the devices authenticate, or `None` until the first device has decided that.
    pub(crate) authentication: Option<Authentication>,
    /// Id of the next installation; `None` when all ids are used up.
    pub(crate) next_installation: Option<InstallationId>,
    /// Id of the first installation, which tells this account from those of the name's other
    /// owners.
    pub(crate) first_installation: InstallationId,
    /// The sequence number of the user's device list. `None` if the user has no list, and so no
    /// account key.
    pub(crate) list: Option<Seq>,
    /// How often the account key has been removed or replaced.
    pub(crate) resets: u32,
    /// The user's position in this shard's queue for the transparency log, while the log may lack
    /// the newest list.
    pub(crate) tlog_number: Option<u64>,
    /// The number of the idempotency record with the last fetch that took one of the user's keys.
    /// That record may have expired since.
    pub(crate) last_fetch: Option<u64>,
    /// The device that is about to replace the account key.
    pub(crate) account_key_reset: Option<AccountKeyReset>,
    /// The log time at which the bucket that limits new device lists is full again.
    pub(crate) lists_full_at: TimestampMs,
    /// The hash of the access key. Only a [known](Self::is_known) user can have an access key.
    pub(crate) access_key: Option<HashedAccessKey>,
    /// The token buckets of the most recent callers. When there are too many, they move to a
    /// separate *overflow record* (see `callers`).
    #[serde(with = "oncekey_types::octets")]
    pub(crate) callers: CallerBuckets,
    /// The log time at which all buckets in the overflow record are full again; `None` without that
    /// record.
    pub(crate) overflow_full_at: Option<TimestampMs>,
}

/// How a device proves who it is. The variants are persisted: never reorder or reuse them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Authentication {
    Signatures,
    Tokens,
}

/// A registered device with the cursors of its pools.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DeviceEntry {
    pub(crate) device: AnyDeviceId,
    /// The current installation.
    pub(crate) installation: InstallationId,
    /// The device's pools, at most one of each kind.
    pub(crate) pools: Vec<Cursor>,
    /// When its last write was accepted, by a leader's wall clock.
    pub(crate) last_active: UnixSeconds,
    /// When the signed prekey expires, or zero if the device needs one and has none. This copy lets
    /// a follower apply a fetch without reading the device's record.
    pub(crate) signed_prekey_expires: UnixSeconds,
    /// Whether the device [is on](DeviceList::has) the user's current device list. It is also true
    /// if the user has no list. The one-time prekeys of unlisted devices are not handed out, and
    /// this flag saves a fetch from reading the list.
    pub(crate) is_listed: bool,
    /// The length of the largest KeyPackage of this installation in bytes.
    pub(crate) largest_key_package: u64,
}

impl DeviceEntry {
    /// Updates the entry after the device has uploaded a new signed prekey.
    pub(crate) fn note_signed_prekey(&mut self, signed_prekey: &SignedPreKey) {
        self.signed_prekey_expires = signed_prekey.expires.unwrap_or(UnixSeconds(u64::MAX));
        // The pool exists even without keys, so that the device is asked to fill it.
        self.pool_mut(PreKeyKind::X25519);
    }

    /// How many bytes of KeyPackages one fetch can take from the device, at most.
    pub(crate) fn key_package_bytes(&self) -> u64 {
        let suites = self.pools.iter().filter(|pool| pool.kind.is_key_package());
        self.largest_key_package.saturating_mul(suites.count() as u64)
    }

    /// Whether a sender could use a one-time prekey of this `kind` at the time `now`.
    pub(crate) fn serves(&self, kind: PreKeyKind, now: UnixSeconds) -> bool {
        let lacks_signed_prekey = kind.needs_signed_prekey() && self.signed_prekey_expires <= now;
        self.is_listed && !lacks_signed_prekey
    }

    pub(crate) fn is_abandoned(&self, now: UnixSeconds) -> bool {
        now.0.saturating_sub(self.last_active.0) > ABANDONED_AFTER_S
    }

    /// How many keys each pool has, without the pools that have only ever had a last-resort prekey.
    /// That of X25519 always counts, because every app with a signed prekey should fill it.
    pub(crate) fn keys_left(&self) -> Vec<(PreKeyKind, u32)> {
        let is_used = |pool: &&Cursor| pool.has_had_keys || pool.kind == PreKeyKind::X25519;
        self.pools.iter().filter(is_used).map(|pool| (pool.kind, pool.count())).collect()
    }

    pub(crate) fn pool(&self, kind: PreKeyKind) -> Option<&Cursor> {
        self.pools.iter().find(|pool| pool.kind == kind)
    }

    /// The pool of this `kind`, which is created if there is none.
    pub(crate) fn pool_mut(&mut self, kind: PreKeyKind) -> &mut Cursor {
        let found = self.pools.iter().position(|pool| pool.kind == kind);
        let position = found.unwrap_or(self.pools.len());
        if found.is_none() {
            self.pools.push(Cursor::empty(kind));
        }
        &mut self.pools[position]
    }
}

impl Account {
    /// The tag under which the used keys of this account of `user` are stored.
    pub(crate) fn tag(&self, user: &UserId) -> AccountTag {
        AccountTag::of(user, self.first_installation)
    }

    /// Returns the lowest installation id among the user's devices, or the last id that was
    /// assigned if there are none. After an erasure, somebody else can register under the same
    /// name, and gets higher ids. So this id distinguishes the current user from earlier and later
    /// users of the name.
    pub(crate) fn oldest_installation(&self) -> InstallationId {
        let oldest = self.devices.iter().map(|entry| entry.installation).min();
        oldest.unwrap_or(self.last_installation())
    }

    /// Returns the last installation id that was assigned.
    pub(crate) fn last_installation(&self) -> InstallationId {
        InstallationId(self.next_installation.map_or(u32::MAX, |next| next.0).saturating_sub(1))
    }

    /// Whether the user has a device or a device list. Otherwise a read reports the user as
    /// unknown.
    pub(crate) fn is_known(&self) -> bool {
        !self.devices.is_empty() || self.list.is_some()
    }

    pub(crate) fn access_key_hash(&self) -> Option<AccessKeyHash> {
        self.access_key.map(|key| key.hash)
    }

    /// The position of `device`, or the position at which to insert it.
    pub(crate) fn position(&self, device: AnyDeviceId) -> Result<usize, usize> {
        self.devices.binary_search_by_key(&device, |entry| entry.device)
    }

    pub(crate) fn entry(&self, device: AnyDeviceId) -> Option<&DeviceEntry> {
        self.position(device).ok().map(|position| &self.devices[position])
    }

    pub(crate) fn has(&self, device: AnyDeviceId) -> bool {
        self.position(device).is_ok()
    }

    /// Whether the device with this `entry` is about to replace the account key.
    pub(crate) fn is_resetting_account_key(&self, entry: &DeviceEntry) -> bool {
        self.account_key_reset.is_some_and(|reset| reset.installation == entry.installation)
    }

    /// Inserts a device or replaces its entry.
    pub(crate) fn set_device(&mut self, entry: DeviceEntry) {
        match self.position(entry.device) {
            Ok(position) => self.devices[position] = entry,
            Err(position) => self.devices.insert(position, entry),
        }
    }
}

impl Default for Account {
    fn default() -> Self {
        Self {
            devices: Vec::new(),
            authentication: None,
            next_installation: Some(InstallationId(1)),
            first_installation: InstallationId(1),
            list: None,
            resets: 0,
            tlog_number: None,
            last_fetch: None,
            account_key_reset: None,
            lists_full_at: TimestampMs(0),
            access_key: None,
            callers: CallerBuckets::default(),
            overflow_full_at: None,
        }
    }
}

impl BincodeValue for Account {
    const KIND: Kind = Kind::Account;
}

impl Key for AccountRecordKey<'_> {
    type Value = Account;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.user(self.0);
    }
}

pub(crate) struct DeviceListKey<'a>(pub(crate) &'a UserId);

impl BincodeValue for DeviceList {
    const KIND: Kind = Kind::DeviceList;
}

impl Key for DeviceListKey<'_> {
    type Value = DeviceList;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.user(self.0);
    }
}
