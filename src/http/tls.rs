//! TLS for nodes over `https`: version 1.3 and nothing older.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use oncekey_types::debug_only;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore,
    SignatureScheme, WantsVerifier,
    client::{
        ResolvesClientCert, Resumption, WantsClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    version::TLS13,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{NetworkError, Pem, PemError};

/// The size limit of the TLS records that we send. A node cannot read a record until all of it has
/// arrived, so on a slow link a large record would look like silence to the node.
const RECORD_MAX_BYTES: usize = 4096;

/// The authorities or certificates to trust. Cheap to clone.
#[derive(Clone)]
pub struct Tls {
    /// With the system's certificate store, this is built on first use, because reading the store
    /// takes milliseconds.
    config: Arc<OnceLock<Arc<ClientConfig>>>,
    resumes_sessions: bool,
}

/// Why certificates cannot be trusted as given.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The PEM is malformed, has no certificate, or has other blocks.
    #[error("it {0}")]
    Pem(PemError),
    /// A certificate cannot be parsed as a trust anchor.
    #[error("a certificate cannot be used as an authority: {0}")]
    Authority(rustls::Error),
}

impl Tls {
    /// Trusts the system's certificate store, or `SSL_CERT_FILE` and `SSL_CERT_DIR` if they are
    /// set. Where there is no readable store, as on Android, on iOS and in a bare container, it
    /// trusts Mozilla's authorities as they were when this library was built.
    pub fn system() -> Self {
        Self { config: Arc::default(), resumes_sessions: true }
    }

    /// Returns the configuration. If it trusts the system's store, the first call reads that store.
    pub(crate) fn load(&self) -> &Arc<ClientConfig> {
        self.config.get_or_init(|| {
            let found = rustls_native_certs::load_native_certs();
            for error in &found.errors {
                tracing::warn!(%error, "a part of the system's certificate store cannot be read");
            }

            // If the user has chosen the authorities, a mistyped path must not make us fall back to
            // Mozilla's.
            let is_chosen = ["SSL_CERT_FILE", "SSL_CERT_DIR"]
                .iter()
                .any(|name| std::env::var_os(name).is_some());
            let roots = if is_chosen && found.certs.is_empty() {
                RootCertStore::empty()
            } else {
                roots_or_bundled(found.certs)
            };
            finish(builder().with_root_certificates(roots))
        })
    }

    /// Trusts the authorities in `pem` and no others.
    ///
    /// # Errors
    ///
    /// [`TlsError::Pem`] if `pem` is malformed or has anything but certificates, and
    /// [`TlsError::Authority`] if a certificate cannot be used as a trust anchor.
    pub fn from_pem(pem: &[u8]) -> Result<Self, TlsError> {
        let authorities = Pem::parse(pem).and_then(Pem::into_certificates);
        Self::from_der(authorities.map_err(TlsError::Pem)?)
    }

