//! Takes snapshots of the volumes of all nodes and goes back to them, as the backup service of a
//! cloud does.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};
use oncekey_types::NodeId;

use crate::{Cluster, support::metrics};

pub async fn snapshot(cluster: &mut Cluster) -> Result<()> {
    cluster.stop_all().await?;
    for node in cluster.nodes() {
        let data = cluster.data_dir(node).context("the node has no data")?;
        let copied = Command::new("cp").arg("-a").arg(data).arg(copy_of(cluster, node)).status()?;
        ensure!(copied.success(), "the data of node {node} was not copied");
    }
    cluster.start_all().await
}

pub async fn roll_back(cluster: &mut Cluster) -> Result<()> {
    cluster.stop_all().await?;
    for node in cluster.nodes() {
        let data = cluster.data_dir(node).context("the node has no data")?;
        fs::remove_dir_all(data)?;
        fs::rename(copy_of(cluster, node), data)?;
    }
    cluster.start_all().await
}

/// How many rollbacks devices have reported to all nodes since these have started.
pub async fn rollback_reports(cluster: &Cluster) -> Result<u64> {
    let mut reports = 0;
    for node in cluster.nodes() {
        let metrics = metrics(cluster, node).await?;
        let value =
            metrics.lines().find_map(|line| line.strip_prefix("oncekey_rollback_reports_total "));
        reports += value.context("the metric is missing")?.parse::<u64>()?;
    }
    Ok(reports)
}

fn copy_of(cluster: &Cluster, node: NodeId) -> PathBuf {
    cluster.node_dir(node).join("volume-snapshot")
}
