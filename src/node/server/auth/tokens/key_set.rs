//! The issuer's public keys (RFC 7517).
//!
//! An issuer's key set may also contain encryption keys, and key types that we do not know. Those
//! are skipped (section 5). Each usable key is bound to one algorithm, so that a token cannot
//! choose how it is verified (RFC 8725, section 3.1).

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256,
    RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaParameters, RsaPublicKeyComponents,
    UnparsedPublicKey,
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oncekey_types::limits;
use serde_json::Value;

use crate::config::{auth::Algorithm, shared::key_set_fingerprint};

/// The maximum number of keys that are tried for one token, which limits the work that a forged
/// token causes. Three are enough for an issuer that uses no key ids and publishes its previous,
/// current and next key.
const CANDIDATES_MAX: usize = 3;
/// The maximum number of skipped keys that an error message describes.
const REASONS_MAX: usize = 4;

/// The keys that tokens are verified with.
pub(crate) struct KeySet {
    keys: Vec<Key>,
    pub(super) fingerprint: String,
    /// Why no key is usable, if none is.
    pub(super) why_empty: Option<String>,
}

pub(crate) struct Key {
    /// Its `kid`.
    id: Option<String>,
    algorithm: Algorithm,
    public: PublicKey,
}

enum PublicKey {
    Rsa(&'static RsaParameters, RsaPublicKeyComponents<Vec<u8>>),
    Curve(UnparsedPublicKey<Vec<u8>>),
}

impl KeySet {
    /// Parses the keys that can verify tokens. If `only` is set, keys for other algorithms are
    /// skipped. Fails only if `bytes` are not a key set, which may be empty.
    pub(crate) fn parse(bytes: &[u8], only: Option<Algorithm>) -> Result<Self, String> {
        if bytes.len() > limits::KEY_SET_MAX_BYTES {
            return Err(format!("the key set is longer than {} bytes", limits::KEY_SET_MAX_BYTES));
        }

        let set: Value = serde_json::from_slice(bytes).unwrap_or_default();
        let listed = set["keys"].as_array().ok_or("the document is not a JWK set (RFC 7517)")?;
        let keys: Vec<_> = listed.iter().filter_map(|key| Key::parse(key, only).ok()).collect();

        let why_empty = keys.is_empty().then(|| {
            let reasons = listed.iter().filter_map(|key| Key::parse(key, only).err());
            let reasons = (1..=REASONS_MAX).zip(reasons);
            let reasons = reasons.map(|(number, why)| format!("; key {number} {why}"));
            format!("the key set has no key for tokens{}", reasons.collect::<String>())
        });
        Ok(Self { keys, fingerprint: key_set_fingerprint(bytes), why_empty })
    }

    /// The keys that may have signed a token with this `alg` and `kid`. The token or a key may have
    /// no id, and several keys may have the same id.
    pub(crate) fn candidates(
        &self,
        algorithm: Algorithm,
        id: Option<&str>,
    ) -> impl Iterator<Item = &Key> {
        let fitting = self.keys.iter().filter(move |key| key.algorithm == algorithm);
        let named = fitting.clone().filter(move |key| id.is_none() || key.id.as_deref() == id);
        let unnamed = fitting.filter(move |key| id.is_some() && key.id.is_none());
        named.chain(unnamed).take(CANDIDATES_MAX)
    }

    /// The `alg` of each key.
    pub(crate) fn algorithms(&self) -> impl Iterator<Item = &'static str> {
        self.keys.iter().map(|key| key.algorithm.name())
    }
}

impl Key {
    /// Parses one JWK. The error is a phrase such as "is malformed", which the caller puts after
    /// the key's number.
    fn parse(jwk: &Value, only: Option<Algorithm>) -> Result<Self, &'static str> {
        let may_verify = |all: &Vec<Value>| all.iter().any(|operation| operation == "verify");
        if jwk["use"].as_str().is_some_and(|purpose| purpose != "sig")
            || !jwk["key_ops"].as_array().is_none_or(may_verify)
        {
            return Err("is not for signatures");
        }

        // A key need not name its algorithm. It then gets the configured one, or else the usual one
        // for its type.
        let usual = match (jwk["kty"].as_str(), jwk["crv"].as_str()) {
            (Some("RSA"), _) => Algorithm::Rs256,
            (Some("EC"), Some("P-256")) => Algorithm::Es256,
            (Some("EC"), Some("P-384")) => Algorithm::Es384,
            (Some("OKP"), Some("Ed25519")) => Algorithm::Ed25519,
            _ => return Err("has a type or a curve that is not supported"),
        };
        let algorithm = match jwk["alg"].as_str() {
            Some(name) => Algorithm::named(name).ok_or("has an algorithm that is not supported")?,
            None => only.unwrap_or(usual),
        };

