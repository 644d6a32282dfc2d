//! What the transport has measured: how far away each node is, and which ones have just failed.
//!
//! Distance is measured with probes of the health check, because the time of a call mostly depends on where its leader
//! is. Probes run in the background, and they leave a connection open for the next call.
//!
//! A node that refused a connection or let a request time out is *silent* until it replies again. Each call probes the
//! silent nodes. A call that already has an answer asks a silent node for a second opinion only if that node's probe
//! succeeds within [`PROBE_WAIT`]. So clients in a partitioned region do not wait for timeouts again and again, and get
//! second opinions again within seconds after the partition heals. None of this affects trust: a node that is skipped
//! confirms nothing.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use oncekey_types::Slot;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};

use super::{Endpoint, dates::Dates, pool::ConnectionPool};
use crate::{
    platform::{Instant, SystemTime, spawn, timeout_at},
    transport::AttemptFailure,
};

/// Time for a silent node to reply to its probe, counted from the start of the probe. It is enough for a new TLS
/// connection to another continent.
pub(super) const PROBE_WAIT: Duration = Duration::from_millis(500);
/// How long a node counts as silent. After that it gets the full timeout again, because a short-lived process on a slow
/// link may never see a probe succeed.
const SILENT_FOR: Duration = Duration::from_secs(5 * 60);
/// Time for which a node that has failed is asked after the others, even if it replies to probes.
const FAILED_FOR: Duration = Duration::from_secs(10);
/// Time for which the next process assumes that an outage continues. It is short, because a short-lived process that is
/// far from the nodes may never see a retry succeed.
const OUTAGE_KEPT: Duration = Duration::from_secs(60);
const MEASURE_EVERY: Duration = Duration::from_secs(60 * 60);
/// The number of probes in one measurement. The fastest counts, because the others may include opening a connection.
const SAMPLES: usize = 3;
/// Nodes whose round trips are the same in this unit count as equally near.
const DISTANCE_UNIT_MS: u128 = 10;

/// The maximum number of concurrent requests to one node on a slow link. More connections would only overflow the
/// link's queue, and TCP would send the same bytes again and again.
const SLOW_LINK_REQUESTS_MAX: usize = 2;

/// What a transport has measured, for the next process; see
/// [`HttpTransport::measurements`](super::HttpTransport::measurements). It has no secrets, and changes only which node
/// is asked first and how long it is waited for.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Measurements {
    nodes: BTreeMap<String, Measurement>,
    /// When the current outage was noticed, if there is one.
    pub(super) outage_at: Option<SystemTime>,
}

impl Measurements {
    pub(super) fn round_trip(&self, endpoint: &Endpoint) -> Option<Duration> {
        self.nodes.get(&endpoint.to_string())?.round_trip
    }

    pub(super) fn recent_outage(&self) -> Option<SystemTime> {
        let now = SystemTime::now();
        self.outage_at.filter(|at| now.duration_since(*at).is_ok_and(|age| age < OUTAGE_KEPT))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Measurement {
    round_trip: Option<Duration>,
    measured_until: Option<SystemTime>,
    silent_until: Option<SystemTime>,
}

/// What is known about each node, by the name of its endpoint.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    by_name: Mutex<BTreeMap<String, Node>>,
    pub(super) dates: Dates,
}

#[derive(Debug, Default)]
struct Node {
    round_trip: Option<Duration>,
    measured_until: Option<Instant>,
    silent_until: Option<Instant>,
    /// Why it is silent, if that is known.
    cause: Option<AttemptFailure>,
    failed_until: Option<Instant>,
    probe: Option<Probe>,
    permits: Option<Arc<Semaphore>>,
}

/// Which nodes are worth a probe.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ProbeWhen {
    Silent,
    /// Also a node whose distance is unknown or out of date.
    SilentOrUnmeasured,
}

#[derive(Clone, Debug)]
struct Probe {
    started: Instant,
    /// Changes at each reply, and closes when the probe has ended.
    replies: watch::Receiver<()>,
}

