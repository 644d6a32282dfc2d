//! The state in fjall.
//!
//! This module rotates the memtables and waits for their flushes itself, because fjall can hang in both:
//!
//! * Every write to a full memtable asks the worker to rotate it, and so fills the worker's queue during a compaction.
//!   A rotation then sends to the same queue, and the only worker waits for itself.
//! * The worker exits when a flush fails. Writers that fjall has stalled behind four sealed memtables do not notice that.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::{
    AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Snapshot,
};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

use super::engine::{ChangeRef, Engine, Reader, delete_each};
use super::{EngineError, EngineKind, Record};
use crate::disk::DiskSpace;

/// Maximum size of all journals. They must hold all memtables that are not flushed yet.
const JOURNAL_BYTES: u64 = 256 << 20;
/// Size at which the memtable is rotated. It can overshoot by one batch of each writer.
///
/// Writers stall while four of them are full, and the only worker
/// flushes none while it compacts, so they are large enough to outlast most compactions. Each node
/// picks its own size, so that replicas flush and compact at different times.
const MEMTABLE_BYTES: Range<u64> = (32 << 20)..(48 << 20);
/// Memtables that may wait for their flush. With one more, fjall would stall the writers itself.
const SEALED_MAX: usize = 3;
/// How often a wait for a flush looks whether it has ended; fjall has no signal for that.
const FLUSH_POLL: Duration = Duration::from_millis(10);
/// Size of a table that a compaction writes. Small ones keep compactions short.
const TABLE_BYTES: u64 = 16 << 20;
/// A database up to this size is compacted as a whole after a split. That takes seconds, which the memtables outlast.
const COMPACTED_MAX_BYTES: u64 = 512 << 20;
/// Number of bytes after which the journal is synced. Durability does not need this before a
/// checkpoint, but fjall syncs the rest of the journal before it flushes a memtable, and blocks all
/// writers meanwhile.
const SYNC_BYTES: usize = 1 << 20;
/// Tables that fjall keeps open: an eighth of the files that the process may open, and at most this many.
/// Clients' connections use the rest.
const OPEN_TABLES_MAX: u64 = 1024;
/// A second worker would busy-wait while the first one compacts.
const WORKERS: usize = 1;

/// A fjall database with one keyspace for all shards. It keeps the settings with which it was
/// created.
pub(super) struct Fjall {
    database: Database,
    records: Keyspace,
    /// This node's size from [`MEMTABLE_BYTES`].
    memtable_bytes: u64,
    /// Held from the wait for room until the rotation, so that at most [`SEALED_MAX`] memtables are sealed.
    rotating: Mutex<()>,
    /// Approximate bytes written since the last sync of the journal.
    unsynced: AtomicUsize,
}

impl Fjall {
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let open_tables = (files / 8).clamp(16, OPEN_TABLES_MAX);
        let database = Database::builder(dir)
            .max_cached_files(usize::try_from(open_tables).ok())
            .cache_size(cache_bytes)
            .max_journaling_size(JOURNAL_BYTES)
            .worker_threads(WORKERS)
            .open()
            .map_err(fault("opening"))?;
        let tuning = || {
            KeyspaceCreateOptions::default().max_memtable_size(u64::MAX).compaction_strategy(
                Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES)),
            )
        };
        let records = database.keyspace("state", tuning).map_err(fault("opening"))?;
        let fjall = Self {
            database,
            records,
            memtable_bytes: rand::random_range(MEMTABLE_BYTES),
            rotating: Mutex::new(()),
            unsynced: AtomicUsize::new(0),
        };
        // Recovery seals a memtable for each old journal.
        fjall.wait_for_flushes(SEALED_MAX).map_err(fault("opening"))?;
        Ok(fjall)
    }

    /// Waits until at most `sealed` memtables are not flushed. Fails if the worker has failed.
    fn wait_for_flushes(&self, sealed: usize) -> fjall::Result<()> {
        while self.records.sealed_memtable_count() > sealed {
            // This is how fjall tells that the database is poisoned. It does not sync.
            self.database.persist(PersistMode::Buffer)?;
            std::thread::sleep(FLUSH_POLL);
        }
        Ok(())
    }

    /// Hands the memtable to the worker if it has at least `min_bytes`. Waits while the worker is too far behind.
    fn rotate(&self, min_bytes: u64) -> fjall::Result<()> {
        let is_due = || self.records.tree.active_memtable().size() >= min_bytes;
        if !is_due() {
            return Ok(());
        }
        let _rotating = self.rotating.lock();
        // Another writer may have rotated it meanwhile.
        if is_due() {
            self.wait_for_flushes(SEALED_MAX - 1)?;
            self.records.rotate_memtable()?;
        }
        Ok(())
    }

    /// fjall deletes the files of old tables when it rotates a memtable that has a later write. So this removes a
    /// key that is too short to be in use.
    fn delete_old_files(&self) -> Result<(), EngineError> {
        self.records.remove([0]).map_err(fault("deleting"))?;
        self.rotate(1).map_err(fault("deleting"))
    }
}

