//! The records of one shard, and its *header*, which says up to which log entry they are applied.
//!
//! The records are in a *generation*, which is one keyspace of the engine. A Raft snapshot is
//! written to a new generation, which replaces the current one when the snapshot is installed.
//!
//! A *commit* here is a call of [`ShardStore::commit`], and not Raft's commit. Its changes go to
//! the active memtable, and from there to the engine with the next flush. A read tries the
//! memtables, then the [`RecordCache`], then the engine.
//!
//! The cache is never out of date: a reader inserts a record only while it holds the `current`
//! lock, which blocks commits, and a flush updates the cache before its memtable is dropped.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use oncekey_types::ShardId;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::cache::RecordCache;
use super::engine::{Engine, KeyspaceId};
use super::memtable::Memtables;
use super::recovery::{Recovered, recover};
use super::view::{Generation, ShardView};
use super::{Change, EngineError, Record, StateTimes, key};

/// The state of one shard. Clones share it.
///
/// # Errors
///
/// The fallible methods of this type, of [`ShardReader`] and of [`Staging`] all fail in the same
/// ways: with [`EngineError::Damaged`] if they meet damaged files, and with [`EngineError::Io`] or
/// [`EngineError::Engine`] if the disk or the engine fails. After a failed flush, every later flush
/// returns the same error until a snapshot is installed.
#[derive(Clone)]
pub struct ShardStore {
    shard: Arc<Shard>,
}

impl ShardStore {
    pub(super) fn new(shard: Arc<Shard>) -> Self {
        Self { shard }
    }

    pub fn id(&self) -> ShardId {
        self.shard.id
    }

    /// The header of the last commit; `None` when there was none.
    pub fn header(&self) -> Option<Vec<u8>> {
        self.shard.read_unfair().memtables.header().map(<[u8]>::to_vec)
    }

