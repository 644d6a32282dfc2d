//! Nodes that join, leave and replace each other.

use std::collections::BTreeSet;

use futures_util::FutureExt as _;
use oncekey_raft::{
    ClusterRefusal, NodeStatus, NotAMember,
    environment::{Network, Tcp},
};
use tokio::time::timeout;

use super::*;

/// Starts a node that asks to join, and waits until the members know that it does.
pub(crate) async fn join(cluster: &mut Cluster, node: NodeId) {
    join_over(cluster, node, Arc::new(Tcp)).await;
}

pub(crate) async fn join_over(cluster: &mut Cluster, node: NodeId, network: Arc<dyn Network>) {
    let (member, port) = hold_port();
    cluster.members.insert(node, member);
    cluster.ports.push(port);
    let join = vec![cluster.members[&NodeId(1)].peer.clone()];
    let mut config = NodeConfig { join, ..cluster.config(node) };
    config.environment.network = network;
    cluster.start_with(config).await;
    cluster
        .wait("the node has asked to join", |seen| {
            let status = seen.status();
            status.members.contains_key(&node)
                || status.not_a_member == Some(NotAMember::Joining(node))
        })
        .await;
}

fn holders(status: &NodeStatus) -> Vec<BTreeSet<u64>> {
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    status.placement.iter().map(|placed| ids(&placed.replicas)).collect()
}

fn is_settled(status: &NodeStatus) -> bool {
    status.placement.iter().all(|placed| placed.target.is_none())
}

