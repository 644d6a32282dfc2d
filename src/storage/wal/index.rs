//! The location of every entry: in memory, in a segment, or both. Unwritten payloads are always in
//! memory; recently written ones are cached.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use oncekey_types::ShardId;

use super::group::GroupState;
use super::record::Record;
use super::segment::Checkpoint;

/// Approximate memory of a payload besides its bytes.
const CACHE_OVERHEAD_BYTES: usize = 96;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Location {
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

/// Identifies an appended entry. After a truncation another entry can have the same index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Ticket(u64);

impl Ticket {
    /// The ticket of the entry `count` positions later in the same append.
    pub(super) fn after(self, count: u64) -> Self {
        Self(self.0 + count)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Slot {
    /// Not written yet.
    Pending(Ticket),
    Written(Location),
}

/// An entry, or its location.
pub(super) enum Found {
    InMemory(Bytes),
    OnDisk(Location),
}

#[derive(Default)]
pub(super) struct Index {
    groups: BTreeMap<ShardId, Group>,
    cache: Cache,
    next_ticket: u64,
}

#[derive(Default)]
struct Group {
    state: GroupState,
    /// During recovery: how many entries at the start of the log a checkpoint mentions, but no segment has supplied
    /// yet.
    unseen: u64,
    /// One slot for each of the other entries.
    slots: VecDeque<Slot>,
    payloads: BTreeMap<u64, Bytes>,
}

impl Index {
    pub(super) fn with_cache(limit_bytes: usize) -> Self {
        Self { cache: Cache { limit_bytes, ..Cache::default() }, ..Self::default() }
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        self.groups.iter().map(|(id, group)| (*id, group.state.clone())).collect()
    }

    pub(super) fn entries(&self, group: ShardId) -> Range<u64> {
        self.groups.get(&group).map_or(0..0, |group| group.state.entries.clone())
    }

    /// Size of the payloads in memory, including unwritten ones.
    pub(super) fn cached_bytes(&self) -> usize {
        self.cache.held_bytes
    }

    /// Inserts a group from a checkpoint. Its entries were not found yet.
    pub(super) fn restore(&mut self, id: ShardId, state: &GroupState) {
        let Range { start, end } = state.entries;
        let unseen = end.saturating_sub(start);
        self.groups.insert(id, Group { state: state.clone(), unseen, ..Group::default() });
    }

    /// Whether any entry of a checkpoint was not found.
    pub(super) fn has_unseen(&self) -> bool {
        self.groups.values().any(|group| group.unseen > 0)
    }

    /// Adds unwritten entries and returns the ticket of the first.
    pub(super) fn append(
        &mut self,
        id: ShardId,
        first: u64,
        payloads: &[Bytes],
    ) -> Result<Ticket, &'static str> {
        let group = self.groups.entry(id).or_default();
        group.state.append(first, payloads.len() as u64)?;
        let ticket = Ticket(self.next_ticket);
        for (index, payload) in (first..).zip(payloads) {
            group.slots.push_back(Slot::Pending(Ticket(self.next_ticket)));
            self.next_ticket += 1;
            self.cache.held_bytes += payload.len();
            group.payloads.insert(index, payload.clone());
        }
        Ok(ticket)
    }

    /// Adds an entry that was read from disk.
    pub(super) fn append_written(
        &mut self,
        id: ShardId,
        index: u64,
        location: Location,
    ) -> Result<(), &'static str> {
        let group = self.groups.entry(id).or_default();
        group.state.append(index, 1)?;
        group.slots.push_back(Slot::Written(location));
        Ok(())
    }

    /// Sets the location of a written entry, if it still exists, and evicts old payloads.
    pub(super) fn written(&mut self, id: ShardId, index: u64, ticket: Ticket, location: Location) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        let Some(slot) = group.slot_mut(index) else {
            return;
        };
        if *slot != Slot::Pending(ticket) {
            return;
        }
        *slot = Slot::Written(location);
        let bytes = group.payloads.get(&index).map_or(0, Bytes::len);
        self.cache.insert(CachedPayload { group: id, index, location, bytes });
        while let Some(oldest) = self.cache.evict() {
            if let Some(group) = self.groups.get_mut(&oldest.group)
                && group
                    .slot_mut(oldest.index)
                    .is_some_and(|slot| *slot == Slot::Written(oldest.location))
                && let Some(payload) = group.payloads.remove(&oldest.index)
            {
                self.cache.held_bytes -= payload.len();
            }
        }
    }

    /// Applies a record that is not an entry.
    pub(super) fn apply(&mut self, id: ShardId, record: &Record) {
        let group = self.groups.entry(id).or_default();
        let before = group.state.entries.clone();
        // Only entries can be refused.
        let _ = group.state.apply(record);
        if group.state.entries == before {
            return;
        }
        let purged = group.state.entries.start.saturating_sub(before.start);
        let unseen = purged.min(group.unseen);
        group.unseen -= unseen;
        let slots = usize::try_from(purged - unseen).unwrap_or(usize::MAX).min(group.slots.len());
        group.slots.drain(..slots);
        self.cache.held_bytes -= group.trim();
    }

    /// The entry at an index.
    pub(super) fn find(&self, id: ShardId, index: u64) -> Option<Found> {
        let group = self.groups.get(&id)?;
        if let Some(payload) = group.payloads.get(&index) {
            return Some(Found::InMemory(payload.clone()));
        }
        match group.slot(index)? {
            Slot::Written(location) => Some(Found::OnDisk(location)),
            Slot::Pending(_) => None,
        }
    }
}

