//! Confirms leadership before a read.
//!
//! A read needs proof that a quorum followed this leader after the read began, so that no other
//! leader had been elected. We use no lease, because a paused process or a clock jump can break it.
//! Usually the proof is a round of heartbeats, of which openraft counts only those that it sent
//! after the read began (Ongaro, *Consensus: Bridging Theory and Practice*, section 6.4).
//!
//! The *read index* is the leader's commit index, or the last entry that it has
//! [announced](crate::group::early_commit#reads) if that is later. A replica that has applied it
//! has every write that was acknowledged before the read began.
//!
//! # One round trip
//!
//! A follower that asks for a read can bring the proof with it, which saves that round:
//!
//! 1. After the read has begun, the follower reads its own vote, and sends it along.
//! 2. The leader checks that this is the vote by which it leads, and that the two nodes are a
//!    quorum of each voter set.
//!
//! A later leader needs the votes of a quorum, and so of one of the two. But both still had this
//! leader's vote after the read began, and a vote never goes back. So no later leader had been
//! elected by then, and this leader's read index covers every write that was acknowledged before.
//!
//! The leader must also have committed an entry in its own term. Until then, its commit index may
//! miss writes of earlier leaders, and it may not know the current voters. Afterwards, any
//! candidate uses voter sets whose quorums overlap with this leader's, because the membership
//! changes by one step of joint consensus at a time.
//!
//! Without such a proof, a leader with distant followers asks enough of them for their votes, and
//! the same argument holds. It does not rely on heartbeats alone, because openraft sends a follower
//! one at a time, so a read could wait for two round trips.
//!
//! No vote may come from openraft's metrics, which can lag behind a vote that was granted. The
//! follower's comes from its log store, which has a vote before anybody learns of it. The leader's
//! comes from openraft's own state, which stops leading at a restart. The log store would then
//! still show this node as the leader, with an old commit index.

use std::time::Duration;

use futures_util::future::join_all;
use oncekey_state_machine::codec::appended;
use oncekey_types::{LogIndex, NodeId, ShardId};
use openraft::{
    RaftState, ReadPolicy,
    errors::{LinearizableReadError, RaftError},
    raft::linearizable_read::LinearizerOption,
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    environment::poll::poll_once,
    group::{error::LeaderError, raft_group::Group},
    replication::types::{LogId, TypeConfig, Vote, is_quorum},
};

/// Extra time that a voter has to reply, on top of its liveness timeout.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The vote that a follower had after a read began.
#[derive(Clone, Copy)]
pub(crate) struct FollowerVote {
    pub(crate) follower: NodeId,
    pub(crate) vote: Vote,
}

/// The entry that a replica must have applied before it serves a read.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadIndex {
    pub(crate) index: LogIndex,
    /// The leader's last commit, which spares a follower the wait for the next append.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub(crate) committed: Option<LogId>,
}

/// Asks a follower for the vote that it has now.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetVote {
    pub(crate) shard: ShardId,
}

impl Group {
    /// Confirms that this node leads, and returns the read index. Sends no heartbeats if the vote
    /// of the node that has asked for the read is proof enough.
    pub(crate) async fn read_index(
        &self,
        asker: Option<FollowerVote>,
    ) -> Result<ReadIndex, LeaderError> {
        // What is announced later was not acknowledged before the read, and would only delay it.
        let announced = self.announced();
        let committed = match self.commit_proven_by(asker.into_iter().collect()).await {
            Some(committed) => committed,
            None => tokio::select! {
                biased;
                Some(committed) = self.commit_proven_by_votes() => committed,
                committed = self.commit_proven_by_heartbeats() => committed?,
            },
        };
        let last = announced.map_or(committed, |announced| announced.max(committed));

        // Heartbeats may have returned the first entry of this term, which a later leader can have
        // replaced. That is a safe read index, but no follower must commit it.
        Ok(ReadIndex { index: LogIndex(last.index), committed: self.log.committed() })
    }

    /// Waits until this leader's replica can serve a linearizable read. `asker` is as in
    /// [`Self::read_index`].
    pub(crate) async fn confirm_leadership(
        &self,
        asker: Option<FollowerVote>,
    ) -> Result<(), LeaderError> {
        let index = self.read_index(asker).await?.index;
        let applied = timeout(self.confirm_timeout(), self.applied_up_to(index)).await;

        // The integrity is checked last. A replica that became damaged meanwhile has skipped
        // entries, although Raft counts them as applied, so its state may be older than the index.
        let may_serve = applied.is_ok() && self.integrity.may_serve().await;
        may_serve.then_some(()).ok_or(LeaderError::NotLeader { leader: None })
    }

    /// Sends the commit index at once, if it is beyond what a follower that wants to read
    /// knows as `committed`. Otherwise the index would wait for the next entry, and then queue
    /// behind it.
    pub(crate) fn announce_commits_after(&self, committed: LogIndex) {
        if self.log.committed().is_some_and(|own| own.index > committed.0) {
            // If openraft's queue is full, the follower only waits a little longer.
            let _ = poll_once(self.raft.trigger().heartbeat());
        }
    }

    async fn commit_proven_by(&self, votes: Vec<FollowerVote>) -> Option<LogId> {
        votes.first()?;
        let me = self.me;
        self.raft.with_raft_state(move |state| proven_commit(state, me, &votes)).await.ok()?
    }

    async fn commit_proven_by_votes(&self) -> Option<LogId> {
        let ask = async |follower| {
            let reply =
                self.pool.call(follower, GetVote { shard: self.id }, self.confirm_timeout());
            Some(FollowerVote { follower, vote: reply.await.ok()?? })
        };
        let votes = join_all(self.distant_majority()?.into_iter().map(ask)).await;
        self.commit_proven_by(votes.into_iter().flatten().collect()).await
    }

    async fn commit_proven_by_heartbeats(&self) -> Result<LogId, LeaderError> {
        let timeout = self.confirm_timeout();
        let read = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeout);
        let confirmed = self.raft.ensure_linearizable(read).await;
        let read_log_id = confirmed.map_err(|error| match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
                LeaderError::NotLeader { leader: forward.leader_id }
            }
            RaftError::APIError(_) => LeaderError::NotLeader { leader: None },
            RaftError::Fatal(_) => LeaderError::Unknown,
        })?;
        Ok(*read_log_id.log_id())
    }

    /// The heartbeat for a read may have to wait for the reply to an earlier one.
    fn confirm_timeout(&self) -> Duration {
        CONFIRM_TIMEOUT + self.liveness.timing.node_timeout() + 4 * self.liveness.round_trip()
    }
}

/// Returns the last commit of the leader `me`, if the `votes` prove that no other leader
/// has committed a later entry before the read. The module's overview has the argument.
fn proven_commit(
    state: &RaftState<TypeConfig>,
    me: NodeId,
    votes: &[FollowerVote],
) -> Option<LogId> {
    let vote = state.vote_ref();
    let committed = state.local_committed()?;
    let voter_sets = state.membership_state.effective().membership().get_joint_config();

    let is_leader = state.server_state.is_leader();
    let has_same_vote = votes.iter().all(|follower| follower.vote == *vote);
    let has_own_commit = committed.leader_id == vote.leader_id;
    let has_voted = |voter| voter == me || votes.iter().any(|vote| vote.follower == voter);
    let are_quorum = is_quorum(has_voted, voter_sets);
    let is_proven = is_leader && has_same_vote && has_own_commit && are_quorum;
    is_proven.then_some(*committed)
}
