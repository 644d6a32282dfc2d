//! What the rules of failover see of the world.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use oncekey_types::NodeId;

use crate::replication::{
    backlog::WorkStatus,
    types::{LogId, StoredMembership, Vote, is_quorum},
};

/// One reading of openraft's metrics for one group. They lag a little behind openraft's state.
#[derive(Clone)]
pub(crate) struct RaftView {
    pub(crate) me: NodeId,
    pub(crate) term: u64,
    /// The candidate or leader that this node voted for last, or follows.
    pub(crate) vote: Vote,
    /// The leader as openraft knows it. It may be lost, or unable to serve.
    pub(crate) leader: Option<NodeId>,
    pub(crate) members: Arc<StoredMembership>,
    /// The index of the last entry in the log.
    pub(crate) last_log: Option<u64>,
    pub(crate) committed: Option<LogId>,
    pub(crate) applied: Option<LogId>,
    /// The last entry of the last checkpoint.
    pub(crate) checkpointed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// How long ago a quorum last acknowledged this node as its leader.
    pub(crate) quorum_acked_ago: Option<Duration>,
}

impl RaftView {
    /// Whether openraft takes this node for the leader.
    pub(crate) fn is_elected(&self) -> bool {
        self.leader == Some(self.me)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.members.voter_ids()
    }

    /// The voters, or during a joint consensus both the old and the new ones.
    pub(crate) fn voter_sets(&self) -> &[BTreeSet<NodeId>] {
        self.members.membership().get_joint_config()
    }

    pub(crate) fn has_voter(&self, node: NodeId) -> bool {
        self.voter_sets().iter().any(|voters| voters.contains(&node))
    }

    /// Whether this node is among the voters or the learners.
    pub(crate) fn is_listed(&self) -> bool {
        self.members.membership().get_node(&self.me).is_some()
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        self.voters().eq([self.me])
    }

    /// Whether this node and the voters that pass `test` are a majority of each voter set.
    pub(crate) fn has_quorum(&self, test: impl Fn(NodeId) -> bool) -> bool {
        is_quorum(|voter| voter == self.me || test(voter), self.voter_sets())
    }

    /// The index of the last applied entry, or 0 if there is none.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }

    /// Whether entries wait to be committed, and the commit index.
    pub(crate) fn commits(&self) -> WorkStatus {
        let committed = self.committed.map(|committed| committed.index);
        WorkStatus { is_waiting: self.last_log > committed, progress: committed.unwrap_or(0) }
    }
}
