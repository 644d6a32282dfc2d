//! The manifests in `deploy/kubernetes` run a cluster that can be operated, while clients fetch all
//! the time.

mod applied;
mod control_plane;
mod network;
mod pods;

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use oncekey_api::cluster::{Cluster, MemberState};
use oncekey_client::http::Tls;
use oncekey_harness::{
    bob::Bob,
    history::Recorder,
    workload::{Fetcher, Load, Workload},
};
use oncekey_local::{
    log_tail,
    wait::{self, Seen},
};
use oncekey_types::NodeId;
use pods::Pods;

use crate::support::{LIMIT, check_history, program};

const POOL: usize = 150;
/// Fetches that must be answered after each step.
const BETWEEN: usize = 8;
/// Exit code of a node that was removed.
const REMOVED: i32 = 3;
/// Time for replicas to move.
const MOVES: Duration = Duration::from_secs(180);
/// The longest time without an answer: an election and a few retries.
const GAP_MAX_MS: u64 = 20_000;

/// Waits until the cluster has these members, and each shard a replica on three of them.
async fn until_members_are(pods: &Pods, members: &[u64]) -> Result<()> {
    wait::until(MOVES, &format!("the members {members:?}"), async || {
        pods.check()?;
        let status = pods.exec(1, &["cluster", "status", "--json"]).await?;
        let status: Cluster = serde_json::from_str(&status)?;
        let active = status.members.iter().filter(|member| member.state == MemberState::Active);
        let active: Vec<_> = active.map(|member| member.id.0).collect();
        let is_settled = status.placement.iter().all(|shard| {
            let is_member = |node: &NodeId| members.contains(&node.0);
            shard.target.is_none()
                && shard.replicas.len() == 3
                && shard.replicas.iter().all(is_member)
        });
        let is_done = active == members && status.members.len() == members.len() && is_settled;
        Ok(Seen::when(is_done, || format!("{:?} {:?}", status.members, status.placement)))
    })
    .await
}

/// What clients do meanwhile.
struct Clients {
    recorder: Recorder,
    bob: Bob,
    fetcher: Fetcher,
    workload: Workload,
}

impl Clients {
    async fn start(pods: &Pods) -> Result<Self> {
        let tls = Tls::from_pem(&fs::read(pods.certs.ca())?)?;
        let service = [network::serve_clients(&pods.addresses, tls).await?];
        let recorder = Recorder::create(&pods.dir.path().join("history.jsonl"), "kubernetes")?;
        let issuer = Some(pods.issuer.clone());
        let bob = Bob::at(&service, "bob", 1, recorder.clone(), issuer)?;
        bob.devices[0].publish(POOL).await.context("Bob cannot publish")?;
        let fetcher = bob.fetcher(&service)?;
        let workload = Workload::start(&fetcher, &Load::endless("kubernetes", 2, 250));
        Ok(Self { recorder, bob, fetcher, workload })
    }

    async fn are_served(&self) -> Result<()> {
        self.workload.decide(BETWEEN, LIMIT).await?;
        self.bob.replenish(POOL).await
    }

    async fn finish(self) -> Result<()> {
        self.workload.stop();
        self.workload.finish().await?;
        let gap_ms = self.recorder.history()?.summary().longest_gap_ms;
        ensure!(gap_ms < GAP_MAX_MS, "no fetch was answered for {gap_ms} ms");
        self.bob.settle(&self.fetcher).await?;
        check_history(&self.recorder)?;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_manifests_run_a_cluster_that_can_be_operated() -> Result<()> {
    let mut pods = Pods::new()?;
    // The load is a few callers that fetch one user.
    let without_limits = "[policy]\nper_caller_capacity = 0\nper_target_capacity = 0\n";
    pods.reconfigure(|config| format!("{config}\n{without_limits}")).await?;
    for pod in pods.replicas()? {
        pods.start(pod)?;
    }
    pods.exec(1, &["cluster", "init", "--replicas", "3"]).await?;
    pods.all_available().await?;
    until_members_are(&pods, &[1, 2, 3]).await?;
    let clients = Clients::start(&pods).await?;
    clients.are_served().await?;

    // A changed setting reaches all pods.
    pods.reconfigure(|config| config.replace(r#"format = "json""#, r#"format = "text""#)).await?;
    for pod in 1..=3 {
        let line = log_tail(&pods.log(pod), 1)?;
        ensure!(
            !line.is_empty() && !line.starts_with('{'),
            "the log of node-{pod} is JSON: {line}"
        );
    }
    clients.are_served().await?;

    // A pod is evicted. It comes back with its volume, at another address.
    pods.delete(2).await?;
    pods.start(2)?;
    pods.all_available().await?;
    until_members_are(&pods, &[1, 2, 3]).await?;
    clients.are_served().await?;

    // A volume is lost. The pod comes back by itself, as a new node.
    pods.delete(3).await?;
    pods.lose_volume(3)?;
    pods.start(3)?;
    until_members_are(&pods, &[1, 2, 1003]).await?;
    pods.all_available().await?;
    clients.are_served().await?;

    scale(&mut pods, &clients).await?;
    clients.finish().await?;
    pods.finish().await
}

/// From three pods to five, and back.
async fn scale(pods: &mut Pods, clients: &Clients) -> Result<()> {
    for pod in [4, 5] {
        pods.start(pod)?;
    }
    until_members_are(pods, &[1, 2, 4, 5, 1003]).await?;
    pods.all_available().await?;
    clients.are_served().await?;

    let admin = network::forward_port(&pods.addresses, 1).await?;
    let (ca, token) = (pods.certs.ca(), pods.dir.path().join("operator.jwt"));
    let (ca, token) = (ca.display().to_string(), token.display().to_string());
    let access = ["--admin", &admin, "--ca", &ca, "--token-file", &token];
    for node in ["5", "4"] {
        program::succeeds(&[&["cluster", "drain", node][..], &access].concat()).await?;
    }
    for pod in [5, 4] {
        pods.until_ended(pod, LIMIT, REMOVED).await?;
    }
    until_members_are(pods, &[1, 2, 1003]).await?;
    clients.are_served().await
}
