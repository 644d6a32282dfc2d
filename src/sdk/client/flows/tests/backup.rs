//! Backups: what is in one, and what a device does that was restored from one.

use oncekey_x3dh::Failure;

use super::*;
use crate::{
    fake_server::{Fault, counted},
    flows::WriteError,
    keystore::{Export, KeyStoreError, MissingPreKey},
};

/// The device of an export, in memory.
fn import(world: &World, export: &Export) -> TestClient {
    let store = SqliteKeyStore::in_memory().unwrap();
    Client::import(store, world.server.clone(), export).unwrap().with_config(world.config())
}

#[tokio::test]
async fn an_export_has_the_identity_and_the_pins_but_no_prekeys_and_sessions() {
    let world = World::new();
    let user = User::new(&world, "alice");
    let bob = world.published("bob", 1).await;
    let alice = user.device(1).await;
    alice.refresh_device_list(alice.user()).await.unwrap();
    let outgoing = first_message(&alice, "bob").await;
    // One change is rejected, one is pending.
    for (name, answer) in [("carol", Some(TrustDecision::Reject)), ("dora", None)] {
        world.published(name, 1).await;
        first_message(&alice, name).await;
        world.server.forget(name);
        world.published(name, 1).await;
        alice.refresh_device_list(&user_id(name)).await.unwrap_err();
        if let Some(answer) = answer {
            alice.resolve(&only_event(&alice), answer).unwrap();
        }
    }

    let lock = StoreSecret::passphrase("correct horse").unwrap();
    let bytes = alice.export().unwrap().to_bytes(&lock).unwrap();
    let restored = import(&world, &Export::from_bytes(&bytes, &lock).unwrap());
    assert_eq!(restored.address(), alice.address());
    assert_eq!(restored.identity(), alice.identity());
    let account = restored.core.device.account().map(|account| *account.public());
    assert_eq!(account, Some(*user.account().public()));
    for user in [alice.user(), bob.user()] {
        let list = restored.core.store.pinned_device_list(user).unwrap();
        assert!(list.is_some() && list == alice.core.store.pinned_device_list(user).unwrap());
    }
    for user in ["carol", "dora"] {
        let error = fetch(&restored, user).await.unwrap_err();
        assert_eq!(list_refusal(error), DeviceListRefused::AccountChanged);
    }
    assert_eq!(only_event(&restored), only_event(&alice));
    assert!(restored.session(outgoing.session.id).unwrap().is_none());
    let state = restored.core.store.state().unwrap();
    assert_eq!((state.registered, state.current, state.pending), (None, None, None));
    let error =
        restored.core.store.import(&alice.export().unwrap(), world.clock.now()).unwrap_err();
    assert!(matches!(error, KeyStoreError::DeviceExists), "{error}");
}

#[test]
fn an_export_opens_whole_and_with_its_own_key_or_not_at_all() {
    let alice = World::new().device("alice", 1);
    let lock = StoreSecret::Key(StoreKey::generate());
    let bytes = alice.export().unwrap().to_bytes(&lock).unwrap();
    for other in [unlock(), StoreSecret::passphrase("correct horse").unwrap()] {
        let error = Export::from_bytes(&bytes, &other).unwrap_err();
        assert!(matches!(error, KeyStoreError::Locked), "{error}");
    }
    for length in 0..bytes.len() {
        Export::from_bytes(&bytes[..length], &lock).expect_err(&format!("cut at {length}"));
        let mut changed = bytes.clone();
        changed[length] ^= 1;
        Export::from_bytes(&changed, &lock).expect_err(&format!("byte {length} changed"));
    }
    let seed = alice.core.device.identity().to_seed().unwrap();
    assert!(!bytes.windows(32).any(|window| window == *seed));
    Export::from_bytes(&bytes, &lock).unwrap();
}

/// The message was for a prekey that was discarded.
fn assert_discarded(device: &TestClient, message: &Outgoing) {
    let error = receive_error(device, &message.message);
    assert!(
        matches!(error, ReceiveError::UnknownSignedPreKey { why: MissingPreKey::Discarded, .. }),
        "{error}"
    );
}

#[tokio::test]
async fn a_restored_device_publishes_new_prekeys_and_opens_nothing_for_the_old_ones() {
    let (world, alice, bob) = alice_and_bob().await;
    let export = bob.export().unwrap();
    let read = first_message(&alice, "bob").await;
    let unread = first_message(&alice, "bob").await;
    open(&bob, &read);
    bob.rotate().await.unwrap();

    let restored = import(&world, &export);
    restored.publish(5).await.unwrap();
    let pool = world.server.pool("bob", 1);
    assert!(pool.len() == 5 && pool.iter().all(|id| *id > 9), "ids go on growing: {pool:?}");
    assert!(signed_prekey(&restored).await > 2);
    assert_discarded(&restored, &read);
    assert_discarded(&restored, &unread);
    assert_eq!(restored.core.failures()[&Failure::SpkUnknown], 2);
    open(&restored, &first_message(&alice, "bob").await);
    assert!(restored.maintain().await.unwrap().is_some());
}

#[tokio::test]
async fn an_old_copy_of_the_key_store_is_detected_before_it_uploads_anything() {
    for is_in_step in [false, true] {
        let world = World::new();
        let folder = tempfile::tempdir().unwrap();
        let alice = world.device("alice", 1);
        world.device_in(folder.path(), "bob").publish(5).await.unwrap();
        let copy = copy_of(folder.path());
        let bob = world.reopen(folder.path());
        let outgoing = first_message(&alice, "bob").await;
        open(&bob, &outgoing);
        bob.replenish(8).await.unwrap();

        let old = world.reopen(copy.path());
        if is_in_step {
            // Only the missing secrets give the copy away.
            let last_write = old.core.store.state().unwrap().last_write;
            world.server.lie(counted(move |counts| counts.last_write = last_write));
        }
        let uploads = world.uploads().len();
        let error = old.maintain().await.unwrap_err();
        assert!(matches!(error, WriteError::KeyStoreRolledBack), "{error}");
        assert!(!error.is_retryable());
        assert_eq!(world.uploads().len(), uploads);

        world.server.be_honest();
        old.discard_prekeys().await.unwrap();
        old.publish(8).await.unwrap();
        assert_eq!(
            old.maintain().await.unwrap().unwrap().pools.x25519.count,
            82,
            "the plan's pool"
        );
        assert_discarded(&old, &outgoing);
        open(&old, &first_message(&alice, "bob").await);
    }
}

#[tokio::test]
async fn an_old_copy_is_detected_after_its_device_was_removed() {
    for is_removed_by_itself in [false, true] {
        let world = World::new();
        let folder = tempfile::tempdir().unwrap();
        world.device_in(folder.path(), "bob").publish(5).await.unwrap();
        let copy = copy_of(folder.path());
        let bob = world.reopen(folder.path());
        if is_removed_by_itself {
            bob.remove().await.unwrap();
        } else {
            bob.rotate().await.unwrap();
            world.server.forget("bob");
        }
        world.clock.pass_hours(1);

        // The copy asks the servers with a write of its own, whose time must not hide anything.
        let old = world.reopen(copy.path());
        world.server.after(2, Fault::LoseReply);
        assert!(old.maintain().await.unwrap_err().is_retryable());
        for _ in 0..2 {
            assert!(matches!(old.maintain().await, Err(WriteError::KeyStoreRolledBack)));
        }
        assert!(bob.maintain().await.unwrap().is_none());
    }
}
