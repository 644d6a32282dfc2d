//! Shards split while they serve.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
};

use futures_util::future::join_all;
use oncekey_raft::{BackupError, ChangeError, ClusterRefusal, MembershipChange, Node};
use oncekey_state_machine::{
    BackupTotals,
    command::{Command, Fetch, PublishKeys},
    query::QueryResult,
    snapshot::records_of,
};
use oncekey_types::{DeviceId, NodeId, ShardId, ShardMap, UserHash, UserId};
use tokio::{
    task::block_in_place,
    time::{Instant, timeout},
};

use super::{
    Cluster, DEADLINE, KEYS, SHARDS, change_membership, distance::Continents, fetch, issued,
    links::linked, membership::join, submit, summary,
};

const USERS: u32 = 120;

fn user(number: u32) -> UserId {
    UserId::new(format!("user-{}", number % USERS)).unwrap()
}

async fn register_all(node: &Node) {
    let register = |number| PublishKeys::sample(user(number), DeviceId(1), 1..=KEYS);
    join_all((0..USERS).map(|number| submit(node, register(number).into()))).await;
}

/// The id of the key that `request` gets. Requests go to the users in turn.
async fn take(node: &Node, request: u32) -> u32 {
    issued(&submit(node, Command::Fetch(Fetch { user: user(request), ..fetch(request) })).await)
}

async fn request_shards(node: &Node, shards: u16) -> Result<(), ChangeError> {
    change_membership(node, MembershipChange::Split { shards: Some(shards) }).await
}

