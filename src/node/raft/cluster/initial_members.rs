//! The nodes that form a new cluster, and which of them vote in its first groups.

use std::collections::BTreeMap;

use oncekey_state_machine::ClusterVersion;
use oncekey_types::{NodeId, limits};
use serde::{Deserialize, Serialize};

use crate::cluster::member::{Incarnation, Member};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct InitialMembers {
    pub(crate) nodes: BTreeMap<NodeId, (Member, Incarnation)>,
    /// Replicas of each shard. The default is [`limits::REPLICAS_DEFAULT`].
    pub(crate) replicas: Option<u16>,
    /// The highest cluster version that all of them support. The cluster begins with it.
    pub(crate) version: ClusterVersion,
}

impl InitialMembers {
    pub(crate) fn has(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.nodes.get(&node).is_some_and(|(_, known)| *known == incarnation)
    }

    /// The first voters of the first shard and of the membership group. The one with the lowest id
    /// initializes both.
    pub(crate) fn voters(&self) -> BTreeMap<NodeId, Member> {
        let voters = self.nodes.iter().take(self.replicas_wanted().into());
        voters.map(|(node, (member, _))| (*node, member.clone())).collect()
    }

    /// The number of replicas that each shard should have once there are enough nodes.
    pub(crate) fn replicas_wanted(&self) -> u16 {
        self.replicas.unwrap_or(limits::REPLICAS_DEFAULT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial_members(count: u64, replicas: Option<u16>) -> InitialMembers {
        let node = |id| (NodeId(id), (Member::default(), Incarnation(id)));
        InitialMembers {
            nodes: (1..=count).map(node).collect(),
            replicas,
            version: ClusterVersion::FIRST,
        }
    }

    #[test]
    fn the_lowest_ids_are_the_first_voters() {
        assert!(initial_members(5, Some(3)).voters().into_keys().eq([1, 2, 3].map(NodeId)));
    }

    #[test]
    fn the_number_of_replicas_does_not_depend_on_the_first_nodes() {
        assert_eq!(initial_members(1, None).replicas_wanted(), 3);
        assert_eq!(initial_members(5, None).replicas_wanted(), 3);
        assert_eq!(initial_members(5, Some(5)).replicas_wanted(), 5);
        assert_eq!(initial_members(2, Some(3)).voters().len(), 2);
    }
}
