//! Voting regions, and learners in the others.

use super::*;

/// Of the nodes from 1 on.
const REGIONS: [&str; 5] = ["eu", "west", "asia", "central", "east"];

async fn start_in(cluster: &mut Cluster, node: NodeId, region: &str) {
    let location = Location { region: region.to_owned(), zone: String::new() };
    cluster.start_with(NodeConfig { location, ..cluster.config(node) }).await;
}

pub(crate) async fn vote_in(node: &Node, regions: &[&str]) -> Result<(), ChangeError> {
    let regions = regions.iter().copied().map(str::to_owned).collect();
    change_membership(node, MembershipChange::SetVotingRegions { regions }).await
}

/// Waits until every shard has these `voters` and `learners`, and each of them serves its replica.
pub(crate) async fn placed(cluster: &Cluster, voters: [u64; 3], learners: &[u64]) {
    let voters = voters.map(NodeId);
    let learners = Vec::from_iter(learners.iter().copied().map(NodeId));
    let is_placed = |node: &Node| {
        let status = node.status();
        let is_as_wanted =
            |shard: &ShardStatus| shard.voters == voters && shard.learners == learners;
        let has_replica = voters.contains(&status.node) || learners.contains(&status.node);
        !node.is_rebalancing()
            && status
                .placement
                .iter()
                .all(|placed| placed.replicas == voters && placed.learners == learners)
            && status.shards.len() == if has_replica { usize::from(SHARDS) } else { 0 }
            && status.shards.iter().all(is_as_wanted)
    };
    cluster
        .wait(&format!("the voters are {voters:?} and the learners {learners:?}"), is_placed)
        .await;
}

async fn all_led_by(cluster: &Cluster, leader: u64) {
    let leads = |node: &Node| {
        node.status().placement.iter().all(|placed| placed.leader == Some(NodeId(leader)))
    };
    cluster.wait(&format!("node {leader} leads all shards"), leads).await;
}

async fn in_five_regions() -> Cluster {
    let mut cluster = Cluster::planned(5, 1000);
    for (node, region) in (1..).map(NodeId).zip(REGIONS) {
        start_in(&mut cluster, node, region).await;
    }
    cluster.form(Some(3)).await;
    let has_regions = |node: &Node| {
        node.status().members.values().filter(|member| member.location.is_some()).count() == 5
    };
    cluster.wait("all have announced their regions", has_regions).await;
    cluster.split(SHARDS).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_return_to_the_first_region_and_a_learner_serves_alone() {
    let mut cluster = in_five_regions().await;
    let learner = NodeId(3);
    let first = NodeId(5);
    vote_in(&cluster.nodes[&learner], &["east", "central", "west"]).await.unwrap();
    placed(&cluster, [2, 4, 5], &[1, 3]).await;
    all_led_by(&cluster, 5).await;
    assert_eq!(issued(&submit(&cluster.nodes[&learner], fetch_command(1)).await), 1);
    let refused = cluster.nodes[&learner]
        .transfer_leader(ShardId(0), learner, Instant::now() + DEADLINE)
        .await;
    assert!(matches!(refused, Err(ChangeError::NotAVoter(_))), "{refused:?}");

    // Two of five nodes are left, and both vote.
    for node in [1, 3, 5].map(NodeId) {
        cluster.stop(node).await;
    }
    all_led_by(&cluster, 4).await;
    assert_eq!(issued(&submit(&cluster.nodes[&NodeId(2)], fetch_command(2)).await), 2);
    start_in(&mut cluster, first, "east").await;
    start_in(&mut cluster, learner, "asia").await;
    all_led_by(&cluster, 5).await;

    // Now three of five are up, but only one votes.
    start_in(&mut cluster, NodeId(1), "eu").await;
    for node in [2, 4].map(NodeId) {
        cluster.stop(node).await;
    }
    let query = summary(bob(), DeviceId(1));
    let soon = || Instant::now() + Duration::from_secs(1);
    let (read, fetched) = tokio::join!(
        cluster.nodes[&first].query(&query, soon()),
        cluster.nodes[&learner].fetch(fetch(3), soon())
    );
    assert!(read.is_err() && fetched.is_err(), "learners are no quorum: {read:?} {fetched:?}");
    cluster.stop(first).await;
    let read = cluster.nodes[&learner].query_local(&query).await.unwrap().unwrap();
    assert!(matches!(read.answer, QueryResult::Summary(Some(_))), "{read:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_learner_blocks_nothing_and_a_new_region_of_a_node_costs_no_vote() {
    let mut cluster = in_five_regions().await;
    cluster.stop(NodeId(5)).await;
    vote_in(&cluster.nodes[&NodeId(1)], &["eu", "west", "asia"]).await.unwrap();
    placed(&cluster, [1, 2, 3], &[4, 5]).await;
    start_in(&mut cluster, NodeId(5), "east").await;
    let query = summary(bob(), DeviceId(1));
    let knows_bob = |node: &Node| {
        let read = read_replica(node, &query).map(|read| read.answer);
        assert_ne!(
            read,
            Some(QueryResult::Summary(None)),
            "a replica serves before it is complete"
        );
        read.is_some()
    };
    cluster.wait("the learner has caught up", knows_bob).await;

    cluster.stop(NodeId(3)).await;
    start_in(&mut cluster, NodeId(3), "east").await;
    // Any node outside the voting regions may have the third vote now.
    let is_whole = |node: &Node| {
        let status = node.status();
        status.members[&NodeId(3)].location == status.members[&NodeId(5)].location
            && !node.is_rebalancing()
            && status
                .placement
                .iter()
                .all(|placed| placed.replicas.len() == 3 && placed.learners.len() == 1)
    };
    cluster.wait("each shard has three voters and one learner", is_whole).await;
    assert_eq!(issued(&submit(&cluster.nodes[&NodeId(5)], fetch_command(1)).await), 1);
    let refused = vote_in(&cluster.nodes[&NodeId(4)], &["eu", "west", "asia"]).await;
    assert!(matches!(refused, Err(ChangeError::Refused(_))), "{refused:?}");
}
