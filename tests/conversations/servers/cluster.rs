//! The honest node with its operator, and the attacker's node.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use hyper::{
    Method,
    body::Bytes,
    header::{AUTHORIZATION, CONTENT_TYPE, HOST},
};
use oncekey_api::{
    bundle::{Bundle, Fetched},
    header,
    operator::epoch_statement,
    path,
};
use oncekey_raft::{
    Environment,
    environment::{self, Blocking, Disks},
};
use oncekey_server::{Config, Overrides, Server};
use oncekey_storage::SimDisks;
use oncekey_testnet::{BUFFER_BYTES, TestNetwork};
use oncekey_tlog::TlogPolicy;
use oncekey_types::{BackupId, ByteString, Epoch, HashRange, PreKeyKind};
use oncekey_x3dh::{Address, keys::OperatorKeyPair};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    sync::oneshot,
    time::{advance, sleep},
};

use super::{
    issuer::Issuer,
    network::{Response, any_port, send},
    witness::{Log, Witness},
};
use crate::clock::{Clock, SECOND};

pub(crate) const ENDPOINTS: [&str; 3] = ["node0:8080", "node1:8080", "node2:8080"];

pub(crate) struct Servers {
    pub(crate) clock: Clock,
    pub(super) network: Arc<TestNetwork>,
    pub(super) issuer: Issuer,
    pub(super) operator: OperatorKeyPair,
    witness: Option<Witness>,
    pub(super) honest: Mutex<Node>,
    pub(super) hostile: Node,
    pub(super) recordings: Mutex<Recordings>,
}

/// What the endpoints have seen, and can use for lies.
#[derive(Default)]
pub(super) struct Recordings {
    /// The first successful response for each path and query.
    pub(super) responses: BTreeMap<String, Bytes>,
    /// The last one-time prekey of each registration, by the path of its device.
    pub(super) pooled_prekeys: BTreeMap<String, Value>,
}

/// A cluster of one node, which stops when this is dropped.
pub(super) struct Node {
    pub(super) public: SocketAddr,
    admin: SocketAddr,
    _running: oneshot::Sender<()>,
}

impl Node {
    async fn start(
        network: &Arc<TestNetwork>,
        clock: Clock,
        auth: Overrides,
        witness: Option<&Witness>,
    ) -> Self {
        let settings = auth
            .set("node.id", "1")
            .set("node.data_dir", "/simulated")
            .set("policy.low_watermark", "4");
        let mut config = Config::from_sources(None, [], &settings).unwrap();
        config.public = any_port();
        config.admin = any_port();
        config.node.peer_listen = any_port();
        config.node.wal_segment_bytes = 1 << 18;
        config.node.state_cache_bytes = 1 << 20;
        config.http.caller_units.per_s = 0;
        config.node.policy.per_caller.capacity = 0;
        config.tlog = witness.map(Witness::for_nodes);
        config.node.environment = Environment {
            network: network.clone(),
            disks: Disks::Simulated(SimDisks::new()),
            blocking: Blocking::Inline(Arc::new(|_| Box::pin(async {}))),
            clock: environment::Clock::new(move || clock.now()),
            ..Environment::default()
        };
        let server = Box::pin(Server::start(config)).await.unwrap();
        let raft = server.node().clone();
        let (running, stopped) = oneshot::channel();
        let node =
            Self { public: server.public_addr(), admin: server.admin_addr(), _running: running };
        tokio::spawn(server.run_until(async { stopped.await.unwrap_or_default() }));
        raft.bootstrap(&[], None).await.unwrap();
        run_timers().await;
        node
    }
}

/// Gives the nodes the time to elect themselves and to publish the log. The clock is paused, so
/// nobody waits.
async fn run_timers() {
    sleep(SECOND + SECOND / 10).await;
}

fn with_tokens(issuer: &Issuer) -> Overrides {
    issuer.settings().set("auth.allowed_hosts", format!("{ENDPOINTS:?}"))
}

