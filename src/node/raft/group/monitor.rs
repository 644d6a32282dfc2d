//! The timer of a node's groups, in place of openraft's. It sends heartbeats, starts elections,
//! raises alarms, and keeps track of the leader to which requests go.
//!
//! Pings show only that a process runs. A leader whose disk hangs, or whose entries do not get
//! through, would keep its groups for ever. So each node watches itself, and while it has a
//! [`GroupAlarm`] it stops reporting that it leads. To the other voters that looks like a lost
//! leader. Nothing here waits for openraft or for the disk, because these may be what hangs. If the
//! alarm clears before another leader is elected, the node simply goes on leading.
//!
//! The timeouts are chosen so that keys are served while a majority is healthy. If most voters of a
//! shard have working disks and intact states, need no snapshot and reach each other, then every
//! node that reaches one of them hands out one-time prekeys within five seconds or thirty round
//! trips, whichever is longer. The exceptions are:
//!
//! - Users who are moving in a split need both shards to be healthy, and wait longer if a link
//!   suddenly slows down.
//! - A node whose own disk hangs does not find shards or nodes that are added meanwhile.
//! - A node accepts members that were added in its absence only once it reaches a member that it
//!   already knows, or two members through `cluster.join`.
//! - A *dispute*, in which the replicas' checksums differ and no majority settles which is right,
//!   waits for the operator. That can happen even with two intact replicas against one: if one of
//!   the two was just copied from the other, their agreement proves nothing.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use openraft::{async_runtime::Instant as _, metrics::RaftMetrics};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::{
    environment::{poll::poll_once, ticks::Ticks},
    failover::{
        alarm::{GroupAlarm, Stall},
        slow_commits::{STANDBY_AFTER_SLOWNESS, SlowCommits},
    },
    group::{
        elections::{ElectionPriority, ElectionTimer},
        raft_group::{Destination, Group},
    },
    liveness::{detector::Liveness, messages::Fitness},
    replication::{
        backlog::WorkStatus,
        integrity::Condition,
        types::{TypeConfig, is_quorum},
    },
};

/// The longest interval between checks. With the default timing, they coincide with the pings.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// Interval between checks while a group has no leader or may be about to lose it. Each step of a
/// failover waits for the next check.
const CHECK_URGENTLY_EVERY: Duration = Duration::from_millis(10);
/// Interval between the heartbeats of an idle leader.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// How long work may stall, on top of the node timeout. With the election that follows, clients are
/// served again within five seconds.
const STALL_MAX: Duration = Duration::from_secs(2);
/// How long a node lets others campaign first after it has had a local alarm, such as a stalled
/// disk. The problem might return if the node led again.
const YIELD_AFTER_ALARM: Duration = Duration::from_secs(30);

/// Monitors the groups for as long as the node runs. `groups_after(n)` lists all groups except the
/// first `n`, which is how the monitor finds new ones. `is_on_standby` says whether this node
/// should avoid leading, for example because it is paused; it then lets others campaign first.
/// `spawn_tasks` starts the background tasks of each new group, which end with the monitor.
pub(crate) async fn run(
    groups_after: impl Fn(usize) -> Vec<Arc<Group>>,
    liveness: Arc<Liveness>,
    ticks: Ticks,
    is_on_standby: impl Fn() -> bool,
    spawn_tasks: impl Fn(&Arc<Group>, &mut JoinSet<()>),
) {
    let mut groups = Vec::new();
    let mut monitors = Vec::new();
    let usual_period = CHECK_EVERY.min(liveness.timing.heartbeat());
    let mut logged = Vec::new();
    let mut tasks = JoinSet::new();

    loop {
        let is_settled = !monitors.is_empty() && monitors.iter().all(Monitor::has_steady_leader);
        let due = ticks.next(if is_settled { usual_period } else { CHECK_URGENTLY_EVERY });
        let liveness_changed = timeout_at(due, liveness.changed.notified()).await.is_ok();

        for group in groups_after(groups.len()) {
            monitors.push(Monitor::new(Arc::clone(&group)));
            spawn_tasks(&group, &mut tasks);
            groups.push(group);
        }

        // All groups share one write-ahead log. If the writes of one group stall, the idle groups
        // get the alarm, too.
        let mut is_log_stalled = false;
        for monitor in &mut monitors {
            is_log_stalled |= monitor.check_log_stall();
        }

        let node =
            NodeCondition { is_log_stalled, liveness_changed, is_on_standby: is_on_standby() };
        for monitor in &mut monitors {
            monitor.check(node);
        }
        log_changes(&groups, &mut logged);
    }
}

