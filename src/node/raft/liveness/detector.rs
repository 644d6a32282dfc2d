//! Which nodes are alive, how far away they are, and which groups they lead.
//!
//! Each node pings each other one, whatever the number of groups; the reply lists the groups that
//! the node leads. This replaces heartbeats per group, whose cost grows with the number of groups.
//!
//! A node counts as lost when it refuses connections, or when its replies stop for longer than its
//! measured round trip can explain. Each node measures for itself, so two may disagree about a
//! third. That costs an election at worst: safety never depends on time.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use oncekey_types::{NodeId, ShardId, TimestampMs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use crate::{
    cluster::identity::LogProgress,
    liveness::round_trip::RoundTrip,
    transport::{
        routes::{Neighbours, RelayRoute},
        wire::Padding,
    },
};

/// The most that [`Liveness::round_trip`] returns, so that one slow node cannot make clients wait
/// without end.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// The most that [`Timing::lost_after`] returns. It is longer than a restart takes, so that a
/// restart does not cancel a move that has already copied much data.
const LOST_AFTER_MAX: Duration = Duration::from_secs(15);

#[derive(Serialize, Deserialize)]
pub(crate) struct Ping(pub(crate) Padding);

/// The groups that a node leads, each with its read point if it has one.
pub(crate) type Leads = BTreeMap<ShardId, Option<ReadPoint>>;

/// What a leader tells its followers so that they know how stale they are: a replica that has
/// applied the entry `index` has every write that was acknowledged more than `ago_ms` ago.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ReadPoint {
    pub(crate) index: u64,
    pub(crate) ago_ms: u64,
    /// The current time of the shard's own clock, by which its rate limits and idempotency records
    /// expire. The membership group has no such clock.
    pub(crate) log_time: TimestampMs,
    /// Whether entries have waited for seconds, and none was committed. A node without a replica
    /// cannot see that itself.
    pub(crate) is_stuck: bool,
    /// The last entry that every member is known to have.
    pub(crate) replicated: Option<u64>,
}

/// The reply to a [`Ping`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Pong {
    pub(crate) leads: Leads,
    pub(crate) progress: LogProgress,
    pub(crate) neighbours: Neighbours,
    pub(crate) fitness: Fitness,
    /// Whether the node's disk has no room for new keys.
    pub(crate) is_in_reserve: bool,
    /// That of the ping, so that a node also notices if only the large packets to it are lost.
    pub(crate) padding: Padding,
}

/// The role that a live node is able to take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Fitness {
    #[default]
    Leader,
    /// The node is healthy, but was slow as a leader, and lets others
    /// lead for a while.
    Slow,
    /// The node is starting, is catching up, reaches no other node, or has a
    /// [local alarm](crate::GroupAlarm::is_local).
    Follower,
    /// Its disk hangs or is too full for more entries, so its replicas are as good as gone.
    Stalled,
}

impl Fitness {
    /// Whether the node's replicas are up to date and work.
    pub(crate) fn is_healthy(self) -> bool {
        matches!(self, Self::Leader | Self::Slow)
    }
}

/// When a node counts as lost, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// Interval between pings to each node.
    pub heartbeat_ms: u64,
    /// Time without a reply after which a node on the same network counts as lost and others
    /// campaign for its groups. Must be longer than three pings and than any pause of a healthy
    /// process. Time for distance and jitter is added as it is measured. A process that has ended
    /// is noticed sooner, because connections are refused.
    pub node_timeout_ms: u64,
    /// Time without a reply after which a new disk with the same certificate replaces a node. Must
    /// be longer than a restart.
    pub replace_after_ms: u64,
    /// Time for which all nodes must have been up before shards split by themselves. A split is
    /// permanent, and a node may have been added only so that another one can be drained.
    pub split_after_ms: u64,
    /// Time without a reply after which the replicas of a node are rebuilt on others. Must be
    /// longer than a reboot.
    pub repair_after_ms: u64,
}

