//! Garbage collection of the value log.
//!
//! The LSM-tree stores a large value as a pointer to an entry in a file of the value log. An entry
//! to which nothing points any more is garbage. From time to time the collector makes a *count*: it
//! reads all pointers, and so learns how much garbage each file has. Then it rewrites the files
//! with the highest share of garbage: it copies the live entries of a file to the end of the log,
//! and deletes the file. The fuller the disk is, the less garbage it tolerates.
//!
//! The count only selects the files. Each entry is looked up again before it is dropped, so writes
//! may go on meanwhile, and nothing about a collection has to survive a crash.
//!
//! Deleting a file takes a flush, and every few flushes, however small, cause a compaction of a
//! whole level. So the files of one count are deleted together, unless the disk is short of space.
//! Then the collector needs room only for the live entries of one file, however much garbage a
//! split has left. It works in short steps, which alternate with compactions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::store::{Pointers, Store};
use super::value_log::{Entry, Scan, ValueFile};
use crate::disk::DiskSpace;
use crate::state::EngineError;

/// After a count, the next one waits this many times as long as the count took. It starts sooner
/// only if much has changed and no file is left to rewrite.
const PAUSE_FACTOR: u32 = 10;

/// The percentage of garbage from which a file is rewritten. It is always below 50, because a split
/// turns half of every file into garbage, and that space must be reclaimed. `!space.fits(0)` means
/// that the disk has less free space than its headroom.
fn threshold(space: DiskSpace) -> u64 {
    if !space.fits(0) {
        2
    } else if space.is_under_pressure() {
        10
    } else {
        40
    }
}

#[derive(Default)]
pub(super) struct Collector {
    /// Bytes that have changed since the last count began.
    changed_bytes: u64,
    pause_end: Option<Instant>,
    /// The files of the last count, by their numbers.
    files: BTreeMap<u32, CountedFile>,
    task: Option<Task>,
}

struct CountedFile {
    file: Arc<ValueFile>,
    garbage: u32,
}

enum Task {
    Count(Count),
    Rewrite { number: u32, source: Source },
}

/// A count of the garbage that is in progress.
struct Count {
    began: Instant,
    pointers: Pointers,
    /// All bytes that no pointer has claimed so far count as garbage.
    files: BTreeMap<u32, CountedFile>,
}

/// Where a rewrite finds the entries of its file.
enum Source {
    File(Scan),
    /// The file is damaged and cannot be scanned. The pointers of the tree lead directly to its
    /// live entries, so damage to its garbage does no harm.
    Tree(Pointers),
}

impl Collector {
    pub(super) fn note_changes(&mut self, bytes: u64) {
        self.changed_bytes = self.changed_bytes.saturating_add(bytes);
    }

    /// The garbage that was counted and is still there.
    pub(super) fn garbage_bytes(&self) -> u64 {
        self.files.values().map(|counted| u64::from(counted.garbage)).sum()
    }

    /// Takes the next step, and returns false if there was nothing to do. The files with numbers up
    /// to `pinned` are in use by snapshots, and stay on the disk even if they are rewritten.
    pub(super) fn step(
        &mut self,
        store: &Store,
        space: DiskSpace,
        pinned: Option<u32>,
    ) -> Result<bool, EngineError> {
        match self.task.take() {
            Some(Task::Count(count)) => self.count(store, count)?,
            Some(Task::Rewrite { number, source }) => self.rewrite(store, space, number, source)?,
            None => {
                self.task = self.next_task(store, space, pinned)?;
                let can_wait =
                    matches!(self.task, Some(Task::Rewrite { .. })) && !space.is_under_pressure();
                let has_deleted = !can_wait && store.delete_retired_files()?;
                return Ok(self.task.is_some() || has_deleted);
            }
        }
        Ok(true)
    }

