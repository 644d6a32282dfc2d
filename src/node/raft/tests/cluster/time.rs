//! Wrong clocks, replicas that lag, and log entries that grow old.

use std::sync::atomic::{AtomicI64, Ordering};

use oncekey_raft::environment::Clock;
use oncekey_types::TimestampMs;

use super::{links::linked, *};

const LEADER: NodeId = NodeId(1);
const LATE: NodeId = NodeId(3);
const HOUR_MS: i64 = 60 * 60 * 1000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

fn skewed_clock(off_by_ms: Arc<AtomicI64>) -> Clock {
    Clock::new(move || {
        let now = Clock::system().now();
        TimestampMs(now.0.saturating_add_signed(off_by_ms.load(Ordering::Relaxed)))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_survives_a_clock_jump_that_no_other_node_corrects() {
    let mut cluster = Cluster::planned(1, 1000);
    let off_by = Arc::new(AtomicI64::new(0));
    let mut config = cluster.config(LEADER);
    config.environment.clock = skewed_clock(Arc::clone(&off_by));
    cluster.start_with(config).await;
    cluster.formed().await;
    let node = &cluster.nodes[&LEADER];
    submit(node, register()).await;
    assert_eq!(issued(&submit(node, fetch_command(1)).await), 1);

    off_by.store(HOUR_MS, Ordering::Relaxed);
    let window = Duration::from_millis(Policy::default().retry_window_ms);
    let is_ahead =
        |node: &Node| node.environment().clock.now().since(Clock::system().now()) > window;
    cluster.wait("the node uses the new time", is_ahead).await;
    assert_eq!(issued(&submit(node, fetch_command(2)).await), 2);
    assert_eq!(issued(&submit(node, fetch_command(1)).await), 1, "the retry is recognized");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_wrong_clock_uses_the_time_of_the_others_and_leads_no_shard() {
    let mut cluster = Cluster::planned(3, 1000);
    let off_by = Arc::new(AtomicI64::new(0));
    for id in cluster.members.keys().copied().collect::<Vec<_>>() {
        let mut config = cluster.config(id);
        if id == LEADER {
            config.environment.clock = skewed_clock(Arc::clone(&off_by));
        }
        cluster.start_with(config).await;
    }
    cluster.formed().await;
    let leader = &cluster.nodes[&LEADER];
    submit(leader, register()).await;
    assert_eq!(issued(&submit(leader, fetch_command(1)).await), 1);
    for (off, request) in [(YEAR_MS, 2), (-YEAR_MS, 3)] {
        off_by.store(0, Ordering::Relaxed);
        let id = led_by(&cluster, LEADER).await;
        off_by.store(off, Ordering::Relaxed);
        assert_eq!(issued(&submit(leader, fetch_command(request)).await), request);
        assert_eq!(issued(&submit(leader, fetch_command(1)).await), 1, "the retry is recognized");
        cluster
            .wait("another leads", |node| {
                let leader = shard(node, id).leader;
                leader.is_some_and(|leader| leader != LEADER)
            })
            .await;
        let shown = leader.environment().clock.now();
        let right = Clock::system().now();
        assert!(shown.since(right).max(right.since(shown)) < Duration::from_secs(10), "{shown:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_that_starts_with_a_wrong_clock_counts_what_another_remembers_of_the_third() {
    const OTHER: NodeId = NodeId(2);
    let mut cluster = Cluster::planned(3, 1000);
    for id in [LEADER, OTHER, LATE] {
        cluster.start_with(cluster.config(id)).await;
    }
    cluster.formed().await;
    submit(&cluster.nodes[&LEADER], register()).await;
    let knows_all = |node: &Node| node.report().clocks.is_some_and(|clocks| clocks.len() == 2);
    cluster.wait("each has read the other clocks", knows_all).await;

    cluster.stop(LATE).await;
    cluster.stop(OTHER).await;
    let mut config = cluster.config(OTHER);
    config.environment.clock = skewed_clock(Arc::new(AtomicI64::new(-8 * HOUR_MS)));
    cluster.start_with(config).await;
    let is_right = |node: &Node| {
        let time = node.time();
        let right = Clock::system().now();
        assert!(time.is_none_or(|time| right.since(time) < Duration::from_secs(10)), "{time:?}");
        time.is_some()
    };
    cluster.wait("it has the time of the others", is_right).await;
    assert_eq!(issued(&submit(&cluster.nodes[&OTHER], fetch_command(1)).await), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn no_command_is_committed_while_the_clocks_disagree() {
    let mut cluster = Cluster::planned(3, 1000);
    let off_by = [1, 2, 3].map(|_| Arc::new(AtomicI64::new(0)));
    for (id, off_by) in (1..).map(NodeId).zip(&off_by) {
        let mut config = cluster.config(id);
        config.environment.clock = skewed_clock(Arc::clone(off_by));
        cluster.start_with(config).await;
    }
    cluster.formed().await;
    let node = &cluster.nodes[&LEADER];
    submit(node, register()).await;

    off_by[0].store(HOUR_MS, Ordering::Relaxed);
    off_by[1].store(-HOUR_MS, Ordering::Relaxed);
    cluster.wait("no node has a time", |node| node.time().is_none()).await;
    let deadline = Instant::now() + Duration::from_millis(500);
    node.fetch(fetch(1), deadline).await.unwrap_err();

    off_by[1].store(0, Ordering::Relaxed);
    assert_eq!(issued(&submit(node, fetch_command(2)).await), 1);
}

/// A replica goes on hearing the leader's heartbeats, but gets no entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lags_does_not_claim_to_be_current() {
    // A leader that noticed the cut would send its entries through the third node.
    let (cluster, links) = linked(&[LEADER]).await;
    let leader = &cluster.nodes[&LEADER];
    let late = &cluster.nodes[&LATE];
    submit(leader, register()).await;
    let id = led_by(&cluster, LEADER).await;
    let read = || {
        let query = summary(bob(), DeviceId(1));
        let read = read_replica(late, &query).unwrap();
        let QueryResult::Summary(status) = read.answer else { panic!("no status") };
        (status.map(|status| status.pools[0].count), read.as_of)
    };
    cluster.wait("it has the keys", |_| read().0 == Some(KEYS)).await;

    let link = links[&LEADER].to(&cluster.members[&LATE]);
    link.outbound.send_replace(false);
    submit(leader, fetch_command(1)).await;
    let answered = Clock::system().now();
    let heard = |node: &Node| {
        let report = node.others().remove(&LEADER).and_then(|health| health.report);
        node.status().node != LATE || report.is_some_and(|(report, _)| report.now > answered)
    };
    cluster.wait("it has heard the leader again", heard).await;
    let (count, as_of) = read();
    assert_eq!(count, Some(KEYS), "it lags");
    assert!(as_of.is_none_or(|as_of| as_of <= answered), "{as_of:?}, {answered:?}");

    link.outbound.send_replace(true);
    cluster.wait("it is current", |_| read().1 > Some(answered)).await;
    assert_eq!(read().0, Some(KEYS - 1));
    assert_eq!(shard(late, id).leader, Some(LEADER));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_leaves_the_disk_after_the_retry_window() {
    let mut cluster = Cluster::planned(1, 1000);
    let mut config = cluster.config(LEADER);
    config.policy.retry_window_ms = 1_000;
    cluster.start_with(config).await;
    cluster.formed().await;
    let node = &cluster.nodes[&LEADER];
    submit(node, register()).await;
    let caller = CallerId::new("alice-whose-name-is-searched").unwrap();
    submit(node, Command::Fetch(Fetch { caller: Caller::Identified(caller.clone()), ..fetch(1) }))
        .await;
    let folder = cluster.folder(LEADER);
    assert!(is_in(&folder, caller.as_str()), "it is in the log");
    cluster.wait("it is gone", |_| !is_in(&folder, caller.as_str())).await;
    assert_eq!(issued(&submit(node, fetch_command(1)).await), 2, "the retry window is over");
}

/// No node runs as long as the retry window, and no entry says how late it is.
#[tokio::test(flavor = "multi_thread")]
async fn log_time_goes_on_while_the_nodes_restart_one_after_another() {
    const WINDOW: Duration = Duration::from_secs(6);
    let mut cluster = Cluster::planned(3, 1000);
    let ids: Vec<_> = cluster.members.keys().copied().collect();
    let config = |cluster: &Cluster, id| {
        let mut config = cluster.config(id);
        config.policy.retry_window_ms = WINDOW.as_millis().try_into().unwrap();
        config
    };
    for id in &ids {
        cluster.start_with(config(&cluster, *id)).await;
    }
    cluster.formed().await;
    submit(&cluster.nodes[&LEADER], register()).await;
    assert_eq!(issued(&submit(&cluster.nodes[&LEADER], fetch_command(1)).await), 1);
    let fetched = Instant::now();
    while fetched.elapsed() < WINDOW * 3 / 2 {
        for id in &ids {
            cluster.stop(*id).await;
            cluster.start_with(config(&cluster, *id)).await;
            cluster.formed().await;
        }
    }
    let again = submit(&cluster.nodes[&LEADER], fetch_command(1)).await;
    assert_eq!(issued(&again), 2, "the retry window is over");
}

/// Whether a file in `folder` has `text`.
fn is_in(folder: &std::path::Path, text: &str) -> bool {
    std::fs::read_dir(folder).unwrap().flatten().any(|entry| match entry.path() {
        path if path.is_dir() => is_in(&path, text),
        // It may be removed meanwhile.
        path => std::fs::read(path)
            .is_ok_and(|bytes| bytes.windows(text.len()).any(|part| part == text.as_bytes())),
    })
}
