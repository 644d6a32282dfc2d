//! All servers go back to an earlier state, and keep their epoch.

use oncekey_api::{keys::PublishKeys, report::Reason};
use oncekey_types::{DeviceId, Epoch};

use super::*;
use crate::{
    fake_server::{Fault, counted},
    flows::WriteError,
};

fn reported(world: &World) -> u32 {
    world.server.reports().iter().filter_map(|report| report.0.get(&Reason::ClusterRollback)).sum()
}

/// Bob with a device list and a full pool, as the snapshot has him.
async fn snapshot_with_bob(world: &World) -> TestClient {
    let bob = User::new(world, "bob").device(1).await;
    bob.maintain().await.unwrap();
    world.server.back_up();
    bob
}

/// Rolls the servers back. Bob must replace his pool, report it once, and raise no alarm.
async fn assert_repairs(world: &World, bob: &TestClient) {
    let newest = bob.core.state().await.unwrap().highest_one_time_prekey;
    let list = world.server.list("bob");
    assert_eq!(reported(world), 0);
    world.server.roll_back();
    for _ in 0..2 {
        bob.maintain().await.unwrap().unwrap();
        assert!(world.server.pool("bob", 1)[0] > newest.0);
        assert_eq!(world.server.list("bob"), list);
        assert_eq!(reported(world), 1);
    }
    assert_eq!(events(bob), []);
    open(bob, &first_message(&world.device("carol", 1), "bob").await);
}

#[tokio::test]
async fn a_lost_write_reveals_a_rollback() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    bob.rotate().await.unwrap();
    assert_repairs(&world, &bob).await;
}

#[tokio::test]
async fn a_pending_write_does_not_hide_a_lost_one() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    bob.rotate().await.unwrap();
    world.server.after(1, Fault::LoseReply);
    bob.rotate().await.unwrap_err();
    assert_repairs(&world, &bob).await;
}

#[tokio::test]
async fn a_rotation_on_request_does_not_hide_a_lost_write() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    let waiting = world.server.pool("bob", 1)[0];
    bob.rotate().await.unwrap();
    world.server.roll_back();

    bob.rotate().await.unwrap();
    bob.maintain().await.unwrap().unwrap();
    assert!(!world.server.pool("bob", 1).contains(&waiting));
    assert_eq!(reported(&world), 1);
}

#[tokio::test]
async fn a_device_that_has_seen_its_removal_does_not_come_back_with_a_rollback() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    let removed = world.published("bob", 2).await;
    bob.add_device(removed.listed()).await.unwrap();
    removed.refresh_device_list(bob.user()).await.unwrap();
    bob.remove_device(DeviceId(2)).await.unwrap();
    assert!(removed.maintain().await.unwrap().is_none());
    world.server.roll_back();
    assert!(removed.maintain().await.unwrap().is_none());
}

#[tokio::test]
async fn a_repair_registers_the_device_only_unless_it_was_removed() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    bob.rotate().await.unwrap();
    world.server.roll_back();
    bob.maintain().await.unwrap();

    let calls = world.server.calls();
    let body_of = |call: &Call| serde_json::from_slice::<PublishKeys>(&call.body).ok();
    let mut publishes = calls.iter().rev().filter_map(body_of);
    let repair = publishes.find(|publish| publish.authentication_key.is_some());
    assert!(repair.unwrap().unless_removed);
}

#[tokio::test]
async fn a_used_prekey_reveals_a_rollback() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    open(&bob, &first_message(&world.device("alice", 1), "bob").await);
    assert_repairs(&world, &bob).await;
}

#[tokio::test]
async fn a_used_kem_prekey_alone_reveals_a_rollback() {
    let world = World::new();
    let config = || Config { one_time_kem_prekeys: 1, ..world.config() };
    let bob = world.device("bob", 1).with_config(config());
    bob.publish(1).await.unwrap();
    // This takes the only prekey for X25519, and no KEM prekey.
    world.server.bundle("bob");
    world.server.back_up();
    open(&bob, &first_message(&world.device("alice", 1).with_config(config()), "bob").await);
    assert_repairs(&world, &bob).await;
}

#[tokio::test]
async fn a_prekey_that_had_left_the_pool_reveals_a_rollback_and_still_opens_its_message() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    let late = first_message(&world.device("alice", 1), "bob").await;
    assert_eq!(bob.maintain().await.unwrap().unwrap().added, 0);
    assert_repairs(&world, &bob).await;
    open(&bob, &late);
}

#[tokio::test]
async fn lost_lists_reveal_a_rollback_and_only_listed_devices_come_back() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    let pair = async |number| {
        let device = world.published("bob", number).await;
        bob.add_device(device.listed()).await.unwrap();
        device
    };
    let old = pair(2).await;
    world.server.back_up();
    let new = pair(3).await;
    let kept = pair(4).await;
    bob.remove_device(DeviceId(2)).await.unwrap();
    bob.remove_device(DeviceId(3)).await.unwrap();
    assert_repairs(&world, &bob).await;
    assert!(old.maintain().await.unwrap().is_none());
    assert!(new.maintain().await.unwrap().is_none());
    assert!(kept.maintain().await.unwrap().is_some());
}

#[tokio::test]
async fn a_user_that_the_old_state_lacks_comes_back_also_with_a_pending_write() {
    let world = World::new();
    world.server.back_up();
    let bob = User::new(&world, "bob").device(1).await;
    world.server.after(1, Fault::LoseReply);
    bob.rotate().await.unwrap_err();
    assert_repairs(&world, &bob).await;
}

#[tokio::test]
async fn neither_a_restore_nor_a_removal_is_taken_for_a_rollback() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    bob.rotate().await.unwrap();
    bob.add_device(world.device("bob", 2).listed()).await.unwrap();
    world.server.restore(Epoch(1_790_000_000_000));
    bob.maintain().await.unwrap().unwrap();
    world.server.forget("bob");
    assert!(bob.maintain().await.unwrap().is_none());
    assert_eq!(reported(&world), 0);
}

#[tokio::test]
async fn an_old_copy_of_a_key_store_is_still_detected_after_a_rollback() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    world.device_in(folder.path(), "bob").publish(5).await.unwrap();
    let copy = copy_of(folder.path());
    let bob = world.reopen(folder.path());
    bob.rotate().await.unwrap();
    world.server.back_up();
    bob.rotate().await.unwrap();
    world.server.roll_back();
    let error = world.reopen(copy.path()).maintain().await.unwrap_err();
    assert!(matches!(error, WriteError::KeyStoreRolledBack), "{error}");
    assert_repairs(&world, &bob).await;
}

#[tokio::test]
async fn servers_that_pretend_to_be_behind_destroy_no_secret() {
    let world = World::new();
    let bob = snapshot_with_bob(&world).await;
    let list = world.server.list("bob");
    let late = first_message(&world.device("alice", 1), "bob").await;
    world.server.lie(counted(|counts| counts.last_write = TimestampMs(0)));
    let error = bob.maintain().await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    world.server.be_honest();
    bob.maintain().await.unwrap().unwrap();
    assert_eq!(world.server.list("bob"), list);
    open(&bob, &late);
}
