//! The nodes that form a new cluster, and which of them begin with which shard.

use std::collections::BTreeMap;

use oncekey_types::{NodeId, ShardId, limits};
use serde::{Deserialize, Serialize};

use crate::cluster::member::{Incarnation, Member};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct InitialMembers {
    pub(crate) nodes: BTreeMap<NodeId, (Member, Incarnation)>,
    /// Replicas of each shard. Without it, every initial member holds every shard.
    pub(crate) replicas: Option<u16>,
}

impl InitialMembers {
    pub(crate) fn has(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.nodes.get(&node).is_some_and(|(_, known)| *known == incarnation)
    }

    /// The first voters of `shard`. The first of them initializes its group.
    pub(crate) fn voters_in_order(&self, shard: ShardId) -> Vec<(NodeId, Member)> {
        let count = self.replicas.map_or(self.nodes.len(), usize::from).min(self.nodes.len());
        let first = usize::from(shard.0) % self.nodes.len().max(1);
        let around = self.nodes.iter().cycle().skip(first).take(count);
        around.map(|(node, (member, _))| (*node, member.clone())).collect()
    }

    pub(crate) fn voters(&self, shard: ShardId) -> BTreeMap<NodeId, Member> {
        self.voters_in_order(shard).into_iter().collect()
    }

    /// The number of replicas that each shard should have once there are enough nodes.
    pub(crate) fn replicas_wanted(&self) -> u16 {
        let all = u16::try_from(self.nodes.len()).unwrap_or(limits::REPLICAS_MAX);
        self.replicas.unwrap_or(limits::REPLICAS_DEFAULT.max(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial_members(count: u64, replicas: Option<u16>) -> InitialMembers {
        let node = |id| (NodeId(id), (Member::default(), Incarnation(id)));
        InitialMembers { nodes: (1..=count).map(node).collect(), replicas }
    }

    #[test]
    fn every_initial_member_initializes_its_part_of_the_shards() {
        let initial_members = initial_members(5, Some(3));
        let voters = |shard| initial_members.voters(ShardId(shard)).into_keys().collect::<Vec<_>>();
        assert_eq!(voters(0), [1, 2, 3].map(NodeId));
        assert_eq!(voters(4), [1, 2, 5].map(NodeId));
        let first = |shard| initial_members.voters_in_order(ShardId(shard))[0].0;
        assert_eq!((0..6).map(first).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 1].map(NodeId));
    }

    #[test]
    fn a_cluster_that_starts_small_wants_the_default_number_of_replicas() {
        assert_eq!(initial_members(1, None).replicas_wanted(), 3);
        assert_eq!(initial_members(5, None).replicas_wanted(), 5);
        assert_eq!(initial_members(5, Some(3)).replicas_wanted(), 3);
        assert_eq!(initial_members(2, Some(3)).voters(ShardId(0)).len(), 2);
    }
}