impl Reader for Fjall {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let value = self.records.get(key).map_err(fault("reading"))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        collect(self.records.range(from..to), limit)
    }
}

impl Engine for Fjall {
    fn apply(&self, changes: &mut dyn Iterator<Item = ChangeRef<'_>>) -> Result<(), EngineError> {
        self.rotate(self.memtable_bytes).map_err(fault("writing"))?;
        let mut batch = self.database.batch();
        let mut bytes = 0;
        for (key, value) in changes {
            bytes += key.len() + value.map_or(0, <[u8]>::len);
            match value {
                Some(value) => batch.insert(&self.records, key, value),
                None => batch.remove(&self.records, key),
            }
        }
        if self.unsynced.fetch_add(bytes, Ordering::Relaxed) + bytes >= SYNC_BYTES {
            self.unsynced.store(0, Ordering::Relaxed);
            batch = batch.durability(Some(PersistMode::SyncData));
        }
        batch.commit().map_err(fault("writing"))
    }

    /// A deleted record takes space until a compaction meets it, and a node without writes never compacts. So this
    /// drops the tables that have nothing else, and deletes only the other records one by one.
    fn delete_range(&self, from: &[u8], to: &[u8]) -> Result<(), EngineError> {
        if self.range(from, to, 1)?.is_empty() {
            return Ok(());
        }
        let dropped = self.records.tree.drop_range(from..to);
        dropped.map_err(|error| fault("deleting")(error.into()))?;
        delete_each(self, from, to)?;
        self.delete_old_files()
    }

    /// In a large database, nearly all records of a range are in tables of their own, which `delete_range` has
    /// dropped. In a small one, most share a table with other records.
    fn compact(&self) -> Result<(), EngineError> {
        // The new tables are written before the old ones go, and a full disk would stop the node.
        let free = DiskSpace::of(self.records.path()).map_or(0, |space| space.free);
        if self.disk_bytes() > COMPACTED_MAX_BYTES || free < 2 * COMPACTED_MAX_BYTES {
            return Ok(());
        }
        // The memtables have the tombstones.
        self.rotate(1).and_then(|()| self.wait_for_flushes(0)).map_err(fault("compacting"))?;
        let unread_below = self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        let compacted = self.records.tree.major_compact(TABLE_BYTES, unread_below);
        compacted.map_err(|error| fault("compacting")(error.into()))?;
        self.delete_old_files()
    }

    fn disk_bytes(&self) -> u64 {
        self.records.disk_space()
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.database.persist(PersistMode::SyncAll).map_err(fault("syncing"))
    }

    fn snapshot(&self) -> Option<Box<dyn Reader + Send + Sync>> {
        let snapshot = self.database.snapshot();
        Some(Box::new(FjallSnapshot { snapshot, records: self.records.clone() }))
    }
}