    /// Like [`from_pem`](Self::from_pem), for certificates that are parsed already.
    #[doc(hidden)]
    pub fn from_der(authorities: Vec<CertificateDer<'static>>) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots.add(authority).map_err(TlsError::Authority)?;
        }
        Ok(Self::of(builder().with_root_certificates(roots)))
    }

    /// Trusts a server that shows the first certificate in `pem`, whatever host name it is for.
    /// This is for a program that has the node's own files.
    ///
    /// # Errors
    ///
    /// [`TlsError::Pem`] if `pem` is malformed or has no certificate.
    pub fn pinned(pem: &[u8]) -> Result<Self, TlsError> {
        let certificates = Pem::parse(pem).map_err(TlsError::Pem)?.certificates;
        let missing = TlsError::Pem(PemError::Missing("certificate"));
        let certificate = certificates.into_iter().next().ok_or(missing)?;
        let algorithms = crypto_provider().signature_verification_algorithms;
        let verifier = Arc::new(PinnedCertificate { certificate, algorithms });
        Ok(Self::of(builder().dangerous().with_custom_certificate_verifier(verifier)))
    }

    fn of(builder: ConfigBuilder<ClientConfig, WantsClientCert>) -> Self {
        Self { config: Arc::new(finish(builder).into()), resumes_sessions: true }
    }

    /// Trusts the same certificates, but neither stores nor sends session tickets, by which a node
    /// could recognize the client.
    pub(crate) fn without_resumption(&self) -> Self {
        Self { resumes_sessions: false, ..self.clone() }
    }

    /// Presents a client certificate to servers that ask for one. Only operators need this.
    #[doc(hidden)]
    #[must_use]
    pub fn with_client_certificate(self, certificate: Arc<dyn ResolvesClientCert>) -> Self {
        let mut config = Arc::clone(self.load());
        Arc::make_mut(&mut config).client_auth_cert_resolver = certificate;
        Self { config: Arc::new(config.into()), ..self }
    }

    /// Verifies servers with `verifier` instead. Only operators need this.
    #[doc(hidden)]
    #[must_use]
    pub fn with_verifier(self, verifier: Arc<dyn ServerCertVerifier>) -> Self {
        let mut config = Arc::clone(self.load());
        Arc::make_mut(&mut config).dangerous().set_certificate_verifier(verifier);
        Self { config: Arc::new(config.into()), ..self }
    }

    /// Starts TLS over `stream` with the node that `host` names.
    ///
    /// # Errors
    ///
    /// Fails if `host` is neither a DNS name nor an IP address, or the handshake fails, as it does
    /// for an untrusted certificate.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;

        let mut config = Arc::clone(self.load());
        if !self.resumes_sessions {
            Arc::make_mut(&mut config).resumption = Resumption::disabled();
        }
        TlsConnector::from(config).connect(name, stream).await
    }
}

/// Why a handshake has failed.
pub(crate) fn cause_of(error: &io::Error) -> NetworkError {
    use CertificateError::{
        BadSignature, Expired, ExpiredContext, NotValidForName, NotValidForNameContext,
        NotValidYet, NotValidYetContext, UnknownIssuer,
    };
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(invalid)) => match invalid {
            // rustls finds the issuer by name. If an unknown authority has the same name as a
            // trusted one, rustls verifies with the wrong key and reports `BadSignature`.
            UnknownIssuer | BadSignature => NetworkError::UnknownAuthority,
            NotValidForName | NotValidForNameContext { .. } => NetworkError::WrongHostName,
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
                NetworkError::CertificateExpired
            }
            _ => NetworkError::Tls(error.to_string()),
        },
        Some(_) => NetworkError::Tls(error.to_string()),
        None => NetworkError::Other(error.to_string()),
    }
}

fn roots_or_bundled(certificates: Vec<CertificateDer<'_>>) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    }
    roots
}

fn finish(builder: ConfigBuilder<ClientConfig, WantsClientCert>) -> Arc<ClientConfig> {
    let mut config = builder.with_no_client_auth();
    config.max_fragment_size = Some(RECORD_MAX_BYTES);
    Arc::new(config)
}

/// The cryptography of TLS, for clients and nodes alike.
///
/// We leave the algorithms and their order to rustls. Its first choice for the key exchange is the
/// hybrid X25519MLKEM768, so a recording stays secret from a later quantum computer. A peer without
/// ML-KEM gets a curve.
pub fn crypto_provider() -> CryptoProvider {
    aws_lc_rs::default_provider()
}

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    #[expect(clippy::expect_used, reason = "aws-lc has everything that TLS 1.3 asks for")]
    ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&TLS13])
        .expect("aws-lc supports TLS 1.3")
}

