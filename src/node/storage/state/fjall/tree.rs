//! One keyspace, with the work that it needs in the background: compactions and garbage collection.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};

use lsm_tree::compaction::Leveled;
use lsm_tree::{AbstractTree as _, AnyTree, Cache, DescriptorTable, SequenceNumberCounter};
use parking_lot::Mutex;

use super::files::{self, reading};
use super::garbage::Collector;
use super::sizes::Sizes;
use super::store::{LATEST, Store};
use super::tables;
use super::value_log::OpenFiles;
use crate::disk::DiskSpace;
use crate::state::engine::{ChangeRef, FileCheck, Keyspace, Reader, delete_each};
use crate::state::{EngineError, Record};

/// The largest table that a compaction writes. Small ones keep compactions short.
const TABLE_MAX_BYTES: u64 = 16 << 20;
/// Tables are kept so small that this many fit into the disk's reserve. A compaction writes about a
/// dozen before it deletes any.
const TABLES_IN_RESERVE: u64 = 32;
/// With this many runs in level 0, the compactor has fallen behind, and writers compact before they
/// go on.
const WRITE_STALL_RUNS: usize = 20;
/// If all tables together are at most this large, they get a major compaction after a split, which
/// takes seconds.
const COMPACTED_MAX_BYTES: u64 = 512 << 20;
/// A deletion counts as this many changed bytes, which is about the size of a prekey chunk.
const DELETED_BYTES: u64 = 1024;

/// What all trees of a node share.
#[derive(Clone)]
pub(super) struct Resources {
    pub(super) blocks: Arc<Cache>,
    pub(super) open_tables: Arc<DescriptorTable>,
    pub(super) open_value_files: Arc<OpenFiles>,
    pub(super) compactor: Compactor,
    pub(super) sizes: Sizes,
    /// The size of all open trees.
    pub(super) disk_bytes: Arc<AtomicU64>,
}

/// The thread that compacts all trees and collects their garbage. It ends when the last clone is
/// dropped.
#[derive(Clone)]
pub(super) struct Compactor(mpsc::Sender<Arc<Inner>>);

impl Compactor {
    pub(super) fn start() -> io::Result<Self> {
        let (sender, trees) = mpsc::channel::<Arc<Inner>>();
        std::thread::Builder::new().name("compaction".to_owned()).spawn(move || {
            for tree in trees {
                tree.is_queued.store(false, Ordering::Release);
                match tree.maintain_once() {
                    // The other trees have their turn before the next step.
                    Ok(true) => tree.request_maintenance(),
                    Ok(false) => {}
                    Err(error) => drop(tree.background_error.set(error)),
                }
            }
        })?;
        Ok(Self(sender))
    }
}

/// An open tree. Dropping it waits for its background work, so that the directory can be deleted or
/// opened again.
pub(super) struct Tree {
    inner: Arc<Inner>,
}

/// The part of a tree that the compactor uses.
struct Inner {
    store: Store,
    resources: Resources,
    /// Held during a compaction and during a step of a collection.
    maintenance: Mutex<Maintenance>,
    /// A second reference to each [`Snapshot`]'s reader. The compactor drops it once the snapshot
    /// is gone, so that the pinned files are deleted on the compactor's thread.
    snapshots: Mutex<Vec<SnapshotHandle>>,
    is_queued: AtomicBool,
    /// Bytes that have changed since the collector's last step.
    changed_bytes: AtomicU64,
    /// [`Collector::garbage_bytes`], for readers that must not wait for a compaction.
    garbage_bytes: AtomicU64,
    background_error: OnceLock<EngineError>,
    /// This tree's part of [`Resources::disk_bytes`].
    disk_bytes: Mutex<u64>,
}

#[derive(Default)]
struct Maintenance {
    is_closed: bool,
    collector: Collector,
}

struct SnapshotHandle {
    reader: Arc<dyn Reader>,
    /// The number of the newest value file that the snapshot keeps.
    last_file: Option<u32>,
}

impl Tree {
    pub(super) fn open(dir: &Path, resources: Resources) -> Result<Self, EngineError> {
        if !files::is_new(dir) {
            files::verify_manifest(dir)?;
            files::check_section_counts(dir)?;
        }

        let sequence = SequenceNumberCounter::default();
        let config = tables::config(dir, sequence.clone())
            .use_cache(Arc::clone(&resources.blocks))
            .use_descriptor_table(Some(Arc::clone(&resources.open_tables)));
        let lsm = reading(dir, || config.open())?;
        let open_value_files = Arc::clone(&resources.open_value_files);

        let inner = Arc::new(Inner {
            store: Store::open(lsm, sequence, open_value_files, resources.sizes)?,
            resources,
            maintenance: Mutex::default(),
            snapshots: Mutex::default(),
            is_queued: AtomicBool::new(false),
            changed_bytes: AtomicU64::new(0),
            garbage_bytes: AtomicU64::new(0),
            background_error: OnceLock::new(),
            disk_bytes: Mutex::new(0),
        });

        // The last process may have left any amount of garbage.
        inner.request_count();
        inner.report_size(inner.store.disk_bytes());
        inner.request_maintenance();
        Ok(Self { inner })
    }

