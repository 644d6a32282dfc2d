//! Checks that the revocation lists in a file will take effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use oncekey_http::Pem;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, CertificateRevocationListDer},
};
use x509_parser::{
    oid_registry::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT,
    prelude::{CertificateRevocationList, FromDer as _, X509Certificate},
    x509::X509Version,
};

use super::files::LoadError;

/// The revocation lists of a node.
#[derive(Default)]
pub(super) struct Revocations {
    pub(super) lists: Vec<CertificateRevocationListDer<'static>>,
    /// The serial numbers that they revoke.
    pub(super) serials: BTreeSet<Vec<u8>>,
}

impl Revocations {
    /// Takes the lists in the `pem` from `path`. One must be from a CA in `roots` or above the
    /// node's `chain`, or the wrong file would silently undo every revocation.
    pub(super) fn parse(
        path: &Path,
        pem: Pem,
        roots: &RootCertStore,
        chain: &[CertificateDer<'_>],
    ) -> Result<Self, LoadError> {
        let lists = pem.into_revocation_lists().map_err(|error| LoadError::new(path, error))?;
        let mut serials = BTreeSet::new();
        let mut scopes = BTreeMap::new();

        for der in &lists {
            let (_, list) = CertificateRevocationList::from_der(der)
                .map_err(|error| LoadError::new(path, format!("cannot be parsed: {error}")))?;
            if list.version() != Some(X509Version::V2) || list.extensions().is_empty() {
                let reason = "has a revocation list of the old version 1, or one without extensions; \
                              with `openssl ca`, set crlnumber and create the list again";
                return Err(LoadError::new(path, reason));
            }

            // rustls consults only the first list that covers a certificate.
            let mut extensions = list.extensions().iter();
            let point = extensions.find(|one| one.oid == OID_X509_EXT_ISSUER_DISTRIBUTION_POINT);
            let scope = (list.issuer().as_raw().to_vec(), point.map(|point| point.value.to_vec()));
            if *scopes.entry(scope).or_insert(der) != der {
                let reason = format!("has two lists of the CA {}; keep the newer", list.issuer());
                return Err(LoadError::new(path, reason));
            }
            serials.extend(list.iter_revoked_certificates().map(|one| one.raw_serial().to_vec()));
        }

        let mut known = Vec::from_iter(roots.subjects().iter().map(|name| name.as_ref().to_vec()));
        let own =
            chain.iter().filter_map(|certificate| X509Certificate::from_der(certificate).ok());
        known.extend(own.map(|(_, certificate)| certificate.issuer().as_raw().to_vec()));
        if !scopes.keys().any(|(issuer, _)| known.contains(issuer)) {
            return Err(LoadError::new(path, "has no revocation list from a CA in tls.ca"));
        }
        Ok(Self { lists, serials })
    }
}
