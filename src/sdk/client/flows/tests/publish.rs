//! Writes of a device: sent, lost, refused and made again.

use oncekey_api::{Code, Problem};

use super::*;
use crate::{fake_server::Fault, flows::WriteError};

/// Every key that the server may hand out has its secret here.
async fn assert_secrets_are_held(client: &TestClient) {
    assert_eq!(client.status().await.unwrap().missing_secrets, 0);
}

#[tokio::test]
async fn publishing_registers_once_and_fills_the_pool_in_uploads_of_the_allowed_size() {
    let world = World::new();
    let bob = world.device("bob", 1);
    let published = bob.publish(450).await.unwrap();
    assert_eq!(published.x25519.count, 450);
    assert_eq!(world.server.pool("bob", 1), (1..=450).collect::<Vec<_>>(), "ids grow from 1");
    assert_eq!(world.uploads().len(), 3, "one registration, two uploads");
    assert!(world.uploads().iter().all(|call| call.body.len() <= 64 * 1024));
    assert_secrets_are_held(&bob).await;
    bob.publish(450).await.unwrap();
    assert_eq!(world.uploads().len(), 3, "nothing to do the second time");
}

#[tokio::test]
async fn a_write_without_an_answer_is_sent_again_byte_for_byte_after_a_restart() {
    for fault in [Fault::LoseRequest, Fault::LoseReply] {
        let world = World::new();
        let folder = tempfile::tempdir().unwrap();
        let bob = world.device_in(folder.path(), "bob");
        bob.publish(2).await.unwrap();
        world.server.after(1, fault.clone());
        assert!(bob.rotate().await.unwrap_err().is_retryable());
        let lost = world.uploads().pop().unwrap();

        let bob = world.reopen(folder.path());
        let pools = bob.replenish(5).await.unwrap();
        let is_copy = |call: &&Call| (&call.path, &call.body) == (&lost.path, &lost.body);
        let copies = world.uploads().iter().filter(is_copy).count();
        assert_eq!(copies, 2, "after {fault:?}");
        assert_eq!((pools.x25519.count, signed_prekey(&bob).await), (5, 2), "after {fault:?}");
        assert_eq!(bob.core.store.state().unwrap().pending, None);
        assert_secrets_are_held(&bob).await;
    }
}

#[tokio::test]
async fn a_key_store_that_another_copy_has_overtaken_writes_nothing() {
    let world = World::new();
    let bob = world.published("bob", 1).await;
    world.server.rotate_as_copy("bob", 1);
    world.clock.pass_hours(1);

    let before = world.uploads().len();
    for error in [
        bob.rotate().await.unwrap_err(),
        bob.replenish(20).await.unwrap_err(),
        bob.publish(20).await.unwrap_err(),
        bob.maintain().await.unwrap_err(),
    ] {
        assert!(matches!(error, WriteError::KeyStoreRolledBack), "{error}");
    }
    assert_eq!(world.uploads().len(), before);
}

#[tokio::test]
async fn a_pending_write_that_another_copy_has_superseded_does_not_count_as_published() {
    let world = World::new();
    let bob = world.published("bob", 1).await;
    world.server.after(1, Fault::LoseRequest);
    bob.rotate().await.unwrap_err();
    world.server.rotate_as_copy("bob", 1);

    assert!(matches!(bob.maintain().await, Err(WriteError::KeyStoreRolledBack)));
    let state = bob.core.store.state().unwrap();
    assert_eq!((state.pending, state.current.unwrap().0), (None, 1));
}

#[tokio::test]
async fn a_refused_write_is_not_sent_again() {
    let world = World::new();
    let bob = world.published("bob", 1).await;
    world.server.after(1, Fault::Refuse(Problem::new(Code::InvalidSignature, "no")));
    let error = bob.rotate().await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    assert_eq!(bob.core.store.state().unwrap().pending, None);
    bob.rotate().await.unwrap();
}

#[tokio::test]
async fn a_device_that_the_server_forgot_registers_again_with_new_keys() {
    let world = World::new();
    let bob = world.device("bob", 1);
    bob.publish(3).await.unwrap();
    world.server.forget("bob");
    bob.rotate().await.unwrap_err();
    bob.publish(3).await.unwrap();
    let pool = world.server.pool("bob", 1);
    assert!(pool.len() == 3 && pool[0] > 3, "no id comes back: {pool:?}");
}

#[tokio::test]
async fn a_device_is_removed_when_the_server_does_not_know_it() {
    let world = World::new();
    let bob = world.published("bob", 1).await;
    world.server.next(Fault::LoseReply);
    bob.remove().await.unwrap_err();
    bob.remove().await.unwrap();
    let no_key = Problem::new(Code::RequestSignatureInvalid, "no such key");
    world.server.next(Fault::Refuse(no_key));
    bob.remove().await.unwrap();
    assert_eq!(bob.core.store.state().unwrap().registered, None);
    bob.publish(1).await.unwrap();
}

#[tokio::test]
async fn an_installation_that_was_replaced_learns_of_it_and_does_not_fight() {
    let world = World::new();
    let old = world.published("bob", 1).await;
    let new = world.keyless("bob", 1);
    let refused = new.publish(3).await.unwrap_err();
    assert!(matches!(refused, WriteError::Replaced), "the number is taken: {refused}");
    world.server.remove("bob", 1);
    new.publish(3).await.unwrap();
    for error in [old.publish(9).await.unwrap_err(), old.replenish(9).await.unwrap_err()] {
        assert!(matches!(error, WriteError::Replaced), "{error}");
        assert!(!error.is_retryable());
    }
    new.publish(9).await.unwrap();
}

#[tokio::test]
async fn a_registration_whose_answer_was_lost_for_good_is_still_the_devices_own() {
    let world = World::new();
    let bob = world.keyless("bob", 1);
    bob.publish(9).await.unwrap();
    world.server.forget("bob");
    world.clock.pass_hours(1);
    world.server.after(1, Fault::LoseReply);
    bob.publish(3).await.unwrap_err();
    world.server.next(Fault::Refuse(Problem::new(Code::StaleWrite, "sent again")));
    assert!(bob.publish(5).await.unwrap().x25519.count >= 5);
}
