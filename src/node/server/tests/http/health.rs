//! What a node tells load balancers.

use oncekey_api::path;
use serde_json::json;

use crate::{
    outage::three_nodes,
    support::{Fixture, Request, config, until},
};

async fn health(node: &Fixture) -> (u16, String) {
    let reply = node.send(Request::get(path::HEALTHZ)).await;
    (reply.status, reply.body)
}

#[tokio::test]
async fn a_node_of_no_cluster_is_not_healthy() {
    let disk = tempfile::tempdir().unwrap();
    let node = Fixture::serve(config(&disk), disk).await;
    let (status, body) = health(&node).await;
    assert!(status == 503 && body.contains("not a member"), "{body}");
}

#[tokio::test]
async fn unauthenticated_requests_cannot_make_a_node_look_unhealthy() {
    let node = Fixture::start_with(|config| {
        config.addresses.exempt.clear();
        config.addresses.units = oncekey_server::config::UnitRate { per_s: 1, burst: 4 };
    })
    .await;
    until(async || health(&node).await.0 == 200).await;
    until(async || node.send(Request::get("/nothing")).await.status == 429).await;
    for _ in 0..10 {
        assert_eq!(health(&node).await.0, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_drained_sends_clients_away_unless_it_is_the_last() {
    let (mut nodes, _held) = three_nodes(|_| {}).await;
    until(async || health(&nodes[0]).await == (200, r#"{"ready":true}"#.to_owned())).await;
    // The drain cannot end while one of the two nodes that remain is down.
    nodes.pop().unwrap().ended().await.unwrap();
    let drain = Request::json("POST", path::CLUSTER_DRAIN, &json!({"node": 1, "force": true}));
    until(async || nodes[0].ask_admin(drain.clone()).await.status == 204).await;
    until(async || health(&nodes[0]).await.1.contains("being drained")).await;
    nodes.pop().unwrap().ended().await.unwrap();
    let degraded = Request::get(format!("{}?{}", path::HEALTHZ, path::ALLOW_DEGRADED));
    until(async || nodes[0].send(degraded.clone()).await.status == 200).await;
}
