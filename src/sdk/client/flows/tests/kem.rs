//! One-time KEM prekeys, and handshakes that are not post-quantum.

use oncekey_api::bundle::{BundledPreKey, OneTimePreKeyStatus};
use oncekey_trust::protocol::wire;
use oncekey_types::{Epoch, OneTimePreKeyId, PreKeyKind, SignedPreKeyId, limits};
use oncekey_x3dh::{Failure, ReceivedMessage, Suite, keys::SignedPreKeyPair, responder::OpenError};

use super::*;
use crate::{
    fake_server::{Fault, counted, fetched},
    flows::WriteError,
    keystore::{CrashPoint, KemPreKeyRecord},
};

fn world(one_time_kem_prekeys: u32) -> World {
    World { one_time_kem_prekeys, ..World::new() }
}

async fn kem_count(device: &TestClient) -> u32 {
    device.status().await.unwrap().server.pool(PreKeyKind::MlKem1024).count
}

/// The one-time KEM prekey of a message to `receiver`; none for the last-resort one.
fn kem_id(receiver: &TestClient, outgoing: &Outgoing) -> Option<u32> {
    let received = ReceivedMessage::parse(&outgoing.message, receiver.address()).unwrap();
    wire::one_time_kem_id(received.message().kem_prekey_id().unwrap()).map(|id| id.0)
}

/// From now on, the server changes the one-time KEM prekey of every bundle.
fn change_kem(world: &World, mut change: impl FnMut(&mut BundledPreKey) + Send + 'static) {
    world.server.lie(fetched(move |fetched| change(&mut fetched.bundles[0].one_time_prekeys[1])));
}

#[tokio::test]
async fn each_handshake_has_its_own_kem_prekey_until_the_last_resort_stands_in() {
    let world = world(2);
    let bob = world.published("bob", 1).await;
    let alice =
        world.device("alice", 1).with_config(Config { require_opk: true, ..world.config() });
    for expected in [Some(10), Some(11), None, None] {
        let outgoing = first_message(&alice, "bob").await;
        assert_eq!(kem_id(&bob, &outgoing), expected);
        assert_eq!(open(&bob, &outgoing).suite, Suite::Pqxdh);
        open_again(&bob, &outgoing);
    }
    bob.replenish(9).await.unwrap();
    let mut fetched =
        alice.fetch_many(&[user_id("bob")], &FetchManyOptions::default()).await.unwrap();
    let bundle = fetched.remove(0).outcome.unwrap().bundles.remove(0).bundle.unwrap();
    assert_eq!(kem_id(&bob, &alice.initiate(bundle, b"hello", b"ad").unwrap()), Some(16));
}

#[tokio::test]
async fn the_pool_is_refilled_when_a_quarter_is_gone() {
    let world = world(Config::default().one_time_kem_prekeys);
    let alice = world.device("alice", 1);
    let bob = world.device("bob", 1);
    bob.publish(32).await.unwrap();
    for (before, after) in [(31, 31), (30, 40)] {
        fetch(&alice, "bob").await.unwrap();
        assert_eq!(kem_count(&bob).await, before);
        bob.maintain().await.unwrap().unwrap();
        assert_eq!(kem_count(&bob).await, after);
    }
    let carol = world.device("carol", 1);
    carol.publish(50).await.unwrap();
    assert_eq!(kem_count(&carol).await, 40);
}

/// The transport gives an upload five minutes, in which the slowest link carries 230 kB.
#[tokio::test]
async fn the_largest_upload_finishes_on_the_slowest_link() {
    let world = world(70);
    let bob = world.device("bob", 1);
    bob.publish(0).await.unwrap();
    let pools = bob.replenish(limits::UPLOAD_MAX).await.unwrap();
    assert_eq!((pools.x25519.count, pools.kem.count), (200, 70));

    let largest = world.uploads().iter().map(|call| call.body.len()).max().unwrap();
    assert!(largest < 220_000, "{largest}");
}

