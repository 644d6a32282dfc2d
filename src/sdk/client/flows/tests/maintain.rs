//! What a device does when it is maintained.

use oncekey_types::SignedPreKeyId;

use super::*;
use crate::keystore::MissingPreKey;

/// A device with a small pool.
fn device(world: &World) -> TestClient {
    world.device("bob", 1).with_config(Config { pool: SMALL_POOL, ..world.config() })
}

#[tokio::test]
async fn a_device_that_is_not_registered_has_nothing_to_do() {
    let world = World::new();
    assert!(device(&world).maintain().await.unwrap().is_none());
    assert_eq!(world.server.calls().len(), 0);
}

#[tokio::test]
async fn keys_are_added_at_the_watermark_and_not_before() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = device(&world);
    bob.publish(12).await.unwrap();
    for (added, count) in [(0, 11), (5, 15)] {
        first_message(&alice, "bob").await;
        let done = bob.maintain().await.unwrap().unwrap();
        assert_eq!((done.added, done.pools.x25519.count), (added, count));
    }
    let before = world.uploads().len();
    assert_eq!(bob.maintain().await.unwrap().unwrap().added, 0);
    assert_eq!(world.uploads().len(), before);
}

#[tokio::test]
async fn a_server_that_wants_more_keys_gets_them_and_no_more_than_a_pool() {
    let world = World::new();
    let bob = device(&world);
    bob.publish(15).await.unwrap();
    for (low_watermark, count) in [(40, 45), (u32::MAX, 1000)] {
        world.server.low_watermark(low_watermark);
        assert_eq!(bob.maintain().await.unwrap().unwrap().pools.x25519.count, count);
    }
}

#[tokio::test]
async fn the_signed_prekey_is_rotated_on_the_seventh_day() {
    let world = World::new();
    let bob = device(&world);
    assert!(bob.maintain().await.unwrap().is_none(), "not registered");
    bob.publish(15).await.unwrap();
    world.clock.pass_hours(7 * 24 - 1);
    let done = bob.maintain().await.unwrap().unwrap();
    assert_eq!((done.rotated, done.next_run_after.as_secs()), (None, 3600));
    world.clock.pass_hours(1);
    assert_eq!(bob.maintain().await.unwrap().unwrap().rotated.unwrap().0, 2);
    assert!(bob.maintain().await.unwrap().unwrap().rotated.is_none());
    world.clock.pass_days(7);
    assert_eq!(bob.maintain().await.unwrap().unwrap().rotated, Some(SignedPreKeyId(3)));
}

#[tokio::test]
async fn an_error_says_why_a_prekey_is_missing() {
    let world = World { one_time_kem_prekeys: 1, ..World::new() };
    let bob = world.published("bob", 1).await;
    let message = first_message(&world.device("alice", 1), "bob").await;
    // … u32 spk_id ‖ u32 opk_id ‖ u32 kem_id ‖ lp(kem_ct) ‖ u32 len ‖ ct
    let opk_id = message.message.len() - (5 + 16) - 4 - (2 + 1568) - 4 - 4;
    let refusal = |at: usize, id: u32| {
        let mut message = message.message.clone();
        message[at..at + 4].copy_from_slice(&id.to_be_bytes());
        receive_error(&bob, &message)
    };
    let error = refusal(opk_id - 4, 77);
    assert!(
        matches!(error, ReceiveError::UnknownSignedPreKey { why: MissingPreKey::NeverMade, .. }),
        "{error}"
    );
    assert_eq!(error.to_string(), "signed prekey 77 was never created on this device");
    let error = refusal(opk_id, 77).to_string();
    assert_eq!(error, "one-time prekey 77 was never created on this device");
    // The KEM prekey has taken this id, so the key store has no row for it.
    let error = refusal(opk_id, 10).to_string();
    assert_eq!(error, "one-time prekey 10 is too old to be remembered");
    open(&bob, &message);
    bob.discard_prekeys().await.unwrap();
    let error = receive_error(&bob, &message.message).to_string();
    assert_eq!(error, "signed prekey 1 was discarded when the device was restored");
}

#[tokio::test]
async fn processes_that_share_a_key_store_raise_no_alarm() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let alice = world.device("alice", 1);
    world.device_in(folder.path(), "bob");
    let started = || async {
        let bob = world.reopen(folder.path());
        bob.publish(9).await.unwrap();
        for round in 0..5 {
            bob.maintain().await.unwrap().unwrap();
            bob.rotate().await.unwrap();
            bob.replenish(90 + 10 * round).await.unwrap();
            open(&bob, &first_message(&alice, "bob").await);
        }
    };
    tokio::join!(started(), started(), started());
    assert_eq!(events(&world.reopen(folder.path())), []);
    faults::assert_nothing_is_used_twice(&world);
}
