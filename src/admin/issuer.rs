//! A small account system for tests and development: creates tokens (JWT, RFC 7519) signed with
//! Ed25519, and the key set (RFC 7517) that nodes verify them with.

use std::{
    fmt, fs,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ed25519_dalek::{Signer as _, SigningKey};
use oncekey_http::{TokenError, TokenSource};
use oncekey_types::AnyDeviceId;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::key_file;

/// The issuer that the tokens name.
pub const ISSUER: &str = "oncekey-dev";
/// Audience of the tokens.
pub const AUDIENCE: &str = "oncekey";
/// The file of the private key, in the folder of an issuer.
pub const KEY_FILE: &str = "issuer.jwk";
/// The file of the public keys, in the folder of an issuer.
pub const KEY_SET_FILE: &str = "jwks.json";

/// The lifetime of the tokens from a [`source`](Issuer::source).
const LIFETIME: Duration = Duration::from_secs(60 * 60);

pub struct Issuer {
    key: SigningKey,
    /// The key id, which tokens carry as `kid`.
    name: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claims {
    /// The `iss` claim.
    pub issuer: String,
    /// The `aud` claim.
    pub audience: String,
    pub subject: String,
    /// The `device` claim. The token's holder may act as this device without signing its requests.
    pub device: Option<AnyDeviceId>,
    /// Scopes, separated by spaces. May be empty.
    pub scope: String,
    /// The `iat` claim.
    pub issued: SystemTime,
    /// The time from `issued` until the token expires.
    pub lifetime: Duration,
}

impl Claims {
    /// Returns the claims of a token for `subject` that is valid for an hour and has no scopes.
    pub fn new(subject: &str) -> Self {
        Self {
            issuer: ISSUER.to_owned(),
            audience: AUDIENCE.to_owned(),
            subject: subject.to_owned(),
            device: None,
            scope: String::new(),
            issued: SystemTime::now(),
            lifetime: LIFETIME,
        }
    }
}

impl Issuer {
    /// Generates a signing key, and writes it to `dir` together with the key set for the nodes.
    ///
    /// # Errors
    ///
    /// If `dir` already has a key, or the files cannot be written.
    pub fn create(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let issuer = Self::from_seed(&*key_file::create(&dir.join(KEY_FILE))?);
        let path = dir.join(KEY_SET_FILE);
        fs::write(&path, serde_json::to_vec_pretty(&issuer.key_set())?)
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok(issuer)
    }

    /// Loads the signing key from the file `path`.
    ///
    /// # Errors
    ///
    /// As for [`key_file::open`].
    pub fn open(path: &Path) -> Result<Self> {
        Ok(Self::from_seed(&*key_file::open(path)?))
    }

    /// Loads the signing key in `dir`, or creates one if there is none.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open) and [`create`](Self::create).
    pub fn open_or_create(dir: &Path) -> Result<Self> {
        let path = dir.join(KEY_FILE);
        match path.try_exists() {
            Ok(true) => Self::open(&path),
            Ok(false) => Self::create(dir),
            Err(error) => Err(error).with_context(|| path.display().to_string()),
        }
    }

    fn from_seed(seed: &[u8; 32]) -> Self {
        let key = SigningKey::from_bytes(seed);
        let hash = Sha256::digest(key.verifying_key().as_bytes());
        Self { name: URL_SAFE_NO_PAD.encode(&hash[..9]), key }
    }

    /// The JWK set with which nodes verify tokens.
    pub fn key_set(&self) -> Value {
        let public_key = URL_SAFE_NO_PAD.encode(self.key.verifying_key().as_bytes());
        let key = json!({
            "kty": "OKP", "crv": "Ed25519", "use": "sig", "alg": "EdDSA", "kid": self.name, "x": public_key
        });
        json!({ "keys": [key] })
    }

    pub fn token(&self, claims: &Claims) -> String {
        let seconds = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
        };

        let mut body = json!({
            "iss": claims.issuer,
            "aud": claims.audience,
            "sub": claims.subject,
            "iat": seconds(claims.issued),
            "exp": seconds(claims.issued + claims.lifetime),
        });
        if let Some(device) = claims.device {
            body["device"] = serde_json::json!(device);
        }
        if !claims.scope.is_empty() {
            body["scope"] = claims.scope.clone().into();
        }

        self.sign(&json!({ "alg": "EdDSA", "typ": "JWT", "kid": self.name }), &body)
    }

    /// Signs an arbitrary header and body, without validating them.
    pub fn sign(&self, header: &Value, body: &Value) -> String {
        let part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", part(header), part(body));
        let signature = self.key.sign(signed.as_bytes());
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.to_bytes()))
    }

    /// Returns a token source for a client, which signs a new token for `subject` on every call.
    pub fn source(self: &Arc<Self>, subject: &str) -> impl TokenSource + use<> {
        let issuer = Arc::clone(self);
        let subject = subject.to_owned();
        move || {
            let token = issuer.token(&Claims::new(&subject));
            async move { token.parse().map(Arc::new) as Result<_, TokenError> }
        }
    }
}

impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer").field("name", &self.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_comes_back_from_its_folder_and_nobody_else_reads_its_key() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let made = Issuer::open_or_create(dir.path()).unwrap();
        let again = Issuer::open_or_create(dir.path()).unwrap();
        let claims = Claims::new("alice");
        assert_eq!(made.token(&claims), again.token(&claims));
        assert!(Issuer::create(dir.path()).is_err(), "a key is not written over");
        let mode = fs::metadata(dir.path().join(KEY_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let public = fs::read_to_string(dir.path().join(KEY_SET_FILE)).unwrap();
        assert!(!public.contains("\"d\""), "{public}");
    }
}