#[tokio::test]
async fn a_kem_prekey_that_is_handed_out_twice_opens_one_message_and_is_reported() {
    let world = world(2);
    let bob = world.published("bob", 1).await;
    let mut first: Option<BundledPreKey> = None;
    change_kem(&world, move |kem| *kem = first.get_or_insert_with(|| kem.clone()).clone());
    let one = first_message(&world.device("alice", 1), "bob").await;
    let two = first_message(&world.device("carol", 1), "bob").await;
    open(&bob, &one);
    assert_eq!(
        receive_error(&bob, &two.message).to_string(),
        "one-time KEM prekey 10 has been used"
    );
    assert_eq!(bob.core.failures(), [(Failure::KemReused, 1)].into());
}

#[tokio::test]
async fn of_two_messages_with_one_kem_prekey_that_arrive_together_one_is_accepted() {
    let world = world(2);
    let bob = world.published("bob", 1).await;
    let mut first: Option<BundledPreKey> = None;
    change_kem(&world, move |kem| *kem = first.get_or_insert_with(|| kem.clone()).clone());
    let one = first_message(&world.published("alice", 1).await, "bob").await;
    let two = first_message(&world.published("carol", 1).await, "bob").await;
    let (one, two) =
        tokio::join!(bob.receive(&one.message, b"ad"), bob.receive(&two.message, b"ad"));
    assert_ne!(one.is_ok(), two.is_ok());
    assert_eq!(bob.core.failures(), [(Failure::KemReused, 1)].into());
}

#[tokio::test]
async fn a_message_with_another_kem_id_is_refused_and_uses_up_nothing() {
    let world = world(2);
    let bob = world.published("bob", 1).await;
    let outgoing = first_message(&world.device("alice", 1), "bob").await;
    // … u32 kem_id ‖ lp(kem_ct) ‖ u32 len ‖ ct
    let at = outgoing.message.len() - (5 + 16) - 4 - (2 + 1568) - 4;
    let refusal = |id: u32| {
        let mut message = outgoing.message.clone();
        message[at..at + 4].copy_from_slice(&id.to_be_bytes());
        receive_error(&bob, &message)
    };
    let missing = refusal(1 << 31 | 77);
    assert_eq!(missing.to_string(), "one-time KEM prekey 77 was never created on this device");
    assert_eq!(missing.failure(), Some(Failure::KemMissing));
    // Without the mark, the same number is the id of a last-resort prekey.
    assert!(matches!(refusal(10), ReceiveError::Open(OpenError::WrongPreKeys)));
    for other_key in [1, 1 << 31 | 11] {
        assert!(matches!(refusal(other_key), ReceiveError::Open(OpenError::AeadFailed)));
    }
    open(&bob, &outgoing);
}

#[tokio::test]
async fn a_server_cannot_pass_off_the_last_resort_as_a_one_time_kem_prekey() {
    let world = world(0);
    world.published("bob", 1).await;
    change_kem(&world, |kem| {
        kem.status = OneTimePreKeyStatus::Issued;
        kem.prekey = kem.last_resort.take();
    });
    let refused = refusal(&world.device("alice", 1), "bob").await;
    assert!(matches!(refused, BundleRefused::Invalid(_)), "{refused}");
}

#[tokio::test]
async fn the_secret_leaves_the_files_with_the_handshake_and_not_before_also_in_a_crash() {
    for point in [None, Some(CrashPoint::BeforeCommit), Some(CrashPoint::AfterCommit)] {
        let world = world(1);
        let folder = tempfile::tempdir().unwrap();
        let bob = world.device_in(folder.path(), "bob");
        bob.publish(1).await.unwrap();
        // This takes the prekey for X25519, so that the KEM prekey is the only secret to erase.
        world.server.bundle("bob");
        let outgoing = first_message(&world.device("alice", 1), "bob").await;
        let record = bob.core.store.one_time_kem_prekey(OneTimePreKeyId(2)).unwrap();
        let KemPreKeyRecord::Held(pair) = record else { panic!("not held") };
        assert!(!is_in_a_file(folder.path(), &*pair.to_seed()));
        let sealed = bob.core.store.sealed("one_time_kem_prekey", 2);
        *bob.core.store.crash_at.lock() = point;
        assert_eq!(bob.receive_offline(&outgoing.message, b"ad").is_ok(), point.is_none());
        assert_eq!(is_in_a_file(folder.path(), &sealed), point.is_some());

        let folder = copy_of(folder.path());
        let bob = world.reopen(folder.path());
        if point == Some(CrashPoint::BeforeCommit) {
            open(&bob, &outgoing);
        }
        open_again(&bob, &outgoing);
        assert!(!is_in_a_file(folder.path(), &sealed), "{point:?}");
    }
}

