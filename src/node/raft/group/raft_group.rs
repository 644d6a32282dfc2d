//! One Raft group on this node: that of a shard, or that of the membership.
//!
//! A node runs every group of its cluster. Where a node is not a member of a group, the group costs
//! memory and no work.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use oncekey_storage::state::ShardStore;
use oncekey_types::{LogIndex, NodeId, ShardId};
use openraft::{
    async_runtime::{Instant as _, WatchReceiver},
    errors::Fatal,
    metrics::RaftMetrics,
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::{
    cluster::{
        member::Member,
        state::{ClusterState, group_name},
    },
    environment::{Blocking, fault::chain, poll::poll_once},
    failover::{alarm::GroupAlarm, slow_commits::STANDBY_AFTER_SLOWNESS, view::RaftView},
    group::replica::Replica,
    liveness::{detector::Liveness, messages::ReadPoint},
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
        types::{EntryResult, LogId, Proposal, SnapshotMeta, TypeConfig, Vote, is_quorum},
    },
    transport::pool::PeerPool,
};

/// Time without a live leader after which the requests of a group fail at once. A few round trips
/// are added to it. It is longer than an election, and than the interval between the heartbeats of
/// an idle leader.
const OUTAGE_AFTER: Duration = Duration::from_secs(3);
/// How long a comparison waits for voters that are behind.
const COMPARISON_MAX: Duration = Duration::from_secs(20);

/// An openraft instance with its log and its state, and what this node knows about the group's
/// leader. `rpc.rs`, `read_index.rs` and `voters.rs` add further methods.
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
    /// [`ReadPoint::replicated`], as a leader has last reported it.
    pub(crate) replicated: Mutex<Option<u64>>,
    pub(crate) metrics: Arc<ShardMetrics>,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) followers: Arc<Followers>,
    /// The state of the membership on this node.
    pub(crate) cluster: watch::Receiver<Arc<ClusterState>>,
    /// The leader that this replica follows, and when that node last said that it leads.
    pub(crate) leader_contact: Mutex<Option<(NodeId, Instant)>>,
    /// When this replica last stopped accepting entries, so that another voter can be elected.
    pub(crate) log_held_since: Mutex<Option<Instant>>,
    /// Counts the vote requests that were passed to openraft, so that a campaign notices a rival at
    /// once. openraft's metrics show a vote only when it is on disk.
    pub(crate) vote_requests: AtomicU64,
    /// Where requests go. The `monitor` updates this field, `alarm` and `is_stuck`.
    pub(crate) destination: watch::Sender<Destination>,
    pub(crate) alarm: Mutex<Option<GroupAlarm>>,
    /// Whether entries have waited for seconds, and none was committed.
    pub(crate) is_stuck: AtomicBool,
    /// When the `monitor` has last found this node too slow as the leader.
    pub(crate) found_slow: Mutex<Option<Instant>>,
    pub(crate) freshness: Mutex<Freshness>,
    /// The last term whose leader has transferred leadership to another node.
    pub(crate) transferred_term: AtomicU64,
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

/// Where the requests of a group go.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Destination {
    /// This node has just started.
    #[default]
    Unknown,
    /// The last live leader. It may have been lost a moment ago.
    Leader(NodeId),
    /// There has been no live leader for longer than an election takes, or the replicas disagree.
    Outage,
}

impl Destination {
    pub(crate) fn leader(self) -> Option<NodeId> {
        match self {
            Self::Leader(leader) => Some(leader),
            Self::Unknown | Self::Outage => None,
        }
    }
}

/// An upper bound on how stale this replica is.
///
/// In its replies to pings, the leader sends a *read point*: a log index, and a time at which that
/// index covered every acknowledged write. Once this replica has applied the index, it is known to
/// be current as of that time.
#[derive(Default)]
pub(crate) struct Freshness {
    /// The state reflects all requests that were answered before this time.
    current_at: Option<Instant>,
    /// The pending read point: a log index, and the time that becomes `current_at` when that entry
    /// is applied.
    next: Option<(u64, Instant)>,
    /// When a leader on another node last had a quorum. A node without a replica knows only this.
    quorum_at: Option<Instant>,
}

impl Freshness {
    /// Notes that the state reflects all requests that were answered before `at`, once it has the
    /// entry `index`.
    fn note(&mut self, index: u64, at: Instant, applied: u64) {
        self.applied(applied);
        // Keep the pending read point until its entry is applied. A follower of a busy shard is
        // always a little behind, so if each new read point replaced the pending one, the follower
        // would never reach any.
        if self.next.is_none() {
            self.next = Some((index, at));
        }
        self.applied(applied);
    }