    /// Wakes the compactor, and helps it if it has fallen behind.
    fn after_write(&self) -> Result<(), EngineError> {
        let inner = &self.inner;
        inner.report_size(inner.store.disk_bytes());
        inner.request_maintenance();
        while inner.store.lsm.l0_run_count() >= WRITE_STALL_RUNS && inner.compact_once()? {}
        Ok(())
    }

    /// Does the background work on this thread, until none is left.
    #[cfg(test)]
    pub(super) fn finish_maintenance(&self) -> Result<(), EngineError> {
        while self.inner.maintain_once()? {}
        self.background_error().map_or(Ok(()), Err)
    }

    /// Holds up the background work until the result is dropped.
    #[cfg(test)]
    pub(super) fn pause_maintenance(&self) -> impl Sized {
        self.inner.maintenance.lock()
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        let inner = &self.inner;
        *inner.maintenance.lock() =
            Maintenance { is_closed: true, collector: Collector::default() };
        inner.release_snapshots();
        inner.report_size(0);

        // A deleted file takes space for as long as it is open.
        let lsm = &inner.store.lsm;
        for table in lsm.current_version().iter_tables() {
            inner.resources.open_tables.remove_for_table(&(lsm.id(), table.id()).into());
        }
    }
}

impl Inner {
    /// Sets this tree's part of [`Resources::disk_bytes`] to `bytes`.
    fn report_size(&self, bytes: u64) {
        let mut reported = self.disk_bytes.lock();
        self.resources.disk_bytes.fetch_add(bytes.wrapping_sub(*reported), Ordering::Relaxed);
        *reported = bytes;
    }

    fn space(&self) -> DiskSpace {
        let state = self.resources.disk_bytes.load(Ordering::Relaxed);
        DiskSpace::of(self.store.dir(), state).unwrap_or_default()
    }

    fn table_bytes(&self) -> u64 {
        TABLE_MAX_BYTES.min(self.space().reserve() / TABLES_IN_RESERVE)
    }

    /// Makes the collector measure the garbage in all value files again, by reporting that every
    /// byte of the tree has changed.
    fn request_count(&self) {
        self.changed_bytes.fetch_add(self.store.disk_bytes(), Ordering::Relaxed);
    }

    fn request_maintenance(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            // The thread runs for as long as this sender exists.
            let _ = self.resources.compactor.0.send(Arc::clone(self));
        }
    }

    /// Runs a compaction and a step of a collection, as far as they are due. Returns whether more
    /// may be due.
    fn maintain_once(&self) -> Result<bool, EngineError> {
        self.release_snapshots();
        let has_compacted = self.compact_once()?;
        let has_collected = self.collect_once()?;
        Ok(has_compacted || has_collected)
    }

    /// Releases the readers of the snapshots that have been dropped. That deletes the obsolete
    /// files that were kept only for these snapshots.
    fn release_snapshots(&self) {
        let _maintenance = self.maintenance.lock();
        let is_dropped = |handle: &mut SnapshotHandle| Arc::strong_count(&handle.reader) == 1;
        let dropped: Vec<_> = self.snapshots.lock().extract_if(.., is_dropped).collect();
        // The list is unlocked by now, so a new snapshot does not wait for the disk.
        drop(dropped);
    }

    /// Runs the most urgent compaction. Returns whether another one may be due.
    fn compact_once(&self) -> Result<bool, EngineError> {
        let version = || self.store.lsm.current_version().id();
        let before = version();
        let strategy = Arc::new(Leveled::default().with_table_target_size(self.table_bytes()));
        self.compacting(|lsm| lsm.compact(strategy, LATEST))?;
        Ok(version() != before)
    }

    /// Runs `compaction` when no other one runs, unless the tree is closed by then.
    fn compacting(
        &self,
        compaction: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>,
    ) -> Result<(), EngineError> {
        let maintenance = self.maintenance.lock();
        if !maintenance.is_closed {
            reading(self.store.dir(), || compaction(&self.store.lsm))?;
            self.report_size(self.store.disk_bytes());
        }
        Ok(())
    }

    /// Takes a step of garbage collection. Returns whether there was one.
    fn collect_once(&self) -> Result<bool, EngineError> {
        let mut maintenance = self.maintenance.lock();
        if maintenance.is_closed {
            return Ok(false);
        }

        let collector = &mut maintenance.collector;
        collector.note_changes(self.changed_bytes.swap(0, Ordering::Relaxed));
        let pinned = self.snapshots.lock().iter().filter_map(|handle| handle.last_file).max();
        let has_stepped = collector.step(&self.store, self.space(), pinned)?;

        self.garbage_bytes.store(collector.garbage_bytes(), Ordering::Relaxed);
        self.report_size(self.store.disk_bytes());
        Ok(has_stepped)
    }
}

