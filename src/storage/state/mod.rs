//! The state of all shards of a node, on disk.
//!
//! A commit changes the records and the header of a shard atomically. After a crash the state is
//! that of the last [checkpoint](StateEngine::checkpoint) or of a later commit, and the header
//! shows which one; the log restores the rest. (With sled, a power cut may lose more: see
//! [`EngineKind::Sled`].)
//!
//! One database holds all shards. A key is
//! `shard (2 bytes) ‖ generation (4 bytes) ‖ key of the record`, integers big-endian. Generation 0
//! of a shard holds the number of its current generation and its header. A snapshot is written as a
//! new generation, which then becomes current atomically. No generation is used twice.

mod cache;
mod engine;
mod fjall;
mod key;
mod memory;
mod memtable;
mod shard;
#[cfg(feature = "sled")]
mod sled;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use oncekey_types::ShardId;
use parking_lot::Mutex;

use self::cache::RecordCache;
use self::engine::Engine;
pub use self::memory::MemoryState;
use self::shard::Shard;
pub use self::shard::{ShardReader, ShardStore, Staging};
pub use self::view::ShardView;
use crate::metrics::Histogram;

/// Version of the layout of keys and headers.
const FORMAT_VERSION: u32 = 3;

/// Directories of all engines, including those that are not part of this build.
const ENGINE_DIRECTORIES: [&str; 2] = ["fjall", "sled"];

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum EngineKind {
    /// fjall 3, the default.
    #[default]
    Fjall,
    /// sled 0.34. It does not sync its files, so a checkpoint does; but it reuses space before
    /// that, so a power cut may still lose data of a checkpoint, or all of it. The node then
    /// fetches a snapshot.
    ///
    /// sled has no snapshots: while a [`ShardView`] exists, a flush keeps the values that it
    /// replaces in memory. Two open databases in one process can deadlock.
    #[cfg(feature = "sled")]
    Sled,
}

impl EngineKind {
    fn name(self) -> &'static str {
        match self {
            Self::Fjall => "fjall",
            #[cfg(feature = "sled")]
            Self::Sled => "sled",
        }
    }
}

