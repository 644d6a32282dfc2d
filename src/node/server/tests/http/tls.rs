//! Clients over TLS.

use std::{fs, sync::Arc, time::Duration};

use oncekey_server::tls::{CertificateFiles, MinVersion};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        ClientConfig, RootCertStore,
        pki_types::{CertificateDer, ServerName},
        version::TLS12,
    },
};

use crate::support::{Fixture, LONG, Reply, Request, http, until};

/// A certificate for this machine in files, and a node that shows it.
struct Secure {
    node: Fixture,
    files: CertificateFiles,
    certificate: CertificateDer<'static>,
    _dir: TempDir,
}

impl Secure {
    async fn start() -> Self {
        Self::start_with(MinVersion::Tls13).await
    }

    async fn start_with(min_version: MinVersion) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let files = CertificateFiles {
            certificate: dir.path().join("server.pem"),
            key: dir.path().join("server-key.pem"),
        };
        let certificate = renew(&files);
        let node = Fixture::start_with(|config| {
            config.node.me.public = "127.0.0.1:8080".to_owned();
            config.tls.public = Some(files.clone());
            config.tls.public_min_version = min_version;
            config.http.io_timeout = Duration::from_millis(500);
            config.tls.poll_interval = Duration::from_millis(10);
        })
        .await;
        Self { node, files, certificate, _dir: dir }
    }

    async fn connect(&self, trusted: &CertificateDer<'static>) -> Option<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(trusted.clone()).unwrap();
        let config = ClientConfig::builder_with_provider(oncekey_http::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let stream = TcpStream::connect(self.node.public).await.unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, stream).await.ok()
    }
}

/// Writes a new certificate.
fn renew(files: &CertificateFiles) -> CertificateDer<'static> {
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(&files.key, signing_key.serialize_pem()).unwrap();
    fs::write(&files.certificate, cert.pem()).unwrap();
    cert.der().clone()
}

async fn ask(stream: &mut TlsStream<TcpStream>) -> Reply {
    stream.write_all(b"GET /v1/users/bob HTTP/1.1\r\nHost: test\r\n\r\n").await.unwrap();
    let mut bytes = Vec::new();
    while !bytes.ends_with(b"}") {
        let read = timeout(LONG, stream.read_buf(&mut bytes)).await.unwrap().unwrap();
        assert!(read > 0, "the connection ended: {}", String::from_utf8_lossy(&bytes));
    }
    Reply::parse(&bytes).unwrap()
}

#[tokio::test]
async fn clients_are_served_over_tls_and_in_no_other_way() {
    let secure = Secure::start().await;
    let mut stream = secure.connect(&secure.certificate).await.unwrap();
    for _ in 0..2 {
        assert_eq!(ask(&mut stream).await.problem_code(), "unknown_user");
    }
    let mut plain = TcpStream::connect(secure.node.public).await.unwrap();
    plain.write_all(Request::get("/v1/users/bob").head().as_bytes()).await.unwrap();
    let reply = timeout(LONG, http::read_reply(&mut plain)).await.unwrap();
    assert_eq!(reply, None);
}

#[tokio::test]
async fn tls_12_is_spoken_only_if_the_operator_allows_it() {
    let strict = Secure::start().await;
    let lenient = Secure::start_with(MinVersion::Tls12).await;
    for (secure, address, is_spoken) in
        [(&strict, strict.node.public, false), (&lenient, lenient.node.public, true)]
    {
        let mut roots = RootCertStore::empty();
        roots.add(secure.certificate.clone()).unwrap();
        let config = ClientConfig::builder_with_provider(oncekey_http::crypto_provider().into())
            .with_protocol_versions(&[&TLS12])
            .unwrap();
        let config = config.with_root_certificates(roots).with_no_client_auth();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(
            TlsConnector::from(Arc::new(config)).connect(name, stream).await.is_ok(),
            is_spoken
        );
    }
}

#[tokio::test]
async fn a_client_that_stops_within_the_handshake_is_cut_off() {
    let secure = Secure::start().await;
    for sent in [&b""[..], &b"\x16\x03\x01\x02"[..]] {
        let mut stream = TcpStream::connect(secure.node.public).await.unwrap();
        stream.write_all(sent).await.unwrap();
        let ended = timeout(LONG, http::read_reply(&mut stream)).await;
        assert!(ended.is_ok(), "a connection that sent {sent:?} stayed open");
    }
    let closed = "oncekey_connections_closed_total{reason=\"handshake\"}";
    assert_eq!(secure.node.metric(closed).await, 2.0);
}

#[tokio::test]
async fn a_renewed_certificate_is_shown_to_new_connections_and_old_ones_stay() {
    let secure = Secure::start().await;
    let mut old = secure.connect(&secure.certificate).await.unwrap();
    assert_eq!(ask(&mut old).await.status, 404);
    let renewed = renew(&secure.files);
    until(async || secure.connect(&renewed).await.is_some()).await;
    assert!(secure.connect(&secure.certificate).await.is_none());
    assert_eq!(ask(&mut old).await.status, 404);

    // A broken one changes nothing but the metrics.
    fs::write(&secure.files.certificate, "half").unwrap();
    let reloads = async |result| {
        let labels = format!("{{certificate=\"public\",result=\"{result}\"}}");
        secure.node.metric(&format!("oncekey_certificate_reloads_total{labels}")).await
    };
    until(async || reloads("refused").await >= 1.0 && reloads("loaded").await >= 1.0).await;
    assert!(secure.connect(&renewed).await.is_some());
    let expiry = "oncekey_certificate_expiry_timestamp_seconds{certificate=\"public\"}";
    assert!(secure.node.metric(expiry).await > 0.0);
}
