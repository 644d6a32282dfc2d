//! A node, devices with real keys, and an HTTP client that can send anything.

pub(crate) mod continents;
pub(crate) mod credentials;
pub(crate) mod device;
pub(crate) mod http;
pub(crate) mod libsignal;
pub(crate) mod opaque;

use std::{net::SocketAddr, time::Duration};

use oncekey_api::{Code, backend_key::Right};
use oncekey_raft::Node;
use oncekey_server::{Config, Overrides, RunError, Server};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{sync::oneshot, task::JoinHandle, time::Instant};

use credentials::Issuer;
pub(crate) use device::Device;
pub(crate) use http::{Reply, Request};

/// How long a test waits for something that must happen.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// A cluster of one node, on free ports and a temporary disk.
pub(crate) struct Fixture {
    pub(crate) public: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) raft: Node,
    stop: Option<oneshot::Sender<()>>,
    running: Option<JoinHandle<Result<(), RunError>>>,
    // Deleted when the fixture is dropped.
    _disk: TempDir,
}

/// The OpenAPI description of a node that authenticates both clients and operators.
pub(crate) fn description() -> serde_json::Value {
    serde_json::from_str(include_str!("../../../../../../docs/reference/openapi.json")).unwrap()
}

/// A configuration of a node.
pub(crate) fn config(disk: &TempDir) -> Config {
    let overrides = Overrides::default()
        .set("node.id", "1")
        .set("node.data_dir", disk.path().to_str().unwrap())
        .set("advertise.public", "node-1.example:8080")
        .set("storage.wal_segment_bytes", "8388608")
        .set("auth.mode", "open");
    let mut config = Config::from_sources(None, [], &overrides).unwrap();
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    config.backend_keys = vec![credentials::listed(credentials::BACKEND_KEY, &Right::DEFAULT)];
    config.public = any_port;
    config.admin = any_port;
    config.node.peer_listen = any_port;
    config
}

impl Fixture {
    /// A node without authentication.
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// The same, with a configuration that `change` has changed.
    pub(crate) async fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        let disk = tempfile::tempdir().unwrap();
        let mut config = config(&disk);
        change(&mut config);
        let node = Self::serve(config, disk).await;
        node.raft.bootstrap(&[], None).await.unwrap();
        node
    }

    /// A node that belongs to no cluster.
    pub(crate) async fn serve(config: Config, disk: TempDir) -> Self {
        let server = Server::start(config).await.unwrap();
        let raft = server.node().clone();
        let public = server.public_addr();
        let admin = server.admin_addr();
        let (stop, stopped) = oneshot::channel();
        let running = tokio::spawn(server.run_until(async {
            let _ = stopped.await;
        }));
        let stop = Some(stop);
        let running = Some(running);
        Self { public, admin, raft, stop, running, _disk: disk }
    }

    pub(crate) fn request_stop(&mut self) {
        drop(self.stop.take());
    }

    /// Stops the server and waits for its end.
    pub(crate) async fn ended(mut self) -> Result<(), RunError> {
        self.request_stop();
        self.running.take().unwrap().await.unwrap()
    }

    pub(crate) async fn send(&self, request: Request) -> Reply {
        http::send(self.public, request).await
    }

    pub(crate) async fn ask_admin(&self, request: Request) -> Reply {
        let host = self.admin.to_string();
        let named = request.headers.iter().any(|(name, _)| name == "Host");
        let request = if named { request } else { request.header("Host", &host) };
        http::send(self.admin, request).await
    }

    /// The value of a metric with exactly these labels.
    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let page = self.ask_admin(Request::get("/metrics")).await.body;
        let mut values = page.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = values.next().unwrap_or_else(|| panic!("no {name} in\n{page}"));
        value.parse().unwrap()
    }

    /// Sends a request that must succeed.
    pub(crate) async fn ok(&self, request: Request) -> Reply {
        let reply = self.send(request.clone()).await;
        assert!([200, 204].contains(&reply.status), "{request:?}: {reply:?}");
        reply
    }

    /// Registers `device` with `prekeys` one-time prekeys.
    pub(crate) async fn register(&self, device: &mut Device, prekeys: u32) -> Reply {
        self.ok(device.register(prekeys).signed(device)).await
    }

    /// Sends requests that must be refused, and compares what `look` returns before and after each.
    pub(crate) async fn refuse_all<T: PartialEq + std::fmt::Debug>(
        &self,
        cases: Vec<Case>,
        look: impl AsyncFn() -> T,
    ) {
        for Case { name, request, code } in cases {
            let before = look().await;
            let reply = self.send(request.clone()).await;
            let status = Code::ALL.iter().find(|known| known.as_str() == code).unwrap().status();
            let got = (reply.status, reply.problem_code());
            assert_eq!(got, (status, code.to_owned()), "{name}: {request:?} got {reply:?}");
            assert_eq!(reply.header("cache-control"), Some("no-store"), "{name}");
            check_challenge(&name, &reply);
            assert_eq!(look().await, before, "{name}: {request:?} changed something");
        }
    }
}

