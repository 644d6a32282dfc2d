//! The rows of the table that take a device, its key store and a server.

use ed25519_dalek::{SigningKey, VerifyingKey};
use hkdf::Hkdf;
use ml_kem::{Decapsulate as _, DecapsulationKey1024};
use oncekey_api::report::{Reason, Report};
use oncekey_types::{ByteString, OneTimePreKeyId, SignedPreKeyId};
use oncekey_x3dh::{Failure, bundle::BundleError};
use sha2::Sha256;
use x25519_dalek::{PublicKey, StaticSecret};

use super::*;
use crate::{
    flows::publish::report,
    keystore::{MissingPreKey, OneTimePreKeyRecord},
};

type Key = [u8; 32];

#[tokio::test]
async fn a_passive_eavesdropper_sees_no_secret_go_by() {
    let world = World::new();
    let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let tap = Arc::clone(&seen);
    world.server.lie(Box::new(move |call, reply| {
        let reply = reply.body.clone().unwrap_or_default();
        tap.lock().extend([call.path.clone().into_bytes(), call.body.to_vec(), reply]);
    }));
    let alice = world.device("alice", 1);
    let bob = world.published("bob", 1).await;
    let outgoing = first_message(&alice, "bob").await;
    seen.lock().push(outgoing.message.clone());
    let keys = outgoing.session.keys.as_ref().unwrap();
    let holds = |needle: &[u8]| {
        let text = serde_json::to_string(&ByteString(needle.to_vec())).unwrap();
        let text = text.trim_matches('"').as_bytes();
        seen.lock().iter().any(|place| is_within(place, needle) || is_within(place, text))
    };
    for (name, secret) in [
        ("root key", *keys.root().as_bytes()),
        ("chain key", *keys.chain().as_bytes()),
        ("identity", *bob.core.device.identity().to_seed().unwrap()),
        ("signed prekey", spk_secret(&bob)),
        ("one-time prekey", opk_secret(&bob)),
    ] {
        assert!(!holds(&secret), "{name} went by");
    }
    assert!(!holds(b"hello"), "the payload went by");
    assert!(holds(bob.identity().as_bytes()), "the checker sees what went by");
    open(&bob, &outgoing);
}

#[tokio::test]
async fn a_server_that_swaps_spk_or_opk_is_a_signature_error_at_alice() {
    let (world, alice, _bob) = alice_and_bob().await;
    world.published("mallory", 1).await;
    let own = world.server.bundle("mallory");
    let spk = own.signed_prekey.clone();
    world.server.lie(fetched(move |reply| reply.bundles[0].signed_prekey = spk.clone()));
    let refused = refusal(&alice, "bob").await;
    assert_eq!(refused, BundleRefused::Invalid(BundleError::SignedPreKeySignature));
    world.server.be_honest();
    world.server.lie(fetched(move |reply| {
        reply.bundles[0].one_time_prekeys[0] = own.one_time_prekeys[0].clone()
    }));
    let refused = refusal(&alice, "bob").await;
    assert_eq!(refused, BundleRefused::Invalid(BundleError::OneTimePreKeySignature));
    world.server.be_honest();
    let report = report::send(&alice.core).await.unwrap().unwrap();
    assert_eq!(report.0.into_iter().collect::<Vec<_>>(), [(Reason::SignatureInvalid, 2)]);
    first_message(&alice, "bob").await;
}

#[tokio::test]
async fn a_server_that_swaps_ik_and_spk_together_fails_at_the_pin() {
    let world = World::new();
    let elsewhere = World::new();
    let alice = world.device("alice", 1);
    world.published("bob", 1).await;
    elsewhere.published("bob", 1).await;
    first_message(&alice, "bob").await;
    world.server.lie(another_world("bob", elsewhere.server.clone()));
    let refused = list_refusal(fetch(&alice, "bob").await.unwrap_err());
    assert_eq!(refused, DeviceListRefused::AccountChanged);
    assert!(only_event(&alice).needs_decision());
}

#[tokio::test]
async fn a_server_that_swaps_ik_and_spk_together_before_the_first_use_is_not_noticed() {
    // What Alice cannot know: she has never heard of Bob. Safety numbers show it afterwards; see
    // `two_views_of_a_user_differ_in_the_safety_number_alone`.
    let world = World::new();
    let elsewhere = World::new();
    let alice = world.device("alice", 1);
    world.published("bob", 1).await;
    let mallory = elsewhere.published("bob", 1).await;
    world.server.lie(another_world("bob", elsewhere.server.clone()));
    open(&mallory, &first_message(&alice, "bob").await);
    assert_eq!(events(&alice), []);
    world.server.be_honest();
    let refused = list_refusal(fetch(&alice, "bob").await.unwrap_err());
    assert_eq!(refused, DeviceListRefused::AccountChanged, "the lie must go on");
}

#[tokio::test]
async fn a_server_that_replays_an_old_spk_is_refused_as_soon_as_it_has_expired() {
    let (world, alice, bob) = alice_and_bob().await;
    let mut old = None;
    world.server.lie(fetched(move |reply| {
        let bundle = &mut reply.bundles[0];
        let old = old.get_or_insert_with(|| bundle.clone());
        bundle.signed_prekey = old.signed_prekey.clone();
        bundle.one_time_prekeys[1] = old.one_time_prekeys[1].clone();
    }));
    first_message(&alice, "bob").await;
    world.clock.pass_days(7);
    assert!(bob.maintain().await.unwrap().unwrap().rotated.is_some());

    // What Alice cannot know: that there is a newer one. Bob opens it for as long as he keeps the
    // old secret, and counts what comes later.
    let replayed = first_message(&alice, "bob").await;
    assert_eq!(replayed.session.signed_prekey, SignedPreKeyId(1));
    open(&bob, &replayed);
    world.clock.pass_days(30);
    let replayed = first_message(&alice, "bob").await;
    let error = receive_error(&bob, &replayed.message);
    let ReceiveError::UnknownSignedPreKey { why: MissingPreKey::Expired { .. }, .. } = error else {
        panic!("{error}");
    };
    assert_eq!(bob.core.failures()[&Failure::SpkUnknown], 1);

    world.clock.pass_days(90 - 37);
    let refused = refusal(&alice, "bob").await;
    assert_eq!(refused.failure(), Failure::SpkExpired, "{refused}");
}

