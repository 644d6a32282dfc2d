//! What remains of erased users, so that a replayed request cannot bring back such a user.
//!
//! A *tag* is a short keyed hash. The *next owner* of a name is whoever registers under it after
//! the erasure.
//!
//! The record contains no user name. Its key is the 32-bit hash that places a user in a shard, so
//! it moves in a split like the records of other users.
//!
//! Names with the same hash share one record. That is safe, because its counters are only lower
//! bounds for the next owner of a name, and each of its tags matches only one name. But its lists
//! are bounded, so erasing one name can push out the tags of another.

use oncekey_types::{
    InstallationId, UserHash, UserId,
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
    /// The tags of the erasures' idempotency keys, so that a retry does not erase the next owner of
    /// the name.
    pub(crate) erasures: Newest<ErasedTag, ERASURES_REMEMBERED_MAX>,
    /// The tags of the erased users' identity keys and account keys.
    pub(crate) identities: Newest<ErasedTag, ERASED_KEYS_MAX>,
    /// The first installation id of the name's next owner. `None` when all ids are used up.
    pub(crate) next_installation: Option<InstallationId>,
    /// The value at which the next owner's [`resets`](super::account::Account::resets) start. It is
    /// higher than the value that any device list of the erased user had. So the transparency log's
    /// proof for a list of the erased user is never mistaken for a proof for the next owner's list.
    pub(crate) resets: u32,
}

// The factor 3 counts two tags for each name, and one for each identity.
const _: () = assert!(
    (3 * ERASED_KEYS_MAX + ERASURES_REMEMBERED_MAX) * size_of::<ErasedTag>()
        < RESTORE_PUT_MAX_BYTES / 2,
    "a restore must take the largest record"
);

impl Erased {
    /// Whether a user with this name was erased.
    pub(crate) fn has_name(&self, user: &UserId) -> bool {
        self.names.iter().any(|(key, hash)| digest::erased_name(key, user) == hash)
    }

    /// Whether it has an erasure that `other` lacks, and is not merely an older state of that.
    pub(crate) fn has_more_than(&self, other: &Self) -> bool {
        self.erasures.0.last().is_some_and(|newest| !other.erasures.contains(*newest))
    }

    /// Records an `erasure` of `user`. The erasure's tag is as random as its idempotency key, so we
    /// reuse it as the key for hashing the name.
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
            next_installation: Some(InstallationId(1)),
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

    /// Whether items may have been dropped.
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= MAX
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