/// A request that must be refused with `code`.
pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) request: Request,
    pub(crate) code: &'static str,
}

pub(crate) fn case(name: impl Into<String>, request: Request, code: &'static str) -> Case {
    Case { name: name.into(), request, code }
}

/// A 401 says which credential is missing (RFC 6750, RFC 9421).
fn check_challenge(name: &str, reply: &Reply) {
    if reply.status != 401 {
        return;
    }
    let challenge = reply.header("www-authenticate").unwrap_or_default();
    if reply.problem_code().contains("signature") {
        let accept = reply.header("accept-signature").unwrap_or_default();
        assert!(accept.contains("\"content-digest\"") && accept.contains("tag="), "{name}");
        assert_eq!(challenge, "Signature realm=\"oncekey\"", "{name}");
    } else {
        assert!(challenge.starts_with("Bearer "), "{name}: {reply:?}");
    }
}

/// A node that requires tokens and signatures, with a registered device of Bob.
pub(crate) struct World {
    pub(crate) node: Fixture,
    pub(crate) issuer: Issuer,
    pub(crate) bob: Device,
}

impl World {
    pub(crate) async fn new() -> Self {
        Self::with(3, |_| {}).await
    }

    /// Bob's device has `prekeys` one-time prekeys.
    pub(crate) async fn with(prekeys: u32, change: impl FnOnce(&mut Config)) -> Self {
        let issuer = Issuer::new();
        let node = Fixture::start_with(|config| {
            config.auth = issuer.auth();
            change(config);
        })
        .await;
        let mut world = Self { node, issuer, bob: Device::new("bob", 1) };
        let register = world.bob.register(prekeys).signed(&world.bob);
        world.node.ok(register.bearer(&world.issuer.token("bob"))).await;
        world
    }

    /// Everything about Bob that can be read.
    pub(crate) async fn look(&self) -> [Value; 2] {
        let user = Request::get(self.bob.user_path()).bearer(&self.issuer.token("carol"));
        let count = self.bob.count_with_ids().signed(&self.bob);
        look(&self.node, user, count).await
    }

    pub(crate) async fn refuse_all(&self, cases: Vec<Case>) {
        self.node.refuse_all(cases, async || self.look().await).await;
    }
}

pub(crate) async fn look(node: &Fixture, user: Request, count: Request) -> [Value; 2] {
    let user = node.ok(user).await.json();
    let mut counts = node.ok(count).await.json();
    counts.as_object_mut().unwrap().remove("signed_prekey_age_ms");
    [user, counts]
}

/// Waits until `condition` holds; when it does not in time, prints the last state that it returned.
pub(crate) async fn eventually<T, F>(mut condition: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let deadline = Instant::now() + LONG;
    loop {
        match condition().await {
            Ok(value) => return value,
            Err(state) if Instant::now() > deadline => panic!("it never happened: {state}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

/// Waits until `condition` holds.
pub(crate) async fn until(condition: impl AsyncFn() -> bool) {
    eventually(async || if condition().await { Ok(()) } else { Err(String::new()) }).await;
}
