//! The servers were lost, and others made from a backup take their place.

use oncekey_api::Code;
use oncekey_trust::protocol::DeviceListRefused;
use oncekey_types::{AccessKey, DeviceId, Epoch, HashedAccessKey};

use super::*;
use crate::{
    fake_server::Fault,
    flows::{ListError, WriteError},
};

/// The time on the clock of the world.
const EPOCH: Epoch = Epoch(1_790_000_000_000);

const POOL: PoolPlan = PoolPlan { watermark: 3, batch: 5, target: 8, covers_s: 0 };

fn config(world: &World) -> Config {
    Config { pool: POOL, ..world.config() }
}

fn device(world: &World) -> TestClient {
    world.device("bob", 1).with_config(config(world))
}

#[tokio::test]
async fn a_device_publishes_new_keys_and_none_that_were_issued_before() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = device(&world);
    bob.publish(4).await.unwrap();
    world.server.back_up();
    // Keys 5 to 8 are handed out after the backup, and so is a signed prekey.
    bob.maintain().await.unwrap();
    bob.publish(8).await.unwrap();
    let late = first_message(&alice, "bob").await;
    let current = Some(bob.rotate().await.unwrap());
    world.server.restore(EPOCH);

    let done = bob.maintain().await.unwrap().unwrap();
    assert_eq!(done.restored, Some(EPOCH));
    assert!(done.rotated > current, "{done:?}");
    assert_eq!(world.server.pool("bob", 1), (9..=16).collect::<Vec<_>>());
    open(&bob, &first_message(&alice, "bob").await);
    // The secrets of issued keys are kept.
    open(&bob, &late);
    let again = bob.maintain().await.unwrap().unwrap();
    assert_eq!((again.restored, again.added, again.rotated), (None, 0, None));
}

