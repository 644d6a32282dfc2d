//! Locks the contents of an export, and migrates those of an older version.
//!
//! ```text
//! export = "Oncekey export" ‖ u8 version ‖ box (see `lock`)
//! ```
//!
//! The size has no limit, so that every backup can be restored. Nothing is parsed before it is
//! authenticated.

use super::{
    KeyStoreError,
    lock::{EXPORT, StoreSecret, lock, unlock},
    schema::Migrations,
    seal::Plaintext,
};

const MAGIC: &[u8] = b"Oncekey export";

pub(super) fn seal(
    contents: &[u8],
    with: &StoreSecret,
    migrations: Migrations<'_>,
) -> Result<Vec<u8>, KeyStoreError> {
    let version = migrations.version();
    let locked = lock(with, &label(version), contents)?;
    Ok([MAGIC, &[version], &locked].concat())
}

/// Returns the contents in the current version.
pub(super) fn open(
    bytes: &[u8],
    with: &StoreSecret,
    migrations: Migrations<'_>,
) -> Result<Plaintext, KeyStoreError> {
    let Some([version, locked @ ..]) = bytes.strip_prefix(MAGIC) else {
        return Err(KeyStoreError::Damaged { record: "export" });
    };
    let steps = migrations.since(i64::from(*version))?;
    let contents = unlock(with, &label(*version), locked)?;
    steps.iter().try_fold(contents, |contents, step| (step.export)(contents))
}

/// The version is authenticated, because it decides how the contents are read.
fn label(version: u8) -> Vec<u8> {
    [EXPORT, &[version]].concat()
}
