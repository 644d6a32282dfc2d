//! One Raft group on this node: that of a shard, or that of the membership.
//!
//! A node runs every group of its cluster. Where a node is not a member of a group, the group costs
//! memory and no work.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use oncekey_storage::state::ShardStore;
use oncekey_types::{LogIndex, NodeId, ShardId};
use openraft::{
    async_runtime::{Instant as _, WatchReceiver},
    errors::Fatal,
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::{
    cluster::{
        member::Member,
        state::{ClusterState, group_name},
    },
    environment::{Blocking, fault::chain, poll::poll_once},
    failover::{
        alarm::GroupAlarm,
        destination::Destination,
        freshness::{Freshness, Sender},
        machine::Failover,
        view::{self, RaftView, View},
    },
    group::replica::Replica,
    liveness::{
        detector::Liveness,
        messages::{Fitness, ReadPoint},
    },
    replication::{
        applier::ApplyThread,
        comparison::{ChecksumAt, Comparison},
        followers::Followers,
        integrity::Integrity,
        log_clock::LogClock,
        log_store::LogStore,
        metrics::ShardMetrics,
        records::read_header,
        staging_space::StagingSpace,
        state_machine::Raft,
        types::{EntryResult, LogId, Proposal, SnapshotMeta, TypeConfig, Vote},
    },
    transport::pool::PeerPool,
};

/// How long a comparison waits for voters that are behind.
const COMPARISON_MAX: Duration = Duration::from_secs(20);

/// An openraft instance with its log and its state, and what this node knows about the group's
/// leader. `rpc.rs`, `early_commit.rs`, `read_index.rs` and `voters.rs` add further methods.
pub(crate) struct Group {
    /// The shard, or the membership group.
    pub(crate) id: ShardId,
    pub(crate) me: NodeId,
    pub(super) raft: Raft,
    pub(crate) log: LogStore,
    /// The membership group does not use this clock, because its entries have no time.
    pub(crate) log_clock: Arc<LogClock>,
    pub(crate) store: ShardStore,
    pub(crate) applier: Arc<ApplyThread>,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) blocking: Blocking,
    pub(crate) replica: Replica,
    pub(crate) metrics: Arc<ShardMetrics>,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) followers: Arc<Followers>,
    /// The state of the membership on this node.
    pub(crate) cluster: watch::Receiver<Arc<ClusterState>>,
    /// Nothing else is locked or awaited under this lock, so take a view first.
    pub(super) failover: Mutex<Failover>,
    pub(super) freshness: Mutex<Freshness>,
    pub(super) early_commit: Mutex<EarlyCommit>,
    /// Where requests go, as `failover` has last decided.
    pub(crate) destination: watch::Sender<Destination>,
}

/// What this node knows for [early commits](crate::group::early_commit). Each id only grows.
#[derive(Clone, Copy, Default)]
pub(super) struct EarlyCommit {
    /// The last entry that this node has announced as a leader.
    pub(super) announced: Option<LogId>,
    /// The last entry that a leader has announced to this node.
    pub(super) synced_by_leader: Option<LogId>,
    /// The last entry that this node has accepted from the leader that wrote it, and has synced.
    pub(super) synced_here: Option<LogId>,
}

/// What a [`Group`] is made of.
pub(crate) struct GroupParts {
    pub(crate) id: ShardId,
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) log_clock: Arc<LogClock>,
    pub(crate) store: ShardStore,
    pub(crate) applier: Arc<ApplyThread>,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) blocking: Blocking,
    pub(crate) staging_space: Arc<StagingSpace>,
    pub(crate) metrics: Arc<ShardMetrics>,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) followers: Arc<Followers>,
    pub(crate) cluster: watch::Receiver<Arc<ClusterState>>,
}

/// The members of a group as this replica knows them.
pub(crate) struct GroupMembers {
    pub(crate) voters: BTreeSet<NodeId>,
    /// Voters and learners.
    pub(crate) all: BTreeSet<NodeId>,
    /// While the voters change by joint consensus, the new ones.
    pub(crate) incoming: Option<BTreeSet<NodeId>>,
}

impl Group {
    pub(crate) fn new(parts: GroupParts) -> Self {
        let is_discarded = Arc::clone(&parts.applier.is_discarded);
        Self {
            id: parts.id,
            me: parts.me,
            replica: Replica::new(parts.id, parts.raft.clone(), is_discarded, parts.staging_space),
            raft: parts.raft,
            log: parts.log,
            log_clock: parts.log_clock,
            store: parts.store,
            applier: parts.applier,
            integrity: parts.integrity,
            blocking: parts.blocking,
            metrics: parts.metrics,
            failover: Mutex::new(Failover::new(parts.pool.ticks)),
            pool: parts.pool,
            liveness: parts.liveness,
            followers: parts.followers,
            cluster: parts.cluster,
            destination: watch::Sender::default(),
            freshness: Mutex::default(),
            early_commit: Mutex::default(),
        }
    }

