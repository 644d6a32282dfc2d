//! Decides when shards split, and reports the progress of splits.
//!
//! The leader of the membership group begins one split after the other until there are as many
//! shards as wanted, and records when each has finished. In between, the leader of the source shard
//! moves the users (`split::rounds`). A split cannot be cancelled, so it begins only in a healthy
//! cluster that has room for it. All nodes receive the reports on which that decision rests, so any
//! node can tell the operator why a split is postponed.
//!
//! A split moves a range of user hashes from a *source* shard to a new *target* shard, in *rounds*.
//! In each round, the source *releases* some users, which means that it stops serving them. The
//! target receives their records and *adopts* them, which means that it starts to serve them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use oncekey_storage::failpoint;
use oncekey_types::{NodeId, ShardId, Split};
use tokio::time::Instant;

use crate::{
    cluster::{
        placement::Replicas,
        state::{ClusterCommand, ClusterState},
    },
    environment::throttle::Throttle,
    failover::{alarm::GroupAlarm, destination::Destination},
    membership::{groups::Groups, health::ClusterHealth, plan, usage::DiskUsage},
    requests::routing,
    status::reports::{NodeReport, Reporter, Reports},
};

const CHECK_EVERY: Duration = Duration::from_millis(100);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A split is often postponed for a moment, which is not worth a warning.
const WARN_AFTER: Duration = Duration::from_secs(10);
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The splits that are decided, or that are due because nodes were added.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SplitStatus {
    /// The number of shards whose splits have finished.
    pub shards: u16,
    pub shards_wanted: u16,
    pub running: Option<RunningSplit>,
    /// Why no users move at the moment, and what to do about it.
    pub postponed: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunningSplit {
    pub source: ShardId,
    pub target: ShardId,
    /// The progress, from 0 to 100: the share of the split's hash range that the target already
    /// owns.
    pub percent: u8,
}

/// Why a split does not begin, or pauses between two rounds.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error(
        "nodes were added, so the shards will split by themselves in {0} s, unless a node is drained; `oncekey \
         cluster split` begins at once"
    )]
    NotDue(u64),
    #[error("node {0} is being drained; the split begins when it is removed")]
    Draining(NodeId),
    #[error("node {0} does not answer: start it, or replace or drain it")]
    Lost(NodeId),
    #[error("node {0} does not reach node {1}: check the network between them")]
    Unconnected(NodeId, NodeId),
    #[error("node {0} has an alarm: {1}")]
    Unhealthy(NodeId, GroupAlarm),
    #[error("the cluster is being restored; the split continues afterwards")]
    Restoring,
    #[error("the replicas of shard {0} are moving; the split continues afterwards")]
    Moving(ShardId),
    #[error("shard {0} has no leader: start its nodes")]
    NoLeader(ShardId),
    /// The new shard has no leader yet. Every split begins like this, so the status does not report
    /// it.
    #[error("shard {0} is electing its first leader")]
    Electing(ShardId),
    #[error("the membership group has no leader: start most of the nodes")]
    NoMembershipLeader,
    #[error(
        "the new shard of {} MiB does not fit on {nodes}: add one node for each of these, in the same \
         region and zone, or enlarge their disks",
        bytes.div_ceil(1 << 20)
    )]
    NoRoom { nodes: String, bytes: u64 },
    #[error("the disk of node {0} is almost full: free space on it, or enlarge it")]
    DiskFull(NodeId),
}

/// The latest report of each node that is alive, including this node.
type LiveReports = BTreeMap<NodeId, NodeReport>;

pub(crate) struct Growth {
    pub(crate) groups: Arc<Groups>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) reports: Arc<Reports>,
}

