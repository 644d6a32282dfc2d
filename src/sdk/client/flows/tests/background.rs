//! A device that maintains itself, on a clock that runs ahead whenever nothing else is to do.

use std::time::Duration;

use oncekey_api::event::Event;
use oncekey_types::{Epoch, PreKeyKind, Seq};
use tokio::{
    sync::mpsc::{UnboundedReceiver, unbounded_channel},
    task::{JoinHandle, JoinSet},
    time::Instant,
};

use super::*;
use crate::{
    fake_server::Fault,
    flows::{MaintenanceResult, WriteError},
};

const LOW: Event = Event::PoolLow { kind: PreKeyKind::X25519, count: 1, low_watermark: 1 };
const HOUR: Duration = Duration::from_secs(60 * 60);

/// A device with its maintenance in the background, and the results.
struct Maintained {
    device: Arc<TestClient>,
    results: UnboundedReceiver<MaintenanceResult>,
    task: JoinHandle<Result<(), WriteError>>,
}

impl Maintained {
    fn start(device: TestClient) -> Self {
        let device = Arc::new(device);
        let (sender, results) = unbounded_channel();
        let maintained = Arc::clone(&device);
        let task = tokio::spawn(async move {
            maintained.run_maintenance(|done| sender.send(done).unwrap()).await
        });
        Self { device, results, task }
    }

    /// Bob's registered device with a small pool.
    async fn bob(world: &World) -> Self {
        Self::start(bob(world).await)
    }

    /// Keys that the next run adds.
    async fn added(&mut self) -> u32 {
        self.results.recv().await.unwrap().added
    }
}

impl Drop for Maintained {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn bob(world: &World) -> TestClient {
    let config = Config { pool: SMALL_POOL, ..world.config() };
    let bob = world.device("bob", 1).with_config(config);
    bob.publish(15).await.unwrap();
    bob
}

async fn drain(world: &World, keys: u32) {
    for number in 0..keys {
        first_message(&world.device("alice", number), "bob").await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_event_makes_the_device_refill_its_pool() {
    let world = World::new();
    let mut bob = Maintained::bob(&world).await;
    assert_eq!(bob.added().await, 0);
    drain(&world, 6).await;
    // However often the stream is lost.
    for number in 1..6 {
        world.server.streams(number).await;
        world.server.hang_up();
    }
    world.server.streams(6).await;
    let started = Instant::now();
    world.server.push(LOW);
    assert_eq!(bob.added().await, 6);
    assert!(started.elapsed() < HOUR, "{:?}: not at the next poll", started.elapsed());
    world.server.push(LOW);
    assert_eq!(bob.added().await, 0, "the event does not say what to do");
}

#[tokio::test(start_paused = true)]
async fn without_events_a_pool_is_refilled_at_the_next_poll() {
    let world = World::new();
    world.server.refuse_streams();
    let mut bob = Maintained::bob(&world).await;
    assert_eq!(bob.added().await, 0);
    drain(&world, 6).await;
    let started = Instant::now();
    assert_eq!(bob.added().await, 6);
    assert!(started.elapsed() >= HOUR, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn after_a_restore_devices_refill_their_pools_within_minutes_and_not_all_at_once() {
    let devices: JoinSet<_> = (0..40).map(|_| time_to_refill()).collect();
    let mut times = devices.join_all().await;
    times.sort_unstable();
    assert!(times[39] <= Duration::from_secs(5 * 60), "{times:?}");
    let most = |half: &[Duration]| half[19] - half[0] > Duration::from_secs(30);
    assert!(times.windows(20).all(most), "half of them within half a minute: {times:?}");
}

/// Time from the restore of servers that were away for an hour until a device has new keys there.
async fn time_to_refill() -> Duration {
    let world = World::new();
    let mut bob = Maintained::bob(&world).await;
    bob.added().await;
    world.server.streams(1).await;
    world.server.back_up();
    world.server.refuse_streams();
    world.server.hang_up();
    tokio::time::sleep(HOUR).await;

    world.server.restore(Epoch(1_790_000_000_000));
    world.server.allow_streams();
    let restored = Instant::now();
    world.server.streams(2).await;
    // A server sends it when a stream opens, because the pool is empty.
    world.server.push(LOW);
    assert_eq!(bob.added().await, 15);
    restored.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_events_starts_one_run_in_a_second() {
    let world = World::new();
    let mut bob = Maintained::bob(&world).await;
    bob.added().await;
    world.server.streams(1).await;
    for _ in 0..100 {
        world.server.push(LOW);
    }
    let started = Instant::now();
    for _ in 0..10 {
        bob.added().await;
    }
    assert!(started.elapsed() >= Duration::from_secs(9), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn maintenance_retries_after_a_failure_and_ends_when_a_retry_cannot_help() {
    let world = World::new();
    let device = bob(&world).await;
    world.server.next(Fault::LoseRequest);
    let mut maintained = Maintained::start(device);
    maintained.added().await;
    // The device is removed: there is nothing to maintain.
    world.server.forget("bob");
    world.server.streams(1).await;
    world.server.push(LOW);
    assert!((&mut maintained.task).await.unwrap().is_ok());

    let device = bob(&world).await;
    world.server.rotate_as_copy("bob", 1);
    let ended = device.run_maintenance(drop).await;
    assert!(matches!(ended, Err(WriteError::KeyStoreRolledBack)), "{ended:?}");
}

#[tokio::test(start_paused = true)]
async fn a_device_list_is_read_when_it_changed() {
    let world = World::new();
    let user = User::new(&world, "bob");
    let bob = Maintained::start(user.device(1).await);
    world.server.streams(1).await;
    user.device(2).await;
    let reads = || world.server.calls().iter().filter(|call| call.path == "/v1/users/bob").count();
    let before = reads();
    for _ in 0..2 {
        world.server.push(Event::DeviceListChanged { seq: Seq(2) });
    }
    let pinned = || bob.device.core.store.pinned_device_list(bob.device.user()).unwrap();
    while pinned().map(|list| list.seq()) != Some(Seq(2)) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(reads(), before + 1);
}
