//! The CAs with which an operator verifies nodes.
//!
//! An admin listener is on loopback by default, and tunnels end there too, but a node's certificate
//! rarely names `localhost`. That name says nothing about a node anyway. So on loopback we accept
//! any certificate of the cluster's CA.

use std::{path::Path, sync::Arc};

use anyhow::{Context as _, Result, anyhow};
use oncekey_http::{Pem, Tls, crypto_provider, file, is_loopback};
use rustls::{
    DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

/// Trusts the nodes that a CA in the file `path` has certified.
///
/// # Errors
///
/// If the file cannot be read, or has anything but CA certificates.
pub fn trusting(path: &Path) -> Result<Tls> {
    let authorities = Pem::parse(&file::read(path)?).and_then(Pem::into_certificates);
    let authorities = authorities.map_err(|error| anyhow!("{} {error}", path.display()))?;
    let tls = Tls::from_der(authorities.clone()).with_context(|| path.display().to_string())?;

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    let algorithms = crypto_provider().signature_verification_algorithms;
    Ok(tls.with_verifier(Arc::new(NodeVerifier { roots, algorithms })))
}

#[derive(Debug)]
struct NodeVerifier {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let leaf = ParsedCertificate::try_from(leaf)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        if !is_loopback(&host.to_str()) {
            verify_server_name(&leaf, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::generate_simple_self_signed;

    use super::*;

    #[test]
    fn only_on_loopback_is_any_name_accepted_and_never_another_ca() {
        let [ours, other] =
            [(); 2].map(|()| generate_simple_self_signed(["node.example".into()]).unwrap().cert);
        let mut roots = RootCertStore::empty();
        roots.add(ours.der().clone()).unwrap();
        let algorithms = crypto_provider().signature_verification_algorithms;
        let verifier = NodeVerifier { roots, algorithms };

        for (shown, host, is_accepted) in [
            (&ours, "node.example", true),
            (&ours, "127.0.0.1", true),
            (&ours, "localhost", true),
            (&ours, "192.0.2.1", false),
            (&other, "127.0.0.1", false),
        ] {
            let name = host.try_into().unwrap();
            let verdict =
                verifier.verify_server_cert(shown.der(), &[], &name, &[], UnixTime::now());
            assert_eq!(verdict.is_ok(), is_accepted, "{host}");
        }
    }
}
