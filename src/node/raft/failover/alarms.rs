//! When a group has which [`GroupAlarm`].
//!
//! Each [`Stall`] is measured only while its rule applies. For example, a damaged replica does not
//! measure how long entries take to apply, and only a leader measures its commits.

use std::time::Duration;

use oncekey_types::NodeId;
use tokio::time::Instant;

use crate::{
    failover::{
        alarm::GroupAlarm,
        destination::Destination,
        stall::Stall,
        view::{LocalView, View},
    },
    liveness::peer_table::PeerTable,
    replication::{backlog::WorkStatus, integrity::Condition},
};

/// Interval between the heartbeats of an idle leader.
pub(super) const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// How long work may stall, on top of the node timeout. With the election that follows, clients are
/// served again within five seconds.
const STALL_MAX: Duration = Duration::from_secs(2);
/// How long a node lets others campaign first after it has had a local alarm, such as a stalled
/// disk. The problem might return if the node led again.
const YIELD_AFTER_ALARM: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Alarms {
    /// A group has one alarm at a time. It is never [`GroupAlarm::NoRoom`], which the repair
    /// raises.
    pub(super) current: Option<GroupAlarm>,
    /// Whether entries have waited for seconds, and none was committed.
    ///
    /// A voter that fetches a snapshot answers heartbeats, so a leader can have a quorum and yet
    /// commit nothing. That raises no alarm, because another leader would wait for the same
    /// snapshot. But clients get no keys meanwhile.
    pub(super) is_stuck: bool,
    /// How long writes to the log have stalled.
    writes: Stall,
    /// How long the apply thread has stalled.
    applies: Stall,
    /// How long commits have stalled while this node leads.
    commits: Stall,
    /// Like `commits`, but measured in every role, for `is_stuck`.
    uncommitted: Stall,
    /// How long this replica has lagged behind its leader.
    lags: Stall,
    /// When this node became a member, as far as it knows, or else the time of the first tick.
    joined: Option<Instant>,
    /// When this node last had a local alarm.
    last_local: Option<Instant>,
}

/// The part that this node plays in the group.
#[derive(Clone, Copy)]
pub(super) enum Role {
    /// openraft takes it for the leader.
    Elected {
        since: Instant,
    },
    /// It follows a live leader.
    Follower,
    Leaderless,
}

impl Alarms {
    /// Measures the group's `writes` to the log, and returns whether they have stalled.
    pub(super) fn check_log(&mut self, peers: &PeerTable, writes: WorkStatus) -> bool {
        self.writes.check(peers.now, writes) > stall_max(peers)
    }

    /// Updates the alarm. `destination` is that of the previous tick.
    pub(super) fn update(
        &mut self,
        view: &View,
        local: &LocalView,
        role: Role,
        destination: Destination,
    ) {
        let now = view.now();
        self.joined.get_or_insert(now);

        // A cause on this node takes precedence.
        let dispute = is_disputed(view, local, role).then_some(GroupAlarm::ReplicasDisagree);
        self.current = self.local_alarm(view, local).or_else(|| match role {
            Role::Elected { since } => self.leader_alarm(view, local, since).or(dispute),
            Role::Follower | Role::Leaderless => {
                dispute.or_else(|| self.follower_alarm(view, local, role, destination))
            }
        });
        if self.has_local() {
            self.last_local = Some(now);
        }

        let uncommitted_for = self.uncommitted.check(now, view.raft.commits());
        self.is_stuck = uncommitted_for > commit_time_max(&view.peers);
    }

    pub(super) fn has_local(&self) -> bool {
        self.current.as_ref().is_some_and(GroupAlarm::is_local)
    }

    /// Whether this node has had a local alarm so recently that others should campaign first.
    pub(super) fn had_local(&self, now: Instant) -> bool {
        self.last_local.is_some_and(|at| now - at < YIELD_AFTER_ALARM)
    }

    /// The alarms that a node can have in any role.
    fn local_alarm(&mut self, view: &View, local: &LocalView) -> Option<GroupAlarm> {
        let View { raft, peers, .. } = view;
        if local.node.is_log_stalled {
            return Some(GroupAlarm::LogStalled);
        }

        match &local.condition {
            Condition::Deleted => return Some(GroupAlarm::StateDeleted),
            Condition::Damaged(reason) => return Some(GroupAlarm::ReplicaDamaged(reason.clone())),
            Condition::Unconfirmed | Condition::Confirmed | Condition::Disputed => {}
        }

        if self.applies.check(view.now(), local.applies) > stall_max(peers) {
            return Some(GroupAlarm::StateStalled);
        }

        // If voters answer this node's pings but send none themselves, they cannot connect to it.
        // The limit gives a voter time to find a route through other nodes.
        let limit = stall_max(peers) + 12 * peers.round_trip;
        let is_reached = raft.has_quorum(|voter| peers.one_way_for(voter) <= limit);
        (raft.has_voter(raft.me) && !is_reached).then_some(GroupAlarm::Unreachable)
    }

