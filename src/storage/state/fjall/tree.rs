//! One LSM-tree: its flushes, compactions and snapshots.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};

use lsm_tree::compaction::Leveled;
use lsm_tree::config::CompressionPolicy;
use lsm_tree::{
    AbstractTree as _, AnyTree, Cache, CompressionType, Config, DescriptorTable, Guard as _, SeqNo,
    SequenceNumberCounter,
};
use parking_lot::{Mutex, MutexGuard};

use super::files;
use crate::disk::DiskSpace;
use crate::state::engine::{ChangeRef, FileCheck, Keyspace, Reader, delete_each};
use crate::state::{EngineError, Record};

/// Size at which the tree's memtable is written to a table.
const MEMTABLE_BYTES: u64 = 16 << 20;
/// Size of a table that a compaction writes. Small ones keep compactions short.
const TABLE_BYTES: u64 = 16 << 20;
/// With so many runs in level 0, the compactor has fallen behind, and writers compact before they go on.
const WRITE_STALL_RUNS: usize = 20;
/// A tree up to this size is compacted as a whole after a split, which takes seconds.
const COMPACTED_MAX_BYTES: u64 = 512 << 20;
/// Reads at this sequence number see every write, and compactions keep only what such reads see. A snapshot needs no
/// older values in new tables, because it keeps the tables that existed when it was taken.
const LATEST: SeqNo = SeqNo::MAX;

/// What all trees of a node share.
#[derive(Clone)]
pub(super) struct Resources {
    pub(super) blocks: Arc<Cache>,
    pub(super) descriptors: Arc<DescriptorTable>,
    pub(super) compactor: Compactor,
    /// The size of all open trees.
    pub(super) disk_bytes: Arc<AtomicU64>,
}

/// The thread that compacts all trees. It ends when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Compactor(mpsc::Sender<Arc<Inner>>);

impl Compactor {
    pub(super) fn start() -> io::Result<Self> {
        let (sender, trees) = mpsc::channel::<Arc<Inner>>();
        std::thread::Builder::new().name("compaction".to_owned()).spawn(move || {
            for tree in trees {
                tree.is_queued.store(false, Ordering::Release);
                match tree.compact_once() {
                    // The other trees have their turn before the next step.
                    Ok(true) => tree.request_compaction(),
                    Ok(false) => {}
                    Err(error) => drop(tree.background_error.set(error)),
                }
            }
        })?;
        Ok(Self(sender))
    }
}

/// An open tree. Dropping it waits for its compaction, so that the directory can be deleted or opened again.
pub(super) struct Tree {
    inner: Arc<Inner>,
    /// Held for a whole batch, so that no table and no snapshot has only a part of one.
    writer: Mutex<SequenceNumberCounter>,
}

/// The part of a tree that the compactor uses.
struct Inner {
    lsm: AnyTree,
    resources: Resources,
    /// Held during a compaction.
    is_closed: Mutex<bool>,
    is_queued: AtomicBool,
    background_error: OnceLock<EngineError>,
    /// This tree's part of [`Resources::disk_bytes`].
    disk_bytes: Mutex<u64>,
}

impl Tree {
    pub(super) fn open(dir: &Path, resources: Resources) -> Result<Self, EngineError> {
        if !files::is_new(dir) {
            files::verify_manifest(dir)?;
        }
        let sequence = SequenceNumberCounter::default();
        // The upper levels are rewritten too often for compression to pay.
        let compression = [CompressionType::None, CompressionType::None, CompressionType::Lz4];
        let config = Config::new(dir, sequence.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::clone(&resources.blocks))
            .use_descriptor_table(Some(Arc::clone(&resources.descriptors)))
            .data_block_compression_policy(CompressionPolicy::new(compression));
        let lsm = reading(dir, || config.open())?;
        sequence.set(lsm.get_highest_seqno().map_or(0, |highest| highest + 1));
        let inner = Arc::new(Inner {
            lsm,
            resources,
            is_closed: Mutex::new(false),
            is_queued: AtomicBool::new(false),
            background_error: OnceLock::new(),
            disk_bytes: Mutex::new(0),
        });
        inner.report_size(inner.lsm.disk_space());
        inner.request_compaction();
        Ok(Self { inner, writer: Mutex::new(sequence) })
    }

