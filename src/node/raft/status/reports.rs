//! What nodes report about themselves, so that each can show the whole cluster.
//!
//! Each node asks every other one every second and keeps the last report with its age. A report
//! names no user and has a bounded size.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use oncekey_state_machine::{NetCount, codec::appended};
use oncekey_storage::disk::DiskSpace;
use oncekey_types::{HashRange, LogIndex, NodeId, ShardId, TimestampMs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    cluster::{
        fence::FenceState,
        state::{MEMBERSHIP_GROUP, shard_of_group},
    },
    environment::{Clock, cluster_clock::ClockReading},
    failover::alarm::GroupAlarm,
    group::{monitor, raft_group::Group},
    liveness::{detector::Liveness, peer_table::PeerPath},
    membership::{fencing, groups::Groups},
    replication::types::LogId,
    shard::handle::Shard,
    transport::pool::PeerPool,
};

const EVERY: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a finished repair stays in the report. A repair may take only seconds, and the operator
/// would otherwise miss it.
const REPAIR_REPORTED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Serialize, Deserialize)]
pub(crate) struct GetReport;

/// What a node tells the other nodes about itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeReport {
    pub version: String,
    /// When the node started, by its own clock.
    pub started: TimestampMs,
    /// The time of the report, by its own clock.
    pub now: TimestampMs,
    /// What the node has handed out as a leader since it started.
    pub totals: Totals,
    /// A histogram of pool sizes at each fetch, with the bounds [`POOL_SIZES`](crate::POOL_SIZES).
    pub pools: Vec<u64>,
    pub disk: DiskSpace,
    /// Roughly how many bytes the node stores for each shard, in a replica or in an unfinished
    /// copy.
    pub shard_bytes: BTreeMap<ShardId, u64>,
    /// Whether one of its shards is being restored from a backup.
    pub is_being_restored: bool,
    /// The shards in which it is a voter or a learner, in order.
    pub shards: Vec<ShardReport>,
    /// Its settings that must be the same on all nodes, by name.
    pub shared_settings: BTreeMap<String, String>,
    /// How it reaches each node that it sees alive.
    pub paths: BTreeMap<NodeId, PeerPath>,
    /// The members to which it cannot connect, each with the reason.
    pub unreachable: BTreeMap<NodeId, String>,
    pub group_alarms: Vec<GroupAlarmReport>,
    pub server_alarms: Vec<ServerAlarm>,
    /// The repairs of the node's replicas in the last day. A restart forgets them.
    pub repairs: Vec<RepairReport>,
    /// What it knows of the other members' clocks. Release 0.1 does not send this.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub clocks: Option<BTreeMap<NodeId, ClockReading>>,
    /// Whether it is fenced. Release 0.1 does not send this either.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub fence: Option<FenceState>,
}

/// The last repair of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RepairReport {
    /// None for the replica of the membership.
    pub shard: Option<ShardId>,
    pub age: Duration,
    /// What was wrong.
    pub reason: String,
}

fn recent_repair(group: &Arc<Group>) -> Option<RepairReport> {
    let (repaired, reason) = group.integrity.last_repair()?;
    let age = repaired.elapsed();
    let shard = shard_of_group(group.id);
    (age < REPAIR_REPORTED_FOR).then_some(RepairReport { shard, age, reason })
}

/// An alarm that the server layer has raised on a node, and that the other nodes should show as
/// well.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerAlarm {
    /// The kind of alarm. It is a string, so that a later version can add kinds.
    pub name: String,
    /// Whether an operator must act now.
    pub is_urgent: bool,
    /// What is wrong, worded to follow the node's name in a sentence.
    pub summary: String,
    pub detail: String,
}

/// An alarm of a node, and the groups that it affects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupAlarmReport {
    pub alarm: GroupAlarm,
    pub shards: Vec<ShardId>,
    /// Whether it affects the membership group.
    pub membership: bool,
}

pub(crate) fn group_alarms(groups: &Groups) -> Vec<GroupAlarmReport> {
    let report = |(alarm, groups): (GroupAlarm, Vec<&Group>)| {
        let ids = groups.iter().map(|group| group.id);
        let shards: Vec<_> = ids.filter(|id| *id != MEMBERSHIP_GROUP).collect();
        GroupAlarmReport { alarm, membership: shards.len() < groups.len(), shards }
    };
    monitor::group_alarms(groups.all()).into_iter().map(report).collect()
}

