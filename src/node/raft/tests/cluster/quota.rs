//! Disks that fill up.

use oncekey_raft::{GroupAlarm, environment::Disks};
use oncekey_state_machine::command::{Erase, Token};
use oncekey_storage::SimDisks;

use super::{links::Links, *};

const FULL: NodeId = NodeId(3);
/// More than a follower lags that takes all entries.
const ENTRIES_BEHIND: u64 = 100;

/// Registers through each node until `expected` is the node whose disk is named as full.
async fn wait_for_refusal(cluster: &Cluster, expected: Option<NodeId>) {
    let deadline = Instant::now() + DEADLINE;
    let mut poll = tokio::time::interval(Duration::from_millis(10));
    for node in cluster.nodes.values() {
        loop {
            match try_submit(node, register()).await {
                Err(SubmitError::DiskFull(full)) if expected == Some(full) => break,
                Ok(_) if expected.is_none() => break,
                other => assert!(Instant::now() < deadline, "{other:?}"),
            }
            poll.tick().await;
        }
    }
}

/// Three nodes with Bob's keys, and the disk of [`FULL`].
async fn start() -> (Cluster, SimDisks) {
    let mut cluster = Cluster::planned(3, 1000);
    let disks = SimDisks::new();
    let mut config = cluster.config(FULL);
    config.environment.disks = Disks::Simulated(disks.clone());
    cluster.start_with(config).await;
    cluster.start_node(NodeId(1)).await;
    cluster.start_node(NodeId(2)).await;
    cluster.formed().await;
    submit(&cluster.nodes[&FULL], register()).await;
    (cluster, disks)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_on_a_full_disk_falls_behind_instead_of_stopping_uploads() {
    let (cluster, disks) = start().await;
    let id = led_by(&cluster, FULL).await;
    let [full, other] = [FULL, NodeId(1)].map(|node| &cluster.nodes[&node]);

    disks.set_size(0);
    let is_replaced = |_: &Node| shard(other, id).leader.is_some_and(|leader| leader != FULL);
    cluster.wait("another node leads", is_replaced).await;

    // The appends that were on their way when it first said that it is full still arrive.
    let deadline = Instant::now() + DEADLINE;
    while shard(other, id).applied.0 < shard(full, id).applied.0 + ENTRIES_BEHIND {
        assert!(Instant::now() < deadline, "the full disk still takes entries");
        wait_for_refusal(&cluster, None).await;
    }
    let uploaded = shard(other, id).applied;

    disks.set_size(1 << 30);
    cluster.wait("it has caught up", |node| shard(node, id).applied >= uploaded).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_new_keys_are_refused_and_only_while_the_quorum_needs_a_full_disk() {
    let (mut cluster, disks) = start().await;
    cluster.stop(NodeId(2)).await;

    disks.set_size(0);
    wait_for_refusal(&cluster, Some(FULL)).await;
    assert_eq!(issued(&submit(&cluster.nodes[&FULL], fetch_command(0)).await), 1);
    let erase = Erase {
        user: bob(),
        idempotency_key: IdempotencyKey::new("erase").unwrap(),
        by: Token::Operator,
    };
    let erased = submit(&cluster.nodes[&FULL], Command::Erase(erase)).await;
    assert!(!matches!(erased, Outcome::Refused(_)), "{erased:?}");

    disks.set_size(1 << 30);
    wait_for_refusal(&cluster, None).await;

    disks.set_size(0);
    wait_for_refusal(&cluster, Some(FULL)).await;
    cluster.start_node(NodeId(2)).await;
    wait_for_refusal(&cluster, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_missed_its_replacement_refuses_no_upload_that_the_shard_can_store() {
    let mut cluster = Cluster::planned(4, 1000);
    let mut machines = BTreeMap::new();
    for node in (1..=4).map(NodeId) {
        let (links, disks) = (Arc::new(Links::of(&cluster, node)), SimDisks::new());
        let mut config = cluster.config(node);
        config.timing.repair_after_ms = 1000;
        config.environment.network = Arc::clone(&links).network();
        config.environment.disks = Disks::Simulated(disks.clone());
        cluster.start_with(config).await;
        machines.insert(node, (links, disks));
    }
    cluster.form(Some(3)).await;
    let voters = |node: &Node| Vec::from_iter(node.status().placement[0].replicas.clone());
    cluster.wait("there are three voters", |node| voters(node).len() == 3).await;
    let [healthy, full, sick] = voters(&cluster.nodes[&NodeId(1)])[..] else { panic!("no voters") };

    // Nobody can dial it, so it gets no entries of the membership.
    for (_, (links, _)) in machines.iter().filter(|(node, _)| **node != sick) {
        let link = links.to(&cluster.members[&sick]);
        link.outbound.send_replace(false);
        link.inbound.send_replace(false);
    }
    let healthy = &cluster.nodes[&healthy];
    cluster.wait("it is replaced", |_| !voters(healthy).contains(&sick)).await;
    let knows_its_fault = |_: &Node| {
        let alarms = cluster.nodes[&sick].status().group_alarms;
        alarms.iter().any(|report| report.alarm == GroupAlarm::Unreachable)
    };
    cluster.wait("it knows that it cannot be reached", knows_its_fault).await;
    assert!(voters(&cluster.nodes[&sick]).contains(&sick));

    machines[&full].1.set_size(0);
    let applied = |node: &Node| shard(node, ShardId::FIRST).applied.0;
    let deadline = Instant::now() + DEADLINE;
    while applied(healthy) < applied(&cluster.nodes[&full]) + ENTRIES_BEHIND {
        assert!(Instant::now() < deadline, "the full disk still takes entries");
        let result = try_submit(&cluster.nodes[&sick], register()).await;
        assert!(!matches!(result, Err(SubmitError::DiskFull(_))), "{result:?}");
    }
}
