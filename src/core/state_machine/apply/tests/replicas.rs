//! Two replicas of a shard that differ in all that replicas may differ in, and must still behave
//! alike.

use oncekey_types::{HashRange, LogIndex};

use super::invariants::{records_in, through_snapshot};
use crate::{
    Applied, BundleMode, IdempotencyIndex, Ownership,
    apply::{Bounds, apply_within},
    command::{Batch, Ingest},
    query::{self, Query, QueryResult},
    snapshot::{Content, Writer, state_digest},
    split::{self, Export},
    state::{Changes, MemoryState, Record},
};

#[derive(Clone, Default)]
pub(super) struct Replicas {
    /// It deletes the records of adopted users at once.
    pub(super) leader: MemoryState,
    /// It never deletes them, builds no bundles, and rebuilds its idempotency index for each batch.
    follower: MemoryState,
}

impl Replicas {
    pub(super) fn of(state: MemoryState) -> Self {
        Self { leader: state.clone(), follower: state }
    }

    pub(super) fn of_new_target(range: HashRange) -> Self {
        let mut state = MemoryState::default();
        state.commit(split::new_target(range));
        Self::of(state)
    }

    pub(super) fn ownership(&self) -> Ownership {
        query::meta(&self.leader).unwrap().ownership
    }

    /// `idempotency_index` is that of the leader.
    pub(super) fn apply(
        &mut self,
        index: LogIndex,
        batch: &Batch,
        bounds: &Bounds,
        idempotency_index: &mut IdempotencyIndex,
    ) -> Applied {
        let kept_from = self.ownership().kept_from;
        let applied =
            apply_within(&self.leader, index, batch, bounds, idempotency_index, BundleMode::Build);
        let rebuilt = &mut IdempotencyIndex::of(&self.follower).unwrap();
        let followed =
            apply_within(&self.follower, index, batch, bounds, rebuilt, BundleMode::SKIP);
        let applied = applied.unwrap();
        let followed = followed.unwrap();
        assert!(applied.changes == followed.changes, "the replicas write different records");
        self.leader.commit(applied.changes.clone());
        self.follower.commit(followed.changes);
        if self.ownership().kept_from > kept_from {
            self.delete_adopted();
        }
        applied
    }

    fn delete_adopted(&mut self) {
        let adopted = split::adopted_keys(self.ownership().kept_from);
        let keys = self.leader.records().map(|(key, _)| key.to_vec());
        let keys = keys.filter(|key| adopted.iter().any(|range| range.contains(key)));
        let deletions = keys.map(|key| (key, None)).collect();
        self.leader.commit(Changes(deletions));
    }

    pub(super) fn answer(&self, query: &Query) -> QueryResult {
        self.read(|state| query::answer(state, query).unwrap())
    }

    pub(super) fn digest(&self) -> [u8; 32] {
        self.read(|state| state_digest(state).unwrap())
    }

    /// All parts of an export; none if nobody is released.
    pub(super) fn export(&self, index: LogIndex, part_bytes: usize) -> Vec<Ingest> {
        self.read(|state| {
            let mut export = Export::of(state, index, part_bytes).unwrap();
            std::iter::from_fn(|| export.as_mut()?.next_part(state).unwrap()).collect()
        })
    }

    pub(super) fn backup(&self, hashes: HashRange) -> Vec<Record> {
        self.read(|state| {
            let checksum = crate::Checksum::of(state).unwrap();
            let records = records_in(state, Writer::backup(hashes, checksum), Content::Backup);
            for checksum in [Some(checksum), None] {
                let packed = Writer::packed_backup(hashes, checksum);
                assert!(records_in(state, packed, Content::Backup) == records);
            }
            records
        })
    }

    pub(super) fn check_snapshot(&self) {
        let copy = through_snapshot(&self.follower);
        assert!(copy == self.leader, "a snapshot lacks records, or has those of adopted users");
    }

    /// Reads from the leader, and checks that the follower says the same if it may have more
    /// records.
    fn read<T: PartialEq>(&self, read: impl Fn(&MemoryState) -> T) -> T {
        let result = read(&self.leader);
        let is_same = self.ownership().kept_from == 0 || result == read(&self.follower);
        assert!(is_same, "deleting the records of adopted users makes a difference");
        result
    }
}
