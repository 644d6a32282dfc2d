//! Changes of a group's members and of its leader.
//!
//! A new node joins as a learner, and becomes a voter only after it has applied the group's log.
//! Every other voter must also have connected to it, so that all of them know the identity of its
//! disk, and would notice if the node came back with a different disk.
//!
//! The voters change only while a majority of the new voters is up, because otherwise the group
//! could no longer commit anything. openraft uses joint consensus, or a single entry if every old
//! quorum overlaps every new quorum. Changes are idempotent: a retry continues where the last
//! attempt stopped.
//!
//! The group accepts no writes from the start of a leadership transfer until there is a new leader.
//! So leadership is transferred only to a node that is ready to take over, and a failed transfer is
//! not retried.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use oncekey_types::{NodeId, ShardId};
use openraft::{ChangeMembers, raft::AppendEntriesRequest};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cluster::{
        placement::Replicas,
        state::{ClusterRefusal, ClusterState},
    },
    environment::fault::chain,
    group::{raft_group::Group, read_index::CONFIRM_TIMEOUT},
    replication::{
        network::{Append, AppendResponse, Heartbeat},
        types::{LogId, Vote},
    },
    transport::pool::ListPeers,
};

/// A new node becomes a voter when it applies the leader's last entry within this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the leader is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Timeout for each of the two steps of a transfer, in addition to some round trips: the target
/// catches up, and then wins its election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of entries that a node may be behind when leadership is transferred to it. The
/// node receives the missing entries before it campaigns.
const LAG_MAX: u64 = 100;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum GroupChange {
    /// Make these nodes the members of the group, and no others. Old members are removed only after
    /// the `awaited` learners have caught up. A learner that is down is not waited for.
    SetMembers { to: Replicas, awaited: BTreeSet<NodeId> },
    /// Make the voter `to` the leader.
    TransferLeadership { to: NodeId },
}

/// Asks the leader of a group to make a change.
#[derive(Serialize, Deserialize)]
pub(crate) struct ChangeGroup {
    pub(crate) group: ShardId,
    pub(crate) change: GroupChange,
}

/// Asks a node for the index of the last entry that it has applied.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetApplied {
    pub(crate) group: ShardId,
}

/// Why one attempt at a [`GroupChange`] has failed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ChangeFailure {
    NotLeader {
        leader: Option<NodeId>,
    },
    NotAVoter {
        node: NodeId,
    },
    NotConnected {
        node: NodeId,
        by: NodeId,
    },
    /// A new member has not caught up yet.
    Behind {
        node: NodeId,
    },
    /// The leader tried and failed.
    Other(String),
    /// The leader did not reply. This variant is never sent to another node, and has no number in
    /// the encoding, so it must stay the last.
    #[serde(skip)]
    NoReply(String),
}

/// Why members or leaders were not changed. Repeating the request continues where it stopped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The membership group refuses the change.
    #[error(transparent)]
    Refused(#[from] ClusterRefusal),
    /// The membership group has no leader with a quorum. The change may still be committed.
    #[error(
        "the membership group has no leader with a quorum: start most of the nodes. If their disks are lost, make \
         a new cluster (docs/operate/recovery.md)"
    )]
    NoQuorum,
    /// The change is committed, but was not finished in time. It continues.
    #[error("the change is in progress: {0}")]
    Unfinished(String),
    /// The node cannot form a cluster.
    #[error("{0}")]
    CannotBootstrap(String),
    /// Only a voter can become the leader.
    #[error("node {0} is not a voter of the shard")]
    NotAVoter(NodeId),
    /// A voter has not connected to the new node yet, so it would not notice if that node came back
    /// with a different disk.
    #[error("node {by} has not connected to node {node} yet")]
    NotConnected {
        node: NodeId,
        /// The voter.
        by: NodeId,
    },
    #[error("the cluster has no such shard")]
    UnknownShard,
    /// The leader of a shard refused or did not reply in time.
    #[error("shard {shard}: {reason}")]
    Shard { shard: ShardId, reason: String },
}

