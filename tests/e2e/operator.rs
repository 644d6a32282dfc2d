//! What operators do at nodes that others can reach: with a token, over TLS, and not otherwise.

use std::fs;

use anyhow::{Context, Result, ensure};
use oncekey_admin::issuer::Claims;
use oncekey_harness::{Cluster, backups::awaiting_restore};
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;
use serde_json::Value;

use crate::support::{LIMIT, program, small};

async fn succeeds(command: &str) -> Result<String> {
    program::succeeds(&command.split_whitespace().collect::<Vec<_>>()).await
}

async fn fails(command: &str, why: &str) -> Result<()> {
    program::fails(&command.split_whitespace().collect::<Vec<_>>(), why).await
}

/// The option for a token in a file.
fn token(cluster: &Cluster, claims: &Claims) -> Result<String> {
    let issuer = cluster.issuer().context("no issuer")?;
    let file = cluster.dir().join(format!("{}.jwt", claims.subject));
    fs::write(&file, issuer.token(claims))?;
    Ok(format!("--token-file {}", file.display()))
}

/// A shard may have no leader for a moment.
async fn until_healthy(command: &str) -> Result<()> {
    wait::until(LIMIT, "the node to be healthy", async || {
        let health = succeeds(command).await;
        Ok(health.map_or_else(|error| Seen::not_yet(error.to_string()), |_| Seen::Done(())))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_need_a_token_and_trust_and_then_see_change_and_keep_a_cluster() -> Result<()> {
    let mut cluster = small().exposed().set("tls.reload_interval_ms", 50).start().await?;
    let (admin, dir) = (cluster.admin(NodeId(2)), cluster.dir().display().to_string());
    let ca = format!("--ca {}", cluster.certs().context("no certificates")?.ca().display());
    let operator = token(&cluster, &Claims::operator())?;
    let user = token(&cluster, &Claims::new("user"))?;

    let status = format!("cluster --admin {admin} status --json");
    let seen = succeeds(&format!("{status} {ca} {operator}")).await?;
    ensure!(serde_json::from_str::<Value>(&seen)?["members"].is_array(), "{seen}");
    fails(&format!("{status} {operator}"), "no node answers").await?;
    fails(&format!("{status} {ca}"), "token_missing").await?;
    fails(&format!("{status} {ca} {user}"), "scope_missing").await?;

    let key = succeeds(&format!("backup key --out {dir}/operator.jwk")).await?;
    let backup = format!("backup --timeout-s 5 --admin {admin} {ca} --key {dir}/operator.jwk");
    fails(&format!("{backup} --to {dir}/no-backup"), "token_missing").await?;
    succeeds(&format!("{backup} {operator} --to {dir}/backup")).await?;
    succeeds(&format!("backup verify --operator-key {} {dir}/backup", key.trim())).await?;

    // The health of a node is no secret; its own certificate is enough to ask.
    let config = cluster.node_dir(NodeId(2)).join("node.toml");
    let health = format!("health --config {}", config.display());
    until_healthy(&health).await?;
    cluster.kill(NodeId(2))?;
    fails(&health, "the node is not healthy").await?;
    cluster.restart(NodeId(2)).await?;
    until_healthy(&health).await?;

    // The admin listener, too, shows a renewed certificate without a restart.
    let renewed = cluster.certs().context("no certificates")?.another("renewed")?;
    for file in ["server.pem", "server-key.pem"] {
        fs::rename(renewed.file(file), cluster.node_dir(NodeId(2)).join(file))?;
    }
    let status = format!("{status} --ca {} {operator}", renewed.ca().display());
    wait::until(LIMIT, "the new certificate", async || Ok(succeeds(&status).await.into())).await?;
    restore(&format!("--from {dir}/backup --key {dir}/operator.jwk")).await?;
    cluster.finish().await
}

/// Restores a backup into a new cluster, through a node that must forward the request with its token.
async fn restore(backup: &str) -> Result<()> {
    let mut cluster = awaiting_restore(small().exposed()).await?;
    let shards = cluster.status(NodeId(1)).await?.shards;
    let follower = cluster.nodes().into_iter().find(|node| shards[0].leader != Some(*node));
    let admin = cluster.admin(follower.context("every node leads")?);
    let ca = cluster.certs().context("no certificates")?.ca();
    let restore = format!("restore --yes {backup} --admin {admin} --ca {}", ca.display());
    fails(&restore, "token_missing").await?;
    succeeds(&format!("{restore} {}", token(&cluster, &Claims::operator())?)).await?;
    cluster.wait_ready().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_that_differs_between_nodes_is_reported() -> Result<()> {
    let variable = "ONCEKEY_POLICY_PER_TARGET_CAPACITY";
    let cluster = small().variable(NodeId(2), variable, "7").start().await?;
    let problem = "problem: policy.per_target_capacity must be the same on all nodes: it is \
                   0 on node 1, 7 on node 2, 0 on node 3";
    let warning = "policy.per_target_capacity is 7 on this node and 0 on node";
    wait::until(LIMIT, "the difference to be reported", async || {
        let status = program::status(&cluster.admin(NodeId(1))).await?;
        let log = fs::read_to_string(cluster.log(NodeId(2)))?;
        let is_reported = status.contains(problem) && log.contains(warning);
        Ok(Seen::when(is_reported, || format!("{status}\n{log}")))
    })
    .await?;
    cluster.finish().await
}