impl Growth {
    /// Runs on every node until it stops. Refreshes the routing hints, and begins and finishes
    /// splits while this node leads the membership group.
    pub(crate) async fn run(self) {
        let mut ticks = self.groups.pool.ticks.every(CHECK_EVERY);
        let warnings = Throttle::every(WARN_EVERY);
        let mut postponed_since = None;
        let mut was_due = false;

        loop {
            ticks.tick().await;
            let state = self.groups.membership.state();
            self.update_hints(&state);

            // Announce an automatic split ahead of time, while the operator can still prevent it.
            let due_in = self.due_in(&state);
            if !was_due && let Some(time) = due_in {
                tracing::info!("{}", Obstacle::NotDue(time.as_secs()));
            }
            was_due = due_in.is_some();

            let step =
                if self.groups.membership.leads() { self.step(&state).await } else { Ok(()) };
            let Err(reason) = step else {
                postponed_since = None;
                continue;
            };

            let since = *postponed_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= WARN_AFTER && warnings.is_due() {
                tracing::warn!(%reason, "a split is postponed");
            }
        }
    }

    /// Describes the splits for the operator. Returns `None` if no split is running, wanted or due.
    pub(crate) fn status(&self) -> Option<SplitStatus> {
        let state = self.groups.membership.state();
        let split = state.split();
        let shard_count = state.shard_count();
        let due_in = self.due_in(&state);
        let recommended = due_in.map_or(0, |_| state.recommended_shards());
        let shards_wanted = state.growth.shards_wanted.max(recommended);
        if split.is_none() && shards_wanted <= shard_count {
            return None;
        }

        // Find out what holds up the running split, or else the next one.
        let reports = self.live_reports();
        let obstacle = match (split, due_in) {
            (Some(split), _) => self.check_may_release(&state, split).err(),
            (None, Some(time)) if state.growth.shards_wanted <= shard_count => {
                check_nodes(&state, &reports).err().or(Some(Obstacle::NotDue(time.as_secs())))
            }
            (None, _) => self.next_split(&state).err(),
        };
        let obstacle = obstacle.filter(|obstacle| !matches!(obstacle, Obstacle::Electing(_)));

        let running = split.map(|split| {
            let moved = adopted(&reports, split) - split.range.start;
            let percent = u8::try_from(100 * moved / split.range.width()).unwrap_or(100);
            RunningSplit { source: split.source, target: split.target, percent }
        });

        // Moving users needs only the two shards, but beginning or finishing a split needs the
        // membership group.
        let is_moving_users = running.is_some_and(|running| running.percent < 100);
        let has_no_leader = !is_moving_users && self.groups.membership.routing_leader().is_none();
        let obstacle = match obstacle {
            None if has_no_leader => Some(Obstacle::NoMembershipLeader),
            obstacle => obstacle,
        };

        let shards = shard_count - u16::from(split.is_some());
        let postponed = obstacle.map(|obstacle| obstacle.to_string());
        Some(SplitStatus { shards, shards_wanted, running, postponed })
    }

    /// The health of the members, with the room on their disks.
    pub(crate) fn health(&self) -> ClusterHealth {
        ClusterHealth::observe(&self.groups, usage(&self.live_reports()))
    }

    /// Finishes the running split, or begins the next one, or raises the number of wanted shards
    /// because nodes were added. Only the leader of the membership group calls this.
    async fn step(&self, state: &ClusterState) -> Result<(), Obstacle> {
        let membership = &self.groups.membership;
        if let Some(split @ Split { source, target, .. }) = state.split() {
            if !self.is_complete(split).await {
                return self.check_may_release(state, split);
            }

            failpoint::BEFORE_SPLIT_FINISH.reach();
            let result = membership.decide(&ClusterCommand::FinishSplit { target }).await;
            if result == Some(Ok(())) {
                tracing::info!(%source, %target, "a split has finished");
            }
        } else if let Some((Split { source, target, .. }, on)) = self.next_split(state)? {
            tracing::info!(%source, %target, voters = ?on.voters, learners = ?on.learners, "splitting a shard");
            membership.decide(&ClusterCommand::BeginSplit { target, on }).await;
        } else if self.due_in(state) == Some(Duration::ZERO) {
            check_nodes(state, &self.live_reports())?;
            tracing::info!(
                shards = state.recommended_shards(),
                "nodes were added, so the shards split"
            );
            membership.decide(&ClusterCommand::SplitForAddedNodes).await;
        }
        Ok(())
    }

