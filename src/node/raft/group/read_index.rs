//! Confirms leadership before a read, and checks other nodes before leadership is transferred.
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

use std::{collections::BTreeSet, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use oncekey_types::{LogIndex, NodeId, ShardId};
use openraft::{
    RaftState, ReadPolicy,
    errors::{LinearizableReadError, RaftError},
    raft::{AppendEntriesRequest, linearizable_read::LinearizerOption},
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    environment::poll::poll_once,
    group::raft_group::Group,
    replication::{
        network::{Append, AppendResponse, Heartbeat},
        types::{LogId, TypeConfig, Vote, is_quorum},
    },
    shard::batcher::LeaderError,
};

/// Extra time that a voter has to reply, on top of its liveness timeout.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of entries that a node may be behind when leadership is transferred to it. The
/// node receives the missing entries before it campaigns.
pub(super) const LAG_MAX: u64 = 100;

/// Asks a node for the index of the last entry that it has applied.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetApplied {
    pub(crate) group: ShardId,
}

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
        CONFIRM_TIMEOUT + self.node_timeout() + 4 * self.liveness.round_trip()
    }

    /// Call this only after the read index is applied. A replica that became damaged meanwhile has
    /// skipped entries, although Raft counts them as applied, so its state may be older than that.
    async fn check_integrity(&self) -> Result<(), LeaderError> {
        let may_serve = self.integrity.may_serve().await;
        may_serve.then_some(()).ok_or(LeaderError::NotLeader { leader: None })
    }

    /// Whether `node` could lead in place of this node: it follows, and has applied nearly the
    /// whole log. A new leader serves nobody until it has applied all of it.
    pub(crate) async fn can_take_over(&self, node: NodeId) -> bool {
        // This node may just have been deposed, and then holds its successor's vote. It must not
        // send that in a heartbeat: openraft panics if a leader receives its own vote.
        let metrics = self.raft_metrics();
        if !metrics.vote.is_committed() || metrics.vote.leader_id.node_id != self.me {
            return false;
        }

        let matched = metrics.replication.as_ref().and_then(|followers| *followers.get(&node)?);
        let last = metrics.last_log_index.unwrap_or(0);
        let is_near = |index: Option<u64>| last.saturating_sub(index.unwrap_or(0)) <= LAG_MAX;
        if !is_near(matched.map(|id| id.index)) {
            return false;
        }

        let is_followed = self.is_followed_by(node, metrics.vote, metrics.local_committed);
        let (is_followed, applied) = tokio::join!(is_followed, self.applied_by(node));
        is_followed && is_near(applied)
    }

    /// The last entry that `node` has applied, or `None` if it does not reply.
    pub(crate) async fn applied_by(&self, node: NodeId) -> Option<u64> {
        let request = GetApplied { group: self.id };
        self.pool.call(node, request, self.transfer_timeout()).await.ok().flatten()
    }

    /// Asks all other voters concurrently. Returns true as soon as this node and the voters that
    /// agree form a majority in every voter set.
    pub(super) async fn quorum_agrees<F: Future<Output = bool>>(
        &self,
        voter_sets: &[BTreeSet<NodeId>],
        ask: impl Fn(NodeId) -> F,
    ) -> bool {
        let mut agreeing = BTreeSet::from([self.me]);
        let voters: BTreeSet<NodeId> = voter_sets.iter().flatten().copied().collect();
        let others = voters.into_iter().filter(|voter| *voter != self.me);
        let mut replies: FuturesUnordered<_> =
            others.map(|voter| ask(voter).map(move |agrees| (voter, agrees))).collect();

        while !is_quorum(|voter| agreeing.contains(&voter), voter_sets) {
            match replies.next().await {
                Some((voter, true)) => {
                    agreeing.insert(voter);
                }
                Some((_, false)) => {}
                None => return false,
            }
        }
        true
    }

    /// Asks `voter` with a heartbeat whether it follows the leader of `vote`.
    ///
    /// A voter that has received the entry `committed` replies only when the entry is on its disk,
    /// so a voter whose disk hangs fails the check. A `Conflict` reply passes: the voter accepts
    /// this leader, and the entry just has not reached it yet.
    async fn is_followed_by(&self, voter: NodeId, vote: Vote, committed: Option<LogId>) -> bool {
        let rpc = AppendEntriesRequest {
            vote,
            prev_log_id: committed,
            entries: Vec::new(),
            leader_commit: None,
        };
        let heartbeat = Heartbeat(Append { group: self.id, rpc });
        let reply =
            self.pool.call(voter, heartbeat, CONFIRM_TIMEOUT + self.liveness.timeout(voter)).await;
        matches!(
            reply,
            Ok(AppendResponse::Success
                | AppendResponse::Backlogged
                | AppendResponse::Conflict { .. })
        )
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
