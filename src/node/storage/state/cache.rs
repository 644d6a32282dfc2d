//! A cache of records from the engine. `shard` describes how it stays consistent.
//!
//! A record may stay here for months, and memory can flip bits. So each has a checksum, and one
//! that fails it is read from the disk again.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use oncekey_types::limits::RECORD_MAX_BYTES;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, OptionsBuilder, Weighter};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::engine::KeyspaceId;

/// Approximate memory of a record besides its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 104;
/// Typical size of a record, to estimate their number.
const RECORD_TYPICAL_BYTES: u64 = 256;
/// The bounds of the number of parts into which the cache is divided, each with its own lock.
const PARTS_MIN: u64 = 8;
const PARTS_MAX: u64 = 256;

/// One cache for all shards.
pub(super) struct RecordCache {
    records: Cache<Key, Value, ByBytes, ahash::RandomState>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    keyspace: KeyspaceId,
    key: Box<[u8]>,
}

/// A borrowed [`Key`], for lookups without an allocation. Both must have the same hash.
#[derive(Hash)]
struct KeyRef<'a> {
    keyspace: KeyspaceId,
    key: &'a [u8],
}

impl Equivalent<Key> for KeyRef<'_> {
    fn equivalent(&self, key: &Key) -> bool {
        self.keyspace == key.keyspace && *self.key == *key.key
    }
}

#[derive(Clone)]
struct Value {
    bytes: Arc<[u8]>,
    checksum: u64,
}

impl Value {
    fn new(key: &[u8], bytes: &[u8]) -> Self {
        Self { bytes: bytes.into(), checksum: checksum(key, bytes) }
    }
}

fn checksum(key: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(key))
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<Key, Value> for ByBytes {
    fn weight(&self, key: &Key, value: &Value) -> u64 {
        RECORD_OVERHEAD_BYTES + (key.key.len() + value.bytes.len()) as u64
    }
}

impl RecordCache {
    /// An empty cache of about `bytes` bytes.
    pub(super) fn new(bytes: u64) -> Self {
        let records = usize::try_from(bytes / RECORD_TYPICAL_BYTES).unwrap_or(usize::MAX);
        #[expect(clippy::expect_used, reason = "it fails only if a capacity is not set")]
        let options = OptionsBuilder::new()
            .estimated_items_capacity(records)
            .weight_capacity(bytes)
            .shards(parts(bytes))
            .build()
            .expect("both capacities are set");

        // We seed the hasher ourselves, so that simulations are reproducible. Hashes affect which
        // records are evicted, and the default hasher takes its seed from memory addresses.
        let [a, b, c, d] = [0, 1, 2, 3].map(|number| RandomState::new().hash_one(number));
        let hasher = ahash::RandomState::with_seeds(a, b, c, d);
        Self { records: Cache::with_options(options, ByBytes, hasher, DefaultLifecycle::default()) }
    }

    pub(super) fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Arc<[u8]>> {
        let cached = KeyRef { keyspace, key };
        let value = self.records.get(&cached)?;
        if value.checksum != checksum(key, &value.bytes) {
            tracing::error!("a cached record was damaged and is read again; check the memory");
            self.records.remove(&cached);
            return None;
        }
        Some(value.bytes)
    }

    /// Evicts the record at `key` unless it is `value`. It may have been damaged before it got its
    /// checksum, in a block that the engine had cached. If it is only newer, nothing is lost.
    pub(super) fn confirm(&self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) {
        let cached = KeyRef { keyspace, key };
        if self.records.peek(&cached).is_some_and(|found| *found.bytes != *value) {
            self.records.remove(&cached);
        }
    }

    pub(super) fn insert(&self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) {
        self.records.insert(Key { keyspace, key: key.into() }, Value::new(key, value));
    }

    /// Updates a cached record. Does not insert new ones, because most written records are never
    /// read.
    pub(super) fn update(&self, keyspace: KeyspaceId, key: &[u8], value: Option<&[u8]>) {
        let cached = KeyRef { keyspace, key };
        match value {
            Some(value) if self.records.contains_key(&cached) => {
                // Fails if the record has been evicted meanwhile.
                let value = Value::new(key, value);
                let _ = self.records.replace(Key { keyspace, key: key.into() }, value, true);
            }
            Some(_) => {}
            None => {
                self.records.remove(&cached);
            }
        }
    }
}

/// The number of parts of a cache of `bytes` bytes. A record that is larger than a part is never
/// cached. By default, `quick_cache` makes more and smaller parts on a machine with more cores.
fn parts(bytes: u64) -> usize {
    let parts = (bytes / (2 * RECORD_MAX_BYTES as u64)).clamp(PARTS_MIN, PARTS_MAX);
    // `quick_cache` would round up to a power of two, so round down.
    1 << parts.ilog2()
}

#[cfg(test)]
mod tests {
    use oncekey_types::ShardId;

    use super::*;

    #[test]
    fn a_record_with_a_flipped_bit_is_not_served() {
        let keyspace = KeyspaceId { shard: ShardId(0), generation: 1 };
        let cache = RecordCache::new(64 << 20);
        let flipped = Value { bytes: [6].into(), ..Value::new(b"key", &[7]) };
        cache.records.insert(Key { keyspace, key: b"key"[..].into() }, flipped);
        assert_eq!(cache.get(keyspace, b"key"), None);

        // This one was damaged before it was cached, which only a scrub can notice.
        cache.insert(keyspace, b"key", &[6]);
        cache.confirm(keyspace, b"key", &[6]);
        assert!(cache.get(keyspace, b"key").is_some());
        cache.confirm(keyspace, b"key", &[7]);
        assert_eq!(cache.get(keyspace, b"key"), None);
    }

    #[test]
    fn the_largest_record_fits_into_any_cache_of_64_mib_or_more() {
        let keyspace = KeyspaceId { shard: ShardId(0), generation: 1 };
        let value = vec![7; RECORD_MAX_BYTES];
        for mebibytes in [64, 72, 192, 1500, 100_000] {
            let cache = RecordCache::new(mebibytes << 20);
            cache.insert(keyspace, b"key", &value);
            assert!(cache.get(keyspace, b"key").is_some(), "{mebibytes} MiB");
        }
    }
}
