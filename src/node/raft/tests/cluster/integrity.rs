//! Replicas that are wrong although their engine reports no error.

use std::sync::atomic::Ordering;

use oncekey_raft::{BackupError, Corruption, GroupAlarm, ScrubResult};
use oncekey_types::UserHash;

use super::{links::Links, *};

const WRONG: NodeId = NodeId(1);
const RIGHT: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);

/// A cluster with one shard, in which all replicas have Bob, and [`WRONG`] leads.
async fn start(log_entries_max: u64) -> Cluster {
    let mut cluster = Cluster::planned(3, log_entries_max);
    for node in [WRONG, RIGHT, THIRD] {
        cluster.start_node(node).await;
    }
    cluster.form(None).await;
    submit(&cluster.nodes[&WRONG], register()).await;
    led_by(&cluster, WRONG).await;
    converge(&cluster).await;
    cluster
}

async fn corrupt(cluster: &Cluster, corruption: Corruption) {
    cluster.nodes[&WRONG].corrupt(ShardId::FIRST, corruption).await;
}

async fn converge(cluster: &Cluster) {
    let digests = |node: &Node| block_in_place(|| node.digests().unwrap());
    let is_equal = |node: &Node| digests(node) == digests(&cluster.nodes[&RIGHT]);
    cluster.wait("all replicas have the same records", is_equal).await;
    cluster.wait("all serve", |node| node.status().group_alarms.is_empty()).await;
}

fn is_repaired(node: &Node) -> bool {
    !node.report().repairs.is_empty()
}

/// Waits until [`WRONG`] and no other node has repaired its replica.
async fn expect_repair(cluster: &Cluster) {
    let is_as_expected = |node: &Node| is_repaired(node) == (node.status().node == WRONG);
    cluster.wait("the wrong replica is repaired", is_as_expected).await;
    converge(cluster).await;
}

fn disagrees(node: &Node) -> bool {
    node.status().group_alarms.iter().any(|report| report.alarm == GroupAlarm::ReplicasDisagree)
}

async fn expect_dispute(cluster: &Cluster) {
    cluster.wait("all report the dispute", disagrees).await;
}

/// The result of the check `id` for the replica on `node`.
async fn scrub(cluster: &Cluster, node: NodeId, id: u64) -> ScrubResult {
    let check = || block_in_place(|| Handle::current().block_on(cluster.nodes[&node].check(id)));
    let progress = || check().remove(&node).unwrap().unwrap();
    cluster.wait("the check ends", |_| !progress().is_running).await;
    progress().replicas[&Some(ShardId::FIRST)].clone()
}

/// Stops a voter of the first shard, and waits until a fourth node has replaced it. Returns the
/// former voter, and one that has stayed.
pub(super) async fn with_moved_replica() -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::planned(4, 20);
    for node in (1..=4).map(NodeId) {
        let mut config = cluster.config(node);
        config.timing.repair_after_ms = 2000;
        cluster.start_with(config).await;
    }
    cluster.form(Some(3)).await;
    submit(&cluster.nodes[&NodeId(1)], register()).await;
    let voters = |node: &Node| node.status().placement[0].replicas.clone();
    let [former, voter, _] = voters(&cluster.nodes[&NodeId(1)])[..] else { panic!("not three") };
    submit(&cluster.nodes[&former], fetch_command(0)).await;
    cluster.stop(former).await;
    cluster.wait("the replica has moved", |node| !voters(node).contains(&former)).await;
    (cluster, former, voter)
}

pub(super) fn has_replica(node: &Node) -> bool {
    node.local_replicas().any(|replica| replica.shard == ShardId::FIRST)
}

pub(super) async fn wait_until_discarded(cluster: &Cluster, former: NodeId) {
    cluster.wait("the replica is discarded", |_| !has_replica(&cluster.nodes[&former])).await;
}

