//! Vectors of the native profile, computed by `tests/vectors/native.py`.

use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use serde::Deserialize;

use super::{
    party::address,
    vectors::{Hex, assert_hex, read},
};
use crate::{
    AppAd, Suite,
    conformance::Native,
    keys::{
        IdentityKeyPair, KemPreKeyId, KemPreKeyKind, KemPreKeyPair, OneTimePreKeyPair,
        SignedPreKeyPair,
    },
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(non_snake_case, reason = "names as in the formulas")]
pub(crate) struct Vector {
    pub(crate) name: String,
    pub(crate) userA: Hex,
    pub(crate) devA: u32,
    pub(crate) userB: Hex,
    pub(crate) devB: u32,
    pub(crate) ikA_seed: Hex,
    pub(crate) ekA_priv: Hex,
    pub(crate) ikB_seed: Hex,
    pub(crate) spk_id: u32,
    pub(crate) spk_priv: Hex,
    pub(crate) opk_id: Option<u32>,
    pub(crate) opk_priv: Option<Hex>,
    kem_id: Option<u32>,
    kem_seed: Option<Hex>,
    kem_random: Option<Hex>,
    pub(crate) app_ad: Hex,
    pub(crate) payload: Hex,
    pub(crate) expect: Option<Expect>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(non_snake_case, reason = "names as in the formulas")]
pub(crate) struct Expect {
    IK_A: Hex,
    IK_B: Hex,
    EK_A: Hex,
    SPK_B: Hex,
    ctx: Hex,
    th: Hex,
    sk: Hex,
    k_init: Hex,
    rk: Hex,
    ck0: Hex,
    dedup: Hex,
    ct: Hex,
    message: Hex,
}

impl Vector {
    pub(crate) fn spk(&self) -> SignedPreKeyPair {
        let id = SignedPreKeyId(self.spk_id);
        SignedPreKeyPair::from_secret(id, Suite::X3dh, &self.spk_priv.key())
    }

    pub(crate) fn opk(&self) -> Option<OneTimePreKeyPair> {
        let secret = self.opk_priv.as_ref()?.key();
        Some(OneTimePreKeyPair::from_secret(OneTimePreKeyId(self.opk_id?), &secret))
    }

    fn kem(&self) -> Option<(KemPreKeyPair, [u8; 32])> {
        let id = KemPreKeyId(self.kem_id?);
        let pair =
            KemPreKeyPair::from_seed(id, KemPreKeyKind::OneTime, &self.kem_seed.as_ref()?.key());
        Some((pair, self.kem_random.as_ref()?.key()))
    }
}

fn check(vector: &Vector) {
    println!("{}", vector.name);
    let alice = address(&vector.userA.0, vector.devA);
    let bob = address(&vector.userB.0, vector.devB);
    let ik_a = IdentityKeyPair::from_seed(&vector.ikA_seed.key());
    let ik_b = IdentityKeyPair::from_seed(&vector.ikB_seed.key());
    let spk_b = vector.spk();
    let opk_b = vector.opk();
    let kem_b = vector.kem();
    let trace = Native {
        alice: &alice,
        bob: &bob,
        ik_a: &ik_a,
        ek_a: vector.ekA_priv.key(),
        ik_b: &ik_b,
        spk_b: &spk_b,
        opk_b: opk_b.as_ref(),
        kem_b: kem_b.as_ref().map(|(kem, random)| (kem, *random)),
        app_ad: AppAd::new(&vector.app_ad.0).expect("short data"),
        payload: &vector.payload.0,
    }
    .run()
    .expect("both sides agree");

    let expect = vector.expect.as_ref().expect("expected values");
    assert_hex("IK_A", ik_a.public().as_bytes(), &expect.IK_A);
    assert_hex("IK_B", ik_b.public().as_bytes(), &expect.IK_B);
    assert_hex("EK_A", &trace.ek_a, &expect.EK_A);
    assert_hex("SPK_B", spk_b.public().as_bytes(), &expect.SPK_B);
    assert_hex("CTX", &trace.ctx, &expect.ctx);
    assert_hex("th", &trace.th, &expect.th);
    assert_hex("SK", &trace.sk, &expect.sk);
    assert_hex("K_init", &trace.k_init, &expect.k_init);
    assert_hex("RK", &trace.rk, &expect.rk);
    assert_hex("CK0", &trace.ck0, &expect.ck0);
    assert_hex("dedup", &trace.dedup, &expect.dedup);
    assert_hex("ct", &trace.ct, &expect.ct);
    assert_hex("message", &trace.message, &expect.message);
}

#[test]
fn both_sides_compute_the_values_of_every_vector() {
    let vectors: Vec<Vector> = read("native.json");
    assert_eq!(vectors.len(), 15);
    vectors.iter().for_each(check);
}
