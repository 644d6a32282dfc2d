//! First messages, and the sessions that they start.

use std::sync::mpsc;

use futures_util::FutureExt as _;
use oncekey_types::SignedPreKeyId;
use oncekey_x3dh::{Failure, Suite, keys::SignedPreKeyPair, ratchet::Ratchet};
use tokio::{runtime, task::spawn_blocking};

use super::*;
use crate::keystore::{Peer, SessionId};

#[tokio::test]
async fn two_devices_agree_on_a_session_and_the_payload_arrives_once() {
    let (_, alice, bob) = alice_and_bob().await;
    let outgoing = first_message(&alice, "bob").await;
    let session = open(&bob, &outgoing);
    let ours = session.keys.as_ref().unwrap();
    let theirs = outgoing.session.keys.as_ref().unwrap();
    assert_eq!(ours.root().as_bytes(), theirs.root().as_bytes());
    assert_eq!(ours.chain().as_bytes(), theirs.chain().as_bytes());
    assert_eq!(session.id, outgoing.session.id);
    assert_eq!(session.peer, Peer::Unverified { claimed: alice.address().clone() });
    assert_eq!(session.peer_identity, *alice.identity());
    assert_eq!(session.one_time_prekey, outgoing.session.one_time_prekey);
    assert_eq!(open_again(&bob, &outgoing).id, session.id);
    assert_eq!(bob.core.failures()[&Failure::Replay], 1);
}

#[tokio::test]
async fn a_double_ratchet_starts_from_the_stored_keys_as_the_documentation_says() {
    let (world, alice, bob) = alice_and_bob().await;
    open(&bob, &first_message(&alice, "bob").await);
    let [(ours, our_pair), (theirs, their_pair)] = [&alice, &bob].map(|device| {
        let keys = device.sessions_to_continue().unwrap().remove(0).keys.unwrap();
        let secret = keys.chain().as_bytes();
        let pair = SignedPreKeyPair::from_secret(SignedPreKeyId(1), Suite::Pqxdh, secret);
        (keys, pair)
    });
    let now = world.clock.now().to_seconds();
    let rng = &mut os_random();
    let mut alice = Ratchet::initiator(&ours, our_pair.public(), rng).unwrap();
    let message = alice.encrypt(b"one", rng);
    let (mut bob, plaintext) =
        Ratchet::responder(&theirs, &their_pair, &message, now, rng).unwrap();
    assert_eq!(*plaintext, b"one");
    assert_eq!(*alice.decrypt(&bob.encrypt(b"two", rng), now, rng).unwrap(), b"two");
}

#[test]
fn a_receive_can_be_dropped_at_any_point_because_it_stores_only_when_it_returns() {
    let runtime = runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let world = World::new();
        let alice = world.published("alice", 1).await;
        let bob = world.published("bob", 1).await;
        let outgoing = first_message(&alice, "bob").await;
        let mut receiving = Box::pin(bob.receive(&outgoing.message, b"ad"));
        for waits in 0.. {
            // The only blocking thread is kept busy during the poll, so the future stops wherever
            // it needs one.
            let (release, released) = mpsc::channel::<()>();
            spawn_blocking(move || released.recv());
            let polled = receiving.as_mut().now_or_never();
            drop(release);
            spawn_blocking(|| ()).await.unwrap();
            if let Some(received) = polled {
                assert_eq!(new_session(received.unwrap()).id, outgoing.session.id);
                assert!(waits > 0, "receive has never waited");
                break;
            }
            assert!(bob.session(outgoing.session.id).unwrap().is_none(), "stored at wait {waits}");
        }
    });
}

#[tokio::test]
async fn a_bad_ciphertext_with_a_valid_opk_id_leaves_the_opk_in_place() {
    let (_, alice, bob) = alice_and_bob().await;
    let outgoing = first_message(&alice, "bob").await;
    assert!(outgoing.session.one_time_prekey.is_some());
    let mut garbled = outgoing.message.clone();
    *garbled.last_mut().unwrap() ^= 1;
    let error = receive_error(&bob, &garbled);
    assert!(matches!(error, ReceiveError::Open(_)), "{error}");
    let error = bob.receive_offline(&outgoing.message, b"another ad").unwrap_err();
    assert!(matches!(error, ReceiveError::Open(_)), "{error}");
    assert_eq!(bob.core.failures()[&Failure::AeadFailed], 2);
    open(&bob, &outgoing);
}

