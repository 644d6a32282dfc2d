//! The records and the header of one shard.
//!
//! A commit goes to the active memtable, and from there to the engine with the next flush. A read
//! tries the memtables, then the [`RecordCache`], then the engine.
//!
//! The cache is never out of date: a reader inserts a record only while it holds `current`, when
//! there are no commits, and a flush updates the cache before its memtable is dropped.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Instant;

use oncekey_types::ShardId;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use super::cache::{Namespace, RecordCache};
use super::engine::{Engine, checkpoint};
use super::key::{self, Generation};
use super::memtable::Memtables;
use super::view::{ShardView, Views};
use super::{Change, EngineError, Record, StateTimes};

/// The state of one shard. Clones share it. Any function can fail with an error of the engine.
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
        ShardReader {
            shard: &self.shard,
            current: self.shard.current.read(),
            is_memory_only: false,
        }
    }

    /// Like [`read`](Self::read), but never waits for the disk: the reader fails with
    /// [`EngineError::NotCached`] instead. `None` while a writer is active or waiting.
    pub fn read_cached(&self) -> Option<ShardReader<'_>> {
        let current = self.shard.current.try_read()?;
        Some(ShardReader { shard: &self.shard, current, is_memory_only: true })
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

    /// Writes all commits to the engine. Blocks, but not other commits. After an error the shard can
    /// only be read.
    pub fn flush(&self) -> Result<(), EngineError> {
        self.shard.flush()
    }

    /// Makes everything durable that was committed before the call.
    pub fn checkpoint(&self) -> Result<(), EngineError> {
        self.shard.flush()?;
        checkpoint(&*self.shard.engine, &self.shard.times)
    }

    /// Flushes and opens a consistent view. It does not block commits or flushes.
    pub fn view(&self) -> Result<ShardView, EngineError> {
        let shard = &self.shard;
        let flushing = shard.flushing.lock();
        shard.flush_locked(&flushing)?;
        let generation = shard.current.read().generation;
        Ok(ShardView::new(&shard.engine, &shard.views, shard.id, generation))
    }

    /// Starts a new generation for a snapshot. Readers do not see it before it is installed.
    pub fn stage(&self) -> Result<Staging, EngineError> {
        let shard = &self.shard;
        // The lock makes sure that the highest number is written last.
        let _flushing = shard.flushing.lock();
        let generation = shard.next_generation();
        let number = generation.0.to_be_bytes();
        shard.engine.apply(&mut [(key::last_staged(shard.id), Some(&number[..]))].into_iter())?;
        Ok(Staging { shard: shard.clone(), generation, installed: false })
    }

    /// Deletes all records and the header, durably.
    pub fn reset(&self) -> Result<(), EngineError> {
        self.shard.switch(self.shard.next_generation(), None)?;
        self.delete_outdated()
    }

    /// Whether [`delete_outdated`](Self::delete_outdated) has work to do. Never waits for the disk.
    pub fn has_outdated(&self) -> bool {
        !self.shard.outdated.lock().is_empty()
    }

    /// Deletes the states that snapshots have replaced, and snapshots that were not installed, unless a view still
    /// needs them. This can take long, but blocks no commit. Opening the shard deletes them, too.
    pub fn delete_outdated(&self) -> Result<(), EngineError> {
        let shard = &self.shard;
        // Taken first, because a view that opens later cannot read them.
        let outdated = std::mem::take(&mut *shard.outdated.lock());
        if !shard.views.is_empty() {
            shard.outdated.lock().extend(outdated);
            return Ok(());
        }
        outdated.into_iter().try_for_each(|generation| shard.delete(generation, generation))
    }

    /// Deletes the records in `ranges` behind the back of commits, so nobody may ever read them again: a cached record
    /// stays, and a crash may bring some back. Everything that was committed before becomes durable first.
    ///
    /// This can take long, but blocks no commit. Returns false if a view still needs the records.
    pub fn delete_unused(&self, ranges: &[Range<Vec<u8>>]) -> Result<bool, EngineError> {
        let shard = &self.shard;
        // The second check is the one that counts. The first saves a checkpoint at each attempt during a long backup.
        if !shard.views.is_empty() {
            return Ok(false);
        }
        self.checkpoint()?;
        if !shard.views.is_empty() {
            return Ok(false);
        }
        let generation = shard.current.read().generation;
        let key = |key| key::record(shard.id, generation, key);
        let mut had_records = false;
        for range in ranges {
            let (from, to) = (key(&range.start), key(&range.end));
            had_records |= !shard.engine.range(&from, &to, 1)?.is_empty();
            shard.engine.delete_range(&from, &to)?;
        }
        if had_records {
            shard.engine.compact()?;
        }
        Ok(true)
    }
}

