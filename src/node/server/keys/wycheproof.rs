//! Tests the checks of keys and signatures against the vectors of
//! [Wycheproof](https://github.com/C2SP/wycheproof).

use oncekey_types::{
    OneTimePreKeyId, PreKeyKind,
    key::{IdentityKind, OneTimePreKey},
};
use wycheproof::{TestResult, ecdh, ecdsa, eddsa, mldsa_verify, mlkem, xdh};

use super::{key_package::suite::Kem, libsignal, signature_key::SignatureKey};

/// Asserts the result of each case, given as its number, whether it is accepted, and whether it
/// should be.
fn assert_all(cases: impl IntoIterator<Item = (usize, bool, bool)>) {
    let cases: Vec<_> = cases.into_iter().collect();
    let wrong: Vec<_> = cases.iter().filter(|(_, actual, expected)| actual != expected).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
    assert!(cases.iter().any(|case| case.2) && cases.iter().any(|case| !case.2));
}

fn verifies(kind: IdentityKind, key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    SignatureKey::parse(kind, key).is_ok_and(|key| key.verifies(message, signature))
}

/// Whether a device of libsignal may upload `key`, after its type byte.
fn libsignal_takes(kind: PreKeyKind, key: &[u8]) -> bool {
    let (type_byte, signature) = match kind {
        PreKeyKind::X25519 => (5, vec![]),
        PreKeyKind::MlKem1024 => (8, vec![0; 64]),
        PreKeyKind::KeyPackage(_) => unreachable!("libsignal has no KeyPackages"),
    };
    let key = [&[type_byte], key].concat().into();
    let prekey = OneTimePreKey { id: OneTimePreKeyId(1), key, signature: signature.into() };
    libsignal::one_time_prekey(kind, &prekey).is_ok()
}

#[test]
fn signatures_of_eddsa() {
    use eddsa::TestName::*;
    for (name, kind) in [(Ed25519, IdentityKind::Ed25519), (Ed448, IdentityKind::Ed448)] {
        let groups = eddsa::TestSet::load(name).unwrap().test_groups;
        assert_all(groups.iter().flat_map(|group| {
            group.tests.iter().map(|test| {
                let is_valid = verifies(kind, &group.key.pk, &test.msg, &test.sig);
                (test.tc_id, is_valid, test.result == TestResult::Valid)
            })
        }));
    }
}

#[test]
#[ignore = "slow"]
fn signatures_of_ecdsa_with_compressed_and_uncompressed_keys() {
    use ecdsa::TestName::*;
    for (name, kind) in [
        (EcdsaSecp256r1Sha256, IdentityKind::P256),
        (EcdsaSecp384r1Sha384, IdentityKind::P384),
        (EcdsaSecp521r1Sha512, IdentityKind::P521),
    ] {
        let groups = ecdsa::TestSet::load(name).unwrap().test_groups;
        assert_all(groups.iter().flat_map(|group| {
            let point = &group.key.key;
            let compressed =
                [&[2 + point[point.len() - 1] % 2], &point[1..=point.len() / 2]].concat();
            group.tests.iter().map(move |test| {
                let key = if test.tc_id % 2 == 0 { &compressed } else { &point[..] };
                (
                    test.tc_id,
                    verifies(kind, key, &test.msg, &test.sig),
                    test.result == TestResult::Valid,
                )
            })
        }));
    }
}

#[test]
#[ignore = "slow"]
fn signatures_of_ml_dsa() {
    use mldsa_verify::TestName::*;
    for (name, kind) in [
        (MlDsa44Verify, IdentityKind::MlDsa44),
        (MlDsa65Verify, IdentityKind::MlDsa65),
        (MlDsa87Verify, IdentityKind::MlDsa87),
    ] {
        let groups = mldsa_verify::TestSet::load(name).unwrap().test_groups;
        assert_all(groups.iter().flat_map(|group| {
            let key = SignatureKey::parse(kind, &group.pubkey);
            group.tests.iter().map(move |test| {
                let is_valid = key.as_ref().is_ok_and(|key| key.verifies(&test.msg, &test.sig));
                // MLS signs without a context.
                let has_context = test.ctx.as_ref().is_some_and(|context| !context.is_empty());
                (test.tc_id, is_valid, test.result == TestResult::Valid && !has_context)
            })
        }));
    }
}

#[test]
fn points_of_the_nist_curves() {
    use ecdh::TestName::*;
    for (name, kem, kind) in [
        (EcdhSecp256r1Ecpoint, Kem::P256, IdentityKind::P256),
        (EcdhSecp384r1Ecpoint, Kem::P384, IdentityKind::P384),
        (EcdhSecp521r1Ecpoint, Kem::P521, IdentityKind::P521),
    ] {
        let groups = ecdh::TestSet::load(name).unwrap().test_groups;
        // The acceptable points are the compressed ones, which only a signature key may be.
        assert_all(groups.iter().flat_map(|group| &group.tests).flat_map(|test| {
            let signs = SignatureKey::parse(kind, &test.public_key).is_ok();
            [
                (test.tc_id, kem.check(&test.public_key).is_ok(), test.result == TestResult::Valid),
                (test.tc_id, signs, test.result != TestResult::Invalid),
            ]
        }));
    }
}

type Accepts = fn(&[u8]) -> bool;

#[test]
#[ignore = "slow"]
fn keys_of_x25519_and_x448() {
    use xdh::{TestFlag::*, TestName::*};
    let checks: [(_, Accepts); 4] = [
        (X25519, |key| Kem::X25519.check(key).is_ok()),
        (X25519, |key| Kem::XWing.check(&[&[1; 1184], key].concat()).is_ok()),
        (X25519, |key| libsignal_takes(PreKeyKind::X25519, key)),
        (X448, |key| Kem::X448.check(key).is_ok()),
    ];
    for (name, check) in checks {
        let groups = xdh::TestSet::load(name).unwrap().test_groups;
        // All three libraries accept points of the twist.
        assert_all(groups.iter().flat_map(|group| &group.tests).map(|test| {
            let is_weak =
                test.flags.iter().any(|flag| matches!(flag, ZeroSharedSecret | NonCanonicalPublic));
            (test.tc_id, check(&test.public_key), test.result != TestResult::Invalid && !is_weak)
        }));
    }
}

#[test]
#[ignore = "slow"]
fn keys_of_ml_kem() {
    use mlkem::TestName::*;
    let checks: [(_, Accepts); 5] = [
        (MlKem512Encaps, |key| Kem::MlKem512.check(key).is_ok()),
        (MlKem768Encaps, |key| Kem::MlKem768.check(key).is_ok()),
        (MlKem768Encaps, |key| Kem::XWing.check(&[key, &[1; 32]].concat()).is_ok()),
        (MlKem1024Encaps, |key| Kem::MlKem1024.check(key).is_ok()),
        (MlKem1024Encaps, |key| libsignal_takes(PreKeyKind::MlKem1024, key)),
    ];
    for (name, check) in checks {
        let groups = mlkem::TestSet::load(name).unwrap().test_groups;
        assert_all(groups.iter().flat_map(|group| &group.tests).map(|test| {
            (test.tc_id, check(test.encaps_key.as_ref().unwrap()), test.result == TestResult::Valid)
        }));
    }
}