    /// Writes the memtable to a table, and syncs that and a new manifest.
    fn flush(&self, _writer: &MutexGuard<'_, SequenceNumberCounter>) -> Result<(), EngineError> {
        let inner = &self.inner;
        inner.lsm.rotate_memtable();
        let flushed = inner.lsm.flush(&inner.lsm.get_flush_lock(), LATEST);
        flushed.map_err(|error| match error {
            lsm_tree::Error::Io(error) if error.kind() != io::ErrorKind::NotFound => {
                EngineError::io(inner.dir())(error)
            }
            error => files::damaged(inner.dir(), error),
        })?;
        inner.report_size(inner.lsm.disk_space());
        inner.request_compaction();
        while inner.lsm.l0_run_count() >= WRITE_STALL_RUNS && inner.compact_once()? {}
        Ok(())
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        let inner = &self.inner;
        *inner.is_closed.lock() = true;
        inner.report_size(0);
        // A deleted file takes space for as long as it is open.
        for table in inner.lsm.current_version().iter_tables() {
            inner.resources.descriptors.remove_for_table(&(inner.lsm.id(), table.id()).into());
        }
    }
}

impl Inner {
    fn dir(&self) -> &Path {
        &self.lsm.tree_config().path
    }

    fn report_size(&self, bytes: u64) {
        let mut reported = self.disk_bytes.lock();
        self.resources.disk_bytes.fetch_add(bytes.wrapping_sub(*reported), Ordering::Relaxed);
        *reported = bytes;
    }

    fn request_compaction(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            // The thread runs for as long as this sender exists.
            let _ = self.resources.compactor.0.send(Arc::clone(self));
        }
    }

    /// Runs the most urgent compaction. Returns whether another one may be due.
    fn compact_once(&self) -> Result<bool, EngineError> {
        let before = self.lsm.current_version().id();
        let strategy = Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES));
        self.compacting(|lsm| lsm.compact(strategy, LATEST))?;
        Ok(self.lsm.current_version().id() != before)
    }

    /// Runs `compaction` when no other one runs, unless the tree is closed by then.
    fn compacting(
        &self,
        compaction: impl FnOnce(&AnyTree) -> lsm_tree::Result<()>,
    ) -> Result<(), EngineError> {
        let is_closed = self.is_closed.lock();
        if !*is_closed {
            reading(self.dir(), || compaction(&self.lsm))?;
            self.report_size(self.lsm.disk_space());
        }
        Ok(())
    }
}

impl Reader for Tree {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let value = reading(self.inner.dir(), || self.inner.lsm.get(key, LATEST))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        reading(self.inner.dir(), || {
            let records = self.inner.lsm.range(from..to, LATEST, None).take(limit);
            records
                .map(|record| {
                    record.into_inner().map(|(key, value)| (key.to_vec(), value.to_vec()))
                })
                .collect()
        })
    }
}

impl Keyspace for Tree {
    fn apply(&self, changes: &mut dyn Iterator<Item = ChangeRef<'_>>) -> Result<(), EngineError> {
        let lsm = &self.inner.lsm;
        let writer = self.writer.lock();
        let sequence = writer.next();
        for (key, value) in changes {
            match value {
                Some(value) => lsm.insert(key, value, sequence),
                None => lsm.remove(key, sequence),
            };
        }
        if lsm.active_memtable().size() >= MEMTABLE_BYTES {
            self.flush(&writer)?;
        }
        Ok(())
    }

