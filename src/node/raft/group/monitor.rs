//! The timer of a node's groups, in place of openraft's. It drives their
//! [failover](crate::failover): on each tick it copies what the rules need, has them decide, and
//! carries out their actions.
//!
//! Nothing here waits for openraft or for the disk, because these may be what hangs.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::{task::JoinSet, time::timeout_at};

use crate::{
    environment::poll::poll_once,
    failover::{
        alarm::GroupAlarm,
        machine::{Action, Event},
        slow_commits::STANDBY_AFTER_SLOWNESS,
        view::{LocalView, NodeView, PreVote, View},
    },
    group::{campaign, raft_group::Group},
    liveness::{detector::Liveness, peer_table::PeerTable},
    transport::pool::PeerPool,
};

/// The longest interval between ticks. With the default timing, they coincide with the pings.
const TICK_EVERY: Duration = Duration::from_millis(50);
/// Interval between ticks while a group has no leader or may be about to lose it. Each step of a
/// failover waits for the next tick.
const TICK_URGENTLY_EVERY: Duration = Duration::from_millis(10);

/// Monitors the groups for as long as the node runs. `groups_after(n)` lists all groups except the
/// first `n`, which is how the monitor finds new ones. `is_on_standby` says whether this node
/// should avoid leading, for example because it is paused; it then lets others campaign first.
/// `spawn_tasks` starts the background tasks of each new group, which end with the monitor.
pub(crate) async fn run(
    groups_after: impl Fn(usize) -> Vec<Arc<Group>>,
    liveness: Arc<Liveness>,
    pool: Arc<PeerPool>,
    is_on_standby: impl Fn() -> bool,
    spawn_tasks: impl Fn(&Arc<Group>, &mut JoinSet<()>),
) {
    let mut monitors: Vec<Monitor> = Vec::new();
    let usual_period = TICK_EVERY.min(liveness.timing.heartbeat());
    let mut logged = Vec::new();
    let mut tasks = JoinSet::new();

    loop {
        let is_settled =
            !monitors.is_empty() && monitors.iter().all(|monitor| monitor.has_steady_leader);
        let due = pool.ticks.next(if is_settled { usual_period } else { TICK_URGENTLY_EVERY });
        let liveness_changed = timeout_at(due, liveness.changed.notified()).await.is_ok();

        for group in groups_after(monitors.len()) {
            spawn_tasks(&group, &mut tasks);
            monitors.push(Monitor { group, pre_vote: JoinSet::new(), has_steady_leader: false });
        }

        // Every group measures its writes, even after one has found the log stalled.
        let peers = liveness.peers();
        let mut is_log_stalled = false;
        for Monitor { group, .. } in &monitors {
            let writes = group.log.writing.status();
            is_log_stalled |= group.failover.lock().check_log(&peers, writes);
        }

        let node = NodeView {
            is_log_stalled,
            liveness_changed,
            is_on_standby: is_on_standby(),
            is_member: pool.known_members.is_member(),
            is_refused: pool.refused().is_some(),
        };
        for monitor in &mut monitors {
            monitor.tick(&peers, node);
        }
        log_changes(&monitors, &mut logged);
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
fn log_changes(monitors: &[Monitor], logged: &mut Vec<&'static str>) {
    let alarms = group_alarms(monitors.iter().map(|monitor| &monitor.group));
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

/// Drives the failover of one group.
struct Monitor {
    group: Arc<Group>,
    /// Has at most one task.
    pre_vote: JoinSet<()>,
    /// As of the last tick.
    has_steady_leader: bool,
}

impl Monitor {
    fn tick(&mut self, peers: &PeerTable, node: NodeView) {
        let view =
            View { group: self.group.id, raft: self.group.raft_view(), peers: peers.clone() };
        let local = self.local_view(node);

        let mut failover = self.group.failover.lock();
        let actions = failover.tick(&view, &local);
        self.has_steady_leader = failover.has_steady_leader(&view);
        drop(failover);

        for action in actions {
            self.act(action);
        }
    }

    fn local_view(&mut self, node: NodeView) -> LocalView {
        let pre_vote = if self.pre_vote.try_join_next().is_some() {
            PreVote::Ended
        } else if self.pre_vote.is_empty() {
            PreVote::None
        } else {
            PreVote::Running
        };

        let group = &self.group;
        let freshness = *group.freshness.lock();
        let cluster = Arc::clone(&group.cluster.borrow());
        LocalView {
            node,
            condition: group.integrity.condition(),
            has_dissenters: group.integrity.has_dissenters(),
            is_discarded: group.replica.is_discarded(),
            freshness,
            applies: group.metrics.applying.status(),
            failed_appends: group.followers.failures(),
            cluster,
            pre_vote,
        }
    }

    fn act(&mut self, action: Action) {
        let group = &self.group;
        match action {
            Action::SendHeartbeat => {
                // The monitor must not wait, so the heartbeat is skipped if openraft's queue is
                // full. If openraft has stopped, `upkeep::maintenance` reports that.
                let _ = poll_once(group.raft.trigger().heartbeat());
            }
            Action::Route(destination) => {
                group.destination.send_replace(destination);
            }
            Action::StartPreVote(vote) => {
                self.pre_vote.spawn(campaign::run(Arc::clone(group), vote));
            }
            Action::AbortPreVote => self.pre_vote.abort_all(),
            Action::Report(event) => report(group, event),
        }
    }
}

fn report(group: &Group, event: Event) {
    match event {
        Event::Elected { term } => {
            group.metrics.leader_changes.increment();
            tracing::info!(shard = %group.name(), term, "became leader");
        }
        Event::FoundSlow => tracing::warn!(
            shard = %group.name(),
            standby = ?STANDBY_AFTER_SLOWNESS,
            "this node commits slowly, so it lets others lead; check its link, disk and CPU"
        ),
        Event::OtherNodeSlow => {
            tracing::info!("another node is slow as well, so this one may lead again");
        }
    }
}
