//! The layout of tables, and the cache for their blocks.
//!
//! `lsm-tree` divides its block cache into equal parts, more of them on a machine with more cores.
//! It silently refuses to cache a block that is larger than 80% of one part. Such a block would be
//! read and verified again for every key that is looked up, so a hundred times in one upload. Three
//! rules prevent that, whatever the number of cores, the size of the cache and the amount of data:
//!
//! - The Bloom filter and the index of a new table are partitioned into blocks of about 4 KiB, the
//!   size of its data blocks.
//! - Each part of the cache has room for several such blocks.
//! - Release 0.1.0 wrote most filters and indexes as single blocks of up to a few megabytes. These
//!   are pinned in memory, outside the cache, until a compaction replaces their table.
//!
//! We pin the old blocks because `lsm-tree` cannot rewrite a single table. It can only rewrite a
//! whole level, which may need more space than the disk has, and stalls writes meanwhile.
//!
//! Each table records its own layout, so release 0.1.0 reads the partitioned ones, too.

use std::path::Path;

use lsm_tree::config::{CompressionPolicy, PartitioningPolicy, PinningPolicy};
use lsm_tree::{CompressionType, Config, SequenceNumberCounter};

/// The least size of one part of the block cache.
const CACHE_PART_MIN_BYTES: u64 = 32 << 10;
/// The block cache has this many parts for each core, rounded up to a power of two.
const CACHE_PARTS_PER_CORE: usize = 4;
/// `lsm-tree` expects 10,000 blocks in its cache, and makes no part for fewer than 32 of them.
const CACHE_PARTS_MAX: usize = 256;

/// The configuration of the tree in `dir`, which takes its sequence numbers from `sequence`.
pub(super) fn config(dir: &Path, sequence: SequenceNumberCounter) -> Config {
    // The upper levels are rewritten too often for compression to pay.
    let compression = [CompressionType::None, CompressionType::None, CompressionType::Lz4];

    // Even level 0 is partitioned, because a table may move down without being rewritten. Pinning
    // has no effect on a table that is partitioned.
    Config::new(dir, sequence, SequenceNumberCounter::default())
        .data_block_compression_policy(CompressionPolicy::new(compression))
        .filter_block_partitioning_policy(PartitioningPolicy::all(true))
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        .filter_block_pinning_policy(PinningPolicy::all(true))
        .index_block_pinning_policy(PinningPolicy::all(true))
}

/// The least size of the block cache on this machine: 256 KiB with two cores, and at most 8 MiB.
pub(super) fn cache_min_bytes() -> u64 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let parts = (cores * CACHE_PARTS_PER_CORE).next_power_of_two().min(CACHE_PARTS_MAX);
    parts as u64 * CACHE_PART_MIN_BYTES
}
