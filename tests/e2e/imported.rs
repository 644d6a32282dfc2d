//! An import follows the leaders of the shards.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::{
    observability::metrics,
    support::{program::succeeds, small},
};

const DEVICES: u64 = 120;
/// What a node counts for a registration.
const SIGNATURES_PER_DEVICE: u64 = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_line_goes_to_its_leader_and_is_checked_once() -> Result<()> {
    let cluster = small().shards(1).start().await?;
    let key = json!({ "kind": "ed25519", "key": "iojj3XQJ8ZX9UtstPLpdcspnCb8dlBIb83SIAbQPb1w" });
    let line =
        |number| json!({ "user": format!("user-{number}"), "device": 1, "identity_key": key });
    let lines = Vec::from_iter((0..DEVICES).map(|number| line(number).to_string()));
    let file = cluster.dir().join("devices.jsonl").display().to_string();
    fs::write(&file, lines.join("\n"))?;
    let admins = Vec::from_iter(cluster.nodes().into_iter().map(|node| cluster.admin(node)));
    succeeds(&["import", &file, "--admin", &admins.join(",")]).await?;

    let mut by_node = Vec::new();
    for node in cluster.nodes() {
        let metrics = metrics(&cluster, node).await?;
        let value =
            metrics.lines().find_map(|line| line.strip_prefix("oncekey_signatures_checked_total "));
        by_node.push(value.context("a node does not count signatures")?.parse::<u64>()?);
    }

    // The bounds allow for a change of the leader.
    let checked: u64 = by_node.iter().sum();
    let once = DEVICES * SIGNATURES_PER_DEVICE;
    ensure!(
        (once..once * 3 / 2).contains(&checked),
        "{checked} signatures were checked, not {once}"
    );
    ensure!(by_node.iter().any(|count| *count >= once / 2), "the lines were spread: {by_node:?}");
    cluster.finish().await
}
