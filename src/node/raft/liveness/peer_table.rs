//! What this node knows about the other nodes at one instant. It reads no clock and takes no lock,
//! so all answers of one table agree with each other.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use oncekey_types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    liveness::{
        messages::{Fitness, Leads},
        round_trip::RoundTrip,
        timing::Timing,
    },
    transport::routes::{Neighbours, RelayRoute},
};

/// The most that [`PeerTable::round_trip`] can be, so that one slow node cannot make clients wait
/// without end.
pub(super) const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

/// The other members of the cluster, as this node sees them at the instant `now`.
#[derive(Clone)]
pub(crate) struct PeerTable {
    pub(crate) now: Instant,
    pub(crate) timing: Timing,
    /// The round trip to the farthest node that is alive, up to [`ROUND_TRIP_MAX`]. Timeouts add a
    /// multiple of it.
    pub(crate) round_trip: Duration,
    pub(crate) peers: Arc<BTreeMap<NodeId, Peer>>,
}

/// How this node reaches another one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerPath {
    /// The mean round trip of its pings.
    pub round_trip: Duration,
    /// The nodes that relay the connection, nearest first. Empty if it is direct.
    pub relays: Vec<NodeId>,
}

/// What the pings have shown of one other node.
#[derive(Clone, Default)]
pub(crate) struct Peer {
    /// When this node learned that the peer is a member.
    pub(crate) since: Option<Instant>,
    pub(crate) last_reply: Option<Instant>,
    /// When the peer last pinged this node.
    pub(crate) last_ping: Option<Instant>,
    /// Why dialling the peer has failed, if it has since the last reply.
    pub(crate) unreachable: Option<String>,
    /// Since when the peer has been alive and healthy. Meaningless while it is not alive.
    pub(crate) fit_since: Option<Instant>,
    /// When it last replied without being [stalled](Fitness::Stalled).
    pub(crate) last_available: Option<Instant>,
    /// When it last returned from an absence, and for how long it is
    /// [suspect](PeerTable::is_suspect) after that.
    pub(crate) suspicion: Option<(Instant, Duration)>,
    pub(crate) route: RelayRoute,
    pub(crate) round_trip: RoundTrip,
    pub(crate) leads: Leads,
    pub(crate) fitness: Fitness,
    pub(crate) is_in_reserve: bool,
    /// The route to the peer that was last logged, or `None` if the peer was logged as lost.
    pub(crate) reported: Option<RelayRoute>,
}

impl Peer {
    /// Time without a reply after which the peer counts as lost.
    pub(super) fn timeout(&self, timing: Timing) -> Duration {
        timing.node_timeout() + self.round_trip.delay_max()
    }

    pub(super) fn is_alive(&self, now: Instant, timing: Timing) -> bool {
        let is_recent = |at: Instant| now - at < self.timeout(timing);
        self.unreachable.is_none() && self.last_reply.is_some_and(is_recent)
    }

    /// Notes a reply from a peer whose disk works. If that ends a long absence, the peer becomes
    /// [suspect](PeerTable::is_suspect) for a while.
    pub(super) fn note_available(&mut self, now: Instant, timing: Timing) {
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

impl PeerTable {
    /// Like [`Self::round_trip`], but only among `nodes`. `statistic` selects which value of each
    /// estimate to use, such as the mean.
    pub(crate) fn round_trip_among(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        statistic: fn(RoundTrip) -> Duration,
    ) -> Duration {
        let each =
            nodes.filter_map(|node| self.if_alive(node)).map(|peer| statistic(peer.round_trip));
        each.max().unwrap_or_default().min(ROUND_TRIP_MAX)
    }

    /// The round trip to `node` without the time in queues, if it is alive.
    pub(crate) fn distance(&self, node: NodeId) -> Option<Duration> {
        self.if_alive(node).map(|peer| peer.round_trip.least)
    }

    /// Time without a reply after which `node` counts as lost.
    pub(crate) fn timeout(&self, node: NodeId) -> Duration {
        self.peers.get(&node).map_or(self.timing.node_timeout(), |peer| peer.timeout(self.timing))
    }

    /// Time without a reply after which the link to `node` is given up. It is longer than
    /// [`Self::timeout`], because connecting again takes several round trips, while the old link
    /// often recovers in one.
    pub(crate) fn link_timeout(&self, node: NodeId) -> Duration {
        self.timeout(node) + Duration::from_millis(700)
    }

    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        self.if_alive(node).is_some()
    }

    /// A live node that claims to lead `shard`.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        self.alive().find(|(_, peer)| peer.leads.contains_key(&shard)).map(|(node, _)| node)
    }

