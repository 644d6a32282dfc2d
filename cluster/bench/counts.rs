//! Counts what a first contact and an idle second cost in a cluster of some size.
//!
//! Many nodes on one machine compete for its cores, so their times say little. Counts do not depend
//! on that.

use std::{collections::BTreeMap, time::Instant};

use anyhow::{Context as _, Result};
use oncekey_cli::table::Table;
use serde::Serialize;

use crate::{
    args::{Arguments, NODES},
    deployment::Deployment,
    idle::{self, Idle},
    load::{Load, Plan},
    metrics::Metrics,
    usage::to_f64,
    workload::Workload,
};

const REQUESTS: &str = "oncekey_peer_requests_total";
const ENTRIES: &str = "oncekey_entry_commands_count";
const SYNCS: &str = "oncekey_wal_syncs_total";
/// Only timers send these. In a large cluster, their variation would hide the other requests.
const PERIODIC: [&str; 3] = ["Ping", "GetReport", "KeepAlive"];

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Counts {
    pub(crate) server: String,
    pub(crate) nodes: usize,
    pub(crate) shards: usize,
    /// Requests between nodes for each first contact, by their series. Each has a reply.
    pub(crate) requests: BTreeMap<String, f64>,
    /// New entries in the shards' logs for each first contact. Each has three replicas.
    pub(crate) entries: f64,
    /// Syncs of all write-ahead logs for each first contact.
    pub(crate) syncs: f64,
    /// The requests that an idle node answers in a second.
    pub(crate) idle_requests: f64,
    pub(crate) idle: Option<Idle>,
}

/// How much the counters of all nodes have risen in some time.
struct Increase {
    metrics: Metrics,
    seconds: f64,
}

impl Increase {
    async fn during<T>(oncekey: &Deployment, work: impl Future<Output = T>) -> Result<(Self, T)> {
        let started = Instant::now();
        let before = oncekey.metrics().await?;
        let output = work.await;

        let seconds = started.elapsed().as_secs_f64();
        let metrics = oncekey.metrics().await?.since(&before);
        Ok((Self { metrics, seconds }, output))
    }
}

/// Makes first contacts at the fixed rate, which grows with the nodes. What the cluster does in the
/// same time without clients is subtracted.
pub(crate) async fn measure(oncekey: &mut Deployment, arguments: &Arguments) -> Result<Counts> {
    let processes = oncekey.nodes();
    let nodes = processes.len();
    let rate = (arguments.rate * u32::try_from(nodes)?).div_ceil(NODES.into());
    let duration = arguments.duration() * arguments.runs.into();
    let plan = Plan { rate: Some(rate), duration, ..arguments.plan(Workload::FixedRate) };

    oncekey.prepare(plan).await?;
    let clients = oncekey.connect(plan).await?;
    let load = async { Load::start(clients, &oncekey.population, plan).finish().await };
    let (busy, samples) = Increase::during(oncekey, load).await?;
    let contacts: u64 = samples?.iter().map(|client| client.fetches.len() as u64).sum();
    let (quiet, idle) = Increase::during(oncekey, idle::measure(&processes, 1, duration)).await?;

    let per_contact = |name: &str| {
        let without_clients = quiet.metrics.sum(name) * busy.seconds / quiet.seconds;
        (busy.metrics.sum(name) - without_clients) / to_f64(contacts)
    };
    let is_periodic = |series: &str| PERIODIC.iter().any(|request| series.contains(request));
    let series = busy.metrics.0.keys();
    let series = series.filter(|series| series.starts_with(REQUESTS) && !is_periodic(series));

    let cluster = oncekey.cluster()?;
    let first = *cluster.nodes().first().context("there are no nodes")?;
    Ok(Counts {
        shards: cluster.status(first).await?.placement.len(),
        server: oncekey.name.clone(),
        nodes,
        requests: series.map(|series| (series.clone(), per_contact(series))).collect(),
        entries: per_contact(ENTRIES),
        syncs: per_contact(SYNCS),
        idle_requests: quiet.metrics.sum(REQUESTS) / quiet.seconds / to_f64(nodes as u64),
        idle,
    })
}

/// None if there are no counts.
pub(crate) fn table(all: &[Counts]) -> Option<String> {
    let mut table = Table::new(&[
        "server",
        "nodes",
        "shards",
        "requests",
        "log entries",
        "syncs",
        "idle requests/s",
        "idle CPU ms/s",
    ]);
    for counts in all {
        table.row([
            counts.server.clone(),
            counts.nodes.to_string(),
            counts.shards.to_string(),
            format!("{:.1}", counts.requests.values().sum::<f64>()),
            format!("{:.2}", counts.entries),
            format!("{:.2}", counts.syncs),
            format!("{:.0}", counts.idle_requests),
            counts.idle.map_or_else(|| "-".to_owned(), |idle| format!("{:.1}", idle.cpu_ms)),
        ]);
    }

    let title = "What a first contact takes between all nodes, and what one idle node does";
    (!all.is_empty()).then(|| format!("{title}\n\n{table}"))
}