    /// Opens a reader of the current state, which blocks commits: use it only for a few reads. The
    /// thread must not commit while it holds the reader.
    pub fn read(&self) -> ShardReader<'_> {
        self.reader(self.shard.current.read(), OnMiss::ReadAndCache)
    }

    /// Like [`read`](Self::read), for records that are about to be replaced or deleted. They would
    /// only push others out of the cache.
    pub fn read_once(&self) -> ShardReader<'_> {
        self.reader(self.shard.current.read(), OnMiss::Read)
    }

    /// Like [`read`](Self::read), but never waits for the disk: the reader fails with
    /// [`EngineError::NotCached`] instead. `None` while a writer is active or waiting.
    pub fn read_cached(&self) -> Option<ShardReader<'_>> {
        Some(self.reader(self.shard.current.try_read()?, OnMiss::Fail))
    }

    fn reader<'a>(
        &'a self,
        current: RwLockReadGuard<'a, Current>,
        on_miss: OnMiss,
    ) -> ShardReader<'a> {
        ShardReader { shard: &self.shard, current, on_miss }
    }

    /// Applies the changes, at most one per key, and replaces the header, atomically. They are in
    /// memory until the next flush, and durable with the next checkpoint. There must be only one
    /// writer at a time.
    ///
    /// Waits for a flush when the active memtable is full.
    pub fn commit(&self, changes: &[Change], header: &[u8]) -> Result<(), EngineError> {
        if self.shard.read_unfair().memtables.is_full(self.shard.open_shards()) {
            self.flush()?;
        }
        self.shard.current.write().memtables.commit(changes, header);
        Ok(())
    }

    /// Whether the caller should [flush](Self::flush) now.
    pub fn is_flush_due(&self) -> bool {
        self.shard.read_unfair().memtables.is_flush_due(self.shard.open_shards())
    }

    /// Writes all commits to the engine. Blocks the calling thread, but other commits can go on.
    /// After an error the shard can only be read, until a snapshot is installed.
    pub fn flush(&self) -> Result<(), EngineError> {
        self.shard.flush(&mut self.shard.flushing.lock())
    }

    /// Makes everything durable that was committed before the call.
    pub fn checkpoint(&self) -> Result<(), EngineError> {
        self.flush()?;
        self.shard.checkpoint(&self.shard.generation())
    }

    /// Flushes, and begins to collect as much garbage as the space on the disk demands.
    pub fn reclaim(&self) -> Result<(), EngineError> {
        self.flush()?;
        self.shard.generation().keyspace.collect_garbage();
        Ok(())
    }

    /// The size on disk without known garbage. A new replica of the shard needs about this much
    /// space. Never waits for the disk.
    pub fn live_bytes(&self) -> u64 {
        self.shard.generation().keyspace.live_bytes()
    }

    /// The size of all generations on disk, including those that cannot be opened.
    pub fn disk_bytes(&self) -> Result<u64, EngineError> {
        let engine = &self.shard.engine;
        let own = engine.keyspaces()?.into_iter().filter(|id| id.shard == self.shard.id);
        Ok(own.map(|id| engine.keyspace_bytes(id)).sum())
    }

    /// Flushes and opens a consistent view. It does not block commits or flushes.
    pub fn view(&self) -> Result<ShardView, EngineError> {
        let shard = &self.shard;
        let mut flushing = shard.flushing.lock();
        shard.flush(&mut flushing)?;
        Ok(ShardView::new(shard.generation(), Arc::clone(&shard.cache)))
    }

    /// The number of the current generation, which changes whenever a snapshot is installed. Never
    /// waits for the disk.
    pub fn generation(&self) -> u64 {
        self.shard.generation().id.generation
    }

    /// Starts a new generation for a snapshot. Readers do not see it before it is installed.
    pub fn stage(&self) -> Result<Staging, EngineError> {
        let shard = Arc::clone(&self.shard);
        let id = KeyspaceId { shard: shard.id, generation: shard.next_number() };
        let generation = Generation::new(id, shard.engine.open(id)?);
        Ok(Staging { shard, generation, installed: false })
    }

    /// If the shard is empty because its files could not be opened, returns the error. These files
    /// are kept until the shard has a state again.
    pub fn unreadable(&self) -> Option<EngineError> {
        let error = self.shard.damaged.lock().first().map(|(_, error)| error.clone());
        error.filter(|_| self.header().is_none())
    }

    /// The error with which a compaction has failed, if any. Never waits for the disk.
    pub fn background_error(&self) -> Option<EngineError> {
        self.shard.generation().keyspace.background_error()
    }

    /// Whether [`delete_outdated`](Self::delete_outdated) has work to do. Never waits for the disk.
    pub fn has_outdated(&self) -> bool {
        !self.shard.outdated.lock().is_empty() || !self.shard.damaged.lock().is_empty()
    }

    /// Deletes the states that were replaced, and snapshots that were not installed, unless a view
    /// still needs them. This can take long, but blocks no commit. Opening the shard deletes them,
    /// too.
    pub fn delete_outdated(&self) -> Result<(), EngineError> {
        let shard = &self.shard;
        let _deleting = shard.deleting.lock();

        let outdated = std::mem::take(&mut *shard.outdated.lock());
        for generation in outdated {
            match Arc::try_unwrap(generation) {
                Ok(unused) => {
                    drop(unused.keyspace);
                    shard.engine.delete(unused.id)?;
                }
                Err(in_use) => shard.outdated.lock().push(in_use),
            }
        }

        // Keyspaces that cannot be opened are kept until the shard has a state again.
        if self.header().is_some() {
            let damaged = std::mem::take(&mut *shard.damaged.lock());
            damaged.into_iter().try_for_each(|(id, _)| shard.engine.delete(id))?;
        }
        Ok(())
    }

    /// Deletes the records in `ranges` directly in the engine, without a commit. The caller must
    /// never read these keys again, because the cache keeps their records, and a crash may bring
    /// some back. Everything that was committed before becomes durable first.
    ///
    /// This can take long, but blocks no commit. Returns false if a view still needs the records.
    pub fn delete_unused(&self, ranges: &[Range<Vec<u8>>]) -> Result<bool, EngineError> {
        let generation = self.shard.generation();
        // Only the check after the checkpoint is needed for correctness. This one saves a
        // checkpoint at each attempt during a long backup.
        if generation.has_live_views() {
            return Ok(false);
        }
        self.checkpoint()?;
        if generation.has_live_views() {
            return Ok(false);
        }

        let mut had_records = false;
        for range in ranges {
            let from = key::record(&range.start);
            let to = key::record(&range.end);
            if !generation.keyspace.keys(&from, &to, 1)?.is_empty() {
                generation.keyspace.delete_range(&from, &to)?;
                had_records = true;
            }
        }

        if had_records {
            generation.keyspace.compact()?;
        }
        Ok(true)
    }
}

