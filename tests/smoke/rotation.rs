//! A device rotates its signed prekey while a first message to it is on its way.

use anyhow::{Result, ensure};
use oncekey_client::handshake::{FetchOptions, ReceivedHandshake};
use oncekey_harness::{
    nodes,
    support::{device, listed_device, small},
};

#[tokio::test]
async fn every_node_serves_a_rotated_prekey_and_earlier_messages_still_open() -> Result<()> {
    let cluster = small().start().await?;
    let bob = listed_device("bob", nodes(&cluster, &cluster.endpoints(), "bob")?)?;
    bob.publish(5).await?;

    // This returns the id of the signed prekey that the sender got, and the first message.
    let write_to_bob = async |name: &str, endpoints: &[String]| {
        let sender = device(name, nodes(&cluster, endpoints, name)?)?;
        let mut fetched = sender.fetch(bob.user(), &FetchOptions::default()).await?;
        let bundle = fetched.bundles.remove(0).bundle?;
        let signed_prekey = bundle.bundle().signed_prekey.id;
        anyhow::Ok((signed_prekey, sender.initiate(bundle, b"hello", b"")?.message))
    };
    let (old_prekey, delayed) = write_to_bob("alice", &cluster.endpoints()).await?;

    bob.rotate().await?;
    let mut messages = Vec::new();
    for node in cluster.nodes() {
        let sender = format!("sender-{node}");
        let (prekey, message) = write_to_bob(&sender, &[cluster.endpoint(node)]).await?;
        ensure!(prekey != old_prekey, "node {node} serves the old signed prekey");
        messages.push(message);
    }

    messages.push(delayed);
    for message in messages {
        let received = bob.receive_offline(&message, b"")?;
        ensure!(matches!(received, ReceivedHandshake::New { .. }), "{received:?}");
    }
    cluster.finish().await
}