impl Timing {
    /// The timing in which a lost node is replaced after a hundred node timeouts, and shards split
    /// after a thousand. Repairs begin after five minutes.
    pub fn new(heartbeat_ms: u64, node_timeout_ms: u64) -> Self {
        Self {
            heartbeat_ms,
            node_timeout_ms,
            replace_after_ms: 100 * node_timeout_ms,
            split_after_ms: 1000 * node_timeout_ms,
            repair_after_ms: 300_000,
        }
    }

    pub(crate) fn heartbeat(self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    pub(crate) fn repair_after(self) -> Duration {
        Duration::from_millis(self.repair_after_ms)
    }

    /// The time after which replicas are rebuilt even if that concentrates voters in one region or
    /// zone, as it does when a whole region is down. The wait is longer because a region is far
    /// more often cut off than destroyed, and all those replicas must move back when the region
    /// returns.
    pub(crate) fn long_repair_after(self) -> Duration {
        6 * self.repair_after()
    }

    /// Time without a reply after which no replica moves to a node.
    pub(crate) fn lost_after(self) -> Duration {
        self.repair_after().min(LOST_AFTER_MAX)
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::new(50, 300)
    }
}

/// How this node reaches another one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerPath {
    /// The mean round trip of its pings.
    pub round_trip: Duration,
    /// The nodes that relay the connection, nearest first. Empty if it is direct.
    pub relays: Vec<NodeId>,
}

/// This node's failure detector. `pings.rs` feeds it.
pub(crate) struct Liveness {
    pub(crate) timing: Timing,
    peers: Mutex<BTreeMap<NodeId, PeerLiveness>>,
    /// The value of [`Self::round_trip`] in microseconds. Every request reads it, so it is kept
    /// outside the lock of `peers`.
    round_trip: AtomicU64,
    /// Notified when a node was found or lost, or leads other groups than before.
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct PeerLiveness {
    /// When this node learned that the peer is a member.
    since: Option<Instant>,
    last_reply: Option<Instant>,
    /// When the peer last pinged this node.
    last_ping: Option<Instant>,
    /// Why dialling the peer has failed, if it has since the last reply.
    unreachable: Option<String>,
    /// Since when the peer has been alive and healthy. Meaningless while it is not alive.
    fit_since: Option<Instant>,
    /// When it last replied without being [stalled](Fitness::Stalled).
    last_available: Option<Instant>,
    /// When it last returned from an absence, and for how long it is
    /// [suspect](Liveness::is_suspect) after that.
    suspicion: Option<(Instant, Duration)>,
    route: RelayRoute,
    round_trip: RoundTrip,
    leads: Leads,
    fitness: Fitness,
    is_in_reserve: bool,
    /// The route to the peer that was last logged, or `None` if the peer was logged as lost.
    reported: Option<RelayRoute>,
}

impl PeerLiveness {
    /// Notes a reply from a peer whose disk works. If that ends a long absence, the peer becomes
    /// [suspect](Liveness::is_suspect) for a while.
    fn note_available(&mut self, timing: Timing) {
        let now = Instant::now();
        let absence = self.last_available.map_or(Duration::ZERO, |last| now - last);
        self.last_available = Some(now);
        if absence < timing.lost_after() {
            return;
        }

        // The suspicion doubles each time the peer disappears again soon after its return, so
        // replicas soon stop moving to a node that keeps flapping.
        let is_relapse = |(returned, time): &(Instant, Duration)| {
            now - *returned < absence + *time + timing.repair_after()
        };
        let doubled =
            self.suspicion.filter(is_relapse).map_or(Duration::ZERO, |(_, time)| 2 * time);
        let time = absence.min(timing.repair_after()).max(doubled.min(timing.long_repair_after()));
        self.suspicion = Some((now, time));
    }
}

impl Liveness {
    pub(crate) fn new(timing: Timing) -> Self {
        Self {
            timing,
            peers: Mutex::default(),
            round_trip: AtomicU64::default(),
            changed: Notify::new(),
        }
    }