/// Numbers of bundles that were handed out.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Totals {
    /// Bundles with a one-time prekey.
    pub issued: u64,
    /// Bundles without a one-time prekey, because the pool was empty.
    pub exhausted: u64,
    /// Bundles without a one-time prekey, because of a limit.
    pub withheld: u64,
    /// Repeated fetches that got the same answer.
    pub repeated: u64,
}

/// A shard in a node's report.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardReport {
    pub shard: ShardId,
    /// The last entry in the log.
    pub last_log: LogIndex,
    pub applied: LogIndex,
    /// The hashes of the users that the replica owns.
    pub owned: HashRange,
    /// The shard's part of the number of users and devices; none if the replica has no intact
    /// state.
    pub count: Option<NetCount>,
    /// If the node leads: how many entries each other replica is behind.
    pub lags: Option<BTreeMap<NodeId, u64>>,
}

/// A node as another one sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeHealth {
    pub alive: bool,
    /// Its last report, and the age of that report.
    pub report: Option<(NodeReport, Duration)>,
}

pub(crate) struct Reporter {
    started: TimestampMs,
    clock: Clock,
    pub(crate) shared_settings: Mutex<BTreeMap<String, String>>,
    groups: Arc<Groups>,
    pub(crate) server_alarms: Mutex<Vec<ServerAlarm>>,
}

impl Reporter {
    /// `clock` must be the node's own wall clock, not the cluster clock. The cluster clock is the
    /// median of the times in these reports, so reporting it would hide a wrong clock.
    pub(crate) fn new(
        shared_settings: BTreeMap<String, String>,
        clock: Clock,
        groups: &Arc<Groups>,
    ) -> Self {
        Self {
            started: clock.now(),
            clock,
            shared_settings: Mutex::new(shared_settings),
            groups: Arc::clone(groups),
            server_alarms: Mutex::default(),
        }
    }

    pub(crate) fn report(&self) -> NodeReport {
        let totals = self.totals();
        let disk = self.groups.disk.space();
        let shards =
            self.groups.shards.iter().filter_map(|shard| self.shard_report(shard)).collect();

        NodeReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started: self.started,
            now: self.clock.now(),
            totals,
            pools: self.groups.metrics.pool_sizes[0].distribution().counts,
            disk,
            shard_bytes: self.shard_bytes(disk),
            is_being_restored: self.groups.metas.status().is_being_restored,
            shards,
            shared_settings: self.shared_settings.lock().clone(),
            paths: self.groups.liveness.peers().paths(),
            unreachable: self.groups.liveness.peers().unreachable(),
            group_alarms: group_alarms(&self.groups),
            server_alarms: self.server_alarms.lock().clone(),
            repairs: self.groups.all().filter_map(recent_repair).collect(),
            clocks: Some(self.groups.clock.readings()),
            fence: Some(self.groups.fence.state()),
        }
    }

    fn shard_bytes(&self, disk: DiskSpace) -> BTreeMap<ShardId, u64> {
        let groups = || self.groups.shards.iter().map(|shard| &shard.group);
        let hosted: u64 = groups().map(|group| u64::from(self.groups.hosts(group))).sum();
        let bytes = |group: &Group| match group.store.live_bytes() {
            // The sled engine knows only the size of all shards together, and reports 0 for each.
            // Assume that the shards are equally large.
            0 if self.groups.hosts(group) => disk.state / hosted.max(1),
            live => live.max(group.replica.staged_bytes()),
        };
        groups().map(|group| (group.id, bytes(group))).collect()
    }

    fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for shard in self.groups.shards.iter() {
            let metrics = &shard.group.metrics;
            for one_time in &metrics.one_time_prekeys {
                totals.issued += one_time.issued.total();
                totals.exhausted += one_time.exhausted.total();
                totals.withheld += one_time.withheld.total();
            }
            totals.repeated += metrics.repeated.total();
        }
        totals
    }

    /// Returns `None` if this node is neither a voter nor a learner of `shard`.
    fn shard_report(&self, shard: &Shard) -> Option<ShardReport> {
        let raft = shard.group.raft_view();
        if !raft.has_voter(raft.me) && !self.groups.hosts(&shard.group) {
            return None;
        }

        let last_log = raft.last_log.unwrap_or(0);
        let lag = |(node, matched): (NodeId, LogIndex)| (node, last_log.saturating_sub(matched.0));
        let is_intact = !shard.group.integrity.is_damaged();
        let ownership = self.groups.metas.ownership(shard.id());
        Some(ShardReport {
            shard: shard.id(),
            last_log: LogIndex(last_log),
            applied: LogIndex(raft.applied_index()),
            owned: ownership.map_or(HashRange::EMPTY, |ownership| ownership.owned),
            count: self.groups.metas.count(shard.id()).filter(|_| is_intact),
            lags: raft.is_elected().then(|| followers(&shard.group).into_iter().map(lag).collect()),
        })
    }
}

