//! Assigns users to shards: each shard owns a range of the hashes of user ids.

use sha2::{Digest, Sha256};

use crate::{ShardId, UserId, limits};

/// The first four bytes of `SHA-256(user)` as a big-endian number. Users with the same hash are
/// always in the same shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserHash(pub u32);

// Anyone who knows a user's name could recognize the hash in a log.
crate::debug_only!(UserHash {});

impl UserHash {
    pub fn of(user: &UserId) -> Self {
        let [a, b, c, d, ..]: [u8; 32] = Sha256::digest(user.as_bytes()).into();
        Self(u32::from_be_bytes([a, b, c, d]))
    }
}

/// The user hashes in `start..end`. The bounds are `u64` because `end` can be 2^32. The default
/// range is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HashRange {
    pub start: u64,
    pub end: u64,
}

impl HashRange {
    pub const ALL: Self = Self { start: 0, end: 1 << u32::BITS };
    pub const EMPTY: Self = Self { start: 0, end: 0 };

    pub fn contains(self, hash: UserHash) -> bool {
        (self.start..self.end).contains(&hash.0.into())
    }

    /// Whether `other` lies within this range.
    pub fn covers(self, other: Self) -> bool {
        self.start <= other.start && other.end <= self.end
    }

    /// The number of hashes in the range.
    pub fn width(self) -> u64 {
        self.end.saturating_sub(self.start)
    }

    pub fn is_empty(self) -> bool {
        self.width() == 0
    }
}

/// The number of shards is zero or over [`SHARDS_MAX`](limits::SHARDS_MAX).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0} shards are not supported: use 1 to {limit}", limit = limits::SHARDS_MAX)]
pub struct InvalidShardCount(pub u16);

/// The hash ranges of all shards when no split is running. They depend only on the number of
/// shards.
///
/// Shards split in a fixed order, as buckets do in linear hashing (Litwin, VLDB 1980): shard 0,
/// then 0 and 1, then 0 to 3, and so on. Each time, the next id takes over the lower half of the
/// range.
///
/// ```text
/// hashes     0                              2^32
/// 1 shard    |               0               |
/// 2 shards   |       1       |       0       |
/// 3 shards   |       1       |   2   |   0   |
/// 4 shards   |   3   |   1   |   2   |   0   |
/// ```
///
/// So the id of a hash's shard is the top bits of the hash, inverted and in reverse order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardMap {
    count: u16,
}

/// The split that creates a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Split {
    pub source: ShardId,
    /// The new shard.
    pub target: ShardId,
    /// The hashes that move from the source to the target.
    pub range: HashRange,
}

impl Split {
    /// Returns the split that creates `target`, or `None` for the first shard.
    pub fn creating(target: ShardId) -> Option<Self> {
        // The source's id is the target's without its highest bit.
        let source = ShardId(target.0 - (1 << target.0.checked_ilog2()?));
        let range = ShardMap { count: target.0.checked_add(1)? }.range(target);
        Some(Self { source, target, range })
    }
}

impl ShardMap {
    /// The map of a new cluster.
    pub const ONE: Self = Self { count: 1 };

    /// The map of a cluster with `count` shards.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidShardCount`] if `count` is zero or above
    /// [`SHARDS_MAX`](limits::SHARDS_MAX).
    pub fn new(count: u16) -> Result<Self, InvalidShardCount> {
        let is_valid = (1..=limits::SHARDS_MAX).contains(&count);
        if is_valid { Ok(Self { count }) } else { Err(InvalidShardCount(count)) }
    }

    /// All shards, in the order of their ids.
    pub fn shards(self) -> impl Iterator<Item = ShardId> {
        (0..self.count).map(ShardId)
    }

    pub fn shard_of(self, user: &UserId) -> ShardId {
        self.owner(UserHash::of(user))
    }

    /// Returns the shard whose range contains `hash`.
    pub fn owner(self, hash: UserHash) -> ShardId {
        // Find the owner as if the number of shards were the next power of two.
        let ids = self.count.next_power_of_two();
        let id = u16::try_from((!hash.0).reverse_bits() % u32::from(ids)).unwrap_or_default();

        // If that shard does not exist yet, its source still has the hash.
        ShardId(if id < self.count { id } else { id - ids / 2 })
    }

    /// The hashes of `shard`, which must be in the map.
    pub fn range(self, shard: ShardId) -> HashRange {
        let id = u64::from(shard.0);
        let count = u64::from(self.count);
        let ids = count.next_power_of_two();

        // A shard that has not yet split in this round of doubling is twice as wide as the rest.
        let waits_for_split = id < ids / 2 && id + ids / 2 >= count;
        let width = HashRange::ALL.end / if waits_for_split { ids / 2 } else { ids };

        // A split takes away the lower half, so the end of a shard's range never changes.
        let end = HashRange::ALL.end - u64::from(u32::from(shard.0).reverse_bits());
        HashRange { start: end.saturating_sub(width), end }
    }
}

#[cfg(test)]
mod tests {
    use alloc::{format, vec::Vec};

    use super::*;

    fn maps() -> impl Iterator<Item = ShardMap> {
        (1..=limits::SHARDS_MAX).map(|count| ShardMap::new(count).unwrap())
    }

    /// The expected values are from `printf bob | sha256sum`.
    #[test]
    fn the_hash_of_a_user_never_changes() {
        let bob = UserId::new("bob").unwrap();
        assert_eq!(UserHash::of(&bob).0, 0x81b6_37d8);
        assert!(!format!("{:?}", UserHash::of(&bob)).contains(char::is_numeric));
    }

    #[test]
    fn the_shards_of_every_map_own_each_hash_once() {
        for map in maps() {
            let mut ranges: Vec<_> = map.shards().map(|shard| (map.range(shard), shard)).collect();
            ranges.sort_by_key(|(range, _)| range.start);
            let mut next = 0;
            for (range, shard) in ranges {
                assert_eq!(range.start, next, "{map:?}");
                for hash in [range.start, range.end - 1] {
                    assert_eq!(map.owner(UserHash(hash.try_into().unwrap())), shard, "{map:?}");
                }
                next = range.end;
            }
            assert_eq!(next, HashRange::ALL.end);
        }
    }

    #[test]
    fn a_split_moves_the_lower_half_of_a_widest_shard_and_nothing_else() {
        assert_eq!(Split::creating(ShardId(0)), None);
        for (before, after) in maps().zip(maps().skip(1)) {
            let Split { source, target, range } = Split::creating(ShardId(before.count)).unwrap();
            let whole = before.range(source);
            assert_eq!((range.start, 2 * range.width()), (whole.start, whole.width()));
            assert_eq!(after.range(target), range);
            for shard in before.shards() {
                let old = before.range(shard);
                let start = if shard == source { range.end } else { old.start };
                assert_eq!(after.range(shard), HashRange { start, ..old });
                assert!(old.width() <= whole.width());
            }
        }
    }

    #[test]
    fn a_cluster_has_at_least_one_shard_and_not_too_many() {
        for count in [0, limits::SHARDS_MAX + 1] {
            assert_eq!(ShardMap::new(count), Err(InvalidShardCount(count)));
        }
    }
}