/// Reads a shard and blocks its commits.
pub struct ShardReader<'a> {
    shard: &'a Shard,
    current: RwLockReadGuard<'a, Current>,
    on_miss: OnMiss,
}

/// What a reader does about a record that is not in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnMiss {
    Fail,
    Read,
    ReadAndCache,
}

impl ShardReader<'_> {
    /// The header of the last commit; `None` when there was none.
    pub fn header(&self) -> Option<&[u8]> {
        self.current.memtables.header()
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.get_with(key, <[u8]>::to_vec)
    }

    /// Calls `read` with the value of `key`, if there is one. Does not copy a value that is in
    /// memory.
    pub fn get_with<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, EngineError> {
        if let Some(value) = self.current.memtables.get(key) {
            return Ok(value.map(read));
        }

        let generation = &self.current.generation;
        if let Some(value) = self.shard.cache.get(generation.id, key) {
            return Ok(Some(read(&value)));
        }

        if self.on_miss == OnMiss::Fail {
            return Err(EngineError::NotCached);
        }
        let value = generation.keyspace.get(&key::record(key))?;
        if let Some(value) = &value
            && self.on_miss == OnMiss::ReadAndCache
        {
            self.shard.cache.insert(generation.id, key, value);
        }
        Ok(value.as_deref().map(read))
    }
}

/// The records of a snapshot that is not installed yet. Dropping it leaves them to
/// [`ShardStore::delete_outdated`].
pub struct Staging {
    shard: Arc<Shard>,
    generation: Arc<Generation>,
    installed: bool,
}

impl Staging {
    /// See [`ShardStore::live_bytes`].
    pub fn bytes(&self) -> u64 {
        self.generation.keyspace.live_bytes()
    }

    /// Writes records as one batch. Call it repeatedly for a large snapshot.
    pub fn put(&mut self, records: impl IntoIterator<Item = Record>) -> Result<(), EngineError> {
        let records: Vec<Record> = records.into_iter().collect();
        let mut changes = records.iter().map(|(key, value)| (key::record(key), Some(&value[..])));
        self.generation.apply(&mut changes)
    }

    /// Replaces the state of the shard by these records and this header, atomically and durably.
    /// Leaves the old state to [`ShardStore::delete_outdated`].
    pub fn install(mut self, header: &[u8]) -> Result<(), EngineError> {
        self.installed = true;
        let Self { shard, generation, .. } = &self;

        // The header must not reach the disk before the records.
        shard.checkpoint(generation)?;

        // Once the header is durable, recovery chooses this generation.
        let mut flushing = shard.flushing.lock();
        let number = shard.next_number().to_be_bytes();
        let metadata = [(key::INSTALLED, &number[..]), (key::HEADER, header)];
        generation
            .apply(&mut metadata.into_iter().map(|(key, value)| (key.to_vec(), Some(value))))?;
        shard.checkpoint(generation)?;

        let memtables = Memtables::new(Some(header.to_vec()));
        let next = Current { generation: Arc::clone(generation), memtables };
        let old = std::mem::replace(&mut *shard.current.write(), next);
        *flushing = Ok(());
        shard.outdated.lock().push(old.generation);
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.installed {
            self.shard.outdated.lock().push(Arc::clone(&self.generation));
        }
    }
}