    /// Returns how long the cluster still waits before it splits by itself, or `None` if no added
    /// nodes call for more shards.
    fn due_in(&self, state: &ClusterState) -> Option<Duration> {
        let Groups { me, liveness, started, .. } = &*self.groups;
        if !state.has_grown() || state.recommended_shards() <= state.growth.shards_wanted {
            return None;
        }

        // All members must have been up for the whole delay, so a restart of any member starts the
        // delay again.
        let up_for = |node| {
            if node == *me { Some(started.elapsed()) } else { liveness.peers().alive_for(node) }
        };
        let all_up_for = state.active().map(up_for).min().flatten().unwrap_or_default();
        Some(Duration::from_millis(liveness.timing.split_after_ms).saturating_sub(all_up_for))
    }

    /// Returns the next split and the replicas for its target, or `None` if the cluster has enough
    /// shards. Fails if that split cannot begin now.
    fn next_split(&self, state: &ClusterState) -> Result<Option<(Split, Replicas)>, Obstacle> {
        let next = Some(state.shard_count()).filter(|count| *count < state.growth.shards_wanted);
        let Some(split) = next.and_then(|id| Split::creating(ShardId(id))) else { return Ok(None) };

        let reports = self.live_reports();
        check_nodes(state, &reports)?;
        if let Some((shard, _)) =
            state.shards.iter().find(|(_, placement)| placement.target.is_some())
        {
            return Err(Obstacle::Moving(*shard));
        }
        self.check_leader(split.source)?;

        let replicas = place(state, split, &usage(&reports))?;
        Ok(Some((split, replicas)))
    }

    /// Fails if the running `split` must pause instead of starting another round. An unreachable
    /// node does not pause the split, as long as both shards have a quorum.
    pub(crate) fn check_may_release(
        &self,
        state: &ClusterState,
        split: Split,
    ) -> Result<(), Obstacle> {
        let Some(placement) = state.shards.get(&split.target) else { return Ok(()) };
        let reports = self.live_reports();
        self.check_leader(split.source)?;
        self.check_leader(split.target)?;
        if reports.values().any(|report| report.is_being_restored) {
            return Err(Obstacle::Restoring);
        }

        // The first users move only when the target has its learners. Otherwise the regions of
        // those learners would have no replica of these users.
        let is_adding_learners = placement.target.is_some();
        if is_adding_learners && !routing::has_users(&self.groups, split.target) {
            return Err(Obstacle::Moving(split.target));
        }

        let is_full =
            |node: &NodeId| reports.get(node).is_some_and(|report| report.disk.is_almost_full());
        placement.wanted().all().find(is_full).map_or(Ok(()), |node| Err(Obstacle::DiskFull(node)))
    }

    fn check_leader(&self, shard: ShardId) -> Result<(), Obstacle> {
        match self.groups.get(shard).map(|group| *group.destination.borrow()).unwrap_or_default() {
            Destination::Leader(_) => Ok(()),
            Destination::Unknown => Err(Obstacle::Electing(shard)),
            Destination::Outage => Err(Obstacle::NoLeader(shard)),
        }
    }

    /// Whether the source has recorded that the target has adopted all users of the split.
    ///
    /// The source keeps a released user's records until it learns of the adoption, and then raises
    /// `kept_from` past that user. So the split is complete when `kept_from` has reached the end of
    /// the split's range.
    async fn is_complete(&self, split: Split) -> bool {
        let Some(source) = self.groups.shards.get(split.source) else { return false };
        let meta = routing::read_meta(&self.groups, source, Instant::now() + READ_TIMEOUT).await;
        meta.is_ok_and(|meta| meta.ownership.kept_from >= split.range.end)
    }

    /// Updates the routing hints, which are this node's estimate of how far each split has come. A
    /// misrouted request corrects the estimate too. But a node with little traffic would then still
    /// ask the source about users who moved long ago, and those requests would fail if the source
    /// is down.
    fn update_hints(&self, state: &ClusterState) {
        let shards = &self.groups.shards;
        for finished in state.finished_map().shards().filter_map(|id| shards.get(id)) {
            finished.adopted.store(u64::MAX, Ordering::Relaxed);
        }

        if let Some(split) = state.split()
            && let Some(target) = shards.get(split.target)
        {
            target.adopted.fetch_max(adopted(&self.live_reports(), split), Ordering::Relaxed);
        }
    }