        // The algorithm must fit the key's type. Each type has a different `usual` algorithm, so we
        // match on that in place of the type: `Rs256` on the left means any RSA key.
        let public = match (usual, algorithm) {
            _ if only.is_some_and(|only| only != algorithm) => {
                return Err("is not for auth.algorithm");
            }
            (Algorithm::Rs256, Algorithm::Rs256) => rsa(jwk, &RSA_PKCS1_2048_8192_SHA256)?,
            (Algorithm::Rs256, Algorithm::Rs384) => rsa(jwk, &RSA_PKCS1_2048_8192_SHA384)?,
            (Algorithm::Rs256, Algorithm::Rs512) => rsa(jwk, &RSA_PKCS1_2048_8192_SHA512)?,
            (Algorithm::Rs256, Algorithm::Ps256) => rsa(jwk, &RSA_PSS_2048_8192_SHA256)?,
            (Algorithm::Rs256, Algorithm::Ps384) => rsa(jwk, &RSA_PSS_2048_8192_SHA384)?,
            (Algorithm::Rs256, Algorithm::Ps512) => rsa(jwk, &RSA_PSS_2048_8192_SHA512)?,
            (Algorithm::Es256, Algorithm::Es256) => {
                PublicKey::Curve(UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point(jwk, 32)?))
            }
            (Algorithm::Es384, Algorithm::Es384) => {
                PublicKey::Curve(UnparsedPublicKey::new(&ECDSA_P384_SHA384_FIXED, point(jwk, 48)?))
            }
            (Algorithm::Ed25519, Algorithm::Ed25519) => {
                let point = bytes(&jwk["x"])?;
                if point.len() != 32 {
                    return Err(MALFORMED);
                }
                PublicKey::Curve(UnparsedPublicKey::new(&ED25519, point))
            }
            _ => return Err("has a type that does not fit the algorithm"),
        };

        Ok(Self { id: jwk["kid"].as_str().map(str::to_owned), algorithm, public })
    }

    pub(super) fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.public {
            PublicKey::Rsa(parameters, key) => key.verify(parameters, message, signature).is_ok(),
            PublicKey::Curve(key) => key.verify(message, signature).is_ok(),
        }
    }
}

const MALFORMED: &str = "is malformed";

fn rsa(jwk: &Value, parameters: &'static RsaParameters) -> Result<PublicKey, &'static str> {
    let n = number(&jwk["n"])?;
    let e = number(&jwk["e"])?;

    // Some generators make "2048-bit" keys of 2047 bits, with which aws-lc verifies nothing.
    let bits = 8 * n.len() - n[0].leading_zeros() as usize;
    if !(2048..=8192).contains(&bits) {
        return Err("does not have 2048 to 8192 bits");
    }
    Ok(PublicKey::Rsa(parameters, RsaPublicKeyComponents { n, e }))
}

/// The uncompressed point (SEC 1) with coordinates of `length` bytes.
fn point(jwk: &Value, length: usize) -> Result<Vec<u8>, &'static str> {
    let mut point = vec![4];
    for coordinate in [number(&jwk["x"])?, number(&jwk["y"])?] {
        point.resize(point.len() + length.checked_sub(coordinate.len()).ok_or(MALFORMED)?, 0);
        point.extend(coordinate);
    }
    Ok(point)
}

/// Decodes a big-endian number, and strips its leading zeros. Issuers disagree about them: some add
/// a zero byte for the sign (RFC 7518, section 6.3.1.1), and some omit the zeros that pad a
/// coordinate.
fn number(member: &Value) -> Result<Vec<u8>, &'static str> {
    let number: Vec<_> = bytes(member)?.into_iter().skip_while(|byte| *byte == 0).collect();
    if number.is_empty() { Err(MALFORMED) } else { Ok(number) }
}

/// Decodes base64url. Some issuers add padding, or use the standard alphabet.
fn bytes(member: &Value) -> Result<Vec<u8>, &'static str> {
    let text = member.as_str().ok_or(MALFORMED)?.trim_end_matches('=');
    URL_SAFE_NO_PAD.decode(text.replace('+', "-").replace('/', "_")).map_err(|_| MALFORMED)
}
