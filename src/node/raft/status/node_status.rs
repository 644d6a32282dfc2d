//! What a node knows about its cluster. No other node is asked, so it may be outdated.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use oncekey_state_machine::ClusterVersion;
use oncekey_storage::wal::WalStats;
use oncekey_types::{HashRange, LogIndex, NodeId, ShardId, ShardMap, TimestampMs};

use crate::{
    cluster::{
        identity::Identity,
        member::{Location, Member},
        not_a_member::NotAMember,
        placement::Placement,
        state::{self, ClusterState, MemberState},
        version::{NodeVersions, VersionState},
    },
    group::raft_group::Group,
    membership::groups::Groups,
    replication::types::LogId,
    shard::handle::Shard,
    status::reports::{self, GroupAlarmReport},
};

#[derive(Clone, Debug)]
pub struct NodeStatus {
    pub cluster: String,
    /// A random number that distinguishes clusters of the same name; none until it is formed.
    pub cluster_id: Option<u64>,
    pub node: NodeId,
    /// Why the node is not a member, if it is not.
    pub not_a_member: Option<NotAMember>,
    /// The members of the cluster; empty until it is formed.
    pub members: BTreeMap<NodeId, MemberStatus>,
    /// The replicas on this node, ordered by shard.
    pub shards: Vec<ShardStatus>,
    /// The placement of all shards, in order; empty until the cluster is formed.
    pub placement: Vec<PlacementStatus>,
    pub membership: MembershipStatus,
    /// The voters that each shard should have if there are enough nodes; 0 until the cluster is
    /// formed.
    pub replicas_wanted: u16,
    /// The number of shards that gives every active node a share of the work.
    pub shards_that_fit: u16,
    /// The regions that have the voters, with the one that is most preferred for leaders first.
    /// Empty if any region may have voters.
    pub voting_regions: Vec<String>,
    /// When the last backup was completed; 0 if there was none.
    pub last_backup: TimestampMs,
    pub version: VersionState,
    /// The cluster version that a release must support to start on this node's data folder. No
    /// shard of the cluster has a higher one.
    pub pinned_version: ClusterVersion,
    pub wal: WalStats,
    /// The alarms that keep this node's groups from serving.
    pub group_alarms: Vec<GroupAlarmReport>,
}

/// The Raft group that decides on members and placement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MembershipStatus {
    pub voters: Vec<NodeId>,
    /// Whether a quorum has followed a leader in the last seconds.
    pub has_leader: bool,
}

/// A member as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    pub member: Member,
    pub member_state: MemberState,
    /// Where it is; none until it has announced itself.
    pub location: Option<Location>,
    /// The version of its program; none until it has announced itself.
    pub program: Option<String>,
    /// The cluster versions that it has announced.
    pub versions: NodeVersions,
    /// Whether it responds.
    pub is_alive: bool,
    /// How long it has responded without a break; none for this node itself.
    pub alive_for: Option<Duration>,
    /// Whether its clock differs from those of most others.
    pub has_wrong_clock: bool,
    /// Whether it has not responded for so long that no replica moves to it.
    pub is_lost: bool,
    /// Whether an operator has paused it, so that it leads no shard while another node can.
    pub is_paused: bool,
}

/// The placement of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlacementStatus {
    pub shard: ShardId,
    pub leader: Option<NodeId>,
    /// Whether a leader on another node has had a quorum in the last seconds.
    pub has_quorum_elsewhere: bool,
    /// The hashes of its users, as far as this node knows.
    pub owned: HashRange,
    /// The voters.
    pub replicas: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// During a move, the voters and the learners that the shard will have afterwards.
    pub target: Option<(Vec<NodeId>, Vec<NodeId>)>,
}

impl PlacementStatus {
    /// Whether the shard owns any hashes. A shard that a split has just created owns none, so
    /// clients do not depend on it yet.
    pub fn has_users(&self) -> bool {
        !self.owned.is_empty()
    }
}

/// A replica on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardStatus {
    pub shard: ShardId,
    pub leader: Option<NodeId>,
    pub term: u64,
    /// The last entry in the log.
    pub last_log: LogIndex,
    /// The last entry that is known to be committed.
    pub committed: LogIndex,
    pub applied: LogIndex,
    /// The last entry that was purged from the log.
    pub purged: LogIndex,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// Whether the replica was up to date in the last seconds.
    pub in_contact: bool,
    /// Whether entries have waited for seconds, and none was committed.
    pub is_stuck: bool,
    /// The number of commands that wait on this node.
    pub queued: usize,
    /// The last entry that each other replica has, if this node leads.
    pub followers: BTreeMap<NodeId, LogIndex>,
}

