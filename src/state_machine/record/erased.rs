//! What remains of erased users, so that no old request brings back one of them or one of their keys.
//!
//! The record contains no user name. Its key is the 32-bit hash that places a user in a shard, so it moves in splits
//! like the records of other users. Names with the same hash share it: its numbers are only lower bounds, and each of
//! its hashes matches only one name. Its lists are bounded, so erasing one name can push out the hashes of another.

use oncekey_types::{
    RegistrationId, UserHash, UserId,
    limits::{ERASED_KEYS_MAX, ERASURES_REMEMBERED_MAX, RESTORE_PUT_MAX_BYTES},
};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind};
use crate::digest::{self, ErasedTag};

pub(crate) struct ErasedKey(pub(crate) UserHash);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Erased {
    /// For each name, a random hash key and the hash of the name under that key.
    names: Newest<(ErasedTag, ErasedTag), ERASED_KEYS_MAX>,
    /// The idempotency keys of the erasures, so that a retry does not erase the next owner.
    pub(crate) erasures: Newest<ErasedTag, ERASURES_REMEMBERED_MAX>,
    /// Identity keys and account keys.
    pub(crate) identities: Newest<ErasedTag, ERASED_KEYS_MAX>,
    /// The last prekeys.
    pub(crate) prekeys: Newest<ErasedTag, ERASED_KEYS_MAX>,
    /// The first registration id of the name's next owner. Writes name their registration, so a late write of the
    /// erased user cannot match a device of the next owner. `None` when all ids are used up.
    pub(crate) next_registration: Option<RegistrationId>,
    /// The [`resets`](super::account::Account::resets) of the next owner. They differ from those of every list of the
    /// erased user, so that no proof of such a list is sent with the next owner's.
    pub(crate) resets: u32,
}

// A name takes two tags, and each other list one for each item.
const _: () = assert!(
    (4 * ERASED_KEYS_MAX + ERASURES_REMEMBERED_MAX) * size_of::<ErasedTag>()
        < RESTORE_PUT_MAX_BYTES / 2,
    "a restore must take the largest record"
);

impl Erased {
    /// Whether a user with this name was erased.
    pub(crate) fn has_name(&self, user: &UserId) -> bool {
        self.names.iter().any(|(key, hash)| digest::erased_name(key, user) == hash)
    }

    /// Notes an `erasure` of `user`. Its tag is as random as its idempotency key, so it also keys the hash of the name.
    pub(crate) fn add(&mut self, user: &UserId, erasure: ErasedTag) {
        if !self.has_name(user) {
            self.names.extend([(erasure, digest::erased_name(erasure, user))]);
        }
        self.erasures.extend([erasure]);
    }
}

impl Default for Erased {
    fn default() -> Self {
        Self {
            names: Newest::default(),
            erasures: Newest::default(),
            identities: Newest::default(),
            prekeys: Newest::default(),
            next_registration: Some(RegistrationId(1)),
            resets: 0,
        }
    }
}

/// The newest `MAX` items, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Newest<T, const MAX: usize>(Vec<T>);

impl<T: Copy + PartialEq, const MAX: usize> Newest<T, MAX> {
    pub(crate) fn contains(&self, item: T) -> bool {
        self.0.contains(&item)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = T> {
        self.0.iter().copied()
    }

    pub(crate) fn extend(&mut self, items: impl IntoIterator<Item = T>) {
        self.0.extend(items);
        self.0.drain(..self.0.len().saturating_sub(MAX));
    }
}

impl<T, const MAX: usize> Default for Newest<T, MAX> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl BincodeValue for Erased {
    const KIND: Kind = Kind::Erased;
}

impl Key for ErasedKey {
    type Value = Erased;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.hash(self.0);
    }
}
