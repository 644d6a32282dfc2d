//! Reads from one replica, which may be stale.

use oncekey_state_machine::query::{Query, QueryResult};
use oncekey_types::{LogIndex, NodeId, ShardId, TimestampMs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::{
    environment::fault::Fault, failover::alarm::GroupAlarm, membership::groups::Groups,
    requests::routing::shards_for, shard::handle::Shard,
};

/// A read from one replica. It may be stale.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LocalRead {
    pub answer: QueryResult,
    pub shard: ShardId,
    /// The index of the last entry that the replica had applied.
    pub index: LogIndex,
    /// The replica has every write that was acknowledged before this time. None if it has not
    /// caught up with a leader since its node started.
    pub as_of: Option<TimestampMs>,
    pub leader: Option<NodeId>,
}

/// Reads from the receiving node's replica, if it has one.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadReplica {
    pub(crate) shard: ShardId,
    pub(crate) query: Query,
}

/// Reads from this node's replica of the shard that owns the query's user, if it has a usable one.
pub(crate) async fn read_own(groups: &Groups, query: &Query) -> Result<Option<LocalRead>, Fault> {
    // During a split, either of two shards may own the user.
    let Ok((likely_owner, other_owner)) = shards_for(groups, query) else { return Ok(None) };
    if let Some(found) = read(groups, likely_owner, query).await? {
        return Ok(Some(found));
    }

    let Some(other_owner) = other_owner else { return Ok(None) };
    read(groups, other_owner, query).await
}

/// Reads from this node's replica, or else from the nearest one that answers before `deadline`.
pub(crate) async fn read_any(
    groups: &Groups,
    query: &Query,
    deadline: Instant,
) -> Result<Option<LocalRead>, Fault> {
    let Ok((likely_owner, other_owner)) = shards_for(groups, query) else { return Ok(None) };
    let own = async || timeout_at(deadline, read_own(groups, query)).await.unwrap_or(Ok(None));

    // A replica whose disk hangs comes last, or every request would wait until its deadline.
    let alarm = likely_owner.group.alarm();
    let is_stalled = matches!(alarm, Some(GroupAlarm::LogStalled | GroupAlarm::StateStalled));
    if !is_stalled && let Some(read) = own().await? {
        return Ok(Some(read));
    }

    for shard in [likely_owner].into_iter().chain(other_owner) {
        let read = read_nearest(groups, shard, query, deadline).await;
        if read.is_some() {
            return Ok(read);
        }
    }
    if is_stalled { own().await } else { Ok(None) }
}

/// Reads from the nearest other node that has a replica of `shard` and answers.
async fn read_nearest(
    groups: &Groups,
    shard: &Shard,
    query: &Query,
    deadline: Instant,
) -> Option<LocalRead> {
    for node in groups.nearest_replicas(shard.id()) {
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            return None;
        }

        let request = ReadReplica { shard: shard.id(), query: query.clone() };
        if let Ok(Some(read)) = groups.pool.call(node, request, time_left).await {
            return Some(LocalRead { leader: shard.group.routing_leader(), ..read });
        }
    }
    None
}

/// Reads from this node's replica of `shard`. Returns `None` if the node has no usable replica, if
/// the cluster refuses this node, or if the shard does not own the query's user.
pub(crate) async fn read(
    groups: &Groups,
    shard: &Shard,
    query: &Query,
) -> Result<Option<LocalRead>, Fault> {
    if !groups.hosts(&shard.group) {
        return Ok(None);
    }
    let is_excluded_from_cluster = groups.pool.refused().is_some();
    if is_excluded_from_cluster {
        return Ok(None);
    }

    // Take the time before reading, so that the answer is at least as new as `as_of` claims.
    let as_of = shard.current_as_of();
    let read = shard.query_replica(query).await?;
    let read = read.filter(|(answer, _)| !matches!(answer, QueryResult::NotOwner(_)));
    let leader = shard.group.routing_leader();
    let shard = shard.id();
    Ok(read.map(|(answer, index)| LocalRead { answer, shard, index, as_of, leader }))
}
