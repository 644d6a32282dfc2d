//! Examines certificate files for `oncekey config check`, with the checks of a start.

use std::path::PathBuf;

use oncekey_types::{NodeId, UnixSeconds};
use sha2::{Digest as _, Sha256};

use super::{
    CertificateFiles, LoadError, MinVersion, NodeFiles,
    files::{self, IfRevoked, Pair},
    name, peers,
    revocations::Revocations,
};

/// Returns the reasons why clients of the `advertised` address cannot be served with `files`.
pub(crate) fn server(files: &CertificateFiles, advertised: Option<&str>) -> Vec<LoadError> {
    let host = advertised.map(name::host_of);
    let loaded = files::pair(files).and_then(|pair| {
        pair.check(&files.certificate, host.as_deref())?;
        files::server_with(files, pair, MinVersion::Tls13)
    });
    faults([&files.certificate, &files.key], loaded.err())
}

/// Returns the reasons why `node` of `cluster` cannot use `files`, or why other nodes would refuse
/// its certificate.
pub(crate) fn peer(files: &NodeFiles, node: NodeId, cluster: &str) -> Vec<LoadError> {
    let required = [&files.own.certificate, &files.own.key, &files.authorities];
    let loaded = files::pair(&files.own).and_then(|pair| {
        pair.check(&files.own.certificate, None)?;
        let none = &mut Revocations::default();
        peers::load(files, pair, IfRevoked::Fail, node, cluster, MinVersion::Tls13, none)
    });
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
    let Pair { chain, validity, .. } = files::pair(files)?;
    Ok((chain.first().map(name::all_names).unwrap_or_default(), validity.expires))
}
