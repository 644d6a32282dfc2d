//! The API key of a backend. The nodes get only its hash, in `auth.backend_keys`.

use std::{fmt, path::Path};

use anyhow::Result;
use oncekey_api::{
    backend_key::{ListedKey, Right},
    header::BACKEND_KEY_PREFIX,
};
use oncekey_http::file;
use sha2::{Digest as _, Sha256};

use crate::key_file::write_secret;

/// The file with the key, in the folder of a development cluster.
pub const FILE: &str = "backend.key";

/// A secret API key. `Debug` does not show it.
pub struct BackendKey(String);

impl BackendKey {
    pub fn generate() -> Self {
        Self(format!("{BACKEND_KEY_PREFIX}{}", hex::encode(rand::random::<[u8; 32]>())))
    }

    /// Loads the key in `dir`, or creates one if there is none.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or read.
    pub fn open_or_create(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE);
        if !path.exists() {
            write_secret(&path, format!("{}\n", Self::generate().0).as_bytes())?;
        }
        Ok(Self(file::read_text(&path)?.trim().to_owned()))
    }

    pub fn expose(&self) -> &str {
        &self.0
    }

    /// The key's entry in `auth.backend_keys`.
    pub fn listed(&self, rights: impl IntoIterator<Item = Right>) -> ListedKey {
        ListedKey { hash: Sha256::digest(&self.0).into(), rights: rights.into_iter().collect() }
    }
}

impl fmt::Debug for BackendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackendKey").finish_non_exhaustive()
    }
}