impl Nodes {
    /// Sorts `endpoints`: the nearest first, then those that were not measured, then those that have just failed.
    ///
    /// Equally near nodes are ordered differently for each `slot` (rendezvous hashing). This spreads the users over
    /// them, although every copy of an application lists the same endpoints. Asking a shard's leader would save the
    /// nodes one hop, but the leader has the most work already, and with one shard it would get all clients.
    pub(super) fn sort(&self, endpoints: &mut [&Endpoint], slot: Slot) {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        endpoints.sort_by_cached_key(|endpoint| {
            self.with(endpoint, |node| {
                let distance = node.round_trip.unwrap_or(Duration::MAX).as_millis();
                let weight = node.round_trip.map(|_| hasher.hash_one((slot, endpoint.to_string())));
                (
                    is_in_future(node.silent_until),
                    is_in_future(node.failed_until),
                    distance / DISTANCE_UNIT_MS,
                    weight,
                )
            })
        });
    }

    pub(super) fn note_reply(&self, endpoint: &Endpoint) {
        self.with(endpoint, |node| node.silent_until = None);
    }

    pub(super) fn note_silence(&self, endpoint: &Endpoint, failure: &AttemptFailure) {
        let now = Instant::now();
        let is_cause =
            matches!(failure, AttemptFailure::Network(_) | AttemptFailure::Unreachable(_));
        self.with(endpoint, |node| {
            node.cause = is_cause.then(|| failure.clone());
            node.silent_until = Some(now + SILENT_FOR);
            node.failed_until = node.failed_until.max(Some(now + FAILED_FOR));
        });
    }

    /// Ranks the node after the others for a long time, because it may be slowing its replies on purpose.
    pub(super) fn note_slow_reply(&self, endpoint: &Endpoint) {
        self.with(endpoint, |node| node.failed_until = Some(Instant::now() + MEASURE_EVERY));
    }

