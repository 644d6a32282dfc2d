//! The node that receives a write checks it, against a registration that may be stale, and the
//! leader commits the command as it is.

use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    outage::three_nodes,
    support::{
        Device, Fixture, LONG, Reply, Request, World, credentials::Issuer, http::read_reply,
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
    let register = bob.register(0).signed(&bob);

    let reply = overtaken(&node, bob.add(2).signed(&bob), register).await;
    assert_eq!(reply.json()["count"], 2, "{reply:?}");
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
    let status = node.ok(Request::get(bob.path("/prekeys")).signed(&bob)).await;
    assert_eq!(status.json()["pool"]["count"], 0);
}

#[tokio::test]
async fn a_stale_registration_does_not_let_a_removed_device_write() {
    let World { node, mut bob, .. } = World::new().await;
    let removal = bob.remove().signed(&bob);

    let reply = overtaken(&node, bob.add(2).signed(&bob), removal).await;
    assert_eq!(reply.problem_code(), "request_signature_invalid");
}