fn deadline() -> Instant {
    Instant::now() + DEADLINE
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_is_notified_when_records_change() {
    let mut cluster = Cluster::planned(4, 1000);
    for id in (1..=4).map(NodeId) {
        cluster.start_node(id).await;
    }
    cluster.form(Some(3)).await;
    cluster.wait("all are members", |node| node.status().members.len() == 4).await;
    submit(&cluster.nodes[&NodeId(2)], register()).await;
    let query = summary(bob(), DeviceId(1));
    let replicas = holders(&cluster.nodes[&NodeId(2)].status()).remove(0);
    let holds = |node: &&Node| replicas.contains(&node.status().node.0);
    let without = cluster.nodes.values().find(|node| !holds(node)).unwrap();
    // The write has waited only for a quorum, so the nearest replica may not have heard from the
    // leader yet.
    let knows_its_age = |_: &Node| {
        let read = without.query_any_replica(&query, deadline());
        let read = block_in_place(|| Handle::current().block_on(read)).unwrap();
        read.is_some_and(|read| read.as_of.is_some())
    };
    cluster.wait("another node's replica knows its age", knows_its_age).await;

    let known = without.query(&query, deadline()).await.unwrap().answer;
    // No change is missed, neither before the call nor during it.
    submit(&cluster.nodes[&NodeId(1)], fetch_command(1)).await;
    timeout(DEADLINE, without.remote_change(&query, &known)).await.unwrap();
    let known = without.query(&query, deadline()).await.unwrap().answer;
    let mut change = Box::pin(without.remote_change(&query, &known));
    assert!((&mut change).now_or_never().is_none());
    submit(&cluster.nodes[&NodeId(1)], fetch_command(2)).await;
    timeout(DEADLINE, change).await.unwrap();
    // With a replica there is a watch instead.
    let with = cluster.nodes.values().find(holds).unwrap();
    assert!(with.remote_change(&query, &known).now_or_never().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_ends_and_does_not_start_again() {
    let mut cluster = Cluster::of(4, 1000).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    let drained = cluster.nodes.remove(&NodeId(4)).unwrap();
    change_membership(
        &cluster.nodes[&NodeId(2)],
        MembershipChange::Drain { nodes: [NodeId(4)].into(), is_forced: true },
    )
    .await
    .unwrap();
    cluster
        .wait("the node is removed and not pinged any more", |node| {
            let status = node.status();
            let is_gone = !status.members.contains_key(&NodeId(4));
            is_gone && node.member(NodeId(4)).is_none() && is_settled(&status)
        })
        .await;
    let remaining = cluster.nodes[&NodeId(1)].status();
    assert!(holders(&remaining).iter().all(|nodes| *nodes == BTreeSet::from([1, 2, 3])));
    let again = change_membership(
        &cluster.nodes[&NodeId(3)],
        MembershipChange::Activate { nodes: [NodeId(4)].into() },
    )
    .await;
    assert!(matches!(again, Err(ChangeError::Refused(ClusterRefusal::Removed(_)))), "{again:?}");

    let fault = timeout(DEADLINE, drained.faulted()).await.unwrap();
    assert!(fault.to_string().contains("was removed from the cluster"), "{fault}");
    drained.shutdown().await;
    drop(drained);
    let why = cluster.try_start(cluster.config(NodeId(4))).await.err().unwrap().to_string();
    assert!(why.contains("was removed from the cluster"), "{why}");
    assert_eq!(issued(&submit(&cluster.nodes[&NodeId(3)], fetch_command(1)).await), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_is_enough_to_tell_a_node_that_it_was_removed() {
    let mut cluster = Cluster::start(1000).await;
    let removed = NodeId(3);
    cluster.stop(removed).await;
    let drain = MembershipChange::Drain { nodes: [removed].into(), is_forced: true };
    change_membership(&cluster.nodes[&NodeId(1)], drain).await.unwrap();
    cluster.wait("it is removed", |node| node.member(removed).is_none()).await;
    cluster.stop(NodeId(2)).await;

    cluster.start_node(removed).await;
    let fault = timeout(DEADLINE, cluster.nodes[&removed].faulted()).await.unwrap();
    assert!(fault.to_string().contains("was removed from the cluster"), "{fault}");
    assert!(!fault.is_transient);
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_a_node_while_another_is_down_blocks_nothing() {
    let mut cluster = Cluster::start(1000).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    cluster.stop(NodeId(1)).await;
    let drain = MembershipChange::Drain { nodes: [NodeId(3)].into(), is_forced: true };
    change_membership(&cluster.nodes[&NodeId(2)], drain).await.unwrap();
    cluster.wait("the shards are to move", |node| !is_settled(&node.status())).await;
    // Alone, node 2 is no majority of nodes 1 and 2.
    let begun = Instant::now();
    for request in 0.. {
        submit(&cluster.nodes[&NodeId(2)], fetch_command(request)).await;
        if begun.elapsed() > Duration::from_secs(3) {
            break;
        }
    }
    cluster.start_node(NodeId(1)).await;
    let drained = cluster.nodes.remove(&NodeId(3)).unwrap();
    cluster.wait("node 3 is removed", |node| !node.status().members.contains_key(&NodeId(3))).await;
    drained.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_last_founder_finds_the_members_after_it_has_lost_its_state() {
    let mut cluster = Cluster::start(5).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;

    let [old, new] = [[1, 2], [4, 5]].map(|ids| ids.map(NodeId));
    for node in new {
        join(&mut cluster, node).await;
        let activate = MembershipChange::Activate { nodes: [node].into() };
        change_membership(&cluster.nodes[&old[0]], activate).await.unwrap();
    }
    // The new nodes know only the address of node 1, until they have the list of members.
    cluster.wait("all know five members", |node| node.status().members.len() == 5).await;

    let drain = MembershipChange::Drain { nodes: old.into(), is_forced: true };
    change_membership(&cluster.nodes[&old[0]], drain).await.unwrap();
    let drained = old.map(|node| cluster.nodes.remove(&node).unwrap());
    for (id, node) in old.into_iter().zip(drained) {
        cluster.wait("it is removed", |other| other.member(id).is_none()).await;
        timeout(DEADLINE, node.faulted()).await.unwrap();
        node.shutdown().await;
    }

    let founder = NodeId(3);
    cluster.stop(founder).await;
    let folder = cluster.folder(founder);
    std::fs::rename(folder.join("state"), folder.with_extension("lost")).unwrap();
    let join = new.map(|node| cluster.members[&node].peer.clone()).into();
    cluster.start_with(NodeConfig { join, ..cluster.config(founder) }).await;
    let reaches_all = |node: &Node| {
        let members = node.status().members;
        members.len() == 3 && members.values().all(|member| member.is_alive)
    };
    cluster.wait("all know each other", reaches_all).await;
    assert_eq!(issued(&submit(&cluster.nodes[&founder], fetch_command(1)).await), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_two_versions_work_together() {
    let mut cluster = Cluster::start(1000).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    let now = Protocols::default();
    for (number, id) in (1..).zip(1..=3) {
        cluster.stop(NodeId(id)).await;
        let newer = Protocols { newest: now.newest + 1, oldest: now.newest };
        let config = NodeConfig { protocols: newer, ..cluster.config(NodeId(id)) };
        cluster.start_with(config).await;
        // It may count as repeated, because it was sent again when a leader stopped.
        let id = issued(&submit(&cluster.nodes[&NodeId(id)], fetch_command(number)).await);
        assert_eq!(id, number);
    }
    // A node that is two versions newer is refused, and the others keep working.
    cluster.stop(NodeId(3)).await;
    let newest = Protocols { newest: now.newest + 3, oldest: now.newest + 2 };
    let config = NodeConfig { protocols: newest, ..cluster.config(NodeId(3)) };
    cluster.start_with(config).await;
    let lonely = cluster.nodes.remove(&NodeId(3)).unwrap();
    let soon = Instant::now() + Duration::from_secs(1);
    let refused = lonely.fetch(fetch(9), soon).await;
    assert!(matches!(refused, Err(SubmitError::NoQuorum { .. })), "{refused:?}");
    assert_eq!(issued(&submit(&cluster.nodes[&NodeId(1)], fetch_command(4)).await), 4);
    lonely.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_node_leads_nothing_while_another_can() {
    let mut cluster = Cluster::start(1000).await;
    let pause = async |cluster: &Cluster, node, is_paused| {
        let change = MembershipChange::Pause { node, is_paused };
        change_membership(&cluster.nodes[&NodeId(3)], change).await.unwrap();
    };
    let leaders = |node: &Node| {
        let leaders = node.status().shards.into_iter().map(|shard| shard.leader);
        leaders.collect::<Option<BTreeSet<_>>>()
    };
    let is_led_by_others =
        |node: &Node| leaders(node).is_some_and(|leaders| !leaders.contains(&NodeId(1)));
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    led_by(&cluster, NodeId(1)).await;
    pause(&cluster, NodeId(1), true).await;
    cluster.wait("the others lead", is_led_by_others).await;
    for id in (1..=3).map(NodeId) {
        cluster.stop(id).await;
        cluster.start_node(id).await;
        cluster.formed().await;
    }
    cluster.wait("the others still lead", is_led_by_others).await;
    cluster.stop(NodeId(2)).await;
    let by_the_last = Some(BTreeSet::from([NodeId(3)]));
    cluster.wait("the last one leads", |node| leaders(node) == by_the_last).await;
    // Shards are served although no other node may lead.
    pause(&cluster, NodeId(3), true).await;
    assert_eq!(issued(&submit(&cluster.nodes[&NodeId(1)], fetch_command(1)).await), 1);
    pause(&cluster, NodeId(1), false).await;
    let by_the_first = Some(BTreeSet::from([NodeId(1)]));
    cluster.wait("the one that is not paused leads", |node| leaders(node) == by_the_first).await;
}