    fn applied(&mut self, index: u64) {
        if let Some((_, at)) = self.next.take_if(|(needed, _)| *needed <= index) {
            self.current_at = self.current_at.max(Some(at));
        }
    }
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
            pool: parts.pool,
            liveness: parts.liveness,
            followers: parts.followers,
            cluster: parts.cluster,
            destination: watch::Sender::default(),
            freshness: Mutex::default(),
            replicated: Mutex::default(),
            leader_contact: Mutex::default(),
            log_held_since: Mutex::default(),
            vote_requests: AtomicU64::default(),
            alarm: Mutex::default(),
            is_stuck: false.into(),
            found_slow: Mutex::default(),
            transferred_term: AtomicU64::default(),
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

    /// Whether this node leads the group and can serve it.
    pub(crate) fn leads(&self) -> bool {
        self.raft_leader() == Some(self.me)
            && !self.has_transferred_leadership()
            && !self.alarm.lock().as_ref().is_some_and(GroupAlarm::deposes_leader)
    }

    /// The node that leads and can serve, as far as this node knows. Another node's claim to lead
    /// counts only if this replica follows no live leader, because a deposed leader may still make
    /// that claim.
    pub(crate) fn live_leader(&self) -> Option<NodeId> {
        if self.leads() {
            return Some(self.me);
        }
        self.followed_leader().or_else(|| self.liveness.peers().leader_of(self.id))
    }

    /// The other node that this replica follows, if that is alive and says that it leads.
    pub(crate) fn followed_leader(&self) -> Option<NodeId> {
        self.raft_leader().filter(|leader| self.has_contact_with(*leader))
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
        self.alarm.lock().clone()
    }

    /// See [`ClusterState::rank`].
    pub(crate) fn rank(&self, node: NodeId) -> usize {
        self.cluster.borrow().rank(node)
    }

    /// How long a healthy node may pause.
    pub(crate) fn node_timeout(&self) -> Duration {
        Duration::from_millis(self.liveness.timing.node_timeout_ms)
    }

    /// [`OUTAGE_AFTER`], plus time for the distance between the nodes.
    pub(crate) fn outage_after(&self) -> Duration {
        OUTAGE_AFTER + 10 * self.liveness.round_trip()
    }

    /// Whether this node and the voters that pass `test` are a quorum. During a change of voters,
    /// that is a majority of both the old and the new ones.
    pub(crate) fn has_quorum(&self, test: impl Fn(NodeId) -> bool) -> bool {
        let known = Arc::clone(&self.raft.metrics().borrow_watched().membership_config);
        is_quorum(|voter| voter == self.me || test(voter), known.membership().get_joint_config())
    }

    /// Whether this node was recently found too slow to lead this group.
    pub(crate) fn was_slow(&self) -> bool {
        self.found_slow.lock().is_some_and(|at| at.elapsed() < STANDBY_AFTER_SLOWNESS)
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

    pub(super) fn raft_metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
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
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().any(|voter| voter == node)
    }

    /// Whether the membership places a replica on this node, now or after the current move. Also
    /// true if it has no placement for this group.
    pub(crate) fn is_placed_here(&self) -> bool {
        let cluster = self.cluster.borrow();
        cluster.shards.get(&self.id).is_none_or(|placement| placement.includes(self.me))
    }

