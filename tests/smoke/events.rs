//! Any node notifies a device when its pool runs low, and the device fills it.

use std::sync::Arc;

use anyhow::{Result, ensure};
use oncekey_client::{
    Config,
    config::PoolPlan,
    handshake::{Client, FetchOptions},
};
use oncekey_harness::{
    Cluster, nodes,
    support::{self, LIMIT, small},
};
use tokio::{sync::mpsc::unbounded_channel, time::timeout};

/// Below the watermark of the nodes, which counts then.
const PLAN: PoolPlan = PoolPlan { watermark: 10, batch: 5, target: 15, covers_s: 0 };
/// The watermark of the nodes.
const LOW: usize = 20;

fn device(cluster: &Cluster, endpoint: &str, user: &str) -> Result<Client> {
    let nodes = nodes(cluster, &[endpoint.to_owned()], user)?;
    Ok(support::listed_device(user, nodes)?.with_config(Config { pool: PLAN, ..Config::default() }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_notifies_a_device_when_its_pool_runs_low() -> Result<()> {
    let cluster = small().start().await?;
    for endpoint in &cluster.endpoints() {
        story(&cluster, endpoint).await?;
    }
    cluster.finish().await
}

/// A device that asks the node at `endpoint` and no other; senders ask all.
async fn story(cluster: &Cluster, endpoint: &str) -> Result<()> {
    let bob = Arc::new(device(cluster, endpoint, &format!("bob at {endpoint}"))?);
    bob.publish(LOW + 5).await?;
    let (sender, mut received) = unbounded_channel();
    let kept = Arc::clone(&bob);
    let task = tokio::spawn(async move {
        kept.run_maintenance(|maintained| sender.send(maintained.added).unwrap_or_default()).await
    });
    // The next poll is hours away: from here on the device acts on events.
    let first = timeout(LIMIT, received.recv()).await?;
    ensure!(first == Some(0), "{first:?} keys were added at first");
    let endpoints = cluster.endpoints();
    for sender in 0..5 {
        let endpoint = &endpoints[sender % endpoints.len()];
        let alice = device(cluster, endpoint, &format!("alice {sender}"))?;
        alice.fetch(bob.user(), &FetchOptions::default()).await?;
    }
    let added = timeout(LIMIT, received.recv()).await?;
    ensure!(added == Some(5), "{added:?} keys were added, after an event of {endpoint}");
    task.abort();
    Ok(())
}
