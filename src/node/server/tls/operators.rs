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
use tokio::time::Instant;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::name::{has_name, operator_name};

/// How long after its last request a certificate counts as in use, for the alarm about its expiry.
/// This covers a backup job that runs every hour.
const IN_USE_FOR: Duration = Duration::from_secs(2 * 60 * 60);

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
    /// The certificates that were accepted lately, by their subject.
    in_use: Mutex<BTreeMap<String, LastUse>>,
}

#[derive(Debug)]
struct LastUse {
    at: Instant,
    expires: UnixSeconds,
}

impl OperatorVerifier {
    pub(super) fn new(chains: Arc<dyn ClientCertVerifier>, cluster: &str) -> Self {
        Self { chains, name: operator_name(cluster), in_use: Mutex::default() }
    }

    /// Fails unless `certificate` is an operator's. An error continues the sentence "the
    /// certificate …".
    pub(crate) fn verify(&self, certificate: &ClientCertificate) -> Result<(), String> {
        let ClientCertificate { leaf, intermediates, presented } = certificate;
        self.chains.verify_client_cert(leaf, intermediates, *presented).map_err(reason)?;
        if !has_name(leaf, &self.name) {
            return Err(format!("is not for an operator of this cluster ({})", self.name));
        }

        // Remember the certificate, so that the node can raise an alarm before it expires.
        if let Ok((_, parsed)) = X509Certificate::from_der(leaf) {
            let expires = parsed.validity().not_after.timestamp().try_into().unwrap_or(0);
            let used = LastUse { at: Instant::now(), expires: UnixSeconds(expires) };
            self.in_use.lock().insert(parsed.subject().to_string(), used);
        }
        Ok(())
    }

    /// The subject and the expiry of the certificate in use that expires first.
    pub(crate) fn next_expiry(&self) -> Option<(String, UnixSeconds)> {
        let mut in_use = self.in_use.lock();
        in_use.retain(|_, used| used.at.elapsed() < IN_USE_FOR);
        let (subject, used) = in_use.iter().min_by_key(|(_, used)| used.expires)?;
        Some((subject.clone(), used.expires))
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
