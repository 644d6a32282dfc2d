//! The transparency log; see [`oncekey_tlog`]. Every shard has a queue, and only the first has the other records.
//! They are not in backups: a restored cluster starts a new log.

use oncekey_tlog::{
    Entry, Hash,
    map::{Branch, BranchPosition},
    tree::Subtree,
};
use oncekey_types::{UserHash, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyReader, KeyWriter, Kind};
use crate::command::{ListVersion, TlogList};

/// Numbers of the users whose newest device list the log may lack, from `start` to before `end`. A user who
/// moves to the end leaves a number without a record.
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

/// The hash of a user, and the user's number in the queue.
///
/// The name is not in the queue itself, because that stays behind in a split. A cluster without a transparency log
/// never empties it, so it would keep the name of a user who is erased in another shard.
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
    /// The VRF public key. With another one, each user would get a second label.
    pub(crate) vrf_key: Hash,
    /// How often lists were sequenced, even if the log had them all.
    pub(crate) step: u64,
    /// Number of published entries.
    pub(crate) size: u64,
    /// Number of entries after those, which witnesses may not have cosigned yet. The tree has them, but the map does not.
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

/// The lists of the unpublished entries. They are not in [`Tlog`], because every read of the log decodes that.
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

/// The label of a user, for what the commitment in the map opens to.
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

pub(super) fn read_place(key: &mut KeyReader<'_>) -> Option<()> {
    key.take(33).map(drop)
}

pub(super) fn read_label(key: &mut KeyReader<'_>) -> Option<()> {
    key.take(32).map(drop)
}
