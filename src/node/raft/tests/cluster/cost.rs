//! What a cluster spends on entries, on idling and on noticing a crash, counted in virtual time.

use oncekey_raft::environment::{Blocking, Resource};
use tokio::time::sleep;

use super::*;
use crate::distance::Continents;

#[tokio::test(start_paused = true)]
async fn fetches_that_arrive_during_a_commit_share_one_entry() {
    let mut cluster = Cluster::planned(1, 100_000);
    let mut config = Arc::<Continents>::default().configs(&cluster).remove(0);
    config.environment.blocking = Blocking::Inline(Arc::new(|resource| match resource {
        Resource::Log => sleep(Duration::from_millis(40)).boxed(),
        Resource::State | Resource::Processor => ready(()).boxed(),
    }));
    cluster.start_with(config).await;
    cluster.form(None).await;
    let node = &cluster.nodes[&NodeId(1)];
    submit(node, register()).await;

    let fetches = (0..10).map(|request| async move {
        sleep(Duration::from_millis(request.into())).await;
        node.fetch(fetch(request), Instant::now() + DEADLINE).await.unwrap().index
    });
    let entries = BTreeSet::from_iter(join_all(fetches).await);
    assert_eq!(entries.len(), 2, "one for the first fetch, and one for all others");
}

#[tokio::test(start_paused = true)]
async fn a_read_at_one_of_three_voters_takes_one_request_and_one_round_trip() {
    const READS: u32 = 20;
    let (cluster, continents) = Continents::start().await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    sleep(Duration::from_secs(10)).await;

    let query = summary(bob(), DeviceId(1));
    let read = async |node| cluster.nodes[&node].query(&query, Instant::now() + DEADLINE).await;
    let leader = read(NodeId(1)).await.unwrap().leader;
    for follower in cluster.nodes.keys().copied().filter(|node| *node != leader) {
        continents.requests.lock().clear();
        let began = Instant::now();
        for _ in 0..READS {
            read(follower).await.unwrap();
        }

        let took = began.elapsed();
        let round_trip = distance::round_trip(follower, leader);
        assert!(took / READS < round_trip + Duration::from_millis(5), "node {follower}: {took:?}");

        // The leader sends a heartbeat a second to both followers of both groups in any case.
        let requests = continents.requests.lock().clone();
        let count = |kind| requests.iter().filter(|sent| **sent == kind).count() as u64;
        assert_eq!(count(reads::GET_READ_INDEX), u64::from(READS));
        assert!(count(reads::HEARTBEAT) <= 4 * (took.as_secs() + 1), "{requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_learns_of_a_commit_from_the_reply_to_its_read() {
    const ROUNDS: u32 = 20;
    let (cluster, continents) = Continents::start().await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    sleep(Duration::from_secs(10)).await;

    let query = summary(bob(), DeviceId(1));
    let read = async |node| cluster.nodes[&node].query(&query, Instant::now() + DEADLINE).await;
    let leader = read(NodeId(1)).await.unwrap().leader;
    let follower = cluster.nodes.keys().copied().find(|node| *node != leader).unwrap();
    continents.requests.lock().clear();
    let began = Instant::now();
    for request in 0..ROUNDS {
        submit(&cluster.nodes[&leader], fetch_command(request)).await;
        let asked = Instant::now();
        read(follower).await.unwrap();
        let took = asked.elapsed();
        assert!(
            took < distance::round_trip(follower, leader) + Duration::from_millis(5),
            "{took:?}"
        );
    }

    let requests = continents.requests.lock().clone();
    let heartbeats = requests.iter().filter(|sent| **sent == reads::HEARTBEAT).count() as u64;
    assert!(heartbeats <= 4 * (began.elapsed().as_secs() + 1), "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn the_timers_of_an_idle_node_expire_together() {
    let mut cluster = Cluster::planned(1, 100_000);
    cluster.start_with(Arc::<Continents>::default().configs(&cluster).remove(0)).await;
    cluster.form(None).await;
    sleep(Duration::from_secs(5)).await;

    let wakeups = || Handle::current().metrics().worker_park_count(0);
    let before = wakeups();
    sleep(Duration::from_secs(10)).await;

    // The node's timers take 20 a second, the simulated log up to 20, and tokio's timer wheel 16.
    let per_second = (wakeups() - before) / 10;
    assert!((20..=60).contains(&per_second), "{per_second} wake-ups a second");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_ended_is_noticed_without_asking_a_relay() {
    let (mut cluster, _) = Continents::start().await;
    sleep(Duration::from_secs(3)).await;
    let is_alive = |node: &Node| node.others()[&NodeId(3)].alive;
    assert!(is_alive(&cluster.nodes[&NodeId(1)]));

    cluster.stop(NodeId(3)).await;
    let ended = Instant::now();
    cluster.wait("the others notice it", |node| !is_alive(node)).await;

    // The end of the connection takes 75 ms to reach the farthest node.
    assert!(ended.elapsed() <= Duration::from_millis(100), "{:?}", ended.elapsed());
}
