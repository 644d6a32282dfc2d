//! Kills a leader under load and measures how long clients wait for their next key.

use std::time::Duration;

use anyhow::{Context, Result};
use oncekey_types::NodeId;
use serde::Serialize;

use crate::{
    deployment::Deployment,
    load::{Load, Plan, Samples},
    workload::Workload,
};

/// Time from the kill to the restart of the node.
const DOWNTIME: Duration = Duration::from_secs(2);
/// Time from the restart to the end of the load, so that the return of the node is measured, too.
const AFTER_RESTART: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Failover {
    pub(crate) node: NodeId,
    /// Longest time in which no client got a key.
    pub(crate) gap_ms: f64,
    /// Longest time in which one client got none.
    pub(crate) worst_client_gap_ms: f64,
    /// The load has ended early, because all devices had had their first contacts.
    pub(crate) ran_out_of_keys: bool,
}

/// Kills the node that leads most shards, and restarts it.
pub(crate) async fn kill_leader(oncekey: &mut Deployment, plan: Plan) -> Result<Failover> {
    let plan = Plan { duration: DOWNTIME + AFTER_RESTART, ..plan };
    let population = oncekey.prepare(Workload::SteadyState, plan).await?;
    let load = Load::start(&oncekey.target, &population, plan);
    let cluster = oncekey.cluster()?;
    load.wait_until(plan.warm_up).await;
    let mut leaders = Vec::new();
    for node in cluster.running() {
        let shards = cluster.status(node).await?.shards;
        leaders.push((shards.iter().filter(|shard| shard.leader == Some(node)).count(), node));
    }
    let (_, node) = leaders.into_iter().max().context("no node is running")?;
    let killed = load.elapsed();
    cluster.kill(node)?;
    load.wait_until(killed + DOWNTIME).await;
    cluster.launch(node)?;
    let clients = load.finish().await?;
    let ran_out_of_keys = population.contacts_left() == 0;
    cluster.wait_ready().await?;

    let gap_ms = |clients: &[Samples]| {
        let fetches = clients.iter().flat_map(|samples| &samples.fetches);
        let mut times = Vec::from_iter(fetches.map(|sample| sample.at));
        times.sort_unstable();
        longest_gap(&times, killed, plan.length()).as_secs_f64() * 1e3
    };
    let worst_client_gap_ms = clients.chunks(1).map(gap_ms).fold(0.0, f64::max);
    Ok(Failover { node, gap_ms: gap_ms(&clients), worst_client_gap_ms, ran_out_of_keys })
}

/// The longest time between two of `times` that reaches into the time from `start` to `end`.
fn longest_gap(times: &[Duration], start: Duration, end: Duration) -> Duration {
    let mut longest = Duration::ZERO;
    let mut last = Duration::ZERO;
    for at in times.iter().copied().chain([end]) {
        if at > start && last < end {
            longest = longest.max(at.saturating_sub(last));
        }
        last = at;
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_if_it_reaches_into_the_time_after_the_kill() {
        let ms = Duration::from_millis;
        let longest =
            |start, end| longest_gap(&[10, 50, 60, 65].map(ms), ms(start), ms(end)).as_millis();
        assert_eq!(longest(30, 70), 40, "it began before");
        assert_eq!(longest(50, 70), 10, "it was over");
        assert_eq!(longest(62, 200), 135, "it lasts to the end");
    }
}