    fn live_reports(&self) -> LiveReports {
        let others = self.reports.seen(&self.groups.pool, &self.groups.liveness);
        let alive = others.into_iter().filter(|(_, health)| health.alive);
        let reports = alive.filter_map(|(node, health)| Some((node, health.report?.0)));
        reports.chain([(self.groups.me, self.reporter.report())]).collect()
    }
}

/// The hash up to which the target of `split` owns its users, according to its newest replica.
fn adopted(reports: &LiveReports, Split { target, range, .. }: Split) -> u64 {
    let replicas = reports.values().flat_map(|report| &report.shards);
    let ends = replicas.filter(|replica| replica.shard == target).map(|replica| replica.owned.end);
    ends.max().unwrap_or_default().clamp(range.start, range.end)
}

/// Fails if a member is draining, is lost, has a local alarm, or does not reach another one.
/// Connectivity also matters for safety: voters must have connected to each other before they vote,
/// so that they would recognize another disk under the same id (ADR 6).
fn check_nodes(state: &ClusterState, reports: &LiveReports) -> Result<(), Obstacle> {
    if let Some(node) = state.draining() {
        return Err(Obstacle::Draining(node));
    }

    // A node that has not announced itself would be placed without regard to its region.
    let is_announced =
        |node: &NodeId| state.nodes.get(node).is_some_and(|record| record.info.is_some());
    if let Some(node) =
        state.active().find(|node| !reports.contains_key(node) || !is_announced(node))
    {
        return Err(Obstacle::Lost(node));
    }

    for (node, report) in reports.iter().filter(|(node, _)| state.is_admitted(**node)) {
        if let Some(other) =
            state.active().find(|other| other != node && !report.paths.contains_key(other))
        {
            return Err(Obstacle::Unconnected(*node, other));
        }

        // A local alarm, such as a hanging disk, may keep the node from starting the new shard's
        // Raft group. A node needs that group even to forward requests to the shard. So the node
        // can forward requests for all users now, but after a split it could not for those who have
        // moved.
        if let Some(local) = report.group_alarms.iter().find(|reported| reported.alarm.is_local()) {
            return Err(Obstacle::Unhealthy(*node, local.alarm.clone()));
        }
        if report.is_being_restored {
            return Err(Obstacle::Restoring);
        }
    }
    Ok(())
}

/// Chooses the replicas of the target of `split`. A node that holds the source needs room as well,
/// because it deletes the moved users only after the split.
fn place(state: &ClusterState, split: Split, usage: &DiskUsage) -> Result<Replicas, Obstacle> {
    let bytes = usage.size(state, split.source) / 2;
    let full = usage.disks.iter().filter(|(_, disk)| !disk.fits(bytes));
    let full: BTreeSet<NodeId> = full.map(|(node, _)| *node).collect();
    let replicas = plan::new_replicas(state, &full);

    let name = |node| match state.region(node) {
        "" => format!("node {node}"),
        region => format!("node {node} in {region}"),
    };
    let lacking: Vec<_> = replicas.all().filter(|node| full.contains(node)).map(name).collect();
    if !lacking.is_empty() {
        return Err(Obstacle::NoRoom { nodes: lacking.join(", "), bytes });
    }
    Ok(replicas)
}

/// Collects what the planner needs to know about the disks from the nodes' reports.
fn usage(reports: &LiveReports) -> DiskUsage {
    let mut usage = DiskUsage::default();
    for (node, report) in reports {
        usage.disks.insert(*node, report.disk);
        usage.shard_bytes.insert(*node, report.shard_bytes.clone());

        let lacks_room =
            report.group_alarms.iter().any(|raised| raised.alarm == GroupAlarm::NoRoom);
        if lacks_room || report.disk.is_almost_full() {
            usage.full.insert(*node);
        }
    }
    usage
}

#[cfg(test)]
mod tests;
