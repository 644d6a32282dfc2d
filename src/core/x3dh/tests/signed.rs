//! Signed prekeys and device lists: vectors of `tests/vectors/native.py` and invalid signatures.

use oncekey_types::{DeviceId, OneTimePreKeyId, Seq, SignedPreKeyId, UnixSeconds};
use rand::{SeedableRng, rngs::StdRng};
use serde::Deserialize;

use super::{
    party::address,
    vectors::{Hex, assert_hex, read},
};
use crate::{
    Address, SafetyNumber, Suite,
    conformance::FixedRng,
    device_list::{
        DepartedDevice, DeviceList, DeviceListError, FIRST_PREV_HASH, ListedDevice,
        SuccessionError, VerifiedDeviceList,
    },
    keys::{
        AccountKeyPair, AccountPublic, AuthenticationKeyPair, AuthenticationPublic,
        IdentityKeyPair, KemPreKeyId, KemPreKeyKind, KemPreKeyPair, OneTimePreKeyPair,
        OneTimePreKeyPublic, Signature, SignedPreKeyPair,
    },
    prekey::{KemPreKey, OneTimePreKey, SignedPreKey},
};

/// A vector; each kind uses some of the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Vector {
    name: String,
    user: Option<Hex>,
    device: Option<u32>,
    ik_seed: Option<Hex>,
    id: Option<u32>,
    #[serde(rename = "priv")]
    secret: Option<Hex>,
    created: Option<u64>,
    expires: Option<u64>,
    min_suite: Option<u16>,
    signature: Option<Hex>,
    key: Option<Hex>,
    prekeys: Option<Vec<Hex>>,
    signatures: Option<Vec<Hex>>,
    uk_seed: Option<Hex>,
    bytes: Option<Hex>,
    hash: Option<Hex>,
    keys: Option<[Hex; 2]>,
    users: Option<[Hex; 2]>,
    number: Option<String>,
}

impl Vector {
    fn owner(&self) -> Address {
        let user = self.user.as_ref().expect("a user");
        address(&user.0, self.device.expect("a device"))
    }

    fn identity(&self) -> IdentityKeyPair {
        IdentityKeyPair::from_seed(&self.ik_seed.as_ref().expect("a seed").key())
    }

    fn secret<const N: usize>(&self) -> [u8; N] {
        self.secret.as_ref().expect("a secret").key()
    }

    fn id(&self) -> u32 {
        self.id.expect("an id")
    }

    fn signature(&self) -> &Hex {
        self.signature.as_ref().expect("a signature")
    }
}

fn vector(name: &str) -> Vector {
    let vectors: Vec<Vector> = read("signed.json");
    vectors.into_iter().find(|vector| vector.name == name).expect("a vector of this name")
}

#[test]
fn the_signature_of_a_signed_prekey_matches_the_vector() {
    let vector = vector("signed_prekey");
    let owner = vector.owner();
    let identity = vector.identity();
    let created = UnixSeconds(vector.created.expect("a time"));
    let expires = UnixSeconds(vector.expires.expect("a time"));
    let min_suite = vector.min_suite.and_then(Suite::from_number).expect("a suite");
    let id = SignedPreKeyId(vector.id());
    let pair = SignedPreKeyPair::from_secret(id, min_suite, &vector.secret());
    let rng = &mut FixedRng::new([0; 32]);
    let spk = pair.sign(&identity, &owner, created, expires, rng);
    assert_hex("signature", spk.signature.as_bytes(), vector.signature());

    let public = identity.public();
    assert!(spk.verify(public, &owner).is_ok());
    let other_key = *SignedPreKeyPair::from_secret(id, min_suite, &[1; 32]).public();
    let altered = [
        SignedPreKey { id: SignedPreKeyId(spk.id.0 + 1), ..spk.clone() },
        SignedPreKey { created: UnixSeconds(created.0 + 1), ..spk.clone() },
        SignedPreKey { expires: UnixSeconds(expires.0 + 1), ..spk.clone() },
        SignedPreKey { min_suite: Suite::X3dh, ..spk.clone() },
        SignedPreKey { key: other_key, ..spk.clone() },
        SignedPreKey { signature: Signature::from_bytes([0; 64]), ..spk.clone() },
    ];
    for altered in altered {
        assert!(altered.verify(public, &owner).is_err(), "{altered:?}");
    }
    assert!(spk.verify(public, &address(owner.user(), 10)).is_err());
    assert!(spk.verify(public, &address(b"mallory", 9)).is_err());
    assert!(spk.verify(IdentityKeyPair::from_seed(&[1; 32]).public(), &owner).is_err());
}

#[test]
fn the_signature_of_a_one_time_prekey_matches_the_vector() {
    let vector = vector("one_time_prekey");
    let owner = vector.owner();
    let identity = vector.identity();
    let pair = OneTimePreKeyPair::from_secret(OneTimePreKeyId(vector.id()), &vector.secret());
    let opk = pair.sign(&identity, &owner, &mut FixedRng::new([0; 32]));
    assert_hex("signature", &opk.signature.to_bytes(), vector.signature());

    assert!(opk.verify(identity.public(), &owner).is_ok());
    let renumbered = OneTimePreKey { id: OneTimePreKeyId(1), ..opk.clone() };
    assert!(renumbered.verify(identity.public(), &owner).is_err());
    assert!(opk.verify(identity.public(), &address(owner.user(), 10)).is_err());
}

