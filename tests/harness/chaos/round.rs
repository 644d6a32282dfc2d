//! One round: a cluster from its start to the check of its history.

use std::{net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum as _;
use hyper::Method;
use oncekey_admin::http::Http;
use oncekey_api::{
    cluster::{Replicas, Shard, Split},
    path,
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::{LogIndex, NodeId};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{Options, clients::Clients, clock, disk, hosts::Hosts, network, report};
use crate::{
    Cluster,
    check::{self, Invariant},
    history::record::{AUTHENTICATED, At, Replica, SHORT_RETRY_WINDOW},
    workload::RetryWindow,
};

/// Time for the cluster to work again. Long, like all limits here: a virtual machine may stand
/// still for a minute.
pub(super) const READY_LIMIT: Duration = Duration::from_secs(240);
/// Fetches that show that the cluster works.
const PROGRESS: usize = 20;
/// Most shards before the first fault.
const SHARDS_FIRST_MAX: u16 = 2;
const USERS: usize = 4;
const WITNESS_PORT: u16 = 7380;
/// Small, so that power cuts meet new segments and rewrites.
const SEGMENT_BYTES: u32 = 16 * 1024;
/// Few, so that logs are purged all the time.
pub(super) const LOG_ENTRIES_MAX: u32 = 150;
/// Longer than a round takes.
const LONG_RETRY_WINDOW_MS: i64 = 60 * 60 * 1000;

pub(super) struct Round<'a> {
    pub(super) cluster: Cluster,
    pub(super) hosts: &'a mut Hosts,
    pub(super) clients: Clients,
    pub(super) faults: Vec<String>,
    /// The number of shards that was asked for.
    pub(super) shards: u16,
    pub(super) rng: StdRng,
    pub(super) has_failpoints: bool,
    pub(super) retry_window: RetryWindow,
}

impl<'a> Round<'a> {
    /// Starts a cluster in `dir`, and its clients.
    pub(super) async fn start(
        options: &Options,
        hosts: &'a mut Hosts,
        dir: &Path,
        retry_window: RetryWindow,
        is_authenticated: bool,
        seed: u64,
    ) -> Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        hosts.renew(disk::JOURNALS[rng.random_range(0..disk::JOURNALS.len())])?;
        let shards = rng.random_range(1..=SHARDS_FIRST_MAX);
        let retry_window_ms = match retry_window {
            RetryWindow::Long => LONG_RETRY_WINDOW_MS,
            RetryWindow::Short => RetryWindow::SHORT_MS.into(),
        };
        let mut builder = crate::builder()
            .dir(dir)
            .nodes(options.nodes)
            .engine(options.engine)
            .shards(shards)
            .witnessed(SocketAddr::from((network::HARNESS, WITNESS_PORT)))
            .set("tlog.publish_interval_ms", 100)
            .ready_limit(READY_LIMIT)
            .set("policy.retry_window_ms", retry_window_ms)
            .set("storage.wal_segment_bytes", SEGMENT_BYTES)
            .set("storage.cache_bytes", 8 * 1024 * 1024)
            .set("raft.log_entries_max", LOG_ENTRIES_MAX);
        if is_authenticated {
            builder = builder.authenticated();
        }
        let raises_replicas = !options.nodes.is_multiple_of(2) && rng.random();
        if raises_replicas {
            builder = builder.replicas(options.nodes - 2);
        }
        for (node, host) in hosts.nodes()? {
            builder = builder.host(node, host);
        }
        let cluster = builder.start().await.context("the cluster does not start")?;
        if retry_window == RetryWindow::Short {
            cluster.recorder().event(SHORT_RETRY_WINDOW, None, "");
        }
        if is_authenticated {
            cluster.recorder().event(AUTHENTICATED, None, "");
        }
        let is_mixed = options.mix_with.is_some();
        let clients =
            Clients::start(&cluster, USERS, retry_window, is_mixed, rng.next_u64()).await?;
        clients.progress(PROGRESS, READY_LIMIT).await?;
        let url = format!("{}{}", cluster.admin(NodeId(1)), path::FAILPOINTS);
        let has_failpoints = Http::default().request(Method::GET, &url).await?.status.is_success();
        let mut round = Self {
            cluster,
            hosts,
            clients,
            faults: Vec::new(),
            shards,
            rng,
            has_failpoints,
            retry_window,
        };
        if raises_replicas {
            round.raise_replicas(options.nodes).await.context("while replicas are added")?;
        }
        Ok(round)
    }

    /// Gives every node a replica of each shard, as the other faults expect, and kills a node
    /// meanwhile.
    async fn raise_replicas(&mut self, replicas: u16) -> Result<()> {
        let url = format!("{}{}", self.cluster.admin(NodeId(1)), path::CLUSTER_REPLICAS);
        wait::until(READY_LIMIT, "more replicas to be accepted", async || {
            let reply = Http::default().json(Method::POST, &url, &[], &Replicas { replicas }).await;
            Ok(reply.and_then(|reply| reply.expect_success()).into())
        })
        .await?;

        self.pause(0, 400).await;
        let victim = self.any_node()?;
        self.cluster.kill(victim)?;
        self.faults.push("kill while replicas are added".to_owned());
        self.heal().await?;

        wait::until(READY_LIMIT, &format!("{replicas} replicas"), async || {
            let status = self.cluster.status(victim).await?;
            let fewest = status.placement.iter().map(|placed| placed.replicas.len()).min();
            let is_done = fewest == Some(replicas.into()) && !status.rebalancing;
            Ok(Seen::when(is_done, || format!("{:?}", status.placement)))
        })
        .await
    }

    /// Repairs everything, and waits until the cluster works.
    pub(super) async fn heal(&mut self) -> Result<()> {
        self.cluster.check_running()?;
        self.hosts.network.heal()?;
        if let Some(clocks) = &self.hosts.clocks {
            self.hosts.network.hosts().try_for_each(|host| clocks.set(host, clock::RIGHT))?;
        }
        self.cluster.recorder().event("heal", None, "");
        self.cluster.start_all().await?;
        self.clients.progress(PROGRESS, READY_LIMIT).await
    }

    /// Ends the load, and checks what the clients saw.
    pub(super) async fn end(mut self, chaos: Duration) -> Result<report::Round> {
        self.heal().await?;
        self.finish_splits().await?;
        let settled = self.clients.settle().await;
        self.cluster.check_running()?;
        settled?;
        let refusals = self.cluster.witness_refusals()?;
        ensure!(refusals.is_empty(), "the witness refused:\n{refusals}");
        record_replicas(&self.cluster).await?;
        let history = self.cluster.recorder().history()?;
        let required = match self.retry_window {
            RetryWindow::Long => Invariant::value_variants(),
            RetryWindow::Short => &[Invariant::Unique, Invariant::Replicas],
        };
        let report = check::check(&history).require(required)?;
        self.cluster.finish().await?;
        Ok(report::Round { chaos, faults: self.faults, summary: report.summary })
    }

    /// Asks `node` for one more shard. The other nodes may not know of it yet when this returns.
    pub(super) async fn request_split(&mut self, node: NodeId) -> Result<()> {
        self.shards += 1;
        let url = format!("{}{}", self.cluster.admin(node), path::CLUSTER_SPLIT);
        let request = Split { shards: Some(self.shards) };
        self.cluster.recorder().event("split", None, format!("{} shards", self.shards));
        wait::until(READY_LIMIT, &format!("node {node} to confirm a split"), async || {
            let reply = Http::default().json(Method::POST, &url, &[], &request).await;
            Ok(match reply.and_then(|reply| reply.expect_success()) {
                Ok(()) => Seen::Done(()),
                Err(error) => Seen::not_yet(format!("{error:#}")),
            })
        })
        .await
    }

    /// Waits until every node has the shards that were asked for.
    pub(super) async fn finish_splits(&self) -> Result<()> {
        wait::until(READY_LIMIT, &format!("{} shards", self.shards), async || {
            for node in self.cluster.running() {
                let status = self.cluster.status(node).await?;
                let (has, splitting) = (status.placement.len(), status.splitting);
                if has != usize::from(self.shards) || splitting.is_some() {
                    return Ok(Seen::not_yet(format!("node {node} has {has}: {splitting:?}")));
                }
            }
            Ok(Seen::Done(()))
        })
        .await
    }

    pub(super) fn any_node(&mut self) -> Result<NodeId> {
        let running = self.cluster.running();
        ensure!(!running.is_empty(), "no node runs");
        Ok(running[self.rng.random_range(0..running.len())])
    }

    pub(super) async fn any_leader(&mut self) -> Result<NodeId> {
        let user = self.clients.any_user(&mut self.rng);
        self.cluster.leader_of(user).await
    }

    pub(super) async fn pause(&mut self, from_ms: u64, to_ms: u64) {
        let time = Duration::from_millis(self.rng.random_range(from_ms..to_ms));
        tokio::time::sleep(time).await;
    }
}

