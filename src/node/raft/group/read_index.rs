//! Confirms leadership before a read.
//!
//! A read needs proof that a quorum followed this leader after the read began, so that no other
//! leader had been elected. We use no lease, because a paused process or a clock jump can break it.
//! Usually the proof is a round of heartbeats, of which openraft counts only those that it sent
//! after the read began (Ongaro, *Consensus: Bridging Theory and Practice*, section 6.4).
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
//! elected by then, and this leader has committed every write that was acknowledged before.
//!
//! The leader must also have committed an entry in its own term. Until then, its commit index may
//! miss writes of earlier leaders, and it may not know the current voters. Afterwards, any candidate
//! uses voter sets whose quorums overlap with this leader's, because the membership changes by one
//! step of joint consensus at a time.
//!
//! Neither vote may come from openraft's metrics, which can lag behind a vote that was granted. The
//! follower's comes from its log store, which has a vote before anybody learns of it. The leader's
//! comes from openraft's own state, which stops leading at a restart. The log store would then
//! still show this node as the leader, with an old commit index.

use std::time::Duration;

use oncekey_types::{LogIndex, NodeId};
use openraft::{
    RaftState, ReadPolicy,
    errors::{LinearizableReadError, RaftError},
    raft::linearizable_read::LinearizerOption,
};
use tokio::time::timeout;

use crate::{
    environment::poll::poll_once,
    group::{error::LeaderError, raft_group::Group},
    replication::types::{TypeConfig, Vote, is_quorum},
};

/// Extra time that a voter has to reply, on top of its liveness timeout.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The vote that a follower had after a read began.
#[derive(Clone, Copy)]
pub(crate) struct FollowerVote {
    pub(crate) follower: NodeId,
    pub(crate) vote: Vote,
}

impl Group {
    /// Like [`Self::confirm_leadership`], for a read that another node has asked for. Sends no
    /// heartbeats if that node's vote is proof enough.
    pub(crate) async fn confirm_leadership_with(
        &self,
        asker: Option<FollowerVote>,
    ) -> Result<LogIndex, LeaderError> {
        let Some(asker) = asker else { return self.confirm_leadership().await };
        let me = self.me;
        let proven = self.raft.with_raft_state(move |state| read_index(state, me, asker)).await;
        let Ok(Some(index)) = proven else { return self.confirm_leadership().await };

        let applied = timeout(self.confirm_timeout(), self.applied_up_to(index)).await;
        applied.map_err(|_| LeaderError::NotLeader { leader: None })?;
        self.check_integrity().await?;
        Ok(index)
    }

    /// Sends the commit index at once, if it is beyond what a follower that wants to read knows as
    /// `committed`. Otherwise the index would wait for the next entry, and then queue behind it.
    pub(crate) fn announce_commits_after(&self, committed: LogIndex) {
        if self.log.committed().is_some_and(|own| own.index > committed.0) {
            // If openraft's queue is full, the follower only waits a little longer.
            let _ = poll_once(self.raft.trigger().heartbeat());
        }
    }

    /// Performs a ReadIndex check: waits until a quorum has confirmed this leader and this replica
    /// has applied the read index. Returns that index. Any replica that has applied it can serve a
    /// linearizable read.
    pub(crate) async fn confirm_leadership(&self) -> Result<LogIndex, LeaderError> {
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

        self.check_integrity().await?;
        Ok(LogIndex(read_log_id.index()))
    }

    /// The heartbeat for a read may have to wait for the reply to an earlier one.
    fn confirm_timeout(&self) -> Duration {
        CONFIRM_TIMEOUT + self.liveness.timing.node_timeout() + 4 * self.liveness.round_trip()
    }

    /// Call this only after the read index is applied. A replica that became damaged meanwhile has
    /// skipped entries, although Raft counts them as applied, so its state may be older than that.
    async fn check_integrity(&self) -> Result<(), LeaderError> {
        let may_serve = self.integrity.may_serve().await;
        may_serve.then_some(()).ok_or(LeaderError::NotLeader { leader: None })
    }
}

/// Returns the commit index of the leader `me`, if the vote of `asker` proves that it covers every
/// write from before the read. The module's overview has the argument.
fn read_index(state: &RaftState<TypeConfig>, me: NodeId, asker: FollowerVote) -> Option<LogIndex> {
    let vote = state.vote_ref();
    let committed = state.local_committed()?;
    let voter_sets = state.membership_state.effective().membership().get_joint_config();

    let is_leader = state.server_state.is_leader();
    let has_same_vote = asker.vote == *vote;
    let has_own_commit = committed.leader_id == vote.leader_id;
    let are_quorum = is_quorum(|voter| voter == me || voter == asker.follower, voter_sets);
    let is_proven = is_leader && has_same_vote && has_own_commit && are_quorum;
    is_proven.then_some(LogIndex(committed.index))
}