/// The alarms of `groups`, each with the groups that have it.
pub(crate) fn group_alarms<'a>(
    groups: impl Iterator<Item = &'a Arc<Group>>,
) -> BTreeMap<GroupAlarm, Vec<&'a Group>> {
    let mut alarms = BTreeMap::<_, Vec<&Group>>::new();
    for group in groups {
        let no_room =
            group.replica.lacks_room.load(Ordering::Relaxed).then_some(GroupAlarm::NoRoom);
        for alarm in group.alarm().into_iter().chain(no_room) {
            alarms.entry(alarm).or_default().push(group);
        }
    }
    alarms
}

/// Logs when a kind of alarm is raised and cleared, in one line for all groups. `logged` has the
/// names of the active ones.
fn log_changes(groups: &[Arc<Group>], logged: &mut Vec<&'static str>) {
    let alarms = group_alarms(groups.iter());
    for (alarm, groups) in &alarms {
        if !logged.contains(&alarm.name()) {
            logged.push(alarm.name());
            let shards = groups.iter().map(|group| group.name()).collect::<Vec<_>>().join(", ");
            tracing::warn!(shards, alarm = alarm.name(), "this node has an alarm: {alarm}");
        }
    }
    logged.retain(|name| {
        let is_active = alarms.keys().any(|alarm| alarm.name() == *name);
        if !is_active {
            tracing::info!(alarm = name, "the alarm has cleared");
        }
        is_active
    });
}

/// What one tick finds out about the whole node, for the monitors of all its groups.
#[derive(Clone, Copy)]
struct NodeCondition {
    is_log_stalled: bool,
    /// Whether another node was found or lost, or leads other groups than before.
    liveness_changed: bool,
    is_on_standby: bool,
}

/// Watches one group on this node.
struct Monitor {
    group: Arc<Group>,
    elections: ElectionTimer,
    /// How long writes to the log have stalled.
    writes: Stall,
    /// How long the apply thread has stalled.
    applies: Stall,
    /// How long commits have stalled. It is measured only while this node leads.
    commits: Stall,
    /// Like `commits`, but measured in every role, for [`Group::is_stuck`].
    uncommitted: Stall,
    /// How long this replica has lagged behind its leader.
    lags: Stall,
    slow_commits: SlowCommits,
    /// When a live leader was last seen, or else when the node started.
    leader_seen: Instant,
    /// When this node became a member, as far as it knows.
    joined: Instant,
    heartbeat_at: Instant,
    /// The last term in which this node led, and when it began.
    led: Option<(u64, Instant)>,
    /// When this node last had a local alarm.
    last_alarm: Option<Instant>,
}

impl Monitor {
    fn new(group: Arc<Group>) -> Self {
        let now = Instant::now();
        Self {
            group,
            elections: ElectionTimer::default(),
            writes: Stall::default(),
            applies: Stall::default(),
            commits: Stall::default(),
            uncommitted: Stall::default(),
            lags: Stall::default(),
            slow_commits: SlowCommits::new(),
            leader_seen: now,
            joined: now,
            heartbeat_at: now,
            led: None,
            last_alarm: None,
        }
    }

    /// Whether this node leads, or another node claims to lead and has answered a ping within half
    /// the node timeout.
    fn has_steady_leader(&self) -> bool {
        let group = &self.group;
        let is_recent =
            |leader| group.liveness.peers().silent_for(leader) < group.node_timeout() / 2;
        group.leads() || group.liveness.peers().leader_of(group.id).is_some_and(is_recent)
    }

    fn stall_max(&self) -> Duration {
        STALL_MAX + self.group.node_timeout()
    }

    /// Updates the measurement of the log's writes, and returns whether they have stalled.
    fn check_log_stall(&mut self) -> bool {
        self.writes.check(self.group.log.writing.status()) > self.stall_max()
    }

    /// Does one tick's work for the group: sends heartbeats, updates the alarm and the destination
    /// of requests, and campaigns if that is due.
    fn check(&mut self, node: NodeCondition) {
        let metrics = self.group.raft_metrics();
        let is_elected = metrics.current_leader == Some(self.group.me);
        if is_elected {
            self.lead(metrics.current_term, node);
        }

        // A group shows one alarm at a time. A cause on this node takes precedence.
        let local =
            if node.is_log_stalled { Some(GroupAlarm::LogStalled) } else { self.local_alarm() };
        let dispute = self.is_disputed().then_some(GroupAlarm::ReplicasDisagree);
        let alarm = if local.is_some() {
            local
        } else if is_elected {
            self.leader_alarm(&metrics).or(dispute)
        } else {
            dispute.or_else(|| self.follower_alarm())
        };
        if alarm.as_ref().is_some_and(GroupAlarm::is_local) {
            self.last_alarm = Some(Instant::now());
        }
        *self.group.alarm.lock() = alarm;

        self.check_slow_commits(&metrics);
        self.update_is_stuck(&metrics);
        self.update_destination();

        let had_alarm = self.last_alarm.is_some_and(|at| at.elapsed() < YIELD_AFTER_ALARM);
        let priority = if node.is_on_standby || had_alarm {
            ElectionPriority::Low
        } else {
            ElectionPriority::Normal
        };
        self.elections.check(&self.group, &metrics, priority);
    }

