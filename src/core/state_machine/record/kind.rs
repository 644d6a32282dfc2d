//! The kinds of records, and the error for a corrupt record.

use core::fmt;

/// Kind of a record: the first byte of its key. The numbers are persisted: never change or reuse
/// them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Kind {
    /// Data about the whole shard.
    Meta = 0x01,
    Account = 0x02,
    DeviceList = 0x03,
    Device = 0x04,
    /// Some one-time prekeys of one of a device's pools.
    PreKeyChunk = 0x05,
    Idempotency = 0x06,
    /// The hash of a prekey that waits in a pool or may have been handed out.
    UsedKey = 0x07,
    TlogQueue = 0x08,
    Tlog = 0x09,
    TlogEntry = 0x0a,
    TlogTree = 0x0b,
    TlogMap = 0x0c,
    TlogListed = 0x0d,
    /// Token buckets of a user's callers that do not fit in the account.
    CallerOverflow = 0x0e,
    /// Work that the target of a split defers until all records of the moving users have arrived.
    PendingIngest = 0x0f,
    /// What is remembered of a user's installations that have ended.
    FormerDevices = 0x10,
    /// The name of a user who is in the queue for the transparency log.
    QueuedName = 0x11,
    /// What remains of erased users.
    Erased = 0x12,
    /// The shard's part of the number of users and devices.
    NetCount = 0x13,
    /// The device lists whose entries in the transparency log wait for witnesses.
    TlogUnpublished = 0x14,
    /// The ids and hashes of the keys in one pool.
    PoolIndex = 0x15,
    /// The times of a user's removals and erasure.
    Tombstones = 0x16,
    /// The mark of an erased account whose used keys have yet to be deleted.
    Unswept = 0x17,
}

impl Kind {
    pub(crate) const ALL: [Self; 23] = [
        Self::Meta,
        Self::Account,
        Self::DeviceList,
        Self::Device,
        Self::PreKeyChunk,
        Self::Idempotency,
        Self::UsedKey,
        Self::TlogQueue,
        Self::Tlog,
        Self::TlogEntry,
        Self::TlogTree,
        Self::TlogMap,
        Self::TlogListed,
        Self::CallerOverflow,
        Self::PendingIngest,
        Self::FormerDevices,
        Self::QueuedName,
        Self::Erased,
        Self::NetCount,
        Self::TlogUnpublished,
        Self::PoolIndex,
        Self::Tombstones,
        Self::Unswept,
    ];

    /// Whether the keys of this kind begin with a user's hash, so that the records move with that
    /// user in a split.
    pub(crate) fn is_of_user(self) -> bool {
        match self {
            Self::Account
            | Self::DeviceList
            | Self::Device
            | Self::PreKeyChunk
            | Self::UsedKey
            | Self::CallerOverflow
            | Self::FormerDevices
            | Self::QueuedName
            | Self::Erased
            | Self::PoolIndex
            | Self::Tombstones
            | Self::Unswept => true,
            Self::Meta
            | Self::Idempotency
            | Self::TlogQueue
            | Self::Tlog
            | Self::TlogEntry
            | Self::TlogTree
            | Self::TlogMap
            | Self::TlogListed
            | Self::PendingIngest
            | Self::NetCount
            | Self::TlogUnpublished => false,
        }
    }

    /// The kind of the record under `key`; `None` when it is unknown.
    pub fn of(key: &[u8]) -> Option<Self> {
        let prefix = *key.first()?;
        Self::ALL.into_iter().find(|kind| *kind as u8 == prefix)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Meta => "meta",
            Self::Account => "account",
            Self::DeviceList => "device list",
            Self::Device => "device",
            Self::PreKeyChunk => "prekey chunk",
            Self::Idempotency => "idempotency",
            Self::UsedKey => "used key",
            Self::TlogQueue => "tlog queue",
            Self::Tlog => "tlog",
            Self::TlogEntry => "tlog entry",
            Self::TlogTree => "tlog tree",
            Self::TlogMap => "tlog map",
            Self::TlogListed => "tlog listed",
            Self::CallerOverflow => "caller overflow",
            Self::PendingIngest => "pending ingest",
            Self::FormerDevices => "former devices",
            Self::QueuedName => "queued name",
            Self::Erased => "erased users",
            Self::NetCount => "net count",
            Self::TlogUnpublished => "tlog unpublished",
            Self::PoolIndex => "pool index",
            Self::Tombstones => "tombstones",
            Self::Unswept => "unswept",
        })
    }
}

/// A record cannot be decoded, contradicts another record, or is missing.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the state has a corrupt {kind} record: its {part} {reason}")]
pub struct CorruptRecord {
    pub kind: Kind,
    /// The corrupt part: `key`, `value` or a field.
    pub part: &'static str,
    /// What is wrong with that part.
    pub reason: String,
}

pub(crate) fn corrupt(kind: Kind, part: &'static str, reason: impl Into<String>) -> CorruptRecord {
    CorruptRecord { kind, part, reason: reason.into() }
}

/// The error for a record that another record refers to, but that does not exist.
pub(crate) fn missing(kind: Kind) -> CorruptRecord {
    corrupt(kind, "record", "is missing")
}
