//! A set of keys (RFC 7517). Keys for other algorithms or uses than the configured ones are ignored.

use jsonwebtoken::{
    DecodingKey,
    jwk::{
        AlgorithmParameters, EllipticCurve, Jwk, JwkSet, KeyAlgorithm, KeyOperations, PublicKeyUse,
    },
};
use oncekey_types::limits;

use crate::config::auth::Algorithm;

/// The keys that tokens are verified with, by name (`kid`).
pub(crate) struct KeySet(pub(crate) Vec<(Option<String>, DecodingKey)>);

impl KeySet {
    pub(crate) fn parse(bytes: &[u8], algorithm: Algorithm) -> Result<Self, String> {
        if bytes.len() > limits::KEY_SET_MAX_BYTES {
            return Err(format!("it is longer than {} bytes", limits::KEY_SET_MAX_BYTES));
        }
        let set: JwkSet =
            serde_json::from_slice(bytes).map_err(|_| "it is not a JWK set (RFC 7517)")?;
        if set.keys.len() > limits::KEY_SET_KEYS_MAX {
            return Err(format!("it has more than {} keys", limits::KEY_SET_KEYS_MAX));
        }
        let fitting = set.keys.iter().filter(|key| fits(key, algorithm));
        let keys = fitting.map(|key| parse(key, algorithm)).collect::<Result<Vec<_>, _>>()?;
        if keys.is_empty() {
            return Err(format!("it has no key for the algorithm {algorithm:?}"));
        }
        let mut names: Vec<_> = keys.iter().map(|(name, _)| name.as_ref()).collect();
        names.sort_unstable();
        names.dedup();
        if names.len() < keys.len() || (keys.len() > 1 && names.contains(&None)) {
            return Err("each of several keys needs its own kid".to_owned());
        }
        Ok(Self(keys))
    }

    /// The key called `name`; without a name, the only key.
    pub(crate) fn find(&self, name: Option<&str>) -> Option<&DecodingKey> {
        match (name, self.0.as_slice()) {
            (None, [(_, only)]) => Some(only),
            (None, _) => None,
            (Some(name), keys) => {
                keys.iter().find(|(known, _)| known.as_deref() == Some(name)).map(|(_, key)| key)
            }
        }
    }
}

/// Whether `key` is meant for verifying signatures of `algorithm`.
fn fits(key: &Jwk, algorithm: Algorithm) -> bool {
    let (kind, named) = match (&key.algorithm, algorithm) {
        (AlgorithmParameters::OctetKeyPair(key), Algorithm::EdDSA) => {
            (key.curve == EllipticCurve::Ed25519, KeyAlgorithm::EdDSA)
        }
        (AlgorithmParameters::EllipticCurve(key), Algorithm::ES256) => {
            (key.curve == EllipticCurve::P256, KeyAlgorithm::ES256)
        }
        _ => return false,
    };
    let common = &key.common;
    kind && common.key_algorithm.as_ref().is_none_or(|given| *given == named)
        && common.public_key_use.as_ref().is_none_or(|given| *given == PublicKeyUse::Signature)
        && common.key_operations.as_ref().is_none_or(|given| given.contains(&KeyOperations::Verify))
}

fn parse(key: &Jwk, algorithm: Algorithm) -> Result<(Option<String>, DecodingKey), &'static str> {
    const MALFORMED: &str = "a key is malformed";
    let parsed = DecodingKey::from_jwk(key).map_err(|_| MALFORMED)?;
    let length = match algorithm {
        // A point that is not compressed.
        Algorithm::ES256 => 65,
        _ => 32,
    };
    match parsed.try_get_as_bytes() {
        Ok(bytes) if bytes.len() == length => Ok((key.common.key_id.clone(), parsed)),
        Ok(_) | Err(_) => Err(MALFORMED),
    }
}
