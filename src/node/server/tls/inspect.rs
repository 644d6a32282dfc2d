//! Examines certificate files for `oncekey config check`.

use std::path::PathBuf;

use axum::http::Uri;
use oncekey_types::{NodeId, UnixSeconds};
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};

use super::{
    CertificateFiles, LoadError, MinVersion, NodeFiles,
    files::{self, IfRevoked},
    name, peers,
};

/// Returns the reasons why a listener for clients cannot use `files`, if there are any.
pub(crate) fn server(files: &CertificateFiles) -> Vec<LoadError> {
    faults([&files.certificate, &files.key], files::server(files, MinVersion::Tls13).err())
}

/// Returns the reasons why `node` of `cluster` cannot use `files`, or why other nodes would refuse
/// its certificate.
pub(crate) fn peer(files: &NodeFiles, node: NodeId, cluster: &str) -> Vec<LoadError> {
    let required = [&files.own.certificate, &files.own.key, &files.authorities];
    let load = |pair| peers::load(files, pair, IfRevoked::Fail, node, cluster, MinVersion::Tls13);
    let loaded = files::pair(&files.own).and_then(load);
    faults(required.into_iter().chain(&files.revoked), loaded.err())
}

/// Returns the error `first`, and an error for each of `paths` that cannot be read. Loading stops
/// at its first error, but the operator should learn of all missing files at once.
fn faults<'a>(
    paths: impl IntoIterator<Item = &'a PathBuf>,
    first: Option<LoadError>,
) -> Vec<LoadError> {
    let unreadable =
        paths.into_iter().filter_map(|path| files::read(path, &mut Sha256::new()).err());
    let mut faults: Vec<_> = first.into_iter().chain(unreadable).collect();
    faults.dedup();
    faults
}

/// Reads the names for which a certificate is valid, and when its chain expires.
pub(crate) fn names_and_expiry(
    files: &CertificateFiles,
) -> Result<(Vec<String>, UnixSeconds), LoadError> {
    let (chain, expires) = chain(files)?;
    Ok((chain.first().map(name::all_names).unwrap_or_default(), expires))
}

/// Whether a client that connects to `address` (`host:port` or a URL) would refuse the certificate
/// because it does not name that host. Returns `false` if the certificate cannot be read.
pub(crate) fn lacks_host(files: &CertificateFiles, address: &str) -> bool {
    let Ok((chain, _)) = chain(files) else { return false };
    let url: Uri = address.parse().unwrap_or_default();
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    chain.first().is_some_and(|leaf| !name::is_valid_for(leaf, host))
}

fn chain(
    CertificateFiles { certificate, .. }: &CertificateFiles,
) -> Result<(Vec<CertificateDer<'static>>, UnixSeconds), LoadError> {
    files::chain(certificate, &files::read(certificate, &mut Sha256::new())?)
}
