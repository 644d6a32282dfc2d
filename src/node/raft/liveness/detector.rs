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
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use oncekey_types::NodeId;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use crate::{
    liveness::{
        messages::{Fitness, Leads},
        peer_table::{Peer, PeerTable, ROUND_TRIP_MAX},
        round_trip::RoundTrip,
        timing::Timing,
    },
    transport::routes::RelayRoute,
};

/// This node's failure detector. `pings.rs` feeds it.
pub(crate) struct Liveness {
    pub(crate) timing: Timing,
    /// Shared with the [`PeerTable`]s that exist, and copied if it changes while one does.
    peers: Mutex<Arc<BTreeMap<NodeId, Peer>>>,
    /// The value of [`Self::round_trip`] in microseconds. Every request reads it, so it is kept
    /// outside the lock of `peers`.
    round_trip: AtomicU64,
    /// Notified when a node was found or lost, or leads other groups than before.
    pub(crate) changed: Notify,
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

    /// See [`PeerTable::round_trip`].
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip.load(Ordering::Relaxed))
    }

    /// What this node knows about the others now. It is cheap, and later replies do not change it.
    pub(crate) fn peers(&self) -> PeerTable {
        PeerTable {
            now: Instant::now(),
            timing: self.timing,
            round_trip: self.round_trip(),
            peers: Arc::clone(&self.peers.lock()),
        }
    }

    pub(super) fn note_disk(&self, node: NodeId, is_in_reserve: bool) {
        if let Some(peer) = self.peers_mut().get_mut(&node) {
            peer.is_in_reserve = is_in_reserve;
        }
    }

    pub(crate) fn note_ping(&self, from: NodeId) {
        if let Some(peer) = self.peers_mut().get_mut(&from) {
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
        let mut peers = self.peers_mut();
        let Some(peer) = peers.get_mut(&node) else { return };
        if !peer.leads.keys().eq(leads.keys()) {
            self.changed.notify_one();
        }

        let now = Instant::now();
        if fitness != Fitness::Stalled {
            peer.note_available(now, self.timing);
        }

        // Reset `fit_since` with every reply while the peer is unhealthy, for two reasons. A
        // peer that is starting sends no pings yet, and `one_way_for` must not take that for a
        // one-way link. And `alive_for` must start from zero when an alarm clears, so that the peer
        // is not made a leader at once.
        if peer.fit_since.is_none() || !fitness.is_healthy() || !peer.is_alive(now, self.timing) {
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
        let mut peers = self.peers_mut();
        peers.retain(|node, _| members.contains_key(node));
        for node in members.keys() {
            peers.entry(*node).or_default().since.get_or_insert_with(Instant::now);
        }
    }

    pub(super) fn note_unreachable(&self, node: NodeId, reason: String) {
        let mut peers = self.peers_mut();
        let Some(peer) = peers.get_mut(&node) else { return };
        if peer.unreachable.is_none() {
            self.changed.notify_one();
        }
        peer.unreachable = Some(reason);
    }

    /// Updates [`Self::round_trip`], and logs which nodes were found, lost, or are reached another
    /// way.
    pub(super) fn report(&self) {
        let now = Instant::now();
        let mut farthest = Duration::ZERO;
        for (node, peer) in self.peers_mut().iter_mut() {
            let route = peer.is_alive(now, self.timing).then_some(&peer.route);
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
                    let timeout = peer.timeout(self.timing);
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

    fn peers_mut(&self) -> MappedMutexGuard<'_, BTreeMap<NodeId, Peer>> {
        MutexGuard::map(self.peers.lock(), Arc::make_mut)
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
            suspect += u32::from(liveness.peers().is_suspect(NODE));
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
        assert_eq!(liveness.peers().silent_for(NODE), Duration::from_secs(1));
        assert_eq!(liveness.peers().unavailable_for(NODE), Duration::from_secs(60));
    }
}
