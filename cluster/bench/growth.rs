//! Adds nodes under load, splits the shards, and measures what that costs the clients.

use std::{
    collections::BTreeMap,
    fmt, iter,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use oncekey_cli::output;
use oncekey_local::{
    Cluster,
    wait::{self, Seen},
};
use oncekey_types::{NodeId, plural};
use serde::Serialize;

use crate::{
    args::Arguments,
    deployment::{Deployment, state_bytes},
    figures::Latency,
    load::Load,
    target::Target,
    usage::to_f64,
    workload::Workload,
};

const TIMEOUT: Duration = Duration::from_secs(4 * 60 * 60);

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Growth {
    pub(crate) server: String,
    pub(crate) nodes: usize,
    pub(crate) largest_state_mb_before: u64,
    pub(crate) largest_state_mb_after: u64,
    /// How long each split took. Splits that end between two polls share the time equally.
    pub(crate) splits_s: Vec<f64>,
    /// Of the fetches at the fixed rate meanwhile.
    pub(crate) fetch: Latency,
    /// Attempts meanwhile that got an error, or a bundle without one-time prekeys.
    pub(crate) retries: u64,
    /// The load has ended early, because all devices had had their first contacts.
    pub(crate) ran_out_of_keys: bool,
}

/// Adds nodes until there are so many, and splits the shards as the command line asks. Meanwhile,
/// first contacts arrive at the fixed rate: the nodes share one machine, so a closed loop would
/// measure that machine instead of the split.
pub(crate) async fn grow(
    oncekey: &mut Deployment,
    nodes: u16,
    arguments: &Arguments,
) -> Result<Growth> {
    let largest_state_mb_before = largest_state_mb(oncekey.cluster()?)?;
    let plan = arguments.plan(Workload::FixedRate);
    oncekey.prepare(plan).await?;
    let population = Arc::clone(&oncekey.population);
    let retries_before = population.retries();
    let load = Load::start(oncekey.connect(plan).await?, &population, plan.endless());

    let cluster = oncekey.cluster()?;
    let first = *cluster.nodes().first().context("there are no nodes")?;
    let shards_before = cluster.status(first).await?.placement.len();
    for _ in cluster.nodes().len()..nodes.into() {
        let node = cluster.launch_joining()?;
        cluster.let_in(node, first).await?;
    }
    cluster.wait_ready().await?;

    cluster.split(arguments.split).await?;
    let splits_s = time_splits(cluster, first, shards_before).await?;
    wait_until_balanced(cluster, first).await?;

    let fetch = Latency::of_fetches(&load.stop().await?, Duration::ZERO)?;
    let ran_out_of_keys = population.contacts_left() == 0;
    let retries = population.retries() - retries_before;

    let endpoints = cluster.endpoints();
    oncekey.target = Arc::new(Target::new(&endpoints, Arc::clone(&oncekey.target.credentials))?);
    Ok(Growth {
        server: oncekey.name.clone(),
        nodes: endpoints.len(),
        largest_state_mb_before,
        largest_state_mb_after: largest_state_mb(oncekey.cluster()?)?,
        splits_s,
        fetch,
        retries,
        ran_out_of_keys,
    })
}

fn largest_state_mb(cluster: &Cluster) -> Result<u64> {
    Ok(state_bytes(cluster)?.into_iter().max().unwrap_or_default() / 1_000_000)
}

/// Waits until `node` says that all splits have finished, and returns how many seconds each took
/// since there were so many `shards`.
async fn time_splits(cluster: &Cluster, node: NodeId, mut shards: usize) -> Result<Vec<f64>> {
    let mut times = Vec::new();
    let mut last = Instant::now();

    wait::until(TIMEOUT, "the splits to finish", async || {
        let status = cluster.status(node).await?;
        let now =
            status.splitting.as_ref().map_or(status.placement.len(), |split| split.shards.into());
        if now > shards {
            let splits = now - std::mem::replace(&mut shards, now);
            let took = std::mem::replace(&mut last, Instant::now()).elapsed().as_secs_f64();
            output::line(format_args!("{now} shards, after {took:.1} s more"));
            times.extend(iter::repeat_n(took / to_f64(splits as u64), splits));
        }
        Ok(Seen::when(status.splitting.is_none(), || format!("{:?}", status.splitting)))
    })
    .await?;
    Ok(times)
}

/// Waits until no replica moves and no leader has a follower that leads two shards fewer.
async fn wait_until_balanced(cluster: &Cluster, node: NodeId) -> Result<()> {
    wait::until(TIMEOUT, "the shards to be balanced", async || {
        let status = cluster.status(node).await?;
        let mut led = BTreeMap::<_, usize>::new();
        status.placement.iter().for_each(|placed| *led.entry(placed.leader).or_default() += 1);
        let count = |node| led.get(&node).copied().unwrap_or_default();
        let is_even = status.placement.iter().all(|placed| {
            placed.replicas.iter().all(|voter| count(placed.leader) <= count(Some(*voter)) + 1)
        });
        let is_balanced = !status.rebalancing && is_even;
        Ok(Seen::when(is_balanced && !led.contains_key(&None), || {
            format!("shards by leader: {led:?}")
        }))
    })
    .await
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, nodes, splits_s, fetch, retries, .. } = self;
        write!(
            f,
            "{server} has {nodes} nodes. {} took {:.1} s. Fetches meanwhile: p99 {:.0} ms, longest \
             {:.0} ms, {retries} retried. The largest state went from {} to {} MB.",
            plural(splits_s.len(), "split"),
            splits_s.iter().sum::<f64>(),
            fetch.p99_ms,
            fetch.max_ms,
            self.largest_state_mb_before,
            self.largest_state_mb_after,
        )
    }
}
