//! What the rules of failover see of the world. The driver copies these values before it locks a
//! group's [`Failover`](crate::failover::machine::Failover).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use oncekey_types::{NodeId, ShardId};
use tokio::time::Instant;

use crate::{
    cluster::state::ClusterState,
    failover::freshness::Freshness,
    liveness::peer_table::PeerTable,
    replication::{
        backlog::WorkStatus,
        integrity::Condition,
        types::{LogId, StoredMembership, Vote, is_quorum},
    },
};

/// Time without a live leader after which the requests of a group fail at once. A few round trips
/// are added to it. It is longer than an election, and than the interval between the heartbeats of
/// an idle leader.
const OUTAGE_AFTER: Duration = Duration::from_secs(3);

/// One group and the other nodes at one instant. It copies no collection.
pub(crate) struct View {
    pub(crate) group: ShardId,
    pub(crate) raft: RaftView,
    pub(crate) peers: PeerTable,
}

impl View {
    pub(crate) fn now(&self) -> Instant {
        self.peers.now
    }

    pub(crate) fn node_timeout(&self) -> Duration {
        self.peers.timing.node_timeout()
    }

    pub(crate) fn outage_after(&self) -> Duration {
        outage_after(self.peers.round_trip)
    }
}

/// [`OUTAGE_AFTER`], plus time for the `round_trip` to the farthest node.
pub(crate) fn outage_after(round_trip: Duration) -> Duration {
    OUTAGE_AFTER + 10 * round_trip
}

/// What a tick sees besides the [`View`]: the condition of this node and of its replica.
pub(crate) struct LocalView {
    pub(crate) node: NodeView,
    pub(crate) condition: Condition,
    /// Whether a voter had another checksum than this replica.
    pub(crate) has_dissenters: bool,
    pub(crate) is_discarded: bool,
    pub(crate) freshness: Freshness,
    /// The entries that wait for the apply thread.
    pub(crate) applies: WorkStatus,
    /// The error of the last append to each follower, if it has failed.
    pub(crate) failed_appends: BTreeMap<NodeId, String>,
    /// It places the replicas, and ranks the regions.
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) pre_vote: PreVote,
}

/// The part of a [`LocalView`] that is the same for all groups of the node.
#[derive(Clone, Copy)]
pub(crate) struct NodeView {
    /// Whether the writes of any group have stalled. All groups share one write-ahead log, so the
    /// idle ones are affected, too.
    pub(crate) is_log_stalled: bool,
    /// Whether another node was found or lost, or leads other groups than before.
    pub(crate) liveness_changed: bool,
    /// Whether the node should avoid leading, for example because an operator has paused it.
    pub(crate) is_on_standby: bool,
    /// Whether the node has joined a cluster.
    pub(crate) is_member: bool,
    /// Whether more nodes refuse this one than serve it.
    pub(crate) is_refused: bool,
}

/// The pre-vote that the driver has last started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PreVote {
    None,
    Running,
    /// It has ended or was aborted since the last tick.
    Ended,
}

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
