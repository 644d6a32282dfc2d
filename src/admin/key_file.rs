//! Files with an Ed25519 private key: a JWK (RFC 8037).
//!
//! A new file is readable only by its owner, and an existing file is never overwritten.

use std::{fs, io::Write as _, os::unix::fs::OpenOptionsExt as _, path::Path};

use anyhow::{Context, Result};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ed25519_dalek::SigningKey;
use oncekey_http::file;
use serde::{Deserialize, Serialize};
use zeroize::{ZeroizeOnDrop, Zeroizing};

#[derive(Serialize, Deserialize, ZeroizeOnDrop)]
struct PrivateKey {
    kty: String,
    crv: String,
    /// The public key, which other programs require. It follows from `d`, so it is never read.
    #[serde(skip_deserializing)]
    x: String,
    d: String,
}

/// Generates a key, writes it to `path`, and returns its seed.
///
/// # Errors
///
/// If the file exists or cannot be written, or the system's random number generator fails.
pub fn create(path: &Path) -> Result<Zeroizing<[u8; 32]>> {
    let mut seed = Zeroizing::new([0; 32]);
    getrandom::fill(&mut *seed).context("the system's random number generator failed")?;

    let private = PrivateKey {
        kty: "OKP".to_owned(),
        crv: "Ed25519".to_owned(),
        x: URL_SAFE_NO_PAD.encode(SigningKey::from_bytes(&seed).verifying_key()),
        d: URL_SAFE_NO_PAD.encode(*seed),
    };
    let private = Zeroizing::new(serde_json::to_vec(&private)?);
    write_secret(path, &private)?;
    Ok(seed)
}

pub(crate) fn write_secret(path: &Path, secret: &[u8]) -> Result<()> {
    fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .and_then(|mut file| file.write_all(secret).and_then(|()| file.sync_all()))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Reads the key in the file `path`, and returns its seed.
///
/// # Errors
///
/// If the file cannot be read, or is not an Ed25519 private key in JWK format.
pub fn open(path: &Path) -> Result<Zeroizing<[u8; 32]>> {
    // The errors of the parsers are dropped, because they may quote the key.
    let parse = |text: &str| {
        let key: PrivateKey = serde_json::from_str(text).ok()?;
        let seed = Zeroizing::new(URL_SAFE_NO_PAD.decode(&key.d).ok()?);
        let seed = Zeroizing::new(<[u8; 32]>::try_from(seed.as_slice()).ok()?);
        (key.kty == "OKP" && key.crv == "Ed25519").then_some(seed)
    };
    parse(&file::read_text(path)?)
        .with_context(|| format!("{} is not an Ed25519 private key in JWK format", path.display()))
}