/// Waits until all replicas have applied the same entries, and records their states.
async fn record_replicas(cluster: &Cluster) -> Result<()> {
    wait::until(READY_LIMIT, "all replicas to apply the same entries", async || {
        let mut replicas = Vec::new();
        for node in cluster.running() {
            match cluster.states(node).await {
                Ok(status) => replicas.push((node, status.shards)),
                Err(error) => return Ok(Seen::not_yet(format!("node {node}: {error:#}"))),
            }
        }
        let applied = |shards: &[Shard]| -> Vec<_> {
            shards.iter().map(|shard| shard.state.as_ref().map(|state| state.applied)).collect()
        };
        let all: Vec<_> = replicas.iter().map(|(_, shards)| applied(shards)).collect();
        if all.iter().any(|applied| *applied != all[0]) {
            return Ok(Seen::not_yet(format!("{all:?}")));
        }
        for (node, Shard { shard, state, .. }) in replicas
            .into_iter()
            .flat_map(|(node, shards)| shards.into_iter().map(move |shard| (node, shard)))
        {
            let state = state.context("a node does not report its state")?;
            let applied = LogIndex(state.applied);
            let replica = Replica { at_ns: At::START, node, shard, applied, state: state.sha256 };
            cluster.recorder().replica(replica);
        }
        Ok(Seen::Done(()))
    })
    .await
}
