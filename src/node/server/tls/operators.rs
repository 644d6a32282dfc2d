//! Authenticates operators by a client certificate of the cluster's CA. Operators therefore never
//! depend on the issuer of the users' tokens.
//!
//! The TLS handshake only proves that the client has the key of the certificate that it presents.
//! The certificate itself is verified on each request. That has three advantages: a refused
//! operator gets an HTTP response that says why, health probes can connect without a certificate,
//! and a revocation also applies to connections that are already open.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use oncekey_types::UnixSeconds;
use parking_lot::Mutex;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ServerConnection,
    SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{
    name::{has_name, operator_name},
    validity::Validity,
};

/// How long an expired certificate still raises the alarm. Its holder may have left for good.
const EXPIRED_SHOWN_FOR_S: u64 = 7 * 24 * 60 * 60;

/// The certificate chain of a connection's client. It is not verified.
pub(crate) struct ClientCertificate {
    leaf: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    /// When the client connected. The chain is verified as of this time, so that a long restore is
    /// not interrupted if the certificate expires meanwhile.
    presented: UnixTime,
}

impl ClientCertificate {
    pub(crate) fn of(connection: &ServerConnection) -> Option<Self> {
        let (leaf, intermediates) = connection.peer_certificates()?.split_first()?;
        let intermediates = intermediates.to_vec();
        Some(Self { leaf: leaf.clone(), intermediates, presented: UnixTime::now() })
    }
}

#[derive(Debug)]
pub(crate) struct OperatorVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    name: String,
}

impl OperatorVerifier {
    pub(super) fn new(chains: Arc<dyn ClientCertVerifier>, cluster: &str) -> Self {
        Self { chains, name: operator_name(cluster) }
    }

    /// Fails unless `certificate` is an operator's. An error continues the sentence "the
    /// certificate …".
    pub(crate) fn verify(&self, certificate: &ClientCertificate) -> Result<(), String> {
        let ClientCertificate { leaf, intermediates, presented } = certificate;
        self.chains.verify_client_cert(leaf, intermediates, *presented).map_err(reason)?;
        if !has_name(leaf, &self.name) {
            return Err(format!("is not for an operator of this cluster ({})", self.name));
        }
        Ok(())
    }
}

/// The certificate that each operator has used last, by its subject, for the alarm about its
/// expiry. It is kept however long ago that was, because a job may run only once a week.
#[derive(Default)]
pub(super) struct KnownOperators(Mutex<BTreeMap<String, KnownOperator>>);

struct KnownOperator {
    certificate: Arc<ClientCertificate>,
    validity: Validity,
}

impl KnownOperators {
    /// Remembers a verified `certificate`, and returns its subject and serial number. A
    /// stolen certificate and its replacement usually differ only in the latter.
    pub(super) fn note(&self, certificate: &Arc<ClientCertificate>) -> Result<String, String> {
        let parsed = X509Certificate::from_der(&certificate.leaf);
        let (_, parsed) = parsed.map_err(|error| format!("cannot be read: {error}"))?;
        let subject = parsed.subject().to_string();
        let validity = Validity::of(&parsed);

        let known = KnownOperator { certificate: Arc::clone(certificate), validity };
        let name = format!("{subject}, serial {}", hex::encode_upper(parsed.raw_serial()));
        self.0.lock().insert(subject, known);
        Ok(name)
    }

    /// The subject and the expiry time of the first certificate that is expiring. Forgets those
    /// that `verifier` no longer accepts, such as revoked ones, and short-lived ones, which a
    /// person gets for one day's work and lets expire.
    pub(super) fn next_expiring(
        &self,
        verifier: &OperatorVerifier,
        now: UnixSeconds,
        warning: Duration,
    ) -> Option<(String, UnixSeconds)> {
        let is_expiring = |known: &KnownOperator| known.validity.is_expiring(now, warning);
        let is_retired = |known: &KnownOperator| {
            known.validity.expires.0 + EXPIRED_SHOWN_FOR_S < now.0
                || known.validity.is_short_lived(warning)
                || verifier.verify(&known.certificate).is_err()
        };

        let mut all = self.0.lock();
        all.retain(|_, known| !(is_expiring(known) && is_retired(known)));
        let expiring = all.iter().filter(|(_, known)| is_expiring(known));
        let (subject, first) = expiring.min_by_key(|(_, known)| known.validity.expires)?;
        Some((subject.clone(), first.validity.expires))
    }
}

fn reason(error: Error) -> String {
    use CertificateError::{BadSignature, ExpiredContext, Revoked, UnknownIssuer};
    match error {
        Error::InvalidCertificate(ExpiredContext { .. }) => "has expired".to_owned(),
        Error::InvalidCertificate(Revoked) => "is revoked".to_owned(),
        Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            "is not signed by a CA in tls.ca".to_owned()
        }
        other => format!("is refused: {other}"),
    }
}

/// The handshake accepts any certificate whose key the client has. Each request then verifies it.
impl ClientCertVerifier for OperatorVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