/// Shared by all handles of a shard.
pub(super) struct Shard {
    engine: Arc<dyn Engine>,
    cache: Arc<RecordCache>,
    times: Arc<StateTimes>,
    /// Number of the engine's open shards.
    open_shards: Arc<AtomicUsize>,
    id: ShardId,
    /// The counter from which each new generation, and each installation of a snapshot, takes its
    /// number.
    next_number: AtomicU64,
    /// The result of the last flush. Held during a flush and while the generation changes, and
    /// taken before `current`.
    flushing: Mutex<Result<(), EngineError>>,
    /// Not locked while a flush writes to the engine.
    current: RwLock<Current>,
    /// Generations that wait to be deleted. None of them would become current again after a crash.
    outdated: Mutex<Vec<Arc<Generation>>>,
    /// Held while outdated generations are deleted, so that a second caller waits until their space
    /// is free.
    deleting: Mutex<()>,
    /// See [`Recovered::damaged`].
    damaged: Mutex<Vec<(KeyspaceId, EngineError)>>,
}

struct Current {
    generation: Arc<Generation>,
    memtables: Memtables,
}

impl Shard {
    pub(super) fn open(
        id: ShardId,
        engine: Arc<dyn Engine>,
        cache: Arc<RecordCache>,
        times: Arc<StateTimes>,
        open_shards: Arc<AtomicUsize>,
    ) -> Result<Self, EngineError> {
        let Recovered { current, header, next_number, damaged } = recover(&*engine, id)?;
        Ok(Self {
            engine,
            cache,
            times,
            open_shards,
            id,
            next_number: AtomicU64::new(next_number),
            flushing: Mutex::new(Ok(())),
            current: RwLock::new(Current {
                generation: current,
                memtables: Memtables::new(header),
            }),
            outdated: Mutex::default(),
            deleting: Mutex::default(),
            damaged: Mutex::new(damaged),
        })
    }

    /// Takes the read lock ahead of waiting writers. A writer may be waiting for a reader that is
    /// reading the disk, and a fair lock would make this caller wait for that read, too. Hold the
    /// lock only briefly.
    fn read_unfair(&self) -> RwLockReadGuard<'_, Current> {
        self.current.read_recursive()
    }

    fn open_shards(&self) -> usize {
        self.open_shards.load(Ordering::Relaxed)
    }

    fn generation(&self) -> Arc<Generation> {
        Arc::clone(&self.read_unfair().generation)
    }

    fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes all commits to the engine, unless the last flush has failed. `last_flush` is the
    /// locked content of `flushing`.
    fn flush(&self, last_flush: &mut Result<(), EngineError>) -> Result<(), EngineError> {
        if last_flush.is_ok() {
            *last_flush = self.write_memtable();
        }
        last_flush.clone()
    }

    /// Writes the active memtable and the header to the engine, in one atomic batch.
    fn write_memtable(&self) -> Result<(), EngineError> {
        let Some(flush) = self.current.write().memtables.begin_flush() else { return Ok(()) };
        let generation = self.generation();

        let mut changes: Vec<_> = flush.changes.iter().collect();
        // Sorted writes are faster.
        changes.sort_unstable_by_key(|(key, _)| *key);
        let changes = changes.into_iter().map(|(key, value)| (key::record(key), value));
        let header = (key::HEADER.to_vec(), Some(&flush.header[..]));

        let start = Instant::now();
        generation.apply(&mut changes.chain([header]))?;
        self.times.flush.record_since(start);

        // The memtable hides outdated records in the cache, so update those before it is dropped.
        for (key, value) in flush.changes.iter() {
            self.cache.update(generation.id, key, value);
        }
        self.current.write().memtables.end_flush();
        Ok(())
    }

    fn checkpoint(&self, generation: &Generation) -> Result<(), EngineError> {
        let start = Instant::now();
        generation.keyspace.checkpoint()?;
        self.times.checkpoint.record_since(start);
        Ok(())
    }
}
