//! What one node of three answers when the others are gone, or their clocks disagree.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use oncekey_api::path::{self, allowing_stale};
use oncekey_raft::{Member, environment::Clock};
use oncekey_server::Config;
use oncekey_state_machine::{
    ClusterVersion,
    query::{Query, QueryResult},
};
use oncekey_types::{NodeId, TimestampMs};
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use crate::support::{
    Device, Fixture, Request, config,
    credentials::{BACKEND_KEY, Issuer},
    eventually, until,
};

/// An address held by a socket that never listens: no other process gets it, and a node may listen
/// there, because both set `SO_REUSEADDR`.
fn hold_address() -> (SocketAddr, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    (socket.local_addr().unwrap(), socket)
}

/// Three nodes of one cluster.
pub(crate) async fn three_nodes(change: impl Fn(&mut Config)) -> (Vec<Fixture>, Vec<TcpSocket>) {
    let (peers, held): (Vec<_>, _) = (0..3).map(|_| hold_address()).unzip();
    let nodes = (1..).map(NodeId).zip(&peers).map(|(id, peer)| {
        let disk = tempfile::tempdir().unwrap();
        let mut config = config(&disk);
        config.node.node = id;
        config.node.peer_listen = *peer;
        config.node.me = Member { peer: peer.to_string(), public: format!("node-{id}.example:1") };
        config.http.write_timeout = Duration::from_secs(1);
        change(&mut config);
        Fixture::serve(config, disk)
    });
    let nodes = join_all(nodes).await;
    let others: Vec<_> = peers[1..].iter().map(ToString::to_string).collect();
    nodes[0].raft.bootstrap(&others, None).await.unwrap();
    (nodes, held)
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_a_node_answers_from_its_replica_only_if_asked_and_pops_nothing() {
    let (mut nodes, _held) = three_nodes(|_| {}).await;
    let mut bob = Device::new("bob", 1);
    let register = bob.register(3).signed(&bob);
    until(async || nodes[0].send(register.clone()).await.status == 200).await;
    // If the node has only forwarded the registration, its own replica may lag.
    let query = Query::User { user: bob.user.clone() };
    until(async || {
        let read = nodes[0].raft.query_local(&query).await.unwrap();
        let dated_read = read.filter(|read| read.as_of.is_some());
        dated_read.is_some_and(|read| matches!(read.answer, QueryResult::User(Some(_))))
    })
    .await;
    let rotate = bob.rotate().signed(&bob);
    while nodes.len() > 1 {
        nodes.pop().unwrap().ended().await.unwrap();
    }
    let node = &nodes[0];

    let fetch = |body: &Value| Request::fetch(allowing_stale(&bob.bundles_path()), "key", body);
    let local = eventually(async || {
        let reply = node.send(fetch(&json!({}))).await;
        if reply.status == 200 { Ok(reply) } else { Err(format!("{reply:?}")) }
    })
    .await;
    let changes = "oncekey_shard_leader_changes_total{shard=\"0\"}";
    let changes_before = node.metric(changes).await;
    let body = local.json();
    assert_eq!(body["bundles"][0]["one_time_prekeys"][0]["prekey"], Value::Null, "{local:?}");
    assert_eq!(body["bundles"][0]["one_time_prekeys"][0]["status"], "unavailable");
    assert!(body["as_of"].as_u64().unwrap() > 0, "{local:?}");
    assert_eq!((&body["repeated"], local.header("oncekey-index")), (&json!(false), None));

    node.ok(fetch(&json!({"devices": [1]}))).await;
    let some = node.ok(fetch(&json!({"devices": [1, 2], "skip_unknown_devices": true}))).await;
    assert_eq!(some.json()["bundles"], body["bundles"]);
    assert_eq!(some.json()["unknown_devices"], Value::Null, "device 2 may have registered");
    let user = node.send(Request::get(allowing_stale(&bob.user_path()))).await.json();
    assert!(user["as_of"].as_u64().unwrap() > 0, "{user}");
    let count = Request::get(allowing_stale(&path::keys_with_ids(&bob.user, bob.device)));
    let counts = node.ok(count.signed(&bob)).await.json();
    assert_eq!(counts["pools"][0]["count"], 3);
    assert!(counts["as_of"].as_u64().unwrap() > 0, "{counts}");

    let failures = r#"oncekey_client_failures_total{code="no_quorum"}"#;
    let failures_before = node.metric(failures).await;
    let diagnosis = path::diagnosis(&bob.user, None);
    let refused = [
        Request::fetch(bob.bundles_path(), "key", &json!({})),
        Request::get(bob.user_path()),
        Request::get(diagnosis),
        bob.count_with_ids(),
        fetch(&json!({"require_opk": true})),
        rotate,
        // Users that the replica may not know yet.
        Request::get("/v1/users/carol?allow=stale"),
        Request::get("/v1/users/carol/devices/1/keys?allow=stale"),
        Request::fetch("/v1/users/carol/bundles?allow=stale", "key", &json!({})),
    ];
    let refusals = refused.map(async |request| {
        let reply = node.send(request.clone()).await;
        assert_eq!(reply.problem_code(), "no_quorum", "{request:?}");
        assert_eq!(reply.header("retry-after"), Some("1"), "{request:?}");
    });
    let of_many = [
        Request::fetch("/v1/bundles", "many", &json!({"users": [{"user": "bob"}]})),
        Request::json("POST", "/v1/users", &json!({"users": ["bob"]})),
    ];
    let of_many = of_many.map(async |request| {
        assert_eq!(node.ok(request).await.json()["results"][0]["problem"]["code"], "no_quorum");
    });
    tokio::join!(join_all(refusals), join_all(of_many));
    assert_eq!(node.metric(failures).await - failures_before, 11.0, "a user among many counts too");

    // A load balancer uses it only as a last resort.
    until(async || node.send(Request::get("/healthz")).await.status == 503).await;
    let degraded = node.ok(Request::get("/healthz?allow=degraded")).await;
    assert_eq!(degraded.body, r#"{"ready":false}"#);
    let ready = node.ask_admin(Request::get("/readyz")).await;
    assert_eq!(ready.problem_code(), "not_ready");
    assert!(!ready.json()["reasons"].as_array().unwrap().is_empty(), "{ready:?}");
    assert_eq!(node.metric("oncekey_bundles_unavailable_total").await, 3.0);
    assert_eq!(node.metric(changes).await, changes_before, "its campaigns are vain");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn under_the_first_cluster_version_a_node_without_a_quorum_answers_unasked() {
    let first = |config: &mut Config| config.node.supported_version = ClusterVersion::FIRST;
    let (mut nodes, _held) = three_nodes(first).await;
    let mut bob = Device::new("bob", 1);
    let register = bob.publish(3);
    until(async || nodes[0].send(register.clone()).await.status == 200).await;
    nodes[0].ok(bob.count()).await;
    while nodes.len() > 1 {
        nodes.pop().unwrap().ended().await.unwrap();
    }

    for request in
        [Request::fetch(bob.bundles_path(), "key", &json!({})), Request::get(bob.user_path())]
    {
        assert!(nodes[0].ok(request).await.json()["as_of"].is_u64());
    }
    assert_eq!(nodes[0].send(bob.count()).await.problem_code(), "no_quorum");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn without_a_majority_of_clocks_a_node_refuses_what_needs_the_time_and_says_why() {
    const HOUR_MS: u64 = 3_600_000;
    let issuer = Issuer::new();
    let hours_apart = Arc::new(AtomicU64::new(0));
    let (nodes, _held) = three_nodes(|config| {
        let (node, hours_apart) = (config.node.node.0, Arc::clone(&hours_apart));
        let ahead_ms = move || node * hours_apart.load(Ordering::Relaxed) * HOUR_MS;
        config.node.environment.clock =
            Clock::new(move || TimestampMs(Clock::system().now().0 + ahead_ms()));
        config.auth = issuer.auth();
    })
    .await;
    let node = &nodes[0];
    let mut bob = Device::new("bob", 1);
    let register = bob.publish(3).bearer(BACKEND_KEY);
    until(async || node.send(register.clone()).await.status == 200).await;
    node.ok(bob.count().bearer(BACKEND_KEY)).await;

    hours_apart.store(8, Ordering::Relaxed);
    until(async || nodes.iter().all(|node| node.raft.time().is_none())).await;
    until(async || node.send(Request::get("/healthz")).await.status == 503).await;
    let fetch = |path| Request::fetch(path, "key", &json!({})).bearer(BACKEND_KEY);
    for request in [
        Request::get(allowing_stale(&bob.user_path())).bearer(&issuer.token("alice")),
        bob.count().signed(&bob),
        bob.count().bearer(BACKEND_KEY),
        Request::get(allowing_stale(&bob.path("/keys"))).bearer(BACKEND_KEY),
        bob.unlink().bearer(BACKEND_KEY),
        Request::erase(bob.user_path()).bearer(BACKEND_KEY),
        fetch(bob.bundles_path()),
        Request::get("/healthz"),
    ] {
        let reply = node.send(request).await;
        assert_eq!(reply.status, 503, "{reply:?}");
        assert!(reply.body.contains("no majority of the nodes' clocks agrees"), "{reply:?}");
        assert_eq!(reply.header("date"), None);
    }
    assert!(node.ask_admin(Request::get("/readyz")).await.body.contains("set the wrong clocks"));
    node.ok(Request::get(bob.user_path()).bearer(BACKEND_KEY)).await;
    assert!(node.ok(fetch(allowing_stale(&bob.bundles_path()))).await.json()["as_of"].is_u64());

    hours_apart.store(0, Ordering::Relaxed);
    until(async || node.send(fetch(bob.bundles_path())).await.status == 200).await;
}
