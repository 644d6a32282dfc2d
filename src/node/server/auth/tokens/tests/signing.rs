//! Keys of an issuer, for every algorithm.

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaEncoding, RsaKeyPair,
        RsaPublicKeyComponents,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};

pub(super) const NOW_S: u64 = 1_790_000_000;

pub(super) struct Key {
    alg: &'static str,
    pair: Pair,
}

enum Pair {
    Ed(Ed25519KeyPair),
    Ec(EcdsaKeyPair),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
}

impl Key {
    pub(super) fn ed(seed: u8) -> Self {
        Self {
            alg: "EdDSA",
            pair: Pair::Ed(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()),
        }
    }

    /// All algorithms with RSA have the same key, because generating one is slow.
    pub(super) fn of(alg: &'static str) -> Self {
        let rsa = |padding| {
            Pair::Rsa(RsaKeyPair::from_pkcs8(include_bytes!("rsa.der")).unwrap(), padding)
        };
        let ec = |curve| Pair::Ec(EcdsaKeyPair::generate(curve).unwrap());
        let pair = match alg {
            "RS256" => rsa(&signature::RSA_PKCS1_SHA256),
            "RS384" => rsa(&signature::RSA_PKCS1_SHA384),
            "RS512" => rsa(&signature::RSA_PKCS1_SHA512),
            "PS256" => rsa(&signature::RSA_PSS_SHA256),
            "PS384" => rsa(&signature::RSA_PSS_SHA384),
            "PS512" => rsa(&signature::RSA_PSS_SHA512),
            "ES256" => ec(&signature::ECDSA_P256_SHA256_FIXED_SIGNING),
            "ES384" => ec(&signature::ECDSA_P384_SHA384_FIXED_SIGNING),
            _ => Self::ed(1).pair,
        };
        Self { alg, pair }
    }

    /// The JWK with the id `name`.
    pub(super) fn public(&self, name: &str) -> Value {
        let text = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let mut jwk = match &self.pair {
            Pair::Ed(key) => {
                json!({"kty": "OKP", "crv": "Ed25519", "x": text(key.public_key().as_ref())})
            }
            Pair::Ec(key) => {
                let point = &key.public_key().as_ref()[1..];
                let (x, y) = point.split_at(point.len() / 2);
                json!({"kty": "EC", "crv": format!("P-{}", x.len() * 8), "x": text(x), "y": text(y)})
            }
            Pair::Rsa(key, _) => {
                let RsaPublicKeyComponents::<Vec<u8>> { n, e } = key.public_key().into();
                json!({"kty": "RSA", "n": text(&n), "e": text(&e)})
            }
        };
        jwk["kid"] = name.into();
        jwk["alg"] = self.alg.into();
        jwk
    }

    pub(super) fn sign(&self, header: &[u8], claims: &[u8]) -> String {
        let part = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let text = format!("{}.{}", part(header), part(claims));
        let rng = SystemRandom::new();
        let signature = match &self.pair {
            Pair::Ed(key) => part(key.sign(text.as_bytes()).as_ref()),
            Pair::Ec(key) => part(key.sign(&rng, text.as_bytes()).unwrap().as_ref()),
            Pair::Rsa(key, padding) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(*padding, &rng, text.as_bytes(), &mut signature).unwrap();
                part(&signature)
            }
        };
        format!("{text}.{signature}")
    }

    /// A good token of Alice, whose header and claims `edit` has changed.
    pub(super) fn token(&self, edit: impl FnOnce(&mut Value, &mut Value)) -> String {
        let mut header = json!({"alg": self.alg, "typ": "JWT", "kid": "one"});
        let mut claims = json!({
            "iss": "issuer", "aud": ["other", "oncekey"], "sub": "alice", "exp": NOW_S + 100
        });
        edit(&mut header, &mut claims);
        self.sign(header.to_string().as_bytes(), claims.to_string().as_bytes())
    }
}
