//! The memtables of a shard: commits that are not in the engine yet.
//!
//! They save most of the engine's work: many commits change the same few records. A crash loses
//! them; the log restores them.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use ahash::RandomState;

use super::Change;

/// Size of the active memtable at which it should be flushed. It is random, so that the replicas of a shard do not
/// all flush at the same entry: the others are a quorum while one disk is busy.
const FLUSH_BYTES: Range<usize> = (3 << 20)..(6 << 20);
/// Size of the active memtable at which commits wait for a flush.
pub(super) const ACTIVE_MAX_BYTES: usize = 16 << 20;
/// Approximate memory of a change besides its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// New values by key; `None` for a deleted key.
pub(super) type Memtable = HashMap<Vec<u8>, Option<Vec<u8>>, RandomState>;

/// The changes that a flush writes to the engine, with the header of the last commit.
pub(super) struct Flush {
    pub(super) changes: Arc<Memtable>,
    pub(super) header: Vec<u8>,
    /// The memtable of the previous flush, to be freed outside the lock.
    _previous: Arc<Memtable>,
}

/// The active and the immutable memtable of a shard, and its header.
pub(super) struct Memtables {
    header: Option<Vec<u8>>,
    /// Receives commits.
    active: Memtable,
    active_bytes: usize,
    flush_bytes: usize,
    /// Whether there were commits since the last flush.
    is_dirty: bool,
    /// Written by the last flush. Readers use it until the next one.
    immutable: Arc<Memtable>,
    /// Whether the last flush has succeeded.
    is_flushed: bool,
}

impl Memtables {
    /// Empty memtables; `header` is the one in the engine.
    pub(super) fn new(header: Option<Vec<u8>>) -> Self {
        Self {
            header,
            active: Memtable::default(),
            active_bytes: 0,
            flush_bytes: rand::random_range(FLUSH_BYTES),
            is_dirty: false,
            immutable: Arc::default(),
            is_flushed: true,
        }
    }

    pub(super) fn header(&self) -> Option<&[u8]> {
        self.header.as_deref()
    }

    /// The value of `key`: `None` when only the engine knows, `Some(None)` when the record is
    /// deleted.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let value = self.active.get(key).or_else(|| self.immutable.get(key))?;
        Some(value.as_deref())
    }

    pub(super) fn insert(&mut self, (key, value): Change) {
        let bytes = |value: &Option<Vec<u8>>| value.as_ref().map_or(0, Vec::len);
        let key_bytes = CHANGE_OVERHEAD_BYTES + key.len();
        self.active_bytes += bytes(&value);
        match self.active.insert(key, value) {
            Some(replaced) => self.active_bytes -= bytes(&replaced),
            None => self.active_bytes += key_bytes,
        }
        self.is_dirty = true;
    }

    pub(super) fn set_header(&mut self, header: &[u8]) {
        let to = self.header.get_or_insert_default();
        to.clear();
        to.extend_from_slice(header);
        self.is_dirty = true;
    }

    /// Approximate size of the active memtable.
    pub(super) fn active_bytes(&self) -> usize {
        self.active_bytes
    }

    pub(super) fn is_flush_due(&self) -> bool {
        self.active_bytes >= self.flush_bytes
    }

    /// Whether a flush is in progress or has failed.
    pub(super) fn is_flushing(&self) -> bool {
        !self.is_flushed
    }

    /// Makes the active memtable immutable and returns what to write; `None` without new commits.
    /// Must not be called while [`is_flushing`](Self::is_flushing).
    pub(super) fn begin_flush(&mut self) -> Option<Flush> {
        debug_assert!(self.is_flushed, "two flushes at once");
        let header = self.header.clone().filter(|_| self.is_dirty)?;
        // The next memtable will probably grow as large.
        let next = Memtable::with_capacity_and_hasher(self.active.len(), RandomState::default());
        let full = Arc::new(std::mem::replace(&mut self.active, next));
        let previous = std::mem::replace(&mut self.immutable, full);
        self.active_bytes = 0;
        self.flush_bytes = rand::random_range(FLUSH_BYTES);
        self.is_dirty = false;
        self.is_flushed = false;
        Some(Flush { changes: self.immutable.clone(), header, _previous: previous })
    }

    pub(super) fn end_flush(&mut self) {
        self.is_flushed = true;
    }
}