    /// Whether this node is a voter or a learner, as far as it knows.
    pub(crate) fn is_member(&self) -> bool {
        let metrics = self.raft.metrics();
        let is_listed =
            metrics.borrow_watched().membership_config.membership().get_node(&self.me).is_some();
        is_listed && !self.replica.is_discarded()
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

    /// Transfers leadership to `to`, which campaigns when it has the whole log.
    ///
    /// From now on openraft accepts no writes in this term, even if `to` never campaigns. Normally
    /// openraft's election timer would end that state, but we have turned it off. So this node
    /// stops reporting that it leads, which lets any voter campaign.
    pub(crate) async fn transfer_leadership(&self, to: NodeId) -> Result<(), Fatal<TypeConfig>> {
        self.transferred_term.store(self.raft_view().term, Ordering::Relaxed);
        self.raft.trigger().transfer_leader(to).await
    }

    /// Whether the leader of the current term has transferred leadership to another node.
    pub(crate) fn has_transferred_leadership(&self) -> bool {
        let term = self.raft.metrics().borrow_watched().current_term;
        term == self.transferred_term.load(Ordering::Relaxed)
    }

    /// The [`ReadPoint`] of this leader: the last entry that it has applied, and how long ago a
    /// quorum acknowledged it as the leader.
    ///
    /// Returns `None` unless this node leads and has applied an entry of its own term, and with it
    /// all earlier entries. A majority must also have confirmed its state, so that no node
    /// considers the group ready while it refuses requests.
    pub(crate) fn read_point(&self) -> Option<ReadPoint> {
        if !self.integrity.is_confirmed() {
            return None;
        }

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

        let is_stuck = self.is_stuck.load(Ordering::Relaxed);
        let matched = metrics.replication.iter().flatten().map(|(_, matched)| *matched);
        let replicated = matched.min().flatten().map(|matched| matched.index);
        let log_time = self.log_clock.now();
        Some(ReadPoint { index: applied.index, ago_ms, log_time, is_stuck, replicated })
    }

    /// The last entry that every voter and learner is known to have.
    pub(crate) fn replicated(&self) -> Option<u64> {
        self.read_point().map_or_else(|| *self.replicated.lock(), |point| point.replicated)
    }

    /// Notes the read point that the leader had when it was `asked`.
    pub(crate) fn note_read_point(&self, point: ReadPoint, asked: Instant) {
        self.log_clock.observe(point.log_time);
        *self.replicated.lock() = point.replicated;
        if let Some(at) = asked.checked_sub(Duration::from_millis(point.ago_ms)) {
            let applied = self.applied().map_or(0, |applied| applied.index);
            self.freshness.lock().note(point.index, at, applied);
        }
    }

    /// Notes whether `leader` had a quorum at the time of `point`, which it sent in reply to a ping
    /// at `asked`.
    pub(crate) fn note_quorum(&self, leader: NodeId, point: ReadPoint, asked: Instant) {
        // A leader that cannot commit counts as having no quorum. But a deposed leader cannot
        // commit either, while its successor may be fine. So we accept that bad news only from the
        // leader to which we send requests.
        let gets_requests = self.routing_leader() == Some(leader);
        let mut freshness = self.freshness.lock();
        if !point.is_stuck {
            let quorum_at = asked.checked_sub(Duration::from_millis(point.ago_ms));
            freshness.quorum_at = freshness.quorum_at.max(quorum_at);
        } else if gets_requests {
            freshness.quorum_at = None;
        }
    }

    /// Whether a leader on another node has had a quorum in the last seconds. A leader has none
    /// while it cannot commit its entries, for example because one of the voters needs a snapshot
    /// first.
    pub(crate) fn has_quorum_elsewhere(&self) -> bool {
        let quorum_at = self.freshness.lock().quorum_at;
        quorum_at.is_some_and(|at| at.elapsed() <= self.outage_after())
    }

    /// The time up to which this replica is known to be current: it has every write that was
    /// acknowledged earlier. Returns `None` if it has not caught up with a leader since the node
    /// started.
    pub(crate) fn current_at(&self) -> Option<Instant> {
        if let Some(point) = self.read_point() {
            self.note_read_point(point, Instant::now());
        }

        let applied = self.applied().map_or(0, |applied| applied.index);
        let mut freshness = self.freshness.lock();
        freshness.applied(applied);
        freshness.current_at
    }

    pub(crate) fn note_leader_contact(&self, leader: NodeId) {
        *self.leader_contact.lock() = Some((leader, Instant::now()));
    }

    /// Whether `leader` is alive and has recently said that it leads.
    pub(crate) fn has_contact_with(&self, leader: NodeId) -> bool {
        let is_recent = |at: Instant| at.elapsed() < self.liveness.peers().timeout(leader);
        let contact = *self.leader_contact.lock();
        contact.is_some_and(|(last, at)| last == leader && is_recent(at))
            && self.liveness.peers().is_alive(leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_more_than_half_before_and_after_a_change() {
        let set = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let of = |nodes: &[u64], quorums: &[_]| is_quorum(|node| nodes.contains(&node.0), quorums);
        assert!(of(&[1], &[set(&[1])]));
        assert!(!of(&[1], &[set(&[1, 2])]));
        assert!(of(&[1, 3], &[set(&[1, 2, 3])]));
        assert!(!of(&[1, 4], &[set(&[1, 2, 3])]));
        let change = [set(&[1, 2, 3]), set(&[3, 4, 5])];
        assert!(!of(&[1, 2], &change));
        assert!(!of(&[3, 4], &change));
        assert!(of(&[1, 3, 4], &change));
    }

    #[test]
    fn a_replica_is_current_once_it_has_applied_a_read_point() {
        let mut freshness = Freshness::default();
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        freshness.note(7, start, 5);
        freshness.note(8, later, 6);
        assert_eq!(freshness.current_at, None);
        freshness.applied(7);
        assert_eq!(freshness.current_at, Some(start), "a later point does not delay it");
        freshness.note(8, later, 8);
        assert_eq!(freshness.current_at, Some(later));
    }
}