/// Accepts one certificate and no other.
#[derive(Debug)]
struct PinnedCertificate {
    certificate: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinnedCertificate {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if *shown == self.certificate {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.3 was agreed on".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, shown, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

debug_only!(Tls {});

#[cfg(test)]
mod tests {
    use rcgen::{CertifiedKey, KeyPair, generate_simple_self_signed};
    use rustls::pki_types::pem::PemObject as _;
    use rustls::{HandshakeKind, ServerConfig, pki_types::PrivateKeyDer};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio_rustls::TlsAcceptor;

    use super::*;

    fn certificate() -> CertifiedKey<KeyPair> {
        let names = ["node.example".to_owned(), "::1".to_owned()];
        generate_simple_self_signed(names).unwrap()
    }

    fn server(shown: &CertifiedKey<KeyPair>) -> TlsAcceptor {
        let key = PrivateKeyDer::from_pem_slice(shown.signing_key.serialize_pem().as_bytes());
        let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![shown.cert.der().clone()], key.unwrap())
            .unwrap();
        TlsAcceptor::from(Arc::new(config))
    }

    /// Whether a client that trusts `tls` says hello to `host`, which shows `shown`.
    async fn greets(tls: &Tls, host: &str, shown: &CertifiedKey<KeyPair>) -> bool {
        handshake(tls, host, server(shown)).await.is_some()
    }

    /// The kind of the handshake with `server`, if it succeeds.
    async fn handshake(tls: &Tls, host: &str, server: TlsAcceptor) -> Option<HandshakeKind> {
        let (here, there) = duplex(16 * 1024);
        let server = tokio::spawn(async move {
            let mut stream = server.accept(there).await?;
            stream.read_u8().await?;
            stream.write_u8(7).await?;
            stream.shutdown().await
        });
        let greeting = async {
            let mut stream = tls.connect(host, here).await?;
            stream.write_u8(7).await?;
            stream.flush().await?;
            stream.read_u8().await.map(|_| stream.get_ref().1.handshake_kind().unwrap())
        };
        let kind = greeting.await.ok();
        assert_eq!(server.await.unwrap().is_ok(), kind.is_some());
        kind
    }

    #[tokio::test]
    async fn without_resumption_a_server_recognizes_no_earlier_connection() {
        use HandshakeKind::{Full, Resumed};
        let shown = certificate();
        let server = server(&shown);
        let named = Tls::from_pem(shown.cert.pem().as_bytes()).unwrap();
        let anonymous = named.without_resumption();
        for (tls, kind) in
            [(&named, Full), (&named, Resumed), (&anonymous, Full), (&anonymous, Full)]
        {
            assert_eq!(handshake(tls, "node.example", server.clone()).await, Some(kind));
        }
    }

    #[tokio::test]
    async fn a_handshake_succeeds_only_with_a_trusted_certificate_for_the_requested_host() {
        let shown = certificate();
        let tls = Tls::from_pem(shown.cert.pem().as_bytes()).unwrap();
        assert!(greets(&tls, "node.example", &shown).await);
        assert!(greets(&tls, "[::1]", &shown).await);
        assert!(!greets(&tls, "other.example", &shown).await);
        assert!(!greets(&tls, "127.0.0.1", &shown).await);
        assert!(!greets(&tls, "node.example", &certificate()).await);
        assert!(!greets(&Tls::system(), "node.example", &shown).await);
    }

    #[tokio::test]
    async fn a_certificate_that_is_pinned_is_taken_under_any_name_and_no_other_is() {
        let shown = certificate();
        let tls = Tls::pinned(shown.cert.pem().as_bytes()).unwrap();
        assert!(greets(&tls, "node.example", &shown).await);
        assert!(greets(&tls, "127.0.0.1", &shown).await);
        assert!(!greets(&tls, "node.example", &certificate()).await);
        assert!(Tls::pinned(b"hello").is_err());
    }

    #[test]
    fn the_bundled_authorities_are_trusted_only_on_a_system_without_a_store() {
        assert_eq!(roots_or_bundled(Vec::new()).len(), webpki_roots::TLS_SERVER_ROOTS.len());
        assert_eq!(roots_or_bundled(vec![certificate().cert.der().clone()]).len(), 1);
    }

    #[test]
    fn a_file_without_a_valid_authority_is_refused() {
        for text in ["", "hello", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"]
        {
            assert!(Tls::from_pem(text.as_bytes()).is_err(), "{text:?}");
        }
    }
}