impl Group {
    /// Asks the leader to make the change, and retries until `deadline`. The deadline is extended
    /// for as long as a new member is catching up, because copying a shard may take hours. If a
    /// copy cannot finish, the planner (`membership/plan.rs`) cancels the move.
    pub(crate) async fn change(
        &self,
        change: &GroupChange,
        mut deadline: Instant,
    ) -> Result<(), ChangeError> {
        let time_limit = deadline.saturating_duration_since(Instant::now());
        let mut hint = None;
        loop {
            let result = match hint.take().or_else(|| self.routing_leader()) {
                // A transfer replaces the leader itself, so the request must not be cancelled when
                // the leader changes.
                Some(leader) if matches!(change, GroupChange::TransferLeadership { .. }) => {
                    self.ask_for(change, leader, deadline).await
                }
                Some(leader) => self
                    .unless_replaced(leader, self.ask_for(change, leader, deadline))
                    .await
                    .unwrap_or(Err(ChangeFailure::NotLeader { leader: None })),
                None => Err(ChangeFailure::NotLeader { leader: None }),
            };
            let Err(failure) = result else { return Ok(()) };

            if let ChangeFailure::Behind { .. } = failure {
                deadline = Instant::now() + time_limit;
            }
            let is_final = matches!(
                (&failure, change),
                (ChangeFailure::NotAVoter { .. }, _)
                    | (ChangeFailure::Other(_), GroupChange::TransferLeadership { .. })
            );
            if is_final || Instant::now() + RETRY_PAUSE >= deadline {
                return Err(self.change_error(failure));
            }

            if let ChangeFailure::NotLeader { leader } = failure {
                hint = leader;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Makes one attempt at `change` on `leader`, which may be this node.
    async fn ask_for(
        &self,
        change: &GroupChange,
        leader: NodeId,
        deadline: Instant,
    ) -> Result<(), ChangeFailure> {
        let no_reply = |reason: String| Err(ChangeFailure::NoReply(reason));
        let left = deadline.saturating_duration_since(Instant::now());

        if leader == self.me {
            let changed = timeout(left, self.change_as_leader(change)).await;
            return changed.unwrap_or_else(|_| no_reply("no quorum in time".to_owned()));
        }
        let request = ChangeGroup { group: self.id, change: change.clone() };
        let reply = self.pool.call(leader, request, left).await;
        reply.unwrap_or_else(|error| no_reply(error.to_string()))
    }

    fn change_error(&self, failure: ChangeFailure) -> ChangeError {
        let reason = match failure {
            ChangeFailure::NotConnected { node, by } => {
                return ChangeError::NotConnected { node, by };
            }
            ChangeFailure::NotAVoter { node } => return ChangeError::NotAVoter(node),
            ChangeFailure::NotLeader { .. } => "no leader was found in time".to_owned(),
            ChangeFailure::Behind { node } => format!("node {node} has not caught up"),
            ChangeFailure::Other(reason) | ChangeFailure::NoReply(reason) => reason,
        };
        ChangeError::Shard { shard: self.id, reason }
    }

    /// Makes the change, if this node leads the group.
    pub(crate) async fn change_as_leader(&self, change: &GroupChange) -> Result<(), ChangeFailure> {
        let leader = self.raft_leader();
        if leader != Some(self.me) {
            return Err(ChangeFailure::NotLeader { leader });
        }
        // A leader that was idle must contact a quorum before it accepts a change.
        if self.confirm_leadership(None).await.is_err() {
            return Err(ChangeFailure::NotLeader { leader: None });
        }

        match change {
            GroupChange::SetMembers { to, awaited } => {
                self.set_members_while_planned(to, awaited).await
            }
            GroupChange::TransferLeadership { to } => self.transfer_when_ready(*to).await,
        }
    }

    /// Runs [`Self::set_members`], but stops as soon as the membership group records another
    /// placement for the shard. The node that asked for the change cannot cancel it, and an
    /// outdated change could undo the next one.
    async fn set_members_while_planned(
        &self,
        to: &Replicas,
        awaited: &BTreeSet<NodeId>,
    ) -> Result<(), ChangeFailure> {
        let mut states = self.cluster.clone();
        let is_outdated = |state: &ClusterState| {
            state.shards.get(&self.id).is_some_and(|placement| placement.wanted() != to)
        };
        tokio::select! {
            biased;
            _ = states.wait_for(|state| is_outdated(state)) => {
                Err(failed(ClusterRefusal::PlacementConflict(self.id)))
            }
            result = self.set_members(to, awaited) => result,
        }
    }

    /// Carries out [`GroupChange::SetMembers`]. Each step is skipped if an earlier attempt has done
    /// it.
    async fn set_members(
        &self,
        Replicas { voters: wanted, learners }: &Replicas,
        awaited: &BTreeSet<NodeId>,
    ) -> Result<(), ChangeFailure> {
        let not_connected = |node| ChangeFailure::NotConnected { node, by: self.me };
        let member = |node| self.pool.member(node).ok_or(not_connected(node));
        self.transfer_unless_among(wanted).await?;

        // Add each new voter as a learner, and let it catch up.
        let current = self.members().voters;
        for new in wanted.difference(&current) {
            for voter in wanted.iter().filter(|voter| *voter != new) {
                if !self.is_connected(*voter, *new).await {
                    return Err(ChangeFailure::NotConnected { node: *new, by: *voter });
                }
            }
            if !self.members().all.contains(new) {
                self.raft.add_learner(*new, member(*new)?, false).await.map_err(failed)?;
            }
            self.wait_until_caught_up(*new).await?;
            tracing::info!(shard = %self.name(), node = new.0, "a new voter has caught up");
        }

        // Switch to the new voters, or finish a joint consensus that an earlier attempt has begun.
        if current != *wanted || self.members().incoming.is_some() {
            if !self.reaches_most_of(wanted).await {
                return Err(ChangeFailure::Other("most of the new voters are down".to_owned()));
            }

            let change = ChangeMembers::ReplaceAllVoters(wanted.clone());
            // A voter that is to become a learner stays in the group, so it keeps its replica and
            // misses no entries.
            let keeps_as_learners = !current.is_disjoint(learners);
            self.raft.change_membership(change, keeps_as_learners).await.map_err(failed)?;
            tracing::info!(shard = %self.name(), voters = ?wanted, "the voters have changed");
            if keeps_as_learners {
                self.transfer_unless_among(wanted).await?;
            }
        }

        // Add the new learners.
        let nodes = self.members().all;
        for node in learners.difference(&nodes) {
            self.raft.add_learner(*node, member(*node)?, false).await.map_err(failed)?;
        }
        for node in awaited.iter().filter(|node| self.liveness.peers().is_alive(**node)) {
            self.wait_until_caught_up(*node).await?;
        }

        // Remove the nodes that are no longer wanted.
        let is_member = |node: &NodeId| wanted.contains(node) || learners.contains(node);
        let removed: BTreeSet<NodeId> = nodes.into_iter().filter(|node| !is_member(node)).collect();
        if !removed.is_empty() {
            let change = ChangeMembers::RemoveNodes(removed);
            self.raft.change_membership(change, false).await.map_err(failed)?;
        }
        Ok(())
    }

    /// If this leader is not among the `wanted` voters, transfers leadership to a wanted node that
    /// is a voter already. After a successful transfer it returns `NotLeader`, so that the caller
    /// continues the change on the new leader.
    async fn transfer_unless_among(&self, wanted: &BTreeSet<NodeId>) -> Result<(), ChangeFailure> {
        if wanted.contains(&self.me) {
            return Ok(());
        }
        let Some(target) = self.transfer_target(wanted) else { return Ok(()) };
        self.transfer_when_ready(target).await?;
        Err(ChangeFailure::NotLeader { leader: Some(target) })
    }

    /// Waits until `node` has applied the entry that is now the last in the log. Gives up after
    /// [`CATCH_UP_TIME`], so that a change that is no longer wanted does not go on for ever.
    async fn wait_until_caught_up(&self, node: NodeId) -> Result<(), ChangeFailure> {
        let last = self.log.last().map(|last| last.index);
        let started = Instant::now();
        loop {
            if self.matched_index(node) >= last && self.applied_by(node).await >= last {
                return Ok(());
            }
            let leader = self.raft_leader();
            if leader != Some(self.me) {
                return Err(ChangeFailure::NotLeader { leader });
            }
            if started.elapsed() >= CATCH_UP_TIME {
                return Err(ChangeFailure::Behind { node });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Transfers leadership to `to` as soon as it can take over, and waits until it leads.
    async fn transfer_when_ready(&self, to: NodeId) -> Result<(), ChangeFailure> {
        if to == self.me {
            return Ok(());
        }
        if !self.has_voter(to) {
            return Err(ChangeFailure::NotAVoter { node: to });
        }

        let ready = async {
            while !self.can_take_over(to).await {
                sleep(RETRY_PAUSE).await;
            }
        };
        let failure = |problem: &str| ChangeFailure::Other(format!("node {to} {problem}"));
        let ready = timeout(self.transfer_timeout(), ready).await;
        ready.map_err(|_| failure("cannot take over leadership yet"))?;

        self.transfer_leadership(to).await.map_err(failed)?;
        match timeout(self.transfer_timeout(), self.next_leader()).await {
            Ok(leader) if leader == to => Ok(()),
            Ok(leader) => {
                Err(failure(&format!("did not become the leader, but node {leader} did")))
            }
            Err(_) => Err(failure("did not become the leader in time")),
        }
    }

    /// Whether `node` could lead in place of this node: it follows, and has applied nearly the
    /// whole log. A new leader serves nobody until it has applied all of it.
    async fn can_take_over(&self, node: NodeId) -> bool {
        // This node may just have been deposed, and then holds its successor's vote. It must not
        // send that in a heartbeat: openraft panics if a leader receives its own vote.
        let raft = self.raft_view();
        if !raft.vote.is_committed() || raft.vote.leader_id.node_id != self.me {
            return false;
        }

        let last = raft.last_log.unwrap_or(0);
        let is_near = |index: Option<u64>| last.saturating_sub(index.unwrap_or(0)) <= LAG_MAX;
        if !is_near(self.matched_index(node)) {
            return false;
        }

        let is_followed = self.is_followed_by(node, raft.vote, raft.committed);
        let (is_followed, applied) = tokio::join!(is_followed, self.applied_by(node));
        is_followed && is_near(applied)
    }

    /// The last entry that `node` has applied, or `None` if it does not reply.
    pub(crate) async fn applied_by(&self, node: NodeId) -> Option<u64> {
        let request = GetApplied { group: self.id };
        self.pool.call(node, request, self.transfer_timeout()).await.ok().flatten()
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
        let reply = self
            .pool
            .call(voter, heartbeat, CONFIRM_TIMEOUT + self.liveness.peers().timeout(voter))
            .await;
        matches!(
            reply,
            Ok(AppendResponse::Success
                | AppendResponse::Backlogged
                | AppendResponse::Conflict { .. })
        )
    }

    /// [`TRANSFER_TIMEOUT`], plus six network round trips.
    pub(crate) fn transfer_timeout(&self) -> Duration {
        TRANSFER_TIMEOUT + 6 * self.liveness.round_trip()
    }

    /// The index of the last log entry that `node` has, as far as this leader knows.
    fn matched_index(&self, node: NodeId) -> Option<u64> {
        self.matched().remove(&node)?.map(|last| last.index)
    }

    /// Chooses the next leader among the other voters that are in `wanted`. Of the voters that are
    /// alive and up to date, it takes the one in the most preferred region. If there is no such
    /// voter, it takes the one with the longest log. Returns `None` on a node that does not lead.
    pub(crate) fn transfer_target(&self, wanted: &BTreeSet<NodeId>) -> Option<NodeId> {
        let raft = self.raft_view();
        let is_eligible =
            |node: &NodeId| *node != self.me && raft.has_voter(*node) && wanted.contains(node);
        let replicas = self.matched().into_iter().filter(|(node, _)| is_eligible(node));

        let last = raft.last_log.unwrap_or(0);
        let fitness = |(node, matched): &(NodeId, Option<LogId>)| {
            let is_near = last.saturating_sub(matched.map_or(0, |log_id| log_id.index)) <= LAG_MAX;
            let is_able = is_near && self.liveness.peers().is_alive(*node);
            (is_able.then(|| Reverse(self.cluster.borrow().rank(*node))), *matched)
        };
        replicas.max_by_key(fitness).map(|(node, _)| node)
    }

    async fn reaches_most_of(&self, voters: &BTreeSet<NodeId>) -> bool {
        let is_up = async |voter: &NodeId| {
            *voter == self.me || self.pool.call(*voter, ListPeers, CALL_TIMEOUT).await.is_ok()
        };
        let up = join_all(voters.iter().map(is_up)).await;
        2 * up.into_iter().filter(|is_up| *is_up).count() > voters.len()
    }

    /// Whether `voter` has ever connected to `node`. If `voter` is this node, it tries to connect
    /// now.
    async fn is_connected(&self, voter: NodeId, node: NodeId) -> bool {
        if voter == self.me {
            return self.pool.link(node).await.is_ok();
        }
        let peers = self.pool.call(voter, ListPeers, CALL_TIMEOUT).await;
        peers.is_ok_and(|peers| peers.known.contains(&node))
    }
}

fn failed(error: impl std::error::Error) -> ChangeFailure {
    ChangeFailure::Other(chain(&error))
}