    /// The permits for requests to the node on a slow link.
    pub(super) fn permits(&self, endpoint: &Endpoint) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(SLOW_LINK_REQUESTS_MAX));
        self.with(endpoint, |node| Arc::clone(node.permits.get_or_insert_with(new)))
    }

    /// Marks the node's measured distance as out of date, so that the node can be probed now.
    pub(super) fn expire_measurement(&self, endpoint: &Endpoint) {
        self.with(endpoint, |node| node.measured_until = None);
    }

    /// Fails if the node is silent, and is still silent when its probe has run for the time `wait`.
    pub(super) async fn check_probe(
        &self,
        endpoint: &Endpoint,
        wait: Duration,
    ) -> Result<(), AttemptFailure> {
        let probe = self
            .with(endpoint, |node| node.probe.clone().filter(|_| is_in_future(node.silent_until)));
        if let Some(Probe { started, mut replies }) = probe {
            // The outcome is in `silent_until`.
            let _ = timeout_at(started + wait, replies.changed()).await;
        }
        self.with(endpoint, |node| {
            if !is_in_future(node.silent_until) {
                return Ok(());
            }
            Err(node.cause.clone().unwrap_or(AttemptFailure::Connect))
        })
    }

    /// Starts a probe of the node if `when` applies and none is running. `limit` is the timeout of each request.
    pub(super) fn probe(
        self: &Arc<Self>,
        pool: &ConnectionPool,
        endpoint: &Endpoint,
        when: ProbeWhen,
        limit: Duration,
    ) {
        let replied = self.with(endpoint, |node| {
            let is_running =
                node.probe.as_ref().is_some_and(|probe| probe.replies.has_changed().is_ok());
            let is_silent = is_in_future(node.silent_until);
            let needs_measurement =
                when == ProbeWhen::SilentOrUnmeasured && !is_in_future(node.measured_until);
            let is_due = is_silent || needs_measurement;
            if !is_due || is_running {
                return None;
            }
            let (replied, replies) = watch::channel(());
            node.probe = Some(Probe { started: Instant::now(), replies });
            Some(replied)
        });
        let Some(replied) = replied else { return };
        let nodes = Arc::clone(self);
        let pool = pool.clone();
        let endpoint = endpoint.clone();
        spawn(async move {
            let mut fastest = Duration::MAX;
            for _ in 0..SAMPLES {
                let sent = Instant::now();
                match pool.check_health(&endpoint, limit).await {
                    // Probes collect dates, too. Calls may reach only two nodes, and one of those could hold the agreed
                    // time back.
                    Ok(reply) => nodes.dates.note(&endpoint, reply.route.date),
                    Err(failure) => return nodes.note_silence(&endpoint, &failure),
                }
                fastest = fastest.min(sent.elapsed());
                nodes.note_reply(&endpoint);
                // Save each sample, because the process may end before the last one. Until then, a sample can only
                // lower the known round trip, since the first may include opening a connection.
                nodes.with(&endpoint, |node| {
                    node.round_trip =
                        Some(node.round_trip.map_or(fastest, |known| known.min(fastest)));
                });
                replied.send_replace(());
            }
            nodes.with(&endpoint, |node| {
                node.round_trip = Some(fastest);
                node.measured_until = Some(Instant::now() + MEASURE_EVERY);
            });
        });
    }

    pub(super) fn measurements(&self) -> Measurements {
        let now = Instant::now();
        let wall = SystemTime::now();
        let to_wall_clock =
            |until: Option<Instant>| wall.checked_add(until?.checked_duration_since(now)?);
        let measurement = |node: &Node| Measurement {
            round_trip: node.round_trip,
            measured_until: to_wall_clock(node.measured_until),
            silent_until: to_wall_clock(node.silent_until),
        };
        let nodes = self.by_name.lock();
        let nodes = nodes.iter().map(|(name, node)| (name.clone(), measurement(node))).collect();
        Measurements { nodes, outage_at: None }
    }

    pub(super) fn restore(&self, endpoints: &[Endpoint], measurements: &Measurements) {
        let now = Instant::now();
        let wall = SystemTime::now();
        // The clock may have been set back.
        let at_most = |until: Option<SystemTime>, most: Duration| {
            Some(now + until?.duration_since(wall).ok()?.min(most))
        };
        for endpoint in endpoints {
            let Some(measured) = measurements.nodes.get(&endpoint.to_string()) else { continue };
            self.with(endpoint, |node| {
                node.round_trip = measured.round_trip;
                node.measured_until = at_most(measured.measured_until, MEASURE_EVERY);
                node.silent_until = at_most(measured.silent_until, SILENT_FOR);
            });
        }
    }

    fn with<T>(&self, endpoint: &Endpoint, change: impl FnOnce(&mut Node) -> T) -> T {
        change(self.by_name.lock().entry(endpoint.to_string()).or_default())
    }
}

fn is_in_future(until: Option<Instant>) -> bool {
    until.is_some_and(|until| Instant::now() < until)
}

#[cfg(test)]
mod tests {
    use oncekey_types::UserId;

    use super::*;

    #[tokio::test]
    async fn a_silent_node_keeps_the_cause_that_fetch_has_given() {
        let endpoint = "node:80".parse().unwrap();
        let cause = AttemptFailure::Unreachable(None);
        let nodes = Nodes::default();
        nodes.note_silence(&endpoint, &cause);
        assert_eq!(nodes.check_probe(&endpoint, PROBE_WAIT).await, Err(cause));
    }

    #[test]
    fn users_spread_evenly_over_the_nearest_nodes() {
        let endpoints =
            ["far:80", "a:80", "b:80", "c:80"].map(|address| address.parse::<Endpoint>().unwrap());
        let nodes = Nodes::default();
        let first_of = |number: u32| {
            let mut order = endpoints.each_ref();
            nodes.sort(&mut order, Slot::of(&UserId::new(format!("user-{number}")).unwrap()));
            order[0]
        };
        assert!((0..30).all(|user| *first_of(user) == endpoints[0]), "nothing is measured yet");
        for (endpoint, ms) in endpoints.iter().zip([80, 1, 2, 3]) {
            nodes.with(endpoint, |node| node.round_trip = Some(Duration::from_millis(ms)));
        }
        let users = endpoints
            .each_ref()
            .map(|endpoint| (0..3000).filter(|user| first_of(*user) == endpoint).count());
        assert!(
            users[0] == 0 && users[1..].iter().all(|count| (800..1200).contains(count)),
            "{users:?}"
        );
    }
}
