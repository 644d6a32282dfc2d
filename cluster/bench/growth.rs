//! Adds nodes under load, splits the shards, and measures what that costs the clients and gives the old nodes.

use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use oncekey_cli::output;
use oncekey_local::{
    Cluster,
    wait::{self, Seen},
};
use oncekey_types::{NodeId, plural};
use serde::Serialize;

use crate::{
    load::{Load, Plan},
    population::Population,
    target::Target,
    usage::{cpu_times, seconds_between, settled_bytes},
};

/// About a thousand fetches a second. The nodes share one machine, so a load that saturates it would measure the
/// machine instead of the split, and use up the keys long before that ends.
const LOAD: Plan = Plan {
    clients: 64,
    warm_up: Duration::ZERO,
    duration: Duration::from_secs(60 * 60),
    pause: Duration::from_millis(if cfg!(debug_assertions) { 600 } else { 60 }),
};

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Growth {
    pub(crate) nodes: u16,
    pub(crate) shards: usize,
    /// How long each split took.
    pub(crate) splits_s: Vec<f64>,
    /// CPU time of all nodes meanwhile, with that for the fetches.
    pub(crate) server_cpu_s: Option<f64>,
    pub(crate) fetches: usize,
    pub(crate) p99_ms: f64,
    pub(crate) longest_wait_ms: f64,
    /// Attempts that got an error, or a bundle without a one-time prekey.
    pub(crate) without_key: u64,
    /// Size of the state on the disks of the first nodes.
    pub(crate) bytes_before: Vec<u64>,
    pub(crate) bytes_after: Vec<u64>,
}

/// Adds nodes until there are so many, and returns when shards and leaders are spread over all of them.
pub(crate) async fn grow(
    cluster: &mut Cluster,
    nodes: u16,
    target: &Arc<Target>,
    population: &Arc<Population>,
) -> Result<Growth> {
    let old = cluster.nodes();
    let first = *old.first().context("there are no nodes")?;
    let bytes_before = settled_bytes(cluster, &old).await?;
    let failed = || {
        let audit = population.audit();
        audit.retries + audit.without_key
    };
    let (failed_before, load) = (failed(), Load::start(target, population, LOAD));
    while cluster.nodes().len() < usize::from(nodes) {
        let node = cluster.launch_joining()?;
        cluster.let_in(node, first).await?;
    }
    cluster.wait_ready().await?;
    let cpu = cpu_times(cluster);
    cluster.split(None).await?;
    let splits_s = time_splits(cluster, first).await?;
    let server_cpu_s =
        cpu.zip(cpu_times(cluster)).map(|(before, after)| seconds_between(&before, &after));
    let shards = wait_until_balanced(cluster, first).await?;
    load.stop();
    let mut waits: Vec<_> = load.finish().await?.concat().iter().map(|it| it.took_us).collect();
    ensure!(population.unclaimed() > 0, "the keys ran out while the cluster grew: raise --stored");
    waits.sort_unstable();
    let ms = |rank: usize| waits.get(rank.saturating_sub(1)).map_or(0.0, |us| f64::from(*us) / 1e3);
    Ok(Growth {
        nodes,
        shards,
        splits_s,
        server_cpu_s,
        fetches: waits.len(),
        p99_ms: ms((waits.len() * 99).div_ceil(100)),
        longest_wait_ms: ms(waits.len()),
        without_key: failed() - failed_before,
        bytes_before,
        bytes_after: settled_bytes(cluster, &old).await?,
    })
}

/// Waits until `node` says that all splits have finished, and returns how many seconds each took.
async fn time_splits(cluster: &Cluster, node: NodeId) -> Result<Vec<f64>> {
    let (mut times, mut last) = (Vec::new(), Instant::now());
    let mut shards = cluster.status(node).await?.splitting.map_or(0, |it| it.shards.into());
    wait::until(LOAD.duration, "the splits to finish", async || {
        let status = cluster.status(node).await?;
        let now = status.splitting.as_ref().map_or(status.placement.len(), |it| it.shards.into());
        if now > std::mem::replace(&mut shards, now) {
            let took = std::mem::replace(&mut last, Instant::now()).elapsed().as_secs_f64();
            output::line(format_args!("{now} shards, after {took:.1} s more"));
            times.push(took);
        }
        Ok(Seen::when(status.splitting.is_none(), || format!("{:?}", status.splitting)))
    })
    .await?;
    Ok(times)
}

/// Waits until no replica moves and no node leads more than its share of the shards. Returns their number.
async fn wait_until_balanced(cluster: &Cluster, node: NodeId) -> Result<usize> {
    wait::until(LOAD.duration, "the shards to be balanced", async || {
        let status = cluster.status(node).await?;
        let mut led = BTreeMap::<_, usize>::new();
        status.placement.iter().for_each(|it| *led.entry(it.leader).or_default() += 1);
        let share = status.placement.len().div_ceil(status.members.len());
        let is_balanced = !status.rebalancing && led.values().all(|count| *count <= share);
        Ok(match is_balanced && !led.contains_key(&None) {
            true => Seen::Done(status.placement.len()),
            false => Seen::not_yet(format!("shards by leader: {led:?}")),
        })
    })
    .await
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, shards, fetches, p99_ms, longest_wait_ms, without_key, .. } = self;
        let took: f64 = self.splits_s.iter().sum();
        let shards = plural(shards, "shard");
        let fetches = plural(fetches, "fetch");
        let without_key = plural(without_key, "attempt");
        write!(f, "growing to {nodes} nodes and {shards} took {took:.0} s")?;
        if let Some(cpu_s) = self.server_cpu_s {
            write!(f, ", {cpu_s:.0} s of CPU time on all nodes")?;
        }
        writeln!(
            f,
            "\n{fetches} meanwhile: p99 {p99_ms:.0} ms, longest {longest_wait_ms:.0} ms, \
             {without_key} without a key"
        )?;
        let mib = |sizes: &[u64]| sizes.iter().map(|bytes| bytes >> 20).collect::<Vec<_>>();
        let (before, after) = (mib(&self.bytes_before), mib(&self.bytes_after));
        write!(f, "state of the first nodes: {before:?} MiB before, {after:?} MiB after")
    }
}
