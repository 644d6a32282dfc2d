//! Keys of the database: `shard ‖ generation ‖ key of the record`, integers big-endian.

use oncekey_types::{ShardId, limits};

/// Version of the layout of keys and headers.
pub(super) const FORMAT_VERSION: u32 = 3;

/// Prefix of keys that belong to no shard.
const NO_SHARD: ShardId = ShardId(u16::MAX);

/// Generation of the metadata of a shard.
const METADATA: Generation = Generation(0);

const _: () = assert!(limits::SHARDS_MAX < NO_SHARD.0, "NO_SHARD is the id of a shard");

/// A generation of a shard's records. Installing a snapshot starts a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Generation(pub(super) u32);

impl Generation {
    /// The generation of a shard before its first snapshot.
    pub(super) const FIRST: Self = Self(1);
    /// Never used; higher than all others.
    pub(super) const LAST: Self = Self(u32::MAX);
}

pub(super) fn format() -> Vec<u8> {
    record(NO_SHARD, METADATA, b"format")
}

/// The key of a shard's pointer to its current generation.
pub(super) fn pointer(shard: ShardId) -> Vec<u8> {
    record(shard, METADATA, b"generation")
}

/// The key of the last generation that was used for a snapshot, installed or not.
pub(super) fn last_staged(shard: ShardId) -> Vec<u8> {
    record(shard, METADATA, b"staged")
}

pub(super) fn header(shard: ShardId) -> Vec<u8> {
    record(shard, METADATA, b"header")
}

/// The key of a record. With an empty `key` it is the start of the generation.
pub(super) fn record(shard: ShardId, generation: Generation, key: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + key.len());
    bytes.extend_from_slice(&shard.0.to_be_bytes());
    bytes.extend_from_slice(&generation.0.to_be_bytes());
    bytes.extend_from_slice(key);
    bytes
}

/// Removes the prefix of a key.
pub(super) fn strip(mut key: Vec<u8>) -> Vec<u8> {
    key.drain(..PREFIX_BYTES.min(key.len()));
    key
}

/// The end of the generation (exclusive).
pub(super) fn end(shard: ShardId, generation: Generation) -> Vec<u8> {
    record(shard, Generation(generation.0.saturating_add(1)), &[])
}

const PREFIX_BYTES: usize = 6;
