//! The cluster API on the admin listener.

use oncekey_types::{NodeId, ShardId};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{
    alarm::{Alarm, Survival},
    later,
    version::VersionStatus,
};

/// Query that adds a [`StateDigest`] of each shard. Expensive: for diagnosis only.
pub const WITH_STATE: &str = "state=digest";

/// Reply to `GET` [`CLUSTER`](crate::path::CLUSTER): the cluster as one node sees it. With the
/// query [`WITH_STATE`] it reads all records of all shards, for a digest of each.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Cluster {
    pub name: String,
    /// The node that answers.
    pub node: NodeId,
    /// If the node is not a member: why, and what to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_a_member: Option<String>,
    /// The active alarms, the most urgent first. Empty only if the cluster is healthy.
    pub alarms: Vec<Alarm>,
    /// The failures that the cluster can still tolerate. None if the node is not a member.
    pub survival: Option<Survival>,
    /// The members that this node knows, in the order of their ids; none until there is a cluster.
    pub members: Vec<MemberStatus>,
    /// The shards that this node hosts, in order.
    pub shards: Vec<Shard>,
    /// The placement of every shard, in order; none until there is a cluster.
    pub placement: Vec<Placement>,
    /// The number of users and devices. None until the cluster is formed and the node has had a
    /// report of every shard.
    pub count: Option<UserCount>,
    pub cluster_version: VersionStatus,
    /// The number of voters that each shard should have; see [`Replicas`].
    #[serde(default)]
    pub replicas_wanted: u16,
    /// The regions that vote, in order of preference for leadership; see [`Regions`].
    pub voting_regions: Vec<String>,
    /// Whether replicas are being moved, or moves are pending.
    pub rebalancing: bool,
    /// Human-readable reasons why repairs, drains or other moves wait, and what to do about it.
    pub postponed_moves: Vec<String>,
    /// The number of shards that gives every active node a share of the work.
    pub shards_that_fit: u16,
    /// Set while a split is running or pending.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub splitting: Option<Splitting>,
    /// The leader of the Raft group that decides on members and placement.
    pub membership_leader: Option<NodeId>,
    /// Each node's own report, in the order of the node ids. The responding node's report is
    /// current; the others are about a second old.
    pub nodes: Vec<NodeState>,
}

/// The users and devices in all shards. A change shows within about a second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserCount {
    /// The users who have a device.
    pub users: u64,
    pub devices: u64,
}

/// The splits that an operator has asked for, or that are due because nodes were added. One runs at
/// a time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Splitting {
    /// The number of shards, without the one that a running split is filling.
    pub shards: u16,
    pub shards_wanted: u16,
    pub running: Option<RunningSplit>,
    /// A human-readable reason why no users move at the moment, and what to do.
    pub postponed: Option<String>,
}

/// Half of the users of a shard are moving to a new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunningSplit {
    pub source: ShardId,
    pub target: ShardId,
    /// The percentage of the moving users who have arrived, 0 to 100.
    pub percent: u8,
}

/// A node of the cluster, as another one sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberStatus {
    pub id: NodeId,
    /// Address for the other nodes.
    pub peer: String,
    /// Address for clients.
    pub public: String,
    #[serde(deserialize_with = "member_state")]
    pub state: MemberState,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub region: String,
    /// A part of the region.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    pub version: Option<String>,
    /// Whether the member answers pings.
    pub alive: bool,
    /// Whether the member has been unreachable for so long (15 seconds by default) that no replica
    /// is moved to it.
    pub lost: bool,
    /// Whether an operator has [paused](Pause) it.
    pub paused: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// The node has asked to join, and waits for an operator to admit it with [`Join`].
    Joining,
    /// The node may hold replicas.
    Active,
    /// The node's replicas are being moved away, and then the node is removed.
    Draining,
    /// A state of a later version.
    #[serde(skip_deserializing)]
    Other,
}

fn member_state<'de, D: Deserializer<'de>>(from: D) -> Result<MemberState, D::Error> {
    Ok(later::if_known(from)?.unwrap_or(MemberState::Other))
}

