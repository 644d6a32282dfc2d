//! Files that a command line names.

use std::path::Path;

use anyhow::{Context, Result};
use oncekey_client::http::Tls;

/// Trusts the CA certificates in the file `ca`, or the public CAs.
pub fn tls(ca: Option<&Path>) -> Result<Tls> {
    let Some(ca) = ca else { return Ok(Tls::public()) };
    Tls::from_pem(read(ca)?.as_bytes()).with_context(|| ca.display().to_string())
}

/// Reads a text file. An error names the file.
pub fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}