    /// The group's name in logs.
    pub(crate) fn name(&self) -> String {
        group_name(self.id)
    }

    /// The leader as openraft knows it. It may be lost, so requests go to [`Self::routing_leader`].
    pub(crate) fn raft_leader(&self) -> Option<NodeId> {
        self.raft.metrics().borrow_watched().current_leader
    }

    /// See [`Failover::leads`].
    pub(crate) fn leads(&self) -> bool {
        let raft = self.raft_view();
        self.failover.lock().leads(&raft)
    }

    /// See [`Failover::live_leader`].
    pub(crate) fn live_leader(&self) -> Option<NodeId> {
        let view = self.view();
        self.failover.lock().live_leader(&view)
    }

    /// The node to which requests go, also on a node without a replica.
    pub(crate) fn routing_leader(&self) -> Option<NodeId> {
        self.destination.borrow().leader()
    }

    /// Waits for a `request` to `leader`, but returns `None` as soon as another node becomes the
    /// leader or an outage begins. A leader with an alarm keeps its connections and may never
    /// reply, and dialling across a network partition takes long.
    pub(crate) async fn unless_replaced<T>(
        &self,
        leader: NodeId,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let mut destinations = self.destination.subscribe();
        // `leader` may come from a redirect, and be newer than our destination. So the destination
        // may already differ from `leader`, and only a later change of it ends the wait.
        let before = *destinations.borrow();
        let is_another = |now: &Destination| *now != before && now.leader() != Some(leader);
        tokio::select! {
            biased;
            reply = request => Some(reply),
            _ = destinations.wait_for(is_another) => None,
        }
    }

    pub(crate) fn alarm(&self) -> Option<GroupAlarm> {
        self.failover.lock().alarm().cloned()
    }

    /// See [`Failover::is_stuck`].
    pub(crate) fn is_stuck(&self) -> bool {
        self.failover.lock().is_stuck()
    }

    /// See [`Failover::fitness`].
    pub(crate) fn fitness(&self, now: Instant) -> Fitness {
        self.failover.lock().fitness(now)
    }

    /// Time without a live leader after which the group's requests fail at once.
    pub(crate) fn outage_after(&self) -> Duration {
        view::outage_after(self.liveness.round_trip())
    }

    /// Compares a recent checksum of this replica with those of the voters, and updates its
    /// [`Integrity`].
    pub(crate) async fn compare(&self, own: ChecksumAt) -> Comparison {
        let began = Instant::now();
        loop {
            let members = Arc::clone(&self.raft.metrics().borrow_watched().membership_config);
            let is_alive = |voter| self.liveness.peers().is_alive(voter);
            let comparison = Comparison::new(self.me, own, self.integrity.origin(), &members);
            let comparison = comparison.ask(&self.pool, self.id, is_alive).await;
            self.integrity.conclude(own, &comparison);
            if !comparison.is_worth_repeating() || began.elapsed() > COMPARISON_MAX {
                return comparison;
            }
        }
    }

    pub(super) fn view(&self) -> View {
        View { group: self.id, raft: self.raft_view(), peers: self.liveness.peers() }
    }

    pub(crate) fn raft_view(&self) -> RaftView {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        RaftView {
            me: self.me,
            term: metrics.current_term,
            vote: metrics.vote,
            leader: metrics.current_leader,
            members: Arc::clone(&metrics.membership_config),
            last_log: metrics.last_log_index,
            committed: metrics.local_committed,
            applied: metrics.last_applied,
            checkpointed: metrics.snapshot,
            purged: metrics.purged,
            quorum_acked_ago: metrics.last_quorum_acked.map(|at| at.elapsed()),
        }
    }

    /// The last entry that each voter and learner is known to have. Empty unless this node leads.
    pub(crate) fn matched(&self) -> BTreeMap<NodeId, Option<LogId>> {
        self.raft.metrics().borrow_watched().replication.clone().unwrap_or_default()
    }

    /// The candidate or leader that this node voted for last, or follows.
    pub(crate) fn voted_for(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.raft.metrics().borrow_watched().last_applied
    }

