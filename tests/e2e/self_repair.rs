//! A cluster rebuilds the replicas of lost nodes, and can be changed after it has lost a region.

use anyhow::{Result, ensure};
use oncekey_api::cluster as api;
use oncekey_harness::{
    Builder, Cluster,
    workload::{Load, Workload},
};
use oncekey_local::wait::{self, Seen};
use oncekey_types::NodeId;

use crate::support::{Bob, LIMIT, check_history, program, small};

/// Five nodes in these `regions`, with three replicas of each shard.
fn in_regions(regions: [&str; 5]) -> Builder {
    let mut builder = small().nodes(5).replicas(3);
    for (node, region) in (1..).map(NodeId).zip(regions) {
        builder = builder.variable(node, "ONCEKEY_NODE_REGION", region);
    }
    builder
}

/// The node that all commands ask.
const ASKED: NodeId = NodeId(5);

fn arguments(cluster: &Cluster, command: &str) -> Vec<String> {
    let command = format!("cluster --admin {} {command}", cluster.admin(ASKED));
    command.split(' ').map(str::to_owned).collect()
}

fn has_voter(status: &api::Cluster, node: NodeId) -> bool {
    status.placement.iter().any(|placed| placed.replicas.contains(&node))
}

/// Waits until no replica moves, and the cluster `is_as_expected`.
async fn at_rest(
    cluster: &Cluster,
    what: &str,
    is_as_expected: impl Fn(&api::Cluster) -> bool,
) -> Result<api::Cluster> {
    wait::until(LIMIT, what, async || {
        let status = cluster.status(ASKED).await?;
        Ok(match !status.rebalancing && is_as_expected(&status) {
            true => Seen::Done(status),
            false => Seen::not_yet(format!("{:?}, {:?}", status.placement, status.postponed_moves)),
        })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replicas_of_a_dead_node_are_rebuilt_and_it_is_used_again_when_it_returns() -> Result<()>
{
    let builder = in_regions(["a", "a", "b", "b", "c"]).set("cluster.repair_after_ms", 3_000);
    let mut cluster = builder.start().await?;
    let bob = Bob::publish(&cluster, "bob", 1, 200).await?;
    let victim = NodeId(1);
    at_rest(&cluster, "a share for each node", |status| has_voter(status, victim)).await?;
    let fetcher = bob.fetcher(&cluster.endpoints())?;
    let in_flight = Workload::start(&fetcher, &Load::new("in-flight", 2, 40));

    cluster.kill(victim)?;
    let repaired = at_rest(&cluster, "the repair", |status| !has_voter(status, victim)).await?;
    let is_spread = |placed: &api::Placement| {
        placed.replicas.len() == 3 && [2, 5].iter().all(|id| placed.replicas.contains(&NodeId(*id)))
    };
    ensure!(repaired.placement.iter().all(is_spread), "{:?}", repaired.placement);

    cluster.restart(victim).await?;
    at_rest(&cluster, "its share again", |status| has_voter(status, victim)).await?;
    in_flight.finish().await?;
    bob.settle(&fetcher).await?;
    check_history(cluster.recorder())?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_nodes_of_a_lost_region_are_drained_at_once_but_not_below_the_replicas() -> Result<()> {
    // All first voters are in the region that will be lost.
    let mut cluster = in_regions(["a", "a", "a", "b", "c"]).start().await?;
    let bob = Bob::publish(&cluster, "bob", 1, 20).await?;
    at_rest(&cluster, "voters in all regions", |_| true).await?;
    let lost = [1, 2, 3].map(NodeId);
    for node in lost {
        cluster.kill(node)?;
    }

    program::fails(&arguments(&cluster, "drain 1 2 3"), "--force").await?;
    program::fails(&arguments(&cluster, "drain 1 9 --force"), "has no node 9").await?;
    at_rest(&cluster, "the loss to be noticed", |status| {
        status.members.iter().all(|member| member.alive != lost.contains(&member.id))
    })
    .await?;
    program::fails(&arguments(&cluster, "drain 1"), "other live nodes is 2").await?;
    let members = cluster.status(ASKED).await?.members;
    ensure!(members.iter().all(|member| member.state == api::MemberState::Active), "{members:?}");

    program::succeeds(&arguments(&cluster, "drain 1 2 3 --force")).await?;
    let status = cluster.status(ASKED).await?;
    ensure!(status.members.len() == 2, "{:?}", status.members);
    for node in lost {
        cluster.retire(node)?;
    }
    bob.settle(&bob.fetcher(&cluster.endpoints())?).await?;
    check_history(cluster.recorder())?;
    cluster.finish().await
}
