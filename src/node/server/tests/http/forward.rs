//! The node that receives a write checks it, against a registration that may be stale, and the
//! leader commits the command as it is.

use futures_util::future::join_all;
use oncekey_state_machine::query::{Query, QueryResult};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    outage::three_nodes,
    support::{
        Device, Fixture, LONG, Reply, Request, World, credentials::Issuer, http::read_reply, until,
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_is_verified_once_by_the_node_that_receives_it() {
    const KEYS: u32 = 5;
    let issuer = Issuer::new();
    let (nodes, _held) = three_nodes(|config| {
        config.auth = issuer.auth();
        config.http.write_timeout = LONG;
    })
    .await;
    for node in &nodes {
        node.raft.formed(tokio::time::Instant::now() + LONG).await.unwrap();
    }
    let mut bob = Device::new("bob", 1);
    nodes[0].ok(bob.register(0).signed(&bob).bearer(&issuer.token("bob"))).await;

    // Two of the three nodes have to forward the upload.
    let checked =
        || join_all(nodes.iter().map(|node| node.metric("oncekey_signatures_checked_total")));
    let mut expected = checked().await;
    for (position, node) in nodes.iter().enumerate() {
        node.ok(bob.add(KEYS).signed(&bob)).await;
        expected[position] += f64::from(KEYS);
        assert_eq!(checked().await, expected);
    }
}

/// Without a quorum, a linearizable read fails. So a node that still finds the flaw in the last
/// signature of a publish has needed none to get there.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_checks_a_signed_publish_without_a_linearizable_read() {
    let issuer = Issuer::new();
    let (mut nodes, _held) = three_nodes(|config| config.auth = issuer.auth()).await;
    let token = issuer.token("bob");
    let mut bob = Device::new("bob", 1);
    let register = bob.register(0).signed(&bob).bearer(&token);
    until(async || nodes[0].send(register.clone()).await.status == 200).await;

    let is_follower = |node: &Fixture| {
        let status = node.raft.status();
        status.shards.first().is_some_and(|shard| shard.leader != Some(status.node))
    };
    until(async || nodes.iter().any(is_follower)).await;
    let follower = nodes.remove(nodes.iter().position(is_follower).unwrap());
    let query = Query::User { user: bob.user.clone() };
    until(async || {
        let read = follower.raft.query_local(&query).await.unwrap();
        read.is_some_and(|read| matches!(read.answer, QueryResult::User(Some(_))))
    })
    .await;
    for node in nodes {
        node.ended().await.unwrap();
    }

    let flawed = bob.add(1).edit(|body| body["pools"][0]["one_time_prekeys"][0]["id"] = 9.into());
    let flawed = flawed.signed(&bob);
    for request in [flawed.clone(), flawed.bearer(&token)] {
        assert_eq!(follower.send(request).await.problem_code(), "invalid_signature");
    }
}

/// Sends `change` after the node has authenticated the head of `write`, and before it gets the
/// body. So the node knows an old registration, as if its replica lagged.
async fn overtaken(node: &Fixture, write: Request, change: Request) -> Reply {
    const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
    let write = write.header("Expect", "100-continue");
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    stream.write_all(write.head().as_bytes()).await.unwrap();
    let mut interim = [0; CONTINUE.len()];
    stream.read_exact(&mut interim).await.unwrap();
    assert_eq!(interim, CONTINUE);

    node.ok(change).await;
    stream.write_all(&write.body).await.unwrap();
    read_reply(&mut stream).await.unwrap()
}

#[tokio::test]
async fn a_stale_registration_does_not_refuse_a_write_for_the_new_one() {
    let World { node, mut bob, .. } = World::new().await;
    let reinstall = bob.reinstall().signed(&bob);

    let reply = overtaken(&node, bob.add(2).signed(&bob), reinstall).await;
    assert_eq!(reply.json()["added"], 2, "{reply:?}");
}

#[tokio::test]
async fn a_stale_registration_does_not_let_a_replaced_key_write() {
    let World { node, mut bob, .. } = World::new().await;
    // The same name and id give the same keys.
    let old = Device::new("bob", 1);
    bob.authentication = Device::new("bob", 2).authentication;
    let register = bob.register(0).signed(&old);

    let reply = overtaken(&node, bob.add(2).signed(&old), register).await;
    assert_eq!(reply.problem_code(), "request_signature_invalid");
    let counts = node.ok(bob.count().signed(&bob)).await;
    assert_eq!(counts.json()["pools"][0]["count"], 0);
}

#[tokio::test]
async fn a_stale_registration_does_not_let_a_removed_device_write_or_come_back() {
    let World { node, issuer, mut bob } = World::new().await;
    let removal = bob.unlink().signed(&bob);
    let reply = overtaken(&node, bob.add(2).signed(&bob), removal).await;
    assert_eq!(reply.problem_code(), "unknown_device");

    node.ok(bob.register(0).signed(&bob).bearer(&issuer.token("bob"))).await;
    let removal = bob.unlink().signed(&bob);
    let reply = overtaken(&node, bob.register(2).signed(&bob), removal).await;
    assert_eq!(reply.problem_code(), "token_missing");
}
