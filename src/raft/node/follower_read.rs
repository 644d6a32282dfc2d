//! Linearizable reads that do not trust any single other node (ADR 27).
//!
//! Clients compare the answers of two nodes, which is worth nothing if both repeat what the leader says. So a follower
//! or learner gets only an index from the leader (Raft's ReadIndex), waits until it has applied that entry, and reads
//! its own replica. If it has no replica, or its replica lags or is damaged, two other replicas must give the same
//! answer.
//!
//! A single lying node can therefore only make the read fail, or make the result as stale as the honest replica that
//! answers.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use oncekey_state_machine::query::{Query, QueryResult, TlogQuery};
use oncekey_types::{LogIndex, NodeId, ShardId};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::{
    group::{batcher::LeaderError, shard::Shard},
    membership::groups::Groups,
};

/// How long a read waits for one replica before it asks the others, too.
const HEDGE_AFTER: Duration = Duration::from_millis(100);
/// How long a read waits for a replica to apply an entry. The leader may have sent an index that does not exist.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// An answer, and the index of the last entry in the state that gave it.
pub(crate) type Answer = (QueryResult, LogIndex);

/// Asks a shard's leader for a linearizable read.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadLeader {
    pub(crate) shard: ShardId,
    pub(crate) query: Query,
}

/// Asks a shard's leader for its [read index](crate::group::raft_group::Group::confirm_leadership).
#[derive(Serialize, Deserialize)]
pub(crate) struct GetReadIndex {
    pub(crate) shard: ShardId,
}

/// Reads from the receiving node's replica, once that has applied the entry at `index`.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadApplied {
    pub(crate) shard: ShardId,
    pub(crate) query: Query,
    pub(crate) index: LogIndex,
}

/// One attempt to read from a shard that another node leads.
pub(super) struct FollowerRead<'a> {
    pub(super) groups: &'a Groups,
    pub(super) shard: &'a Shard,
    pub(super) query: &'a Query,
    pub(super) leader: NodeId,
    pub(super) timeout: Duration,
}

impl FollowerRead<'_> {
    pub(super) async fn run(self) -> Result<Answer, LeaderError> {
        let result = if !is_compared_by_clients(self.query) {
            self.read_leader().await
        } else if has_usable_replica(self.shard) {
            self.read_own_replica().await
        } else {
            self.read_two_replicas().await
        };
        // An honest leader refuses no read. A refusal that was passed on would look like this node's own.
        result.map_err(|error| match error {
            LeaderError::NotLeader { .. } => error,
            _ => LeaderError::Unknown,
        })
    }

    async fn read_own_replica(&self) -> Result<Answer, LeaderError> {
        let request = GetReadIndex { shard: self.shard.id() };
        let index = self.groups.pool.call(self.leader, request, self.timeout).await??;
        let own = read_applied(self.shard, self.query, index);
        let others = async {
            sleep(HEDGE_AFTER).await;
            self.read_two_replicas().await
        };
        tokio::select! {
            biased;
            Some(answer) = own => Ok(answer),
            Ok(answer) = others => Ok(answer),
            else => Err(LeaderError::Unknown),
        }
    }

    async fn read_two_replicas(&self) -> Result<Answer, LeaderError> {
        if self.groups.depends_on_one_voter(self.shard.id(), self.leader) {
            return self.read_leader().await;
        }
        let mut followers = self.groups.nearest_members(self.shard.id());
        // Another id of the leader's certificate would be no second opinion.
        followers.retain(|node| node.place() != self.leader.place());
        let committed = self.shard.group.committed_index();
        // Records seldom change. So the nearest follower is asked before the index is known, which saves a round trip.
        let nearest =
            async { self.read_follower(*followers.first()?, committed, HEDGE_AFTER).await };
        let (of_leader, of_nearest) = tokio::join!(self.read_leader(), nearest);
        let (answer, index) = of_leader?;
        if of_nearest.is_some_and(|(other, _)| other == answer) {
            return Ok((answer, index));
        }

        let ask = |node| self.read_follower(node, index.max(committed), APPLY_TIMEOUT);
        let mut replies: FuturesUnordered<_> = followers.into_iter().map(ask).collect();
        let mut answers = vec![(answer, index)];
        while let Some(reply) = replies.next().await {
            let Some((answer, index)) = reply else { continue };
            if answers.iter().any(|(other, _)| *other == answer) {
                return Ok((answer, index));
            }
            answers.push((answer, index));
        }
        // While one-time prekeys are fetched rapidly, every replica may be read in a different state. So also accept an
        // answer that differs from another one only by such fetches.
        let is_later_state_of_another = |(later, _): &&Answer| {
            answers.iter().any(|(earlier, _)| differs_only_by_fetches(earlier, later))
        };
        answers.iter().find(is_later_state_of_another).cloned().ok_or(LeaderError::Unknown)
    }

    async fn read_leader(&self) -> Result<Answer, LeaderError> {
        let request = ReadLeader { shard: self.shard.id(), query: self.query.clone() };
        self.groups.pool.call(self.leader, request, self.timeout).await?
    }

    async fn read_follower(&self, node: NodeId, index: LogIndex, wait: Duration) -> Option<Answer> {
        let request = ReadApplied { shard: self.shard.id(), query: self.query.clone(), index };
        let limit = wait + self.groups.liveness.round_trip();
        self.groups.pool.call(node, request, limit).await.ok()?
    }
}

