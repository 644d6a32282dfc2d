//! The records of a keyspace: an LSM-tree with the keys, and a [value log](super::value_log) with
//! the large values.
//!
//! Most bytes of a shard are prekeys, which are written once and read once. In the tables of the
//! tree, every compaction would copy them again. So the tree has only a pointer to a large value
//! (Lu et al., *WiscKey: Separating Keys from Values in SSD-conscious Storage*, FAST 2016; ADR 30).
//!
//! A flush syncs the value log before it writes a table, so no durable pointer leads to a value
//! that is not durable.

use std::path::Path;
use std::sync::Arc;
use std::{io, mem};

use lsm_tree::{
    AbstractTree as _, AnyTree, Guard as _, Memtable, SeqNo, SequenceNumberCounter, Slice,
};
use parking_lot::Mutex;

use super::files::{self, reading};
use super::sizes::Sizes;
use super::value_log::{Appender, Entry, OpenFiles, Pointer, ValueFile, ValueFiles, ValueLog};
use crate::state::engine::{ChangeRef, Reader};
use crate::state::{EngineError, Record, key};

/// Values of this size and larger are in the value log. An account record is usually smaller, so a
/// fetch reads it directly from the tree. A record of eight X25519 prekeys with signatures is
/// larger, so compactions do not copy it.
pub(super) const SEPARATED_MIN_BYTES: usize = 512;
/// Size at which the tree's memtable is written to a table.
const MEMTABLE_BYTES: u64 = 16 << 20;
/// The key of the list of value files. It is above all keys of callers.
const FILE_LIST_KEY: &[u8] = &[u8::MAX];
/// Reads at this sequence number see every write. We also pass it to flushes and compactions, which
/// then keep only the newest value of each key. That does not harm an open snapshot, which keeps
/// reading the tables that existed when it was taken.
pub(super) const LATEST: SeqNo = SeqNo::MAX;

/// What the tree has under a key.
enum Stored<'a> {
    Inline(&'a [u8]),
    Separated(Pointer),
}

impl<'a> Stored<'a> {
    const INLINE: u8 = 0;
    const SEPARATED: u8 = 1;

    fn encode(&self) -> Slice {
        match *self {
            Self::Inline(value) => [&[Self::INLINE], value].concat().into(),
            Self::Separated(Pointer { file, offset, length }) => {
                let numbers = [file, offset, length].map(u32::to_le_bytes);
                [&[Self::SEPARATED], numbers.as_flattened()].concat().into()
            }
        }
    }

    fn decode(bytes: &'a [u8]) -> Option<Self> {
        match bytes.split_first()? {
            (&Self::INLINE, value) => Some(Self::Inline(value)),
            (&Self::SEPARATED, numbers) => {
                let (&[file, offset, length], []) = numbers.as_chunks() else { return None };
                let [file, offset, length] = [file, offset, length].map(u32::from_le_bytes);
                Some(Self::Separated(Pointer { file, offset, length }))
            }
            _ => None,
        }
    }

    fn pointer_in(bytes: &'a [u8]) -> Option<Pointer> {
        match Self::decode(bytes)? {
            Self::Inline(_) => None,
            Self::Separated(pointer) => Some(pointer),
        }
    }
}

pub(super) struct Store {
    pub(super) lsm: AnyTree,
    pub(super) values: Arc<ValueLog>,
    pub(super) sizes: Sizes,
    /// Held for a whole batch, so that no table and no snapshot has only a part of one.
    writer: Mutex<Writer>,
}

struct Writer {
    sequence: SequenceNumberCounter,
    appender: Appender,
    /// Value files that are no longer listed, but not yet deleted.
    retired: Vec<Arc<ValueFile>>,
}

impl Store {
    /// Opens the value log of `lsm`, which takes its sequence numbers from `sequence`.
    pub(super) fn open(
        lsm: AnyTree,
        sequence: SequenceNumberCounter,
        open_files: Arc<OpenFiles>,
        sizes: Sizes,
    ) -> Result<Self, EngineError> {
        let dir = &lsm.tree_config().path;
        sequence.set(lsm.get_highest_seqno().map_or(0, |highest| highest + 1));

        let file_list = reading(dir, || lsm.get(FILE_LIST_KEY, LATEST))?;
        let file_list = file_list.as_deref().unwrap_or_default();
        let (values, appender) =
            ValueLog::open(dir, file_list, open_files, sizes.value_file_min_bytes)?;
        let writer = Mutex::new(Writer { sequence, appender, retired: Vec::new() });
        let store = Self { lsm, values, sizes, writer };

        // The lists differ if a value file is missing or shorter than it should be.
        if store.values.files().encode() != file_list {
            store.check_only_garbage_is_lost()?;
        }
        Ok(store)
    }

