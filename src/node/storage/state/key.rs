//! The layout of a keyspace: the store's own keys begin with 0, and the keys of the caller's
//! records with 1.

use std::ops::Range;

/// The key of the shard's *header*, which names the last applied log entry.
pub(super) const HEADER: &[u8] = b"\x00header";

/// The key of a number that shows in which order the snapshots of a shard were installed. The
/// generation numbers cannot show that: two snapshots can be received concurrently, and the one
/// that began first may be installed last.
pub(super) const INSTALLED: &[u8] = b"\x00installed";

const RECORD_PREFIX: u8 = 1;

/// The first byte of the records that are tiny, and so many that garbage collection must not read
/// them: 100 million would take it over half a minute.
pub const TINY_KIND: u8 = 7;

/// The keys of those records. Their values are never in the value log.
pub(super) const TINY: Range<&[u8]> = &[RECORD_PREFIX, TINY_KIND]..&[RECORD_PREFIX, TINY_KIND + 1];

/// A key that sorts after the keys of all records.
pub(super) const END: &[u8] = &[RECORD_PREFIX + 1];

/// The key under which the caller's record `key` is stored.
pub(super) fn record(key: &[u8]) -> Vec<u8> {
    [&[RECORD_PREFIX], key].concat()
}

/// Undoes [`record`].
pub(super) fn strip(mut key: Vec<u8>) -> Vec<u8> {
    key.drain(..key.len().min(1));
    key
}
