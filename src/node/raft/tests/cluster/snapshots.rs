//! Snapshots to a node whose disk has no room for a second copy, in [virtual
//! time](super::distance).

use oncekey_raft::{Corruption, GroupAlarm, environment::Disks};
use oncekey_storage::{SimDisks, disk::DiskSpace};
use oncekey_types::HashRange;
use tokio::time::sleep;

use super::{distance::Continents, large::register_large, *};

const LEADER: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const LATE: NodeId = NodeId(3);
const AMPLE_BYTES: u64 = 1 << 40;
/// The kind of this request in `node::protocol`.
const OPEN_SNAPSHOT: u8 = 5;
/// Long enough for several attempts.
const A_WHILE: Duration = Duration::from_secs(12);

struct Scene {
    cluster: Cluster,
    continents: Arc<Continents>,
    configs: BTreeMap<NodeId, NodeConfig>,
}

impl Scene {
    /// Three equal replicas of some megabytes.
    async fn new(shards: u16) -> Self {
        let cluster = Cluster::planned(3, 100_000);
        let continents = Arc::<Continents>::default();
        let configs = continents.configs(&cluster).into_iter();
        let configs = configs
            .map(|config| (config.node, NodeConfig { wal_segment_bytes: 16 << 10, ..config }));
        let mut scene = Self { configs: configs.collect(), cluster, continents };
        for node in [LEADER, OTHER, LATE] {
            scene.start(node).await;
        }
        scene.cluster.form(None).await;
        if shards > 1 {
            scene.cluster.split(shards).await;
        }

        submit(scene.node(LEADER), register()).await;
        led_by(&scene.cluster, LEADER).await;
        scene.add_devices(1, 40).await;
        scene.continents.limit_bandwidth(1_000_000);
        scene
    }

    /// [`LATE`] is down, and the others have purged entries that it lacks.
    async fn behind(shards: u16) -> Self {
        let mut scene = Self::new(shards).await;
        let seen = scene.node(LATE).status().shards;
        scene.cluster.stop(LATE).await;
        scene.add_devices(2, 2).await;

        // The log gives way on a full disk.
        for node in [LEADER, OTHER] {
            scene.disks(node).set_size(0);
        }
        let is_purged =
            |node: &Node| seen.iter().all(|seen| shard(node, seen.shard).purged > seen.last_log);
        scene.cluster.wait("the logs are purged", is_purged).await;
        for node in [LEADER, OTHER] {
            scene.disks(node).set_size(AMPLE_BYTES);
        }

        scene.leave_room_for(130);
        scene
    }

    async fn add_devices(&self, device: u32, keys: u32) {
        for user in 0..24 {
            let user = UserId::new(format!("user-{device}-{user}")).unwrap();
            let register = PublishKeys { user, ..register_large(device, keys) };
            submit(self.node(LEADER), register.into()).await;
        }
        sleep(Duration::from_secs(3)).await;
        // This flushes the states, so that they count as used space.
        self.cluster.nodes.values().for_each(|node| drop(node.digests()));
    }

    fn node(&self, node: NodeId) -> &Node {
        &self.cluster.nodes[&node]
    }

    fn disks(&self, node: NodeId) -> &SimDisks {
        let Disks::Simulated(disks) = &self.configs[&node].environment.disks else {
            unreachable!()
        };
        disks
    }

    async fn start(&mut self, node: NodeId) {
        self.cluster.start_with(self.configs[&node].clone()).await;
    }

    fn state_bytes(&self) -> u64 {
        self.cluster.nodes.values().next().unwrap().report().disk.state
    }

    /// Gives [`LATE`] a disk that holds this `percent` of the state, and begins to count its
    /// traffic.
    fn leave_room_for(&self, percent: u64) {
        let reserve = DiskSpace::new(0, 0).reserve();
        self.disks(LATE).set_size(reserve + self.state_bytes() * percent / 100);
        self.continents.received.lock().insert(LATE, 0);
    }

    /// What [`LATE`] has received, as a percentage of the state.
    fn received(&self) -> u64 {
        let bytes = self.continents.received.lock()[&LATE];
        100 * bytes as u64 / self.state_bytes()
    }

    fn has_old_state(&self) -> bool {
        self.node(LATE).local_replicas().next().is_some()
    }

    fn has_alarm(&self, alarm: &GroupAlarm) -> bool {
        self.node(LATE).status().group_alarms.iter().any(|report| report.alarm == *alarm)
    }

    async fn copy_half(&mut self) {
        self.start(LATE).await;
        self.cluster.wait("half of the copy has arrived", |_| self.received() >= 50).await;
        assert!(!self.has_old_state());
        assert!(self.has_alarm(&GroupAlarm::StateDeleted));
    }

