//! The log is kept for absent members, and stays bounded.

use std::{ffi::OsString, sync::atomic::Ordering};

use oncekey_raft::{
    Corruption, GroupAlarm,
    environment::{Blocking, Disks, Resource},
};
use oncekey_storage::SimDisks;
use oncekey_types::LogIndex;
use tokio::{
    sync::watch,
    time::{advance, sleep, timeout},
};

use super::{distance::Continents, large::register_large, links::Links, *};

const LEADER: NodeId = NodeId(1);
const LATE: NodeId = NodeId(3);

/// Checks for some rounds of purging that `node` keeps the entries of Bob's shard after `last`.
pub(crate) async fn expect_kept(cluster: &Cluster, node: NodeId, last: LogIndex) {
    let node = &cluster.nodes[&node];
    let id = node.shard_of(&bob());
    let purged = cluster.wait("it purges", |_| shard(node, id).purged > last);
    assert!(timeout(Duration::from_secs(2), purged).await.is_err(), "the entries are purged");
}

/// Starts a node in a region of its own. It soon has every reason to purge, except the limit.
async fn start_purging(cluster: &mut Cluster, node: NodeId) {
    let mut config = cluster.config(node);
    config.location.region = format!("r{node}");
    config.wal_segment_bytes = 2048;
    config.policy.retry_window_ms = 1000;
    cluster.start_with(config).await;
}

/// Each snapshot that a node installs has a new folder.
fn state_folders(cluster: &Cluster, node: NodeId) -> BTreeSet<OsString> {
    let folders = std::fs::read_dir(cluster.folder(node).join("state/fjall/keyspaces")).unwrap();
    folders.map(|folder| folder.unwrap().file_name()).collect()
}

