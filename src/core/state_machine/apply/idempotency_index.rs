//! An in-memory index from the *tag* of a fetch, a hash of its caller and idempotency key, to the
//! idempotency record that contains the fetch.
//!
//! Every fetch must find out whether it is a retry. The index answers that without a read from the
//! state. To stay small, it stores only some bits of each tag's hash, so it can return false
//! positives, which the caller rules out by reading the record. It never misses a tag.
//!
//! The index is a queue of fixed-size hash tables, called parts. Tags are never deleted one by one:
//! a whole part is dropped once all of its records have left the idempotency queue.

use std::collections::VecDeque;

use ahash::RandomState;

use super::overlay::Overlay;
use crate::{
    ApplyFault,
    digest::IdempotencyTag,
    record::{
        Key as _, Kind,
        idempotency::{IdempotencyQueue, IdempotencyRecord, IdempotencyRecordKey},
        meta::MetaKey,
        missing,
    },
    state::StateScan,
};

/// The minimum and maximum capacity of a part of the index, in tags. A lookup costs a cache miss
/// for each part.
const PART_MIN: usize = 1 << 17;
const PART_MAX: usize = (1 << 22) - 1;
/// How many records one range read returns while the index is built.
pub(super) const SCAN_RECORDS: usize = 64;

/// Finds out which idempotency records may contain a fetch, without reading the state. A node keeps
/// the index from one entry to the next.
///
/// It takes about 6 to 18 bytes for each fetch that can be retried, and at least 768 KiB unless it
/// is empty. It is never persisted and has no influence on outcomes. A node rebuilds it from the
/// records at startup.
#[derive(Debug, Default)]
pub struct IdempotencyIndex {
    /// The idempotency queue as the last batch has left it, to detect a stale index.
    queue: IdempotencyQueue,
    /// The hash tables, oldest first. New tags go into the last one.
    parts: VecDeque<Part>,
    /// The hasher has a random seed, so that callers cannot choose tags that collide.
    hasher: RandomState,
}

/// A hash table with linear probing.
#[derive(Debug)]
struct Part {
    /// The high bits of a slot are a fingerprint of the tag's hash. The low bits are the number of
    /// the tag's record, counted from `first_record` and starting at one. An empty slot is zero.
    slots: Vec<u32>,
    /// Selects the low bits of a slot, which hold the record number.
    record_mask: u32,
    len: usize,
    capacity: usize,
    first_record: u64,
    last_record: u64,
}

impl IdempotencyIndex {
    /// Builds the index by scanning the idempotency records. Takes about a second for seven million
    /// fetches.
    ///
    /// # Errors
    ///
    /// Returns an [`ApplyFault`] if a record cannot be read, is corrupt or is missing.
    pub fn of(state: &impl StateScan) -> Result<Self, ApplyFault> {
        let queue = Overlay::new(state, 0).read(&MetaKey)?.unwrap_or_default().idempotency_queue;
        let mut index = Self { queue, ..Self::default() };

        let key = |number| IdempotencyRecordKey(number).to_bytes();
        let mut page = VecDeque::new();
        for number in queue.head..queue.tail {
            if page.is_empty() {
                page = state.range(&key(number), &key(queue.tail), SCAN_RECORDS)?.into();
            }

            // The records are numbered without gaps, so any other key means that one is missing.
            let next = page.pop_front().filter(|(found, _)| *found == key(number));
            let (_, record) = next.ok_or_else(|| missing(Kind::Idempotency))?;
            for tag in IdempotencyRecord::tags_of(&record)? {
                index.insert(tag, number);
            }
        }

        Ok(index)
    }

    /// Whether this is the index for a state with this `queue`.
    pub(super) fn is_of(&self, queue: IdempotencyQueue) -> bool {
        self.queue == queue
    }

    /// The numbers of the records that may have `tag`, newest first.
    pub(super) fn find(&self, tag: IdempotencyTag) -> Vec<u64> {
        let hash = self.hasher.hash_one(tag.0);
        let found = self.parts.iter().flat_map(|part| part.find(hash));

        let mut found: Vec<_> = found.filter(|number| *number >= self.queue.head).collect();
        found.sort_unstable_by(|a, b| b.cmp(a));
        found.dedup();
        found
    }

    /// Adds a tag of the record `number`, which is the last one of the queue.
    pub(super) fn insert(&mut self, tag: IdempotencyTag, number: u64) {
        let hash = self.hasher.hash_one(tag.0);

        // A new part holds as many tags as all existing parts together, which keeps the parts few.
        if self.parts.back().is_none_or(|part| !part.has_room_for(number)) {
            let others = self.parts.iter().map(|part| part.len).sum::<usize>();
            self.parts.push_back(Part::new(others.clamp(PART_MIN, PART_MAX), number));
        }

        if let Some(part) = self.parts.back_mut() {
            part.insert(hash, number);
        }
    }

