//! Checks that the revocation lists in a file will take effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use oncekey_http::Pem;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::{
    num_bigint::BigUint,
    oid_registry::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT,
    prelude::{CertificateRevocationList, FromDer as _, X509Certificate, X509Error},
    x509::X509Version,
};

use super::files::LoadError;

/// The revocation lists of a node.
#[derive(Default)]
pub(super) struct Revocations {
    pub(super) lists: Vec<CertificateRevocationListDer<'static>>,
    /// The name of the issuer and the serial number of each certificate that they revoke.
    pub(super) revoked: BTreeSet<Vec<u8>>,
    /// The number of each CA's newest list, by the CA's name.
    numbers: BTreeMap<Vec<u8>, BigUint>,
}

impl Revocations {
    /// Takes the lists in the `pem` from `path`. One must be from one of the `authorities` or above
    /// the node's `chain`, or the wrong file would silently undo every revocation.
    pub(super) fn parse(
        path: &Path,
        pem: Pem,
        authorities: &[CertificateDer<'_>],
        chain: &[CertificateDer<'_>],
    ) -> Result<Self, LoadError> {
        let lists = pem.into_revocation_lists().map_err(|error| LoadError::new(path, error))?;
        let known = authorities.iter().chain(chain).map(|der| X509Certificate::from_der(der));
        let known = Vec::from_iter(known.flatten().map(|(_, certificate)| certificate));
        let mut revoked = BTreeSet::new();
        let mut scopes = BTreeMap::new();
        let mut numbers = BTreeMap::<_, BigUint>::new();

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

            // rustls finds a list by name, and refuses every certificate of a CA that has not
            // signed it.
            let mut named = known.iter().filter(|ca| ca.is_ca() && ca.subject() == list.issuer());
            let wrong = Err(X509Error::SignatureVerificationError);
            if named.any(|ca| list.verify_signature(ca.public_key()) == wrong) {
                let reason = format!(
                    "has a list that a CA with its name, {}, has not signed; give each CA a name of its own",
                    list.issuer()
                );
                return Err(LoadError::new(path, reason));
            }

            let issuer = list.issuer().as_raw();
            let serials = list.iter_revoked_certificates().map(|one| one.raw_serial());
            revoked.extend(serials.map(|serial| [issuer, serial].concat()));
            let newest = numbers.entry(issuer.to_vec()).or_default();
            *newest = list.crl_number().cloned().unwrap_or_default().max(newest.clone());
        }

        let names = Vec::from_iter(known.iter().flat_map(|one| [one.subject(), one.issuer()]));
        if !scopes.keys().any(|(issuer, _)| names.iter().any(|name| name.as_raw() == issuer)) {
            return Err(LoadError::new(path, "has no revocation list from a CA in tls.ca"));
        }
        Ok(Self { lists, revoked, numbers })
    }

    /// Fails if these lists from `path` would undo revocations of one of the `authorities`, because
    /// its `earlier` list is gone or was newer. A newer list may drop certificates that have
    /// expired.
    pub(super) fn check_successor(
        &self,
        path: &Path,
        earlier: &Self,
        authorities: &[CertificateDer<'_>],
    ) -> Result<(), LoadError> {
        for (_, ca) in authorities.iter().flat_map(|der| X509Certificate::from_der(der)) {
            let name = ca.subject().as_raw();
            let mut lost = earlier.revoked.difference(&self.revoked);
            if self.numbers.get(name) < earlier.numbers.get(name)
                && lost.any(|entry| entry.starts_with(name))
            {
                let reason = format!(
                    "lacks the newest list of the CA {}, and would undo revocations: join the lists of \
                     all CAs in tls.ca",
                    ca.subject()
                );
                return Err(LoadError::new(path, reason));
            }
        }
        Ok(())
    }

    pub(super) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        X509Certificate::from_der(certificate).is_ok_and(|(_, parsed)| {
            self.revoked.contains(&[parsed.issuer().as_raw(), parsed.raw_serial()].concat())
        })
    }
}
