//! Transfers of leadership to nodes that cannot take over.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use oncekey_raft::environment::Blocking;

use super::{
    links::{Links, linked},
    *,
};

const LEADER: NodeId = NodeId(1);
const TARGET: NodeId = NodeId(3);

/// Transfers leadership to `TARGET`. Returns the error, if any.
async fn transfer(cluster: &Cluster, id: ShardId) -> Option<String> {
    let transferred =
        cluster.nodes[&LEADER].transfer_leader(id, TARGET, Instant::now() + DEADLINE).await;
    transferred.err().map(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_leads_when_the_target_of_a_transfer_does_not() {
    let mut cluster = Cluster::planned(3, 1000);
    let disk_takes_ms = Arc::new(AtomicU64::new(0));
    for id in cluster.members.keys().copied().collect::<Vec<_>>() {
        let mut config = cluster.config(id);
        if id == TARGET {
            let takes_ms = Arc::clone(&disk_takes_ms);
            config.environment.blocking = Blocking::Inline(Arc::new(move |_| {
                Box::pin(tokio::time::sleep(Duration::from_millis(
                    takes_ms.load(Ordering::Relaxed),
                )))
            }));
        }
        cluster.start_with(config).await;
    }
    cluster.formed().await;
    let leader = &cluster.nodes[&LEADER];
    submit(leader, register()).await;
    let id = led_by(&cluster, LEADER).await;

    // It responds, but under load it hardly ever has the whole log on its disk.
    disk_takes_ms.store(400, Ordering::Relaxed);
    let given = async {
        loop {
            match transfer(&cluster, id).await {
                Some(why) if why.contains("did not become the leader") => return,
                Some(_) => {}
                // It worked this time.
                None => drop(leader.transfer_leader(id, LEADER, Instant::now() + DEADLINE).await),
            }
        }
    };
    let load = async {
        for request in 0.. {
            submit(leader, fetch_command(request)).await;
        }
    };
    // Reads ask the voters whether they still follow. This must not keep them from electing another
    // leader.
    let reads = async {
        let query = summary(bob(), DeviceId(1));
        loop {
            let _ = leader.query(&query, Instant::now() + Duration::from_millis(50)).await;
        }
    };
    let elected = async {
        tokio::select! {
            () = given => {}
            () = load => {}
        }
        // There is a leader again.
        submit(leader, fetch_command(KEYS)).await;
    };
    tokio::select! {
        () = elected => {}
        () = reads => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_stays_when_the_target_of_a_transfer_does_not_respond() {
    let (cluster, links) = linked(&[]).await;
    let leader = &cluster.nodes[&LEADER];
    submit(leader, register()).await;
    let id = led_by(&cluster, LEADER).await;
    let term = shard(leader, id).term;
    // The third node would relay otherwise.
    for from in [LEADER, NodeId(2)] {
        links[&from].to(&cluster.members[&TARGET]).outbound.send_replace(false);
    }
    let why = transfer(&cluster, id).await;
    assert!(
        why.as_ref().is_some_and(|why| why.contains("cannot take over leadership yet")),
        "{why:?}"
    );
    assert_eq!(issued(&submit(leader, fetch_command(1)).await), 1);
    let to_non_member = leader.transfer_leader(id, NodeId(9), Instant::now() + DEADLINE).await;
    assert!(matches!(to_non_member, Err(ChangeError::NotAVoter(_))), "{to_non_member:?}");
    let after = shard(leader, id);
    assert_eq!((after.leader, after.term), (Some(LEADER), term));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leader_sends_no_heartbeat_with_its_successors_vote() {
    let cluster = Cluster::start(1000).await;
    let id = led_by(&cluster, LEADER).await;
    submit(&cluster.nodes[&LEADER], register()).await;

    // One poll asks a quorum to confirm the leader. The transfer goes on with that confirmation
    // only when its target already leads.
    let mut late_transfer = Box::pin(transfer(&cluster, id));
    assert!((&mut late_transfer).now_or_never().is_none());
    led_by(&cluster, TARGET).await;
    late_transfer.await;

    let successor = &cluster.nodes[&TARGET];
    assert!(successor.faulted().now_or_never().is_none(), "the successor has crashed");
    assert_eq!(issued(&submit(successor, fetch_command(1)).await), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_whose_answer_is_lost_with_its_leader_is_answered_by_the_next() {
    let (cluster, links) = linked(&[]).await;
    let asked = NodeId(2);
    submit(&cluster.nodes[&LEADER], register()).await;
    let id = led_by(&cluster, LEADER).await;
    let device = DeviceId(1);

    let answers = &links[&asked].to(&cluster.members[&LEADER]).inbound;
    answers.send_replace(false);
    let change_leader = async {
        let is_removed = |node: &Node| {
            let read = read_replica(node, &summary(bob(), device));
            read.is_some_and(|read| read.answer == QueryResult::Summary(None))
        };
        cluster.wait("the device is removed", is_removed).await;
        while transfer(&cluster, id).await.is_some() {}
    };
    let removal = submit(&cluster.nodes[&asked], removal(device));
    let (outcome, ()) = tokio::join!(removal, change_leader);
    assert_eq!(outcome, Outcome::DeviceRemoved);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_does_not_transfer_to_a_voter_that_is_being_removed() {
    let mut cluster = Cluster::planned(3, 20);
    for node in (1..=3).map(NodeId) {
        let mut config = cluster.config(node);
        // A busy machine must not cause an election.
        config.timing.node_timeout_ms = 10_000;
        cluster.start_with(config).await;
    }
    cluster.formed().await;
    for id in [ShardId(0), ShardId(1)] {
        let node = &cluster.nodes[&LEADER];
        let mut users = (0..).map(|number| UserId::new(format!("user {number}")).unwrap());
        let user = users.find(|user| node.shard_of(user) == id).unwrap();
        let registration = PublishKeys::sample(user.clone(), DeviceId(1), 1..=KEYS);
        submit(node, registration.into()).await;
        purge_logs(&cluster, LEADER, &user).await;
    }

    // No snapshot reaches the new node, so the move to it never ends.
    let new = NodeId(4);
    let links = Arc::new(Links::of(&cluster, new));
    membership::join_over(&mut cluster, new, links.network()).await;
    for node in (1..=3).map(NodeId) {
        links.to(&cluster.members[&node]).payload_max_bytes.store(1000, Ordering::Relaxed);
    }
    let node = &cluster.nodes[&LEADER];
    change_membership(node, MembershipChange::Activate { nodes: [new].into() }).await.unwrap();
    let moving = |node: &Node| {
        let mut placement = node.status().placement.into_iter();
        placement.find_map(|placed| Some((placed.shard, placed.target?.0)))
    };
    cluster.wait("a shard moves", |_| moving(node).is_some()).await;
    let (id, mut staying) = moving(node).unwrap();
    staying.retain(|voter| *voter != new);
    for voter in &staying {
        let pause = MembershipChange::Pause { node: *voter, is_paused: true };
        change_membership(node, pause).await.unwrap();
    }

    // A transfer may have begun before the pauses. Each further round would take two terms and one
    // second.
    let node = &cluster.nodes[&staying[0]];
    let term = shard(node, id).term;
    let alternates = cluster.wait("leaders alternate", |_| shard(node, id).term >= term + 4);
    tokio::time::timeout(Duration::from_secs(5), alternates).await.expect_err("leaders alternate");
    assert!(moving(node).is_some(), "the move has ended");
}