    /// Whether `node` is alive and reports that it is not fit to lead.
    pub(crate) fn cannot_lead(&self, node: NodeId) -> bool {
        self.fitness(node).is_some_and(|fitness| fitness != Fitness::Leader)
    }

    /// The other live node with the lowest id that reports to be [slow](Fitness::Slow).
    pub(crate) fn lowest_slow_node(&self) -> Option<NodeId> {
        self.alive().find(|(_, peer)| peer.fitness == Fitness::Slow).map(|(node, _)| node)
    }

    /// What `node` reports about itself, if it is alive.
    pub(crate) fn fitness(&self, node: NodeId) -> Option<Fitness> {
        self.if_alive(node).map(|peer| peer.fitness)
    }

    /// How long `node` has been alive and without an alarm.
    pub(crate) fn alive_for(&self, node: NodeId) -> Option<Duration> {
        Some(self.now - self.if_alive(node)?.fit_since?)
    }

    /// How long `node` has not replied, counted at most from when this node learned of it. Zero for
    /// this node itself.
    pub(crate) fn silent_for(&self, node: NodeId) -> Duration {
        self.time_since(self.peers.get(&node).and_then(|peer| peer.last_reply.or(peer.since)))
    }

    /// Like [`Self::silent_for`], but replies of a [stalled](Fitness::Stalled) node do not count.
    pub(crate) fn unavailable_for(&self, node: NodeId) -> Duration {
        self.time_since(self.peers.get(&node).and_then(|peer| peer.last_available.or(peer.since)))
    }

    /// Whether `node` has returned from an absence too recently to be relied on. It stays suspect
    /// for as long as it was away, up to [`Timing::repair_after_ms`], and for longer if it keeps
    /// disappearing.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        let suspicion = self.peers.get(&node).and_then(|peer| peer.suspicion);
        suspicion.is_some_and(|(returned, time)| self.now - returned < time)
    }

    /// How long `node` has answered this node's pings without sending any itself.
    pub(crate) fn one_way_for(&self, node: NodeId) -> Duration {
        self.time_since(self.if_alive(node).and_then(|peer| peer.last_ping.max(peer.fit_since)))
    }

    /// The nodes that are alive, with the path to each.
    pub(crate) fn paths(&self) -> BTreeMap<NodeId, PeerPath> {
        let path =
            |peer: &Peer| PeerPath { round_trip: peer.round_trip.mean, relays: peer.route.clone() };
        self.alive().map(|(node, peer)| (node, path(peer))).collect()
    }

    /// The nodes to which this one cannot connect, each with the reason.
    pub(crate) fn unreachable(&self) -> BTreeMap<NodeId, String> {
        self.peers
            .iter()
            .filter_map(|(node, peer)| Some((*node, peer.unreachable.clone()?)))
            .collect()
    }

    /// The nodes that this one reaches directly.
    pub(crate) fn neighbours(&self) -> Neighbours {
        let direct = self.alive().filter(|(_, peer)| peer.route.is_empty());
        direct.map(|(node, peer)| (node, peer.round_trip.mean)).collect()
    }

    /// Whether there are other nodes, and none of them is alive.
    pub(crate) fn reaches_nobody(&self) -> bool {
        !self.peers.is_empty() && self.alive().next().is_none()
    }

    /// Whether `node` is alive, and its disk has no room for new keys.
    pub(crate) fn is_in_reserve(&self, node: NodeId) -> bool {
        self.if_alive(node).is_some_and(|peer| peer.is_in_reserve)
    }

    /// Whether `node` is alive and healthy, and its disk has room for new keys.
    pub(crate) fn can_store(&self, node: NodeId) -> bool {
        self.if_alive(node).is_some_and(|peer| !peer.is_in_reserve && peer.fitness.is_healthy())
    }

    fn if_alive(&self, node: NodeId) -> Option<&Peer> {
        self.peers.get(&node).filter(|peer| peer.is_alive(self.now, self.timing))
    }

    /// The nodes that are alive, by ascending id.
    fn alive(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        let peers = self.peers.iter().map(|(node, peer)| (*node, peer));
        peers.filter(|(_, peer)| peer.is_alive(self.now, self.timing))
    }

    fn time_since(&self, event: Option<Instant>) -> Duration {
        event.map_or(Duration::ZERO, |at| self.now - at)
    }
}
