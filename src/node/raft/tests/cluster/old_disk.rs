//! A node whose disk is replaced with an old copy.

use std::{fs, io, path::Path};

use oncekey_raft::NotAMember;

use super::{links::linked, *};

const OLD: NodeId = NodeId(3);

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to)?;
        } else {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Copies the folder of a running node while it writes nothing.
async fn copy_at_rest(node: &Node, from: &Path, to: &Path) {
    let deadline = Instant::now() + DEADLINE;
    let mut poll = tokio::time::interval(Duration::from_millis(100));
    let syncs = || node.wal_times().sync.distribution();
    loop {
        poll.tick().await;
        let before = syncs();
        let copied = copy(from, to);
        if copied.is_ok() && syncs() == before {
            return;
        }
        assert!(Instant::now() < deadline, "it never stopped writing: {copied:?}");
        let _ = fs::remove_dir_all(to);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_of_a_leader_count_even_if_no_reply_reported_them() {
    let others = [1, 2].map(NodeId);
    let (mut cluster, links) = linked(&others).await;
    let old = &cluster.nodes[&OLD];
    submit(old, register()).await;
    let id = led_by(&cluster, OLD).await;

    // Its replies to the others do not arrive, but its own requests are answered.
    for other in others {
        links[&other].to(&cluster.members[&OLD]).inbound.send_replace(false);
    }
    let aside = cluster.dir.path().join("aside");
    copy_at_rest(old, &cluster.folder(OLD), &aside).await;
    for request in 0..20 {
        submit(old, fetch_command(request)).await;
    }
    let goal = shard(old, id).applied;
    cluster.wait("the others have applied it", |node| shard(node, id).applied >= goal).await;
    assert_eq!(shard(old, id).leader, Some(OLD), "it has led all the time");

    cluster.stop(OLD).await;
    fs::remove_dir_all(cluster.released_folder(OLD).await).unwrap();
    fs::rename(aside, cluster.folder(OLD)).unwrap();
    cluster.start_node(OLD).await;
    let old = cluster.nodes.remove(&OLD).unwrap();
    let fault = tokio::time::timeout(DEADLINE, old.faulted()).await.unwrap();
    assert!(fault.to_string().contains("was rolled back"), "{fault}");
    old.shutdown().await;
}

/// Node 2 is the only one left that has heard from the node since the copy was made.
#[tokio::test(flavor = "multi_thread")]
async fn what_a_node_has_heard_survives_its_restart() {
    let witness = NodeId(2);
    let mut cluster = Cluster::start(1000).await;
    let aside = cluster.dir.path().join("aside");
    cluster.stop(NodeId(1)).await;
    copy_at_rest(&cluster.nodes[&OLD], &cluster.folder(OLD), &aside).await;
    submit(&cluster.nodes[&witness], register()).await;
    submit(&cluster.nodes[&witness], fetch_command(0)).await;
    cluster.stop(witness).await;
    cluster.stop(OLD).await;

    fs::remove_dir_all(cluster.released_folder(OLD).await).unwrap();
    fs::rename(aside, cluster.folder(OLD)).unwrap();
    cluster.start_node(witness).await;
    cluster.start_node(OLD).await;
    let fault = tokio::time::timeout(DEADLINE, cluster.nodes[&OLD].faulted()).await.unwrap();
    assert!(fault.to_string().contains("was rolled back"), "{fault}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_notices_by_itself_that_its_log_is_older_than_the_rest_of_its_disk() {
    let alone = NodeId(1);
    let mut cluster = Cluster::of(1, 1000).await;
    let log = cluster.folder(alone).join("log");
    let aside = cluster.dir.path().join("aside");
    copy_at_rest(&cluster.nodes[&alone], &log, &aside).await;
    submit(&cluster.nodes[&alone], register()).await;
    cluster.stop(alone).await;

    copy(&aside, &log).unwrap();
    let refused = cluster.try_start(cluster.config(alone)).await.err().unwrap();
    assert!(refused.to_string().contains("it ends earlier than it did before"), "{refused}");
}

/// After a restore, the new cluster has the name, the ids and the addresses of the old one.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_a_disk_of_an_earlier_cluster_serves_nobody_and_stops_nobody() {
    let mut cluster = Cluster::planned(3, 1000);
    let all = [1, 2, 3].map(NodeId);
    for id in all {
        cluster.start_node(id).await;
    }
    cluster.form(None).await;
    for id in all {
        cluster.stop(id).await;
    }
    let on_old_disk = cluster.config(OLD);

    let _old_disks = std::mem::replace(&mut cluster.dir, tempfile::tempdir().unwrap());
    for id in all {
        cluster.start_node(id).await;
    }
    cluster.form(None).await;
    cluster.stop(OLD).await;

    let old = cluster.try_start(on_old_disk).await.unwrap();
    let is_refused = |_: &Node| matches!(old.status().not_a_member, Some(NotAMember::Refused(..)));
    cluster.wait("the old node is refused", is_refused).await;
    assert_eq!(read_replica(&old, &summary(bob(), DeviceId(1))), None);

    // A check calls every member, so it shows when a node has been refused by the old one.
    let deadline = Instant::now() + DEADLINE;
    for node in cluster.nodes.values() {
        while !node.check(1).await[&OLD].as_ref().is_err_and(|why| why.contains("another disk")) {
            assert!(Instant::now() < deadline, "the old node refuses nobody");
        }
        assert!(node.faulted().now_or_never().is_none());
        assert_eq!(node.status().not_a_member, None);
    }
    submit(&cluster.nodes[&NodeId(1)], register()).await;
}
