//! The scenarios that need no key store and no network. `docs/security/attacks.md` has them
//! all.

use std::collections::BTreeSet;

use oncekey_types::{Seq, SignedPreKeyId, UnixSeconds};

use super::party::{CREATED, EXPIRES, NOW, Party};
use crate::{
    AppAd, Bundle, Expectations, Failure, LocalDevice, ReceivedMessage, SessionKeys, Suite,
    bundle::{BundleError, IdentityError},
    device_list::{DeviceList, FIRST_PREV_HASH, ListedDevice},
    keys::{AccountKeyPair, AuthenticationKeyPair, KemPreKeyKind, SignedPreKeyPair},
    responder::OpenError,
};

fn alice() -> Party {
    Party::new("alice", 1)
}

fn bob() -> Party {
    Party::new("bob", 2)
}

/// A server or network that holds keys of its own.
fn mallory() -> Party {
    Party::new("mallory", 3)
}

fn keys(session: &SessionKeys) -> [[u8; 32]; 3] {
    [*session.root().as_bytes(), *session.chain().as_bytes(), *session.transcript().as_bytes()]
}

#[test]
fn alice_and_bob_agree_with_and_without_a_one_time_prekey() {
    for with_opk in [true, false] {
        let mut alice = alice();
        let mut bob = bob();
        if !with_opk {
            bob.opk = None;
        }
        let sealed = alice.start(bob.bundle(), b"hello").unwrap();
        let delivered = bob.answer(&sealed.message).unwrap().commit(|_| Ok::<_, ()>(())).unwrap();
        assert_eq!(delivered.payload.as_bytes(), b"hello");
        assert_eq!(keys(delivered.record.session()), keys(&sealed.session));
        assert_eq!(*delivered.record.dedup(), sealed.dedup);
        assert_eq!(*delivered.record.sender(), alice.address);
        assert_eq!(delivered.record.one_time_prekey_id().is_some(), with_opk);
    }
}

#[test]
fn a_swapped_signed_prekey_is_a_signature_error() {
    let mut bob = bob();
    let mut mallory = mallory();
    let mut bundle = bob.bundle();
    bundle.signed_prekey = mallory.bundle().signed_prekey;
    let refused = bundle.verify(NOW, &Expectations::default()).unwrap_err();
    assert_eq!(refused, BundleError::SignedPreKeySignature);
    assert_eq!(Failure::from(refused).reason(), "signature_invalid");
}

#[test]
fn a_swapped_one_time_prekey_is_a_signature_error() {
    let mut bob = bob();
    let mut mallory = mallory();
    let mut bundle = bob.bundle();
    bundle.one_time_prekey = mallory.bundle().one_time_prekey;
    let refused = bundle.verify(NOW, &Expectations::default()).unwrap_err();
    assert_eq!(refused, BundleError::OneTimePreKeySignature);
}

#[test]
fn a_swapped_kem_prekey_is_a_signature_error() {
    let mut bob = bob();
    let mut mallory = mallory();
    let bundle = bob.bundle();
    let mut renamed = bundle.kem_prekey.clone().unwrap();
    renamed.kind = KemPreKeyKind::LastResort;
    for kem_prekey in [mallory.bundle().kem_prekey, Some(renamed)] {
        let bundle = Bundle { kem_prekey, ..bundle.clone() };
        let refused = bundle.verify(NOW, &Expectations::default()).unwrap_err();
        assert_eq!(refused, BundleError::KemPreKeySignature);
    }
}

#[test]
fn a_server_that_removes_the_kem_prekey_is_refused_on_both_sides() {
    let mut alice = alice();
    let mut bob = bob();
    let stripped = Bundle { kem_prekey: None, ..bob.bundle() };
    let refused = stripped.clone().verify(NOW, &Expectations::default()).unwrap_err();
    assert_eq!(refused, BundleError::KemPreKeyMissing);
    assert_eq!(Failure::from(refused), Failure::Downgrade);

    // An Alice who does not check.
    let secret = bob.spk.to_secret();
    let required = std::mem::replace(
        &mut bob.spk,
        SignedPreKeyPair::from_secret(SignedPreKeyId(7), Suite::X3dh, &secret),
    );
    let sealed = alice.start(Bundle { kem_prekey: None, ..bob.bundle() }, b"hello").unwrap();
    assert!(bob.answer(&sealed.message).is_ok());
    bob.spk = required;
    assert_eq!(bob.answer(&sealed.message).err(), Some(Failure::Downgrade));
}

