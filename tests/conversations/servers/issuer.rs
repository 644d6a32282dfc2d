//! The account system, which issues tokens.

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use oncekey_server::Overrides;
use oncekey_types::ByteString;
use serde_json::json;
use tempfile::NamedTempFile;

const ISSUER: &str = "https://accounts.example";
const AUDIENCE: &str = "oncekey";

pub(super) struct Issuer {
    key: Ed25519KeyPair,
    key_set: NamedTempFile,
}

impl Issuer {
    pub(super) fn new() -> Self {
        let key = Ed25519KeyPair::from_seed_unchecked(&[9; 32]).unwrap();
        let public =
            json!({"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": base64url(key.public_key())});
        let key_set = NamedTempFile::new().unwrap();
        std::fs::write(&key_set, json!({"keys": [public]}).to_string()).unwrap();
        Self { key, key_set }
    }

    /// The settings of a node that trusts this issuer.
    pub(super) fn settings(&self) -> Overrides {
        Overrides::default()
            .set("auth.issuer", ISSUER)
            .set("auth.audience", AUDIENCE)
            .set("auth.jwks_file", self.key_set.path().to_str().unwrap())
    }

    /// A token that outlasts the run.
    pub(super) fn token(&self, user: &str, scope: &str) -> String {
        let header = json!({"alg": "EdDSA", "kid": "1"});
        let claims =
            json!({"iss": ISSUER, "aud": AUDIENCE, "sub": user, "scope": scope, "exp": u32::MAX});
        let signed = format!("{}.{}", base64url(header.to_string()), base64url(claims.to_string()));
        format!("{signed}.{}", base64url(self.key.sign(signed.as_bytes())))
    }
}

fn base64url(bytes: impl AsRef<[u8]>) -> String {
    ByteString(bytes.as_ref().to_vec()).to_text()
}
