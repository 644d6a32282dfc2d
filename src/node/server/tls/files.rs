//! Reads certificates and keys. Errors name the file and never contain key material.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
};

use oncekey_http::{
    Pem,
    file::{self, FileError},
};
use rustls::{
    RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer},
    version::{TLS12, TLS13},
};
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{name, validity::Validity};

/// A certificate and its key, in PEM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateFiles {
    /// The certificate chain, starting with the leaf certificate.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The oldest version of TLS that a listener accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MinVersion {
    /// TLS 1.2, with forward secrecy and authenticated encryption only.
    Tls12,
    Tls13,
}

/// A node's certificate, and the files with which it verifies other nodes and operators.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeFiles {
    pub own: CertificateFiles,
    /// The CA certificates that sign the certificates of nodes and operators.
    pub authorities: PathBuf,
    /// Certificate revocation lists of these CAs.
    pub revoked: Option<PathBuf>,
}

/// Why a file with certificates or a key cannot be used.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct LoadError {
    message: String,
    /// Whether the certificate belongs to someone else. Any other fault may pass by itself, when an
    /// agent writes or renews the files.
    pub(crate) is_foreign: bool,
}

impl LoadError {
    /// The `reason` continues a sentence that begins with the path.
    pub(super) fn new(path: &Path, reason: impl Display) -> Self {
        Self { message: format!("{} {reason}", path.display()), is_foreign: false }
    }

    pub(super) fn foreign(path: &Path, reason: String) -> Self {
        Self { is_foreign: true, ..Self::new(path, reason) }
    }
}

impl From<FileError> for LoadError {
    fn from(error: FileError) -> Self {
        Self { message: error.to_string(), is_foreign: false }
    }
}

/// A TLS configuration that was made from files.
pub(super) struct Loaded<T> {
    pub(super) value: T,
    /// The hash of all files that were read, by which a reload notices a change.
    pub(super) digest: [u8; 32],
}

/// A certificate chain with its private key.
pub(super) struct Pair {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
    /// The hash of the files, by which a reload notices a change.
    pub(super) digest: Sha256,
    pub(super) validity: Validity,
}

impl Clone for Pair {
    fn clone(&self) -> Self {
        let Self { chain, key, digest, validity } = self;
        Self {
            chain: chain.clone(),
            key: key.clone_key(),
            digest: digest.clone(),
            validity: *validity,
        }
    }
}

impl Pair {
    /// Fails if clients would refuse the certificate at `path` now, when they connect to `host`.
    pub(super) fn check(&self, path: &Path, host: Option<&str>) -> Result<(), LoadError> {
        self.validity.check_now().map_err(|reason| LoadError::new(path, reason))?;

        match (host, self.chain.first()) {
            (Some(_), Some(leaf)) if !is_for_servers(leaf) => {
                Err(LoadError::new(path, "lacks the extended key usage serverAuth"))
            }
            (Some(host), Some(leaf)) if !name::is_valid_for(leaf, host) => {
                let reason = format!(
                    "is not valid for the advertised host {host}, so clients would refuse it: add that \
                     host to the certificate, or set advertise.public to one of its names"
                );
                Err(LoadError::new(path, reason))
            }
            _ => Ok(()),
        }
    }

    /// Whether the chain has an intermediate CA that has issued its first certificate.
    pub(super) fn has_intermediate(&self) -> bool {
        let mut chain = self.chain.iter().flat_map(|der| X509Certificate::from_der(der));
        let Some((_, leaf)) = chain.next() else { return false };
        chain.any(|(_, ca)| ca.subject() == leaf.issuer() && ca.subject() != ca.issuer())
    }
}

/// A certificate without extended key usages is for everything.
fn is_for_servers(leaf: &CertificateDer<'_>) -> bool {
    let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
    leaf.extended_key_usage().ok().flatten().is_none_or(|usage| usage.value.server_auth)
}

/// What to do if a revocation list names the node's own certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfRevoked {
    Fail,
    Load,
}

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(oncekey_http::crypto_provider())
}

