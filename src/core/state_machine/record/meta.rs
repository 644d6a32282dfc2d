//! Data about the whole shard. The record exists once a batch was applied.

use oncekey_types::{HashRange, TimestampMs};
use serde::{Deserialize, Serialize};

use super::{
    BincodeValue, Key, KeyWriter, Kind, idempotency::IdempotencyQueue, ingest::IngestProgress,
    tlog::TlogQueue,
};
use crate::{origin::ShardOrigin, ownership::Ownership, version::ClusterVersion};

pub(crate) struct MetaKey;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Meta {
    /// Log time: the highest time of any batch so far.
    pub(crate) time: TimestampMs,
    /// The highest cluster version of any batch so far. It decides which rules apply.
    pub(crate) version: ClusterVersion,
    pub(crate) idempotency_queue: IdempotencyQueue,
    pub(crate) origin: ShardOrigin,
    pub(crate) tlog_queue: TlogQueue,
    pub(crate) ownership: Ownership,
    /// The users that this shard has yet to adopt in the split that created it. The shard never
    /// adopts users outside this range.
    pub(crate) to_adopt: HashRange,
    pub(crate) ingest: Option<IngestProgress>,
    /// Whether this shard, or one that it was split from, has ever had a registration, an erasure
    /// or an entry for the transparency log. A backup can be restored only into an unused shard.
    pub(crate) is_used: bool,
    pub(crate) sweeps: Sweeps,
}

/// Counts erased accounts, so that a leader knows without a scan whether a [sweep](crate::sweep) is
/// due.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sweeps {
    /// How many accounts have ever been marked in this shard, or have arrived with a mark.
    pub(crate) marked: u64,
    /// The value of `marked` at the start of the last complete sweep.
    pub(crate) swept: u64,
}

impl BincodeValue for Meta {
    const KIND: Kind = Kind::Meta;
}

impl Key for MetaKey {
    type Value = Meta;

    fn write(&self, _: &mut KeyWriter<'_>) {}
}