#[test]
fn a_one_time_kem_prekey_serves_one_handshake_and_the_last_resort_all() {
    let mut alice = alice();
    let mut bob = bob();
    let [first, late] = [b"1", b"2"].map(|payload| alice.start(bob.bundle(), payload).unwrap());
    let delivered = bob.answer(&first.message).unwrap().commit(|_| Ok::<_, ()>(())).unwrap();
    let used = delivered.record.one_time_kem_prekey_id();
    assert_eq!(used, Some(bob.kem[0].id()));
    bob.kem.retain(|kem| Some(kem.id()) != used);
    assert_eq!(bob.answer(&late.message).err(), Some(Failure::KemMissing));

    for payload in [b"3", b"4"] {
        let sealed = alice.start(bob.bundle(), payload).unwrap();
        let delivered = bob.answer(&sealed.message).unwrap().commit(|_| Ok::<_, ()>(())).unwrap();
        assert_eq!(delivered.payload.as_bytes(), payload);
        assert_eq!(delivered.record.one_time_kem_prekey_id(), None);
    }
}

#[test]
fn keys_swapped_together_fail_at_the_pin_and_at_the_device_list() {
    let mut bob = bob();
    let mut mallory = mallory();
    let pinned = *bob.identity.public();
    // Mallory signs everything again in Bob's name: all signatures verify.
    mallory.address = bob.address.clone();
    let forged = mallory.bundle();
    assert!(forged.clone().verify(NOW, &Expectations::default()).is_ok());

    let pin = Expectations { identity: Some(&pinned), ..Expectations::default() };
    let refused = forged.clone().verify(NOW, &pin).unwrap_err();
    assert_eq!(refused, BundleError::Identity(IdentityError::Changed));
    assert_eq!(Failure::from(refused).reason(), "identity_changed");

    let account = AccountKeyPair::generate(&mut bob.rng);
    let device = ListedDevice {
        device: bob.address.device(),
        identity: pinned,
        authentication: *AuthenticationKeyPair::generate(&mut bob.rng).public(),
        added_at: CREATED,
    };
    let list = DeviceList::new(&bob.address, Seq(1), FIRST_PREV_HASH, vec![device]).unwrap();
    let signature = list.sign(&account);
    let devices = list.verify(account.public(), &signature).unwrap();
    let listed = Expectations { devices: Some(&devices), ..Expectations::default() };
    let refused = forged.verify(NOW, &listed).unwrap_err();
    assert_eq!(refused, BundleError::Identity(IdentityError::NotListed));
    assert!(bob.bundle().verify(NOW, &listed).is_ok());
}

#[test]
fn an_expired_signed_prekey_is_refused() {
    let mut bob = bob();
    let last = UnixSeconds(EXPIRES.0 - 1);
    assert!(bob.bundle().verify(last, &Expectations::default()).is_ok());
    let refused = bob.bundle().verify(EXPIRES, &Expectations::default()).unwrap_err();
    assert_eq!(refused, BundleError::Expired { expires: EXPIRES });
    assert_eq!(Failure::from(refused).reason(), "spk_expired");
}

#[test]
fn one_one_time_prekey_given_to_two_alices_leads_to_two_secrets() {
    let mut alice = alice();
    let mut alicia = Party::new("alice", 4);
    let mut bob = bob();
    let bundle = bob.bundle();
    let first = alice.start(bundle.clone(), b"one").unwrap();
    let second = alicia.start(bundle.clone(), b"two").unwrap();
    // The same Alice twice differs as well: EK is fresh.
    let third = alice.start(bundle, b"three").unwrap();
    let roots = [&first, &second, &third].map(|sealed| *sealed.session.root().as_bytes());
    assert_eq!(BTreeSet::from(roots).len(), 3);

    assert!(bob.answer(&first.message).is_ok());
    bob.opk = None;
    for late in [second, third] {
        assert_eq!(bob.answer(&late.message).err(), Some(Failure::OpkMissing));
    }
}

#[test]
fn the_dedup_key_needs_only_public_keys_even_when_the_one_time_prekey_is_gone() {
    let mut alice = alice();
    let mut bob = bob();
    let sealed = alice.start(bob.bundle(), b"once").unwrap();
    let tombstone = *bob.opk.as_ref().unwrap().public();
    bob.opk = None;
    let received = ReceivedMessage::parse(&sealed.message, &bob.address).unwrap();
    assert_eq!(received.dedup_key(bob.spk.public(), Some(&tombstone)), sealed.dedup);
}

