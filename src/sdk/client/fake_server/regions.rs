//! Three nodes on three continents, for tests with paused time. The node in the US leads.

use std::{
    future::pending,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use hyper::{Request, body::Incoming};
use oncekey_api::path;
use oncekey_http::{HttpConfig, HttpTransport};
use oncekey_testnet::{dial, serve_in_memory};
use oncekey_types::{CallerId, TimestampMs};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    io::DuplexStream,
    time::{Instant, sleep},
};

use super::{FakeServer, http::answer};

/// The leader's round trip to a quorum.
const QUORUM: Duration = Duration::from_millis(80);
/// How long a node without a leader waits for one.
const OUTAGE: Duration = Duration::from_millis(250);
/// How long a node waits for a leader that it has only just lost: `http.fetch_timeout_ms`, and six
/// round trips.
const FETCH_TIMEOUT: Duration = Duration::from_millis(2900);
/// How long it takes a node to notice an outage.
const OUTAGE_AFTER: Duration = Duration::from_secs(5);
/// The longest random delay of a request.
const JITTER: Duration = Duration::from_millis(600);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Region {
    Eu,
    Us,
    Asia,
}

impl Region {
    pub(crate) const ALL: [Self; 3] = [Self::Eu, Self::Us, Self::Asia];

    fn round_trip(self, other: Self) -> Duration {
        const MS: [[u64; 3]; 3] = [[0, 80, 150], [80, 0, 120], [150, 120, 0]];
        Duration::from_millis(MS[self as usize][other as usize])
    }

    /// The time of a request from this region to the node in `node`, over an open connection.
    pub(crate) fn round_through(self, node: Self) -> Duration {
        self.round_trip(node) + node.round_trip(Self::Us) + QUORUM
    }

    fn address(self) -> String {
        format!("{self:?}:80").to_lowercase()
    }
}

/// The nodes, as a client in one region reaches them.
#[derive(Clone)]
pub(crate) struct Regions {
    from: Region,
    nodes: [FakeServer; 3],
    is_cut_off: Arc<AtomicBool>,
    outage_noticed_at: Arc<Mutex<Option<Instant>>>,
    /// The round trips that a new connection takes.
    handshakes: usize,
    jitter: Option<Arc<Mutex<StdRng>>>,
}

impl Regions {
    pub(crate) fn new(server: &FakeServer, from: Region) -> Self {
        Self {
            from,
            nodes: Region::ALL.map(|_| server.node()),
            is_cut_off: Arc::default(),
            outage_noticed_at: Arc::default(),
            handshakes: 2,
            jitter: None,
        }
    }

    /// Makes new connections free, so that time counts only the round trips of requests.
    pub(crate) fn without_handshakes(self) -> Self {
        Self { handshakes: 0, ..self }
    }

    /// Delays each request by a random time, so that concurrent requests overtake each other.
    pub(crate) fn with_jitter(self, seed: u64) -> Self {
        Self { jitter: Some(Arc::new(Mutex::new(StdRng::seed_from_u64(seed)))), ..self }
    }

    pub(crate) fn node(&self, region: Region) -> &FakeServer {
        &self.nodes[region as usize]
    }

    /// A transport without connections, whose endpoints are in this `order`.
    pub(crate) fn transport<const N: usize>(&self, order: [Region; N]) -> HttpTransport {
        let endpoints = order.map(|region| format!("http://{}", region.address()).parse().unwrap());
        let config = HttpConfig::new(endpoints.into(), CallerId::new("anyone").unwrap()).unwrap();
        let regions = self.clone();
        HttpTransport::with_dial(config, dial(move |address| regions.clone().connect(address)))
    }

    pub(crate) fn nearest_first(&self) -> [Region; 3] {
        let mut order = Region::ALL;
        order.sort_by_key(|region| self.from.round_trip(*region));
        order
    }

    /// Drops all packets between the client's region and the others.
    pub(crate) fn cut_off(&self) {
        self.is_cut_off.store(true, Ordering::Relaxed);
        self.nodes[0].cut_off(Some(TimestampMs(1)));
    }

    /// Like [`cut_off`](Self::cut_off), but the region's node has yet to notice it.
    pub(crate) fn begin_partition(&self) {
        self.cut_off();
        *self.outage_noticed_at.lock() = Some(Instant::now() + OUTAGE_AFTER);
    }

    /// Waits for one round trip to the node in `to`.
    async fn travel(&self, to: Region) {
        if to != self.from && self.is_cut_off.load(Ordering::Relaxed) {
            pending::<()>().await;
        }
        sleep(self.from.round_trip(to)).await;
    }

    /// The time in which the node in `region` answers `request`.
    fn work(&self, region: Region, request: &Request<Incoming>) -> Duration {
        if request.uri().path() == path::HEALTHZ {
            Duration::ZERO
        } else if self.outage_noticed_at.lock().is_some_and(|at| Instant::now() < at) {
            FETCH_TIMEOUT
        } else if self.is_cut_off.load(Ordering::Relaxed) {
            OUTAGE
        } else {
            let jitter = self.jitter.as_ref().map(|rng| JITTER.mul_f64(rng.lock().random()));
            region.round_through(region) + jitter.unwrap_or_default()
        }
    }

    async fn connect(self, address: String) -> io::Result<DuplexStream> {
        let to = Region::ALL.into_iter().find(|region| region.address() == address).unwrap();
        // These are the handshakes of TCP and TLS.
        for _ in 0..self.handshakes {
            self.travel(to).await;
        }

        Ok(serve_in_memory(move |request| {
            let regions = self.clone();
            async move {
                regions.travel(to).await;
                sleep(regions.work(to, &request)).await;
                answer(request, regions.node(to).clone()).await
            }
        }))
    }
}