    /// Fails if a pointer leads to a part of a value file that no longer exists.
    fn check_only_garbage_is_lost(&self) -> Result<(), EngineError> {
        let files = self.values.files();
        let mut pointers = Pointers::default();
        while let Some(batch) = pointers.next_batch(self)? {
            for (_, pointer) in batch {
                files.get(pointer.file).map_or(Ok(()), |file| file.check_contains(pointer))?;
            }
        }
        Ok(())
    }

    /// Blocks writers until the result is dropped.
    pub(super) fn pause_writes(&self) -> impl Sized {
        self.writer.lock()
    }

    pub(super) fn dir(&self) -> &Path {
        &self.lsm.tree_config().path
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.lsm.disk_space() + self.values.files().bytes()
    }

    /// Applies all changes or none.
    pub(super) fn apply<'a>(
        &self,
        changes: impl Iterator<Item = ChangeRef<'a>>,
    ) -> Result<(), EngineError> {
        self.apply_locked(&mut self.writer.lock(), changes)
    }

    fn apply_locked<'a>(
        &self,
        writer: &mut Writer,
        changes: impl Iterator<Item = ChangeRef<'a>>,
    ) -> Result<(), EngineError> {
        // Write the large values first. That step can fail while the tree is still unchanged, and a
        // reader may follow a pointer as soon as it is in the tree.
        let mut batch = Vec::new();
        for (key, value) in changes {
            let stored = match value {
                Some(value)
                    if value.len() >= SEPARATED_MIN_BYTES && !key::TINY.contains(&&key[..]) =>
                {
                    Some(Stored::Separated(writer.appender.append(&key, value)?))
                }
                small => small.map(Stored::Inline),
            };
            batch.push((key, stored));
        }
        writer.appender.write()?;

        let sequence = writer.sequence.next();
        for (key, stored) in batch {
            match stored {
                Some(stored) => self.lsm.insert(key, stored.encode(), sequence),
                None => self.lsm.remove(key, sequence),
            };
        }

        let has_sealed = self.lsm.sealed_memtable_count() > 0;
        if has_sealed || self.lsm.active_memtable().size() >= MEMTABLE_BYTES {
            self.flush_locked(writer)?;
        }
        Ok(())
    }

    /// Makes everything durable that was applied before.
    pub(super) fn flush(&self) -> Result<(), EngineError> {
        self.flush_locked(&mut self.writer.lock())
    }

    fn flush_locked(&self, writer: &mut Writer) -> Result<(), EngineError> {
        if let Some(file_list) = writer.appender.sync()? {
            self.lsm.insert(FILE_LIST_KEY, file_list, writer.sequence.next());
        }

        self.lsm.rotate_memtable();
        match self.lsm.flush(&self.lsm.get_flush_lock(), LATEST) {
            Ok(_) => Ok(()),
            Err(lsm_tree::Error::Io(error)) if error.kind() != io::ErrorKind::NotFound => {
                Err(EngineError::io(self.dir())(error))
            }
            Err(error) => Err(files::damaged(self.dir(), error)),
        }
    }

    /// The first `limit` keys with `from <= key < to`, each with what the tree has under it.
    pub(super) fn stored_in(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Slice, Slice)>, EngineError> {
        reading(self.dir(), || {
            let records = self.lsm.range(from..to, LATEST, None).take(limit);
            records.map(|record| record.into_inner()).collect()
        })
    }

    /// Makes sure that `file` gets no more entries.
    pub(super) fn seal_file(&self, file: &ValueFile) -> Result<(), EngineError> {
        self.writer.lock().appender.seal(file)
    }

    /// Copies those of the `entries` that are in use to the end of the value log. Returns their
    /// size.
    pub(super) fn relocate(&self, entries: &[Entry]) -> Result<u32, EngineError> {
        // The first pass reads the disk without blocking writers. The second pass checks again
        // under the writer's lock, and finds the blocks cached.
        let candidates = self.in_use(entries)?;
        let mut writer = self.writer.lock();
        let entries = self.in_use(candidates)?;
        let changes = entries.iter().map(|entry| (entry.key().to_vec(), Some(entry.value())));
        self.apply_locked(&mut writer, changes)?;
        Ok(entries.iter().map(|entry| entry.pointer.length).sum())
    }

    /// Those of the `entries` to which the tree still points.
    fn in_use<'a>(
        &self,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Result<Vec<&'a Entry>, EngineError> {
        let mut in_use = Vec::new();
        for entry in entries {
            let stored = reading(self.dir(), || self.lsm.get(entry.key(), LATEST))?;
            if stored.as_deref().and_then(Stored::pointer_in) == Some(entry.pointer) {
                in_use.push(entry);
            }
        }
        Ok(in_use)
    }

    /// Gives up a sealed `file` whose entries have all been [relocated](Self::relocate).
    pub(super) fn retire_file(&self, file: &Arc<ValueFile>) {
        let mut writer = self.writer.lock();
        writer.appender.remove(file);
        writer.retired.push(Arc::clone(file));
    }

    /// Deletes the retired files, and returns whether there were any.
    pub(super) fn delete_retired_files(&self) -> Result<bool, EngineError> {
        let mut writer = self.writer.lock();
        if writer.retired.is_empty() {
            return Ok(false);
        }

        // Flush before the files go. Otherwise a crash could bring back old pointers into them.
        self.flush_locked(&mut writer)?;
        let retired = mem::take(&mut writer.retired);
        drop(writer);
        retired.iter().for_each(|file| file.mark_obsolete());
        Ok(true)
    }

    /// Seals the memtable, which the next write then flushes. If the snapshot shared a memtable
    /// with later writes, each of its reads would step over all of those.
    pub(super) fn snapshot(&self) -> Box<dyn Reader> {
        let _no_writer = self.writer.lock();
        self.lsm.rotate_memtable();
        let mut version = self.lsm.get_version_history_lock().latest_version();
        version.active_memtable = Arc::new(Memtable::new(0));
        let value_files = self.values.files();
        let dir = self.dir().to_owned();

        Box::new(Snapshot(move |from: &[u8], to: &[u8], limit| {
            let stored = reading(&dir, || {
                lsm_tree::Tree::create_internal_range(version.clone(), &(from..to), LATEST, None)
                    .take(limit)
                    .map(|item| item.map(|item| (item.key.user_key, item.value)))
                    .collect()
            })?;
            load_all(&dir, &value_files, stored)
        }))
    }
}

