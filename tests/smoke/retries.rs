//! A sender who repeats a fetch gets the same one-time prekey, wherever the retry arrives.

use anyhow::{Context, Result, bail, ensure};
use oncekey_harness::{
    Cluster,
    bob::Bob,
    support::{check_history, small},
    workload::FetchOutcome,
};
use oncekey_types::{NodeId, OneTimePreKeyId, PreKeyKind};

#[tokio::test]
async fn a_retry_gets_the_same_key_at_every_node_and_from_the_next_leader() -> Result<()> {
    let mut cluster = small().start().await?;
    let bob = Bob::publish(&cluster, "bob", 1, 5).await?;
    let leader = cluster.leader_of(&bob.user).await?;
    let first = fetch(&cluster, leader, &bob, "alice").await?;

    cluster.kill(leader)?;
    for node in cluster.running() {
        let repeated = fetch(&cluster, node, &bob, "alice").await?;
        ensure!(repeated == first, "node {node} hands out {repeated:?} after {first:?}");

        let of_carol = fetch(&cluster, node, &bob, "carol").await?;
        ensure!(of_carol != first, "node {node} gives Alice's key to Carol");
    }

    bob.settle(&bob.fetcher(&cluster.endpoints())?).await?;
    check_history(cluster.recorder())?;
    cluster.finish().await
}

/// Takes a one-time prekey of Bob through `node`. All senders use the same idempotency key.
async fn fetch(
    cluster: &Cluster,
    node: NodeId,
    bob: &Bob,
    sender: &str,
) -> Result<OneTimePreKeyId> {
    let fetcher = bob.fetcher(&[cluster.endpoint(node)])?;
    let outcome = fetcher.fetch(&sender.parse()?, &"first-contact".parse()?, 0).await?;
    let FetchOutcome::Committed(fetched) = outcome else {
        bail!("node {node} hands out no key: {outcome:?}")
    };

    let prekey = fetched.bundles[0].issued(PreKeyKind::X25519);
    Ok(prekey.context("the bundle has no one-time prekey")?.id)
}
