//! Anybody can write a first message and claim a name.

use oncekey_types::DeviceId;

use super::*;
use crate::{fake_server::Fault, keystore::Peer, protocol::TrustDecision};

fn verified(device: &TestClient) -> Peer {
    Peer::Confirmed(device.address().clone())
}

fn claimed(device: &TestClient) -> Peer {
    Peer::Unverified { claimed: device.address().clone() }
}

/// The sender that a new message of `from` shows.
async fn peer(to: &TestClient, from: &TestClient) -> Peer {
    let message = first_message(from, to.user().as_str()).await.message;
    new_session(to.receive(&message, b"ad").await.unwrap()).peer
}

#[tokio::test]
async fn whoever_claims_the_name_of_another_is_refused_and_leaves_no_trace() {
    let world = World::new();
    let carol = world.published("carol", 1).await;
    let alice = User::new(&world, "alice").device(1).await;
    let anna = world.published("anna", 1).await;
    let gone = world.published("gone", 1).await;
    gone.remove().await.unwrap();
    // Each with keys of Eve's; alice has no second device, and nobody is called zed.
    for (user, device) in [("alice", 1), ("alice", 2), ("anna", 1), ("gone", 1), ("zed", 1)] {
        let eve = world.device(user, device);
        let message = first_message(&eve, "carol").await.message;
        let error = carol.receive(&message, b"ad").await.unwrap_err();
        assert!(matches!(error, ReceiveError::SenderNotRegistered), "{user}/{device}: {error}");
        assert_eq!(
            carol.store.trust(eve.user()).unwrap().pinned_identity(eve.address().device()),
            None,
            "{user}/{device}"
        );
    }
    assert_eq!(pending_changes(&carol), []);
    let pool = world.server.pool("anna", 1);
    for device in [&alice, &anna] {
        assert_eq!(peer(&carol, device).await, verified(device));
    }
    assert_eq!(pending_changes(&carol), []);
    assert_eq!(world.server.pool("anna", 1), pool, "asking about a sender uses no prekey");
}

#[tokio::test]
async fn a_name_that_was_claimed_offline_stays_free_for_its_owner() {
    let world = World::new();
    let dora = world.published("dora", 1).await;
    let alice = User::new(&world, "alice").device(1).await;
    let eve = world.device("alice", 1);
    let forged = open(&dora, &first_message(&eve, "dora").await);
    assert_eq!(forged.peer, claimed(&alice));

    let offline = open(&dora, &first_message(&alice, "dora").await);
    assert_eq!(offline.peer, claimed(&alice));
    let known = dora.confirm_peer(offline.id).await.unwrap().unwrap();
    assert_eq!(known.peer, verified(&alice));

    let error = dora.confirm_peer(forged.id).await.unwrap_err();
    assert!(matches!(error, ReceiveError::SenderNotRegistered), "{error}");
    assert_eq!(dora.session(forged.id).unwrap().unwrap().peer, claimed(&alice));
    dora.resolve(&only_change(&dora), TrustDecision::Accept).unwrap();
    let is_ended = |id| dora.session(id).unwrap().unwrap().is_ended;
    assert_eq!([is_ended(forged.id), is_ended(known.id)], [true, false]);
}

#[tokio::test]
async fn an_impostor_raises_no_trust_event_about_a_known_user() {
    let world = World::new();
    let carol = world.published("carol", 1).await;
    let alice = world.published("alice", 1).await;
    peer(&carol, &alice).await;
    let forged = first_message(&world.device("alice", 1), "carol").await.message;
    let error = receive_error(&carol, &forged);
    assert!(matches!(error, ReceiveError::SenderNotConfirmed), "{error}");
    let error = carol.receive(&forged, b"ad").await.unwrap_err();
    assert!(matches!(error, ReceiveError::SenderNotRegistered), "{error}");
    assert_eq!(pending_changes(&carol), []);

    // The same message raises a trust event once the servers show its key.
    world.server.remove("alice", 1);
    let new = world.published("alice", 1).await;
    let message = first_message(&new, "carol").await.message;
    let error = carol.receive(&message, b"ad").await.unwrap_err();
    let ReceiveError::IdentityChanged(changed) = error else { panic!("{error}") };
    let pending = only_change(&carol);
    assert_eq!(pending.change, TrustChange::Identity(*changed));
    carol.resolve(&pending, TrustDecision::Accept).unwrap();
    new_session(carol.receive(&message, b"ad").await.unwrap());
}

#[tokio::test]
async fn a_device_that_was_removed_writes_no_more_though_its_key_is_pinned() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let phone = User::new(&world, "bob").device(1).await;
    let laptop = world.published("bob", 2).await;
    phone.add_device(laptop.listed()).await.unwrap();
    // Its user has no signed device list.
    let carol = world.published("carol", 1).await;
    for device in [&laptop, &carol] {
        assert_eq!(peer(&alice, device).await, verified(device));
    }
    phone.remove_device(DeviceId(2)).await.unwrap();
    carol.remove().await.unwrap();
    for device in [&laptop, &carol] {
        let first = first_message(device, "alice").await.message;
        let second = first_message(device, "alice").await.message;
        world.server.next(Fault::LoseRequest);
        let received = new_session(alice.receive(&first, b"ad").await.unwrap());
        assert_eq!(received.peer, claimed(device), "no server answers");
        let late = alice.confirm_peer(received.id).await.unwrap_err();
        let error = alice.receive(&second, b"ad").await.unwrap_err();
        for error in [late, error] {
            assert!(matches!(error, ReceiveError::SenderNotRegistered), "{error}");
        }
    }
}

#[tokio::test]
async fn a_replica_without_a_quorum_confirms_no_key_that_is_on_no_list() {
    let (world, alice, bob) = alice_and_bob().await;
    world.server.cut_off(Some(world.clock.now()));
    let session = first_message(&alice, "bob").await.session;
    assert_eq!(session.peer, claimed(&bob));

    world.server.cut_off(None);
    assert_eq!(alice.confirm_peer(session.id).await.unwrap().unwrap().peer, verified(&bob));
}
