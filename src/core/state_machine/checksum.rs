//! A checksum of all records of a shard that is kept up to date with each entry (ADR 24).
//!
//! It is the sum of the hashes of the records, so a change subtracts the hash of the old value and
//! adds that of the new one (Bellare and Micciancio, *A New Paradigm for Collision-free Hashing:
//! Incrementality at Reduced Cost*, 1997). That gives two independent checks:
//!
//! - Replicas that have applied the same entries have the same checksum. If one has read a wrong
//!   record or computed a wrong change, its checksum differs from that entry on.
//! - The records of a replica add up to its checksum. So a [`VerifiedScan`] finds a record that has
//!   changed, vanished or come back on disk, without asking another replica.
//!
//! The hash is XXH3. It detects accidents, and is no defence against somebody who can write a
//! node's files.

use oncekey_types::HashRange;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    ApplyFault,
    record::{
        Kind,
        backup::BACKUP_KINDS,
        scan::{self, Scan},
    },
    state::{Changes, ReadFault, Record, StateRead, StateScan},
};

/// The checksum of a shard's records. The default is that of an empty state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Checksum {
    /// The checksum leaves out users with lower hashes. A split has *released* them, which means
    /// that this shard no longer serves them, and the replicas delete their records at different
    /// times.
    users_from: u64,
    /// The records that belong in a backup have a sum of their own, so that a backup need not read
    /// the prekeys.
    backup_records: u64,
    other_records: u64,
    /// The sum of the records that splits have released, each at the time of its release. These
    /// records are deleted later, so no scan can verify this sum, but replicas still compare it.
    released_records: u64,
}

impl Checksum {
    /// Computes the checksum by reading all of `state`, for tests and tools. A node
    /// [updates](Self::update) its checksum instead.
    ///
    /// # Errors
    ///
    /// Returns an [`ApplyFault`] if the state cannot be read or its meta record is corrupt.
    pub fn of(state: &impl StateScan) -> Result<Self, ApplyFault> {
        let users_from = crate::query::meta(state)?.ownership.owned.start;
        let mut checksum = Self { users_from, ..Self::default() };

        let mut records = scan_from(users_from, &Kind::ALL);
        while let Some((key, value)) = records.next(state)? {
            checksum.add(&key, hash(&key, &value));
        }
        Ok(checksum)
    }

    /// Returns the lowest user hash that the checksum covers.
    pub fn users_from(self) -> u64 {
        self.users_from
    }

    /// Updates the checksum for `changes`. Call it before committing them, because it reads the old
    /// values from `state`.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadFault`] if the state cannot be read. The checksum must then be discarded.
    pub fn update(&mut self, state: &impl StateRead, changes: &Changes) -> Result<(), ReadFault> {
        for (key, value) in &changes.0 {
            let old = state.get_with(key, |old| hash(key, old))?.unwrap_or(0);
            let new = value.as_ref().map_or(0, |new| hash(key, new));
            self.add(key, new.wrapping_sub(old));
        }
        Ok(())
    }

    /// Leaves out the users below the hash `end`, because a split releases them.
    ///
    /// It moves their records, as they are in `state`, to a sum of their own. So replicas whose
    /// checksums agree afterwards also agree on what the split is about to copy.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadFault`] if the state cannot be read. The checksum must then be discarded.
    pub fn release(&mut self, state: &impl StateScan, end: u64) -> Result<(), ReadFault> {
        let mut records = Scan::of(scan::keys_of_users(HashRange { start: self.users_from, end }));
        while let Some((key, value)) = records.next(state)? {
            let released = hash(&key, &value);
            self.add(&key, released.wrapping_neg());
            self.released_records = self.released_records.wrapping_add(released);
        }

        self.users_from = end;
        Ok(())
    }

    /// Adds `summand` to the sum that covers the record under `key`, unless its user is released.
    fn add(&mut self, key: &[u8], summand: u64) {
        if scan::hash_in(key).is_some_and(|user| u64::from(user.0) < self.users_from) {
            return;
        }

        let is_in_backup = Kind::of(key).is_some_and(|kind| BACKUP_KINDS.contains(&kind));
        let sum = if is_in_backup { &mut self.backup_records } else { &mut self.other_records };
        *sum = sum.wrapping_add(summand);
    }
}

fn hash(key: &[u8], value: &[u8]) -> u64 {
    let hashes = [xxh3_64(key), xxh3_64(value)].map(u64::to_le_bytes);
    xxh3_64(hashes.as_flattened())
}

fn scan_from(users_from: u64, kinds: &[Kind]) -> Scan {
    let users = HashRange { start: users_from, ..HashRange::ALL };
    Scan::of(kinds.iter().map(|kind| scan::keys(*kind, users)))
}