    /// Waits until [`LATE`] serves the same records as the others. Its disk must never be full.
    async fn expect_recovery(&self) {
        let late = self.node(LATE);
        let has_recovered = |node: &Node| {
            assert!(!late.report().disk.is_in_reserve());
            let status = late.status();
            let is_current = |own: &ShardStatus| own.applied == shard(node, own.shard).applied;
            status.group_alarms.is_empty()
                && status.shards.iter().all(|own| own.is_ready() && is_current(own))
                && late.digests().unwrap() == node.digests().unwrap()
        };
        self.cluster.wait("the node has recovered", has_recovered).await;
        assert_eq!(issued(&submit(late, fetch_command(0)).await), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn several_shards_catch_up_on_a_disk_without_room_for_a_second_copy() {
    let mut scene = Scene::behind(2).await;
    scene.start(LATE).await;
    scene.expect_recovery().await;
    assert!((90..125).contains(&scene.received()), "{} %", scene.received());
    assert_eq!(scene.node(LATE).report().repairs, []);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_behind_and_damaged_fetches_one_snapshot_from_the_last_intact_one() {
    let mut scene = Scene::behind(1).await;
    scene.disks(LATE).state.damage(|| true);
    scene.cluster.stop(OTHER).await;
    scene.start(LATE).await;
    scene.expect_recovery().await;
    assert!((90..125).contains(&scene.received()), "{} %", scene.received());
}

#[tokio::test(start_paused = true)]
async fn a_transfer_outlasts_a_change_of_leader() {
    let mut scene = Scene::behind(1).await;
    scene.copy_half().await;
    scene.continents.limit_bandwidth(300_000);
    submit(scene.node(LEADER), fetch_command(0)).await;
    led_by(&scene.cluster, OTHER).await;
    assert!(!scene.has_old_state(), "the transfer has ended too early");

    scene.expect_recovery().await;
    assert!(scene.received() < 125, "{} %", scene.received());
}

#[tokio::test(start_paused = true)]
async fn a_node_without_its_old_state_survives_a_power_cut() {
    let mut scene = Scene::behind(1).await;
    scene.copy_half().await;
    scene.disks(LATE).power_cut(0);
    scene.cluster.stop(LATE).await;

    scene.start(LATE).await;
    assert_eq!(scene.node(LATE).query_local(&summary(bob(), DeviceId(1))).await.unwrap(), None);
    scene.expect_recovery().await;
    assert_eq!(scene.node(LATE).report().repairs, []);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_its_old_state_survives_the_loss_of_its_source() {
    let mut scene = Scene::behind(1).await;
    scene.copy_half().await;
    scene.cluster.stop(LEADER).await;
    scene.expect_recovery().await;
}

#[tokio::test(start_paused = true)]
async fn the_old_state_is_not_deleted_for_a_source_with_unnoticed_damage() {
    let mut scene = Scene::behind(1).await;
    scene.cluster.stop(OTHER).await;
    scene.node(LEADER).corrupt(ShardId::FIRST, Corruption::Silent).await;
    scene.start(LATE).await;
    sleep(A_WHILE).await;
    let alarms = scene.node(LEADER).status().group_alarms;
    assert!(alarms.iter().any(|report| matches!(report.alarm, GroupAlarm::ReplicaDamaged(_))));
    assert!(scene.has_old_state());

    scene.start(OTHER).await;
    scene.expect_recovery().await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_does_not_fit_backs_off_with_an_alarm_until_the_disk_grows() {
    let mut scene = Scene::behind(1).await;
    scene.leave_room_for(95);
    scene.start(LATE).await;
    sleep(A_WHILE).await;
    assert!(scene.has_alarm(&GroupAlarm::NoRoom));
    assert!(scene.has_old_state());
    assert!(scene.received() < 20, "{} %", scene.received());

    // By now the attempts are five seconds apart. Each asks both other nodes.
    let requests = &scene.continents.requests;
    requests.lock().clear();
    sleep(Duration::from_secs(10)).await;
    let opened = requests.lock().iter().filter(|kind| **kind == OPEN_SNAPSHOT).count();
    assert!((2..=4).contains(&opened), "{opened} snapshots were opened");

    scene.leave_room_for(130);
    scene.expect_recovery().await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_given_up_when_something_else_fills_the_disk() {
    let mut scene = Scene::behind(1).await;
    scene.copy_half().await;
    scene.leave_room_for(60);
    sleep(A_WHILE).await;
    assert!(scene.has_alarm(&GroupAlarm::NoRoom));
    assert!(!scene.node(LATE).report().disk.is_in_reserve());

    scene.leave_room_for(130);
    scene.expect_recovery().await;
}

#[tokio::test(start_paused = true)]
async fn a_repair_waits_for_a_view_that_keeps_the_deleted_state() {
    let scene = Scene::new(1).await;
    scene.leave_room_for(150);
    let late = scene.node(LATE);
    let backup = late.backup_replica(HashRange::ALL).await.unwrap();
    late.corrupt(ShardId::FIRST, Corruption::Divergence).await;
    sleep(A_WHILE).await;
    assert!(!scene.has_old_state());
    assert!(scene.received() < 20, "{} %", scene.received());

    drop(backup);
    scene.expect_recovery().await;
    assert_eq!(late.report().repairs.len(), 1);
}
