//! Files that a command line names.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, ValueHint};
use oncekey_http::{Tls, file};

/// The certificate authorities that a command trusts.
#[derive(Debug, Args)]
pub struct CaArgument {
    /// PEM file with the CA certificates to trust for HTTPS. Default: the system's trust store.
    #[arg(long = "ca", id = "ca", global = true, value_name = "FILE", env = "ONCEKEY_CA",
          value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,
}

/// Trusts the CA certificates in the file `ca`, or the system's.
///
/// # Errors
///
/// Fails if the file cannot be read, or has no usable certificates.
pub fn tls(ca: Option<&Path>) -> Result<Tls> {
    let Some(ca) = ca else { return Ok(Tls::system()) };
    Tls::from_pem(&file::read(ca)?).with_context(|| ca.display().to_string())
}
