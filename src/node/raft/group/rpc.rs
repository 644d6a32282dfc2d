//! Handles the Raft requests that other nodes send to a group: appends, votes and snapshots. Each
//! is checked before openraft sees it.

use std::time::Duration;

use oncekey_types::NodeId;
use openraft::raft::{
    AppendEntriesRequest, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::time::{Instant, timeout};

use crate::{
    environment::fault::chain,
    failover::{alarm::GroupAlarm, machine::Verdict},
    group::raft_group::Group,
    replication::{
        network::{AppendResponse, Installed},
        plausible,
        snapshot::{ShardSnapshot, SnapshotOf},
        types::{LogId, TypeConfig, Vote},
    },
};

/// Time after which a follower replies that it is still fetching a snapshot.
const INSTALL_HELD_FOR: Duration = Duration::from_secs(1);

impl Group {
    /// Counts the first request of a new leader as evidence that it is alive and leads. Normally
    /// that evidence comes from the leader's replies to pings, but right after an election those do
    /// not list the group yet. Later requests do not count, because a leader with an alarm, such as
    /// a hanging disk, may go on sending them although it should be replaced.
    fn note_new_leader(&self, vote: &Vote) {
        if *vote > self.voted_for() {
            self.failover.lock().on_leader_contact(Instant::now(), vote.leader_id.node_id);
        }
    }

    /// Whether entries from `leader` are refused at the moment, so that an election can succeed.
    fn is_log_held(&self, leader: &Vote) -> bool {
        let round_trip = self.liveness.round_trip();
        if !self.failover.lock().may_hold_log(Instant::now(), self.liveness.timing, round_trip) {
            return false;
        }

        let view = self.view();
        self.failover.lock().is_log_held(&view, leader)
    }

    /// Refuses a heartbeat while entries of this group wait for a disk that hangs.
    ///
    /// openraft answers a heartbeat without waiting for earlier entries. The leader would then
    /// count this node towards its quorum, and might even transfer its leadership here.
    pub(crate) fn check_log_progress(&self) -> Result<(), String> {
        if self.log.writing.status().is_waiting && self.alarm() == Some(GroupAlarm::LogStalled) {
            return Err("the disk of the log hangs".to_owned());
        }
        Ok(())
    }

    /// Handles an append or a heartbeat from a leader.
    pub(crate) async fn append(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResponse, String> {
        plausible::check_append(
            self.id,
            &rpc,
            self.applied(),
            self.pool.identity.pinned_version(),
        )?;
        if !rpc.entries.is_empty() && self.is_log_held(&rpc.vote) {
            return Err(format!("the voters of shard {} are electing another leader", self.name()));
        }

        // A discarded replica has no state to which it could apply entries. If the shard is placed
        // on this node again, the replica must fetch a snapshot first.
        let Some(_permit) = self.replica.permit_append() else {
            let own = self.voted_for();
            if own > rpc.vote {
                return Ok(AppendResponse::HigherVote(own));
            }
            if self.replica.is_discarded() && self.is_placed_here() && !self.replica.is_fetching() {
                self.replica.request(None);
            }
            return Err("the replica is discarded".to_owned());
        };
        self.note_new_leader(&rpc.vote);

        let has_entries = !rpc.entries.is_empty();
        let leader = rpc.vote;
        let result = self.raft.append_entries(rpc).await.map_err(|error| chain(&error))?;
        if let Ok(last) = result {
            self.note_synced(leader, last);
        }
        if has_entries && result.is_ok() {
            // This leader's log continues ours, so a snapshot that an earlier leader has demanded
            // is no longer needed.
            self.replica.end_request();
        }

        match result {
            Ok(_) if self.log.is_backlogged(self.applied()) => Ok(AppendResponse::Backlogged),
            result => Ok(result.into()),
        }
    }

    /// Responds to a pre-vote, which changes neither the term nor the vote.
    pub(crate) fn pre_vote(&self, rpc: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
        let last = self.log.last();
        let view = self.view();
        let verdict = self.failover.lock().on_pre_vote(&view, rpc.vote.leader_id.node_id);

        // Only the logs are compared. A candidate with an old term learns the current term in the
        // election.
        let is_granted = verdict == Verdict::Consider && rpc.last_log_id >= last;
        VoteResponse::new(view.raft.vote, last, is_granted)
    }

    /// Responds to a request for a vote.
    pub(crate) async fn vote(
        &self,
        mut rpc: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, String> {
        if self.judge_vote_request(rpc.vote.leader_id.node_id) == Verdict::Refuse {
            return Ok(VoteResponse::new(self.voted_for(), self.log.last(), false));
        }

        // openraft refuses votes during its leader lease, unless the request says that the current
        // leader has transferred its leadership. The verdict above takes the place of that lease,
        // so every request is marked as a transfer to bypass it.
        rpc.leadership_transfer_from = Some(self.current_vote().await?);
        self.raft.vote(rpc).await.map_err(|error| chain(&error))
    }

    fn judge_vote_request(&self, candidate: NodeId) -> Verdict {
        let view = self.view();
        self.failover.lock().on_vote_request(&view, candidate)
    }

    /// Handles a leader's announcement that it transfers its leadership. From now on this node may
    /// vote for another one, and it campaigns if it is the target.
    pub(crate) async fn transfer_leader(
        &self,
        rpc: TransferLeaderRequest<TypeConfig>,
    ) -> Result<TransferLeaderResponse<TypeConfig>, String> {
        let leader = rpc.from_leader();
        if self.voted_for() == *leader {
            self.failover.lock().on_transfer(leader.leader_id.term);
        }
        self.raft.handle_transfer_leader(rpc).await.map_err(|error| chain(&error))
    }

    /// The vote that openraft holds now. [`Self::voted_for`] reads its metrics, which lag behind.
    async fn current_vote(&self) -> Result<Vote, String> {
        self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|error| chain(&error))
    }

    /// Answers [`InstallSnapshot`](crate::replication::network::InstallSnapshot).
    ///
    /// The request carries no data. Unless this replica's state has the entry `needed`, the task in
    /// `repair/snapshots.rs` fetches a newer state, and the reply is `None` until that is
    /// installed.
    pub(crate) async fn install_snapshot(
        &self,
        vote: Vote,
        needed: Option<LogId>,
    ) -> Result<Option<Installed>, String> {
        let own = self.current_vote().await?;
        if own > vote {
            return Ok(Some(Installed { vote: own, last: None }));
        }
        self.note_new_leader(&vote);

        if self.state_with(needed).is_none() {
            self.replica.request(needed);
            let _ = timeout(INSTALL_HELD_FOR, self.replica.request_ended()).await;
        }
        let Some(_permit) = self.replica.permit_append() else { return Ok(None) };
        let Some(meta) = self.state_with(needed) else { return Ok(None) };

        let last = meta.last_log_id;
        let snapshot = SnapshotOf { meta, snapshot: ShardSnapshot::OnDisk };
        let vote = self.replica.hand_to_raft(vote, snapshot).await?;
        Ok(Some(Installed { vote, last }))
    }
}