#[tokio::test]
async fn an_upload_without_a_reply_is_sent_again_after_a_restart() {
    let world = world(2);
    let folder = tempfile::tempdir().unwrap();
    world.server.after(2, Fault::LoseReply);
    world.device_in(folder.path(), "bob").publish(2).await.unwrap_err();
    let bob = world.reopen(folder.path());
    bob.publish(2).await.unwrap();
    let [_, lost, again] = &world.uploads()[..] else { panic!("not three uploads") };
    assert_eq!(lost.body, again.body);
    let outgoing = first_message(&world.device("alice", 1), "bob").await;
    assert_eq!(kem_id(&bob, &outgoing), Some(3));
    open(&bob, &outgoing);
}

#[tokio::test]
async fn an_old_copy_that_lacks_only_kem_secrets_is_noticed_and_starts_again() {
    let world = world(4);
    let folder = tempfile::tempdir().unwrap();
    let with_two = Config { one_time_kem_prekeys: 2, ..world.config() };
    world.device_in(folder.path(), "bob").with_config(with_two).publish(9).await.unwrap();
    let copy = copy_of(folder.path());
    world.reopen(folder.path()).replenish(9).await.unwrap();
    let bob = world.reopen(copy.path());
    let last_write = bob.core.store.state().unwrap().last_write;
    world.server.lie(counted(move |counts| counts.last_write = last_write));
    assert_eq!(bob.status().await.unwrap().missing_secrets, 2);
    assert!(matches!(bob.maintain().await, Err(WriteError::KeyStoreRolledBack)));

    world.server.be_honest();
    bob.discard_prekeys().await.unwrap();
    let record = bob.core.store.one_time_kem_prekey(OneTimePreKeyId(10)).unwrap();
    assert!(matches!(record, KemPreKeyRecord::Gone(_)));
    bob.publish(9).await.unwrap();
    bob.maintain().await.unwrap().unwrap();
    let outgoing = first_message(&world.device("alice", 1), "bob").await;
    assert!(kem_id(&bob, &outgoing) > Some(13));
    open(&bob, &outgoing);
}

#[tokio::test]
async fn a_restored_cluster_gets_new_kem_prekeys() {
    let world = world(2);
    let alice = world.device("alice", 1);
    let bob = world.published("bob", 1).await;
    world.server.back_up();
    let before = first_message(&alice, "bob").await;
    world.server.restore(Epoch(world.clock.now().0));
    assert_eq!(kem_count(&bob).await, 0);
    bob.maintain().await.unwrap().unwrap();
    let after = first_message(&alice, "bob").await;
    assert!(kem_id(&bob, &after) > Some(11));
    open(&bob, &after);
    open(&bob, &before);
}

#[tokio::test]
async fn a_device_without_a_kem_prekey_is_refused_unless_the_application_allows_it() {
    let (world, alice, bob) = alice_and_bob().await;
    // A device of another implementation signs such a prekey.
    let rng = &mut os_random();
    let held = bob.core.store.signed_prekey(SignedPreKeyId(1)).unwrap().held().unwrap();
    let classic =
        SignedPreKeyPair::from_secret(held.pair.id(), Suite::X3dh, &held.pair.to_secret());
    let signed =
        classic.sign(bob.core.device.identity(), bob.address(), held.created, held.expires, rng);
    world.server.lie(fetched(move |fetched| {
        fetched.bundles[0].one_time_prekeys.retain(|bundled| !bundled.kind.is_kem());
        let spk = fetched.bundles[0].signed_prekey.as_mut().unwrap();
        spk.signature = (*signed.signature.as_bytes()).into();
    }));
    assert_eq!(refusal(&alice, "bob").await, BundleRefused::NotPostQuantum);

    let alice = alice.with_config(Config { require_post_quantum: false, ..world.config() });
    let outgoing = first_message(&alice, "bob").await;
    assert_eq!(outgoing.session.suite, Suite::X3dh);
    let bob = bob.with_config(Config { require_post_quantum: false, ..world.config() });
    let error = receive_error(&bob, &outgoing.message);
    assert!(matches!(error, ReceiveError::Open(OpenError::Downgrade)), "{error}");
}
