//! Garbage collection of the value log.
//!
//! A collection first reads all pointers of the tree, and so learns how much of each file is in use. Then it rewrites
//! the files with much garbage, worst first: it copies their entries that are in use to the end of the log, and deletes
//! them. The first pass only selects the files. Each entry is looked up again before it is dropped, so writes may go on
//! meanwhile, and nothing about a collection has to survive a crash.
//!
//! It works in short steps, which alternate with compactions. It needs free space for one extra file, or more if a
//! snapshot keeps the deleted files alive. A full disk would stop the node, so it waits when space is short. The
//! collections of all trees take turns, so each one also leaves room for the files that the others have begun.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};

use super::store::{FILE_LIST_KEY, Store};
use super::value_log::{FILE_BYTES, Scan, ValueFile};
use crate::disk::DiskSpace;
use crate::state::EngineError;

/// A file with this share of garbage is rewritten. The threshold is below 50%, because a split turns half of every file
/// into garbage.
const GARBAGE_PERCENT: u64 = 40;
/// While a snapshot keeps deleted files alive, a collection leaves this share of the disk free.
const RESERVED_PERCENT: u64 = 25;
/// Pointers that one step counts. Tests take more steps.
const STEP_KEYS: usize = if cfg!(test) { 16 } else { 16_384 };
/// Bytes of entries that one step relocates.
const STEP_BYTES: u32 = if cfg!(test) { 64 << 10 } else { 1 << 20 };

/// Counts the files that the collections of all trees are in the middle of.
#[derive(Clone, Default)]
pub(super) struct Reservations(Arc<()>);

/// A reservation is counted until it is dropped.
type Reservation = Weak<()>;

impl Reservations {
    fn reserve(&self) -> Reservation {
        Arc::downgrade(&self.0)
    }

    fn count(&self) -> u64 {
        Arc::weak_count(&self.0) as u64
    }
}

/// A collection that has begun.
pub(super) enum Collection {
    Counting(Count),
    Rewriting(Rewrite),
}

pub(super) struct Count {
    next_key: Vec<u8>,
    /// The bytes of each file that no pointer has claimed so far.
    garbage: BTreeMap<u32, u32>,
}

pub(super) struct Rewrite {
    /// The files still to be rewritten, with the worst one last.
    files: Vec<Arc<ValueFile>>,
    current: Option<(Scan, Reservation)>,
    /// The file that was deleted last. It exists for as long as a snapshot uses it.
    last_deleted: Weak<ValueFile>,
    /// Whether the collection is waiting for disk space, and has logged that.
    is_waiting: bool,
}

impl Collection {
    /// None if the value log is empty.
    pub(super) fn begin(store: &Store) -> Option<Self> {
        let files = store.values.files();
        let garbage: BTreeMap<_, _> =
            files.iter().map(|file| (file.number, file.length())).collect();
        (!garbage.is_empty()).then(|| Self::Counting(Count { next_key: Vec::new(), garbage }))
    }

    /// Whether the next step may be taken in `dir`, given the `space` on its disk. Warns when a wait begins.
    pub(super) fn has_room(
        &mut self,
        dir: &Path,
        space: DiskSpace,
        reservations: &Reservations,
    ) -> bool {
        let Self::Rewriting(rewrite) = self else { return true };
        let needed = rewrite.needed_bytes(space, reservations);
        let has_room = space.free >= needed;
        if !has_room && !rewrite.is_waiting {
            tracing::warn!(
                dir = %dir.display(),
                needed_bytes = needed,
                free_bytes = space.free,
                "garbage collection waits for disk space, so deleted keys stay on disk: free space outside the \
                 data directory, or grow the volume"
            );
        }
        rewrite.is_waiting = !has_room;
        has_room
    }

    /// Takes the next step, and returns what remains to be done.
    pub(super) fn step(
        self,
        store: &Store,
        reservations: &Reservations,
    ) -> Result<Option<Self>, EngineError> {
        match self {
            Self::Counting(count) => count.step(store).map(Some),
            Self::Rewriting(rewrite) => Ok(rewrite.step(store, reservations)?.map(Self::Rewriting)),
        }
    }
}

impl Count {
    fn step(mut self, store: &Store) -> Result<Collection, EngineError> {
        let pointers = store.pointers(&self.next_key, FILE_LIST_KEY, STEP_KEYS)?;
        let Some((last_key, _)) = pointers.last() else {
            return Ok(Collection::Rewriting(self.choose_files(store)));
        };
        self.next_key = [last_key, &[0][..]].concat();
        for pointer in pointers.iter().filter_map(|(_, pointer)| *pointer) {
            if let Some(garbage) = self.garbage.get_mut(&pointer.file) {
                *garbage = garbage.saturating_sub(pointer.length);
            }
        }
        Ok(Collection::Counting(self))
    }

    fn choose_files(&self, store: &Store) -> Rewrite {
        let mut chosen = Vec::new();
        for file in store.values.files().iter() {
            let garbage = self.garbage.get(&file.number).copied().unwrap_or(0);
            let percent = u64::from(garbage) * 100 / u64::from(file.length().max(1));
            if percent >= GARBAGE_PERCENT {
                chosen.push((percent, Arc::clone(file)));
            }
        }
        chosen.sort_by_key(|(percent, _)| *percent);
        let files = chosen.into_iter().map(|(_, file)| file).collect();
        Rewrite { files, current: None, last_deleted: Weak::new(), is_waiting: false }
    }
}

impl Rewrite {
    /// The free space that the next step needs. A file that is begun is always finished, because only that frees space.
    fn needed_bytes(&self, space: DiskSpace, reservations: &Reservations) -> u64 {
        if self.current.is_some() || self.files.is_empty() {
            return 0;
        }
        let is_freeing = self.last_deleted.strong_count() == 0;
        let reserved = if is_freeing { 0 } else { space.total / 100 * RESERVED_PERCENT };
        reserved + (2 + reservations.count()) * u64::from(FILE_BYTES)
    }

    fn step(
        mut self,
        store: &Store,
        reservations: &Reservations,
    ) -> Result<Option<Self>, EngineError> {
        let (mut scan, reservation) = match self.current.take() {
            Some(current) => current,
            None => {
                let Some(file) = self.files.pop() else { return Ok(None) };
                store.seal_file(&file)?;
                (file.scan()?, reservations.reserve())
            }
        };
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < STEP_BYTES
            && let Some(entry) = scan.next_entry()?
        {
            bytes += entry.pointer.length;
            entries.push(entry);
        }
        if entries.is_empty() {
            store.delete_file(&scan.file)?;
            self.last_deleted = Arc::downgrade(&scan.file);
        } else {
            store.relocate(&entries)?;
            self.current = Some((scan, reservation));
        }
        Ok(Some(self))
    }
}
