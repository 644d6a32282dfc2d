//! Transfers of leadership to nodes that cannot take over.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use oncekey_raft::environment::Blocking;
use oncekey_state_machine::command::{Credentials, RemoveDevice};
use oncekey_types::{RegistrationId, UnixSeconds};

use super::{links::linked, *};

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
        let query = Query::status(bob(), DeviceId(1));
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
async fn a_removal_whose_answer_is_lost_with_its_leader_is_answered_by_the_next() {
    let (cluster, links) = linked(&[]).await;
    let asked = NodeId(2);
    submit(&cluster.nodes[&LEADER], register()).await;
    let id = led_by(&cluster, LEADER).await;
    let registration = RegistrationId(1);
    let device = DeviceId(1);
    let by = Credentials::OPERATOR;
    let removal = RemoveDevice { user: bob(), device, seq: None, registration, by };

    let answers = &links[&asked].to(&cluster.members[&LEADER]).inbound;
    answers.send_replace(false);
    let change_leader = async {
        let is_removed = |node: &Node| {
            let read =
                read_replica(node, &Query::Summary { user: bob(), device, now: UnixSeconds(0) });
            read.is_some_and(|read| read.answer == QueryResult::Summary(None))
        };
        cluster.wait("the device is removed", is_removed).await;
        while transfer(&cluster, id).await.is_some() {}
    };
    let removal = submit(&cluster.nodes[&asked], Command::RemoveDevice(removal));
    let (outcome, ()) = tokio::join!(removal, change_leader);
    assert_eq!(outcome, Outcome::DeviceRemoved);
}
