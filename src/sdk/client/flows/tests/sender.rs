//! Anybody can write a first message and claim a name.

use oncekey_types::DeviceId;

use super::*;
use crate::{fake_server::Fault, keystore::Peer};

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
        assert!(
            matches!(error, ReceiveError::Untrusted(Reason::NotListed)),
            "{user}/{device}: {error}"
        );
    }
    assert_eq!(events(&carol), []);
    let pool = world.server.pool("anna", 1);
    for device in [&alice, &anna] {
        assert_eq!(peer(&carol, device).await, verified(device));
    }
    assert_eq!(events(&carol), []);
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

    dora.refresh_device_list(alice.user()).await.unwrap();
    assert_eq!(dora.session(offline.id).unwrap().unwrap().peer, verified(&alice));
    let forged = dora.session(forged.id).unwrap().unwrap();
    assert!(forged.is_ended && forged.keys.is_none());
    assert_eq!(forged.peer, claimed(&alice));
    assert_eq!(events(&dora), []);
}

#[tokio::test]
async fn an_impostor_raises_no_trust_event_about_a_known_user() {
    let world = World::new();
    let carol = world.published("carol", 1).await;
    let alice = world.published("alice", 1).await;
    peer(&carol, &alice).await;
    let forged = first_message(&world.device("alice", 1), "carol").await.message;
    world.clock.pass_hours(1);
    let error = receive_error(&carol, &forged);
    assert!(matches!(error, ReceiveError::Untrusted(Reason::Unavailable)), "{error}");
    let error = carol.receive(&forged, b"ad").await.unwrap_err();
    assert!(matches!(error, ReceiveError::Untrusted(Reason::NotListed)), "{error}");
    assert_eq!(events(&carol), []);

    // The same message raises a trust event once the servers show its key.
    world.server.forget("alice");
    let new = world.published("alice", 1).await;
    let message = first_message(&new, "carol").await.message;
    let error = carol.receive(&message, b"ad").await.unwrap_err();
    assert!(matches!(error, ReceiveError::Untrusted(Reason::Undecided)), "{error}");
    carol.resolve(&only_event(&carol), TrustDecision::Accept).unwrap();
    new_session(carol.receive(&message, b"ad").await.unwrap());
}

#[tokio::test]
async fn a_device_that_was_removed_writes_no_more_though_its_key_is_pinned() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let phone = User::new(&world, "bob").device(1).await;
    let laptop = world.published("bob", 2).await;
    phone.add_device(laptop.listed()).await.unwrap();
    assert_eq!(peer(&alice, &laptop).await, verified(&laptop));
    phone.remove_device(DeviceId(2)).await.unwrap();

    let first = first_message(&laptop, "alice").await.message;
    let second = first_message(&laptop, "alice").await.message;
    world.server.next(Fault::LoseRequest);
    let received = new_session(alice.receive(&first, b"ad").await.unwrap());
    assert_eq!(received.peer, claimed(&laptop), "no server answers");

    let error = alice.receive(&second, b"ad").await.unwrap_err();
    assert!(matches!(error, ReceiveError::Untrusted(Reason::NotListed)), "{error}");
    assert!(alice.session(received.id).unwrap().unwrap().is_ended);
}

#[tokio::test]
async fn a_replica_without_a_quorum_confirms_no_sender() {
    let (world, alice, bob) = alice_and_bob().await;
    alice.publish(1).await.unwrap();
    world.server.cut_off(Some(world.clock.now()));
    assert_eq!(peer(&bob, &alice).await, claimed(&alice));

    let refreshed_peer = async || {
        bob.refresh_device_list(alice.user()).await.unwrap();
        bob.sessions_to_continue().unwrap().remove(0).peer
    };
    assert_eq!(refreshed_peer().await, claimed(&alice));
    world.server.cut_off(None);
    assert_eq!(refreshed_peer().await, verified(&alice));
}