#[test]
fn a_bad_ciphertext_leaves_the_one_time_prekey_usable() {
    let mut alice = alice();
    let mut bob = bob();
    let sealed = alice.start(bob.bundle(), b"hello").unwrap();
    let len = sealed.message.len();
    // The last byte is in the tag; the ciphertext of the KEM ends 26 bytes before the end.
    for position in [len - 1, len - 26, len - 1000] {
        let mut garbage = sealed.message.clone();
        garbage[position] ^= 1;
        assert_eq!(bob.answer(&garbage).err(), Some(Failure::AeadFailed));
    }
    assert!(bob.answer(&sealed.message).is_ok());
}

#[test]
fn a_message_opens_only_with_the_prekeys_that_it_names() {
    let mut alice = alice();
    let mut bob = bob();
    let sealed = alice.start(bob.bundle(), b"hello").unwrap();
    let received = ReceivedMessage::parse(&sealed.message, &bob.address).unwrap();
    let other = SignedPreKeyPair::generate(SignedPreKeyId(8), Suite::Pqxdh, &mut bob.rng);
    let spk = &bob.spk;
    let opk = bob.opk.as_ref();
    let kem = bob.kem.first();
    let wrong =
        [(spk, None, kem), (&other, opk, kem), (spk, opk, None), (spk, opk, bob.kem.last())];
    for (spk, opk, kem) in wrong {
        let refused = received.clone().open(bob.local(), spk, opk, kem, AppAd::default()).err();
        assert_eq!(refused, Some(OpenError::WrongPreKeys));
    }
}

#[test]
fn a_sender_that_is_not_the_pinned_one_is_refused_after_opening() {
    let mut mallory = mallory();
    let mut bob = bob();
    let pinned = *alice().identity.public();
    // Mallory holds her own identity key and claims to be Alice.
    mallory.address = alice().address;
    let sealed = mallory.start(bob.bundle(), b"it is me").unwrap();
    let received = ReceivedMessage::parse(&sealed.message, &bob.address).unwrap();
    let opk = bob.opk.as_ref();
    let kem = bob.kem.first();
    let opened = received.open(bob.local(), &bob.spk, opk, kem, AppAd::default()).ok().unwrap();
    let pin = Expectations { identity: Some(&pinned), ..Expectations::default() };
    assert_eq!(opened.accept(&pin).err(), Some(IdentityError::Changed));
}

#[test]
fn a_failed_transaction_keeps_the_plaintext_back() {
    let mut alice = alice();
    let mut bob = bob();
    let sealed = alice.start(bob.bundle(), b"hello").unwrap();
    let crashed = bob.answer(&sealed.message).unwrap().commit(|_| Err("disk full"));
    assert_eq!(crashed.err(), Some("disk full"));
    // Nothing was written, so the same message is delivered the next time.
    assert!(bob.answer(&sealed.message).unwrap().commit(|_| Ok::<_, ()>(())).is_ok());
}

#[test]
fn when_ik_b_leaks_and_the_attacker_controls_the_server_it_impersonates_bob_in_full() {
    // The limit of the protocol, stated as a test: with ik_b the server signs an SPK of its own.
    let mut alice = alice();
    let bob = bob();
    let mut server = Party::new("bob", 5);
    server.identity = crate::keys::IdentityKeyPair::from_seed(&bob.identity.to_seed().unwrap());
    let pin = Expectations { identity: Some(bob.identity.public()), ..Expectations::default() };
    assert!(server.bundle().verify(NOW, &pin).is_ok());
    let sealed = alice.start(server.bundle(), b"secret").unwrap();
    assert!(server.answer(&sealed.message).is_ok());
    assert_eq!(bob.answer(&sealed.message).err(), Some(Failure::AeadFailed));
}

#[test]
fn a_payload_over_the_limit_is_refused_before_the_key_is_used() {
    let mut alice = alice();
    let mut bob = bob();
    let limit = oncekey_types::limits::INITIAL_PAYLOAD_MAX_BYTES;
    let sealed = alice.start(bob.bundle(), &vec![7; limit]).unwrap();
    assert!(bob.answer(&sealed.message).is_ok());
    let verified = bob.bundle().verify(NOW, &Expectations::default()).unwrap();
    let local = LocalDevice { address: &alice.address, identity: &alice.identity };
    let initiated = verified.initiate(local, AppAd::default(), &mut alice.rng).unwrap();
    assert!(initiated.seal(&vec![7; limit + 1]).is_err());
}