struct FjallSnapshot {
    snapshot: Snapshot,
    records: Keyspace,
}

impl Reader for FjallSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let value = self.snapshot.get(&self.records, key).map_err(fault("reading"))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        collect(self.snapshot.range(&self.records, from..to), limit)
    }
}

fn collect(records: fjall::Iter, limit: usize) -> Result<Vec<Record>, EngineError> {
    records
        .take(limit)
        .map(|record| {
            let (key, value) = record.into_inner().map_err(fault("reading"))?;
            Ok((key.to_vec(), value.to_vec()))
        })
        .collect()
}

fn fault(action: &'static str) -> impl Fn(fjall::Error) -> EngineError {
    move |error| EngineError::Engine {
        engine: EngineKind::Fjall,
        action,
        message: error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};
    use std::time::Instant;

    use oncekey_types::ShardId;

    use super::*;
    use crate::state::StateEngine;

    const DEADLINE: Duration = Duration::from_secs(30);

    #[test]
    fn a_view_still_reads_unused_records_after_they_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let fjall = Arc::new(Fjall::open(dir.path(), 1 << 20).unwrap());
        let store =
            StateEngine::with_engine(fjall.clone(), 1 << 20).unwrap().shard(ShardId(0)).unwrap();
        let records = [1, 2, 3].map(|key| (vec![key], vec![key; 100]));
        // A commit would put the header into each table, and only a table with nothing else is dropped.
        let mut staging = store.stage().unwrap();
        fjall.records.rotate_memtable_and_wait().unwrap();
        staging.put(records[..2].to_vec()).unwrap();
        fjall.records.rotate_memtable_and_wait().unwrap();
        staging.put(records[2..].to_vec()).unwrap();
        staging.install(b"header").unwrap();

        let view = store.view().unwrap();
        assert!(store.delete_unused(&[vec![0]..vec![1], vec![1]..vec![3]]).unwrap());
        store.commit(&[], b"later").unwrap();
        store.flush().unwrap();
        fjall.records.rotate_memtable_and_wait().unwrap();
        assert_eq!(view.range(&[], None, 9).unwrap(), records);
        assert_eq!(store.view().unwrap().range(&[], None, 9).unwrap(), records[2..]);
    }

    #[test]
    fn a_small_database_shrinks_although_the_unused_records_share_their_table() {
        let dir = tempfile::tempdir().unwrap();
        let fjall = Arc::new(Fjall::open(dir.path(), 1 << 20).unwrap());
        let store =
            StateEngine::with_engine(fjall.clone(), 1 << 20).unwrap().shard(ShardId(0)).unwrap();
        let record = |key| (vec![key], Some((0..10_000).map(|_| rand::random()).collect()));
        store.commit(&Vec::from_iter((0..100).map(record)), b"header").unwrap();
        assert!(store.delete_unused(&[vec![0]..vec![25], vec![25]..vec![50]]).unwrap());
        let on_disk = || {
            let files = std::fs::read_dir(fjall.records.path().join("tables")).unwrap();
            files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum::<u64>()
        };
        let deadline = Instant::now() + DEADLINE;
        while !(500_000..600_000).contains(&on_disk()) {
            assert!(Instant::now() < deadline, "{} bytes are on disk", on_disk());
            std::thread::yield_now();
        }
    }

    /// Fails if a new version of fjall keeps dropped tables for longer.
    #[test]
    fn deleting_a_range_frees_the_disk_without_further_writes_but_not_under_a_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Fjall::open(dir.path(), 1 << 20).unwrap();
        let value: Vec<u8> = (0..100_000).map(|_| rand::random()).collect();
        let write_table = |keys: &[u8]| {
            engine.apply(&mut keys.iter().map(|key| (vec![*key], Some(&value[..])))).unwrap();
            engine.records.rotate_memtable_and_wait().unwrap();
        };
        let large_tables = || {
            let files = std::fs::read_dir(engine.records.path().join("tables")).unwrap();
            let sizes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
            sizes.filter(|size| *size > 100_000).count()
        };
        let keys = |reader: &dyn Reader| -> Vec<u8> {
            reader.range(&[0], &[9], 9).unwrap().into_iter().map(|(key, _)| key[0]).collect()
        };
        for keys in [[1, 2], [3, 4], [5, 6]] {
            write_table(&keys);
        }
        assert_eq!(large_tables(), 3);
        engine.delete_range(&[1], &[3]).unwrap();
        let deadline = Instant::now() + DEADLINE;
        // The worker of fjall may read the table for a moment.
        while large_tables() != 2 {
            assert!(Instant::now() < deadline, "the table is still on disk");
            std::thread::yield_now();
        }
        let snapshot = engine.snapshot().unwrap();
        engine.delete_range(&[3], &[6]).unwrap();
        assert_eq!((keys(&engine), keys(&*snapshot)), (vec![6], vec![3, 4, 5, 6]));
    }

    /// Runs `work` on a thread, so that a test can notice if it never returns.
    fn start(
        engine: &Arc<Fjall>,
        work: fn(&Fjall) -> Result<(), EngineError>,
    ) -> Receiver<Result<(), EngineError>> {
        let (engine, (sender, receiver)) = (Arc::clone(engine), channel());
        std::thread::spawn(move || sender.send(work(&engine)));
        receiver
    }

    fn write(engine: &Fjall, value: &[u8]) -> Result<(), EngineError> {
        engine.apply(&mut std::iter::once((vec![1], Some(value))))
    }

    /// Makes every later flush fail. The journal still takes writes.
    fn break_flushes(engine: &Fjall) {
        std::fs::remove_dir_all(engine.records.path().join("tables")).unwrap();
    }

    #[test]
    fn a_compaction_fails_if_the_flush_before_it_fails() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Arc::new(Fjall::open(dir.path(), 1 << 20).unwrap());
        write(&engine, b"value").unwrap();
        break_flushes(&engine);
        let error = start(&engine, Fjall::compact).recv_timeout(DEADLINE).unwrap().unwrap_err();
        assert!(error.to_string().contains("Poisoned"), "{error}");
    }

    #[test]
    fn the_wait_behind_sealed_memtables_ends_when_their_flush_fails() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Arc::new(Fjall::open(dir.path(), 1 << 20).unwrap());
        let busy_worker = engine.records.tree.get_flush_lock();
        let deleting = start(&engine, |engine| (0..9).try_for_each(|_| engine.delete_old_files()));
        let deadline = Instant::now() + DEADLINE;
        while engine.records.sealed_memtable_count() < SEALED_MAX {
            assert!(Instant::now() < deadline, "no memtables are sealed");
            std::thread::yield_now();
        }
        assert!(deleting.recv_timeout(Duration::from_millis(200)).is_err(), "it does not wait");
        break_flushes(&engine);
        drop(busy_worker);
        assert!(deleting.recv_timeout(DEADLINE).unwrap().is_err());
    }

    /// The worker also sends to its own queue, so with a full one it can wait for itself.
    #[test]
    fn writes_to_a_full_memtable_do_not_fill_the_queue_of_a_busy_worker() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Arc::new(Fjall::open(dir.path(), 1 << 20).unwrap());
        let _busy_worker = engine.records.tree.get_flush_lock();
        engine.delete_old_files().unwrap();
        write(&engine, &vec![0; usize::try_from(MEMTABLE_BYTES.end).unwrap()]).unwrap();
        (0..2000).for_each(|_| write(&engine, b"value").unwrap());
        // This sends to the queue.
        start(&engine, Fjall::delete_old_files).recv_timeout(DEADLINE).unwrap().unwrap();
        assert_eq!(engine.records.sealed_memtable_count(), 3, "the full memtable is not sealed");
    }
}
