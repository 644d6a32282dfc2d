//! The interface to a key-value engine.

use std::time::Instant;

use super::EngineError;
use crate::metrics::Histogram;

/// Records in one batch when a range is deleted.
const DELETE_BATCH: usize = 4096;

/// A record: its key and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// A change of one key: its new value, or `None` to remove it.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

/// Latencies of the engine in microseconds.
#[derive(Debug)]
pub struct StateTimes {
    pub flush: Histogram,
    pub checkpoint: Histogram,
}

/// Reads a database or a snapshot of it.
pub(super) trait Reader {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

    /// The first `limit` records with `from <= key < to`.
    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError>;
}

/// A change of one key: its new value, or `None` to remove it.
pub(super) type ChangeRef<'a> = (Vec<u8>, Option<&'a [u8]>);

/// An ordered database with atomic batches.
pub(super) trait Engine: Reader + Send + Sync {
    /// Applies all changes or none.
    fn apply(&self, changes: &mut dyn Iterator<Item = ChangeRef<'_>>) -> Result<(), EngineError>;

    /// Deletes the records with `from <= key < to`, but not atomically. After a crash some of them may be back,
    /// so these keys must never be used again.
    fn delete_range(&self, from: &[u8], to: &[u8]) -> Result<(), EngineError> {
        delete_each(self, from, to)
    }

    /// Frees the space of deleted records now, if that is cheap.
    fn compact(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// About how many bytes the records take on disk.
    fn disk_bytes(&self) -> u64;

    /// Makes everything durable that was applied before the call.
    fn checkpoint(&self) -> Result<(), EngineError>;

    /// A snapshot of the database; `None` when the engine does not support snapshots.
    fn snapshot(&self) -> Option<Box<dyn Reader + Send + Sync>>;
}

/// Deletes the records with `from <= key < to`, a batch at a time.
pub(super) fn delete_each(
    engine: &(impl Engine + ?Sized),
    from: &[u8],
    to: &[u8],
) -> Result<(), EngineError> {
    let mut from = from.to_vec();
    loop {
        let records = engine.range(&from, to, DELETE_BATCH)?;
        let Some((last_key, _)) = records.last() else {
            return Ok(());
        };
        // Continues after the deleted records, so that the engine does not have to skip them.
        from.clone_from(last_key);
        from.push(0);
        engine.apply(&mut records.into_iter().map(|(key, _)| (key, None)))?;
    }
}

/// Makes a checkpoint and records how long it took.
pub(super) fn checkpoint(engine: &dyn Engine, times: &StateTimes) -> Result<(), EngineError> {
    let start = Instant::now();
    engine.checkpoint()?;
    times.checkpoint.record_since(start);
    Ok(())
}