/// Reads records in the order of their keys, and fails at the end unless they add up to the
/// expected [`Checksum`].
#[derive(Debug)]
pub struct VerifiedScan {
    scan: Scan,
    found: Checksum,
    expected: Checksum,
}

impl VerifiedScan {
    /// Scans all records that `expected` covers.
    pub fn new(expected: Checksum) -> Self {
        Self::of_snapshot(expected, expected.users_from)
    }

    /// Like [`new`](Self::new), and includes the released users from the hash `users_from` on.
    pub(crate) fn of_snapshot(expected: Checksum, users_from: u64) -> Self {
        Self::of(&Kind::ALL, expected, users_from)
    }

    /// Like [`of_snapshot`](Self::of_snapshot), for the kinds of records in a backup.
    pub(crate) fn of_backup(expected: Checksum, users_from: u64) -> Self {
        Self::of(&BACKUP_KINDS, Checksum { other_records: 0, ..expected }, users_from)
    }

    fn of(kinds: &[Kind], expected: Checksum, users_from: u64) -> Self {
        let scan = scan_from(users_from.min(expected.users_from), kinds);
        let found = Checksum { backup_records: 0, other_records: 0, ..expected };
        Self { scan, found, expected }
    }

    /// Returns the next record, or `None` after the last. Every call must pass the same, unchanged
    /// `state`.
    ///
    /// # Errors
    ///
    /// Returns [`ApplyFault::ChecksumMismatch`] at the end if the records do not add up to the
    /// checksum, and [`ApplyFault::Read`] if the state cannot be read.
    pub fn next(&mut self, state: &impl StateScan) -> Result<Option<Record>, ApplyFault> {
        let record = self.scan.next(state)?;
        match &record {
            Some((key, value)) => self.found.add(key, hash(key, value)),
            None if self.found != self.expected => return Err(ApplyFault::ChecksumMismatch),
            None => {}
        }
        Ok(record)
    }

    /// Reads the remaining records, only to verify the checksum.
    ///
    /// # Errors
    ///
    /// Fails like [`next`](Self::next).
    pub fn finish(mut self, state: &impl StateScan) -> Result<(), ApplyFault> {
        while self.next(state)?.is_some() {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection, option, prelude::*, sample::select};

    use super::*;
    use crate::state::MemoryState;

    /// Changes to the records of eight users.
    fn changes() -> impl Strategy<Value = Changes> {
        let kinds = vec![Kind::Account, Kind::PreKeyChunk, Kind::Idempotency];
        let key = (select(kinds), 0..8u8).prop_map(|(kind, user)| vec![kind as u8, 0, 0, 0, user]);
        let value = option::of(collection::vec(0..2u8, 0..3));
        let changes = collection::btree_map(key, value, 0..6);
        changes.prop_map(|changes| Changes(changes.into_iter().collect()))
    }

    #[test]
    fn replicas_still_differ_after_they_have_released_the_record_in_which_they_differ() {
        let after_release = |value| {
            let state =
                MemoryState::from_iter([(vec![Kind::Account as u8, 0, 0, 0, 0], vec![value])]);
            let mut checksum = Checksum::of(&state).unwrap();
            checksum.release(&state, 1).unwrap();
            checksum
        };
        assert_ne!(after_release(1), after_release(2));
    }

    proptest! {
        #[test]
        fn prop_a_scan_fails_exactly_if_covered_records_have_changed_without_the_checksum(
            entries in collection::vec((changes(), 0..2u64), 0..8),
            damage in changes(),
        ) {
            let mut state = MemoryState::default();
            let mut checksum = Checksum::default();
            for (changes, released) in entries {
                checksum.release(&state, checksum.users_from + released).unwrap();
                checksum.update(&state, &changes).unwrap();
                state.commit(changes);
                VerifiedScan::new(checksum).finish(&state).unwrap();
            }
            let damaged: Vec<_> = damage.0.iter().filter_map(|(key, value)| {
                let kind = Kind::of(key).filter(|_| state.get(key).unwrap() != *value)?;
                (kind == Kind::Idempotency || u64::from(key[4]) >= checksum.users_from).then_some(kind)
            }).collect();
            state.commit(damage);
            let snapshot = VerifiedScan::of_snapshot(checksum, 0).finish(&state);
            prop_assert_eq!(snapshot.is_ok(), damaged.is_empty());
            let backup = VerifiedScan::of_backup(checksum, 0).finish(&state);
            prop_assert_eq!(backup.is_ok(), !damaged.contains(&Kind::Account));
        }
    }
}