/// The last entry that each other replica has, if this node leads.
pub(crate) fn followers(group: &Group) -> BTreeMap<NodeId, LogIndex> {
    let others = group.matched().into_iter().filter(|(node, _)| *node != group.me);
    let index = |matched: Option<LogId>| LogIndex(matched.map_or(0, |log_id| log_id.index));
    others.map(|(node, matched)| (node, index(matched))).collect()
}

/// The last reports of the other nodes.
#[derive(Default)]
pub(crate) struct Reports(Mutex<BTreeMap<NodeId, (Instant, NodeReport)>>);

impl Reports {
    /// Returns the liveness and the latest report of every other node.
    pub(crate) fn seen(
        &self,
        pool: &PeerPool,
        liveness: &Liveness,
    ) -> BTreeMap<NodeId, NodeHealth> {
        let reports = self.0.lock();
        let seen = pool.others().into_keys().map(|node| {
            let report = reports.get(&node).map(|(at, report)| (report.clone(), at.elapsed()));
            (node, NodeHealth { alive: liveness.peers().is_alive(node), report })
        });
        seen.collect()
    }
}

/// Polls all other nodes for their reports, and passes on their times and fences. Runs
/// until the node stops.
pub(crate) async fn gather(groups: Arc<Groups>, reports: Arc<Reports>) {
    let pool = &groups.pool;
    let mut ticks = pool.ticks.every(groups.liveness.timing.heartbeat());
    let mut next_round = Instant::now();
    let mut member_changes = 0;
    let mut pending = BTreeSet::new();
    let mut requests = JoinSet::new();

    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            Some(Ok((node, asked, reply))) = requests.join_next() => {
                pending.remove(&node);
                if let Ok::<NodeReport, _>(report) = reply {
                    // The fence comes first, because a node acknowledges nothing without a time.
                    if let Some(fence) = report.fence {
                        fencing::follow(&groups, node, fence).await;
                    }
                    note_clocks(&groups, node, &report, Instant::elapsed(&asked));
                    reports.0.lock().insert(node, (Instant::now(), report));
                }
                continue;
            }
        }

        // A node without a time serves hardly anything, so it does not wait for the next round.
        let changes = pool.known_members.changes();
        let has_same_members = std::mem::replace(&mut member_changes, changes) == changes;
        if Instant::now() < next_round && has_same_members && groups.clock.time().is_some() {
            continue;
        }
        next_round = pool.ticks.next(EVERY);
        groups.update_clock_members();

        // Ask each node, unless our last request to it is still unanswered.
        for node in pool.others().into_keys() {
            if !pending.insert(node) {
                continue;
            }
            let pool = Arc::clone(pool);
            let asked = Instant::now();
            requests.spawn(async move { (node, asked, pool.call(node, GetReport, TIMEOUT).await) });
        }
    }
}

/// Notes the clocks in the `report` of `node`, whose request `took` so long.
fn note_clocks(groups: &Groups, node: NodeId, report: &NodeReport, took: Duration) {
    // The report has waited while this process was paused, so its times are behind.
    if took > TIMEOUT {
        return;
    }

    // Each hop adds to the age, so that our own reading is not taken for news when it comes back.
    let own = (node, ClockReading { time: report.now, age: Duration::ZERO });
    let remembered = report.clocks.iter().flatten().map(|(other, reading)| (*other, *reading));
    for (node, reading) in remembered.chain([own]) {
        groups.clock.note(node, ClockReading { age: reading.age.saturating_add(took), ..reading });
    }
}
