//! What one node of three answers when the others are gone.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use oncekey_raft::Member;
use oncekey_server::Config;
use oncekey_state_machine::query::{Query, QueryResult};
use oncekey_types::NodeId;
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use crate::support::{Device, Fixture, Request, config, eventually, until};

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
async fn without_a_quorum_a_node_answers_from_its_replica_and_pops_nothing() {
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

    let fetch = |body: &Value| Request::fetch(bob.bundles_path(), "key", body);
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
    let user = node.send(Request::get(bob.user_path())).await.json();
    assert!(user["as_of"].as_u64().unwrap() > 0, "{user}");

    let failures = r#"oncekey_client_failures_total{code="no_quorum"}"#;
    let failures_before = node.metric(failures).await;
    for request in [
        fetch(&json!({"require_opk": true})),
        rotate,
        bob.count_with_ids(),
        // Users that the replica may not know yet.
        Request::get("/v1/users/carol"),
        Request::fetch("/v1/users/carol/bundles", "key", &json!({})),
    ] {
        let reply = node.send(request.clone()).await;
        assert_eq!(reply.problem_code(), "no_quorum", "{request:?}");
        assert_eq!(reply.header("retry-after"), Some("1"), "{request:?}");
    }
    let carol = json!({"users": [{"user": "carol"}]});
    node.ok(Request::fetch("/v1/bundles", "many", &carol)).await;
    assert_eq!(node.metric(failures).await - failures_before, 6.0, "a user among many counts too");

    // A load balancer uses it only as a last resort.
    until(async || node.send(Request::get("/healthz")).await.status == 503).await;
    let degraded = node.ok(Request::get("/healthz?allow=degraded")).await;
    assert_eq!(degraded.body, r#"{"ready":false}"#);
    let ready = node.ask_admin(Request::get("/readyz")).await;
    assert_eq!(ready.problem_code(), "not_ready");
    assert!(!ready.json()["reasons"].as_array().unwrap().is_empty(), "{ready:?}");
    assert_eq!(node.metric("oncekey_bundles_unavailable_total").await, 2.0);
    assert_eq!(node.metric(changes).await, changes_before, "its campaigns are vain");
}