#[tokio::test]
async fn the_same_opk_to_two_alices_gives_two_sks_and_bob_accepts_the_first_and_counts_the_second()
{
    let world = World::new();
    let alice = world.device("alice", 1);
    let carol = world.device("carol", 1);
    let bob = world.device("bob", 1);
    bob.publish(1).await.unwrap();
    world.server.reissue();
    let first = first_message(&alice, "bob").await;
    let second = first_message(&carol, "bob").await;
    // Neither Alice nor Carol can know: each sees a key that Bob has signed.
    assert_eq!(first.session.one_time_prekey, second.session.one_time_prekey);
    let root = |session: &Session| *session.keys.as_ref().unwrap().root().as_bytes();
    assert_ne!(root(&first.session), root(&second.session));

    open(&bob, &first);
    bob.erase_keys(first.session.id).unwrap();
    let error = receive_error(&bob, &second.message);
    assert!(matches!(error, ReceiveError::OneTimePreKeyAlreadyUsed { .. }), "{error}");
    assert_eq!(bob.core.failures()[&Failure::OpkReused], 1);
    report::send(&bob.core).await.unwrap();
    let report = Report([(Reason::OpkReused, 1)].into());
    assert_eq!(world.server.reports(), [report], "the server that lied gets a report too");
}

/// The secret of the first signed prekey of `bob`.
fn spk_secret(bob: &TestClient) -> Key {
    *bob.core.store.signed_prekey(SignedPreKeyId(1)).unwrap().held().unwrap().pair.to_secret()
}

/// The secret of the first one-time prekey of `bob`, which is held.
fn opk_secret(bob: &TestClient) -> Key {
    match bob.core.store.one_time_prekey(OneTimePreKeyId(1)).unwrap() {
        OneTimePreKeyRecord::Held(opk) => *opk.to_secret(),
        _ => panic!("not held"),
    }
}

fn dh(secret: Key, public: Key) -> Key {
    StaticSecret::from(secret).diffie_hellman(&PublicKey::from(public)).to_bytes()
}

#[tokio::test]
async fn when_alices_device_is_taken_later_no_ek_a_sk_k_init_or_dh_is_in_its_key_store() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let alice = world.device_in(folder.path(), "alice");
    let bob = world.published("bob", 1).await;
    let spk = spk_secret(&bob);
    let opk = opk_secret(&bob);
    let kem_seed =
        *bob.core.store.signed_prekey(SignedPreKeyId(1)).unwrap().held().unwrap().kem.to_seed();
    let ik_b =
        SigningKey::from_bytes(&bob.core.device.identity().to_seed().unwrap()).to_scalar_bytes();
    let ik_a = VerifyingKey::from_bytes(alice.identity().as_bytes()).unwrap();
    let outgoing = first_message(&alice, "bob").await;

    // What Alice computed, from Bob's secrets and the message: … EK_A ‖ 3 × u32 ‖ lp(kem_ct) …
    let ek_a: Key = outgoing.message[EPHEMERAL..][..32].try_into().unwrap();
    let kem_ct = &outgoing.message[EPHEMERAL + 32 + 3 * 4 + 2..][..1568];
    let kem = DecapsulationKey1024::from_seed(kem_seed.into());
    let ss: Key = kem.decapsulate(kem_ct.try_into().unwrap()).into();
    let dh1 = dh(spk, ik_a.to_montgomery().to_bytes());
    let dh2 = dh(ik_b, ek_a);
    let dh3 = dh(spk, ek_a);
    let dh4 = dh(opk, ek_a);
    let th = outgoing.session.id.0;
    let mut sk = [0; 32];
    let mut keys = [0; 96];
    let ikm = [[0xff; 32], dh1, dh2, dh3, dh4, ss].concat();
    let info = [b"Oncekey v1 SK".as_slice(), &th].concat();
    Hkdf::<Sha256>::new(Some(&[0; 32]), &ikm).expand(&info, &mut sk).unwrap();
    let info = [b"Oncekey v1 keys".as_slice(), &th].concat();
    Hkdf::<Sha256>::from_prk(&sk).unwrap().expand(&info, &mut keys).unwrap();
    let (k_init, kept) = keys.split_at(32);

    let store = alice.core.store.laid_open();
    let holds = |key: &[u8]| store.iter().any(|place| is_within(place, key));
    assert!(holds(kept), "the checker sees RK and CK0");
    for (name, key) in [
        ("SK", &sk[..]),
        ("K_init", k_init),
        ("DH1", &dh1),
        ("DH2", &dh2),
        ("DH3", &dh3),
        ("DH4", &dh4),
        ("SS", &ss),
    ] {
        assert!(!holds(key), "{name} is in a record");
        assert!(!is_in_a_file(folder.path(), key), "{name} is in a file");
    }
    // Nobody knows ek_a; but it would be known by its public key.
    let is_ek_a = |window: &[u8]| {
        let secret: Key = window.try_into().unwrap();
        PublicKey::from(&StaticSecret::from(secret)).to_bytes() == ek_a
    };
    assert!(!store.iter().any(|place| place.windows(32).any(is_ek_a)), "ek_a");
}
