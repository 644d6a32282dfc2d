//! Whether an attacker can compute SK after a leak of private keys, for all 64 cases of X3DH and
//! all 128 of PQXDH.
//!
//! The attacker knows everything that is public and a subset of {ik_a, ek_a, ik_b, spk_b, opk_b,
//! kem_b}. Either private key of a DH is enough to compute it; SK needs all DHs, and in PQXDH the
//! secret of the KEM prekey.

use ed25519_dalek::SigningKey;
use hkdf::Hkdf;
use ml_kem::{Decapsulate, DecapsulationKey1024};
use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use rand::{Rng, SeedableRng, rngs::StdRng};
use sha2::Sha256;
use x25519_dalek::{PublicKey, StaticSecret};

use super::party::address;
use crate::{
    AppAd, Suite,
    conformance::{Native, Trace},
    keys::{
        IdentityKeyPair, KemPreKeyId, KemPreKeyKind, KemPreKeyPair, OneTimePreKeyPair,
        SignedPreKeyPair,
    },
};

fn public(secret: &[u8; 32]) -> [u8; 32] {
    PublicKey::from(&StaticSecret::from(*secret)).to_bytes()
}

fn dh(secret: &[u8; 32], public: [u8; 32]) -> [u8; 32] {
    StaticSecret::from(*secret).diffie_hellman(&PublicKey::from(public)).to_bytes()
}

/// The private X25519 keys of a handshake, or the leaked ones.
struct Keys<T> {
    ik_a: T,
    ek_a: T,
    ik_b: T,
    spk_b: T,
    opk_b: T,
}

/// Whether the handshake has a one-time prekey.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Opk {
    Used,
    Unused,
}

type Secrets = Keys<[u8; 32]>;
type Leaked<'a> = Keys<Option<&'a [u8; 32]>>;

impl Secrets {
    fn leak(&self, subset: u32) -> Leaked<'_> {
        let leaked = |bit: u32, key| (subset & (1 << bit) != 0).then_some(key);
        Keys {
            ik_a: leaked(0, &self.ik_a),
            ek_a: leaked(1, &self.ek_a),
            ik_b: leaked(2, &self.ik_b),
            spk_b: leaked(3, &self.spk_b),
            opk_b: leaked(4, &self.opk_b),
        }
    }
}

/// DH1 to DH4, as far as the attacker can compute them.
fn dhs(leaked: &Leaked<'_>, all: &Secrets) -> [Option<[u8; 32]>; 4] {
    let either = |a: (Option<&[u8; 32]>, &[u8; 32]), b: (Option<&[u8; 32]>, &[u8; 32])| {
        // The attacker knows all public keys.
        a.0.map(|secret| dh(secret, public(b.1))).or(b.0.map(|secret| dh(secret, public(a.1))))
    };
    let ik_a = (leaked.ik_a, &all.ik_a);
    let ek_a = (leaked.ek_a, &all.ek_a);
    let ik_b = (leaked.ik_b, &all.ik_b);
    let spk_b = (leaked.spk_b, &all.spk_b);
    let opk_b = (leaked.opk_b, &all.opk_b);
    [either(ik_a, spk_b), either(ek_a, ik_b), either(ek_a, spk_b), either(ek_a, opk_b)]
}

/// The seed of the KEM prekey.
const KEM_B: [u8; 64] = [6; 64];

/// SS, from its ciphertext in CTX. Only an empty `lp(app_ad)` follows that.
fn decapsulate(trace: &Trace) -> [u8; 32] {
    let (_, ciphertext) =
        trace.ctx[..trace.ctx.len() - 2].split_last_chunk::<1568>().expect("PQXDH");
    DecapsulationKey1024::from_seed(KEM_B.into()).decapsulate(ciphertext.into()).into()
}

/// SK, if the attacker can compute all DHs, with `ss` as the secret of the KEM prekey.
fn recover(
    leaked: &Leaked<'_>,
    all: &Secrets,
    opk: Opk,
    ss: &[u8],
    trace: &Trace,
) -> Option<[u8; 32]> {
    let [dh1, dh2, dh3, dh4] = dhs(leaked, all);
    let mut ikm = vec![0xff; 32];
    ikm.extend(dh1?);
    ikm.extend(dh2?);
    ikm.extend(dh3?);
    if opk == Opk::Used {
        ikm.extend(dh4?);
    }
    ikm.extend(ss);
    let info = [b"Oncekey v1 SK".as_slice(), &trace.th].concat();
    let mut sk = [0; 32];
    Hkdf::<Sha256>::new(Some(&[0; 32]), &ikm).expand(&info, &mut sk).expect("32 bytes");
    Some(sk)
}

