//! The records in a backup: meta, accounts, device lists, devices, hashes of used keys, former
//! devices, erased users, and the marks of accounts that are still to be swept.
//!
//! One-time prekeys and idempotency records are left out. The old cluster may have handed out any
//! of these keys after the backup was taken, so a restored cluster must not serve them.

use oncekey_types::{AnyDeviceId, TimestampMs, UserHash, UserId};
use serde::{Deserialize, Serialize};

use super::{
    CorruptRecord, KeyReader, Kind, Value, account::Account, callers::CallerBuckets,
    device::Device, erased::Erased, former::FormerDevices, meta::Meta,
};
use crate::command::DeviceList;

/// The kinds of records in a backup, in the order of their keys.
pub const BACKUP_KINDS: [Kind; 8] = [
    Kind::Meta,
    Kind::Account,
    Kind::DeviceList,
    Kind::Device,
    Kind::UsedKey,
    Kind::FormerDevices,
    Kind::Erased,
    Kind::Unswept,
];

pub(crate) enum BackupRecord {
    Meta(Meta),
    Account(UserId, Account),
    DeviceList(UserId, DeviceList),
    Device(UserId, AnyDeviceId, Device),
    FormerDevices(UserId, FormerDevices),
    Erased(UserHash, Erased),
    /// A used key or the mark of an erased account, which is restored as it is.
    Verbatim,
}

impl BackupRecord {
    /// The user whom the record names.
    pub(crate) fn user(&self) -> Option<&UserId> {
        match self {
            Self::Account(user, _)
            | Self::DeviceList(user, _)
            | Self::Device(user, ..)
            | Self::FormerDevices(user, _) => Some(user),
            Self::Meta(_) | Self::Erased(..) | Self::Verbatim => None,
        }
    }
}

/// Decodes a record of a backup; `None` when it is damaged or does not belong in one.
pub(crate) fn parse(key: &[u8], value: &[u8]) -> Option<BackupRecord> {
    let kind = Kind::of(key)?;
    kind.check(key, value).ok()?;

    let mut parts = KeyReader(&key[1..]);
    match kind {
        Kind::Meta => Meta::from_bytes(value).ok().map(BackupRecord::Meta),
        Kind::Account => {
            Some(BackupRecord::Account(parts.user()?, Account::from_bytes(value).ok()?))
        }
        Kind::DeviceList => {
            Some(BackupRecord::DeviceList(parts.user()?, DeviceList::from_bytes(value).ok()?))
        }
        Kind::Device => Some(BackupRecord::Device(
            parts.user()?,
            parts.device()?,
            Device::from_bytes(value).ok()?,
        )),
        Kind::UsedKey | Kind::Unswept => Some(BackupRecord::Verbatim),
        Kind::FormerDevices => {
            Some(BackupRecord::FormerDevices(parts.user()?, FormerDevices::from_bytes(value).ok()?))
        }
        Kind::Erased => Some(BackupRecord::Erased(parts.hash()?, Erased::from_bytes(value).ok()?)),
        _ => None,
    }
}

/// Strips the callers' token buckets from an account, because a restore does not need them. So a
/// backup does not show who has fetched whose keys, and has no trace of an erased caller.
pub(crate) fn reduced(key: &[u8], value: Vec<u8>) -> Result<Vec<u8>, CorruptRecord> {
    if Kind::of(key) != Some(Kind::Account) {
        return Ok(value);
    }

    let account = Account { callers: CallerBuckets::default(), ..Account::from_bytes(&value)? };
    let mut reduced = Vec::new();
    account.append_to(&mut reduced);
    Ok(reduced)
}

/// How much a backup contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupTotals {
    /// Users with at least one device.
    pub users: u64,
    pub devices: u64,
    /// One-time prekeys that the cluster had when the backup was taken. They are not in the backup.
    pub one_time_prekeys: u64,
    /// When the newest signed prekey was uploaded, which shows how recent the backup's content is.
    pub newest_signed_prekey_ms: TimestampMs,
}

impl std::ops::AddAssign for BackupTotals {
    fn add_assign(&mut self, other: Self) {
        self.users += other.users;
        self.devices += other.devices;
        self.one_time_prekeys += other.one_time_prekeys;
        self.newest_signed_prekey_ms =
            self.newest_signed_prekey_ms.max(other.newest_signed_prekey_ms);
    }
}

impl BackupTotals {
    /// Adds a record of the backup to the totals. A damaged record is ignored.
    pub fn count(&mut self, key: &[u8], value: &[u8]) {
        match parse(key, value) {
            Some(BackupRecord::Account(_, account)) => {
                self.users += u64::from(!account.devices.is_empty());
                self.devices += account.devices.len() as u64;
                let pools = account.devices.iter().flat_map(|entry| &entry.pools);
                self.one_time_prekeys += pools.map(|pool| u64::from(pool.count())).sum::<u64>();
            }
            Some(BackupRecord::Device(_, _, device)) => {
                let uploaded = device.signed_prekey_accepted;
                self.newest_signed_prekey_ms = self.newest_signed_prekey_ms.max(uploaded);
            }
            Some(
                BackupRecord::Meta(_)
                | BackupRecord::DeviceList(..)
                | BackupRecord::Verbatim
                | BackupRecord::FormerDevices(..)
                | BackupRecord::Erased(..),
            )
            | None => {}
        }
    }
}
