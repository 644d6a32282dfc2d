//! Assigns users to shards: user → slot → shard.

use sha2::{Digest, Sha256};

use crate::{ShardId, UserId, limits};

/// A hash slot. The slot of a user never changes: the first eight bytes of `SHA-256(user)` as a
/// big-endian number, modulo [`SLOTS`](limits::SLOTS).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(u16);

impl Slot {
    pub fn of(user: &UserId) -> Self {
        let hash = Sha256::digest(user.as_bytes());
        let head = hash.iter().take(8).fold(0u64, |head, byte| (head << 8) | u64::from(*byte));
        let slot = head % u64::from(limits::SLOTS);
        Self(u16::try_from(slot).unwrap_or_default())
    }

    /// The slot as a number below [`SLOTS`](limits::SLOTS).
    pub fn number(self) -> u16 {
        self.0
    }
}

/// The number of shards is zero or over [`SHARDS_MAX`](limits::SHARDS_MAX).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0} shards are not supported: use 1 to {limit}", limit = limits::SHARDS_MAX)]
pub struct InvalidShardCount(pub u16);

/// Distributes all slots evenly over the shards. Fixed when a cluster is created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotMap {
    shards: u16,
}

impl SlotMap {
    /// The map of a cluster with `shards` shards.
    pub fn new(shards: u16) -> Result<Self, InvalidShardCount> {
        if shards == 0 || shards > limits::SHARDS_MAX {
            return Err(InvalidShardCount(shards));
        }
        Ok(Self { shards })
    }

    pub fn shard_of(self, user: &UserId) -> ShardId {
        ShardId(Slot::of(user).0 % self.shards)
    }

    /// All shards, in order.
    pub fn shards(self) -> impl Iterator<Item = ShardId> {
        (0..self.shards).map(ShardId)
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    #[test]
    fn the_slot_of_a_user_never_changes() {
        // python3: int.from_bytes(hashlib.sha256(b"bob").digest()[:8], "big") % 1024
        for (user, slot) in [("alice", 175), ("bob", 730), ("é", 851)] {
            assert_eq!(Slot::of(&UserId::new(user).unwrap()).number(), slot, "user {user}");
        }
    }

    #[test]
    fn every_shard_gets_its_share_of_users() {
        let map = SlotMap::new(16).unwrap();
        let mut users = [0u32; 16];
        for n in 0..16_000 {
            let user = UserId::new(format!("user-{n}")).unwrap();
            users[usize::from(map.shard_of(&user).0)] += 1;
        }
        assert!(users.iter().all(|n| (800..1200).contains(n)), "{users:?}");
    }

    #[test]
    fn a_map_without_shards_is_refused() {
        assert!(SlotMap::new(0).is_err());
        assert!(SlotMap::new(limits::SHARDS_MAX + 1).is_err());
    }
}