#[test]
fn the_signatures_of_a_batch_match_the_vector() {
    let vector = vector("batch_of_one_time_prekeys");
    let owner = vector.owner();
    let identity = vector.identity();
    let ids = (vector.id()..).map(OneTimePreKeyId);
    let keys =
        vector.prekeys.iter().flatten().map(|key| OneTimePreKeyPublic::from_bytes(&key.0).unwrap());
    let signed = identity.sign_one_time_prekeys(
        &owner,
        ids.zip(keys).collect(),
        &mut FixedRng::new([0; 32]),
    );
    let expected = vector.signatures.expect("signatures");
    assert_eq!(signed.len(), expected.len());
    for (prekey, expected) in signed.iter().zip(&expected) {
        assert_hex("signature", &prekey.signature.to_bytes(), expected);
        assert!(prekey.verify(identity.public(), &owner).is_ok());
    }
}

#[test]
fn the_signatures_of_kem_prekeys_match_the_vectors_and_each_names_its_kind() {
    let one_time = KemPreKeyKind::OneTime;
    let last_resort = KemPreKeyKind::LastResort;
    for (name, kind, other) in [
        ("one_time_kem_prekey", one_time, last_resort),
        ("last_resort_kem_prekey", last_resort, one_time),
    ] {
        let vector = vector(name);
        let owner = vector.owner();
        let identity = vector.identity();
        let pair = KemPreKeyPair::from_seed(KemPreKeyId(vector.id()), kind, &vector.secret());
        let kem = pair.sign(&identity, &owner, &mut FixedRng::new([0; 32]));
        assert_hex("signature", &kem.signature.to_bytes(), vector.signature());

        assert!(kem.verify(identity.public(), &owner).is_ok());
        let other_key = KemPreKeyPair::from_seed(kem.id, kind, &[1; 64]).public().clone();
        let altered = [
            KemPreKey { kind: other, ..kem.clone() },
            KemPreKey { id: KemPreKeyId(1), ..kem.clone() },
            KemPreKey { key: other_key, ..kem.clone() },
        ];
        for altered in altered {
            assert!(altered.verify(identity.public(), &owner).is_err(), "{altered:?}");
        }
        assert!(kem.verify(identity.public(), &address(owner.user(), 10)).is_err());
    }
}

#[test]
fn the_signature_of_an_authentication_key_matches_the_vector() {
    let vector = vector("authentication_key");
    let owner = vector.owner();
    let identity = vector.identity();
    let key = AuthenticationPublic::from_bytes(&vector.key.as_ref().expect("a key").0)
        .expect("a valid key");
    let rng = &mut FixedRng::new([0; 32]);
    let signature = identity.sign_authentication_key(&owner, &key, rng);
    assert_hex("signature", signature.as_bytes(), vector.signature());

    let public = identity.public();
    assert!(public.verify_authentication_key(&owner, &key, &signature).is_ok());
    let other = AuthenticationKeyPair::from_seed(&[1; 32]);
    assert!(public.verify_authentication_key(&owner, other.public(), &signature).is_err());
}

#[test]
fn device_lists_match_the_vectors() {
    let lists = ["first_device_list", "second_device_list"].map(|name| {
        let vector = vector(name);
        let bytes = vector.bytes.as_ref().expect("bytes");
        let list = DeviceList::from_bytes(&bytes.0).expect("a canonical list");
        assert_hex("bytes", &list.to_bytes(), bytes);
        assert_hex("hash", &list.hash().0, vector.hash.as_ref().expect("a hash"));
        let account = AccountKeyPair::from_seed(&vector.uk_seed.as_ref().expect("a seed").key());
        let signature = list.sign(&account);
        assert_hex("signature", signature.as_bytes(), vector.signature());
        list.verify(account.public(), &signature).expect("a good signature")
    });
    let [first, second] = &lists;
    assert_eq!(second.check_successor_of(first), Ok(()));
    assert_eq!(second.list().devices().len(), 2);
    assert!(matches!(first.check_successor_of(second), Err(SuccessionError::Rollback { .. })));
}

#[test]
fn a_safety_number_matches_the_vector() {
    let vector = vector("safety_number");
    let keys = vector.keys.expect("keys");
    let [alice, bob] = keys.map(|key| AccountPublic::from_bytes(&key.0).expect("a valid key"));
    let [alice_name, bob_name] = vector.users.expect("users");
    let number = SafetyNumber::new((&alice, &alice_name.0), (&bob, &bob_name.0));
    assert_eq!(Some(number.to_string()), vector.number);
}

fn listed(device: u32, seed: u64) -> ListedDevice {
    let rng = &mut StdRng::seed_from_u64(seed);
    ListedDevice {
        device: DeviceId(device),
        identity: *IdentityKeyPair::generate(rng).public(),
        authentication: *AuthenticationKeyPair::generate(rng).public(),
        added_at: UnixSeconds(seed),
    }
}