/// Reads from this node's replica, once it has applied `index` and all that it knows to be committed. Returns none if
/// that takes too long, or unless a majority has confirmed the replica's checksum.
pub(super) async fn read_applied(shard: &Shard, query: &Query, index: LogIndex) -> Option<Answer> {
    if !has_usable_replica(shard) {
        return None;
    }
    let index = index.max(shard.group.committed_index());
    let read = async {
        shard.group.applied_up_to(index).await;
        if !shard.group.integrity.may_serve().await {
            return None;
        }
        // A fault stops the node by itself.
        shard.query_replica(query).await.ok()?
    };
    let Ok(Some((answer, applied))) = timeout(APPLY_TIMEOUT, read).await else {
        // The replica did not catch up in time, or cannot serve reads.
        return None;
    };
    // A repair may have installed an older state meanwhile.
    (applied >= index).then_some((answer, applied))
}

/// Unlike [`Groups::hosts`], this includes replicas that are moving, because a quorum may depend on them.
fn has_usable_replica(shard: &Shard) -> bool {
    shard.group.is_placed_here() && shard.group.has_joined() && shard.group.alarm().is_none()
}

/// Whether the answer decides a reply or a refusal that clients compare between nodes. The other queries serve
/// operators, routing and events, or their answers are signed.
fn is_compared_by_clients(query: &Query) -> bool {
    match query {
        Query::User { .. }
        | Query::Status { .. }
        | Query::AccessKey { .. }
        | Query::Peek { .. }
        | Query::Tlog(_, TlogQuery::Proof { .. }) => true,
        Query::Tlog(..)
        | Query::Summary { .. }
        | Query::Meta(_)
        | Query::DryRun(_)
        | Query::Inspect(_) => false,
    }
}

/// Whether both are the status of a device, and `later` only lacks some one-time prekeys. Any member can fetch those,
/// so a lying node gains little by leaving them out.
fn differs_only_by_fetches(earlier: &QueryResult, later: &QueryResult) -> bool {
    let QueryResult::Status(Some(earlier)) = earlier else { return false };
    let QueryResult::Status(Some(later)) = later else { return false };
    let has_no_new_ids = later.ids.iter().all(|(first, last)| {
        first <= last && earlier.ids.iter().any(|(from, to)| from <= first && last <= to)
    });
    let mut expected = earlier.clone();
    expected.pool.count = later.pool.count;
    expected.ids.clone_from(&later.ids);
    expected.digest = later.digest;
    later.pool.count < earlier.pool.count && has_no_new_ids && *later == expected
}
