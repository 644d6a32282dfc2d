//! What a device costs while nobody writes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use oncekey_trust::{Decision, Evidence};
use oncekey_types::UserId;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::world::{HOUR, World, restore_backup, store_secret};
use crate::{
    Config, Messenger,
    fake_server::{Region, Regions},
    flows::{Client, NewDevice},
    keystore::SqliteKeyStore,
};

const CONTACTS: usize = 11;

async fn open_alice(regions: &Regions, config: Config) -> (Messenger, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    (open_alice_in(&folder, regions, config).await, folder)
}

async fn open_alice_in(folder: &TempDir, regions: &Regions, config: Config) -> Messenger {
    let nodes = regions.transport(regions.nearest_first());
    let address = "alice/1".parse().unwrap();
    let alice = Messenger::open(folder, store_secret(), nodes, address, config).await.unwrap();
    alice.sync().await.unwrap();
    alice
}

/// Alice, who knows three nodes and has written to [`CONTACTS`] users.
async fn alice_with_contacts(
    world: &World,
    regions: &Regions,
    config: Config,
) -> (Messenger, TempDir) {
    let (alice, folder) = open_alice(regions, config).await;
    for number in 0..CONTACTS {
        let user = UserId::new(format!("contact{number}")).unwrap();
        let new = NewDevice::new(user.clone(), 1).with_new_account();
        let store = SqliteKeyStore::in_memory().unwrap();
        let contact = Client::create(store, world.server.clone(), new).unwrap();
        contact.with_config(world.config()).publish(0).await.unwrap();
        world.server.publish_log();
        // A whole conversation would take most of the test's time.
        alice.directory().apply(&user, (), |()| Evidence::Decision(Decision::Write)).await.unwrap();
        alice.devices(user.as_str()).await.unwrap();
    }
    (alice, folder)
}

/// Syncs once an hour for a day, and returns the paths of the requests.
async fn idle_day(world: &World, regions: &Regions, alice: &Messenger) -> Vec<String> {
    let paths = Arc::new(Mutex::new(Vec::new()));
    for region in Region::ALL {
        let paths = Arc::clone(&paths);
        regions.node(region).lie(Box::new(move |call, _| paths.lock().push(call.path.clone())));
    }
    for _ in 0..24 {
        world.pass(HOUR);
        world.server.publish_log();
        assert_eq!(alice.sync().await.unwrap(), HOUR);
        assert!(alice.outbox().await.unwrap().is_empty());
    }
    paths.lock().clone()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_idle_day_takes_fifty_requests_at_most_and_contacts_are_checked_in_turn() {
    let mut counts = Vec::new();
    for has_log in [false, true] {
        let world = World::new();
        let regions = Regions::new(&world.server, Region::Eu).without_handshakes();
        let tlog_policy = has_log.then(|| world.server.tlog_policy());
        let config = Config { tlog_policy, ..world.config() };
        let (alice, _folder) = alice_with_contacts(&world, &regions, config).await;
        let mut paths = idle_day(&world, &regions, &alice).await;
        let second_day = idle_day(&world, &regions, &alice).await;
        counts.push(second_day.len());

        paths.extend(second_day);
        paths.retain(|path| path.contains("contact"));
        paths.sort();
        paths.dedup();
        assert!(paths.len() >= 10, "{paths:?}");
        assert!(alice.inbox().await.unwrap().is_empty());
    }
    assert!(counts.iter().all(|count| (24..=50).contains(count)), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restored_device_checks_its_contacts_in_turn() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu).without_handshakes();
    let (alice, _folder) = alice_with_contacts(&world, &regions, world.config()).await;
    let backup = alice.backup(store_secret()).await.unwrap();
    world.server.take_calls();
    restore_backup(&world, backup).await;
    let calls = world.server.take_calls();
    assert_eq!(calls.iter().filter(|call| call.path.contains("contact")).count(), 5);
}

#[tokio::test]
async fn a_sync_does_no_work_for_an_idle_contact() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let instructions = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&instructions);
    alice.core.store.watch(move || _ = counter.fetch_add(1, Ordering::Relaxed));
    let mut costs = Vec::new();
    for number in 0..4 {
        let contact = world.first(&format!("contact{number}/1")).await;
        world.exchange(&alice, &contact).await;
        alice.sync().await.unwrap();
        instructions.store(0, Ordering::Relaxed);
        alice.sync().await.unwrap();
        alice.trust_events().await.unwrap();
        costs.push(instructions.load(Ordering::Relaxed));
    }
    assert_eq!(costs[1], costs[3], "instructions of SQLite: {costs:?}");
}

#[tokio::test(start_paused = true)]
async fn an_idle_device_warns_of_a_reset_at_its_next_sync() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu).without_handshakes();

    // The fake server sees no signature behind HTTP, and would take the account for one of tokens.
    let folder = world.first("alice/1").await.close();
    let alice = open_alice_in(&folder, &regions, world.config()).await;
    world.server.approve_new_account_keys();
    world.install("alice/2").await.reset_account_key().await.unwrap();

    world.pass(HOUR);
    alice.sync().await.unwrap();
    assert!(alice.inbox().await.unwrap()[0].to_string().contains("about to take over"));
}