    /// The round trip to the farthest node that is alive, up to [`ROUND_TRIP_MAX`]. Timeouts add a
    /// multiple of it.
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip.load(Ordering::Relaxed))
    }

    /// Like [`Self::round_trip`], but only among `nodes`. `statistic` selects which value of each
    /// estimate to use, such as the mean.
    pub(crate) fn round_trip_among(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        statistic: fn(RoundTrip) -> Duration,
    ) -> Duration {
        let each = nodes.filter_map(|node| self.if_alive(node, |peer| statistic(peer.round_trip)));
        each.max().unwrap_or_default().min(ROUND_TRIP_MAX)
    }

    /// Time without a reply after which `node` counts as lost.
    pub(crate) fn timeout(&self, node: NodeId) -> Duration {
        let round_trip = self.peers.lock().get(&node).map(|peer| peer.round_trip);
        self.timeout_at(round_trip.unwrap_or_default())
    }

    fn timeout_at(&self, round_trip: RoundTrip) -> Duration {
        Duration::from_millis(self.timing.node_timeout_ms) + round_trip.delay_max()
    }

    /// Time without a reply after which the link to `node` is given up. It is longer than
    /// [`Self::timeout`], because connecting again takes several round trips, while the old link
    /// often recovers in one.
    pub(crate) fn link_timeout(&self, node: NodeId) -> Duration {
        self.timeout(node) + Duration::from_millis(700)
    }

    /// Calls `read` with the state of `node`, if that is alive.
    fn if_alive<T>(&self, node: NodeId, read: impl FnOnce(&PeerLiveness) -> T) -> Option<T> {
        self.peers.lock().get(&node).filter(|peer| self.counts_as_alive(peer)).map(read)
    }

    fn counts_as_alive(&self, peer: &PeerLiveness) -> bool {
        let is_recent = |at: Instant| at.elapsed() < self.timeout_at(peer.round_trip);
        peer.unreachable.is_none() && peer.last_reply.is_some_and(is_recent)
    }

    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        self.if_alive(node, |_| ()).is_some()
    }

    /// A live node that claims to lead `shard`.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        let peers = self.peers.lock();
        let leads =
            |peer: &PeerLiveness| peer.leads.contains_key(&shard) && self.counts_as_alive(peer);
        peers.iter().find(|(_, peer)| leads(peer)).map(|(node, _)| *node)
    }

    /// Whether `node` is alive and reports that it is not fit to lead.
    pub(crate) fn cannot_lead(&self, node: NodeId) -> bool {
        self.fitness(node).is_some_and(|fitness| fitness != Fitness::Leader)
    }

    /// The other live node with the lowest id that reports to be [slow](Fitness::Slow).
    pub(crate) fn lowest_slow_node(&self) -> Option<NodeId> {
        let is_slow =
            |peer: &PeerLiveness| peer.fitness == Fitness::Slow && self.counts_as_alive(peer);
        self.peers.lock().iter().find(|(_, peer)| is_slow(peer)).map(|(node, _)| *node)
    }

    /// What `node` reports about itself, if it is alive.
    pub(crate) fn fitness(&self, node: NodeId) -> Option<Fitness> {
        self.if_alive(node, |peer| peer.fitness)
    }

    /// How long `node` has been alive and without an alarm.
    pub(crate) fn alive_for(&self, node: NodeId) -> Option<Duration> {
        self.if_alive(node, |peer| peer.fit_since)?.map(|since| since.elapsed())
    }

    /// How long `node` has not replied, counted at most from when this node learned of it. Zero for
    /// this node itself.
    pub(crate) fn silent_for(&self, node: NodeId) -> Duration {
        let last_reply = |peer: &PeerLiveness| peer.last_reply.or(peer.since);
        let last = self.peers.lock().get(&node).and_then(last_reply);
        last.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Like [`Self::silent_for`], but replies of a [stalled](Fitness::Stalled) node do not count.
    pub(crate) fn unavailable_for(&self, node: NodeId) -> Duration {
        let last = self.peers.lock().get(&node).and_then(|peer| peer.last_available.or(peer.since));
        last.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Whether `node` has returned from an absence too recently to be relied on. It stays suspect
    /// for as long as it was away, up to [`Timing::repair_after_ms`], and for longer if it keeps
    /// disappearing.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        let suspicion = self.peers.lock().get(&node).and_then(|peer| peer.suspicion);
        suspicion.is_some_and(|(returned, time)| returned.elapsed() < time)
    }

    /// How long `node` has answered this node's pings without sending any itself.
    pub(crate) fn one_way_for(&self, node: NodeId) -> Duration {
        let since = self.if_alive(node, |peer| peer.last_ping.max(peer.fit_since)).flatten();
        since.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// The nodes that are alive, with the path to each.
    pub(crate) fn paths(&self) -> BTreeMap<NodeId, PeerPath> {
        let peers = self.peers.lock();
        let alive = peers.iter().filter(|(_, peer)| self.counts_as_alive(peer));
        let path = |peer: &PeerLiveness| PeerPath {
            round_trip: peer.round_trip.mean,
            relays: peer.route.clone(),
        };
        alive.map(|(node, peer)| (*node, path(peer))).collect()
    }

    /// The nodes to which this one cannot connect, each with the reason.
    pub(crate) fn unreachable(&self) -> BTreeMap<NodeId, String> {
        let peers = self.peers.lock();
        peers.iter().filter_map(|(node, peer)| Some((*node, peer.unreachable.clone()?))).collect()
    }

    /// The nodes that this one reaches directly.
    pub(crate) fn neighbours(&self) -> Neighbours {
        let direct = self.paths().into_iter().filter(|(_, path)| path.relays.is_empty());
        direct.map(|(node, path)| (node, path.round_trip)).collect()
    }

    /// Whether there are other nodes, and none of them is alive.
    pub(crate) fn reaches_nobody(&self) -> bool {
        let peers = self.peers.lock();
        !peers.is_empty() && !peers.values().any(|peer| self.counts_as_alive(peer))
    }

    /// Whether `node` is alive, and its disk has no room for new keys.
    pub(crate) fn is_in_reserve(&self, node: NodeId) -> bool {
        self.if_alive(node, |peer| peer.is_in_reserve) == Some(true)
    }

    /// Whether `node` is alive and healthy, and its disk has room for new keys.
    pub(crate) fn can_store(&self, node: NodeId) -> bool {
        self.if_alive(node, |peer| !peer.is_in_reserve && peer.fitness.is_healthy()) == Some(true)
    }

    pub(super) fn note_disk(&self, node: NodeId, is_in_reserve: bool) {
        if let Some(peer) = self.peers.lock().get_mut(&node) {
            peer.is_in_reserve = is_in_reserve;
        }
    }

    pub(crate) fn note_ping(&self, from: NodeId) {
        if let Some(peer) = self.peers.lock().get_mut(&from) {
            peer.last_ping = Some(Instant::now());
        }
    }

    /// Records that `node` has replied to a ping, and what it has reported.
    pub(super) fn note_reply(
        &self,
        node: NodeId,
        route: &RelayRoute,
        round_trip: RoundTrip,
        leads: Leads,
        fitness: Fitness,
    ) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&node) else { return };
        if !peer.leads.keys().eq(leads.keys()) {
            self.changed.notify_one();
        }

        let now = Instant::now();
        if fitness != Fitness::Stalled {
            peer.note_available(self.timing);
        }

        // Reset `fit_since` with every reply while the peer is unhealthy, for two reasons. A
        // peer that is starting sends no pings yet, and `one_way_for` must not take that for a
        // one-way link. And `alive_for` must start from zero when an alarm clears, so that the peer
        // is not made a leader at once.
        if peer.fit_since.is_none() || !fitness.is_healthy() || !self.counts_as_alive(peer) {
            peer.fit_since = Some(now);
        }

        peer.last_reply = Some(now);
        peer.unreachable = None;
        peer.round_trip = round_trip;
        peer.leads = leads;
        peer.fitness = fitness;
        peer.route.clone_from(route);
    }

    /// Notes which other nodes are `members`, and forgets the rest.
    pub(super) fn note_members<T>(&self, members: &BTreeMap<NodeId, T>) {
        let mut peers = self.peers.lock();
        peers.retain(|node, _| members.contains_key(node));
        for node in members.keys() {
            peers.entry(*node).or_default().since.get_or_insert_with(Instant::now);
        }
    }

    pub(super) fn note_unreachable(&self, node: NodeId, reason: String) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&node) else { return };
        if peer.unreachable.is_none() {
            self.changed.notify_one();
        }
        peer.unreachable = Some(reason);
    }

    /// Updates [`Self::round_trip`], and logs which nodes were found, lost, or are reached another
    /// way.
    pub(super) fn report(&self) {
        let mut farthest = Duration::ZERO;
        for (node, peer) in self.peers.lock().iter_mut() {
            let route = self.counts_as_alive(peer).then_some(&peer.route);
            let round_trip = peer.round_trip.mean;
            if route.is_some() {
                farthest = farthest.max(round_trip);
            }

            if route == peer.reported.as_ref() {
                continue;
            }
            self.changed.notify_one();
            match (route, &peer.unreachable) {
                (Some(relays), _) if !relays.is_empty() => tracing::warn!(
                    node = node.0,
                    ?relays,
                    ?round_trip,
                    "a node can be reached only through others: check the network between the two"
                ),
                (Some(_), _) => tracing::info!(node = node.0, ?round_trip, "node is alive"),
                (None, Some(reason)) => {
                    tracing::warn!(node = node.0, reason, "node lost: no connection")
                }
                (None, None) => {
                    let timeout = self.timeout_at(peer.round_trip);
                    tracing::warn!(
                        node = node.0,
                        ?timeout,
                        "node lost: no reply within the timeout"
                    );
                }
            }
            peer.reported = route.cloned();
        }

        let micros = u64::try_from(farthest.min(ROUND_TRIP_MAX).as_micros()).unwrap_or(u64::MAX);
        self.round_trip.store(micros, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const NODE: NodeId = NodeId(2);

    fn liveness() -> Liveness {
        let liveness = Liveness::new(Timing::default());
        liveness.note_members(&BTreeMap::from([(NODE, ())]));
        liveness
    }

    /// Lets the node reply once a second. Returns for how many of these seconds it was suspect.
    async fn reply_for(liveness: &Liveness, seconds: u32, fitness: Fitness) -> u32 {
        let mut suspect = 0;
        for _ in 0..seconds {
            liveness.note_reply(
                NODE,
                &RelayRoute::new(),
                RoundTrip::default(),
                Leads::new(),
                fitness,
            );
            suspect += u32::from(liveness.is_suspect(NODE));
            advance(Duration::from_secs(1)).await;
        }
        suspect
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_flaps_is_suspect_for_ever_longer() {
        let liveness = liveness();
        let mut times = Vec::new();
        for up_for in [100, 100, 100, 100, 500, 100] {
            times.push(reply_for(&liveness, up_for, Fitness::Leader).await);
            advance(Duration::from_secs(19)).await;
        }
        assert_eq!(times, [0, 20, 40, 80, 160, 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_whose_disk_hangs_is_unavailable_although_it_answers() {
        let liveness = liveness();
        reply_for(&liveness, 1, Fitness::Follower).await;
        reply_for(&liveness, 59, Fitness::Stalled).await;
        assert_eq!(liveness.silent_for(NODE), Duration::from_secs(1));
        assert_eq!(liveness.unavailable_for(NODE), Duration::from_secs(60));
    }
}