/// The nodes that hold the replicas of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Placement {
    pub shard: ShardId,
    /// The shard's share of all users, estimated from its range of hashes. It is 0 only for a new
    /// shard that has no users yet.
    pub users_per_million: u32,
    pub leader: Option<NodeId>,
    /// The replicas that vote.
    pub replicas: Vec<NodeId>,
    /// The replicas that receive the log but do not vote.
    pub learners: Vec<NodeId>,
    /// The replicas that vote after the change that is in progress.
    pub target: Option<Vec<NodeId>>,
    /// The learners after that change.
    pub target_learners: Option<Vec<NodeId>>,
    /// The bytes that this change has copied to new replicas.
    #[serde(default)]
    pub copied_bytes: u64,
    /// An estimate of the bytes that this change copies in total.
    #[serde(default)]
    pub expected_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeState {
    pub id: NodeId,
    /// Whether the node is reachable from the one that sends this reply.
    pub alive: bool,
    pub report: Option<NodeReport>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeReport {
    pub age_ms: u64,
    pub version: String,
    pub uptime_ms: u64,
    /// The time of the report by the node's own clock, in Unix milliseconds.
    pub clock_ms: u64,
    /// The bundles that the node has handed out as a leader since it started.
    pub totals: Totals,
    /// A histogram of pool sizes at each fetch since it started.
    pub pools: Vec<PoolCount>,
    pub disk: Option<Disk>,
    pub shards: Vec<Progress>,
    /// The network path to each node that responds to this node.
    pub paths: Vec<Path>,
    /// The faults of its replicas. The alarms of the cluster include them.
    pub group_alarms: Vec<GroupAlarm>,
}

/// How one node reaches another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Path {
    pub node: NodeId,
    /// The mean round trip of its pings, in microseconds.
    pub round_trip_us: u64,
    /// The nodes that relay the connection because the direct link is down, nearest first.
    pub relays: Vec<NodeId>,
}

/// A fault that a node has noticed while it runs. With most faults, the node leaves the leadership
/// of the affected groups to other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupAlarm {
    /// `log_stalled`, `state_stalled`, `unreachable`, `entries_refused`, `no_quorum`, `no_leader`,
    /// `behind`, `replica_damaged`, `replicas_disagree`, `state_deleted` or `no_room`.
    pub kind: String,
    /// A human-readable description of what is wrong and what to do.
    pub detail: String,
    /// The shards that are affected.
    pub shards: Vec<ShardId>,
    /// Whether the membership group is affected.
    pub membership: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Totals {
    /// Bundles with a one-time prekey.
    pub issued: u64,
    /// Bundles without a one-time prekey, because the pool was empty.
    pub exhausted: u64,
    /// Bundles without a one-time prekey, because of a rate limit.
    pub withheld: u64,
    /// Retries that got their original response.
    pub repeated: u64,
}

/// A histogram bucket: pools larger than the previous bound, up to this one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = PoolSizeBucket))]
pub struct PoolCount {
    /// The upper bound; none in the last bucket.
    pub up_to: Option<u64>,
    pub count: u64,
}

/// Disk space in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Disk {
    pub total: u64,
    pub free: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Progress {
    pub shard: ShardId,
    /// Index of the last entry of its log.
    pub last_log: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// Set if the node is the leader: the last known lag of each other replica.
    pub replicas: Option<Vec<Lag>>,
}

/// How far a replica is behind its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Lag {
    pub node: NodeId,
    /// The number of entries in the leader's log that the replica is not known to have.
    pub entries: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Member {
    pub id: NodeId,
    pub peer: String,
    pub public: String,
}

/// One shard as the answering node sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Shard {
    pub shard: ShardId,
    pub leader: Option<NodeId>,
    pub term: u64,
    /// Index of the last entry of the log.
    pub last_log: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// Whether the node recently heard from the leader or, as leader, from a quorum.
    pub in_contact: bool,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// A digest of the replica's state. Set only if the query asked for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<StateDigest>,
}

/// A digest of a replica's state. Replicas that have applied the same entries have the same digest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateDigest {
    /// Index of the last entry applied.
    pub applied: u64,
    /// SHA-256 of the records as a snapshot carries them, in hexadecimal.
    pub sha256: String,
}

/// `POST` [`CLUSTER_REPLACE`](crate::path::CLUSTER_REPLACE): put a new node in the place of a lost
/// one, in all shards. The reply has no body.
///
/// The lost node must never come back: its disk may hold votes that the cluster no longer counts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Replace {
    /// The lost node.
    pub old: NodeId,
    /// The new node, which has asked to join.
    pub new: NodeId,
}