impl std::fmt::Display for EngineKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// An error of the state. Except for [`ViewExpired`](Self::ViewExpired) and
/// [`NotCached`](Self::NotCached), the node must stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    #[error("cannot access the state in {}: {source}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{engine} failed while {action}: {message}")]
    Engine { engine: EngineKind, action: &'static str, message: String },
    #[error(
        "the state in {} belongs to the engine {found}, but {configured} is configured: set engine \
         = \"{found}\", or wipe the data directory and let the node join again under a new node id",
        .dir.display()
    )]
    OtherEngine { dir: PathBuf, found: &'static str, configured: EngineKind },
    #[error("the state has format {0}, this build supports format {FORMAT_VERSION}")]
    Format(u32),
    #[error("an earlier flush of the state failed")]
    FlushFailed,
    /// The view is too old for an engine without snapshots. The caller can open a new one.
    #[error("the view of the state has expired: too much has changed since it was opened")]
    ViewExpired,
    /// See [`ShardStore::read_cached`].
    #[error("the record is not in memory")]
    NotCached,
    #[error("the state is damaged: {0}")]
    Damaged(&'static str),
}

/// A record: its key and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// A change of one key: its new value, or `None` to remove it.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

/// The opened state of a node. Clones share it.
#[derive(Clone)]
pub struct StateEngine {
    engine: Arc<dyn Engine>,
    cache: Arc<RecordCache>,
    times: Arc<StateTimes>,
    shards: Arc<Mutex<BTreeMap<ShardId, Arc<Shard>>>>,
    /// `shards.len()`, kept separately so that commits do not wait for the lock while a shard opens.
    open_shards: Arc<AtomicUsize>,
}

/// Latencies of the engine in microseconds.
#[derive(Debug)]
pub struct StateTimes {
    pub flush: Histogram,
    pub checkpoint: Histogram,
}

impl StateEngine {
    /// Opens the state in `dir`, creates it if necessary, and makes a checkpoint. Of `cache_bytes`,
    /// three quarters are for records and one quarter for blocks of the engine.
    pub fn open(dir: &Path, kind: EngineKind, cache_bytes: u64) -> Result<Self, EngineError> {
        for found in ENGINE_DIRECTORIES.into_iter().filter(|name| *name != kind.name()) {
            if dir.join(found).exists() {
                let dir = dir.to_owned();
                return Err(EngineError::OtherEngine { dir, found, configured: kind });
            }
        }
        let dir = dir.join(kind.name());
        std::fs::create_dir_all(&dir)
            .map_err(|source| EngineError::Io { path: dir.clone(), source })?;
        let engine: Arc<dyn Engine> = match kind {
            EngineKind::Fjall => Arc::new(fjall::Fjall::open(&dir, cache_bytes / 4)?),
            #[cfg(feature = "sled")]
            EngineKind::Sled => Arc::new(sled::Sled::open(&dir, cache_bytes / 4)?),
        };
        Self::with_engine(engine, cache_bytes - cache_bytes / 4)
    }

    pub fn in_memory(state: &MemoryState, cache_bytes: u64) -> Result<Self, EngineError> {
        Self::with_engine(Arc::new(state.mount()), cache_bytes)
    }

    fn with_engine(engine: Arc<dyn Engine>, cache_bytes: u64) -> Result<Self, EngineError> {
        check_format(&*engine)?;
        // Unsynced writes of the last process are visible here. They must become durable before the
        // log is purged up to the header.
        engine.checkpoint()?;
        let (flush, checkpoint) = (Histogram::of_durations(), Histogram::of_durations());
        Ok(Self {
            engine,
            cache: Arc::new(RecordCache::new(cache_bytes)),
            times: Arc::new(StateTimes { flush, checkpoint }),
            shards: Arc::default(),
            open_shards: Arc::default(),
        })
    }

    /// Opens a shard. The first call removes the records of an interrupted snapshot.
    pub fn shard(&self, id: ShardId) -> Result<ShardStore, EngineError> {
        let mut shards = self.shards.lock();
        if let Some(shard) = shards.get(&id) {
            return Ok(ShardStore::new(shard.clone()));
        }
        let shard = Arc::new(Shard::open(self, id)?);
        shards.insert(id, shard.clone());
        self.open_shards.store(shards.len(), Ordering::Relaxed);
        Ok(ShardStore::new(shard))
    }

    /// Makes everything durable that was committed before the call.
    pub fn checkpoint(&self) -> Result<(), EngineError> {
        let shards: Vec<_> = self.shards.lock().values().cloned().collect();
        for shard in shards {
            shard.flush()?;
        }
        checkpoint(&*self.engine, &self.times)
    }

    pub fn times(&self) -> &StateTimes {
        &self.times
    }
}

fn checkpoint(engine: &dyn Engine, times: &StateTimes) -> Result<(), EngineError> {
    let start = Instant::now();
    engine.checkpoint()?;
    times.checkpoint.record_since(start);
    Ok(())
}

/// Checks the format version of a database, or writes it into a new one.
fn check_format(engine: &dyn Engine) -> Result<(), EngineError> {
    let key = key::format();
    match engine.get(&key)? {
        Some(value) => match value.as_slice().try_into().map(u32::from_be_bytes) {
            Ok(FORMAT_VERSION) => Ok(()),
            Ok(found) => Err(EngineError::Format(found)),
            Err(_) => Err(EngineError::Damaged("its format version is malformed")),
        },
        None if engine.range(&[], &key, 1)?.is_empty() => {
            engine.apply(&mut std::iter::once((key, Some(&FORMAT_VERSION.to_be_bytes()[..]))))?;
            engine.checkpoint()
        }
        None => Err(EngineError::Damaged("its format version is missing")),
    }
}