#[tokio::test]
async fn a_message_that_arrives_many_times_at_once_is_delivered_once() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let bob = world.device_in(folder.path(), "bob");
    bob.publish(1).await.unwrap();
    let message = &first_message(&world.device("alice", 1), "bob").await.message;
    let new = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8)
            .map(|_| {
                let bob = world.reopen(folder.path());
                scope.spawn(move || bob.receive_offline(message, b"ad").unwrap())
            })
            .collect();
        let received = threads.into_iter().map(|thread| thread.join().unwrap());
        received.filter(|received| matches!(received, ReceivedHandshake::New { .. })).count()
    });
    assert_eq!(new, 1);
}

#[tokio::test]
async fn a_handshake_is_remembered_for_as_long_as_its_signed_prekey_is_held() {
    let (world, alice, bob) = alice_and_bob().await;
    let first = first_message(&alice, "bob").await;
    open(&bob, &first);
    bob.rotate().await.unwrap();
    let later = first_message(&alice, "bob").await;
    open(&bob, &later);
    world.clock.pass_days(29);
    bob.maintain().await.unwrap();
    assert_eq!(bob.core.store.remembered(), [(1, 1), (2, 1)]);
    open_again(&bob, &first);
    world.clock.pass_days(1);
    bob.maintain().await.unwrap();
    assert_eq!(bob.core.store.remembered(), [(2, 1)]);
    open_again(&bob, &later);
}

#[tokio::test]
async fn a_clock_that_no_server_confirms_deletes_no_secret() {
    let (world, alice, bob) = alice_and_bob().await;
    let first = first_message(&alice, "bob").await;
    // The servers' clocks stay right. Bob's is behind when he replaces his key, and then far ahead.
    let right = world.clock.now();
    let servers = Arc::new(AtomicU64::new(right.0));
    let server = world.server.clone().with_clock(&servers);
    world.clock.0.store(0, Ordering::Relaxed);
    bob.rotate().await.unwrap();
    world.clock.0.store(right.0, Ordering::Relaxed);
    bob.maintain().await.unwrap();
    assert!(
        bob.core.store.signed_prekey(SignedPreKeyId(1)).unwrap().held().is_some(),
        "it was behind"
    );
    world.clock.pass_days(400);
    bob.maintain().await.unwrap();
    world.clock.0.store(right.0, Ordering::Relaxed);
    open(&bob, &first);
    // When the servers agree, the secret goes.
    world.clock.pass_days(31);
    drop(server.with_clock(&world.clock.0));
    bob.maintain().await.unwrap();
    assert!(bob.core.store.signed_prekey(SignedPreKeyId(1)).unwrap().held().is_none());
}

#[tokio::test]
async fn keys_are_erased_once_and_the_session_stays() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let alice = world.device_in(folder.path(), "alice");
    let bob = world.published("bob", 1).await;
    let outgoing = first_message(&alice, "bob").await;
    open(&bob, &outgoing);
    let id = outgoing.session.id;
    for client in [&alice, &bob] {
        assert!(client.erase_keys(id).unwrap());
        assert!(!client.erase_keys(id).unwrap(), "another was faster");
    }
    assert!(!alice.erase_keys(SessionId([1; 32])).unwrap());
    // A replay is still recognized, and the message can be sent again.
    assert!(open_again(&bob, &outgoing).keys.is_none());
    drop(alice);
    let alice = world.reopen(folder.path());
    assert_eq!(alice.first_message(id).unwrap(), Some(outgoing.message));
    let session = alice.session(id).unwrap().unwrap();
    assert!(session.keys.is_none(), "after a restart");
    assert_eq!(session.peer, outgoing.session.peer);
    assert_eq!(alice.sessions_to_continue().unwrap().len(), 0);
}