impl Servers {
    pub(crate) async fn start(log: Log) -> Arc<Self> {
        let clock = Clock::start();
        let network = Arc::new(TestNetwork::in_memory(BUFFER_BYTES));
        let issuer = Issuer::new();
        let witness = match log {
            Log::Absent => None,
            Log::Witnessed => Some(Witness::start(&network, clock).await),
        };
        let honest = Node::start(&network, clock, with_tokens(&issuer), witness.as_ref()).await;
        let open = Overrides::default().set("auth.mode", "open");
        Arc::new(Self {
            honest: Mutex::new(honest),
            hostile: Node::start(&network, clock, open, None).await,
            operator: OperatorKeyPair::from_seed(&[4; 32]),
            recordings: Mutex::default(),
            clock,
            network,
            issuer,
            witness,
        })
    }

    pub(crate) fn tlog_policy(&self) -> Option<TlogPolicy> {
        self.witness.as_ref().map(Witness::for_clients)
    }

    pub(crate) async fn pass(&self, time: Duration) {
        advance(time).await;
        run_timers().await;
    }

    /// Fetches a device's bundle, as anybody with an account can.
    pub(crate) async fn bundle(&self, device: &Address, kinds: &[PreKeyKind]) -> Option<Bundle> {
        let request = hyper::Request::post(path::user_bundles(&device.user_id()?))
            .header(HOST, ENDPOINTS[0])
            .header(AUTHORIZATION, format!("Bearer {}", self.issuer.token("anybody", "")))
            .header(header::IDEMPOTENCY_KEY, rand::random::<u128>().to_string())
            .header(CONTENT_TYPE, "application/json")
            .body(json!({"devices": [device.device()], "kinds": kinds}).to_string().into());
        let public = self.honest.lock().public;
        let response = send(&self.network, public, request.unwrap()).await;
        serde_json::from_slice::<Fetched>(response.body()).ok()?.bundles.pop()
    }

    pub(crate) async fn erase(&self, user: &str) {
        let request = hyper::Request::delete(path::user(&user.parse().unwrap()))
            .header(HOST, ENDPOINTS[0])
            .header(header::IDEMPOTENCY_KEY, rand::random::<u128>().to_string())
            .header(AUTHORIZATION, format!("Bearer {}", self.issuer.token("root", "oncekey:erase")))
            .body(Vec::new().into());
        let public = self.honest.lock().public;
        let response = send(&self.network, public, request.unwrap()).await;
        assert!(response.status().is_success(), "{response:?}");
    }

    pub(crate) async fn backup(&self) -> Vec<u8> {
        let path = path::backup_users(HashRange::ALL.end);
        self.operate(Method::GET, &path, Vec::new()).await.into_body().into()
    }

    /// Replaces the honest node with a new one, and takes the steps of `oncekey restore`.
    pub(crate) async fn restore(&self, mut frames: &[u8]) {
        let auth = with_tokens(&self.issuer).set("cluster.starts_from", "backup");
        let node = Node::start(&self.network, self.clock, auth, self.witness.as_ref()).await;
        *self.honest.lock() = node;
        let backup = BackupId([7; 16]);
        let epoch = Epoch(self.clock.now().0);
        let signature = ByteString::from(*self.operator.sign(&epoch_statement(epoch)).as_bytes());
        let begin =
            json!({"backup": backup, "cluster_version": 1, "epoch": epoch, "signature": signature});
        self.operate(Method::POST, path::RESTORE, begin.to_string().into()).await;
        while let Some((length, rest)) = frames.split_first_chunk() {
            let (chunk, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
            self.operate(Method::POST, &path::restore_records(backup, epoch), chunk.into()).await;
            frames = rest;
        }
        self.operate(Method::POST, &path::restore_end(backup, epoch), Vec::new()).await;
        run_timers().await;
    }

    async fn operate(&self, method: Method, path: &str, body: Vec<u8>) -> Response {
        let admin = self.honest.lock().admin;
        let request = hyper::Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, admin.to_string())
            .header(CONTENT_TYPE, "application/json")
            .body(body.into());
        let response = send(&self.network, admin, request.unwrap()).await;
        assert!(response.status().is_success(), "{path}: {response:?}");
        response
    }
}