/// `POST` [`CLUSTER_INIT`](crate::path::CLUSTER_INIT): bootstrap a cluster from the node that
/// receives the request and its peers. None of them may have data. The reply has no body and comes
/// when every shard has a leader.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Init {
    /// Peer addresses of the other nodes. If empty, the node uses its `cluster.join` setting.
    #[serde(default)]
    pub peers: Vec<String>,
    /// Replicas of each shard, once there are enough nodes. The default is 3.
    pub replicas: Option<u16>,
}

/// The id of one node, or a list of up to [`NODES_MAX`](oncekey_types::limits::NODES_MAX) ids.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected the id of a node, or a list of ids")]
pub enum NodeIds {
    One(NodeId),
    Several(Vec<NodeId>),
}

impl NodeIds {
    pub fn as_slice(&self) -> &[NodeId] {
        match self {
            Self::One(node) => std::slice::from_ref(node),
            Self::Several(nodes) => nodes,
        }
    }
}

/// `POST` [`CLUSTER_JOIN`](crate::path::CLUSTER_JOIN): admit nodes that have asked to join, or
/// cancel their drain. If any node is refused, the whole request is refused. The reply has no body.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Join {
    /// The default is the node that gets the request.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<NodeId>>))]
    pub node: Option<NodeIds>,
}

/// `POST` [`CLUSTER_DRAIN`](crate::path::CLUSTER_DRAIN): move everything away from nodes, dead or
/// alive, then remove them. If any node is refused, the whole request is refused. The reply has no
/// body and comes when the decision is committed; [`Cluster`] shows the progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Drain {
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<NodeId>))]
    pub node: NodeIds,
    /// Allows fewer nodes to remain than a shard has replicas.
    #[serde(default)]
    pub force: bool,
}

/// `POST` [`CLUSTER_PAUSE`](crate::path::CLUSTER_PAUSE): keep a node from leading shards while
/// another node can, until it is resumed. It keeps its replicas. The reply has no body and comes
/// when this is committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Pause {
    pub node: NodeId,
    /// False to resume it.
    pub paused: bool,
}

/// `POST` [`CLUSTER_REGIONS`](crate::path::CLUSTER_REGIONS): choose the regions that vote. Every
/// other region gets a learner of each shard. The reply has no body and comes when this is
/// committed; [`Cluster`] shows the progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Regions {
    /// Values of `node.region`, in order of preference for leadership. If empty, all regions vote
    /// equally.
    pub voting: Vec<String>,
}

/// `POST` [`CLUSTER_REPLICAS`](crate::path::CLUSTER_REPLICAS): raise the number of voters of each
/// shard. The reply has no body and comes when this is committed; [`Cluster`] shows the progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Replicas {
    /// The new number of voters, which must be odd and at most 9. It cannot be lower than the
    /// current number, or higher than the number of nodes that may vote.
    pub replicas: u16,
}

/// `POST` [`CLUSTER_SPLIT`](crate::path::CLUSTER_SPLIT): split shards until the cluster has the
/// given number. It replaces the number of an earlier request; a split that is running goes on. The
/// reply has no body and comes when this is committed; [`Cluster`] shows the progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Split {
    /// 1 to 256, and at least the current number of shards. The default is the number that suits
    /// the number of nodes.
    pub shards: Option<u16>,
}

/// `PUT` [`FAILPOINT`](crate::path::FAILPOINT): crash at this point.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Arm {
    /// The node crashes when it reaches the point for the `count`-th time, starting at 1.
    pub count: u32,
}

/// Reply to `GET` [`LIVEZ`](crate::path::LIVEZ) and [`READYZ`](crate::path::READYZ) when all is
/// well; otherwise the reply is a [`Problem`](crate::Problem) with its reasons.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Health {
    /// Always true.
    pub ok: bool,
}

/// Reply to `GET` [`HEALTHZ`](crate::path::HEALTHZ) of a node that serves clients; any other node
/// replies with a [`Problem`](crate::Problem).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Serving {
    /// Whether the node is ready. If not, its bundles may lack one-time prekeys, so a load balancer
    /// should prefer nodes that are.
    pub ready: bool,
}