impl Reader for Tree {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.inner.store.get(key)
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        self.inner.store.range(from, to, limit)
    }
}

impl Keyspace for Tree {
    fn apply(&self, changes: &mut dyn Iterator<Item = ChangeRef<'_>>) -> Result<(), EngineError> {
        let mut changed_bytes = 0;
        self.inner.store.apply(changes.inspect(|(_, value)| {
            changed_bytes += value.map_or(DELETED_BYTES, |value| value.len() as u64);
        }))?;
        self.inner.changed_bytes.fetch_add(changed_bytes, Ordering::Relaxed);
        self.after_write()
    }

    /// Does not read values. A crash can undo a [`delete_range`](Self::delete_range), and bring
    /// back a key whose value has already been garbage-collected. Reading that value would fail.
    fn keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Vec<u8>>, EngineError> {
        let stored = self.inner.store.stored_in(from, to, limit)?;
        Ok(stored.into_iter().map(|(key, _)| key.to_vec()).collect())
    }

    /// Drops the tables that lie entirely within the range, and deletes only the remaining records
    /// one by one. Tombstones alone would free no space until a compaction meets them, and a node
    /// without writes never compacts.
    fn delete_range(&self, from: &[u8], to: &[u8]) -> Result<(), EngineError> {
        self.inner.compacting(|lsm| {
            lsm.drop_range(from..to)?;
            // Otherwise the files would stay until the next flush.
            lsm.get_version_history_lock().maintenance(self.inner.store.dir(), LATEST)
        })?;
        delete_each(self, from, to)
    }

    /// Starts a garbage collection of the values, and runs a major compaction if the tree is small.
    ///
    /// A large tree needs no such compaction: nearly all keys of a deleted range were in tables of
    /// their own, which `delete_range` has dropped. In a small tree, most of them share a table
    /// with other keys.
    fn compact(&self) -> Result<(), EngineError> {
        let inner = &self.inner;
        inner.request_count();
        // The tombstones are still in the memtable, where a compaction would not see them.
        self.checkpoint()?;

        // The new tables are written before the old ones go, and a full disk would stop the node.
        let tables = inner.store.lsm.disk_space();
        if tables > COMPACTED_MAX_BYTES || !inner.space().fits_repair(tables) {
            return Ok(());
        }
        inner.compacting(|lsm| lsm.major_compact(inner.table_bytes(), LATEST))
    }

    fn collect_garbage(&self) {
        self.inner.request_maintenance();
    }

    fn live_bytes(&self) -> u64 {
        let garbage = self.inner.garbage_bytes.load(Ordering::Relaxed);
        self.inner.disk_bytes.lock().saturating_sub(garbage)
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.inner.store.flush()?;
        self.after_write()
    }

    fn snapshot(&self) -> Option<Box<dyn Reader>> {
        let reader: Arc<dyn Reader> = self.inner.store.snapshot().into();
        let last_file = self.inner.store.values.files().last_number();
        self.inner.snapshots.lock().push(SnapshotHandle { reader: Arc::clone(&reader), last_file });
        Some(Box::new(Snapshot { reader, _wake: WakeCompactor(Arc::clone(&self.inner)) }))
    }

    fn background_error(&self) -> Option<EngineError> {
        self.inner.background_error.get().cloned()
    }

    /// Leaves out the value files. Reading the records verifies all of their entries that are in
    /// use.
    fn file_checks(self: Arc<Self>) -> Vec<FileCheck> {
        let store = &self.inner.store;
        let mut checks: Vec<FileCheck> = Vec::new();
        // Each check owns a handle of its table, which keeps compactions from deleting the file.
        for table in store.lsm.current_version().iter_tables().cloned() {
            checks.push(Box::new(move || files::verify(&table.path, table.checksum().into_u128())));
        }

        checks.push(Box::new(move || {
            let store = &self.inner.store;
            // An open descriptor would hide that a value file was deleted or replaced.
            store.values.files().iter().for_each(|file| file.close());
            let _no_new_manifest = store.lsm.get_version_history_lock();
            files::verify_manifest(store.dir())
        }));
        checks
    }
}

/// A snapshot that any thread may drop, even one of the async runtime. It may be the last user of
/// many large files, so it leaves their deletion to the compactor.
struct Snapshot {
    reader: Arc<dyn Reader>,
    /// It must be dropped after `reader`, so it comes last.
    _wake: WakeCompactor,
}

struct WakeCompactor(Arc<Inner>);

impl Drop for WakeCompactor {
    fn drop(&mut self) {
        self.0.request_maintenance();
    }
}

impl Reader for Snapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.reader.get(key)
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        self.reader.range(from, to, limit)
    }
}
