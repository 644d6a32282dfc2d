//! How many round trips the client waits for. Time is paused, so the figures are exact.

use std::time::Duration;

use tokio::time::Instant;

use super::*;
use crate::{
    Preset,
    fake_server::{
        Region::{self, Asia, Eu},
        Regions, shown,
    },
    flows::UserFetched,
};

/// A world with Bob, whose account key is in the log.
async fn world_with_bob() -> (World, TestClient) {
    let world = World::new();
    let bob = User::new(&world, "bob").device(1).await;
    bob.replenish(20).await.unwrap();
    world.server.publish_log();
    (world, bob)
}

/// A registered device that checks the log, and has no connections yet.
async fn alice(world: &World, regions: &Regions, preset: Preset) -> Client {
    let alice = world.published(&format!("alice-{}", rand::random::<u64>()), 1).await;
    let tlog_policy = Some(world.server.tlog_policy());
    let config = Config { tlog_policy, clock: world.config().clock, ..preset.config() };
    alice.with_config(config).with_transport(regions.transport(regions.nearest_first()))
}

/// Opens a connection.
async fn connect(alice: &Client) {
    alice.status().await.unwrap();
}

async fn timed<T>(future: impl Future<Output = T>) -> (T, Duration) {
    let started = Instant::now();
    (future.await, started.elapsed())
}

/// Whether the session with `user` is verified, and how long the send took.
async fn send(alice: &Client, user: &str) -> (bool, Duration) {
    let (outgoing, took) = timed(first_message(alice, user)).await;
    (outgoing.session.peer.confirmed().is_some(), took)
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_requires_a_log_proof_looks_the_user_up_before_the_fetch() {
    let (world, _bob) = world_with_bob().await;
    for from in Region::ALL {
        let regions = Regions::new(&world.server, from);
        let alice = alice(&world, &regions, Preset::SecurityFirst).await;
        connect(&alice).await;
        let both = 2 * from.round_through(from);
        assert_eq!(send(&alice, "bob").await, (true, both), "{from:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_send_and_a_receive_take_one_round_trip_and_a_write_takes_two() {
    let (world, bob) = world_with_bob().await;
    for from in Region::ALL {
        let alice = alice(&world, &Regions::new(&world.server, from), Preset::default()).await;
        connect(&alice).await;
        let round = from.round_through(from);
        assert_eq!(send(&alice, "bob").await, (true, round), "first contact, {from:?}");
        assert_eq!(send(&alice, "bob").await, (true, round), "known, {from:?}");
        let message = first_message(&bob, alice.user().as_str()).await.message;
        let (received, took) = timed(alice.receive(&message, b"ad")).await;
        assert!(new_session(received.unwrap()).peer.confirmed().is_some());
        assert_eq!(took, round, "receive, {from:?}");
        let (rotated, took) = timed(alice.rotate()).await;
        assert_eq!((rotated.is_ok(), took), (true, 2 * round), "write, {from:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn many_new_contacts_take_few_rounds() {
    let world = World::new();
    let mut users = Vec::new();
    for number in 0..oncekey_types::limits::USERS_PER_FETCH_MAX {
        let new = NewDevice::new(user_id(&format!("bob-{number}")), 1).with_new_account();
        let bob = world.create(SqliteKeyStore::in_memory().unwrap(), new);
        bob.publish(3).await.unwrap();
        users.push(bob.user().clone());
    }
    world.server.publish_log();
    let regions = Regions::new(&world.server, Asia);
    let round = Asia.round_through(Asia);
    for (preset, count, at_most) in [
        // The last round is for opening connections.
        (Preset::AvailabilityFirst, 4, 2 * round),
        (Preset::SecurityFirst, 4, 3 * round),
        (Preset::AvailabilityFirst, users.len(), 4 * round),
    ] {
        let alice = alice(&world, &regions, preset).await;
        let (fetched, took) =
            timed(alice.fetch_many(&users[..count], &FetchManyOptions::default())).await;
        let bundle = |user: UserFetched| user.outcome.unwrap().bundles.remove(0);
        let bundles = fetched.unwrap().into_iter().map(|user| bundle(user).bundle.unwrap());
        assert_eq!(bundles.filter(|bundle| bundle.is_confirmed()).count(), count);
        assert!(took <= at_most, "{count} users, {preset}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_key_is_taken_of_one_of_many_users_who_is_not_in_the_log_that_is_required() {
    let (world, _bob) = world_with_bob().await;
    User::new(&world, "ann").device(1).await;
    let alice = alice(&world, &Regions::new(&world.server, Eu), Preset::SecurityFirst).await;
    let fetched =
        alice.fetch_many(&["bob", "ann"].map(user_id), &FetchManyOptions::default()).await.unwrap();
    let outcomes = fetched.iter().map(|fetched| (fetched.user.as_str(), fetched.outcome.is_ok()));
    assert_eq!(outcomes.collect::<Vec<_>>(), [("ann", false), ("bob", true)]);
    assert_eq!(world.server.pool("ann", 1).len(), 5);
}

/// Bob adds a device after the node has read him, and before the fetch is committed.
#[tokio::test(start_paused = true)]
async fn a_list_that_was_read_before_the_fetch_and_is_older_raises_no_alarm() {
    for preset in Preset::ALL {
        let (world, bob) = world_with_bob().await;
        let old = world.server.user("bob");
        bob.add_device(world.published("bob", 2).await.listed()).await.unwrap();
        let regions = Regions::new(&world.server, Eu);
        let alice = alice(&world, &regions, preset).await;
        let mut old = Some(old);
        regions.node(Eu).lie(shown(move |user| *user = old.take().unwrap_or(user.clone())));
        let fetched = fetch(&alice, "bob").await.unwrap();
        let bundles = fetched.bundles.iter().map(|device| device.bundle.as_ref().unwrap());
        assert_eq!(bundles.filter(|bundle| bundle.is_confirmed()).count(), 2, "{preset}");
        assert_eq!(devices_changed(&only_event(&alice)), (vec![2], vec![]), "{preset}");
    }
}
