//! A leader and one follower are cut off, and the others elect a new leader. The two still have the
//! same vote, which must not confirm a read.

use super::{
    links::{Links, start_linked},
    regions::{placed, vote_in},
    *,
};

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
/// These are patient, so they do not notice that they are cut off.
const MINORITY: [NodeId; 2] = [LEADER, FOLLOWER];

#[tokio::test(flavor = "multi_thread")]
async fn two_of_five_voters_confirm_no_read() {
    let mut cluster = Cluster::planned(5, 1000);
    let links = start_linked(&mut cluster, &MINORITY, |_| Location::default()).await;
    cluster.formed().await;

    the_minority_answers_no_read(&cluster, &links).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_and_a_learner_confirm_no_read() {
    let mut cluster = Cluster::planned(4, 1000);
    let own_region = |node| Location { region: format!("region-{node}"), zone: String::new() };
    let links = start_linked(&mut cluster, &MINORITY, own_region).await;
    cluster.form(Some(3)).await;
    let has_regions = |node: &Node| {
        node.status().members.values().filter(|member| member.location.is_some()).count() == 4
    };
    cluster.wait("all have announced their regions", has_regions).await;

    cluster.split(SHARDS).await;
    vote_in(&cluster.nodes[&LEADER], &["region-1", "region-3", "region-4"]).await.unwrap();
    placed(&cluster, [1, 3, 4], &[FOLLOWER.0]).await;

    the_minority_answers_no_read(&cluster, &links).await;
}

async fn the_minority_answers_no_read(cluster: &Cluster, links: &BTreeMap<NodeId, Arc<Links>>) {
    let follower = &cluster.nodes[&FOLLOWER];
    submit(follower, register()).await;
    let id = led_by(cluster, LEADER).await;

    // The follower gets the leader's vote with an entry of its term.
    submit(follower, fetch_command(1)).await;
    let committed = shard(&cluster.nodes[&LEADER], id).last_log;
    cluster.wait("all have the entry", |node| shard(node, id).applied >= committed).await;

    let majority = Vec::from_iter(links.keys().copied().filter(|node| !MINORITY.contains(node)));
    for node in MINORITY {
        for &other in &majority {
            for (from, to) in [(node, other), (other, node)] {
                links[&from].to(&cluster.members[&to]).outbound.send_replace(false);
            }
        }
    }

    let writer = &cluster.nodes[&majority[0]];
    let deadline = Instant::now() + DEADLINE;
    // On a busy machine, the election may take so long that it counts as an outage.
    while let Err(error) = try_submit(writer, fetch_command(2)).await {
        assert!(Instant::now() < deadline, "{error}");
    }

    let query = summary(bob(), DeviceId(1));
    let read = follower.query(&query, Instant::now() + Duration::from_secs(1)).await;
    assert!(read.is_err(), "the minority cannot know of the second fetch: {read:?}");
}