fn run(ik_seeds: [[u8; 32]; 2], secrets: &Secrets, opk: Opk, suite: Suite) -> Trace {
    let [ik_a, ik_b] = ik_seeds.map(|seed| IdentityKeyPair::from_seed(&seed));
    let alice = address(b"alice", 1);
    let bob = address(b"bob", 2);
    let spk_b = SignedPreKeyPair::from_secret(SignedPreKeyId(1), suite, &secrets.spk_b);
    let opk_b = OneTimePreKeyPair::from_secret(OneTimePreKeyId(1), &secrets.opk_b);
    let kem_b = KemPreKeyPair::from_seed(KemPreKeyId(1), KemPreKeyKind::OneTime, &KEM_B);
    Native {
        alice: &alice,
        bob: &bob,
        ik_a: &ik_a,
        ek_a: secrets.ek_a,
        ik_b: &ik_b,
        spk_b: &spk_b,
        opk_b: (opk == Opk::Used).then_some(&opk_b),
        kem_b: (suite == Suite::Pqxdh).then_some((&kem_b, [7; 32])),
        app_ad: AppAd::default(),
        payload: b"",
    }
    .run()
    .expect("both sides agree")
}

/// The keys of one handshake, the same for every row.
fn keys() -> ([[u8; 32]; 2], Secrets) {
    let mut rng = StdRng::seed_from_u64(64);
    let mut draw = || {
        let mut bytes = [0; 32];
        rng.fill_bytes(&mut bytes);
        bytes
    };
    let ik_seeds = [draw(), draw()];
    let [ik_a, ik_b] = ik_seeds.map(|seed| SigningKey::from_bytes(&seed).to_scalar_bytes());
    (ik_seeds, Keys { ik_a, ek_a: draw(), ik_b, spk_b: draw(), opk_b: draw() })
}

/// Whether the attacker can compute SK of X3DH when the keys of `subset` leak. Checks the
/// documented formula and SK itself, and that for PQXDH the secret of the KEM prekey must leak,
/// too.
fn row(subset: u32, opk: Opk) -> bool {
    let (ik_seeds, secrets) = keys();
    let leaked = secrets.leak(subset);
    let [ik_a, ek_a, ik_b, spk_b, opk_b] =
        [leaked.ik_a, leaked.ek_a, leaked.ik_b, leaked.spk_b, leaked.opk_b]
            .map(|key| key.is_some());
    let expected = (ik_a || spk_b) && (ek_a || (ik_b && spk_b && (opk_b || opk == Opk::Unused)));
    let row =
        format!("ik_a {ik_a}, ek_a {ek_a}, ik_b {ik_b}, spk_b {spk_b}, opk_b {opk_b}, OPK {opk:?}");
    let trace = run(ik_seeds, &secrets, opk, Suite::X3dh);
    let sk = recover(&leaked, &secrets, opk, &[], &trace);
    assert_eq!(sk, expected.then_some(trace.sk), "{row}");

    let trace = run(ik_seeds, &secrets, opk, Suite::Pqxdh);
    let sk = recover(&leaked, &secrets, opk, &decapsulate(&trace), &trace);
    assert_eq!(sk, expected.then_some(trace.sk), "PQXDH, kem_b leaks, {row}");
    for guess in [[].as_slice(), &[0; 32]] {
        let sk = recover(&leaked, &secrets, opk, guess, &trace);
        assert_ne!(sk, Some(trace.sk), "PQXDH, kem_b does not leak, {row}");
    }
    expected
}

const IK_A: u32 = 1 << 0;
const EK_A: u32 = 1 << 1;
const IK_B: u32 = 1 << 2;
const SPK_B: u32 = 1 << 3;

#[test]
fn sk_is_computable_in_thirty_of_the_64_cases() {
    let cases = (0..32).flat_map(|subset| [row(subset, Opk::Used), row(subset, Opk::Unused)]);
    assert_eq!(cases.filter(|computable| *computable).count(), 30);
}

/// Which of DH1 to DH4 can be computed when the keys of `subset` leak.
fn computable(subset: u32) -> [bool; 4] {
    let (_, secrets) = keys();
    dhs(&secrets.leak(subset), &secrets).map(|dh| dh.is_some())
}

#[test]
fn when_spk_b_leaks_later_dh1_and_dh3_are_computable_and_sk_is_not() {
    assert_eq!(computable(SPK_B), [true, false, true, false]);
    assert!(!row(SPK_B, Opk::Used));
    assert!(!row(SPK_B, Opk::Unused));
}

#[test]
fn when_spk_b_and_ik_b_leak_later_an_erased_opk_alone_protects_sk() {
    assert!(row(SPK_B | IK_B, Opk::Unused), "without an OPK the attacker can compute SK");
    assert!(!row(SPK_B | IK_B, Opk::Used));
    assert_eq!(computable(SPK_B | IK_B), [true, true, true, false], "only DH4 is missing");
}

#[test]
fn when_ek_a_and_ik_a_or_spk_b_leak_sk_is_recoverable_even_when_opk_b_is_erased() {
    for subset in [EK_A | IK_A, EK_A | SPK_B] {
        assert_eq!(computable(subset), [true; 4]);
        assert!(row(subset, Opk::Used) && row(subset, Opk::Unused));
    }
}

#[test]
fn an_attacker_who_records_today_and_breaks_every_curve_later_computes_sk_of_x3dh_and_not_of_pqxdh()
{
    let (ik_seeds, secrets) = keys();
    let every_curve = secrets.leak(u32::MAX);
    let broken = [Suite::X3dh, Suite::Pqxdh].map(|suite| {
        let trace = run(ik_seeds, &secrets, Opk::Used, suite);
        recover(&every_curve, &secrets, Opk::Used, &[], &trace) == Some(trace.sk)
    });
    assert_eq!(broken, [true, false]);
}
