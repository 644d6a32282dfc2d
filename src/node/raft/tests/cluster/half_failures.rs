//! Links that are cut and disks that hang, while all nodes run.

use std::sync::atomic::Ordering;

use oncekey_raft::{
    GroupAlarm,
    environment::{Blocking, Disks, Resource},
};
use oncekey_storage::SimDisks;
use tokio::sync::watch;

use super::{
    links::{Links, linked},
    *,
};

const LEADER: NodeId = NodeId(1);
const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

/// Three nodes, of which [`LEADER`] leads the shard of Bob.
struct Linked {
    cluster: Cluster,
    links: BTreeMap<NodeId, Arc<Links>>,
    shard: ShardId,
}

impl Linked {
    async fn start() -> Self {
        let (cluster, links) = linked(&[]).await;
        submit(&cluster.nodes[&LEADER], register()).await;
        let shard = led_by(&cluster, LEADER).await;
        Self { cluster, links, shard }
    }

    /// Blocks the connections that `from` dials to `to`.
    fn cut(&self, from: NodeId, to: NodeId) {
        let link = self.links[&from].to(&self.cluster.members[&to]);
        link.outbound.send_replace(false);
        link.inbound.send_replace(false);
    }

    fn heal(&self, from: NodeId, to: NodeId) {
        let link = self.links[&from].to(&self.cluster.members[&to]);
        link.outbound.send_replace(true);
        link.inbound.send_replace(true);
    }

    /// The key that `node` hands out. It is asked again while it finds no quorum.
    async fn key(&self, node: NodeId, request: u32) -> u32 {
        let deadline = Instant::now() + DEADLINE;
        loop {
            match try_submit(&self.cluster.nodes[&node], fetch_command(request)).await {
                Ok(outcome) => return issued(&outcome),
                Err(error) => assert!(Instant::now() < deadline, "node {node}: {error}"),
            }
        }
    }

