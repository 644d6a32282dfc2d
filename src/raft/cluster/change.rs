//! The changes of the membership that operators ask for.

use std::collections::BTreeSet;

use oncekey_state_machine::ClusterVersion;
use oncekey_types::{NodeId, TimestampMs};

/// A change of the membership's state that an operator asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Let joining or draining nodes hold replicas. If one node is refused, the whole change is.
    Activate { nodes: BTreeSet<NodeId> },
    /// Move everything away from nodes, then remove them. If one node is refused, the whole change is. Only a forced
    /// drain may leave fewer active nodes than a shard has replicas.
    Drain { nodes: BTreeSet<NodeId>, is_forced: bool },
    /// Pause or resume a node. A paused node leads a shard only if no other node can.
    Pause { node: NodeId, is_paused: bool },
    /// Let only these regions vote, and lead in this order. If the list is empty, any region may have voters.
    SetVotingRegions { regions: Vec<String> },
    /// Raise the number of voters of each shard.
    RaiseReplicas { replicas: u16 },
    /// Move everything from one node to another, which has asked to join; then remove the first.
    Replace { old: NodeId, new: NodeId },
    /// Record that a backup was completed at this time.
    RecordBackup { at: TimestampMs },
    /// Split until there are this many shards; without a number, as many as fit the nodes.
    Split { shards: Option<u16> },
    /// Raise the cluster version, if the programs of all members support it.
    Finalize { version: ClusterVersion },
}
