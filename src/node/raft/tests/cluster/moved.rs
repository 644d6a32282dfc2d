//! Members that get other addresses.

use super::*;

/// Gives `node`, which does not run, another address.
fn relocate(cluster: &mut Cluster, node: NodeId) {
    let (member, port) = hold_port();
    cluster.members.insert(node, member);
    cluster.ports.push(port);
}

/// Waits until every node reaches every other one at its current address.
async fn all_connected(cluster: &Cluster) {
    cluster
        .wait("all members reach each other", |node| {
            let status = node.status();
            status.shards.iter().all(ShardStatus::is_ready)
                && cluster.members.iter().all(|(id, member)| {
                    let seen = &status.members[id];
                    seen.is_alive && seen.member == *member
                })
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_move_at_once_find_each_other_through_one_that_stays() {
    let mut cluster = Cluster::start(1000).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    for id in [2, 3].map(NodeId) {
        cluster.stop(id).await;
        relocate(&mut cluster, id);
    }
    for id in [2, 3].map(NodeId) {
        cluster.start_node(id).await;
    }
    all_connected(&cluster).await;
    cluster.stop(NodeId(1)).await;
    assert_eq!(issued(&submit(&cluster.nodes[&NodeId(2)], fetch_command(1)).await), 1);
    cluster.start_node(NodeId(1)).await;
    all_connected(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_the_addresses_of_each_other_are_not_confused() {
    let mut cluster = Cluster::start(1000).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    let ids = [1, 2, 3].map(NodeId);
    for id in ids {
        cluster.stop(id).await;
    }
    let second = cluster.members[&ids[1]].clone();
    let third = cluster.members[&ids[2]].clone();
    cluster.members.extend([(ids[1], third), (ids[2], second)]);
    for id in ids {
        cluster.start_node(id).await;
    }
    all_connected(&cluster).await;
    assert_eq!(issued(&submit(&cluster.nodes[&ids[2]], fetch_command(1)).await), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_have_all_moved_need_one_address() {
    let mut cluster = Cluster::start(1000).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    let ids = [1, 2, 3].map(NodeId);
    for id in ids {
        cluster.stop(id).await;
        relocate(&mut cluster, id);
    }
    for id in ids {
        let join = vec![cluster.members[&NodeId(2)].peer.clone()];
        cluster.start_with(NodeConfig { join, ..cluster.config(id) }).await;
    }
    all_connected(&cluster).await;
    assert_eq!(issued(&submit(&cluster.nodes[&ids[0]], fetch_command(1)).await), 1);
}
