//! Every node is restarted in turn under load: nothing is lost or doubled, and fetches are answered
//! all the time.

use anyhow::{Result, ensure};
use oncekey_harness::{
    Cluster,
    bob::Bob,
    support::{LIMIT, check_history, small},
    workload::{Load, Workload},
};
use oncekey_types::NodeId;

const POOL: usize = 150;
/// Fetches that must be answered between two steps.
const BETWEEN: usize = 20;
/// A restart may delay answers for an election and a few retries, no longer.
const GAP_MAX_MS: u64 = 20_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_node_can_be_stopped_and_restarted_under_load() -> Result<()> {
    roll(small().start().await?, async |cluster, node| cluster.stop(node).await)
        .await?
        .finish()
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_can_be_killed_and_restarted_under_load() -> Result<()> {
    roll(small().start().await?, async |cluster, node| cluster.kill(node)).await?.finish().await
}

/// Takes one node after the other `down` and restarts it, and checks what the callers saw.
async fn roll(
    mut cluster: Cluster,
    down: impl AsyncFn(&mut Cluster, NodeId) -> Result<()>,
) -> Result<Cluster> {
    let bob = Bob::publish(&cluster, "bob", 1, POOL).await?;
    let fetcher = bob.fetcher(&cluster.endpoints())?;
    let workload = Workload::start(&fetcher, &Load::endless("roll", 8, 150));
    for node in cluster.nodes() {
        bob.replenish(POOL).await?;
        workload.decide(BETWEEN, LIMIT).await?;
        down(&mut cluster, node).await?;
        workload.decide(BETWEEN, LIMIT).await?;
        cluster.restart(node).await?;
    }
    let carol = Bob::publish(&cluster, "carol", 1, 10).await?;
    workload.decide(BETWEEN, LIMIT).await?;
    workload.stop();
    workload.finish().await?;
    let gap_ms = cluster.recorder().history()?.summary().longest_gap_ms;
    ensure!(gap_ms < GAP_MAX_MS, "no fetch was answered for {gap_ms} ms");
    bob.settle(&fetcher).await?;
    carol.settle(&carol.fetcher(&cluster.endpoints())?).await?;
    check_history(cluster.recorder())?;
    Ok(cluster)
}
