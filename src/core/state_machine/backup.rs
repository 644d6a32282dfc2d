//! What the operator's commands read from the records of a backup, without a cluster.

use std::collections::BTreeMap;

use oncekey_types::{AnyDeviceId, ByteString, InstallationId, UserHash, UserId};

use crate::{
    command::{DeviceInfo, DeviceList},
    digest::{self, KeyTag},
    record::{
        Key as _, Value as _,
        backup::{BackupRecord, parse},
        erased::{Erased, ErasedKey},
    },
    state::Record,
};

/// A device in a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredDevice {
    pub user: UserId,
    pub device: AnyDeviceId,
    /// It is lower for a device that has registered earlier.
    pub first_installation: InstallationId,
    pub info: DeviceInfo,
    /// Empty if the device does not sign its requests.
    pub authentication_key: ByteString,
    pub authentication_signature: ByteString,
}

/// If the record is an account, returns the user's name and one of the user's installation ids. A
/// name can be taken again after an erasure, and the id shows which of its successive users is in
/// the backup.
pub fn owner_in((key, value): &Record) -> Option<(UserId, InstallationId)> {
    let BackupRecord::Account(user, account) = parse(key, value)? else { return None };
    Some((user, account.oldest_installation()))
}

pub fn device_in((key, value): &Record) -> Option<StoredDevice> {
    let BackupRecord::Device(user, device, record) = parse(key, value)? else { return None };
    Some(StoredDevice {
        user,
        device,
        first_installation: record.first_installation,
        info: record.info,
        authentication_key: record.authentication_key,
        authentication_signature: record.authentication_signature,
    })
}

pub fn list_in((key, value): &Record) -> Option<(UserId, DeviceList)> {
    let BackupRecord::DeviceList(user, list) = parse(key, value)? else { return None };
    Some((user, list))
}

/// Finds the users of a backup who are erased in a later one.
///
/// The later backup has only hashes of their names. If the earlier backup does not have the name as
/// erased, its owner there was erased since. Otherwise the name has changed hands before, and its
/// owner was erased if the later backup bars one of that owner's identity keys.
#[derive(Default)]
pub struct LaterErasures(BTreeMap<UserHash, Comparison>);

struct Comparison {
    later: Erased,
    /// The earlier backup's record for the same hash.
    earlier: Option<Erased>,
    /// The users of the earlier backup whose names are in `later`.
    owners: Vec<Owner>,
}

struct Owner {
    user: UserId,
    has_barred_key: bool,
}

impl LaterErasures {
    /// Takes a record of the later backup.
    pub fn add(&mut self, (key, value): &Record) {
        if let Some(BackupRecord::Erased(hash, later)) = parse(key, value) {
            self.0.insert(hash, Comparison { later, earlier: None, owners: Vec::new() });
        }
    }

    /// Adds what an `other` later backup knows, before any [comparison](Self::compare).
    pub fn merge(&mut self, other: Self) {
        for (hash, new) in other.0 {
            if self.0.get(&hash).is_none_or(|known| new.later.has_more_than(&known.later)) {
                self.0.insert(hash, new);
            }
        }
    }

    /// Takes the next record of the earlier backup.
    pub fn compare(&mut self, (key, value): &Record) {
        let comparison = crate::hash_in(key).and_then(|hash| self.0.get_mut(&hash));
        let Some(comparison) = comparison else { return };

        match parse(key, value) {
            Some(BackupRecord::Account(user, _)) if comparison.later.has_name(&user) => {
                comparison.owners.push(Owner { user, has_barred_key: false });
            }
            Some(BackupRecord::Device(user, _, device)) => {
                comparison.note_key(&user, digest::key(&device.info.identity_key.key.0));
            }
            Some(BackupRecord::FormerDevices(user, former)) => {
                former.identities().for_each(|key| comparison.note_key(&user, key));
            }
            Some(BackupRecord::Erased(_, earlier)) => comparison.earlier = Some(earlier),
            Some(_) | None => {}
        }
    }

    /// The users of the earlier backup who were erased since.
    pub fn users(&self) -> impl Iterator<Item = &UserId> {
        self.0.values().flat_map(|Comparison { earlier, owners, .. }| {
            let is_erased = |Owner { user, has_barred_key }: &&Owner| {
                let is_first_owner = earlier.as_ref().is_none_or(|known| !known.has_name(user));
                is_first_owner || *has_barred_key
            };
            owners.iter().filter(is_erased).map(|owner| &owner.user)
        })
    }

    /// The records of the erasures that the earlier backup lacks. A restore must load these before
    /// that backup, so that the new cluster bars the same keys, and its own backups know as much.
    pub fn records(&self) -> impl Iterator<Item = Record> {
        let is_news = |(_, Comparison { later, earlier, .. }): &(&UserHash, &Comparison)| {
            earlier.as_ref().is_none_or(|earlier| later.has_more_than(earlier))
        };
        self.0.iter().filter(is_news).map(|(hash, comparison)| {
            let mut value = Vec::new();
            comparison.later.append_to(&mut value);
            (ErasedKey(*hash).to_bytes(), value)
        })
    }
}

impl Comparison {
    fn note_key(&mut self, user: &UserId, key: KeyTag) {
        if let Some(owner) = self.owners.iter_mut().find(|owner| owner.user == *user) {
            owner.has_barred_key |= self.later.identities.contains(digest::erased_key(user, key));
        }
    }
}
