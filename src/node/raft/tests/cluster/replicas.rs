//! Replicas that catch up over a slow link, move away, and come back.

use oncekey_types::{LogIndex, limits};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::watch;

use super::*;
use crate::{
    large::register_large,
    membership::{join, join_over},
};

const LEADER: NodeId = NodeId(1);
const NEW: NodeId = NodeId(2);
const DEVICES: u32 = 5;
/// The size of the state, nearly all of which is keys and their signatures.
const STATE_BYTES: usize = (DEVICES * KEYS) as usize * 2 * limits::PUBLIC_KEY_MAX_BYTES;

/// The link on which a node gets its snapshots.
#[derive(Clone, Default)]
struct SlowLink(watch::Sender<Bulk>);

#[derive(Default)]
struct Bulk {
    /// Bytes of large replies that the node has received.
    received: usize,
    /// From so many on, large replies wait.
    allowed: usize,
    /// Changing it breaks the connections on which they wait.
    breaks: usize,
}

impl SlowLink {
    async fn pass(&self, length: usize) -> Verdict {
        let mut bulk = self.0.subscribe();
        let breaks = bulk.borrow().breaks;
        let may_go_on = |bulk: &Bulk| bulk.received < bulk.allowed || bulk.breaks != breaks;
        if bulk.wait_for(may_go_on).await.unwrap().breaks != breaks {
            return Verdict::Close;
        }
        self.0.send_modify(|bulk| bulk.received += length);
        Verdict::Deliver
    }

    /// Lets a transfer make just enough progress that it does not fail. It begins with small pieces
    /// on each new connection.
    async fn trickle(&self) {
        let mut ticks = tokio::time::interval(Duration::from_secs(5));
        loop {
            ticks.tick().await;
            self.break_and_allow(|received| received + 20_000);
        }
    }

    fn break_and_allow(&self, allowed: fn(usize) -> usize) {
        self.0.send_modify(|bulk| {
            bulk.breaks += 1;
            bulk.allowed = allowed(bulk.received);
        });
    }

    fn received(&self) -> usize {
        self.0.borrow().received
    }

    fn network(&self) -> Arc<dyn Network> {
        let link = self.clone();
        TestNetwork::over_tcp().with_relay(move |_, pipes| {
            let link = link.clone();
            tokio::spawn(pipes.outbound.carry_all());
            tokio::spawn(pipes.inbound.carry(1 << 14, async move |packet| {
                if packet.len() > 1 << 12 {
                    link.pass(packet.len()).await
                } else {
                    Verdict::Deliver
                }
            }));
            Ok(())
        })
    }
}

/// A node that joins, and whose snapshot stands still after three quarters. The leader is the only
/// voter, so no election can disturb a test.
struct Joining {
    cluster: Cluster,
    link: SlowLink,
    id: ShardId,
    /// The last entry before the node joined.
    before: LogIndex,
}

impl Joining {
    async fn start(wal_segment_bytes: u64) -> Self {
        let mut cluster = Cluster::planned(1, 20);
        cluster.start_with(NodeConfig { wal_segment_bytes, ..cluster.config(LEADER) }).await;
        cluster.formed().await;
        let leader = cluster.nodes[&LEADER].clone();
        let id = leader.shard_of(&bob());
        for device in 1..=DEVICES {
            submit(&leader, register_large(device, KEYS).into()).await;
        }
        write(&leader, 30).await;
        cluster.wait("the log is purged", |_| shard(&leader, id).purged > LogIndex(0)).await;
        let before = shard(&leader, id).applied;
        let link = SlowLink::default();
        let allowed = STATE_BYTES / 4 * 3;
        link.0.send_modify(|bulk| bulk.allowed = allowed);
        join_over(&mut cluster, NEW, link.network()).await;
        change_membership(&leader, MembershipChange::Activate { nodes: [NEW].into() })
            .await
            .unwrap();
        cluster.wait("the snapshot stands still", |_| link.received() >= allowed).await;
        Self { cluster, link, id, before }
    }

    fn leader(&self) -> &Node {
        &self.cluster.nodes[&LEADER]
    }

    fn purged(&self) -> LogIndex {
        shard(self.leader(), self.id).purged
    }

    /// Breaks the connection, lets the next one through, and waits until the new node votes.
    async fn finish(&self) {
        self.link.break_and_allow(|_| usize::MAX);
        wait_until_equal(&self.cluster, self.id, 2).await;
    }
}

/// Makes so many entries in the shard of Bob, which change nothing.
async fn write(node: &Node, entries: u32) {
    for _ in 0..entries {
        let unknown_device = Devices::Exactly(vec![DeviceId(DEVICES + 1).into()]);
        submit(node, Command::Fetch(Fetch { devices: unknown_device, ..fetch(u32::MAX) })).await;
    }
}

