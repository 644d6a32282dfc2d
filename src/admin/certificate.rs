//! The client certificate with which an operator authenticates.

use std::{path::PathBuf, sync::Arc};

use anyhow::{Context as _, Result, anyhow};
use oncekey_http::{Pem, Tls, file};
use rustls::{SignatureScheme, client::ResolvesClientCert, sign::CertifiedKey};

/// A certificate and its key. Each new connection reads the files again, so that a command can run
/// for longer than one certificate lasts.
#[derive(Debug)]
pub struct OperatorCertificate {
    files: Vec<PathBuf>,
    /// The certificate as it was first read, for when the files cannot be read again.
    first: Arc<CertifiedKey>,
}

impl OperatorCertificate {
    /// Reads PEM `files` that together contain the certificate chain and its key.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, the certificate or the key is missing, or the key is unsupported
    /// or does not match.
    pub fn read(files: &[PathBuf]) -> Result<Self> {
        let first = load(files).context("cannot use the operator's certificate")?;
        Ok(Self { files: files.to_vec(), first })
    }

    /// The certificate in DER.
    pub fn der(&self) -> &[u8] {
        self.first.cert.first().map_or(&[], |leaf| leaf)
    }

    pub fn add_to(self, tls: Tls) -> Tls {
        tls.with_client_certificate(Arc::new(self))
    }
}

impl ResolvesClientCert for OperatorCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        // Fall back to the first certificate if a file is a pipe, which can be read only once, or
        // if loading fails, as it may while the file is being replaced.
        if self.files.iter().all(|file| file.is_file())
            && let Ok(current) = load(&self.files)
        {
            return Some(current);
        }
        Some(Arc::clone(&self.first))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn load(files: &[PathBuf]) -> Result<Arc<CertifiedKey>> {
    let mut pem = Pem::default();
    for path in files {
        let blocks = Pem::parse(&file::read(path)?);
        pem.append(blocks.map_err(|error| anyhow!("{} {error}", path.display()))?);
    }

    let (chain, key) = pem.into_chain_and_key().map_err(|error| anyhow!("it {error}"))?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &oncekey_http::crypto_provider())?))
}
