//! Idempotency records: they store which keys each recent fetch took, so that its retries get the
//! same keys.
//!
//! All fetches of a batch share one record, because they expire together. The records form a FIFO
//! queue and are deleted only from its front, even if a later record expires first.
//!
//! When a user moves to another shard, the fetches that took the user's keys must move too. These
//! fetches form a linked list, from `Account::last_fetch` through `Taken::previous`. So a split
//! finds them without scanning the queue, and a fetch needs to write no index record.
//!
//! The records contain hashes of user names, but not the names. So an erasure need not change them,
//! which matters because some may be in a shard that the user has left.

use oncekey_types::{
    LogIndex, TimestampMs,
    limits::{BATCH_COMMANDS_MAX, DEVICES_PER_USER_MAX, PREKEY_KINDS_MAX, RECORD_MAX_BYTES},
};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, CorruptRecord, Key, KeyWriter, Kind, first_fields};
use crate::{
    digest::{IdempotencyTag, UserTag},
    retry::{FetchParams, Issued},
};

/// Start and end of the queue. Its records have the numbers `head` to `tail - 1`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct IdempotencyQueue {
    /// Number of the first record.
    pub(crate) head: u64,
    /// When that record expires; none in an empty queue.
    pub(crate) expires: Option<TimestampMs>,
    /// Number of the next record to be written.
    pub(crate) tail: u64,
    /// Number of fetches.
    pub(crate) requests: u64,
}

pub(crate) struct IdempotencyRecordKey(pub(crate) u64);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct IdempotencyRecord {
    /// The log time at which the record expires.
    pub(crate) expires: TimestampMs,
    /// For each fetch in `taken`, the hash by which a retry finds it.
    pub(crate) tags: Vec<IdempotencyTag>,
    pub(crate) taken: Vec<Taken>,
    /// The log index of the batch.
    pub(crate) index: LogIndex,
}

/// What a fetch took.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Taken {
    /// A retry must have the same parameters.
    pub(crate) params: FetchParams,
    pub(crate) issued: Vec<Issued>,
    /// The number of the record with the previous fetch that took one of this user's keys. It is
    /// set only if this fetch took a key, too.
    pub(crate) previous: Option<u64>,
}

/// Upper bound of an encoded [`Issued`]: 16 bytes for each kind, and 16 for the device and its
/// installation.
const ISSUED_MAX_BYTES: usize = 16 * PREKEY_KINDS_MAX + 16;
/// Upper bound of an encoded [`Taken`] and its tag. The parameters may name each device and kind.
const TAKEN_MAX_BYTES: usize = 64
    + size_of::<UserTag>()
    + PREKEY_KINDS_MAX * 8
    + DEVICES_PER_USER_MAX * (8 + ISSUED_MAX_BYTES);
const _: () = assert!(
    BATCH_COMMANDS_MAX * TAKEN_MAX_BYTES < RECORD_MAX_BYTES,
    "the fetches of a batch do not fit in a record"
);

impl IdempotencyRecord {
    /// The number of its fetches.
    pub(crate) fn requests(&self) -> usize {
        self.tags.len()
    }

    /// Decodes only the field `expires` of an encoded record.
    pub(crate) fn expires_of(bytes: &[u8]) -> Result<TimestampMs, CorruptRecord> {
        first_fields::<Self, _>(bytes)
    }

    /// Decodes only the field `tags` of an encoded record.
    pub(crate) fn tags_of(bytes: &[u8]) -> Result<Vec<IdempotencyTag>, CorruptRecord> {
        let (_, tags): (TimestampMs, _) = first_fields::<Self, _>(bytes)?;
        Ok(tags)
    }
}

impl BincodeValue for IdempotencyRecord {
    const KIND: Kind = Kind::Idempotency;
}

impl Key for IdempotencyRecordKey {
    type Value = IdempotencyRecord;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.number(self.0);
    }
}