    /// Sends heartbeats when they are due, and at once if another node's liveness has changed.
    fn lead(&mut self, term: u64, node: NodeCondition) {
        let now = Instant::now();
        if self.led.is_none_or(|(led, _)| led != term) {
            self.led = Some((term, now));
            self.group.metrics.leader_changes.increment();
            tracing::info!(shard = %self.group.name(), term, "became leader");
        }

        if node.liveness_changed || now >= self.heartbeat_at {
            self.heartbeat_at = self.group.pool.ticks.next(HEARTBEAT_EVERY);
            // The monitor must not wait, so the heartbeat is skipped if openraft's queue is full.
            // If openraft has stopped, `upkeep::maintenance` reports that.
            let _ = poll_once(self.group.raft.trigger().heartbeat());
        }
    }

    /// The alarms that a node can have in any role.
    fn local_alarm(&mut self) -> Option<GroupAlarm> {
        match self.group.integrity.condition() {
            Condition::Deleted => return Some(GroupAlarm::StateDeleted),
            Condition::Damaged(reason) => return Some(GroupAlarm::ReplicaDamaged(reason)),
            Condition::Unconfirmed | Condition::Confirmed | Condition::Disputed => {}
        }

        if self.applies.check(self.group.metrics.applying.status()) > self.stall_max() {
            return Some(GroupAlarm::StateStalled);
        }

        // If voters answer this node's pings but send none themselves, they cannot connect to it.
        let group = &self.group;
        let liveness = &self.group.liveness;
        // The limit gives a voter time to find a route through other nodes.
        let limit = self.stall_max() + 12 * liveness.round_trip();
        let is_reached = group.has_quorum(|voter| liveness.peers().one_way_for(voter) <= limit);
        (group.has_voter(group.me) && !is_reached).then_some(GroupAlarm::Unreachable)
    }

    /// The alarm of a leader whose voters do not answer, or do not accept its entries.
    fn leader_alarm(&mut self, metrics: &RaftMetrics<TypeConfig>) -> Option<GroupAlarm> {
        let group = &self.group;
        let liveness = &self.group.liveness;
        let limit = self.stall_max() + 2 * liveness.round_trip();
        let is_responsive =
            |voter| liveness.peers().silent_for(voter) <= liveness.peers().link_timeout(voter);

        // Pings are not enough, because nodes answer them even while Raft hangs on either side. A
        // quorum must also have acknowledged this leader recently.
        let acked = metrics.last_quorum_acked.map(|at| at.elapsed());
        let unconfirmed_for = acked.or(self.led.map(|(_, since)| since.elapsed()));
        let is_alone = metrics.membership_config.voter_ids().eq([group.me]);
        let is_confirmed = is_alone || unconfirmed_for <= Some(HEARTBEAT_EVERY + limit);

        // Commits may stall merely because a link is slow, and then another leader would do no
        // better. So a stall raises an alarm only if appends have also failed.
        let accepts = |voter| is_responsive(voter) && group.followers.failure(voter).is_none();
        let stalled_for = self.commits.check(commit_status(metrics));
        let is_refused = stalled_for > limit && !group.has_quorum(accepts);

        if !group.has_quorum(is_responsive) {
            Some(GroupAlarm::NoQuorum)
        } else if is_refused {
            let voters =
                metrics.membership_config.voter_ids().filter(|voter| is_responsive(*voter));
            let failure =
                |voter| Some(format!("node {voter}: {}", group.followers.failure(voter)?));
            voters.filter_map(failure).next().map(GroupAlarm::EntriesRefused)
        } else {
            (!is_confirmed).then_some(GroupAlarm::NoQuorum)
        }
    }

    fn follower_alarm(&mut self) -> Option<GroupAlarm> {
        if self.is_without_leader() {
            return Some(GroupAlarm::NoLeader);
        }
        self.is_behind().then_some(GroupAlarm::Behind)
    }

    /// Whether no majority confirms this replica's checksum, and we should conclude that the whole
    /// shard cannot serve.
    ///
    /// That conclusion can be wrong, because voters remember only recent checksums. A replica that
    /// lags or has moved away may be unable to compare again, and so stays disputed after the
    /// voters have come to agree. We ignore such an outdated dispute, because this node must keep
    /// using the leader to forward requests and to discard the replica.
    ///
    /// A lagging replica's dispute counts as outdated if the leader reports a quorum, which a
    /// disputed leader does not do. The exception is a replica that has actually seen a different
    /// checksum, and not just damaged voters. It may be the only replica that knows of a
    /// divergence, so its dispute counts whatever the leader reports.
    fn is_disputed(&self) -> bool {
        let group = &self.group;
        let is_outdated = || {
            self.is_lagging() && group.has_quorum_elsewhere() && !group.integrity.has_dissenters()
        };
        group.integrity.condition() == Condition::Disputed
            && group.is_placed_here()
            && !is_outdated()
    }

