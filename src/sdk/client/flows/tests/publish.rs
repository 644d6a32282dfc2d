//! Writes of a device: sent, lost, refused and made again.

use oncekey_api::{Code, Problem, problem::Extensions};
use oncekey_types::{OneTimePreKeyId, Seq, SignedPreKeyId, limits};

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
    assert_eq!(published.pool.count, 450);
    assert_eq!(world.server.pool("bob", 1), (1..=450).collect::<Vec<_>>(), "ids grow from 1");
    assert_eq!(world.uploads().len(), 3, "one registration, two uploads");
    assert!(world.uploads().iter().all(|call| call.body.len() <= 64 * 1024));
    assert_secrets_are_held(&bob).await;
    let again = bob.publish(450).await.unwrap();
    assert_eq!(again.registration, published.registration);
    assert_eq!(world.uploads().len(), 3, "nothing to do the second time");
}

#[tokio::test]
async fn a_write_without_an_answer_is_sent_again_byte_for_byte_after_a_restart() {
    for fault in [Fault::LoseRequest, Fault::LoseReply] {
        let world = World::new();
        let folder = tempfile::tempdir().unwrap();
        let bob = world.device_in(folder.path(), "bob");
        bob.publish(2).await.unwrap();
        world.server.next(fault.clone());
        assert!(bob.rotate().await.unwrap_err().is_retryable());
        let lost = world.uploads().pop().unwrap();

        let bob = world.reopen(folder.path());
        let pool = bob.replenish(5).await.unwrap();
        let is_copy = |call: &&Call| (&call.path, &call.body) == (&lost.path, &lost.body);
        let copies = world.uploads().iter().filter(is_copy).count();
        assert_eq!(copies, 2, "after {fault:?}");
        assert_eq!(
            (pool.count, pool.signed_prekey),
            (5, Some(SignedPreKeyId(2))),
            "after {fault:?}"
        );
        assert_eq!(bob.core.store.state().unwrap().pending, None);
        assert_secrets_are_held(&bob).await;
    }
}

#[tokio::test]
async fn a_device_that_fell_behind_catches_up_with_what_the_server_has() {
    // A refusal names the conflict, or nothing.
    for refusal in [None, Some(Problem::new(Code::StaleSeq, ""))] {
        let world = World::new();
        let bob = world.device("bob", 1);
        bob.publish(3).await.unwrap();
        world.server.move_on("bob", 1, 10);
        refusal.into_iter().for_each(|problem| world.server.next(Fault::Refuse(problem)));
        let before = world.uploads().len();
        assert_eq!(bob.rotate().await.unwrap().signed_prekey, Some(SignedPreKeyId(12)));
        assert_eq!(world.uploads().len() - before, 2, "the second version fits");
        assert_eq!(bob.replenish(5).await.unwrap().count, 5);
        assert_eq!(world.server.pool("bob", 1), [14, 15, 16, 17, 18]);
        assert!(bob.core.store.state().unwrap().seq.0 > 11);
        assert_secrets_are_held(&bob).await;
    }
}

#[tokio::test]
async fn a_liar_cannot_use_up_the_ids_of_a_device() {
    let world = World::new();
    let bob = world.published("bob", 1).await;
    let before = world.uploads().len();
    let extensions = Extensions {
        seq: Some(Seq(u64::MAX)),
        signed_prekey: Some(SignedPreKeyId(u32::MAX)),
        highest: Some(OneTimePreKeyId(u32::MAX)),
        ..Extensions::default()
    };
    for _ in 0..10 {
        // What follows a refusal is a status, which is refused alike.
        let problem = Problem::with(Code::StaleSeq, "a lie", extensions.clone());
        world.server.next(Fault::Refuse(problem));
    }
    let error = bob.rotate().await.unwrap_err();
    assert!(matches!(error, WriteError::OutOfDate { .. }), "{error}");
    assert_eq!(world.uploads().len() - before, limits::RESYNCS_MAX);
    let state = bob.core.store.state().unwrap();
    assert!(state.seq.0 < 1 << 24, "{state:?}");
    assert!(state.highest_one_time_prekey.0 < 1 << 24, "{state:?}");
}

#[tokio::test]
async fn a_refused_write_is_not_sent_again() {
    let world = World::new();
    let bob = world.published("bob", 1).await;
    world.server.next(Fault::Refuse(Problem::new(Code::InvalidSignature, "no")));
    let error = bob.rotate().await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    assert_eq!(bob.core.store.state().unwrap().pending, None);
    bob.rotate().await.unwrap();
}

#[tokio::test]
async fn a_device_that_the_server_forgot_registers_again_with_new_keys() {
    let world = World::new();
    let bob = world.device("bob", 1);
    let first = bob.publish(3).await.unwrap();
    world.server.forget("bob");
    bob.rotate().await.unwrap_err();
    let second = bob.publish(3).await.unwrap();
    assert!(second.registration > first.registration);
    assert_eq!(world.server.pool("bob", 1), [4, 5, 6], "no id comes back");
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
    assert_eq!(bob.core.store.state().unwrap().registration, None);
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
    world.server.next(Fault::Refuse(Problem::new(Code::UnknownDevice, "")));
    world.server.next(Fault::LoseReply);
    bob.publish(3).await.unwrap_err();
    world.server.next(Fault::Refuse(Problem::new(Code::StaleSeq, "sent again")));
    assert!(bob.publish(5).await.unwrap().pool.count >= 5);
}