impl ShardStatus {
    /// Whether the replica has contact with its leader and is up to date.
    pub fn is_ready(&self) -> bool {
        self.leader.is_some() && self.in_contact && self.applied >= self.committed
    }
}

/// Assembles the status of this node.
pub(crate) fn of(groups: &Groups, identity: &Identity, wal: WalStats) -> NodeStatus {
    let state = groups.membership.state();
    let lost = groups.lost();
    let member = |(id, known): (&NodeId, &state::MemberRecord)| {
        let is_alive = groups.is_alive(*id);
        let status = MemberStatus {
            member: known.member.clone(),
            member_state: known.member_state,
            location: known.info.as_ref().map(|info| info.location.clone()),
            program: known.info.as_ref().map(|info| info.program.clone()),
            versions: state.versions_of(*id),
            is_alive,
            alive_for: groups.liveness.peers().alive_for(*id),
            has_wrong_clock: groups.clock.is_wrong(*id),
            is_lost: lost.contains(id),
            is_paused: state.paused.contains(id),
        };
        (*id, status)
    };

    let ids = |nodes: &BTreeSet<NodeId>| nodes.iter().copied().collect::<Vec<_>>();
    let placed = |(shard, placement): (&ShardId, &Placement)| PlacementStatus {
        shard: *shard,
        leader: groups.shards.get(*shard).and_then(|shard| shard.group.routing_leader()),
        has_quorum_elsewhere: groups.get(*shard).is_some_and(|group| group.has_quorum_elsewhere()),
        owned: owned(groups, &state, *shard),
        replicas: ids(&placement.current.voters),
        learners: ids(&placement.current.learners),
        target: placement.target.as_ref().map(|to| (ids(&to.voters), ids(&to.learners))),
    };

    let replicas = groups.shards.iter().filter(|shard| groups.hosts(&shard.group));
    NodeStatus {
        cluster: identity.cluster.clone(),
        cluster_id: state.cluster.as_ref().map(|cluster| cluster.id),
        node: identity.node,
        not_a_member: groups.pool.not_a_member(),
        members: state.nodes.iter().map(member).collect(),
        shards: replicas.map(|shard| shard_status(shard)).collect(),
        placement: state.shards.iter().map(placed).collect(),
        membership: membership(&groups.membership.group),
        replicas_wanted: state.cluster.as_ref().map_or(0, |cluster| cluster.replicas),
        shards_that_fit: state.recommended_shards(),
        voting_regions: state.voting_regions.clone(),
        last_backup: state.last_backup,
        version: state.version,
        pinned_version: identity.pinned_version(),
        wal,
        group_alarms: reports::group_alarms(groups),
    }
}

/// The hashes that `shard` owns. Users who are in transit to the target of a split count for the
/// source.
fn owned(groups: &Groups, state: &ClusterState, shard: ShardId) -> HashRange {
    let range = ShardMap::new(state.shard_count()).unwrap_or(ShardMap::ONE).range(shard);
    let Some(split) = state.split() else { return range };

    let adopted =
        groups.shards.get(split.target).map(|target| target.adopted.load(Ordering::Relaxed));
    let adopted = adopted.unwrap_or_default().clamp(split.range.start, split.range.end);
    if shard == split.target {
        HashRange { end: adopted, ..range }
    } else if shard == split.source {
        HashRange { start: adopted, ..range }
    } else {
        range
    }
}

fn is_in_contact(group: &Group) -> bool {
    group.current_at().is_some_and(|at| at.elapsed() <= group.outage_after())
}

fn membership(group: &Group) -> MembershipStatus {
    MembershipStatus {
        voters: group.members().voters.into_iter().collect(),
        has_leader: is_in_contact(group) || group.has_quorum_elsewhere(),
    }
}

fn shard_status(shard: &Shard) -> ShardStatus {
    let raft = shard.group.raft_view();
    let index = |log_id: Option<LogId>| LogIndex(log_id.map_or(0, |log_id| log_id.index));
    ShardStatus {
        shard: shard.id(),
        leader: raft.leader,
        term: raft.term,
        last_log: LogIndex(raft.last_log.unwrap_or(0)),
        committed: index(raft.committed),
        applied: index(raft.applied),
        purged: index(raft.purged),
        voters: raft.voters().collect(),
        learners: raft.members.membership().non_write_voter_ids().collect(),
        in_contact: is_in_contact(&shard.group),
        is_stuck: shard.group.is_stuck(),
        queued: shard.batcher.queued(),
        followers: reports::followers(&shard.group),
    }
}