fn is_postponed(node: &Node, reason: &str) -> bool {
    node.split_status()
        .and_then(|status| status.postponed)
        .is_some_and(|postponed| postponed.contains(reason))
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_counts_and_retries_follow_their_users_to_new_shards() {
    let mut cluster = Cluster::start(1000).await;
    let nodes: Vec<_> = cluster.nodes.values().cloned().collect();
    register_all(&nodes[0]).await;
    let is_split = AtomicBool::new(false);
    let load = async {
        let mut keys = Vec::new();
        while !is_split.load(Ordering::Relaxed) && keys.len() < (USERS * (KEYS - 1)) as usize {
            let first = u32::try_from(keys.len()).unwrap();
            let round =
                (first..first + USERS).map(|number| take(&nodes[number as usize % 3], number));
            keys.extend(join_all(round).await);
        }
        keys
    };
    let split = async {
        cluster.split(5).await;
        is_split.store(true, Ordering::Relaxed);
    };
    let (keys, ()) = tokio::join!(load, split);
    let rounds = u32::try_from(keys.len()).unwrap() / USERS;
    assert!(
        keys.iter().copied().eq((0..rounds * USERS).map(|number| number / USERS + 1)),
        "{keys:?}"
    );

    // A restart shows that the groups of the new shards find their logs and states again.
    drop(nodes);
    cluster.stop(NodeId(3)).await;
    cluster.start_node(NodeId(3)).await;
    let node = &cluster.nodes[&NodeId(3)];
    let map = ShardMap::new(5).unwrap();
    for round in [0, rounds / 2, rounds - 1, rounds] {
        let keys = join_all((0..USERS).map(|number| take(node, round * USERS + number))).await;
        assert_eq!(keys, [round + 1; USERS as usize], "round {round} of {rounds}");
    }
    for user in (0..USERS).map(user) {
        let query = summary(user.clone(), DeviceId(1));
        let read = node.query(&query, Instant::now() + DEADLINE).await.unwrap();
        let QueryResult::Summary(Some(status)) = read.answer else { panic!("{read:?}") };
        assert_eq!((status.pools[0].count, read.shard), (KEYS - rounds - 1, map.shard_of(&user)));
    }
}

/// Walks the hashes as a backup does, and counts the users.
async fn users_in_backup(node: &Node) -> u64 {
    let mut last = Some(u32::MAX);
    let mut totals = BackupTotals::default();
    while let Some(hash) = last {
        let mut backup = match node.backup(UserHash(hash), Instant::now() + DEADLINE).await {
            Err(BackupError::Moved | BackupError::Peer(..)) => continue,
            backup => backup.unwrap(),
        };
        last = u32::try_from(backup.start()).unwrap().checked_sub(1);
        while let Some((chunk, rest)) = backup.next_chunk().await.unwrap() {
            records_of(&chunk).unwrap().iter().for_each(|(key, value)| totals.count(key, value));
            backup = rest;
        }
    }
    totals.users
}

/// It runs in virtual time, because on a busy machine no backup might begin between two rounds of a
/// split.
#[tokio::test(start_paused = true)]
async fn every_backup_during_splits_has_every_user_once() {
    let (cluster, _continents) = Continents::start().await;
    let node = &cluster.nodes[&NodeId(1)];
    register_all(node).await;
    let backups = async {
        // The new users are missing if a backup reads records that their shard has handed over.
        for users in (USERS..).step_by(8) {
            assert_eq!(users_in_backup(node).await, u64::from(users));
            let names =
                (users..users + 8).map(|number| UserId::new(format!("new-{number}")).unwrap());
            let registers = names.map(|name| PublishKeys::sample(name, DeviceId(1), []));
            join_all(registers.map(|register| submit(node, register.into()))).await;
        }
    };
    tokio::select! {
        () = cluster.split(3) => {}
        () = backups => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_target_of_a_running_split_keeps_its_term_across_a_restart() {
    let nodes = [1, 2, 3].map(NodeId);
    let (mut cluster, links) = linked(&[]).await;
    register_all(&cluster.nodes[&nodes[0]]).await;
    let digests = |node: &Node| block_in_place(|| node.digests().unwrap());
    let has_users = |node: &Node| digests(node) == digests(&cluster.nodes[&nodes[0]]);
    cluster.wait("all have the users", has_users).await;
    // Votes get through and users do not, so the split cannot finish.
    for (from, links) in &links {
        for to in nodes.iter().filter(|to| *to != from) {
            links.to(&cluster.members[to]).payload_max_bytes.store(8000, Ordering::Relaxed);
        }
    }
    request_shards(&cluster.nodes[&nodes[0]], SHARDS + 1).await.unwrap();
    let target = |node: &Node| node.status().shards.into_iter().nth(SHARDS.into());
    let has_applied =
        |id: &NodeId| target(&cluster.nodes[id]).is_some_and(|target| target.applied.0 > 0);
    cluster.wait("the target has had a leader", |_| nodes.iter().any(has_applied)).await;
    let voter = nodes.into_iter().find(has_applied).unwrap();
    for node in nodes {
        cluster.stop(node).await;
    }

    // Alone, it can learn the term only from its disk.
    cluster.start_node(voter).await;
    cluster.wait("it has a term", |node| target(node).is_some_and(|target| target.term > 0)).await;
    cluster.wait("the split still runs", |node| node.split_status().is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_outlasts_the_move_of_its_user() {
    let cluster = Cluster::start(1000).await;
    let node = &cluster.nodes[&NodeId(1)];
    register_all(node).await;
    let moves = |number: &u32| ShardMap::new(3).unwrap().shard_of(&user(*number)) == ShardId(2);
    let number = (0..USERS).find(moves).unwrap();
    let mut watch = node.watch(&user(number));
    cluster.split(3).await;
    timeout(DEADLINE, watch.changed()).await.expect("the move wakes it");
    take(node, number).await;
    timeout(DEADLINE, watch.changed()).await.expect("a fetch in the new shard wakes it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_waits_for_a_lost_node_and_says_so() {
    let mut cluster = Cluster::start(1000).await;
    cluster.stop(NodeId(3)).await;
    cluster.wait("it is missed", |node| !node.status().members[&NodeId(3)].is_alive).await;
    let node = cluster.nodes[&NodeId(1)].clone();
    let refused = request_shards(&node, 1).await;
    assert!(matches!(refused, Err(ChangeError::Refused(ClusterRefusal::FewerShards { .. }))));
    request_shards(&node, SHARDS + 1).await.unwrap();
    cluster.wait("it is postponed", |node| is_postponed(node, "node 3 does not answer")).await;
    assert_eq!(node.shards().count(), usize::from(SHARDS));
    cluster.start_node(NodeId(3)).await;
    cluster
        .wait("it has split", |node| node.shards().count() == 3 && node.split_status().is_none())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_splits_by_itself_to_use_a_new_node() {
    let mut cluster = Cluster::planned(3, 1000);
    cluster.split_after_ms = 1000;
    for node in 1..=3 {
        cluster.start_node(NodeId(node)).await;
    }
    cluster.form(None).await;
    register_all(&cluster.nodes[&NodeId(1)]).await;
    assert_eq!(cluster.nodes[&NodeId(1)].split_status(), None, "three nodes need one shard");

    let node = NodeId(4);
    join(&mut cluster, node).await;
    change_membership(
        &cluster.nodes[&NodeId(1)],
        MembershipChange::Activate { nodes: [node].into() },
    )
    .await
    .unwrap();
    cluster
        .wait("each node has three of four shards", |node| {
            let status = node.status();
            node.split_status().is_none() && status.placement.len() == 4 && status.shards.len() == 3
        })
        .await;
    let keys = join_all((0..USERS).map(|request| take(&cluster.nodes[&node], request))).await;
    assert_eq!(BTreeSet::from_iter(keys), BTreeSet::from([1]));
}
