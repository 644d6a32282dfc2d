//! Adds nodes under load, splits the shards, and measures what that costs the clients and gives the busiest node.

use std::{
    collections::BTreeMap,
    fmt, iter,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use oncekey_cli::{output, table::Table};
use oncekey_local::{
    Cluster,
    wait::{self, Seen},
};
use oncekey_types::{NodeId, plural};
use serde::Serialize;

use crate::{
    args::{Arguments, NODES},
    deployment::{Deployment, state_bytes},
    figures::{Figures, Latency},
    load::Load,
    target::Target,
    usage::to_f64,
    workload::Workload,
};

const TIMEOUT: Duration = Duration::from_secs(4 * 60 * 60);

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Growth {
    pub(crate) before: Stage,
    pub(crate) after: Stage,
    /// How long each split took. Splits that end between two polls share the time equally.
    pub(crate) splits_s: Vec<f64>,
    /// Of the fetches at the fixed rate meanwhile.
    pub(crate) fetch: Latency,
    /// Attempts meanwhile that got an error, or a bundle without one-time prekeys.
    pub(crate) retries: u64,
    /// The load has ended early, because all devices had had their first contacts.
    pub(crate) ran_out_of_keys: bool,
}

/// The cluster before or after it has grown.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Stage {
    pub(crate) nodes: u16,
    pub(crate) shards: usize,
    pub(crate) steady_state: Figures,
    /// Size of the state on the disk of each node.
    pub(crate) state_bytes: Vec<u64>,
}

/// Adds the nodes and splits the shards that the command line asks for. Meanwhile, first contacts arrive at the fixed
/// rate: the nodes share one machine, so a closed loop would measure that machine instead of the split.
pub(crate) async fn grow(oncekey: &mut Deployment, arguments: &Arguments) -> Result<Growth> {
    let before = stage(oncekey, arguments).await?;
    let plan = arguments.plan(Workload::FixedRate, arguments.most_clients());
    let population = oncekey.prepare(Workload::FixedRate, plan).await?;
    let retries_before = population.retries();
    let load = Load::start(&oncekey.target, &population, plan.endless());

    let cluster = oncekey.cluster()?;
    let first = *cluster.nodes().first().context("there are no nodes")?;
    for _ in before.nodes..arguments.grow.unwrap_or_default() {
        let node = cluster.launch_joining()?;
        cluster.let_in(node, first).await?;
    }
    cluster.wait_ready().await?;
    cluster.split(arguments.split).await?;
    let splits_s = time_splits(cluster, first, before.shards).await?;
    wait_until_balanced(cluster, first).await?;
    let fetch = Latency::of_fetches(&load.stop().await?, Duration::ZERO)?;
    let ran_out_of_keys = population.contacts_left() == 0;
    let retries = population.retries() - retries_before;

    let endpoints = cluster.endpoints();
    oncekey.target = Arc::new(Target::new(&endpoints, Arc::clone(&oncekey.target.credentials))?);
    Ok(Growth {
        before,
        after: stage(oncekey, arguments).await?,
        splits_s,
        fetch,
        retries,
        ran_out_of_keys,
    })
}

/// Measures the steady state, with as many clients for each node as the first nodes have.
async fn stage(oncekey: &mut Deployment, arguments: &Arguments) -> Result<Stage> {
    let nodes = u16::try_from(oncekey.cluster()?.nodes().len())?;
    let clients = arguments.most_clients() * nodes / NODES;
    let plan = arguments.plan(Workload::SteadyState, clients);
    let mut runs = Vec::new();
    for _ in 0..arguments.runs {
        runs.push(oncekey.measure(Workload::SteadyState, plan).await?);
    }
    let cluster = oncekey.cluster()?;
    let first = *cluster.nodes().first().context("there are no nodes")?;
    Ok(Stage {
        nodes,
        shards: cluster.status(first).await?.placement.len(),
        steady_state: Figures::median(&runs),
        state_bytes: state_bytes(cluster)?,
    })
}

/// Waits until `node` says that all splits of so many `shards` have finished, and returns how many seconds each took.
async fn time_splits(cluster: &Cluster, node: NodeId, mut shards: usize) -> Result<Vec<f64>> {
    let (mut times, mut last) = (Vec::new(), Instant::now());
    wait::until(TIMEOUT, "the splits to finish", async || {
        let status = cluster.status(node).await?;
        let now = status.splitting.as_ref().map_or(status.placement.len(), |it| it.shards.into());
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
        status.placement.iter().for_each(|it| *led.entry(it.leader).or_default() += 1);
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

impl Stage {
    /// First contacts for each CPU second of the busiest node: what the cluster serves if each node has a core.
    fn capacity(&self) -> Option<f64> {
        self.steady_state.cost.map(|cost| 1e6 / cost.busiest_cpu_us)
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { before, after, splits_s, fetch, retries, .. } = self;
        let capacity = "first contacts per CPU second of the busiest node";
        let mut table =
            Table::new(&["", "nodes", "shards", capacity, "CPU µs, all nodes", "largest state MB"]);
        let rounded =
            |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.0}"));
        for (name, stage) in [("before", before), ("after", after)] {
            table.row([
                name.to_owned(),
                stage.nodes.to_string(),
                stage.shards.to_string(),
                rounded(stage.capacity()),
                rounded(stage.steady_state.cost.map(|cost| cost.cpu_us)),
                (stage.state_bytes.iter().max().unwrap_or(&0) / 1_000_000).to_string(),
            ]);
        }
        writeln!(f, "Growth\n\n{table}\n")?;
        if let Some((before, after)) = before.capacity().zip(after.capacity()) {
            writeln!(
                f,
                "Estimated from the CPU time of its busiest node, the cluster serves {:.2} times as much.",
                after / before
            )?;
        }
        write!(
            f,
            "{} took {:.1} s. Fetches meanwhile: p99 {:.0} ms, longest {:.0} ms, {retries} retried.",
            plural(splits_s.len(), "split"),
            splits_s.iter().sum::<f64>(),
            fetch.p99_ms,
            fetch.max_ms
        )
    }
}
