//! Reads certificates and keys. Errors name the file and never contain key material.

use std::{
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use oncekey_types::{UnixSeconds, limits};
use rustls::{
    RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    version::{TLS12, TLS13},
};
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};
use zeroize::Zeroizing;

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
#[error("{path} {reason}", path = path.display())]
pub struct LoadError {
    path: PathBuf,
    /// Continues a sentence that begins with the path.
    reason: String,
}

impl LoadError {
    pub(super) fn new(path: &Path, reason: impl Into<String>) -> Self {
        Self { path: path.to_owned(), reason: reason.into() }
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
    /// The earliest expiry time in the chain.
    pub(super) expires: UnixSeconds,
}

impl Clone for Pair {
    fn clone(&self) -> Self {
        let Self { chain, key, digest, expires } = self;
        Self {
            chain: chain.clone(),
            key: key.clone_key(),
            digest: digest.clone(),
            expires: *expires,
        }
    }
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

pub(super) fn pair(files: &CertificateFiles) -> Result<Pair, LoadError> {
    let mut digest = Sha256::new();
    let contents = read(&files.certificate, &mut digest)?;
    let (chain, expires) = chain(&files.certificate, &contents)?;
    let contents = read(&files.key, &mut digest)?;
    let key = private_key(&files.key, &contents)?;
    Ok(Pair { chain, key, digest, expires })
}

/// Parses the certificates in the `contents` of `path`, and returns them with their earliest expiry
/// time.
pub(crate) fn chain(
    path: &Path,
    contents: &[u8],
) -> Result<(Vec<CertificateDer<'static>>, UnixSeconds), LoadError> {
    let chain = all::<CertificateDer<'_>>(path, "certificate", contents)?;
    let mut expires = UnixSeconds(u64::MAX);
    for certificate in &chain {
        expires = expires.min(expiry(path, certificate)?);
    }
    Ok((chain, expires))
}

/// The private key in the `contents` of `path`.
pub(crate) fn private_key(
    path: &Path,
    contents: &[u8],
) -> Result<PrivateKeyDer<'static>, LoadError> {
    // We discard the parser's error, because it may quote the secret key.
    let reason = "has no private key in PEM: there is none, or it is damaged";
    PrivateKeyDer::from_pem_slice(contents).map_err(|_| LoadError::new(path, reason))
}

/// The CA certificates in the `contents` of `path`.
pub(crate) fn authorities(path: &Path, contents: &[u8]) -> Result<RootCertStore, LoadError> {
    let mut roots = RootCertStore::empty();
    for authority in all::<CertificateDer<'_>>(path, "certificate", contents)? {
        let failed = |error| LoadError::new(path, format!("is not a CA certificate: {error}"));
        roots.add(authority).map_err(failed)?;
    }
    Ok(roots)
}

/// The revocation lists in the `contents` of `path`.
pub(crate) fn revocations(
    path: &Path,
    contents: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, LoadError> {
    all(path, "revocation list", contents)
}

/// Fails unless one of the `lists` in `path` is from a CA in `roots` or above the node's `chain`.
/// Other lists revoke nothing here, so the wrong file would silently undo every revocation.
pub(super) fn check_issuers(
    path: &Path,
    lists: &[CertificateRevocationListDer<'_>],
    roots: &RootCertStore,
    chain: &[CertificateDer<'_>],
) -> Result<(), LoadError> {
    let mut known = Vec::from_iter(roots.subjects().iter().map(|name| name.as_ref().to_vec()));
    let own = chain.iter().filter_map(|certificate| X509Certificate::from_der(certificate).ok());
    known.extend(own.map(|(_, certificate)| certificate.issuer().as_raw().to_vec()));

    let mut parsed = lists.iter().filter_map(|list| CertificateRevocationList::from_der(list).ok());
    if parsed.any(|(_, list)| known.iter().any(|name| name == list.issuer().as_raw())) {
        return Ok(());
    }
    Err(LoadError::new(path, "has no revocation list from a CA in tls.ca"))
}

/// Reads the file at `path`, and adds it to `digest`.
pub(super) fn read(path: &Path, digest: &mut Sha256) -> Result<Zeroizing<Vec<u8>>, LoadError> {
    let failed = |error| LoadError::new(path, format!("cannot be read: {error}"));
    let file = File::open(path).map_err(failed)?;

    let mut contents = Zeroizing::new(Vec::with_capacity(limits::PEM_MAX_BYTES));
    let limit = u64::try_from(limits::PEM_MAX_BYTES).unwrap_or(u64::MAX);
    file.take(limit).read_to_end(&mut contents).map_err(failed)?;
    if contents.len() == limits::PEM_MAX_BYTES {
        return Err(failed(io::Error::other(format!("it is not shorter than {limit} bytes"))));
    }

    digest.update(Sha256::digest(&*contents));
    Ok(contents)
}

/// Parses all PEM objects of type `T` in `contents`. Fails if there are none.
fn all<T: PemObject>(
    path: &Path,
    what: &'static str,
    contents: &[u8],
) -> Result<Vec<T>, LoadError> {
    let found = T::pem_slice_iter(contents).collect::<Result<Vec<T>, _>>();
    let found = found
        .and_then(|found| if found.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(found) });
    found.map_err(|error| LoadError::new(path, format!("has no {what} in PEM: {error}")))
}

fn expiry(path: &Path, certificate: &CertificateDer<'_>) -> Result<UnixSeconds, LoadError> {
    let parsed = X509Certificate::from_der(certificate);
    let (_, parsed) =
        parsed.map_err(|error| LoadError::new(path, format!("cannot be parsed: {error}")))?;
    Ok(UnixSeconds(u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0)))
}