/// Waits until so many `replicas` of the shard `id` have the same state.
async fn wait_until_equal(cluster: &Cluster, id: ShardId, replicas: usize) {
    let hosts = |node: &&Node| node.status().shards.iter().any(|shard| shard.shard == id);
    let digest = |node: &Node| node.digests().unwrap().into_iter().find(|digest| digest.0 == id);
    let are_equal = |_: &Node| {
        let hosts: Vec<_> = cluster.nodes.values().filter(hosts).collect();
        hosts.len() == replicas && hosts.iter().all(|node| digest(node) == digest(hosts[0]))
    };
    cluster.wait("the replicas are equal", are_equal).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_snapshot_is_enough_although_the_log_moves_on_and_the_connection_breaks() {
    let joining = Joining::start(1 << 20).await;
    write(joining.leader(), 60).await;
    catch_up::expect_kept(&joining.cluster, LEADER, LogIndex(joining.before.0 + 5)).await;
    joining.finish().await;
    let received = joining.link.received();
    assert!(received < STATE_BYTES / 2 * 3, "{received} bytes for a state of {STATE_BYTES}");
    let is_purged = |_: &Node| joining.purged().0 >= joining.before.0 + 20;
    joining.cluster.wait("the log is no longer kept", is_purged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_is_kept_for_a_snapshot_until_it_is_larger_than_the_state() {
    // The log keeps each segment open, and the program raises this limit too.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let joining = Joining::start(4096).await;
    let write_segments = async |segments: usize| {
        // Each of these entries fills a segment.
        for _ in 0..segments {
            submit(joining.leader(), register_large(DEVICES + 1, 0).into()).await;
        }
    };
    let fill = async {
        write_segments(140).await;
        catch_up::expect_kept(&joining.cluster, LEADER, LogIndex(joining.before.0 + 5)).await;

        write_segments(2 * STATE_BYTES / 4096).await;
        let is_given_up = |_: &Node| joining.purged().0 > joining.before.0 + 5;
        joining.cluster.wait("entries after the snapshot are purged", is_given_up).await;
    };
    tokio::select! {
        () = fill => {}
        () = joining.link.trickle() => {}
    }
    joining.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_moves_away_is_discarded_and_can_come_back() {
    let mut cluster = Cluster::start(1000).await;
    let new = NodeId(4);
    let first = cluster.nodes[&NodeId(1)].clone();
    let id = first.shard_of(&bob());
    submit(&first, register()).await;
    submit(&first, register_large(2, 20).into()).await;
    assert_eq!(issued(&submit(&first, fetch_command(1)).await), 1);
    wait_until_equal(&cluster, id, 3).await;
    join(&mut cluster, new).await;
    change_membership(&first, MembershipChange::Activate { nodes: [new].into() }).await.unwrap();
    let replicas = |node: &Node| node.status().placement[usize::from(id.0)].replicas.clone();
    let deadline = Instant::now() + DEADLINE;
    // The old replica is left with entries of which it never learns that they are committed.
    while !replicas(&first).contains(&new) {
        assert!(Instant::now() < deadline, "the shard has not moved: {:#?}", first.status());
        write(&first, 1).await;
    }
    let old = (1..=3).map(NodeId).find(|node| !replicas(&first).contains(node)).unwrap();
    drop(first);
    let is_discarded =
        |cluster: &Cluster| cluster.nodes[&old].local_replicas().all(|replica| replica.shard != id);
    cluster.wait("the replica is discarded", |_| is_discarded(&cluster)).await;
    cluster.stop(old).await;
    let mut config = cluster.config(old);
    let link = SlowLink::default();
    link.break_and_allow(|_| usize::MAX);
    config.environment.network = link.network();
    cluster.start_with(config).await;
    assert!(is_discarded(&cluster), "it stays so after a restart");
    assert_eq!(issued(&submit(&cluster.nodes[&old], fetch_command(2)).await), 2);

    // The leader still has all entries that the old node lacks, so Raft itself would send no
    // snapshot.
    let drained = cluster.nodes.remove(&new).unwrap();
    let other = cluster.nodes.iter().find(|(node, _)| **node != old).unwrap().1;
    let before = link.received();
    link.0.send_modify(|bulk| bulk.allowed = before + 1);
    change_membership(other, MembershipChange::Drain { nodes: [new].into(), is_forced: true })
        .await
        .unwrap();
    cluster.wait("it fetches the records", |_| link.received() > before).await;
    // It must not apply these entries to its empty state.
    write(other, 20).await;
    link.0.send_modify(|bulk| bulk.allowed = usize::MAX);
    cluster.wait("the shard is back", |node| replicas(node).contains(&old)).await;
    drained.shutdown().await;
    wait_until_equal(&cluster, id, 3).await;
    led_by(&cluster, old).await;
    for key in [1, 2, 3] {
        assert_eq!(issued(&submit(&cluster.nodes[&old], fetch_command(key)).await), key);
    }
}