    /// Takes note of the `queue` at the end of a batch, and drops the parts whose records have all
    /// been deleted.
    pub(super) fn end(&mut self, queue: IdempotencyQueue) {
        self.queue = queue;
        while self.parts.front().is_some_and(|part| part.last_record < queue.head) {
            self.parts.pop_front();
        }
    }
}

impl Part {
    fn new(capacity: usize, first_record: u64) -> Self {
        let slots = vec![0; capacity + capacity / 2];
        let record_mask =
            u32::try_from(capacity).map_or(u32::MAX, |most| u32::MAX >> most.leading_zeros());
        Self { slots, record_mask, len: 0, capacity, first_record, last_record: first_record }
    }

    /// Whether a tag of the record `number` fits. A record without fetches takes a number but adds
    /// no tag, so a part can run out of bits for record numbers before it runs out of slots.
    fn has_room_for(&self, number: u64) -> bool {
        self.len < self.capacity && number - self.first_record < u64::from(self.record_mask)
    }

    /// Returns the record numbers in the slots whose fingerprint matches `hash`.
    fn find(&self, hash: u64) -> impl Iterator<Item = u64> {
        let (start, bits) = self.first_slot(hash);
        let slots = self.slots[start..].iter().chain(&self.slots[..start]);
        let used = slots.take_while(|slot| **slot != 0);
        let same = used.filter(move |slot| **slot & !self.record_mask == bits);
        same.map(|slot| self.first_record + u64::from(slot & self.record_mask) - 1)
    }

    fn insert(&mut self, hash: u64, number: u64) {
        let (mut slot, bits) = self.first_slot(hash);
        while self.slots[slot] != 0 {
            slot = (slot + 1) % self.slots.len();
        }

        let record = u32::try_from(number - self.first_record + 1).unwrap_or(self.record_mask);
        self.slots[slot] = bits | record;
        self.len += 1;
        self.last_record = number;
    }

    /// Splits a hash into the slot at which probing starts and the fingerprint to store.
    fn first_slot(&self, hash: u64) -> (usize, u32) {
        let [a, b, c, d, rest @ ..] = hash.to_be_bytes();
        let start = u32::from_be_bytes([a, b, c, d]) as usize % self.slots.len();
        (start, u32::from_be_bytes(rest) & !self.record_mask)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn tag(number: u64) -> IdempotencyTag {
        IdempotencyTag(u128::from(number).to_be_bytes())
    }

    fn expire_before(index: &mut IdempotencyIndex, head: u64) {
        index.end(IdempotencyQueue { head, ..index.queue });
    }

    #[test]
    fn a_full_part_is_followed_by_another_and_is_kept_until_its_last_record_expires() {
        // A part ends in the middle of a record.
        const TAGS_PER_RECORD: u64 = 1000;
        let tags = 2 * PART_MIN as u64 + 1;
        let mut index = IdempotencyIndex::default();
        for number in 0..tags {
            index.insert(tag(number), number / TAGS_PER_RECORD);
        }
        assert_eq!(index.parts.len(), 3);

        let shared_record = PART_MIN as u64 / TAGS_PER_RECORD;
        expire_before(&mut index, shared_record);
        for number in shared_record * TAGS_PER_RECORD..tags {
            assert!(index.find(tag(number)).contains(&(number / TAGS_PER_RECORD)), "{number}");
        }

        expire_before(&mut index, shared_record + 1);
        assert_eq!(index.parts.len(), 2);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Records without fetches leave gaps, so that a part runs out of record numbers. The
        /// smallest part has `2 * PART_MIN - 1` of them.
        #[test]
        fn prop_a_tag_is_found_until_its_record_expires(
            steps in vec((prop_oneof![0..3usize, 2 * PART_MIN - 3..=2 * PART_MIN], 0..8usize), 1..20),
        ) {
            let mut index = IdempotencyIndex::default();
            let mut records = VecDeque::new();
            let mut number = 0;
            for (serial, (gap, kept)) in (0..).zip(steps) {
                number += gap as u64;
                index.insert(tag(serial), number);
                records.push_back((tag(serial), number));

                records.drain(..records.len().saturating_sub(kept + 1));
                expire_before(&mut index, records[0].1);
                for (tag, number) in &records {
                    prop_assert!(index.find(*tag).contains(number));
                }
            }
        }
    }
}