    /// The alarm of a leader whose voters do not answer, or do not accept its entries.
    fn leader_alarm(
        &mut self,
        view: &View,
        local: &LocalView,
        elected: Instant,
    ) -> Option<GroupAlarm> {
        let View { raft, peers, .. } = view;
        let limit = commit_time_max(peers);
        let is_responsive = |voter| peers.silent_for(voter) <= peers.link_timeout(voter);

        // Pings are not enough, because nodes answer them even while Raft hangs on either side. A
        // quorum must also have acknowledged this leader recently.
        let unconfirmed_for = raft.quorum_acked_ago.unwrap_or(view.now() - elected);
        let is_confirmed = raft.is_only_voter() || unconfirmed_for <= HEARTBEAT_EVERY + limit;

        // Commits may stall merely because a link is slow, and then another leader would do no
        // better. So a stall raises an alarm only if appends have also failed.
        let accepts = |voter| is_responsive(voter) && !local.failed_appends.contains_key(&voter);
        let stalled_for = self.commits.check(view.now(), raft.commits());
        let is_refused = stalled_for > limit && !raft.has_quorum(accepts);

        if !raft.has_quorum(is_responsive) {
            Some(GroupAlarm::NoQuorum)
        } else if is_refused {
            let failure = |voter: NodeId| {
                let error = local.failed_appends.get(&voter)?;
                Some(GroupAlarm::EntriesRefused(format!("node {voter}: {error}")))
            };
            raft.voters().filter(|voter| is_responsive(*voter)).find_map(failure)
        } else {
            (!is_confirmed).then_some(GroupAlarm::NoQuorum)
        }
    }

    /// The alarm of a node that has no leader, or lags behind it.
    fn follower_alarm(
        &mut self,
        view: &View,
        local: &LocalView,
        role: Role,
        destination: Destination,
    ) -> Option<GroupAlarm> {
        let now = view.now();

        // A node that has not joined a cluster yet has no leader either, but reports that
        // separately. So the time counts only from when it joins.
        if !local.node.is_member {
            self.joined = Some(now);
        }
        let has_waited = self.joined.is_some_and(|joined| now - joined > view.outage_after());
        if destination == Destination::Outage && has_waited {
            return Some(GroupAlarm::NoLeader);
        }

        let lag = WorkStatus { is_waiting: is_lagging(view, local, role), progress: 0 };
        (self.lags.check(now, lag) > stall_max(&view.peers)).then_some(GroupAlarm::Behind)
    }
}

/// Whether no majority confirms this replica's checksum, and we should conclude that the whole
/// shard cannot serve.
///
/// That conclusion can be wrong, because voters remember only recent checksums. A replica that lags
/// or has moved away may be unable to compare again, and so stays disputed after the voters have
/// come to agree. We ignore such an outdated dispute, because this node must keep using the leader
/// to forward requests and to discard the replica.
///
/// A lagging replica's dispute counts as outdated if the leader reports a quorum, which a disputed
/// leader does not do. The exception is a replica that has actually seen a different checksum, and
/// not just damaged voters. It may be the only replica that knows of a divergence, so its dispute
/// counts whatever the leader reports.
pub(super) fn is_disputed(view: &View, local: &LocalView, role: Role) -> bool {
    let is_outdated = || {
        is_lagging(view, local, role)
            && local.freshness.has_quorum_elsewhere(view.now(), view.outage_after())
            && !local.has_dissenters
    };
    local.condition == Condition::Disputed
        && local.cluster.places(view.group, view.raft.me)
        && !is_outdated()
}

/// Whether this replica is not up to date, although it follows a leader. A new learner is exempt
/// until it has caught up once, because it serves no clients until then.
fn is_lagging(view: &View, local: &LocalView, role: Role) -> bool {
    let raft = &view.raft;
    let has_replica = raft.is_listed() && !local.is_discarded;
    let is_outdated = match local.freshness.current_at(raft.applied_index()) {
        Some(at) => view.now() - at > view.outage_after(),
        None => raft.has_voter(raft.me),
    };
    matches!(role, Role::Follower) && has_replica && is_outdated
}

fn stall_max(peers: &PeerTable) -> Duration {
    STALL_MAX + peers.timing.node_timeout()
}

/// How long an entry may wait to be committed.
fn commit_time_max(peers: &PeerTable) -> Duration {
    stall_max(peers) + 2 * peers.round_trip
}