    /// Chooses between a new count, rewriting the worst file of the last count, and doing nothing.
    fn next_task(
        &mut self,
        store: &Store,
        space: DiskSpace,
        pinned: Option<u32>,
    ) -> Result<Option<Task>, EngineError> {
        // Rewriting a pinned file takes space, and frees none until the snapshot is dropped. So a
        // disk that is short of space skips such files.
        let skipped = pinned.filter(|_| space.is_under_pressure());
        let files = self.files.values().filter(|counted| Some(counted.file.number) > skipped);
        let worst = files
            .filter(|counted| counted.percent() >= threshold(space) && counted.has_room(space))
            .max_by_key(|counted| counted.percent());

        // A count reads all pointers, so it waits for changes in proportion to the tree's size.
        let has_much_changed = self.changed_bytes > store.disk_bytes() * threshold(space) / 200;
        let is_urgent = self.changed_bytes > 0 && !space.fits(0);
        let is_count_due = if self.pause_end <= Some(Instant::now()) {
            has_much_changed || is_urgent
        } else {
            has_much_changed && worst.is_none()
        };

        if is_count_due {
            self.changed_bytes = 0;
            return Ok(Some(Task::Count(Count::begin(store))));
        }

        let Some(CountedFile { file, .. }) = worst else { return Ok(None) };
        store.seal_file(file)?;
        let source = file.scan().map(Source::File).or_else(Source::after_error)?;
        Ok(Some(Task::Rewrite { number: file.number, source }))
    }

    /// Takes one step of a count: subtracts the next batch of pointers from the garbage of their
    /// files.
    fn count(&mut self, store: &Store, mut count: Count) -> Result<(), EngineError> {
        let Some(pointers) = count.pointers.next_batch(store)? else {
            self.files = count.files;
            self.pause_end = Some(Instant::now() + PAUSE_FACTOR * count.began.elapsed());
            return Ok(());
        };

        for (_, pointer) in pointers {
            if let Some(counted) = count.files.get_mut(&pointer.file) {
                counted.garbage = counted.garbage.saturating_sub(pointer.length);
            }
        }
        self.task = Some(Task::Count(count));
        Ok(())
    }

    /// Takes one step of rewriting the file `number`: relocates a batch of its entries, or retires
    /// the file when none are left.
    fn rewrite(
        &mut self,
        store: &Store,
        space: DiskSpace,
        number: u32,
        mut source: Source,
    ) -> Result<(), EngineError> {
        // If other writes have used up the free space meanwhile, the rewrite is abandoned and begun
        // again later.
        let counted = self.files.get_mut(&number).filter(|counted| counted.has_room(space));
        let Some(counted) = counted else { return Ok(()) };

        if let Some(entries) = source.next_batch(store, &counted.file)? {
            counted.garbage += store.relocate(&entries)?;
            self.task = Some(Task::Rewrite { number, source });
        } else {
            store.retire_file(&counted.file);
            self.files.remove(&number);
        }
        Ok(())
    }
}

impl CountedFile {
    fn live_bytes(&self) -> u64 {
        self.file.length().saturating_sub(self.garbage).into()
    }

    fn percent(&self) -> u64 {
        (u64::from(self.garbage) * 100).checked_div(self.file.length().into()).unwrap_or(100)
    }

    /// Whether the file's live entries can be copied without filling the disk. A full disk would
    /// stop the node.
    fn has_room(&self, space: DiskSpace) -> bool {
        self.live_bytes() <= space.free.saturating_sub(space.reserve() / 8)
    }
}

impl Count {
    fn begin(store: &Store) -> Self {
        // A batch writes its values before its pointers. In the middle of a batch, its values would
        // look like garbage.
        let _between_batches = store.pause_writes();
        let unclaimed = |file: &Arc<ValueFile>| {
            (file.number, CountedFile { file: Arc::clone(file), garbage: file.length() })
        };
        let files = store.values.files().iter().map(unclaimed).collect();
        Self { began: Instant::now(), pointers: Pointers::default(), files }
    }
}

impl Source {
    /// Falls back to [`Self::Tree`] if `error` is damage, and returns any other error.
    fn after_error(error: EngineError) -> Result<Self, EngineError> {
        let EngineError::Damaged(reason) = error else { return Err(error) };
        tracing::warn!(reason, "garbage collection has found a damaged file: check the disk");
        Ok(Self::Tree(Pointers::default()))
    }

    /// Some entries of `file`; `None` when all that are in use have been returned.
    fn next_batch(
        &mut self,
        store: &Store,
        file: &ValueFile,
    ) -> Result<Option<Vec<Entry>>, EngineError> {
        match self {
            Self::File(scan) => scan.next_batch(store.sizes.relocation_bytes).or_else(|error| {
                *self = Self::after_error(error)?;
                Ok(Some(Vec::new()))
            }),
            Self::Tree(pointers) => {
                let Some(mut pointers) = pointers.next_batch(store)? else { return Ok(None) };
                pointers.retain(|(_, pointer)| pointer.file == file.number);
                pointers.iter().map(|(key, pointer)| file.read(key, *pointer).map(Some)).collect()
            }
        }
    }
}
