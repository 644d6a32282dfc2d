//! The state of all shards of a node, on disk.
//!
//! A shard has records, and a *header* that names the last applied log entry. A commit changes both
//! atomically. After a crash the state is that of the last [checkpoint](StateEngine::checkpoint) or
//! of a later commit, and the header shows which one. Raft then applies the later entries again.
//! (With sled, a power cut may lose more: see [`EngineKind::Sled`].)
//!
//! Each shard has a keyspace of its own, so damage to one shard does not affect the others. A
//! snapshot is written to a new keyspace, the shard's next *generation*, which becomes current when
//! it gets its header. The old keyspace is not read for this, so a snapshot can replace a damaged
//! state.

mod cache;
mod engine;
mod error;
mod fjall;
mod key;
mod kind;
mod memory;
mod memtable;
mod recovery;
mod shard;
#[cfg(feature = "sled")]
mod sled;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use oncekey_types::ShardId;
use parking_lot::Mutex;

use self::cache::RecordCache;
use self::engine::Engine;
pub use self::engine::{Change, FileCheck, Record, StateTimes};
pub use self::error::EngineError;
pub use self::key::TINY_KIND;
pub use self::kind::EngineKind;
pub use self::memory::MemoryState;
use self::shard::Shard;
pub use self::shard::{ShardReader, ShardStore, Staging};
pub use self::view::ShardView;
use crate::metrics::Histogram;

/// Directories of all engines, including those that are not part of this build.
const ENGINE_DIRECTORIES: [&str; 2] = ["fjall", "sled"];

/// The opened state of a node. Clones share it.
#[derive(Clone)]
pub struct StateEngine {
    engine: Arc<dyn Engine>,
    cache: Arc<RecordCache>,
    times: Arc<StateTimes>,
    shards: Arc<Mutex<BTreeMap<ShardId, Arc<Shard>>>>,
    /// `shards.len()`, kept separately so that commits do not wait for the lock while a shard
    /// opens.
    open_shards: Arc<AtomicUsize>,
}

impl StateEngine {
    /// Opens the state in `dir`, and creates it if necessary. Of `cache_bytes`,
    /// three quarters are for records and one quarter for blocks of the engine. On a machine with
    /// many cores, fjall raises a small quarter to at most 8 MiB.
    ///
    /// # Errors
    ///
    /// [`EngineError::EngineMismatch`] if `dir` has the state of another engine.
    /// [`EngineError::Io`] or [`EngineError::Engine`] if the directory or the engine cannot be
    /// opened.
    pub fn open(dir: &Path, kind: EngineKind, cache_bytes: u64) -> Result<Self, EngineError> {
        for found in ENGINE_DIRECTORIES.into_iter().filter(|name| *name != kind.name()) {
            if dir.join(found).exists() {
                let dir = dir.to_owned();
                return Err(EngineError::EngineMismatch { dir, found, configured: kind });
            }
        }

        let dir = dir.join(kind.name());
        std::fs::create_dir_all(&dir).map_err(EngineError::io(&dir))?;
        let engine: Arc<dyn Engine> = match kind {
            EngineKind::Fjall => Arc::new(fjall::Fjall::open(&dir, cache_bytes / 4)?),
            #[cfg(feature = "sled")]
            EngineKind::Sled => Arc::new(sled::Sled::open(&dir, cache_bytes / 4)?),
        };
        Ok(Self::with_engine(engine, cache_bytes - cache_bytes / 4))
    }

    /// Opens a simulated state.
    pub fn in_memory(state: &MemoryState, cache_bytes: u64) -> Self {
        Self::with_engine(Arc::new(state.mount()), cache_bytes)
    }

    fn with_engine(engine: Arc<dyn Engine>, cache_bytes: u64) -> Self {
        let times =
            StateTimes { flush: Histogram::of_durations(), checkpoint: Histogram::of_durations() };
        Self {
            engine,
            cache: Arc::new(RecordCache::new(cache_bytes)),
            times: Arc::new(times),
            shards: Arc::default(),
            open_shards: Arc::default(),
        }
    }

    /// Opens a shard. The first call removes the records of an interrupted snapshot. If the shard's
    /// files are too damaged to open, its state is empty; see [`ShardStore::unreadable`].
    ///
    /// # Errors
    ///
    /// [`EngineError::Io`] or [`EngineError::Engine`] if the disk or the engine fails.
    pub fn shard(&self, id: ShardId) -> Result<ShardStore, EngineError> {
        let mut shards = self.shards.lock();
        if let Some(shard) = shards.get(&id) {
            return Ok(ShardStore::new(shard.clone()));
        }

        let Self { engine, cache, times, open_shards, .. } = self.clone();
        let shard = Arc::new(Shard::open(id, engine, cache, times, open_shards)?);
        shards.insert(id, shard.clone());
        self.open_shards.store(shards.len(), Ordering::Relaxed);
        Ok(ShardStore::new(shard))
    }

    /// Makes everything durable that was committed before the call.
    ///
    /// # Errors
    ///
    /// The first error of [`ShardStore::checkpoint`].
    pub fn checkpoint(&self) -> Result<(), EngineError> {
        let shards: Vec<_> = self.shards.lock().values().cloned().collect();
        shards.into_iter().try_for_each(|shard| ShardStore::new(shard).checkpoint())
    }

    /// About how many bytes the records of all shards take on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.engine.disk_bytes()
    }

    pub fn times(&self) -> &StateTimes {
        &self.times
    }
}