    fn is_without_leader(&mut self) -> bool {
        let group = &self.group;
        // A node that has not joined a cluster yet has no leader either, but reports that
        // separately. So the time counts only from when it joins.
        if !group.pool.known_members.is_member() {
            self.joined = Instant::now();
        }
        let is_outage = *group.destination.borrow() == Destination::Outage;
        is_outage && self.joined.elapsed() > group.outage_after()
    }

    /// Whether this replica is not up to date, although it follows a leader. A new learner is
    /// exempt until it has caught up once, because it serves no clients until then.
    fn is_lagging(&self) -> bool {
        let group = &self.group;
        let is_old = |at: Instant| at.elapsed() > group.outage_after();
        group.followed_leader().is_some()
            && group.is_member()
            && group.current_at().map_or_else(|| group.has_voter(group.me), is_old)
    }

    /// Whether this replica has lagged for long enough to raise an alarm.
    fn is_behind(&mut self) -> bool {
        let status = WorkStatus { is_waiting: self.is_lagging(), progress: 0 };
        self.lags.check(status) > self.stall_max()
    }

    /// Puts this node on standby if it is a slow leader, and the other voters can do without it.
    ///
    /// Only one node stands by at a time. Otherwise an overload, which makes all nodes slow, could
    /// leave one of them with every shard.
    fn check_slow_commits(&mut self, metrics: &RaftMetrics<TypeConfig>) {
        let group = &self.group;
        let liveness = &group.liveness;
        let slow_node = liveness.peers().lowest_slow_node();

        // Two nodes may have gone on standby before either heard of the other. Only the one with the
        // lower id stays on standby.
        if group.was_slow() && slow_node.is_some_and(|node| node < group.me) {
            *group.found_slow.lock() = None;
            tracing::info!("another node is slow as well, so this one may lead again");
        }
        if !group.leads() || group.was_slow() || slow_node.is_some() {
            self.slow_commits = SlowCommits::new();
            return;
        }

        let applied = metrics.last_applied.map(|log_id| log_id.index);
        let round_trip = liveness
            .peers()
            .round_trip_among(metrics.membership_config.voter_ids(), |each| each.least);
        if !self.slow_commits.is_slow(metrics.last_log_index, applied, round_trip) {
            return;
        }

        let is_fit =
            |voter| voter != group.me && liveness.peers().fitness(voter) == Some(Fitness::Leader);
        if is_quorum(is_fit, metrics.membership_config.membership().get_joint_config()) {
            *group.found_slow.lock() = Some(Instant::now());
            tracing::warn!(
                shard = %group.name(),
                standby = ?STANDBY_AFTER_SLOWNESS,
                "this node commits slowly, so it lets others lead; check its link, disk and CPU"
            );
        }
    }

    /// Updates [`Group::is_stuck`].
    ///
    /// A voter that fetches a snapshot answers heartbeats, so a leader can have a quorum and yet
    /// commit nothing. That raises no [`GroupAlarm`], because another leader would wait for the
    /// same snapshot. But clients get no keys meanwhile.
    fn update_is_stuck(&mut self, metrics: &RaftMetrics<TypeConfig>) {
        let waited = self.uncommitted.check(commit_status(metrics));
        let limit = self.stall_max() + 2 * self.group.liveness.round_trip();
        self.group.is_stuck.store(waited > limit, Ordering::Relaxed);
    }

    /// Updates where the group's requests go. During an election they still go to the lost leader,
    /// which may come back before it is replaced.
    fn update_destination(&mut self) {
        let group = &self.group;
        let destination = match group.live_leader() {
            // During a dispute the leader refuses every request. Declaring an outage makes requests
            // fail quickly, instead of being retried until their deadlines.
            Some(_) if self.is_disputed() && group.has_voter(group.me) => Destination::Outage,
            Some(leader) => {
                self.leader_seen = Instant::now();
                Destination::Leader(leader)
            }
            None if self.leader_seen.elapsed() > group.outage_after() => Destination::Outage,
            None => return,
        };

        group
            .destination
            .send_if_modified(|old| std::mem::replace(old, destination) != destination);
    }
}

/// Whether entries wait to be committed, and the commit index.
fn commit_status(metrics: &RaftMetrics<TypeConfig>) -> WorkStatus {
    let committed = metrics.local_committed.map(|log_id| log_id.index);
    WorkStatus { is_waiting: metrics.last_log_index > committed, progress: committed.unwrap_or(0) }
}