/// The number of records in a backup that `node` takes of the shard with the lowest hashes.
async fn back_up(node: &Node) -> Result<usize, BackupError> {
    let mut backup = node.backup(UserHash(u32::MAX / 2), Instant::now() + DEADLINE).await?;
    let mut records = 0;
    while let Some((chunk, rest)) = backup.next_chunk().await? {
        records += oncekey_state_machine::snapshot::records_of(&chunk).unwrap().len();
        backup = rest;
    }
    Ok(records)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_diverges_is_outvoted_and_repaired_under_traffic() {
    let cluster = start(20).await;
    corrupt(&cluster, Corruption::Divergence).await;
    // Retries are entries, too, so the traffic lasts for as long as the repair takes.
    let deadline = Instant::now() + DEADLINE;
    for request in (0..KEYS).cycle().take_while(|_| !is_repaired(&cluster.nodes[&WRONG])) {
        assert_eq!(
            issued(&submit(&cluster.nodes[&RIGHT], fetch_command(request)).await),
            request + 1
        );
        assert!(Instant::now() < deadline, "the replica is not repaired");
    }
    expect_repair(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_that_differ_hand_out_nothing_and_keep_their_states_until_a_third_decides() {
    let mut cluster = start(1000).await;
    cluster.stop(THIRD).await;
    submit(&cluster.nodes[&WRONG], fetch_command(0)).await;
    corrupt(&cluster, Corruption::Divergence).await;
    expect_dispute(&cluster).await;
    // A restart makes a node forget the dispute, but not serve.
    for node in [WRONG, RIGHT] {
        cluster.stop(node).await;
    }
    for node in [WRONG, RIGHT] {
        cluster.start_node(node).await;
    }
    for node in cluster.nodes.values() {
        let refused = try_submit(node, fetch_command(1)).await;
        assert!(matches!(refused, Err(SubmitError::NoQuorum(_))), "{refused:?}");
    }
    expect_dispute(&cluster).await;
    assert!(!cluster.nodes.values().any(is_repaired));

    cluster.start_node(THIRD).await;
    expect_repair(&cluster).await;
    assert_eq!(issued(&submit(&cluster.nodes[&WRONG], fetch_command(1)).await), 2);
}

/// A node without a replica knows of no dispute, so only the leader can refuse its requests.
#[tokio::test(flavor = "multi_thread")]
async fn a_disputed_leader_refuses_forwarded_fetches() {
    let mut cluster = start(1000).await;
    let outsider = NodeId(4);
    membership::join(&mut cluster, outsider).await;
    let activate = MembershipChange::Activate { nodes: [outsider].into() };
    change_membership(&cluster.nodes[&RIGHT], activate).await.unwrap();
    let knows_leader =
        |node: &Node| node.status().placement.iter().any(|shard| shard.leader.is_some());
    cluster.wait("all know the leader", knows_leader).await;
    cluster.wait("all are members", |node| node.status().not_a_member.is_none()).await;
    assert_eq!(issued(&submit(&cluster.nodes[&outsider], fetch_command(0)).await), 1);
    cluster.stop(THIRD).await;
    let outsider = cluster.nodes.remove(&outsider).unwrap();
    corrupt(&cluster, Corruption::Divergence).await;
    expect_dispute(&cluster).await;
    let refused = outsider.fetch(fetch(1), Instant::now() + Duration::from_secs(2)).await;
    assert!(matches!(refused, Err(SubmitError::NoQuorum(_))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_diverged_replica_and_its_copy_do_not_outvote_the_third() {
    let mut cluster = start(1000).await;
    cluster.stop(RIGHT).await;
    cluster.nodes[&THIRD].corrupt(ShardId::FIRST, Corruption::Silent).await;
    corrupt(&cluster, Corruption::Divergence).await;
    let is_as_expected = |node: &Node| is_repaired(node) == (node.status().node == THIRD);
    cluster.wait("the damaged replica has copied the diverged one", is_as_expected).await;
    assert_eq!(issued(&submit(&cluster.nodes[&WRONG], fetch_command(0)).await), 1);
    assert!(cluster.nodes[&THIRD].is_corrupt().await);
    // A restart does not make the copy a source of its own.
    cluster.stop(THIRD).await;
    cluster.start_node(THIRD).await;

    cluster.start_node(RIGHT).await;
    expect_dispute(&cluster).await;
    assert!(!cluster.nodes[&RIGHT].is_corrupt().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_ends_a_dispute_by_removing_one_state() {
    let mut cluster = start(1000).await;
    cluster.stop(THIRD).await;
    corrupt(&cluster, Corruption::Divergence).await;
    expect_dispute(&cluster).await;
    cluster.stop(WRONG).await;
    std::fs::remove_dir_all(cluster.released_folder(WRONG).await.join("state")).unwrap();
    cluster.start_node(WRONG).await;
    converge(&cluster).await;
    assert_eq!(issued(&submit(&cluster.nodes[&WRONG], fetch_command(0)).await), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrub_finds_a_record_that_no_request_reads() {
    let cluster = start(1000).await;
    corrupt(&cluster, Corruption::Silent).await;
    let check = || block_in_place(|| Handle::current().block_on(cluster.nodes[&RIGHT].check(1)));
    cluster
        .wait("the check ends", |_| check().values().flatten().all(|node| !node.is_running))
        .await;
    let result = |node| check()[&node].clone().unwrap().replicas[&Some(ShardId::FIRST)].clone();
    assert!(matches!(result(WRONG), ScrubResult::Damaged(_)));
    assert_eq!(result(RIGHT), ScrubResult::Intact);
    expect_repair(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_record_does_not_travel_in_a_snapshot() {
    let mut cluster = start(20).await;
    cluster.stop(THIRD).await;
    purge_logs(&cluster, WRONG, &bob()).await;
    led_by(&cluster, WRONG).await;
    corrupt(&cluster, Corruption::Silent).await;
    cluster.start_node(THIRD).await;
    expect_repair(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_record_does_not_travel_in_a_split() {
    for corruption in [Corruption::Silent, Corruption::Divergence] {
        let cluster = start(1000).await;
        let records = back_up(&cluster.nodes[&RIGHT]).await.unwrap();
        corrupt(&cluster, corruption).await;
        cluster.split(2).await;
        expect_repair(&cluster).await;
        assert_eq!(back_up(&cluster.nodes[&RIGHT]).await.unwrap(), records);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_does_not_make_a_damaged_replica_serve_again() {
    let mut cluster = start(1000).await;
    cluster.stop(RIGHT).await;
    cluster.stop(THIRD).await;
    corrupt(&cluster, Corruption::Silent).await;
    cluster.nodes[&WRONG].check(1).await;
    let is_damaged = |node: &Node| {
        node.status().group_alarms.iter().any(|report| report.alarm.name() == "replica_damaged")
    };
    cluster.wait("the scrub finds the damage", is_damaged).await;
    cluster.stop(WRONG).await;
    cluster.start_node(WRONG).await;
    assert_eq!(read_replica(&cluster.nodes[&WRONG], &summary(bob(), DeviceId(1))), None);
    cluster.start_node(RIGHT).await;
    expect_repair(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_record_does_not_travel_in_a_backup() {
    for corruption in [Corruption::Silent, Corruption::Divergence] {
        let cluster = start(1000).await;
        let records = back_up(&cluster.nodes[&WRONG]).await.unwrap();
        corrupt(&cluster, corruption).await;
        // The node may pass on the backup of another one.
        assert_eq!(back_up(&cluster.nodes[&WRONG]).await.unwrap_or(records), records);
        expect_repair(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dispute_ends_for_a_node_whose_replica_has_moved_away() {
    let (mut cluster, former, damaged) = with_moved_replica().await;
    // The logs are purged, so the former voter's state is too old to be compared or to repair
    // another.
    purge_logs(&cluster, damaged, &bob()).await;

    let intact = Vec::from_iter(cluster.nodes.keys().copied().filter(|node| *node != damaged));
    for node in &intact {
        cluster.stop(*node).await;
    }
    // With the default timing, it does not move the replica back while the others are down.
    cluster.stop(damaged).await;
    cluster.start_node(damaged).await;
    cluster.nodes[&damaged].corrupt(ShardId::FIRST, Corruption::Silent).await;
    cluster.nodes[&damaged].check(1).await;
    cluster.start_node(former).await;
    // A comparison that finds a damaged voter and no intact one begins a dispute.
    let deadline = Instant::now() + DEADLINE;
    for id in 2.. {
        let result = scrub(&cluster, former, id).await;
        if matches!(&result, ScrubResult::Inconclusive(why) if why.contains("is damaged")) {
            break;
        }
        assert!(Instant::now() < deadline, "there is no dispute: {result:?}");
    }

    for node in intact {
        cluster.start_node(node).await;
    }
    wait_until_discarded(&cluster, former).await;
    cluster.wait("all serve", |node| node.status().group_alarms.is_empty()).await;
    assert_eq!(issued(&submit(&cluster.nodes[&former], fetch_command(1)).await), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dispute_ends_for_a_voter_that_still_waits_for_a_snapshot() {
    let mut cluster = start(20).await;
    cluster.stop(THIRD).await;
    purge_logs(&cluster, WRONG, &bob()).await;
    cluster.stop(RIGHT).await;
    corrupt(&cluster, Corruption::Silent).await;
    cluster.nodes[&WRONG].check(1).await;
    let is_damaged = |node: &Node| {
        let alarms = node.status().group_alarms;
        alarms.iter().any(|report| matches!(report.alarm, GroupAlarm::ReplicaDamaged(_)))
    };
    cluster.wait("it finds the damage", is_damaged).await;

    // Heartbeats and fetches get through, and the snapshot does not.
    let links = Links::of(&cluster, THIRD);
    for node in [WRONG, RIGHT] {
        links.to(&cluster.members[&node]).payload_max_bytes.store(1000, Ordering::Relaxed);
    }
    let mut config = cluster.config(THIRD);
    config.environment.network = Arc::new(links).network();
    cluster.start_with(config).await;
    cluster.wait("it reports a dispute", |_| disagrees(&cluster.nodes[&THIRD])).await;

    cluster.start_node(RIGHT).await;
    let late = &cluster.nodes[&THIRD];
    cluster.wait("the majority is intact", |_| is_repaired(&cluster.nodes[&WRONG])).await;
    cluster.wait("the dispute is over", |node| !disagrees(node)).await;
    assert_eq!(issued(&submit(late, fetch_command(1)).await), 2);
    let purged = shard(&cluster.nodes[&RIGHT], ShardId::FIRST).purged;
    assert!(shard(late, ShardId::FIRST).applied < purged, "the snapshot has arrived");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_turns_to_another_node_when_its_source_is_lost() {
    let mut cluster = start(1000).await;
    cluster.stop(WRONG).await;
    let links = Arc::new(Links::of(&cluster, WRONG));
    let mut config = cluster.config(WRONG);
    config.environment.network = links.network();
    cluster.start_with(config).await;
    led_by(&cluster, THIRD).await;
    converge(&cluster).await;
    let follows = |node: &Node| shard(node, ShardId::FIRST).leader == Some(THIRD);
    cluster.wait("all follow the leader", follows).await;
    cluster.wait("all reach the leader", |node| node.status().members[&THIRD].is_alive).await;

    // The repair asks the leader first, and the first piece of the snapshot blocks that connection.
    let limits = [RIGHT, THIRD].map(|node| &links.to(&cluster.members[&node]).payload_max_bytes);
    limits.iter().for_each(|limit| limit.store(1000, Ordering::Relaxed));
    corrupt(&cluster, Corruption::Silent).await;
    cluster.nodes[&WRONG].check(1).await;
    let was_stuck = &links.to(&cluster.members[&THIRD]).was_stuck;
    cluster.wait("the transfer has begun", |_| was_stuck.load(Ordering::Relaxed)).await;
    cluster.stop(THIRD).await;
    limits.iter().for_each(|limit| limit.store(usize::MAX, Ordering::Relaxed));

    // The transfer itself would wait 30 seconds for the source to come back.
    let repair = tokio::time::timeout(Duration::from_secs(20), expect_repair(&cluster));
    repair.await.expect("the repair waits for the lost node");
    assert_eq!(issued(&submit(&cluster.nodes[&WRONG], fetch_command(0)).await), 1);
}
