//! Kills a leader under load and measures how long clients wait for their next key.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use oncekey_local::Cluster;
use oncekey_types::NodeId;
use serde::Serialize;

use crate::{
    load::{Load, Plan, Sample, micros},
    population::Population,
    target::Target,
};

/// Time from the kill to the restart of the node.
const DOWNTIME: Duration = Duration::from_secs(2);
/// Time from the restart to the end of the load, so that the return of the node is measured, too.
const AFTER_RESTART: Duration = Duration::from_secs(2);
pub(crate) const DURATION: Duration = DOWNTIME.saturating_add(AFTER_RESTART);

#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Failover {
    pub(crate) node: NodeId,
    /// Longest time in which no client got a key.
    pub(crate) gap_ms: f64,
    /// Longest time in which one client got none.
    pub(crate) worst_client_gap_ms: f64,
}

/// Kills the node that leads most shards, and restarts it.
pub(crate) async fn kill_leader(
    cluster: &mut Cluster,
    target: &Arc<Target>,
    population: &Arc<Population>,
    plan: Plan,
) -> Result<Failover> {
    let load = Load::start(target, population, plan);
    load.wait_until(plan.warm_up).await;
    let mut leaders = Vec::new();
    for node in cluster.running() {
        let shards = cluster.status(node).await?.shards;
        leaders.push((shards.iter().filter(|shard| shard.leader == Some(node)).count(), node));
    }
    let (_, node) = leaders.into_iter().max().context("no node is running")?;
    let killed = load.started.elapsed();
    cluster.kill(node)?;
    load.wait_until(killed + DOWNTIME).await;
    cluster.launch(node)?;
    let clients = load.finish().await?;
    cluster.wait_ready().await?;

    let gap = |samples: &[Sample]| {
        let mut times: Vec<_> = samples.iter().map(|sample| sample.at_us).collect();
        times.sort_unstable();
        f64::from(longest_gap(&times, micros(killed), micros(plan.length()))) / 1e3
    };
    let worst = clients.iter().map(|samples| gap(samples)).max_by(f64::total_cmp);
    let worst_client_gap_ms = worst.unwrap_or_default();
    Ok(Failover { node, gap_ms: gap(&clients.concat()), worst_client_gap_ms })
}

/// The longest time between two of `times` that reaches into the time from `start` to `end`.
fn longest_gap(times: &[u32], start: u32, end: u32) -> u32 {
    let mut longest = 0;
    let mut last = 0;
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
        let longest = |start, end| longest_gap(&[10, 50, 60, 65], start, end);
        assert_eq!(longest(30, 70), 40, "it began before");
        assert_eq!(longest(50, 70), 10, "it was over");
        assert_eq!(longest(62, 200), 135, "it lasts to the end");
    }
}