#[tokio::test]
async fn an_upload_without_an_answer_is_not_repeated_to_the_new_servers() {
    let world = World::new();
    let bob = device(&world);
    bob.publish(2).await.unwrap();
    world.server.back_up();
    world.server.after(1, Fault::LoseReply);
    // The old server has keys 3 to 8, and may have handed them out.
    let error = bob.maintain().await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    world.server.restore(EPOCH);
    let done = bob.maintain().await.unwrap().unwrap();
    assert_eq!((done.restored, done.added), (Some(EPOCH), 8));
    assert_eq!(world.server.pool("bob", 1), (9..=16).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_device_that_the_backup_does_not_have_registers_again() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = device(&world);
    world.server.back_up();
    bob.publish(4).await.unwrap();
    world.server.restore(EPOCH);
    let error = bob.replenish(5).await.unwrap_err();
    assert!(matches!(error, WriteError::Call(_)), "{error}");
    let done = bob.maintain().await.unwrap().unwrap();
    assert_eq!((done.restored, done.pools.x25519.count), (Some(EPOCH), 8));
    assert!(world.server.pool("bob", 1).iter().all(|id| *id > 4));
    open(&bob, &first_message(&alice, "bob").await);
    assert_eq!(bob.maintain().await.unwrap().unwrap().restored, None);
}

#[tokio::test]
async fn a_device_that_was_never_registered_is_not_registered_by_a_restore() {
    let world = World::new();
    let bob = device(&world);
    world.server.restore(EPOCH);
    assert!(bob.maintain().await.unwrap().is_none());
    bob.publish(4).await.unwrap();
    assert_eq!(world.server.pool("bob", 1).len(), 4);
}

#[tokio::test]
async fn of_two_installations_under_one_device_id_the_one_in_the_backup_keeps_it() {
    let world = World::new();
    let first = device(&world);
    let second = world.keyless("bob", 1);
    first.publish(2).await.unwrap();
    world.server.back_up();
    world.server.remove("bob", 1);
    second.publish(2).await.unwrap();
    world.server.restore(EPOCH);
    // Nothing shows the servers that the second one may take the number from the first.
    let error = second.maintain().await.unwrap_err();
    assert!(matches!(error, WriteError::Replaced), "{error}");
    assert_eq!(first.maintain().await.unwrap().unwrap().restored, Some(EPOCH));
    open(&first, &first_message(&world.device("alice", 1), "bob").await);
}

#[tokio::test]
async fn a_device_list_that_is_newer_than_the_backup_is_restored_without_an_alarm() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let user = User::new(&world, "bob");
    let bob = user.device(1).await.with_config(config(&world));
    let tablet = world.device("bob", 2);
    alice.refresh_device_list(bob.user()).await.unwrap();
    world.server.back_up();
    tablet.publish(1).await.unwrap();
    let list = bob.add_device(tablet.listed()).await.unwrap();
    alice.refresh_device_list(bob.user()).await.unwrap();
    world.server.restore(EPOCH);

    // Alice goes by the list that she knows, and sees no contradiction.
    let fetched = fetch(&alice, "bob").await.unwrap();
    assert!(fetched.bundles.iter().all(|bundle| bundle.bundle.is_ok()), "{fetched:?}");
    let behind = alice.refresh_device_list(bob.user()).await.unwrap_err();
    assert!(matches!(behind, ListError::Refused(DeviceListRefused::Behind { .. })), "{behind}");
    let is_alarmed = |client: &TestClient| {
        events(client)
            .iter()
            .any(|event| !matches!(event.kind, TrustEventKind::DevicesChanged { .. }))
    };
    assert!(!is_alarmed(&alice) && !is_alarmed(&bob));

    bob.maintain().await.unwrap();
    assert_eq!(world.server.list("bob"), Some(list.to_wire()));
    assert_eq!(alice.refresh_device_list(bob.user()).await.unwrap(), Some(list.clone()));
    assert!(!is_alarmed(&alice) && !is_alarmed(&bob));

    // From now on an older list is what it always was.
    bob.remove_device(DeviceId(2)).await.unwrap();
    alice.refresh_device_list(bob.user()).await.unwrap();
    world.server.show_list(Some(list.to_wire()));
    let refused = alice.refresh_device_list(bob.user()).await.unwrap_err();
    let is_rollback = matches!(refused, ListError::Refused(DeviceListRefused::Succession(_)));
    assert!(is_rollback, "{refused}");
    assert!(is_alarmed(&alice), "a list was rolled back");
}

#[tokio::test]
async fn a_device_makes_keys_for_the_current_epoch_of_its_servers() {
    let world = World::new();
    let bob = device(&world);
    bob.publish(8).await.unwrap();
    world.server.back_up();
    for epoch in [Epoch(EPOCH.0 + 1000), EPOCH] {
        world.server.restore(epoch);
        bob.rotate().await.unwrap();
        assert_eq!(bob.core.state().await.unwrap().epoch, epoch);
    }
}

#[tokio::test]
async fn the_status_shows_that_a_restore_has_brought_back_a_rotated_access_key() {
    let (world, _, bob) = alice_and_bob().await;
    let [old, new] = [1, 2].map(|number| AccessKey::from_bytes([number; 16]));
    let stored = async || bob.status().await.unwrap().server.access_key;
    let put = async |key: &AccessKey, shown| {
        let time = bob.publisher.put_access_key(key, shown).await?;
        Ok::<_, WriteError>(Some(HashedAccessKey { time, hash: key.hash_for(bob.user()) }))
    };
    let first = put(&old, None).await.unwrap();
    world.server.back_up();
    put(&new, first).await.unwrap();
    let Err(WriteError::Call(stale)) = put(&old, None).await else { panic!("not refused") };
    assert_eq!(stale.refusal().unwrap().code, Code::StaleWrite);

    world.server.restore(EPOCH);
    assert_eq!(stored().await, first);
    let again = put(&new, first).await.unwrap();
    assert_eq!(stored().await, again);
}