/// Reads all pointers of a tree, while writes go on.
#[derive(Default)]
pub(super) struct Pointers {
    next_key: Vec<u8>,
}

impl Pointers {
    /// The next pointers with their keys; `None` after the last key.
    pub(super) fn next_batch(
        &mut self,
        store: &Store,
    ) -> Result<Option<Vec<(Slice, Pointer)>>, EngineError> {
        let from =
            if key::TINY.contains(&&self.next_key[..]) { key::TINY.end } else { &self.next_key };
        let stored = store.stored_in(from, FILE_LIST_KEY, store.sizes.scan_keys)?;
        let Some((last_key, _)) = stored.last() else { return Ok(None) };
        self.next_key = [last_key, &[0][..]].concat();

        let pointer = |(key, stored): (Slice, Slice)| Some((key, Stored::pointer_in(&stored)?));
        Ok(Some(stored.into_iter().filter_map(pointer).collect()))
    }
}

impl Reader for Store {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.values.read(|value_files| {
            let stored = reading(self.dir(), || self.lsm.get(key, LATEST))?;
            stored.map(|stored| load(self.dir(), value_files, key, &stored)).transpose()
        })
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        self.values
            .read(|value_files| load_all(self.dir(), value_files, self.stored_in(from, to, limit)?))
    }
}

/// Resolves the bytes that the tree in `dir` has `stored` under `key` to the record's value. If
/// they are a pointer, it reads the value from `files`.
fn load(dir: &Path, files: &ValueFiles, key: &[u8], stored: &[u8]) -> Result<Vec<u8>, EngineError> {
    match Stored::decode(stored) {
        Some(Stored::Inline(value)) => Ok(value.to_vec()),
        Some(Stored::Separated(pointer)) => match files.get(pointer.file) {
            Some(file) => file.read(key, pointer).map(Entry::into_value),
            None => Err(files::damaged(dir, "a record is in a value file that does not exist")),
        },
        None => Err(files::damaged(dir, "a record is malformed")),
    }
}

fn load_all(
    dir: &Path,
    files: &ValueFiles,
    stored: Vec<(Slice, Slice)>,
) -> Result<Vec<Record>, EngineError> {
    let record =
        |(key, stored): (Slice, Slice)| Ok((key.to_vec(), load(dir, files, &key, &stored)?));
    stored.into_iter().map(record).collect()
}

/// Reads ranges from a fixed set of tables, memtables and value files. It wraps a closure, because
/// `lsm-tree` does not export the type that holds the tables and memtables.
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