    /// Describes this replica's state as a snapshot, if it has the entry `needed` and is not
    /// discarded. Entries that a damaged replica has skipped count as applied, because its repair
    /// will apply them.
    pub(crate) fn state_with(&self, needed: Option<LogId>) -> Option<SnapshotMeta> {
        let header = read_header(&self.store).ok().filter(|header| !header.is_discarded)?;
        // If Raft is ahead of the header, the header's members may be outdated. That is harmless,
        // because Raft ignores a snapshot that it has already applied.
        let last_log_id = header.applied.max(self.applied());
        let meta = SnapshotMeta { last_log_id, ..header.snapshot_meta() };
        (last_log_id >= needed).then_some(meta)
    }

    /// Why openraft has stopped, if it has. A panic leaves no error, only a closed channel.
    pub(crate) fn stopped(&self) -> Option<String> {
        let mut metrics = self.raft.metrics();
        if let Err(error) = &metrics.borrow_watched().running_state {
            return Some(chain(error));
        }

        // The first poll may only report a pending change. The second shows whether the channel is
        // closed.
        let _ = poll_once(metrics.changed());
        let is_closed = matches!(poll_once(metrics.changed()), Some(Err(_)));
        is_closed.then(|| "its Raft task has panicked".to_owned())
    }

    pub(crate) fn has_voter(&self, node: NodeId) -> bool {
        self.raft_view().has_voter(node)
    }

    /// Whether the membership places a replica on this node, now or after the current move. Also
    /// true if it has no placement for this group.
    pub(crate) fn is_placed_here(&self) -> bool {
        self.cluster.borrow().places(self.id, self.me)
    }

    /// Whether this node is a voter or a learner, as far as it knows.
    pub(crate) fn is_member(&self) -> bool {
        self.raft_view().is_listed() && !self.replica.is_discarded()
    }

    /// Whether this replica has applied the entry that made it a member. Until then, it might
    /// report users as unknown who registered long ago.
    pub(crate) fn has_joined(&self) -> bool {
        let joined = *self.raft.metrics().borrow_watched().membership_config.log_id();
        // `joined` is really the latest membership entry. If the members are changing again, that
        // entry may not be applied yet although we joined long ago. So it also suffices that this
        // replica has once caught up with a leader.
        self.is_member() && (self.applied() >= joined || self.current_at().is_some())
    }

    pub(crate) fn members(&self) -> GroupMembers {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let known = metrics.membership_config.membership();
        GroupMembers {
            voters: known.voter_ids().collect(),
            all: known.nodes().map(|(node, _)| *node).collect(),
            incoming: known.get_joint_config().get(1).cloned(),
        }
    }

