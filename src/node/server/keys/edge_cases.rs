//! Tests that the server accepts exactly the signatures that a client accepts, in the cases on
//! which implementations of Ed25519 disagree.

use curve25519_dalek::{EdwardsPoint, Scalar, constants::EIGHT_TORSION};
use oncekey_api::keys::{PoolKeys, PreKey};
use oncekey_types::{DeviceId, OneTimePreKeyId, PreKeyKind, UserId};
use oncekey_x3dh::{
    Address,
    keys::{IdentityKind, IdentityPublic, OneTimePreKeyPublic, Signature},
    prekey::OneTimePreKey,
};
use sha2::{Digest as _, Sha512};

use super::{libsignal, native};

/// The signatures that the owner of a key can make.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Case {
    Valid,
    FlippedBit(usize),
    /// The equation holds only with the cofactor, so batch verification would often accept it.
    TorsionInR(usize),
    /// The equation holds, but R has low order.
    NeutralR,
    /// The equation holds, but S is not reduced.
    OrderAddedToS,
}

/// Each case with two secret keys, whose public points have opposite signs.
fn cases() -> impl Iterator<Item = (Case, Scalar)> {
    let secret = Scalar::from_bytes_mod_order([7; 32]);
    [Case::Valid, Case::NeutralR, Case::OrderAddedToS]
        .into_iter()
        .chain([0, 255, 256, 509, 510, 511].map(Case::FlippedBit))
        .chain((1..8).map(Case::TorsionInR))
        .flat_map(move |case| [(case, secret), (case, -secret)])
}

fn sign(secret: Scalar, kind: IdentityKind, message: &[u8], case: Case) -> Signature {
    let nonce = if case == Case::NeutralR { Scalar::ZERO } else { secret * secret };
    let mut r = EdwardsPoint::mul_base(&nonce);
    if let Case::TorsionInR(index) = case {
        r += EIGHT_TORSION[index];
    }

    let r = r.compress().to_bytes();
    let key = EdwardsPoint::mul_base(&secret).compress().to_bytes();
    let hash = Sha512::digest([&r[..], &key, message].concat());
    let s = nonce + Scalar::from_bytes_mod_order_wide(&hash.into()) * secret;
    let mut bytes: [u8; 64] = [r, s.to_bytes()].concat().try_into().unwrap();

    if case == Case::OrderAddedToS {
        let mut carry = 1_u8;
        for (byte, addend) in bytes[32..].iter_mut().zip((-Scalar::ONE).to_bytes()) {
            let sum = u16::from(*byte) + u16::from(addend) + u16::from(carry);
            [*byte, carry] = sum.to_le_bytes();
        }
    }
    if kind == IdentityKind::Curve25519 {
        // libsignal puts the sign of its point into the last bit.
        bytes[63] |= key[31] & 0x80;
    }
    if let Case::FlippedBit(bit) = case {
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
    Signature::from_bytes(bytes)
}

#[test]
fn the_server_accepts_exactly_the_native_prekeys_that_a_client_accepts() {
    for (case, secret) in cases() {
        let address = Address::new(&UserId::new("bob").unwrap(), DeviceId(1));
        let public = EdwardsPoint::mul_base(&secret).compress().to_bytes();
        let identity = IdentityPublic::from_ed25519(&public).unwrap();
        let mut prekey = OneTimePreKey {
            id: OneTimePreKeyId(1),
            key: OneTimePreKeyPublic::from_bytes(&[9; 32]).unwrap(),
            signature: Signature::from_bytes([0; 64]).into(),
        };
        let message = prekey.signed_message(&identity, &address).message;
        prekey.signature = sign(secret, IdentityKind::Ed25519, &message, case).into();
        let by_client = prekey.verify(&identity, &address);

        let uploaded = PreKey {
            id: Some(prekey.id.0),
            key: (*prekey.key.as_bytes()).into(),
            signature: prekey.signature.to_bytes().into(),
        };
        let pool = PoolKeys { one_time_prekeys: vec![uploaded], ..PoolKeys::default() };
        let by_server = native::pool(&native::Owner { address, identity }, pool);

        assert_eq!(by_client.is_ok(), case == Case::Valid, "{case:?}");
        assert_eq!(by_server.is_ok(), by_client.is_ok(), "{case:?}");
    }
}

#[test]
fn many_signatures_are_accepted_up_to_the_first_that_is_refused_alone() {
    for (case, secret) in cases() {
        let point = EdwardsPoint::mul_base(&secret);
        for (kind, public) in [
            (IdentityKind::Curve25519, point.to_montgomery().to_bytes()),
            (IdentityKind::Ed25519, point.compress().to_bytes()),
        ] {
            let identity = IdentityPublic::from_parts(kind, &public).unwrap();
            let signed = |case| (&b"key"[..], sign(secret, kind, b"key", case));
            let mut all = [signed(Case::Valid); 41];
            for position in [40, 32, 31, 0] {
                all[position] = signed(case);
                let expected = if case == Case::Valid { all.len() } else { position };
                assert_eq!(identity.count_verified(&all), expected, "{kind:?}, {case:?}");
            }
        }
    }
}

#[test]
fn the_prekeys_of_libsignal_are_verified_by_the_same_rules() {
    for (case, secret) in cases() {
        let public = EdwardsPoint::mul_base(&secret).to_montgomery().to_bytes();
        let identity = IdentityPublic::from_parts(IdentityKind::Curve25519, &public).unwrap();
        let prekey = |id: u8, case| {
            let key = [&[8_u8][..], &[id; 1568]].concat();
            let signature = *sign(secret, IdentityKind::Curve25519, &key, case).as_bytes();
            PreKey { id: Some(id.into()), key: key.into(), signature: signature.into() }
        };
        let pool = PoolKeys {
            kind: PreKeyKind::MlKem1024,
            one_time_prekeys: vec![prekey(1, Case::Valid), prekey(2, case)],
            ..PoolKeys::default()
        };

        let problem = libsignal::pool(&identity, pool).err();
        let pointer = problem.map(|problem| problem.extensions.pointer.unwrap());
        let expected = (case != Case::Valid).then_some("/one_time_prekeys/1/signature");
        assert_eq!(pointer.as_deref(), expected, "{case:?}");
    }
}