    /// A deleted record takes space until a compaction meets it, and a node without writes never compacts. So this
    /// drops the tables that have nothing else, and deletes only the other records one by one.
    fn delete_range(&self, from: &[u8], to: &[u8]) -> Result<(), EngineError> {
        self.inner.compacting(|lsm| {
            lsm.drop_range(from..to)?;
            // Otherwise the files would stay until the next flush.
            lsm.get_version_history_lock().maintenance(self.inner.dir(), LATEST)
        })?;
        delete_each(self, from, to)
    }

    /// In a large tree, nearly all records of a range are in tables of their own, which `delete_range` has
    /// dropped. In a small one, most share a table with other records.
    fn compact(&self) -> Result<(), EngineError> {
        // The memtable has the tombstones.
        self.checkpoint()?;
        // The new tables are written before the old ones go, and a full disk would stop the node.
        let free = DiskSpace::of(self.inner.dir()).map_or(0, |space| space.free);
        if self.inner.lsm.disk_space() > COMPACTED_MAX_BYTES || free < 2 * COMPACTED_MAX_BYTES {
            return Ok(());
        }
        self.inner.compacting(|lsm| lsm.major_compact(TABLE_BYTES, LATEST))
    }

    fn checkpoint(&self) -> Result<(), EngineError> {
        self.flush(&self.writer.lock())
    }

    fn snapshot(&self) -> Option<Box<dyn Reader>> {
        let writer = self.writer.lock();
        let sequence = writer.get();
        let version = self.inner.lsm.get_version_history_lock().latest_version();
        let dir = self.inner.dir().to_owned();
        Some(Box::new(Snapshot(move |from: &[u8], to: &[u8], limit| {
            reading(&dir, || {
                lsm_tree::Tree::create_internal_range(version.clone(), &(from..to), sequence, None)
                    .take(limit)
                    .map(|item| item.map(|item| (item.key.user_key.to_vec(), item.value.to_vec())))
                    .collect()
            })
        })))
    }

    fn background_error(&self) -> Option<EngineError> {
        self.inner.background_error.get().cloned()
    }

    fn file_checks(self: Arc<Self>) -> Vec<FileCheck> {
        let mut checks: Vec<FileCheck> = Vec::new();
        for table in self.inner.lsm.current_version().iter_tables().cloned() {
            // The handle keeps a compaction from deleting the file.
            checks.push(Box::new(move || files::verify(&table.path, table.checksum().into_u128())));
        }
        checks.push(Box::new(move || {
            let _no_new_manifest = self.inner.lsm.get_version_history_lock();
            files::verify_manifest(self.inner.dir())
        }));
        checks
    }
}

/// Reads ranges from fixed tables and memtables. It is a closure, because `lsm-tree` does not export their type.
struct Snapshot<F>(F);

impl<F> Reader for Snapshot<F>
where
    F: Fn(&[u8], &[u8], usize) -> Result<Vec<Record>, EngineError> + Send + Sync,
{
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let next_key = [key, &[0]].concat();
        Ok(self.range(key, &next_key, 1)?.pop().map(|(_, value)| value))
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        self.0(from, to, limit)
    }
}

/// Runs `work`, which reads the files in `dir`. `lsm-tree` panics on some kinds of damage.
fn reading<T>(dir: &Path, work: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T, EngineError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(lsm_tree::Error::Io(error))) => Err(files::read_error(dir, error)),
        Ok(Err(lsm_tree::Error::ChecksumMismatch { .. })) => {
            Err(files::damaged(dir, "a table does not match its checksum"))
        }
        Ok(Err(lsm_tree::Error::Unrecoverable)) => {
            Err(files::damaged(dir, "a table is missing or malformed"))
        }
        Ok(Err(error)) => {
            Err(files::damaged(dir, format_args!("a table is malformed ({error:?})")))
        }
        Err(_) => Err(files::damaged(dir, "the engine panicked while it read a table")),
    }
}