/// Reads a shard and blocks its commits.
pub struct ShardReader<'a> {
    shard: &'a Shard,
    current: RwLockReadGuard<'a, Current>,
    is_memory_only: bool,
}

impl ShardReader<'_> {
    /// The header of the last commit; `None` when there was none.
    pub fn header(&self) -> Option<&[u8]> {
        self.current.memtables.header()
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.get_with(key, <[u8]>::to_vec)
    }

    /// Calls `read` with the value of `key`, if there is one. Does not copy a value that is in memory.
    pub fn get_with<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, EngineError> {
        if let Some(value) = self.current.memtables.get(key) {
            return Ok(value.map(read));
        }
        let (shard, generation) = (self.shard.id, self.current.generation);
        let namespace = Namespace { shard, generation };
        if let Some(value) = self.shard.cache.get(namespace, key) {
            return Ok(Some(read(&value)));
        }
        if self.is_memory_only {
            return Err(EngineError::NotCached);
        }
        let value = self.shard.engine.get(&key::record(shard, generation, key))?;
        if let Some(value) = &value {
            self.shard.cache.insert(namespace, key, value);
        }
        Ok(value.as_deref().map(read))
    }
}

/// The records of a snapshot that is not installed yet. Dropping it leaves them to
/// [`ShardStore::delete_outdated`].
pub struct Staging {
    shard: Arc<Shard>,
    generation: Generation,
    installed: bool,
}

impl Staging {
    /// Writes records as one batch. Call it repeatedly for a large snapshot.
    pub fn put(&mut self, records: impl IntoIterator<Item = Record>) -> Result<(), EngineError> {
        let (id, generation) = (self.shard.id, self.generation);
        let records: Vec<Record> = records.into_iter().collect();
        let changes =
            records.iter().map(|(key, value)| (key::record(id, generation, key), Some(&value[..])));
        self.shard.engine.apply(&mut changes.into_iter())
    }