impl CertificateFiles {
    /// The error when certificate and key cannot be used together.
    pub(super) fn mismatch(&self, source: &rustls::Error) -> LoadError {
        let reason = format!("cannot be used with {}: {source}", self.key.display());
        LoadError::new(&self.certificate, reason)
    }
}

/// Loads the TLS configuration of a client listener that uses `files` instead of the node's
/// certificate.
pub(super) fn server(
    files: &CertificateFiles,
    min_version: MinVersion,
) -> Result<Loaded<ServerConfig>, LoadError> {
    server_with(files, pair(files)?, min_version)
}

/// Like [`server`], with a `pair` that was read from `files`.
pub(super) fn server_with(
    files: &CertificateFiles,
    Pair { chain, key, digest, .. }: Pair,
    min_version: MinVersion,
) -> Result<Loaded<ServerConfig>, LoadError> {
    let value = public(chain, key, min_version).map_err(|error| files.mismatch(&error))?;
    Ok(Loaded { value, digest: digest.finalize().into() })
}

/// Builds the TLS configuration of a client listener, which does not ask for client certificates.
pub(super) fn public(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    min_version: MinVersion,
) -> Result<ServerConfig, rustls::Error> {
    let versions: &[_] = match min_version {
        MinVersion::Tls12 => &[&TLS13, &TLS12],
        MinVersion::Tls13 => &[&TLS13],
    };

    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;

    // A browser delivers nothing until a whole TLS record has arrived, so on a slow link a large
    // record looks like a stall.
    config.max_fragment_size = Some(4096);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Reads a certificate chain and its key, which may be in the same file.
pub(super) fn pair(files: &CertificateFiles) -> Result<Pair, LoadError> {
    let mut digest = Sha256::new();
    let mut pem = read(&files.certificate, &mut digest)?;
    let certificates = pem.certificates.len();
    pem.append(read(&files.key, &mut digest)?);
    if pem.certificates.len() > certificates {
        let reason = format!("has a certificate that {} lacks", files.certificate.display());
        return Err(LoadError::new(&files.key, reason));
    }

    let (chain, key) = pem.into_chain_and_key().map_err(|error| {
        LoadError::new(&files.certificate, format!("with {} {error}", files.key.display()))
    })?;
    let validity = validity(&files.certificate, &chain)?;

    let is_ca = |der| X509Certificate::from_der(der).is_ok_and(|(_, parsed)| parsed.is_ca());
    if matches!(&chain[..], [first, .., last] if is_ca(first) && !is_ca(last)) {
        let reason = "begins with a CA; put the certificate of the key first";
        return Err(LoadError::new(&files.certificate, reason));
    }
    Ok(Pair { chain, key, digest, validity })
}

/// The time in which all certificates of the `chain` from `path` are valid.
pub(crate) fn validity(path: &Path, chain: &[CertificateDer<'_>]) -> Result<Validity, LoadError> {
    let mut validity = Validity::ALWAYS;
    for certificate in chain {
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| LoadError::new(path, format!("cannot be parsed: {error}")))?;
        validity = validity.and(Validity::of(&parsed));
    }
    Ok(validity)
}

/// The CA certificates in the `pem` from `path`.
pub(crate) fn authorities(path: &Path, pem: Pem) -> Result<RootCertStore, LoadError> {
    let mut roots = RootCertStore::empty();
    for authority in pem.into_certificates().map_err(|error| LoadError::new(path, error))? {
        let failed = |error| LoadError::new(path, format!("is not a CA certificate: {error}"));
        roots.add(authority).map_err(failed)?;
    }
    Ok(roots)
}

/// Reads the file at `path`, and adds it to `digest`.
pub(super) fn read(path: &Path, digest: &mut Sha256) -> Result<Pem, LoadError> {
    let contents = file::read(path)?;
    digest.update(Sha256::digest(&*contents));
    Pem::parse(&contents).map_err(|error| LoadError::new(path, error))
}
