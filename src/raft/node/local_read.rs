//! Reads from one replica, which may be stale.

use std::time::Duration;

use oncekey_state_machine::query::{Query, QueryResult};
use oncekey_types::{LogIndex, NodeId, ShardId, TimestampMs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::{
    environment::fault::Fault,
    group::shard::Shard,
    membership::groups::Groups,
    node::{routing::shards_for, running::Node},
};

/// A read from one replica. It may be stale.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LocalRead {
    pub answer: QueryResult,
    pub shard: ShardId,
    /// The index of the last entry that the replica had applied.
    pub index: LogIndex,
    /// The replica has every write that was acknowledged before this time. None if it has not caught up with a leader
    /// since its node started.
    pub as_of: Option<TimestampMs>,
    pub leader: Option<NodeId>,
}

/// Reads from the receiving node's replica, if it has one.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadReplica {
    pub(crate) shard: ShardId,
    pub(crate) query: Query,
}

impl Node {
    /// Reads from this node's replica, if it has one that owns the query's user.
    ///
    /// # Errors
    ///
    /// A [`Fault`] of the disk, which stops the node.
    pub async fn query_local(&self, query: &Query) -> Result<Option<LocalRead>, Fault> {
        let groups = &self.inner.groups;
        // During a split, either of two shards may own the user.
        let Ok((likely_owner, other_owner)) = shards_for(groups, query) else { return Ok(None) };
        if let Some(found) = read(groups, likely_owner, query).await? {
            return Ok(Some(found));
        }
        let Some(other_owner) = other_owner else { return Ok(None) };
        read(groups, other_owner, query).await
    }

    /// Reads from this node's replica, or from the nearest one if it has none. None if no replica
    /// can be reached.
    ///
    /// # Errors
    ///
    /// A [`Fault`] of the disk, which stops the node.
    pub async fn query_any_replica(
        &self,
        query: &Query,
        deadline: Instant,
    ) -> Result<Option<LocalRead>, Fault> {
        let Ok(local) = timeout_at(deadline, self.query_local(query)).await else {
            return Ok(None);
        };
        if let Some(read) = local? {
            return Ok(Some(read));
        }
        let groups = &self.inner.groups;
        let Ok((likely_owner, other_owner)) = shards_for(groups, query) else { return Ok(None) };
        for shard in [likely_owner].into_iter().chain(other_owner) {
            let read = read_nearest(groups, shard, query, deadline).await;
            if read.is_some() {
                return Ok(read);
            }
        }
        Ok(None)
    }
}

/// Reads from the nearest other node that has a replica of `shard` and answers.
async fn read_nearest(
    groups: &Groups,
    shard: &Shard,
    query: &Query,
    deadline: Instant,
) -> Option<LocalRead> {
    for node in groups.nearest_replicas(shard.id()) {
        if let Some(read) = read_remote(groups, shard, query, node, deadline).await {
            return Some(read);
        }
    }
    None
}

async fn read_remote(
    groups: &Groups,
    shard: &Shard,
    query: &Query,
    node: NodeId,
    deadline: Instant,
) -> Option<LocalRead> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left == Duration::ZERO {
        return None;
    }
    let request = ReadReplica { shard: shard.id(), query: query.clone() };
    let Ok(Some(read)) = groups.pool.call(node, request, left).await else {
        // The call failed, or the node has no replica that can answer.
        return None;
    };
    Some(LocalRead { leader: shard.group.routing_leader(), ..read })
}

/// Reads from this node's replica, if it has one that owns the query's user, and still belongs to the cluster.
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
    let as_of = shard.current_as_of();
    let read = shard.query_replica(query).await?;
    let read = read.filter(|(answer, _)| !matches!(answer, QueryResult::NotOwner(_)));
    let leader = shard.group.routing_leader();
    let shard = shard.id();
    Ok(read.map(|(answer, index)| LocalRead { answer, shard, index, as_of, leader }))
}
