//! The alarms in `oncekey cluster status` and in the metrics, with a cluster of real processes.

use anyhow::{Result, ensure};
use oncekey_harness::{Cluster, backups::awaiting_restore};
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;

use super::LIMIT;
use crate::support::{metrics, program, small};

/// Waits until the status at `node` lists exactly the alarms with these runbook `sections`, and
/// says `text`.
async fn lists(cluster: &Cluster, node: u64, sections: &[&str], text: &str) -> Result<()> {
    wait::until(LIMIT, &format!("node {node} to list {sections:?} and {text:?}"), async || {
        let status = program::status(&cluster.admin(NodeId(node))).await?;
        let problems = status.lines().filter(|line| line.starts_with("problem: "));
        let listed =
            problems.filter_map(|line| Some(line.rsplit_once("docs/operate/runbook.md#")?.1));
        // The machine that runs the test may really have a full disk.
        let listed: Vec<_> = listed.filter(|section| *section != "disk-nearly-full").collect();
        Ok(Seen::when(listed == sections && status.contains(text), || status.clone()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_and_the_metrics_follow_the_loss_of_regions_and_their_return() -> Result<()> {
    let mut builder = small();
    for (node, region) in (1..).map(NodeId).zip(["a", "b", "c"]) {
        builder = builder.variable(node, "ONCEKEY_NODE_REGION", region);
    }
    let mut cluster = builder.start().await?;
    lists(&cluster, 1, &[], "survives the loss of any one region").await?;

    cluster.kill(NodeId(3))?;
    let fatal = "does not survive the loss of node 1 or 2";
    lists(&cluster, 1, &["node-down", "too-few-replicas"], fatal).await?;
    let admin = cluster.admin(NodeId(1));
    let json = program::succeeds(&["cluster", "status", "--json", "--admin", &admin]).await?;
    ensure!(json.contains("too_few_replicas"), "{json}");

    cluster.kill(NodeId(2))?;
    let sections = ["quorum-lost", "membership-without-quorum", "node-down", "node-down"];
    lists(&cluster, 1, &sections, "survives no further loss").await?;
    let metrics = metrics(&cluster, NodeId(1)).await?;
    for sample in
        [r#""quorum_lost",severity="page"} 1"#, r#""partial_partition",severity="ticket"} 0"#]
    {
        ensure!(metrics.contains(&format!("oncekey_alarm{{alarm={sample}")), "{metrics}");
    }

    cluster.start_all().await?;
    lists(&cluster, 3, &[], "survives the loss of any one region").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_lists_a_log_that_is_not_published() -> Result<()> {
    let secret = tempfile::NamedTempFile::new()?;
    std::fs::write(&secret, "02".repeat(32))?;
    let key_file = secret.path().display().to_string();
    let builder = small().set("tlog.name", "keys.example").set("tlog.key_file", key_file);
    let cluster = builder.start().await?;
    for node in [1, 2, 3] {
        lists(&cluster, node, &["transparency-log-behind"], "tlog.policy_file is not set").await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_is_awaited_is_an_alarm() -> Result<()> {
    let cluster = awaiting_restore(small().nodes(1)).await?;
    lists(&cluster, 1, &["restore-pending"], "the cluster waits to be restored").await?;
    cluster.finish().await
}
