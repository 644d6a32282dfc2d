//! A ping, and what a node reports about itself in its reply.

use std::collections::BTreeMap;

use oncekey_types::{ShardId, TimestampMs};
use serde::{Deserialize, Serialize};

use crate::{
    cluster::identity::LogProgress,
    transport::{routes::Neighbours, wire::Padding},
};

#[derive(Serialize, Deserialize)]
pub(crate) struct Ping(pub(crate) Padding);

/// The groups that a node leads, each with its read point if it has one.
pub(crate) type Leads = BTreeMap<ShardId, Option<ReadPoint>>;

/// What a leader tells its followers so that they know how stale they are: a replica that has
/// applied the entry `index` has every write that was acknowledged more than `ago_ms` ago.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ReadPoint {
    pub(crate) index: u64,
    pub(crate) ago_ms: u64,
    /// The current time of the shard's own clock, by which its rate limits and idempotency records
    /// expire. The membership group has no such clock.
    pub(crate) log_time: TimestampMs,
    /// Whether entries have waited for seconds, and none was committed. A node without a replica
    /// cannot see that itself.
    pub(crate) is_stuck: bool,
    /// The last entry that every member is known to have.
    pub(crate) replicated: Option<u64>,
}

/// The reply to a [`Ping`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Pong {
    pub(crate) leads: Leads,
    pub(crate) progress: LogProgress,
    pub(crate) neighbours: Neighbours,
    pub(crate) fitness: Fitness,
    /// Whether the node's disk has no room for new keys.
    pub(crate) is_in_reserve: bool,
    /// That of the ping, so that a node also notices if only the large packets to it are lost.
    pub(crate) padding: Padding,
}

/// The role that a live node is able to take. The variants are ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Fitness {
    #[default]
    Leader,
    /// The node is healthy, but was slow as a leader, and lets others
    /// lead for a while.
    Slow,
    /// The node is starting, is catching up, reaches no other node, or has a
    /// [local alarm](crate::GroupAlarm::is_local).
    Follower,
    /// Its disk hangs or is too full for more entries, so its replicas are as good as gone.
    Stalled,
}

impl Fitness {
    /// Whether the node's replicas are up to date and work.
    pub(crate) fn is_healthy(self) -> bool {
        matches!(self, Self::Leader | Self::Slow)
    }
}
