//! The prekey ids that a device has used, as ranges. A device counts its ids up, so a few ranges
//! hold all of them.

use oncekey_types::{OneTimePreKeyId, PreKeyKind, limits::ID_RANGES_MAX};
use serde::{Deserialize, Serialize};

/// The set of used ids for one kind of prekey. To stay small, it may come to include ids that were
/// never used, but it never forgets a used id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct UsedIds {
    pub(crate) kind: PreKeyKind,
    /// The position of the oldest key with one of these ids, among all keys that the user has
    /// uploaded. Hashes are dropped oldest first, so it tells whether we still have the hash of
    /// every key with one of these ids. It is `None` after a restore, because the backup lacks the
    /// hashes of keys that were uploaded later.
    pub(crate) first_key: Option<u64>,
    /// Inclusive ranges of ids in ascending order, which neither overlap nor touch.
    ranges: Vec<(u32, u32)>,
}

impl UsedIds {
    pub(crate) fn new(kind: PreKeyKind, first_key: u64) -> Self {
        Self { kind, first_key: Some(first_key), ranges: Vec::new() }
    }

    pub(crate) fn contains(&self, OneTimePreKeyId(id): OneTimePreKeyId) -> bool {
        self.ranges.iter().any(|&(first, last)| (first..=last).contains(&id))
    }

    pub(crate) fn highest(&self) -> Option<OneTimePreKeyId> {
        self.ranges.last().map(|&(_, last)| OneTimePreKeyId(last))
    }

    /// The lowest id at or above `from` that is followed by `room` unused ids.
    pub(crate) fn before_gap(&self, from: OneTimePreKeyId, room: u32) -> OneTimePreKeyId {
        let pass = |at: u32, &(first, last): &(u32, u32)| {
            if first <= at.saturating_add(room) { at.max(last) } else { at }
        };
        OneTimePreKeyId(self.ranges.iter().fold(from.0, pass))
    }

    pub(crate) fn insert(&mut self, ids: impl IntoIterator<Item = OneTimePreKeyId>) {
        self.ranges.extend(ids.into_iter().map(|id| (id.0, id.0)));
        self.join_ranges();
    }

    /// Adds the ids of `other`, which has the same kind.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.first_key = self.first_key.min(other.first_key);
        self.ranges.extend(&other.ranges);
        self.join_ranges();
    }

    /// Joins the ranges that touch. If too many are left, it also joins those with the smallest
    /// gaps between them.
    fn join_ranges(&mut self) {
        self.ranges.sort_unstable();
        self.ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });

        while self.ranges.len() > ID_RANGES_MAX {
            let gap = |index: &usize| self.ranges[*index].0 - self.ranges[index - 1].1;
            let Some(index) = (1..self.ranges.len()).min_by_key(gap) else { return };
            self.ranges[index - 1].1 = self.ranges.remove(index).1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn prop_no_id_is_lost_and_none_is_added_while_the_ranges_suffice(
            uploads in vec(vec(prop_oneof![0..300u32, any::<u32>(), u32::MAX - 3..], 0..40), 0..6),
        ) {
            let mut used = UsedIds::new(PreKeyKind::X25519, 0);
            let mut all = BTreeSet::new();
            for upload in uploads {
                used.insert(upload.iter().copied().map(OneTimePreKeyId));
                all.extend(upload);
            }
            prop_assert!(all.iter().all(|id| used.contains(OneTimePreKeyId(*id))));
            prop_assert!(used.ranges.len() <= ID_RANGES_MAX);
            let mut contained = used.ranges.iter().flat_map(|&(first, last)| first..=last);
            prop_assert!(all.len() > ID_RANGES_MAX || contained.all(|id| all.contains(&id)));
            let at = used.before_gap(OneTimePreKeyId(0), 10).0;
            prop_assert!((1..=10).all(|step| !used.contains(OneTimePreKeyId(at + step))));
        }
    }
}
