//! The records of the key transparency log; see [`oncekey_tlog`]. Every shard queues the users
//! whose device lists still have to be logged. Only the first shard stores the log itself. These
//! records are not in backups: a restored cluster starts a new log.

use oncekey_tlog::{
    Entry, Hash,
    map::{Branch, BranchPosition},
    tree::Subtree,
};
use oncekey_types::{UserHash, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyReader, KeyWriter, Kind};
use crate::command::{ListVersion, TlogList};

/// The queue positions `start..end` of the users whose newest device list may not be in the log
/// yet. A user who is queued again moves to the end, and leaves a gap at the old position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct TlogQueue {
    pub(crate) start: u64,
    pub(crate) end: u64,
}

pub(crate) struct TlogQueueKey(pub(crate) u64);

/// The [`UserHash`] of a queued user.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueuedHash(pub(crate) u32);

impl BincodeValue for QueuedHash {
    const KIND: Kind = Kind::TlogQueue;
}

impl Key for TlogQueueKey {
    type Value = QueuedHash;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.number(self.0);
    }
}

/// The hash of a user, and the user's position in the queue.
///
/// The record under this key holds the user's name. Unlike the queue, it leaves the old shard when
/// a split moves the user. If the name were in the queue itself, erasing the user in the new shard
/// would leave the name behind. It could stay forever, because a cluster that runs no transparency
/// log never drains the queue.
pub(crate) struct QueuedNameKey(pub(crate) UserHash, pub(crate) u64);

impl BincodeValue for UserId {
    const KIND: Kind = Kind::QueuedName;
}

impl Key for QueuedNameKey {
    type Value = UserId;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.hash(self.0);
        bytes.number(self.1);
    }
}

pub(crate) struct TlogKey;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tlog {
    /// The public key of the VRF that turns a user's name into a *label*, the user's key in the
    /// map. It must never change, because another key would give each user a second label.
    pub(crate) vrf_key: Hash,
    /// The number of batches sequenced so far, including those that added no entry. A batch must
    /// carry the current value, so a stale one is refused.
    pub(crate) step: u64,
    /// Number of published entries.
    pub(crate) size: u64,
    /// The number of entries that follow the published ones and still wait for witnesses to cosign
    /// them. They are already in the Merkle tree, but not yet in the map.
    pub(crate) unpublished: u64,
    /// The published checkpoint with its signatures. Empty before the first one.
    pub(crate) checkpoint: String,
}

impl Tlog {
    /// Number of entries, published or not.
    pub(crate) fn sequenced(&self) -> u64 {
        self.size + self.unpublished
    }
}

impl BincodeValue for Tlog {
    const KIND: Kind = Kind::Tlog;
}

impl Key for TlogKey {
    type Value = Tlog;

    fn write(&self, _: &mut KeyWriter<'_>) {}
}

pub(crate) struct TlogUnpublishedKey;

/// The device lists of the unpublished entries. They have their own record to keep [`Tlog`] small,
/// which every read of the log decodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct UnpublishedLists(pub(crate) Vec<TlogList>);

impl BincodeValue for UnpublishedLists {
    const KIND: Kind = Kind::TlogUnpublished;
}

impl Key for TlogUnpublishedKey {
    type Value = UnpublishedLists;

    fn write(&self, _: &mut KeyWriter<'_>) {}
}

pub(crate) struct TlogEntryKey(pub(crate) u64);

impl BincodeValue for Entry {
    const KIND: Kind = Kind::TlogEntry;
}

impl Key for TlogEntryKey {
    type Value = Entry;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.number(self.0);
    }
}

pub(crate) struct TlogTreeKey(pub(crate) Subtree);

impl BincodeValue for Hash {
    const KIND: Kind = Kind::TlogTree;
}

impl Key for TlogTreeKey {
    type Value = Hash;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.raw(&[self.0.level]);
        bytes.number(self.0.index);
    }
}

pub(crate) struct TlogMapKey(pub(crate) BranchPosition);

impl BincodeValue for Branch {
    const KIND: Kind = Kind::TlogMap;
}

impl Key for TlogMapKey {
    type Value = Branch;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.raw(&[self.0.depth]);
        bytes.raw(&self.0.prefix);
    }
}

/// Maps a user's label to the device list version that the map commits to.
pub(crate) struct TlogListedKey(pub(crate) Hash);

impl BincodeValue for ListVersion {
    const KIND: Kind = Kind::TlogListed;
}

impl Key for TlogListedKey {
    type Value = ListVersion;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.raw(&self.0);
    }
}

pub(super) fn read_subtree(key: &mut KeyReader<'_>) -> Option<()> {
    key.take(1)?;
    key.number().map(drop)
}

pub(super) fn read_branch_position(key: &mut KeyReader<'_>) -> Option<()> {
    const DEPTH_BYTES: usize = 1;
    key.take(DEPTH_BYTES + size_of::<Hash>()).map(drop)
}

pub(super) fn read_label(key: &mut KeyReader<'_>) -> Option<()> {
    key.take(size_of::<Hash>()).map(drop)
}