    /// Waits until the leader is no longer `known`.
    async fn leader_changed_from(&self, known: Option<NodeId>) {
        let mut metrics = self.raft.server_metrics();
        loop {
            if metrics.borrow_watched().current_leader != known {
                return;
            }
            if metrics.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until another node leads, and returns it.
    pub(crate) async fn next_leader(&self) -> NodeId {
        let mut known = Some(self.me);
        loop {
            self.leader_changed_from(known).await;
            match self.raft_leader() {
                Some(leader) if leader != self.me => return leader,
                leader => known = leader,
            }
        }
    }

    /// Waits until this replica has applied the entry `index`. Never returns if openraft stops
    /// first.
    pub(crate) async fn applied_up_to(&self, index: LogIndex) {
        let mut metrics = self.raft.data_metrics();
        loop {
            let applied = metrics.borrow_watched().last_applied;
            if applied.map_or(0, |log_id| log_id.index) >= index.0 {
                return;
            }
            if metrics.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Writes the first entry of a new group, which names its `voters`, and campaigns. Fails if the
    /// group already has a vote or an entry.
    pub(crate) async fn initialize(&self, voters: BTreeMap<NodeId, Member>) -> Result<(), String> {
        self.raft.initialize(voters).await.map_err(|error| chain(&error))
    }

    /// Commits and applies one entry. Returns `None` if this node does not lead, or the outcome is
    /// unknown.
    pub(crate) async fn propose(&self, proposal: Proposal) -> Option<EntryResult> {
        Some(self.raft.client_write(proposal).await.ok()?.data)
    }

    /// Begins to make the state durable; [`RaftView::checkpointed`] shows when it is.
    pub(crate) async fn request_checkpoint(&self) {
        // This fails only if openraft has stopped, which `upkeep::maintenance` reports.
        let _ = self.raft.trigger().snapshot().await;
    }

    /// Begins to purge the log up to the entry `last`, which must be checkpointed.
    pub(crate) async fn request_purge(&self, last: u64) {
        self.followers.note_purge(last);
        // This fails only if openraft has stopped, which `upkeep::maintenance` reports.
        let _ = self.raft.trigger().purge_log(last).await;
    }

    /// Stops openraft, and waits until it no longer writes to the log or the state.
    pub(crate) async fn shutdown(&self) {
        if let Err(error) = self.raft.try_shutdown().await {
            tracing::warn!(shard = %self.name(), %error, "a group did not stop cleanly");
        }
    }

    /// Lets a test change the members behind the back of the membership group.
    #[cfg(test)]
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Transfers leadership to `to`, which campaigns when it has the whole log. This node stops
    /// leading even if `to` never does; see [`Failover::on_transfer`].
    pub(crate) async fn transfer_leadership(&self, to: NodeId) -> Result<(), Fatal<TypeConfig>> {
        let term = self.raft_view().term;
        self.failover.lock().on_transfer(term);
        self.raft.trigger().transfer_leader(to).await
    }

    /// The [`ReadPoint`] of this leader: the last entry that it has applied or announced, and how
    /// long ago a quorum acknowledged it as the leader.
    ///
    /// Returns `None` unless this node leads and has applied an entry of its own term, and with it
    /// all earlier entries. A majority must also have confirmed its state, so that no node
    /// considers the group ready while it refuses requests.
    pub(crate) fn read_point(&self) -> Option<ReadPoint> {
        if !self.integrity.is_confirmed() {
            return None;
        }

        let is_stuck = self.is_stuck();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let applied = metrics.last_applied.filter(|applied| {
            metrics.current_leader == Some(self.me)
                && applied.leader_id.term == metrics.current_term
        })?;

        let is_alone = metrics.membership_config.voter_ids().eq([self.me]);
        let ago = match metrics.last_quorum_acked {
            // openraft records no acknowledgements for a single voter.
            _ if is_alone => Duration::ZERO,
            acked => acked?.elapsed(),
        };
        let ago_ms = u64::try_from(ago.as_millis()).ok()?;

        let matched = metrics.replication.iter().flatten().map(|(_, matched)| *matched);
        let replicated = matched.min().flatten().map(|matched| matched.index);
        let log_time = self.log_clock.now();
        drop(metrics);
        let announced = self.early_commit.lock().announced;
        let index = announced.map_or(applied, |announced| announced.max(applied)).index;
        Some(ReadPoint { index, ago_ms, log_time, is_stuck, replicated })
    }

    /// The last entry that every voter and learner is known to have.
    pub(crate) fn replicated(&self) -> Option<u64> {
        self.read_point()
            .map_or_else(|| self.freshness.lock().replicated(), |point| point.replicated)
    }

    /// Notes that `node` has said that it leads this group, in its reply to a ping that was sent at
    /// `asked`.
    pub(crate) fn note_leader(&self, node: NodeId, point: Option<ReadPoint>, asked: Instant) {
        if let Some(point) = point {
            let gets_requests = self.routing_leader() == Some(node);
            let sender = if gets_requests { Sender::RoutingLeader } else { Sender::OtherLeader };
            self.freshness.lock().note_quorum(point, asked, sender);
        }

        if self.raft_leader() != Some(node) {
            return;
        }
        self.failover.lock().on_leader_contact(Instant::now(), node);
        if let Some(point) = point {
            self.note_read_point(point, asked);
        }
    }

    /// Notes the read point that the leader had when it was `asked`.
    fn note_read_point(&self, point: ReadPoint, asked: Instant) {
        self.log_clock.observe(point.log_time);
        let applied = self.raft_view().applied_index();
        self.freshness.lock().note_read_point(point, asked, applied);
    }

    /// Whether a leader on another node has had a quorum in the last seconds. A leader has none
    /// while it cannot commit its entries, for example because one of the voters needs a snapshot
    /// first.
    pub(crate) fn has_quorum_elsewhere(&self) -> bool {
        self.freshness.lock().has_quorum_elsewhere(Instant::now(), self.outage_after())
    }

    /// The time up to which this replica is known to be current: it has every write that was
    /// acknowledged earlier. Returns `None` if it has not caught up with a leader since the node
    /// started.
    pub(crate) fn current_at(&self) -> Option<Instant> {
        // A leader gets no replies to pings from itself, so it notes its own read point here.
        if let Some(point) = self.read_point() {
            self.note_read_point(point, Instant::now());
        }

        let applied = self.raft_view().applied_index();
        self.freshness.lock().current_at(applied)
    }
}
