//! Linearizable reads on a node that does not lead the shard.
//!
//! A follower or learner gets only an index from the leader (Raft's ReadIndex), waits until it has
//! applied that entry, and reads its own replica. That spares the leader's disk and the link to it.
//! If the node has no replica, or its replica lags or is damaged, the leader answers.
//!
//! Both requests carry this node's vote. If this node is one of three voters, that proves the
//! leadership, so a read takes [one round trip](crate::group::read_index#one-round-trip). A node
//! that is no voter has the same proof from a [voter
//! nearby](crate::group::raft_group::Group::nearby_voter), if there is one.

use std::time::Duration;

use oncekey_state_machine::{
    codec::appended,
    query::{Query, QueryResult},
};
use oncekey_types::{LogIndex, NodeId, ShardId};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{group::error::LeaderError, replication::types::Vote, shard::handle::Shard};

/// How long a read waits for this node's replica before it asks the leader, too.
const HEDGE_AFTER: Duration = Duration::from_millis(100);

/// The result of a query, and the index of the last entry that the replica had applied.
pub(crate) type Answer = (QueryResult, LogIndex);

/// Asks a shard's leader for a linearizable read.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadLeader {
    pub(crate) shard: ShardId,
    pub(crate) query: Query,
    /// The vote that the sender had after the read began.
    pub(crate) vote: Option<Vote>,
}

/// Asks a shard's leader for its [read index](crate::group::raft_group::Group::read_index).
#[derive(Serialize, Deserialize)]
pub(crate) struct GetReadIndex {
    pub(crate) shard: ShardId,
    /// The vote that the sender had after the read began.
    pub(crate) vote: Option<Vote>,
    /// The last entry that the sender knows to be committed.
    pub(crate) committed: LogIndex,
    /// Whether the sender takes the leader's commit from the reply.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub(crate) takes_commit: Option<bool>,
}

/// Asks a voter to read linearizably for the sender, which is none.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadVoter {
    pub(crate) shard: ShardId,
    pub(crate) query: Query,
    pub(crate) leader: NodeId,
    pub(crate) timeout: Duration,
}

/// One attempt to read from a shard that another node leads.
pub(crate) struct FollowerRead<'a> {
    pub(crate) shard: &'a Shard,
    pub(crate) query: &'a Query,
    pub(crate) leader: NodeId,
    pub(crate) timeout: Duration,
}

impl FollowerRead<'_> {
    pub(super) async fn run(self) -> Result<Answer, LeaderError> {
        match self.read_nearby_voter().await {
            Some(answer) => Ok(answer),
            None => self.run_here().await,
        }
    }

    /// Returns `None` if no other voter is nearby, or if it fails or takes longer than it should.
    async fn read_nearby_voter(&self) -> Option<Answer> {
        let Self { shard, query, leader, .. } = *self;
        let group = &shard.group;
        let voter = group.nearby_voter(leader).filter(|voter| *voter != group.me)?;

        let timeout = self.timeout.min(group.liveness.peers().distance(leader)? + HEDGE_AFTER);
        let request = ReadVoter { shard: shard.id(), query: query.clone(), leader, timeout };
        group.pool.call(voter, request, timeout).await.ok()?.ok()
    }

    /// Reads without the help of another follower.
    pub(crate) async fn run_here(self) -> Result<Answer, LeaderError> {
        // Two queries always go to the leader. `Meta` is polled during a split, which is when
        // followers lag most. `Inspect` needs the current time of the shard's log, which the leader
        // assigns.
        let is_for_leader = matches!(self.query, Query::Meta(_) | Query::Inspect(_));
        let result = if is_for_leader || !self.has_usable_replica() {
            self.read_leader().await
        } else {
            self.read_own_replica().await
        };

        // A read should be retried until its deadline. Our caller, `routing::ask_leader`, would
        // give up on an error such as `Overloaded`, so we turn those errors into `Unknown`, which
        // it retries.
        result.map_err(|error| match error {
            LeaderError::NotLeader { .. } => error,
            _ => LeaderError::Unknown,
        })
    }

    fn has_usable_replica(&self) -> bool {
        let group = &self.shard.group;
        group.is_placed_here() && group.has_joined() && group.alarm().is_none()
    }

    async fn read_leader(&self) -> Result<Answer, LeaderError> {
        let vote = self.shard.group.log.vote();
        let request = ReadLeader { shard: self.shard.id(), query: self.query.clone(), vote };
        self.shard.group.pool.call(self.leader, request, self.timeout).await?
    }

    /// Gets a read index from the leader, and reads this node's replica once it has caught up.
    async fn read_own_replica(&self) -> Result<Answer, LeaderError> {
        let log = &self.shard.group.log;
        let committed = LogIndex(log.committed().map_or(0, |committed| committed.index));
        let vote = log.vote();
        let shard = self.shard.id();
        let takes_commit = vote.map(|vote| self.shard.group.has_synced_from(vote));
        let request = GetReadIndex { shard, vote, committed, takes_commit };
        let read = self.shard.group.pool.call(self.leader, request, self.timeout).await??;
        if let Some(committed) = read.committed {
            self.shard.group.note_committable(committed);
        }

        // If the replica is slow or cannot answer, send the whole query to the leader as well, and
        // take whichever result comes first.
        let hedge = async {
            sleep(HEDGE_AFTER).await;
            self.read_leader().await
        };
        tokio::select! {
            biased;
            Some(answer) = self.read_when_applied(read.index) => Ok(answer),
            result = hedge => result,
        }
    }

    /// Reads from this node's replica once it has applied `index`. Returns `None` if the replica
    /// cannot be read, or if no majority has confirmed its checksum.
    async fn read_when_applied(&self, index: LogIndex) -> Option<Answer> {
        let group = &self.shard.group;
        group.applied_up_to(index).await;
        if !group.integrity.may_serve().await {
            return None;
        }

        // We can drop a fault here, because it has already been raised and will stop the node.
        let (answer, applied) = self.shard.query_replica(self.query).await.ok()??;
        // Check the index again. If the replica was found damaged while we waited, its repair may
        // have installed a snapshot from before `index`.
        (applied >= index).then_some((answer, applied))
    }
}
