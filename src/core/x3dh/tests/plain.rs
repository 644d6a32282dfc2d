//! Vectors of the plain profile, computed by the Python package X3DH (`tests/vectors/plain.py`).

use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use serde::Deserialize;

use super::vectors::{Hex, assert_hex, read};
use crate::{
    Suite,
    conformance::FixedRng,
    keys::{
        IdentityKeyPair, IdentityKind, IdentityPublic, OneTimePreKeyPair, Signature,
        SignedPreKeyPair, SignedPreKeyPublic,
    },
    plain::{Bundle, Error, HashFunction, KeyEncoding, Profile},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Vector {
    name: String,
    format: String,
    kind: String,
    hash: String,
    encoding: String,
    info: Hex,
    ad: Hex,
    ik_a: Hex,
    ik_b: Hex,
    spk: Hex,
    ek: Hex,
    opk: Option<Hex>,
    expect: Expect,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expect {
    ik_a_public: Hex,
    ik_b_public: Hex,
    ek_public: Hex,
    spk_public: Hex,
    opk_public: Option<Hex>,
    signature: Hex,
    sk: Hex,
    ad: Hex,
}

impl Vector {
    fn profile(&self) -> Profile<'_> {
        let hash = match self.hash.as_str() {
            "sha256" => HashFunction::Sha256,
            "sha512" => HashFunction::Sha512,
            other => panic!("hash {other}"),
        };
        let encoding = match self.encoding.as_str() {
            "raw" => KeyEncoding::Raw,
            "djb05" => KeyEncoding::Djb05,
            other => panic!("encoding {other}"),
        };
        Profile { hash, encoding, info: &self.info.0 }
    }

    fn identity(&self, secret: &Hex) -> IdentityKeyPair {
        let kind = match self.format.as_str() {
            "ed25519" => IdentityKind::Ed25519,
            "curve25519" => IdentityKind::Curve25519,
            other => panic!("format {other}"),
        };
        match self.kind.as_str() {
            "seed" => IdentityKeyPair::from_seed_as(kind, &secret.key()),
            "priv" => IdentityKeyPair::from_scalar(kind, &secret.key()),
            other => panic!("kind of secret {other}"),
        }
        .expect("a valid identity")
    }
}

fn check(vector: &Vector) {
    println!("{}", vector.name);
    let profile = vector.profile();
    let expect = &vector.expect;
    let ik_a = vector.identity(&vector.ik_a);
    let ik_b = vector.identity(&vector.ik_b);
    let spk = SignedPreKeyPair::from_secret(SignedPreKeyId(0), Suite::X3dh, &vector.spk.key());
    let opk = vector
        .opk
        .as_ref()
        .map(|opk| OneTimePreKeyPair::from_secret(OneTimePreKeyId(0), &opk.key()));
    let bundle = Bundle {
        identity: *ik_b.public(),
        signed_prekey: *spk.public(),
        signature: Signature::from_bytes(
            expect.signature.0.as_slice().try_into().expect("64 bytes"),
        ),
        one_time_prekey: opk.as_ref().map(|opk| *opk.public()),
    };

    let mut rng = FixedRng::<32>::new(vector.ek.key());
    let (alice, header) =
        profile.initiate(&ik_a, &bundle, &vector.ad.0, &mut rng).expect("a good bundle");
    let bob =
        profile.respond(&ik_b, &spk, opk.as_ref(), &header, &vector.ad.0).expect("a good header");

    assert_hex("IK_A", header.identity.as_bytes(), &expect.ik_a_public);
    assert_hex("IK_B", ik_b.public().as_bytes(), &expect.ik_b_public);
    assert_hex("EK_A", header.ephemeral.as_bytes(), &expect.ek_public);
    assert_hex("SPK_B", header.signed_prekey.as_bytes(), &expect.spk_public);
    let opk_b = header.one_time_prekey.map(|opk| Hex(opk.as_bytes().to_vec()));
    assert_eq!(opk_b, expect.opk_public);
    for side in [&alice, &bob] {
        assert_hex("SK", side.sk(), &expect.sk);
        assert_hex("AD", side.ad(), &expect.ad);
    }

    // Our own signature is valid too, a changed one is not.
    let ours = profile.sign(&ik_b, spk.public(), &mut FixedRng::new([9; 32]));
    let bundle = Bundle { signature: ours, ..bundle };
    assert!(profile.initiate(&ik_a, &bundle, &[], &mut rng).is_ok());
    let mut bytes = *ours.as_bytes();
    bytes[40] ^= 1;
    let bundle = Bundle { signature: Signature::from_bytes(bytes), ..bundle };
    let refused = profile.initiate(&ik_a, &bundle, &[], &mut rng).err();
    assert!(matches!(refused, Some(Error::Signature(_))), "{refused:?}");
}

#[test]
fn both_sides_compute_the_values_of_the_python_package() {
    let vectors: Vec<Vector> = read("plain.json");
    assert_eq!(vectors.len(), 32);
    vectors.iter().for_each(check);
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OfLibsignal {
    identity: Hex,
    signed_prekey: Hex,
    signature: Hex,
}

#[test]
fn signatures_of_libsignal_verify_with_either_sign_bit() {
    let profile = Profile { hash: HashFunction::Sha256, encoding: KeyEncoding::Djb05, info: b"" };
    let alice = IdentityKeyPair::from_seed(&[1; 32]);
    let vectors: Vec<OfLibsignal> = read("libsignal.json");
    let signs: Vec<u8> = vectors.iter().map(|vector| vector.signature.0[63] >> 7).collect();
    assert_eq!(signs, [0, 0, 0, 0, 1, 1, 1, 1]);
    for vector in vectors {
        let key = &vector.identity.0;
        let identity = IdentityPublic::from_parts(IdentityKind::Curve25519, key).expect("a key");
        let signed_prekey = SignedPreKeyPublic::from_bytes(&vector.signed_prekey.0).expect("a key");
        let mut signature: [u8; 64] = vector.signature.0.try_into().expect("64 bytes");
        let verifies = |signature| {
            let signature = Signature::from_bytes(signature);
            let bundle = Bundle { identity, signed_prekey, signature, one_time_prekey: None };
            profile.initiate(&alice, &bundle, &[], &mut FixedRng::new([2; 32])).is_ok()
        };
        assert!(verifies(signature), "{:?}", vector.identity);
        signature[63] ^= 0x80;
        assert!(!verifies(signature), "{:?} with the other sign", vector.identity);
    }
}
