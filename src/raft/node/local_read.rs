//! Reads from one replica, which may be stale.

use std::time::Duration;

use oncekey_state_machine::query::{Query, QueryResult};
use oncekey_types::{LogIndex, NodeId, ShardId, TimestampMs, UserId};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::{
    environment::fault::Fault, group::shard::Shard, membership::groups::Groups, node::running::Node,
};

/// A read from one replica. It may be stale.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LocalRead {
    pub answer: QueryResult,
    pub shard: ShardId,
    /// The index of the last entry that the replica had applied.
    pub index: LogIndex,
    /// The replica reflects all requests that were answered before this time. None if it has not caught up with a
    /// leader since its node started.
    pub as_of: Option<TimestampMs>,
    pub leader: Option<NodeId>,
}

/// Reads from the asked node's replica, if it has one.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadReplica(pub(crate) Query);

impl Node {
    /// Reads from this node's replica, if it has one.
    ///
    /// # Errors
    ///
    /// A [`Fault`] of the disk, which stops the node.
    pub async fn query_local(&self, query: &Query) -> Result<Option<LocalRead>, Fault> {
        let groups = &self.inner.groups;
        let Ok(shard) = groups.shard_for(query) else { return Ok(None) };
        read(groups, shard, query).await
    }

    /// Whether this node leads the shard of `user` and has applied all entries of earlier leaders. Then its replica
    /// reflects every answered request, unless another leader was elected, and in that case it commits nothing more.
    /// So a command can be prepared from the replica without a round to the quorum.
    pub fn leads_with_current_state(&self, user: &UserId) -> bool {
        self.inner.groups.shard_of(user).group.read_point().is_some()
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
        let Ok(shard) = groups.shard_for(query) else { return Ok(None) };
        let placement = groups.membership.state().shards.get(&shard.id().0).cloned();
        let has_replica =
            |node: NodeId| placement.as_ref().is_some_and(|it| it.current.contains(node));
        let mut paths = Vec::from_iter(groups.liveness.paths());
        paths.sort_by_key(|(_, path)| path.round_trip);
        for node in paths.into_iter().map(|(node, _)| node).filter(|node| has_replica(*node)) {
            let left = deadline.saturating_duration_since(Instant::now());
            if left == Duration::ZERO {
                break;
            }
            let reply = groups.pool.call(node, ReadReplica(query.clone()), left).await;
            if let Ok(Some(read)) = reply {
                let leader = shard.group.destination();
                return Ok(Some(LocalRead { shard: shard.id(), leader, ..read }));
            }
        }
        Ok(None)
    }
}

/// Reads from this node's replica, if it has one and still belongs to the cluster.
pub(crate) async fn read(
    groups: &Groups,
    shard: &Shard,
    query: &Query,
) -> Result<Option<LocalRead>, Fault> {
    if !groups.hosts(&shard.group) || groups.pool.refused().is_some() {
        return Ok(None);
    }
    let as_of = shard.current_as_of();
    let Some((answer, index)) = shard.query_replica(query).await? else { return Ok(None) };
    let leader = shard.group.destination();
    Ok(Some(LocalRead { answer, shard: shard.id(), index, as_of, leader }))
}
