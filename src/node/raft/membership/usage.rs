//! How large the shards are and how full the disks, according to the nodes' reports.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_storage::disk::DiskSpace;
use oncekey_types::{NodeId, ShardId};

use crate::cluster::{placement::Placement, state::ClusterState};

/// The disk usage of all nodes. A node that has not reported counts as empty and as having room.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct DiskUsage {
    pub(crate) disks: BTreeMap<NodeId, DiskSpace>,
    /// How much each node has of each shard, in a replica or in an unfinished copy.
    pub(crate) shard_bytes: BTreeMap<NodeId, BTreeMap<ShardId, u64>>,
    /// The nodes that have found no room for a snapshot, or whose free space is down to the
    /// reserve.
    pub(crate) full: BTreeSet<NodeId>,
}

/// How far the new replicas of a shard have been copied, all of them together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CopyProgress {
    pub copied_bytes: u64,
    pub expected_bytes: u64,
}

impl DiskUsage {
    fn bytes_on(&self, node: NodeId, shard: ShardId) -> u64 {
        let bytes = self.shard_bytes.get(&node).and_then(|shards| shards.get(&shard));
        bytes.copied().unwrap_or_default()
    }

    /// The size of a complete replica of `shard`. The target of a split gets half of its source.
    pub(crate) fn size(&self, state: &ClusterState, shard: ShardId) -> u64 {
        if let Some(split) = state.split().filter(|split| split.target == shard) {
            return self.size(state, split.source) / 2;
        }

        let Some(placement) = state.shards.get(&shard) else { return 0 };
        placement.current.all().map(|node| self.bytes_on(node, shard)).max().unwrap_or_default()
    }

    /// Predicts how full the disks will be when the running moves and the running split have copied
    /// their data.
    pub(crate) fn projected(&self, state: &ClusterState) -> BTreeMap<NodeId, DiskSpace> {
        let mut disks = self.disks.clone();
        for (&shard, placement) in &state.shards {
            let size = self.size(state, shard);
            let is_new = state.split().is_some_and(|split| split.target == shard);
            for node in placement.wanted().all().filter(|node| is_new || placement.adds(*node)) {
                let missing = size.saturating_sub(self.bytes_on(node, shard));
                disks.entry(node).and_modify(|disk| *disk = disk.with_added(missing));
            }
        }
        disks
    }

    pub(crate) fn progress(&self, state: &ClusterState, shard: ShardId) -> CopyProgress {
        let mut progress = CopyProgress::default();
        for node in state.shards.get(&shard).into_iter().flat_map(Placement::added) {
            progress.copied_bytes += self.bytes_on(node, shard);
            progress.expected_bytes += self.size(state, shard);
        }
        progress
    }
}