    /// Replaces the state of the shard by these records and this header, atomically and durably.
    /// Leaves the old state to [`ShardStore::delete_outdated`].
    pub fn install(mut self, header: &[u8]) -> Result<(), EngineError> {
        self.installed = true;
        checkpoint(&*self.shard.engine, &self.shard.times)?;
        self.shard.switch(self.generation, Some(header))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.installed {
            self.shard.outdated.lock().push(self.generation);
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
    next_generation: AtomicU32,
    /// Held during a flush and while the generation changes. Lock order: `flushing`, `current`,
    /// `views`.
    flushing: Mutex<()>,
    /// Not locked while a flush writes to the engine.
    current: RwLock<Current>,
    views: Arc<Views>,
    /// Generations that are not deleted yet, and that are not current after a crash either.
    outdated: Mutex<Vec<Generation>>,
}

struct Current {
    generation: Generation,
    memtables: Memtables,
}

impl Shard {
    /// Opens a shard and deletes all generations except for the current one.
    pub(super) fn open(
        id: ShardId,
        engine: Arc<dyn Engine>,
        cache: Arc<RecordCache>,
        times: Arc<StateTimes>,
        open_shards: Arc<AtomicUsize>,
    ) -> Result<Self, EngineError> {
        let generation = read_generation(&*engine, &key::pointer(id))?;
        let last_used = generation.max(read_generation(&*engine, &key::last_staged(id))?);
        let memtables = Memtables::new(engine.get(&key::header(id))?);
        let shard = Self {
            engine,
            cache,
            times,
            open_shards,
            id,
            next_generation: AtomicU32::new(last_used.0 + 1),
            flushing: Mutex::default(),
            current: RwLock::new(Current { generation, memtables }),
            views: Arc::default(),
            outdated: Mutex::default(),
        };
        if generation > Generation::FIRST {
            shard.delete(Generation::FIRST, Generation(generation.0 - 1))?;
        }
        shard.delete(Generation(generation.0 + 1), Generation::LAST)?;
        Ok(shard)
    }

    /// Takes the read lock ahead of waiting writers, which may be blocked by a disk read. Hold it only briefly.
    fn read_unfair(&self) -> RwLockReadGuard<'_, Current> {
        self.current.read_recursive()
    }

    fn open_shards(&self) -> usize {
        self.open_shards.load(Ordering::Relaxed)
    }

    fn next_generation(&self) -> Generation {
        Generation(self.next_generation.fetch_add(1, Ordering::Relaxed))
    }

    /// Writes all commits to the engine.
    pub(super) fn flush(&self) -> Result<(), EngineError> {
        self.flush_locked(&self.flushing.lock())
    }

    fn flush_locked(&self, _flushing: &MutexGuard<'_, ()>) -> Result<(), EngineError> {
        let (flush, generation) = {
            let mut current = self.current.write();
            if current.memtables.is_flushing() {
                return Err(EngineError::FlushFailed);
            }
            let Some(flush) = current.memtables.begin_flush() else { return Ok(()) };
            (flush, current.generation)
        };
        let mut changes: Vec<_> = flush.changes.iter().collect();
        // Sorted writes are faster.
        changes.sort_unstable_by_key(|(key, _)| *key);
        let changes =
            changes.into_iter().map(|(key, value)| (key::record(self.id, generation, key), value));
        let header = (key::header(self.id), Some(&flush.header[..]));
        let start = Instant::now();
        self.views.apply(&*self.engine, &mut changes.chain([header]))?;
        self.times.flush.record_since(start);
        let namespace = Namespace { shard: self.id, generation };
        for (key, value) in flush.changes.iter() {
            self.cache.update(namespace, key, value);
        }
        self.current.write().memtables.end_flush();
        Ok(())
    }

    /// Makes `next` the current generation, durably.
    fn switch(&self, next: Generation, header: Option<&[u8]>) -> Result<(), EngineError> {
        let old = {
            let _flushing = self.flushing.lock();
            let mut current = self.current.write();
            let pointer = next.0.to_be_bytes();
            self.views.apply(
                &*self.engine,
                &mut [(key::pointer(self.id), Some(&pointer[..])), (key::header(self.id), header)]
                    .into_iter(),
            )?;
            current.memtables = Memtables::new(header.map(<[u8]>::to_vec));
            std::mem::replace(&mut current.generation, next)
        };
        checkpoint(&*self.engine, &self.times)?;
        self.outdated.lock().push(old);
        Ok(())
    }

    /// Deletes all records of the generations from `first` to `last`.
    fn delete(&self, first: Generation, last: Generation) -> Result<(), EngineError> {
        self.engine.delete_range(&key::record(self.id, first, &[]), &key::end(self.id, last))
    }
}

/// The generation that is stored under `key`, or else the first one.
fn read_generation(engine: &dyn Engine, key: &[u8]) -> Result<Generation, EngineError> {
    let Some(bytes) = engine.get(key)? else { return Ok(Generation::FIRST) };
    let number = bytes.as_slice().try_into().map(u32::from_be_bytes);
    let generation = Generation(number.unwrap_or_default());
    if generation < Generation::FIRST || generation >= Generation::LAST {
        return Err(EngineError::Damaged("the generation of a shard"));
    }
    Ok(generation)
}