impl Group {
    fn position(&self, index: u64) -> Option<usize> {
        let entry = index.checked_sub(self.state.entries.start)?;
        usize::try_from(entry.checked_sub(self.unseen)?).ok()
    }

    fn slot(&self, index: u64) -> Option<Slot> {
        self.slots.get(self.position(index)?).copied()
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let position = self.position(index)?;
        self.slots.get_mut(position)
    }

    /// Removes the slots and payloads of deleted entries. Returns the size of these payloads.
    fn trim(&mut self) -> usize {
        let Range { start, end } = self.state.entries;
        self.unseen = self.unseen.min(end - start);
        self.slots.truncate(usize::try_from(end - start - self.unseen).unwrap_or(usize::MAX));
        let after = self.payloads.split_off(&end);
        let kept = self.payloads.split_off(&start);
        let before = std::mem::replace(&mut self.payloads, kept);
        before.values().chain(after.values()).map(Bytes::len).sum()
    }
}

/// The written payloads in memory, oldest first. Those of deleted entries count until they are
/// evicted.
#[derive(Default)]
struct Cache {
    limit_bytes: usize,
    held_bytes: usize,
    written: VecDeque<CachedPayload>,
    written_bytes: usize,
}

struct CachedPayload {
    group: ShardId,
    index: u64,
    location: Location,
    bytes: usize,
}

impl Cache {
    fn insert(&mut self, item: CachedPayload) {
        self.written_bytes += item.bytes + CACHE_OVERHEAD_BYTES;
        self.written.push_back(item);
    }

    /// The next payload to evict, if the cache is over its limit.
    fn evict(&mut self) -> Option<CachedPayload> {
        if self.written_bytes <= self.limit_bytes {
            return None;
        }
        let item = self.written.pop_front()?;
        self.written_bytes -= item.bytes + CACHE_OVERHEAD_BYTES;
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: ShardId = ShardId(1);

    fn at(offset: u32) -> Location {
        Location { segment: 1, offset, bytes: 10 }
    }

    fn payloads(count: usize) -> Vec<Bytes> {
        vec![Bytes::from_static(&[7; 10]); count]
    }

    fn purge(upto: u64) -> Record {
        Record::Purge { upto, marker: Bytes::new() }
    }

    #[test]
    fn written_payloads_are_cached_up_to_the_limit() {
        let mut index = Index::with_cache(2 * (10 + CACHE_OVERHEAD_BYTES));
        let first = index.append(GROUP, 5, &payloads(4)).unwrap();
        assert_eq!(index.cached_bytes(), 40, "unwritten payloads stay in memory");
        for n in 0..4u32 {
            index.written(GROUP, 5 + u64::from(n), first.after(u64::from(n)), at(n));
        }
        assert_eq!(index.cached_bytes(), 20);
        assert!(matches!(index.find(GROUP, 6), Some(Found::OnDisk(location)) if location == at(1)));
        assert!(matches!(index.find(GROUP, 7), Some(Found::InMemory(_))));
    }

    #[test]
    fn a_late_write_of_a_truncated_entry_does_not_change_its_successor() {
        let mut index = Index::with_cache(0);
        let old = index.append(GROUP, 0, &payloads(1)).unwrap();
        index.apply(GROUP, &Record::Truncate { from: 0 });
        let new = index.append(GROUP, 0, &payloads(1)).unwrap();
        index.written(GROUP, 0, old, at(100));
        assert!(matches!(index.find(GROUP, 0), Some(Found::InMemory(_))));
        index.written(GROUP, 0, new, at(200));
        assert!(
            matches!(index.find(GROUP, 0), Some(Found::OnDisk(location)) if location == at(200))
        );
    }

    #[test]
    fn purged_and_truncated_payloads_leave_the_memory() {
        let mut index = Index::with_cache(1 << 20);
        index.append(GROUP, 0, &payloads(10)).unwrap();
        index.apply(GROUP, &Record::Truncate { from: 8 });
        index.apply(GROUP, &purge(2));
        assert_eq!(index.cached_bytes(), 50);
        assert_eq!(index.entries(GROUP), 3..8);
        assert!(index.find(GROUP, 2).is_none() && index.find(GROUP, 8).is_none());
        index.apply(GROUP, &purge(20));
        assert_eq!(index.cached_bytes(), 0);
        assert_eq!(index.entries(GROUP), 21..21);
    }

    #[test]
    fn a_checkpoint_that_promises_any_number_of_entries_takes_no_memory_for_them() {
        let mut index = Index::default();
        let state = GroupState { entries: 5..u64::MAX, ..GroupState::default() };
        index.restore(GROUP, &state);
        assert!(index.has_unseen() && index.find(GROUP, 5).is_none());
        index.apply(GROUP, &Record::Truncate { from: 7 });
        index.append_written(GROUP, 7, at(70)).unwrap();
        index.append_written(GROUP, 8, at(80)).unwrap();
        index.apply(GROUP, &purge(5));
        assert!(index.has_unseen() && index.find(GROUP, 6).is_none());
        assert!(matches!(index.find(GROUP, 8), Some(Found::OnDisk(found)) if found == at(80)));
        index.apply(GROUP, &purge(7));
        assert!(!index.has_unseen() && index.find(GROUP, 7).is_none());
        assert!(matches!(index.find(GROUP, 8), Some(Found::OnDisk(found)) if found == at(80)));
    }
}
