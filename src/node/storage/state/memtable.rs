//! The memtables of a shard: commits that are not in the engine yet.
//!
//! Many commits change the same few records, and only the last version of each is flushed. That
//! saves most of the engine's work. A crash loses the memtables, and their changes are then applied
//! again from the Raft log.

use std::ops::Range;
use std::sync::Arc;

use ahash::RandomState;
use hashbrown::{HashTable, hash_table::Entry};

use super::Change;
use crate::threshold::Threshold;

/// Size at which commits wait for a flush, divided equally among the open shards. The membership
/// group counts as one, so a single data shard gets half.
static WRITE_STALL_BYTES: Threshold =
    Threshold::new("memtable bytes", 64 << 20).lowered_to(32 << 10);
/// The thresholds are divided by at most this number, however many shards are open.
const DIVISOR_MAX: usize = 10;

/// Writes and deletes that are not flushed yet.
///
/// Keys and values are copied into one arena. Allocating each one separately would fragment the
/// heap and slow down the allocator.
#[derive(Default)]
pub(super) struct Memtable {
    arena: Vec<u8>,
    slots: HashTable<Slot>,
    hasher: RandomState,
}

/// A part of the arena: a key, followed by room for its value.
struct Slot {
    key: Range<usize>,
    /// `None` for a deleted key.
    value_len: Option<usize>,
    value_capacity: usize,
}

impl Slot {
    fn append(arena: &mut Vec<u8>, key: &[u8], value_capacity: usize) -> Self {
        let start = arena.len();
        arena.extend_from_slice(key);
        let key = start..arena.len();
        arena.resize(key.end + value_capacity, 0);
        Self { key, value_len: None, value_capacity }
    }

    fn key<'a>(&self, arena: &'a [u8]) -> &'a [u8] {
        &arena[self.key.clone()]
    }

    fn value<'a>(&self, arena: &'a [u8]) -> Option<&'a [u8]> {
        self.value_len.map(|len| &arena[self.key.end..][..len])
    }
}

impl Memtable {
    /// An empty memtable with room for as many keys as `other` and twice its bytes.
    fn with_capacity_of(other: &Self) -> Self {
        Self {
            arena: Vec::with_capacity(2 * other.arena.len()),
            slots: HashTable::with_capacity(other.slots.len()),
            hasher: RandomState::new(),
        }
    }

    /// `Some(None)` for a deleted key.
    fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let slot = self.slots.find(self.hasher.hash_one(key), |slot| slot.key(&self.arena) == key);
        slot.map(|slot| slot.value(&self.arena))
    }

    fn insert(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Self { arena, slots, hasher } = self;
        let bytes = value.unwrap_or_default();

        let hash = |slot: &Slot| hasher.hash_one(slot.key(arena));
        let slot = match slots.entry(hasher.hash_one(key), |slot| slot.key(arena) == key, hash) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Slot::append(arena, key, bytes.len())).into_mut(),
        };
        if slot.value_capacity < bytes.len() {
            // The value needs a new slot. A value that has grown will probably grow again, so leave
            // room.
            *slot = Slot::append(arena, key, bytes.len() + bytes.len() / 2);
        }

        arena[slot.key.end..][..bytes.len()].copy_from_slice(bytes);
        slot.value_len = value.map(<[u8]>::len);
    }

    /// The keys and their values, in no order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.slots.iter().map(|slot| (slot.key(&self.arena), slot.value(&self.arena)))
    }

    /// The approximate memory that it takes, in bytes.
    fn bytes(&self) -> usize {
        self.arena.len() + self.slots.len() * size_of::<Slot>()
    }
}

/// The changes that a flush writes to the engine, with the header of the last commit.
pub(super) struct Flush {
    pub(super) changes: Arc<Memtable>,
    pub(super) header: Vec<u8>,
}

/// The active and the immutable memtable of a shard, and its header.
pub(super) struct Memtables {
    header: Option<Vec<u8>>,
    /// Receives commits.
    active: Memtable,
    flush_bytes: usize,
    /// Whether there were commits since the last flush.
    is_dirty: bool,
    /// The memtable that is being flushed. It stays here if that flush fails.
    immutable: Option<Arc<Memtable>>,
}

impl Memtables {
    /// Empty memtables; `header` is the one in the engine.
    pub(super) fn new(header: Option<Vec<u8>>) -> Self {
        Self {
            header,
            active: Memtable::default(),
            flush_bytes: draw_flush_bytes(),
            is_dirty: false,
            immutable: None,
        }
    }

    pub(super) fn header(&self) -> Option<&[u8]> {
        self.header.as_deref()
    }

    /// The value of `key`: `None` when only the engine knows, `Some(None)` when the record is
    /// deleted.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.active.get(key).or_else(|| self.immutable.as_ref()?.get(key))
    }

    pub(super) fn commit(&mut self, changes: &[Change], header: &[u8]) {
        for (key, value) in changes {
            self.active.insert(key, value.as_deref());
        }

        header.clone_into(self.header.get_or_insert_default());
        self.is_dirty = true;
    }

    pub(super) fn is_flush_due(&self, open_shards: usize) -> bool {
        self.active.bytes() * open_shards.min(DIVISOR_MAX) >= self.flush_bytes
    }

    /// Whether commits must wait for a flush.
    pub(super) fn is_full(&self, open_shards: usize) -> bool {
        self.active.bytes() * open_shards.min(DIVISOR_MAX) >= WRITE_STALL_BYTES.get()
    }

    /// Makes the active memtable immutable and returns what to write; `None` without new commits.
    /// Must not be called before the last flush has ended.
    pub(super) fn begin_flush(&mut self) -> Option<Flush> {
        debug_assert!(self.immutable.is_none(), "two flushes at once");
        if !self.is_dirty {
            return None;
        }

        let header = self.header.clone()?;
        let next = Memtable::with_capacity_of(&self.active);
        let changes = Arc::new(std::mem::replace(&mut self.active, next));
        self.immutable = Some(changes.clone());
        self.flush_bytes = draw_flush_bytes();
        self.is_dirty = false;
        Some(Flush { changes, header })
    }

    pub(super) fn end_flush(&mut self) {
        self.immutable = None;
    }
}

/// The size at which a flush is due, to be divided like [`WRITE_STALL_BYTES`].
///
/// It is random, so that the replicas of a shard do not all flush at the same entry. While one
/// replica's disk is busy with a flush, the other replicas still form a quorum.
fn draw_flush_bytes() -> usize {
    let stall_bytes = WRITE_STALL_BYTES.get();
    rand::random_range(stall_bytes / 2..stall_bytes / 4 * 3)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn prop_values_grow_and_shrink_without_changing_others(
            changes in vec((vec(0u8..3, 0..3), option::of(vec(any::<u8>(), 0..20))), 1..100),
        ) {
            let mut memtable = Memtable::default();
            let mut map = BTreeMap::new();
            for (key, value) in &changes {
                prop_assert_eq!(memtable.get(key), map.insert(&key[..], value.as_deref()));
                memtable.insert(key, value.as_deref());
            }
            let mut all: Vec<_> = memtable.iter().collect();
            all.sort_unstable();
            prop_assert_eq!(all, Vec::from_iter(map));
        }
    }
}
