//! The log as its callers see it, including what is not written yet. Unwritten payloads are always
//! in memory; recently written ones are cached.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use oncekey_types::ShardId;

use super::group::GroupState;
use super::record::Record;
use super::segment::Checkpoint;

/// Approximate memory of a payload besides its bytes.
const CACHE_OVERHEAD_BYTES: usize = 96;

/// Identifies an append. An index alone does not identify an entry, because after a truncation
/// another append can use the same index. The ticket keeps the cache from evicting the new,
/// unwritten payload in place of the old one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Ticket(u64);

pub(super) struct Index {
    groups: BTreeMap<ShardId, Group>,
    cache: Cache,
    next_ticket: u64,
}

#[derive(Default)]
struct Group {
    state: GroupState,
    payloads: BTreeMap<u64, (Ticket, Bytes)>,
}

impl Index {
    pub(super) fn new(recovered: Checkpoint, cache_bytes: usize) -> Self {
        let group = |(id, state)| (id, Group { state, payloads: BTreeMap::new() });
        let cache = Cache { limit_bytes: cache_bytes, ..Cache::default() };
        Self { groups: recovered.into_iter().map(group).collect(), cache, next_ticket: 0 }
    }

    pub(super) fn entries(&self, group: ShardId) -> Range<u64> {
        self.groups.get(&group).map_or(0..0, |group| group.state.entries.clone())
    }

    pub(super) fn entry_count(&self) -> u64 {
        self.groups.values().map(|group| group.state.entry_count()).sum()
    }

    /// Size of the payloads in memory, including unwritten ones.
    pub(super) fn cached_bytes(&self) -> usize {
        self.cache.held_bytes
    }

    /// Adds unwritten entries.
    pub(super) fn append(
        &mut self,
        id: ShardId,
        first: u64,
        payloads: &[Bytes],
    ) -> Result<Ticket, &'static str> {
        let group = self.groups.entry(id).or_default();
        group.state.append(first, payloads.len() as u64)?;

        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        for (index, payload) in (first..).zip(payloads) {
            self.cache.held_bytes += payload.len();
            group.payloads.insert(index, (ticket, payload.clone()));
        }
        Ok(ticket)
    }

    /// Notes that an entry is written, so that its payload may be evicted.
    pub(super) fn written(&mut self, id: ShardId, index: u64, ticket: Ticket) {
        let bytes = self.payload(id, index).map_or(0, Bytes::len);
        self.cache.insert(CachedPayload { group: id, index, ticket, bytes });

        while let Some(oldest) = self.cache.evict() {
            if let Some(group) = self.groups.get_mut(&oldest.group)
                && let Some((ticket, payload)) = group.payloads.get(&oldest.index)
                && *ticket == oldest.ticket
            {
                self.cache.held_bytes -= payload.len();
                group.payloads.remove(&oldest.index);
            }
        }
    }

    /// Applies a record that is not an entry.
    pub(super) fn apply(&mut self, id: ShardId, record: &Record) {
        let group = self.groups.entry(id).or_default();
        // Only entries can be refused.
        let _ = group.state.apply(record);
        self.cache.held_bytes -= group.trim();
    }

    /// The payload of an entry, if it is in memory.
    pub(super) fn payload(&self, id: ShardId, index: u64) -> Option<&Bytes> {
        self.groups.get(&id)?.payloads.get(&index).map(|(_, payload)| payload)
    }
}

impl Group {
    /// Removes the payloads of deleted entries, and returns their size.
    fn trim(&mut self) -> usize {
        let Range { start, end } = self.state.entries;
        let after = self.payloads.split_off(&end);
        let kept = self.payloads.split_off(&start);
        let before = std::mem::replace(&mut self.payloads, kept);
        before.values().chain(after.values()).map(|(_, payload)| payload.len()).sum()
    }
}

/// The eviction order of the written payloads, oldest first. The payloads of deleted entries count
/// towards the limit until it is their turn to be evicted.
#[derive(Default)]
struct Cache {
    limit_bytes: usize,
    /// The size of all payloads in memory, written or not.
    held_bytes: usize,
    written: VecDeque<CachedPayload>,
    written_bytes: usize,
}

struct CachedPayload {
    group: ShardId,
    index: u64,
    ticket: Ticket,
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

    fn payloads(count: usize) -> Vec<Bytes> {
        vec![Bytes::from_static(&[7; 10]); count]
    }

    fn purge(upto: u64) -> Record {
        Record::Purge { upto, marker: Bytes::new() }
    }

    #[test]
    fn written_payloads_are_cached_up_to_the_limit() {
        let mut index = Index::new(Checkpoint::new(), 2 * (10 + CACHE_OVERHEAD_BYTES));
        let ticket = index.append(GROUP, 5, &payloads(4)).unwrap();
        assert_eq!(index.cached_bytes(), 40, "unwritten payloads stay in memory");
        for entry in 5..9 {
            index.written(GROUP, entry, ticket);
        }
        assert_eq!(index.cached_bytes(), 20);
        assert!(index.payload(GROUP, 6).is_none());
        assert!(index.payload(GROUP, 7).is_some());
    }

    #[test]
    fn a_late_write_of_a_truncated_entry_does_not_change_its_successor() {
        let mut index = Index::new(Checkpoint::new(), 0);
        let old = index.append(GROUP, 0, &payloads(1)).unwrap();
        index.apply(GROUP, &Record::Truncate { from: 0 });
        let new = index.append(GROUP, 0, &payloads(1)).unwrap();
        index.written(GROUP, 0, old);
        assert!(index.payload(GROUP, 0).is_some());
        index.written(GROUP, 0, new);
        assert!(index.payload(GROUP, 0).is_none());
    }

    #[test]
    fn purged_and_truncated_payloads_leave_the_memory() {
        let mut index = Index::new(Checkpoint::new(), 1 << 20);
        index.append(GROUP, 0, &payloads(10)).unwrap();
        index.apply(GROUP, &Record::Truncate { from: 8 });
        index.apply(GROUP, &purge(2));
        assert_eq!(index.cached_bytes(), 50);
        assert_eq!(index.entries(GROUP), 3..8);
        assert!(index.payload(GROUP, 2).is_none() && index.payload(GROUP, 8).is_none());
        index.apply(GROUP, &purge(20));
        assert_eq!(index.cached_bytes(), 0);
        assert_eq!(index.entries(GROUP), 21..21);
    }
}