fn signed(list: DeviceList, account: &AccountKeyPair) -> VerifiedDeviceList {
    let signature = list.sign(account);
    list.verify(account.public(), &signature).expect("a good signature")
}

#[test]
fn a_device_list_has_exactly_one_encoding() {
    let bob = address(b"bob", 0);
    let devices = vec![listed(2, 2), listed(1, 1)];
    let list = DeviceList::new(&bob, Seq(1), FIRST_PREV_HASH, devices).expect("a good list");
    let bytes = list.to_bytes();
    assert_eq!(DeviceList::from_bytes(&bytes), Ok(list.clone()));

    // With a field of a later version, it is another list of the same devices.
    let appended = [bytes.as_slice(), &[0]].concat();
    let later = DeviceList::from_bytes(&appended).expect("a later list");
    assert_eq!((later.devices(), later.to_bytes()), (list.devices(), appended));
    assert_ne!(later.hash(), list.hash());

    for len in 0..bytes.len() {
        assert!(DeviceList::from_bytes(&bytes[..len]).is_err(), "{len} bytes");
    }
    // Two entries of equal length, swapped.
    let head = 2 + 3 + 8 + 32 + 2;
    let entry = (bytes.len() - head) / 2;
    let (front, back) = bytes[head..].split_at(entry);
    let swapped = [&bytes[..head], back, front].concat();
    assert_eq!(DeviceList::from_bytes(&swapped), Err(DeviceListError::Order));
    let doubled = [&bytes[..head], front, front].concat();
    assert_eq!(DeviceList::from_bytes(&doubled), Err(DeviceListError::Order));
}

#[test]
fn a_device_list_names_the_last_departed_devices_and_account_keys_after_the_listed_devices() {
    let plain = DeviceList::new(&address(b"bob", 0), Seq(1), FIRST_PREV_HASH, vec![listed(1, 1)]);
    let plain = plain.expect("a good list");
    let identity = listed(2, 2).identity;
    let left = |id| DepartedDevice { device: DeviceId(id), identity, left_at: UnixSeconds(7) };
    let departed = Vec::from_iter((0..70).map(left));
    let keys = Vec::from_iter((0..20).map(|number| [number; 32]));

    let bytes = plain.clone().with_history(&departed, &keys).to_bytes();
    assert!(bytes.starts_with(&plain.to_bytes()));
    let whole = DeviceList::from_bytes(&bytes).expect("a good list");
    assert_eq!((&whole.departed()[..], whole.former_accounts()), (&departed[6..], &keys[4..]));

    let cut = DeviceList::from_bytes(&bytes[..bytes.len() - 16 * 32 - 2]).expect("still a list");
    assert_eq!((cut.devices(), cut.departed()), (plain.devices(), vec![]));
    assert!(cut.former_accounts().is_empty());
}

#[test]
fn a_device_list_cannot_be_rolled_back_forked_or_skipped() {
    let bob = address(b"bob", 0);
    let account = AccountKeyPair::from_seed(&[5; 32]);
    let list = |seq, prev, devices: &[ListedDevice]| {
        let list = DeviceList::new(&bob, Seq(seq), prev, devices.to_vec());
        signed(list.expect("a good list"), &account)
    };
    let first = list(1, FIRST_PREV_HASH, &[listed(1, 1)]);
    let second = list(2, first.list().hash(), &[listed(1, 1), listed(2, 2)]);
    let third = list(3, second.list().hash(), &[listed(2, 2)]);
    let other = list(1, FIRST_PREV_HASH, &[listed(1, 9)]);
    let forked = list(2, other.list().hash(), &[listed(1, 1)]);

    assert_eq!(second.check_successor_of(&first), Ok(()));
    assert_eq!(first.check_successor_of(&first), Ok(()));
    let cases = [
        (first.check_successor_of(&second), "rolled back"),
        (other.check_successor_of(&first), "forks"),
        (forked.check_successor_of(&first), "forks"),
        (third.check_successor_of(&first), "skips"),
    ];
    for (verdict, word) in cases {
        let message = verdict.expect_err(word).to_string();
        assert!(message.contains(word), "{message}");
    }
}

#[test]
fn a_device_list_of_another_account_does_not_verify() {
    let list = DeviceList::new(&address(b"bob", 0), Seq(1), FIRST_PREV_HASH, vec![]);
    let list = list.expect("a good list");
    let signature = list.sign(&AccountKeyPair::from_seed(&[5; 32]));
    let other = AccountKeyPair::from_seed(&[6; 32]);
    assert!(list.verify(other.public(), &signature).is_err());
}

#[test]
fn only_the_first_device_list_has_no_predecessor() {
    let bob = address(b"bob", 0);
    for (seq, prev) in [
        (0, FIRST_PREV_HASH),
        (2, FIRST_PREV_HASH),
        (1, crate::device_list::DeviceListHash([1; 32])),
    ] {
        let refused = DeviceList::new(&bob, Seq(seq), prev, vec![]);
        assert_eq!(refused, Err(DeviceListError::Start), "list {seq}");
    }
}
