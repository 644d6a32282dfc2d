//! Tokens and signatures, good and bad, made from the standards and not with the crates under test.

use std::path::PathBuf;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use oncekey_api::backend_key::{ListedKey, Right};
use oncekey_api::path;
use oncekey_server::config::auth::{Auth, ClaimNames, DeviceAuth, KeySource, Tokens};
use oncekey_x3dh::keys::AuthenticationKeyPair;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use super::{Device, Request, device::now};

/// Every node of these tests accepts this key.
pub(crate) const BACKEND_KEY: &str = "oncekey_backend_for_tests";

/// The entry of a key in `auth.backend_keys`.
pub(crate) fn listed(backend_key: &str, rights: &[Right]) -> ListedKey {
    ListedKey { hash: hash_of(backend_key), rights: rights.iter().copied().collect() }
}

pub(crate) fn hash_of(backend_key: &str) -> [u8; 32] {
    Sha256::digest(backend_key).into()
}

/// An account system, which issues tokens.
pub(crate) struct Issuer {
    key: Ed25519KeyPair,
    name: &'static str,
    folder: TempDir,
}

impl Issuer {
    pub(crate) fn new() -> Self {
        Self::with(9, "one")
    }

    pub(crate) fn with(seed: u8, name: &'static str) -> Self {
        let key = Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let issuer = Self { key, name, folder: tempfile::tempdir().unwrap() };
        let set = json!({"keys": [issuer.public()]});
        std::fs::write(issuer.key_set(), set.to_string()).unwrap();
        issuer
    }

    pub(crate) fn public(&self) -> Value {
        let point = URL_SAFE_NO_PAD.encode(self.key.public_key().as_ref());
        json!({"kty": "OKP", "crv": "Ed25519", "kid": self.name, "x": point})
    }

    fn key_set(&self) -> PathBuf {
        self.folder.path().join("jwks.json")
    }

    /// The configuration of a node that trusts this issuer.
    pub(crate) fn auth(&self) -> Auth {
        Auth::Tokens(Box::new(Tokens {
            issuer: "https://accounts.example".into(),
            audiences: vec!["oncekey".into()],
            algorithm: None,
            keys: KeySource::File(self.key_set()),
            refresh: std::time::Duration::from_secs(600),
            skew: std::time::Duration::from_secs(30),
            claims: ClaimNames {
                audience: "aud".into(),
                user: "sub".into(),
                device: "device".into(),
                scopes: vec!["scope".into()],
            },
            support_scope: "oncekey:support".into(),
            erase_scope: "oncekey:erase".into(),
            devices: DeviceAuth::Token,
            allowed_hosts: vec!["test".into()],
        }))
    }

    pub(crate) fn token(&self, user: &str) -> String {
        self.token_with(user, |_, _| {})
    }

    /// A token that names a device.
    pub(crate) fn device_token(&self, user: &str, device: u32) -> String {
        self.token_with(user, |_, claims| claims["device"] = device.into())
    }

    pub(crate) fn erase_token(&self) -> String {
        self.token_with("root", |_, claims| claims["scope"] = "oncekey:erase".into())
    }

    pub(crate) fn token_with(
        &self,
        user: &str,
        edit: impl FnOnce(&mut Value, &mut Value),
    ) -> String {
        let mut header = json!({"alg": "EdDSA", "typ": "JWT", "kid": self.name});
        let mut claims = json!({
            "iss": "https://accounts.example",
            "aud": "oncekey",
            "sub": user,
            "exp": now().0 + 600,
        });
        edit(&mut header, &mut claims);
        let part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let text = format!("{}.{}", part(&header), part(&claims));
        let signature = self.key.sign(text.as_bytes());
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
    }
}

impl Request {
    pub(crate) fn bearer(self, token: &str) -> Self {
        self.header("Authorization", &format!("Bearer {token}"))
    }

    pub(crate) fn signed(self, device: &Device) -> Self {
        self.signed_with(device, |_| {})
    }

    /// Signed by `device`; `edit` changes what is signed, not what is sent.
    pub(crate) fn signed_with(self, device: &Device, edit: impl FnOnce(&mut Signing)) -> Self {
        let mut signing = Signing::of(&self, device);
        edit(&mut signing);
        if signing.signature.is_none() {
            signing.sign_by(&device.authentication);
        }
        let input = format!("sig1={}{}", signing.list(), signing.params);
        let signature = STANDARD.encode(signing.signature.unwrap());
        self.header("Content-Digest", &signing.digest)
            .header("Signature-Input", &input)
            .header("Signature", &format!("sig1=:{signature}:"))
    }
}

/// What is about to be signed.
pub(crate) struct Signing {
    pub(crate) components: Vec<(&'static str, String)>,
    digest: String,
    pub(crate) params: String,
    /// By default that of the device's authentication key.
    pub(crate) signature: Option<Vec<u8>>,
}

impl Signing {
    fn of(request: &Request, device: &Device) -> Self {
        let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
        let digest = format!("sha-256=:{}:", STANDARD.encode(Sha256::digest(&request.body)));
        let components = vec![
            ("@method", request.method.to_owned()),
            ("@authority", "test".to_owned()),
            ("@path", path.to_owned()),
            ("@query", format!("?{query}")),
            ("content-digest", digest.clone()),
        ];
        let key_id = path::key_id(&device.user, device.device);
        let params = params(&key_id, now().0, 60);
        Self { components, digest, params, signature: None }
    }

    /// Signs another value of a component than the one sent.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        let (_, known) = self.components.iter_mut().find(|(known, _)| *known == name).unwrap();
        *known = value.to_owned();
    }

    pub(crate) fn sign_by(&mut self, key: &AuthenticationKeyPair) {
        self.signature = Some(key.sign(self.base().as_bytes()).as_bytes().to_vec());
    }

    fn list(&self) -> String {
        let names: Vec<_> = self.components.iter().map(|(name, _)| format!("\"{name}\"")).collect();
        format!("({})", names.join(" "))
    }

    pub(crate) fn base(&self) -> String {
        let mut base = String::new();
        for (name, value) in &self.components {
            base.push_str(&format!("\"{name}\": {value}\n"));
        }
        base + &format!("\"@signature-params\": {}{}", self.list(), self.params)
    }
}

/// The parameters of a signature by `key_id` at `created`, valid for so many seconds.
pub(crate) fn params(key_id: &str, created: u64, valid_s: u64) -> String {
    let expires = created + valid_s;
    format!(
        ";created={created};expires={expires};keyid=\"{key_id}\";alg=\"ed25519\";tag=\"oncekey\""
    )
}
