//! A cache of records from the engine. `shard` describes how it stays consistent.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use oncekey_types::limits::RECORD_MAX_BYTES;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, OptionsBuilder, Weighter};

use super::engine::KeyspaceId;

/// Approximate memory of a record besides its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 96;
/// Typical size of a record, to estimate their number.
const RECORD_TYPICAL_BYTES: u64 = 256;
/// The bounds of the number of parts into which the cache is divided, each with its own lock.
const PARTS_MIN: u64 = 8;
const PARTS_MAX: u64 = 256;

/// One cache for all shards.
pub(super) struct RecordCache {
    records: Cache<Key, Arc<[u8]>, ByBytes, ahash::RandomState>,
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
struct ByBytes;

impl Weighter<Key, Arc<[u8]>> for ByBytes {
    fn weight(&self, key: &Key, value: &Arc<[u8]>) -> u64 {
        RECORD_OVERHEAD_BYTES + (key.key.len() + value.len()) as u64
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
        self.records.get(&KeyRef { keyspace, key })
    }

    pub(super) fn insert(&self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) {
        self.records.insert(Key { keyspace, key: key.into() }, value.into());
    }

    /// Updates a cached record. Does not insert new ones, because most written records are never
    /// read.
    pub(super) fn update(&self, keyspace: KeyspaceId, key: &[u8], value: Option<&[u8]>) {
        let cached = KeyRef { keyspace, key };
        match value {
            Some(value) if self.records.contains_key(&cached) => {
                // Fails if the record has been evicted meanwhile.
                let key = Key { keyspace, key: key.into() };
                let _ = self.records.replace(key, value.into(), true);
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