/// The last of so many `nodes` is away, while entries are added to a shard and to the membership.
async fn returns_without_a_snapshot(nodes: u64) {
    let mut cluster = Cluster::planned(nodes, 20);
    for node in (1..=nodes).map(NodeId) {
        start_purging(&mut cluster, node).await;
    }
    cluster.form(Some(3)).await;
    let regions = ["r1", "r2", "r3"].map(str::to_owned).into();
    let has_regions =
        |node: &Node| node.status().members.values().all(|member| member.location.is_some());
    cluster.wait("all have announced their regions", has_regions).await;
    change_membership(&cluster.nodes[&LEADER], MembershipChange::SetVotingRegions { regions })
        .await
        .unwrap();
    submit(&cluster.nodes[&LEADER], register()).await;
    let is_placed = |node: &Node| {
        !node.is_rebalancing() && node.status().shards.iter().any(ShardStatus::is_ready)
    };
    cluster.wait("each node has a replica", is_placed).await;

    let late = NodeId(nodes);
    let follower = NodeId(2);
    cluster.stop(late).await;
    let folders = state_folders(&cluster, late);
    let missed = shard(&cluster.nodes[&LEADER], ShardId::FIRST).last_log;
    for request in 0..60 {
        submit(&cluster.nodes[&LEADER], fetch_command(request)).await;
    }
    expect_kept(&cluster, LEADER, missed).await;

    // A follower that has forgotten all about the others becomes the leader.
    cluster.stop(follower).await;
    start_purging(&mut cluster, follower).await;
    expect_kept(&cluster, follower, missed).await;
    let goal = shard(&cluster.nodes[&LEADER], ShardId::FIRST).applied;
    cluster.stop(LEADER).await;
    start_purging(&mut cluster, late).await;
    start_purging(&mut cluster, LEADER).await;

    let is_purged = |node: &Node| node.status().shards.iter().any(|shard| shard.purged >= goal);
    cluster.wait("all have caught up, and keep the log no longer", is_purged).await;
    assert!(state_folders(&cluster, late).is_subset(&folders), "it has installed a snapshot");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_or_learner_catches_up_from_the_log_although_the_others_restart() {
    tokio::join!(returns_without_a_snapshot(3), returns_without_a_snapshot(4));
}

#[tokio::test(start_paused = true)]
async fn the_log_is_kept_for_an_absent_member_for_a_day_and_purged_within_two() {
    const HOUR: Duration = Duration::from_secs(3600);
    let (mut cluster, _continents) = Continents::start().await;
    let id = led_by(&cluster, LEADER).await;
    cluster.stop(LATE).await;
    submit(&cluster.nodes[&LEADER], register()).await;
    let missed = shard(&cluster.nodes[&LEADER], id).applied;

    // After each jump, the nodes need some seconds to reconnect and to purge.
    let purged_after = async |time| {
        advance(time).await;
        sleep(Duration::from_secs(5)).await;
        cluster.nodes.values().filter(|node| shard(node, id).purged >= missed).count()
    };
    assert_eq!(purged_after(HOUR).await, 0);
    assert_eq!(purged_after(22 * HOUR).await, 0);
    purged_after(HOUR).await;
    assert_eq!(purged_after(24 * HOUR).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_without_a_quorum_keeps_no_segments_of_another() {
    let mut cluster = Cluster::planned(5, 1000);
    for node in (1..=5).map(NodeId) {
        cluster.start_with(NodeConfig { wal_segment_bytes: 4096, ..cluster.config(node) }).await;
    }
    cluster.form(Some(3)).await;
    cluster.split(2).await;
    let is_even = |node: &Node| !node.is_rebalancing() && !node.status().shards.is_empty();
    cluster.wait("each node has a replica", is_even).await;
    let placement = cluster.nodes[&LEADER].status().placement;
    let has_both = |node: &NodeId| placement.iter().all(|placed| placed.replicas.contains(node));
    let survivor = cluster.nodes.keys().copied().find(has_both).unwrap();
    let node = cluster.nodes[&survivor].clone();
    let mut users = (0..).map(|number| UserId::new(format!("user {number}")).unwrap());
    let user = users.find(|user| node.shard_of(user) != node.shard_of(&bob())).unwrap();
    let lost = node.shard_of(&user);

    // The survivor can purge neither what the others lack, nor what is not committed.
    for voter in &placement[usize::from(lost.0)].replicas {
        if *voter != survivor {
            submit(&node, Command::Fetch(Fetch { user: user.clone(), ..fetch(0) })).await;
            cluster.stop(*voter).await;
        }
    }
    node.fetch(Fetch { user, ..fetch(1) }, Instant::now() + Duration::from_millis(200))
        .await
        .unwrap_err();
    for _ in 0..40 {
        submit(&node, register_large(1, 0).into()).await;
    }

    cluster.wait("the logs are short", |node| node.status().wal.segments <= 5).await;
    assert!(shard(&node, lost).purged < shard(&node, lost).last_log);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_cannot_be_repaired_keeps_its_log_only_up_to_the_limit() {
    let mut cluster = Cluster::start(20).await;
    submit(&cluster.nodes[&LEADER], register()).await;
    cluster.stop(LATE).await;
    // Entries get through, and a snapshot does not.
    let links = Links::of(&cluster, LATE);
    for node in cluster.nodes.keys() {
        links.to(&cluster.members[node]).payload_max_bytes.store(1000, Ordering::Relaxed);
    }
    let mut config = cluster.config(LATE);
    config.environment.network = Arc::new(links).network();
    cluster.start_with(config).await;

    let late = &cluster.nodes[&LATE];
    late.corrupt(late.shard_of(&bob()), Corruption::Silent).await;
    late.check(1).await;
    let is_damaged = |_: &Node| {
        let alarms = late.status().group_alarms;
        alarms.iter().any(|report| matches!(report.alarm, GroupAlarm::ReplicaDamaged(_)))
    };
    cluster.wait("it finds the damage", is_damaged).await;

    purge_logs(&cluster, LEADER, &bob()).await;
    cluster
        .wait("the log is at its limit", |_| (100..150).contains(&late.status().wal.segments))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_gets_entries_only_as_fast_as_it_applies_them() {
    let mut cluster = Cluster::planned(3, 1000);
    cluster.start_node(LEADER).await;
    cluster.start_node(NodeId(2)).await;
    let (hang, hangs) = watch::channel(false);
    let mut config = cluster.config(LATE);
    config.environment.disks = Disks::Simulated(SimDisks::new());
    config.environment.blocking = Blocking::Inline(Arc::new(move |resource| {
        let mut hangs = hangs.clone();
        async move { drop(hangs.wait_for(|hangs| !hangs || resource != Resource::State).await) }
            .boxed()
    }));
    cluster.start_with(config).await;
    cluster.form(None).await;
    let id = led_by(&cluster, LEADER).await;

    // 16 MiB and the appends on their way are about 75 of these entries.
    hang.send_replace(true);
    let command = Command::from(register_large(1, KEYS));
    for _ in 0..120 {
        submit(&cluster.nodes[&LEADER], command.clone()).await;
    }
    let late = shard(&cluster.nodes[&LATE], id);
    assert!(late.last_log.0 - late.applied.0 < 90, "{late:?}");

    hang.send_replace(false);
    let goal = shard(&cluster.nodes[&LEADER], id).applied;
    cluster.wait("it has caught up", |node| shard(node, id).applied >= goal).await;
}
