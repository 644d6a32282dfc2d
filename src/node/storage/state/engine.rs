//! The interface to a key-value engine.

use std::fmt;
use std::sync::Arc;

use oncekey_types::ShardId;

use super::EngineError;
use crate::metrics::Histogram;
use crate::threshold::Threshold;

/// Records in one batch when a range is deleted.
static DELETE_BATCH: Threshold = Threshold::new("deletion batch records", 4096).lowered_to(4);

/// A record: its key and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// A change of one key: its new value, or `None` to remove it.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

/// A [`Change`] that borrows its value.
pub(super) type ChangeRef<'a> = (Vec<u8>, Option<&'a [u8]>);

/// Reads one file of the engine, compares it with its checksum, and returns its size in bytes. It
/// blocks, and fails with [`EngineError::Damaged`] if they differ.
pub type FileCheck = Box<dyn FnOnce() -> Result<u64, EngineError> + Send>;

/// Latencies of the engine in microseconds.
#[derive(Debug)]
pub struct StateTimes {
    pub flush: Histogram,
    pub checkpoint: Histogram,
}

/// Names a keyspace. Each snapshot that a shard receives gets a new generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct KeyspaceId {
    pub(super) shard: ShardId,
    pub(super) generation: u64,
}

impl KeyspaceId {
    /// Parses what `Display` writes.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (shard, generation) = name.split_once('-')?;
        Some(Self { shard: ShardId(shard.parse().ok()?), generation: generation.parse().ok()? })
    }
}

impl fmt::Display for KeyspaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.shard.0, self.generation)
    }
}

/// A database of independent keyspaces.
pub(super) trait Engine: Send + Sync {
    fn keyspaces(&self) -> Result<Vec<KeyspaceId>, EngineError>;

    /// Opens a keyspace that is not open, or creates it.
    fn open(&self, id: KeyspaceId) -> Result<Arc<dyn Keyspace>, EngineError>;

    /// Deletes a keyspace that is not open, even a damaged one.
    fn delete(&self, id: KeyspaceId) -> Result<(), EngineError>;

    /// The bytes that deleting a keyspace would free, even a damaged one; zero if the engine cannot
    /// tell.
    fn keyspace_bytes(&self, _id: KeyspaceId) -> u64 {
        0
    }

    /// About how many bytes the records take on disk.
    fn disk_bytes(&self) -> u64;
}

/// Reads a keyspace or a snapshot of it.
pub(super) trait Reader: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

    /// The first `limit` records with `from <= key < to`.
    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError>;
}

/// An ordered map with atomic batches.
pub(super) trait Keyspace: Reader {
    /// Applies all changes or none. Keys that begin with 0xff belong to the engine.
    fn apply(&self, changes: &mut dyn Iterator<Item = ChangeRef<'_>>) -> Result<(), EngineError>;

    /// The first `limit` keys with `from <= key < to`.
    fn keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Vec<u8>>, EngineError> {
        Ok(self.range(from, to, limit)?.into_iter().map(|(key, _)| key).collect())
    }

    /// Deletes the records with `from <= key < to`, but not atomically. After a crash some of them
    /// may be back, so these keys must never be used again.
    fn delete_range(&self, from: &[u8], to: &[u8]) -> Result<(), EngineError> {
        delete_each(self, from, to)
    }

    /// Begins to free the space of deleted records, without waiting for further writes.
    fn compact(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Wakes the garbage collector, which otherwise looks at the disk only after a write.
    fn collect_garbage(&self) {}

    /// Estimates the size of the keyspace without its garbage. Returns zero if the engine cannot
    /// tell. Never waits for the disk.
    fn live_bytes(&self) -> u64 {
        0
    }

    /// Makes everything durable that was applied before the call.
    fn checkpoint(&self) -> Result<(), EngineError>;

    /// A snapshot of the keyspace; `None` when the engine does not support snapshots.
    fn snapshot(&self) -> Option<Box<dyn Reader>>;

    /// The error with which the engine's background work has failed, if any. Never waits for the
    /// disk.
    fn background_error(&self) -> Option<EngineError> {
        None
    }

    /// A check for each file that has a checksum.
    fn file_checks(self: Arc<Self>) -> Vec<FileCheck> {
        Vec::new()
    }
}

/// Deletes the records with `from <= key < to`, a batch at a time.
pub(super) fn delete_each(
    keyspace: &(impl Keyspace + ?Sized),
    from: &[u8],
    to: &[u8],
) -> Result<(), EngineError> {
    let mut from = from.to_vec();
    loop {
        let keys = keyspace.keys(&from, to, DELETE_BATCH.get())?;
        let Some(last_key) = keys.last() else { return Ok(()) };

        // Continues after the deleted records, so that the engine does not have to skip them.
        from.clone_from(last_key);
        from.push(0);
        keyspace.apply(&mut keys.into_iter().map(|key| (key, None)))?;
    }
}
