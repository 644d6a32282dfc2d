//! A follower reads while its leader is replaced, in virtual time.

use futures_util::future::try_join;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{
    distance::Continents,
    reads::{APPEND, forward, request_kind},
    *,
};

const OLD_LEADER: NodeId = NodeId(1);
const READER: NodeId = NodeId(2);
const MAJORITY: [NodeId; 3] = [NodeId(3), NodeId(4), NodeId(5)];

/// Whether a request of some kind from one node to another is lost.
type Loss = fn(NodeId, NodeId, u8) -> bool;

async fn five_voters(loss: &Arc<Mutex<Loss>>) -> Cluster {
    let mut cluster = Cluster::planned(5, 100_000);
    let network = TestNetwork::in_memory(1 << 16);
    for mut config in Arc::<Continents>::default().configs(&cluster) {
        let (from, members, loss) = (config.node, cluster.members.clone(), Arc::clone(loss));
        config.environment.network = network.with_relay(move |address, link| {
            let (&to, _) = members.iter().find(|(_, member)| member.peer == address).unwrap();
            let loss = Arc::clone(&loss);
            let passes = move |frame: &[u8]| !loss.lock()(from, to, request_kind(frame).unwrap());
            tokio::spawn(try_join(forward(link.outbound, passes), link.inbound.carry_all()));
            Ok(())
        });
        cluster.start_with(config).await;
    }
    cluster.form(Some(5)).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_follower_does_not_commit_a_read_index_that_a_later_leader_has_replaced() {
    let loss = Arc::new(Mutex::new((|_, _, _| false) as Loss));
    let cluster = five_voters(&loss).await;
    let [old_leader, reader] = [OLD_LEADER, READER].map(|node| &cluster.nodes[&node]);
    submit(old_leader, register()).await;
    let id = led_by(&cluster, MAJORITY[0]).await;
    sleep(Duration::from_secs(3)).await;
    let committed = shard(reader, id).applied;

    // Only the reader gets the first entry of the next leader, but all get its heartbeats.
    *loss.lock() = |from, to, kind| from == OLD_LEADER && to != READER && kind == APPEND;
    let elect = old_leader.transfer_leader(id, OLD_LEADER, Instant::now() + DEADLINE);
    let _ = timeout(Duration::from_millis(100), elect).await;
    assert!(shard(reader, id).last_log > committed && shard(old_leader, id).applied == committed);

    // The majority replaces that entry, also at the old leader, but cannot reach the reader.
    let replace = async {
        sleep(Duration::from_millis(50)).await;
        *loss.lock() = |from, to, kind| {
            let is_crossing = MAJORITY.contains(&from) != MAJORITY.contains(&to);
            is_crossing && (to, kind) != (OLD_LEADER, APPEND)
        };
    };
    let query = summary(bob(), DeviceId(1));
    let read = reader.query(&query, Instant::now() + Duration::from_secs(5));
    let _ = tokio::join!(read, replace);
    assert!(shard(old_leader, id).applied > committed);
    assert_eq!(shard(reader, id).applied, committed);
}
