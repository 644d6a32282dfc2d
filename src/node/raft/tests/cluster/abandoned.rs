//! Commands whose callers have given up, in virtual time.

use std::sync::atomic::{AtomicBool, Ordering};

use oncekey_raft::environment::{Blocking, Resource};
use tokio::time::{interval, sleep};

use super::*;
use crate::distance::Continents;

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);

#[tokio::test(start_paused = true)]
async fn a_command_is_not_proposed_after_its_deadline() {
    let is_slow = Arc::new(AtomicBool::new(false));
    let mut cluster = Cluster::planned(3, 100_000);
    for mut config in Arc::<Continents>::default().configs(&cluster) {
        let is_slow = Arc::clone(&is_slow);
        config.environment.blocking = Blocking::Inline(Arc::new(move |resource| match resource {
            Resource::Log if is_slow.load(Ordering::Relaxed) => {
                sleep(Duration::from_millis(500)).boxed()
            }
            _ => ready(()).boxed(),
        }));
        cluster.start_with(config).await;
    }
    cluster.form(None).await;
    submit(&cluster.nodes[&LEADER], register()).await;
    led_by(&cluster, LEADER).await;
    let nodes = [LEADER, FOLLOWER].map(|node| &cluster.nodes[&node]);

    // Either command, if it were applied, would keep the last fetch from getting the first key.
    let give_up_at = |deadline| {
        join_all(nodes.map(|node| async move {
            let user = bob();
            let write = node.write(&user, removal(DeviceId(1)), deadline);
            let results = tokio::join!(node.fetch(fetch(1), deadline), write);
            assert!(matches!(results, (Err(_), Err(_))), "{results:?}");
        }))
    };
    give_up_at(Instant::now()).await;

    // Fill the leader's window of entries in flight, so that further commands wait in its queue.
    is_slow.store(true, Ordering::Relaxed);
    let mut others = Vec::new();
    let mut pace = interval(Duration::from_millis(2));
    for _ in 0..32 {
        pace.tick().await;
        let leader = nodes[0].clone();
        others.push(tokio::spawn(async move { submit(&leader, removal(DeviceId(2))).await }));
    }
    give_up_at(Instant::now() + Duration::from_millis(100)).await;
    is_slow.store(false, Ordering::Relaxed);
    for other in others {
        other.await.unwrap();
    }

    assert_eq!(issued(&submit(nodes[1], fetch_command(2)).await), 1);
}
