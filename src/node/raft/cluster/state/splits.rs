//! How many shards the cluster has and should have, and which split is running.
//!
//! A split moves half of a *source* shard's users to a new shard, its *target*. Splits run one at a
//! time until the cluster has `shards_wanted` shards. That goal is either an operator's request
//! (`shards_requested`) or the number that is recommended for the active nodes.

use oncekey_types::{ShardId, ShardMap, Split, limits};

use super::{ClusterRefusal, ClusterResult, ClusterState};
use crate::cluster::placement::{Placement, Replicas};

impl ClusterState {
    /// The number of shards, including the target of a running split.
    pub(crate) fn shard_count(&self) -> u16 {
        u16::try_from(self.shards.len()).unwrap_or(limits::SHARDS_MAX)
    }

    /// The split that is running, if any. Its target is always the newest shard.
    pub(crate) fn split(&self) -> Option<Split> {
        // The first voters of the new shard are recorded only until its split has finished.
        let is_running = self.growth.first_voters.is_some();
        let (newest_shard, _) = self.shards.last_key_value()?;
        if is_running { Split::creating(*newest_shard) } else { None }
    }

    /// The map of the shards whose splits have finished.
    pub(crate) fn finished_map(&self) -> ShardMap {
        let finished = self.shard_count() - u16::from(self.split().is_some());
        ShardMap::new(finished).unwrap_or(ShardMap::ONE)
    }

    /// The size of `shard` in units of the smallest one: 1 or 2.
    ///
    /// It is the size after all wanted splits, so that no replica moves for a size that will not
    /// last.
    pub(crate) fn weight(&self, shard: ShardId) -> u16 {
        let count = self.growth.shards_wanted.max(self.shard_count());
        let map = ShardMap::new(count).unwrap_or(ShardMap::ONE);
        // The first shard is the first to split, so none is smaller.
        if map.range(shard).width() > map.range(ShardId::FIRST).width() { 2 } else { 1 }
    }

    /// The number of shards that gives every active node a share of the work.
    ///
    /// While each node has a replica of everything, more shards would only make the batches
    /// smaller. Otherwise each node should be able to lead a shard. Only with a power of two are
    /// all shards equally large.
    pub(crate) fn recommended_shards(&self) -> u16 {
        let nodes = self.active().count();
        let voters = self.cluster.as_ref().map_or(nodes, |cluster| cluster.replicas.into());
        let has_learner =
            |region: &&str| !self.voting_regions.iter().take(voters).any(|voting| voting == region);
        let learners = if self.voting_regions.is_empty() {
            0
        } else {
            self.regions().into_iter().filter(has_learner).count()
        };

        let count = if nodes > voters + learners { nodes.next_power_of_two() } else { 1 };
        u16::try_from(count).unwrap_or(u16::MAX).min(limits::SHARDS_MAX)
    }

    /// Whether there are more active nodes than when the number of shards was last decided.
    pub(crate) fn has_grown(&self) -> bool {
        self.cluster.is_some() && self.active().count() > self.growth.nodes
    }

    /// Sets the number of shards to split up to. Without a `count`, that is the recommended number,
    /// unless the current goal is already higher.
    pub(super) fn request_shards(&mut self, count: Option<u16>) -> ClusterResult {
        self.cluster.as_ref().ok_or(ClusterRefusal::NotFormed)?;
        let current = self.shard_count();
        let wanted = count.unwrap_or(self.recommended_shards().max(self.growth.shards_wanted));
        ShardMap::new(wanted).map_err(|_| ClusterRefusal::InvalidShardCount(wanted))?;
        if wanted < current {
            return Err(ClusterRefusal::FewerShards { wanted, has: current });
        }

        self.growth.shards_wanted = wanted;
        self.growth.nodes = self.active().count();
        self.growth.shards_requested = count.unwrap_or(self.growth.shards_requested);
        Ok(())
    }

    /// Cancels the splits that have not begun and that the nodes no longer call for, unless an
    /// operator has asked for them. A split cannot be undone, so none should run needlessly.
    pub(super) fn drop_needless_splits(&mut self) {
        let still_justified =
            self.recommended_shards().max(self.growth.shards_requested).max(self.shard_count());
        if still_justified < self.growth.shards_wanted {
            self.growth.shards_wanted = still_justified;
            self.growth.nodes = self.active().count();
        }
    }

    /// Creates `new_shard` with the replicas `on`, and records that its split is running.
    pub(super) fn begin_split(&mut self, new_shard: ShardId, on: Replicas) -> ClusterResult {
        let is_next = self.split().is_none()
            && new_shard.0 == self.shard_count()
            && new_shard.0 < self.growth.shards_wanted
            && self.draining().is_none();
        let is_active = |node| self.active().any(|active| active == node);
        if !is_next || on.voters.is_empty() || !on.all().all(is_active) {
            return Err(ClusterRefusal::PlacementConflict(new_shard));
        }

        let voters = self.nodes.iter().filter(|(id, _)| on.voters.contains(id));
        self.growth.first_voters =
            Some(voters.map(|(id, node)| (*id, node.member.clone())).collect());

        // The shard starts with its voters only. Its learners are recorded as a move, which the
        // rebalancer carries out as for any shard.
        let current = Replicas::of_voters(on.voters.clone());
        let move_to = (on != current).then_some(on);
        self.shards.insert(new_shard, Placement { target: move_to, ..Placement::new(current) });
        Ok(())
    }
}