    async fn wait_for_relays(&self, from: NodeId, to: NodeId, relays: &[NodeId]) {
        let has_path = |_: &Node| {
            let paths = self.cluster.nodes[&from].report().paths;
            paths.get(&to).is_some_and(|path| path.relays == relays)
        };
        self.cluster.wait(&format!("{from} reaches {to} through {relays:?}"), has_path).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_whose_link_is_cut_talk_through_the_third_until_it_is_repaired() {
    let linked = Linked::start().await;
    let [near, far] = OTHERS;
    linked.cut(LEADER, far);
    linked.cut(far, LEADER);
    assert_eq!(linked.key(far, 1).await, 1);
    assert_eq!(linked.key(LEADER, 1).await, 1, "a retry gets the same key");
    linked.wait_for_relays(far, LEADER, &[near]).await;
    linked.wait_for_relays(LEADER, far, &[near]).await;
    assert_eq!(linked.key(near, 2).await, 2);
    let goal = shard(&linked.cluster.nodes[&LEADER], linked.shard).last_log;
    let is_current = |node: &Node| shard(node, linked.shard).applied >= goal;
    linked.cluster.wait("entries are relayed, too", is_current).await;

    linked.heal(LEADER, far);
    linked.heal(far, LEADER);
    linked.wait_for_relays(far, LEADER, &[]).await;
    linked.wait_for_relays(LEADER, far, &[]).await;
    assert_eq!(linked.key(far, 3).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_nobody_can_dial_is_replaced_and_says_why() {
    let linked = Linked::start().await;
    for other in OTHERS {
        linked.cut(other, LEADER);
    }
    assert_eq!(linked.key(OTHERS[0], 1).await, 1);
    assert_eq!(linked.key(OTHERS[1], 2).await, 2);
    assert_eq!(linked.key(LEADER, 3).await, 3, "it can still dial the new leader");
    let says_why = |_: &Node| {
        let alarms = linked.cluster.nodes[&LEADER].status().group_alarms;
        alarms.iter().any(|report| report.alarm == GroupAlarm::Unreachable && report.membership)
    };
    linked.cluster.wait("it knows that it cannot be reached", says_why).await;

    for other in OTHERS {
        linked.heal(other, LEADER);
    }
    linked.cluster.wait("the alarm is over", |node| node.status().group_alarms.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_large_packets_do_not_reach_is_replaced_before_any_upload_is_lost() {
    let linked = Linked::start().await;
    for other in OTHERS {
        let link = linked.links[&other].to(&linked.cluster.members[&LEADER]);
        link.packet_max_bytes.store(1400, Ordering::Relaxed);
    }

    let follower = &linked.cluster.nodes[&OTHERS[0]];
    let is_replaced =
        |_: &Node| shard(follower, linked.shard).leader.is_some_and(|leader| leader != LEADER);
    linked.cluster.wait("another node leads", is_replaced).await;
    submit(follower, PublishKeys::sample(bob(), DeviceId(2), 1..=KEYS).into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_entries_never_arrive_gives_up_although_its_pings_do() {
    let linked = Linked::start().await;
    for other in OTHERS {
        let link = linked.links[&LEADER].to(&linked.cluster.members[&other]);
        link.payload_max_bytes.store(1000, Ordering::Relaxed);
    }
    // The entry with so many keys does not fit, and all later ones wait behind it.
    let mut users = (0..).map(|number| UserId::new(format!("user {number}")).unwrap());
    let leader = &linked.cluster.nodes[&LEADER];
    let user = users.find(|user| leader.shard_of(user) == linked.shard).unwrap();
    let large = PublishKeys::sample(user, DeviceId(1), 1..=KEYS).into();
    let logged = shard(leader, linked.shard).last_log;
    let fetch = async {
        linked
            .cluster
            .wait("it is logged", |_| shard(leader, linked.shard).last_log > logged)
            .await;
        linked.key(OTHERS[0], 1).await
    };
    let upload = try_submit(leader, large).then(|_| std::future::pending());
    let key = tokio::select! {
        key = fetch => key,
        key = upload => key,
    };
    assert_eq!(key, 1);
    assert_ne!(shard(&linked.cluster.nodes[&OTHERS[0]], linked.shard).leader, Some(LEADER));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_hangs_is_replaced_and_says_why() {
    tokio::join!(
        hang_disk_of_leader(Resource::Log, GroupAlarm::LogStalled),
        hang_disk_of_leader(Resource::State, GroupAlarm::StateStalled),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_followers_cannot_write_knows_that_it_has_no_quorum() {
    let mut cluster = Cluster::planned(3, 1000);
    let (hang, hanging) = watch::channel(None);
    cluster.start_node(LEADER).await;
    for node in OTHERS {
        start_with_hanging_disk(&mut cluster, node, hanging.clone()).await;
    }
    cluster.formed().await;
    let leader = &cluster.nodes[&LEADER];
    submit(leader, register()).await;
    led_by(&cluster, LEADER).await;

    hang.send_replace(Some(Resource::Log));
    let says_why = |_: &Node| {
        leader.status().group_alarms.iter().any(|report| report.alarm == GroupAlarm::NoQuorum)
    };
    tokio::select! {
        () = cluster.wait("it says why", says_why) => {}
        Ok(outcome) = try_submit(leader, fetch_command(1)) => panic!("no quorum has {outcome:?}"),
    }

    hang.send_replace(None);
    cluster.wait("the alarms are over", |node| node.status().group_alarms.is_empty()).await;
}

/// Starts `node` with disks that hang while `hanging` names them.
async fn start_with_hanging_disk(
    cluster: &mut Cluster,
    node: NodeId,
    hanging: watch::Receiver<Option<Resource>>,
) {
    let mut config = cluster.config(node);
    config.environment.disks = Disks::Simulated(SimDisks::new());
    config.environment.blocking = Blocking::Inline(Arc::new(move |resource| {
        let mut hanging = hanging.clone();
        async move { drop(hanging.wait_for(|disk| *disk != Some(resource)).await) }.boxed()
    }));
    cluster.start_with(config).await;
}

async fn hang_disk_of_leader(disk: Resource, alarm: GroupAlarm) {
    let mut cluster = Cluster::planned(3, 1000);
    let (hang, hanging) = watch::channel(None);
    start_with_hanging_disk(&mut cluster, LEADER, hanging).await;
    for node in OTHERS {
        cluster.start_node(node).await;
    }
    cluster.formed().await;
    let follower = &cluster.nodes[&OTHERS[0]];
    submit(follower, register()).await;
    let id = led_by(&cluster, LEADER).await;

    hang.send_replace(Some(disk));
    let deadline = Instant::now() + DEADLINE;
    // On a busy machine, the election may take long enough to count as an outage.
    while let Err(error) = try_submit(follower, fetch_command(1)).await {
        assert!(Instant::now() < deadline, "{error}");
    }
    let says_why = |_: &Node| {
        cluster.nodes[&LEADER].status().group_alarms.iter().any(|report| report.alarm == alarm)
    };
    cluster.wait("it says why", says_why).await;
    let is_replaced = |_: &Node| shard(follower, id).leader.is_some_and(|leader| leader != LEADER);
    cluster.wait("another node leads", is_replaced).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_that_commits_slowly_lets_another_node_lead() {
    let mut cluster = Cluster::planned(3, 1000);
    let (set_delay, delay) = watch::channel(Duration::ZERO);
    let mut config = cluster.config(LEADER);
    config.environment.disks = Disks::Simulated(SimDisks::new());
    config.environment.blocking = Blocking::Inline(Arc::new(move |resource| {
        let delay = if resource == Resource::State { *delay.borrow() } else { Duration::ZERO };
        tokio::time::sleep(delay).boxed()
    }));
    cluster.start_with(config).await;
    for node in OTHERS {
        cluster.start_node(node).await;
    }
    cluster.formed().await;
    let follower = &cluster.nodes[&OTHERS[0]];
    submit(follower, register()).await;
    let id = led_by(&cluster, LEADER).await;

    // That is too short for the alarm about a disk that hangs.
    set_delay.send_replace(Duration::from_millis(1500));
    let deadline = Instant::now() + DEADLINE;
    while shard(follower, id).leader.is_none_or(|leader| leader == LEADER) {
        assert!(Instant::now() < deadline, "the slow node keeps leading");
        let _ = try_submit(follower, register()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_behind_in_one_shard_hands_over_the_others() {
    let linked = Linked::start().await;
    let slow = OTHERS[0];
    let leader = &linked.cluster.nodes[&LEADER];
    let other = ShardId(1 - linked.shard.0);
    let deadline = Instant::now() + DEADLINE;
    while let Err(error) = leader.transfer_leader(other, slow, deadline).await {
        assert!(Instant::now() < deadline, "{error}");
    }
    linked.cluster.wait("it leads", |node| shard(node, other).leader == Some(slow)).await;

    for from in [LEADER, OTHERS[1]] {
        let link = linked.links[&from].to(&linked.cluster.members[&slow]);
        link.payload_max_bytes.store(1000, Ordering::Relaxed);
    }
    let large = PublishKeys::sample(bob(), DeviceId(2), 1..=KEYS);
    submit(leader, large.into()).await;
    let is_behind = |_: &Node| {
        let alarms = linked.cluster.nodes[&slow].status().group_alarms;
        alarms.iter().any(|report| report.alarm == GroupAlarm::Behind)
    };
    linked.cluster.wait("it knows that it is behind", is_behind).await;
    let is_led_by_another =
        |node: &Node| shard(node, other).leader.is_some_and(|leader| leader != slow);
    linked.cluster.wait("another node leads", is_led_by_another).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_does_not_wait_behind_an_upload_on_its_way_to_the_leader() {
    // No node gives up on a connection, so the upload stays where it is.
    let (cluster, links) = linked(&[LEADER, OTHERS[0], OTHERS[1]]).await;
    submit(&cluster.nodes[&LEADER], register()).await;
    led_by(&cluster, LEADER).await;
    let follower = &cluster.nodes[&OTHERS[0]];
    assert_eq!(issued(&submit(follower, fetch_command(1)).await), 1);
    let link = links[&OTHERS[0]].to(&cluster.members[&LEADER]);
    link.payload_max_bytes.store(2000, Ordering::Relaxed);
    let upload = PublishKeys::sample(bob(), DeviceId(2), 1..=KEYS).into();
    tokio::select! {
        biased;
        outcome = try_submit(follower, upload) => panic!("the upload has ended: {outcome:?}"),
        outcome = submit(follower, fetch_command(2)) => assert_eq!(issued(&outcome), 2),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_reply_is_lost_is_not_reported_as_refused() {
    // No node gives up on a connection, so the write is sent again only when the leader changes.
    let (cluster, links) = linked(&[LEADER, OTHERS[0], OTHERS[1]]).await;
    let leader = &cluster.nodes[&LEADER];
    submit(leader, register()).await;
    let id = led_by(&cluster, LEADER).await;
    let follower = &cluster.nodes[&OTHERS[0]];
    let device = DeviceId(2);
    let write = Command::from(PublishKeys::sample(bob(), device, []));
    // This write opens the connections that the next one uses.
    submit(follower, register()).await;
    links[&OTHERS[0]].to(&cluster.members[&LEADER]).inbound.send_replace(false);

    let is_registered = |_: &Node| {
        let read = read_replica(leader, &summary(bob(), device));
        read.is_some_and(|read| matches!(read.answer, QueryResult::Summary(Some(_))))
    };
    let remove_and_change_leader = async {
        cluster.wait("the write is applied", is_registered).await;
        assert_eq!(submit(leader, removal(device)).await, Outcome::DeviceRemoved);
        let deadline = Instant::now() + DEADLINE;
        while let Err(error) = leader.transfer_leader(id, OTHERS[1], deadline).await {
            assert!(Instant::now() < deadline, "{error}");
        }
    };
    let (result, ()) = tokio::join!(try_submit(follower, write.clone()), remove_and_change_leader);
    // On a busy machine the leader seems distant, and the follower then sees the commit by itself.
    let is_truthful = matches!(result, Err(SubmitError::NoQuorum(_)) | Ok(Outcome::Published(_)));
    assert!(is_truthful, "{result:?}");
    let retry = submit(&cluster.nodes[&OTHERS[1]], write).await;
    assert!(matches!(retry, Outcome::Refused(_)), "{retry:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_knows_that_the_quorum_waits_for_a_snapshot() {
    let mut cluster = Cluster::planned(4, 20);
    for node in (1..=4).map(NodeId) {
        cluster.start_node(node).await;
    }
    cluster.form(Some(3)).await;
    let placement = |node: &Node| node.status().placement.remove(0);
    let replica = |cluster: &Cluster, node| shard(&cluster.nodes[&node], ShardId::FIRST);
    let voters = placement(&cluster.nodes[&NodeId(1)]).replicas;
    let outsider = *cluster.nodes.keys().find(|node| !voters.contains(node)).unwrap();
    let [leader, other, late] = voters[..] else { panic!("{voters:?}") };
    for node in [other, late] {
        let pause = MembershipChange::Pause { node, is_paused: true };
        change_membership(&cluster.nodes[&leader], pause).await.unwrap();
    }
    cluster.stop(late).await;
    submit(&cluster.nodes[&leader], register()).await;
    let missed = replica(&cluster, leader).last_log.max(replica(&cluster, other).last_log);
    let deadline = Instant::now() + DEADLINE;
    while [leader, other].iter().any(|node| replica(&cluster, *node).purged <= missed) {
        assert!(Instant::now() < deadline, "the logs are not purged");
        submit(&cluster.nodes[&leader], fetch_command(0)).await;
    }

    // Heartbeats get through, and the snapshot does not.
    let links = Links::of(&cluster, late);
    for node in cluster.nodes.keys() {
        links.to(&cluster.members[node]).payload_max_bytes.store(1000, Ordering::Relaxed);
    }
    let mut config = cluster.config(late);
    config.environment.network = Arc::new(links).network();
    cluster.start_with(config).await;
    let is_alive = |node: &Node| node.status().members.get(&late).is_some_and(|seen| seen.is_alive);
    cluster.wait("it is back", is_alive).await;
    let is_led = |_: &Node| {
        let seen = placement(&cluster.nodes[&outsider]);
        seen.leader == Some(leader) && seen.has_quorum_elsewhere
    };
    cluster.wait("the leader has a quorum", is_led).await;
    submit(&cluster.nodes[&leader], fetch_command(0)).await;
    cluster.stop(other).await;
    let is_known = |_: &Node| {
        let seen = placement(&cluster.nodes[&outsider]);
        // An alarm would depose the leader, and its successor would have to begin the snapshot
        // again.
        let alarms = cluster.nodes[&leader].status().group_alarms;
        let has_alarm = alarms.iter().any(|report| report.shards.contains(&ShardId::FIRST));
        replica(&cluster, leader).is_stuck && !has_alarm && !seen.has_quorum_elsewhere
    };
    tokio::select! {
        () = cluster.wait("the node without a replica knows", is_known) => {}
        Ok(outcome) = try_submit(&cluster.nodes[&leader], fetch_command(1)) => {
            panic!("the shard has a quorum: {outcome:?}")
        }
    }
}
