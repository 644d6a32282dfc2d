//! A follower answers a write as soon as it and the leader have it on disk, and not before.

use oncekey_raft::{
    Corruption,
    environment::{Blocking, Resource},
};
use parking_lot::Mutex;
use tokio::time::{sleep, sleep_until};

use super::*;
use crate::distance::{Continents, round_trip};

const LEADER: NodeId = NodeId(1);
const NEAR: NodeId = NodeId(2);
const FAR: NodeId = NodeId(3);
/// What the timers on the way may add.
const SLACK: Duration = Duration::from_millis(8);

/// Until when each node's work on a resource waits.
type Delays = Arc<Mutex<Vec<(NodeId, Resource, Instant)>>>;

/// Three continents with Bob's keys, and with disks that a test can slow down.
async fn start() -> (Cluster, Delays) {
    let mut cluster = Cluster::planned(3, 100_000);
    let delays = Delays::default();
    for mut config in Arc::<Continents>::default().configs(&cluster) {
        let node = config.node;
        let delays = Arc::clone(&delays);
        config.environment.blocking = Blocking::Inline(Arc::new(move |resource| {
            let delays = delays.lock();
            match delays.iter().find(|(slow, of, _)| (*slow, *of) == (node, resource)) {
                Some((.., end)) => sleep_until(*end).boxed(),
                None => ready(()).boxed(),
            }
        }));
        cluster.start_with(config).await;
    }

    cluster.form(None).await;
    submit(&cluster.nodes[&LEADER], register()).await;
    led_by(&cluster, LEADER).await;
    sleep(Duration::from_secs(3)).await;
    (cluster, delays)
}

/// Returns the key that a fetch at `node` gets, and how long that takes.
async fn timed_fetch(cluster: &Cluster, node: NodeId, request: u32) -> (u32, Duration) {
    let began = Instant::now();
    let key = issued(&submit(&cluster.nodes[&node], fetch_command(request)).await);
    (key, began.elapsed())
}

async fn count(node: &Node) -> u32 {
    let read = node.query(&summary(bob(), DeviceId(1)), Instant::now() + DEADLINE).await.unwrap();
    let QueryResult::Summary(Some(summary)) = read.answer else { panic!("{read:?}") };
    summary.pools[0].count
}

#[tokio::test(start_paused = true)]
async fn all_voters_fetch_and_read_in_one_round_trip_while_the_others_write() {
    const ROUNDS: u32 = 10;
    let (cluster, _) = start().await;
    let client = async |(node, client): (NodeId, u32)| {
        let trip = round_trip(LEADER, if node == LEADER { NEAR } else { node });
        sleep(Duration::from_millis(7) * client).await;
        let mut keys = Vec::new();
        for round in 0..ROUNDS {
            let (key, took) = timed_fetch(&cluster, node, client * ROUNDS + round).await;
            assert!(took < trip + SLACK, "a fetch at node {node} took {took:?}");
            keys.push(key);

            let began = Instant::now();
            assert!(count(&cluster.nodes[&node]).await <= KEYS - key);
            assert!(began.elapsed() < trip + SLACK, "{:?}", began.elapsed());
        }
        keys
    };

    let clients = [LEADER, NEAR, FAR].into_iter().cycle().zip(0..9);
    let keys = BTreeSet::from_iter(join_all(clients.map(client)).await.concat());
    assert_eq!(keys, (1..=9 * ROUNDS).collect());
}

#[tokio::test(start_paused = true)]
async fn a_follower_waits_for_both_syncs_which_overlap() {
    const SYNC: Duration = Duration::from_millis(60);
    let trip = round_trip(LEADER, FAR);
    let (cluster, delays) = start().await;
    for (request, slow) in (0..).zip([&[LEADER][..], &[FAR], &[LEADER, FAR]]) {
        let arrival = |node| Instant::now() + if node == LEADER { trip / 2 } else { trip };
        let synced = |&node| (node, Resource::Log, arrival(node) + SYNC);
        *delays.lock() = slow.iter().map(synced).collect();
        let (_, took) = timed_fetch(&cluster, FAR, request).await;
        assert!((trip + SYNC..trip + SYNC + SLACK).contains(&took), "{slow:?}: {took:?}");
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_disks_hang_passes_on_the_reply_of_the_leader() {
    for resource in [Resource::Log, Resource::State] {
        let (cluster, delays) = start().await;
        delays.lock().push((FAR, resource, Instant::now() + Duration::from_secs(2)));
        let (key, took) = timed_fetch(&cluster, FAR, 0).await;
        let both_trips = round_trip(LEADER, FAR) + round_trip(LEADER, NEAR);
        assert!(key == 1 && (both_trips..both_trips + SLACK).contains(&took), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_disk_hangs_reads_the_nearest_other_replica() {
    for resource in [Resource::Log, Resource::State] {
        let (cluster, delays) = start().await;
        delays.lock().push((FAR, resource, Instant::now() + Duration::from_secs(60)));
        submit(&cluster.nodes[&LEADER], fetch_command(0)).await;
        sleep(Duration::from_secs(5)).await;

        let query = summary(bob(), DeviceId(1));
        let deadline = Instant::now() + round_trip(LEADER, FAR) + SLACK;
        let read = cluster.nodes[&FAR].query_any_replica(&query, deadline).await.unwrap().unwrap();
        let QueryResult::Summary(Some(summary)) = read.answer else { panic!("{read:?}") };
        assert_eq!(summary.pools[0].count, KEYS - 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_state_is_disputed_passes_on_the_reply_of_the_leader() {
    let (cluster, delays) = start().await;
    delays.lock().push((NEAR, Resource::State, Instant::now() + Duration::from_secs(60)));
    submit(&cluster.nodes[&LEADER], fetch_command(0)).await;
    sleep(Duration::from_secs(1)).await;
    cluster.nodes[&FAR].corrupt(ShardId::FIRST, Corruption::Divergence).await;
    sleep(Duration::from_secs(3)).await;

    let began = Instant::now();
    let reply = try_submit(&cluster.nodes[&FAR], fetch_command(1)).await;
    assert!(began.elapsed() > round_trip(LEADER, FAR) + SLACK, "{reply:?}");
}

#[tokio::test(start_paused = true)]
async fn nodes_in_one_data_centre_announce_nothing() {
    let mut cluster = Cluster::planned(3, 100_000);
    let network = Arc::new(TestNetwork::in_memory(1 << 16));
    for mut config in Arc::<Continents>::default().configs(&cluster) {
        config.environment.network = network.clone();
        cluster.start_with(config).await;
    }
    cluster.form(None).await;
    submit(&cluster.nodes[&LEADER], register()).await;
    sleep(Duration::from_secs(3)).await;

    for (request, node) in (0..).zip(cluster.nodes.values()) {
        submit(node, fetch_command(request)).await;
    }

    for node in cluster.nodes.values() {
        let (_, announced) = node.peer_requests().find(|(name, _)| *name == "Announce").unwrap();
        assert_eq!(announced.total(), 0);
    }
}
