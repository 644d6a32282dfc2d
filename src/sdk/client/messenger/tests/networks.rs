//! Certificates, proxies and captive portals, over real sockets.

use std::{env, io, sync::Arc};

use bytes::Bytes;
use http_body_util::Full;
use hyper::Response;
use oncekey_http::{Backoff, CallError, HttpConfig, HttpTransport, Tls};
use oncekey_testnet::{listen, serve};
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::Command,
};
use tokio_rustls::TlsAcceptor;

use super::world::{World, copy_of, store_secret};
use crate::{Error, Messenger, NetworkError, fake_server::answer};

/// A self-signed certificate in PEM, and a server that shows it.
fn certified(host: &str, expiry_year: i32) -> (String, TlsAcceptor) {
    let key = KeyPair::generate().unwrap();
    let mut parameters = CertificateParams::new([host.to_owned()]).unwrap();
    parameters.not_after = date_time_ymd(expiry_year, 1, 1);
    let certificate = parameters.self_signed(&key).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(oncekey_http::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        )
        .unwrap();
    (certificate.pem(), TlsAcceptor::from(Arc::new(config)))
}

fn config(endpoint: &str) -> HttpConfig {
    HttpConfig::new(vec![endpoint.parse().unwrap()], "alice".parse().unwrap()).unwrap()
}

async fn first_sync(nodes: HttpTransport) -> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let address = "alice/1".parse().unwrap();
    let chat =
        Messenger::open(&folder, store_secret(), nodes, address, World::new().config()).await?;
    chat.sync().await.map(drop)
}

async fn assert_fails_at_once(nodes: HttpTransport, cause: NetworkError) {
    let failed = first_sync(nodes).await.unwrap_err();
    assert_eq!(failed.network_error(), Some(&cause), "{failed}");
    let Error::Servers { error, .. } = &failed else { panic!("{failed}") };
    let [attempt] = &error.downcast_ref::<CallError>().unwrap().attempts()[..] else {
        panic!("{failed:?}")
    };
    let ending = format!("{cause} (endpoint {})", attempt.endpoint);
    assert!(failed.to_string().ends_with(&ending), "{failed}");
}

#[tokio::test]
async fn an_error_says_what_is_wrong_with_a_certificate() {
    for (host, expiry_year, cause) in [
        ("127.0.0.1", 3000, NetworkError::UnknownAuthority),
        ("other.example", 3000, NetworkError::WrongHostName),
        ("127.0.0.1", 2000, NetworkError::CertificateExpired),
    ] {
        let (pem, acceptor) = certified(host, expiry_year);
        let address = listen(move |stream| tokio::spawn(acceptor.accept(stream))).await.unwrap();
        let tls = match cause {
            NetworkError::UnknownAuthority => Tls::system(),
            _ => Tls::from_pem(pem.as_bytes()).unwrap(),
        };
        assert_fails_at_once(
            HttpTransport::with_tls(config(&format!("https://{address}")), tls),
            cause,
        )
        .await;
    }
}

#[tokio::test]
async fn an_error_names_a_captive_portal() {
    for status in [200, 302, 511] {
        let portal = move |_| async move {
            let page = Response::builder().status(status).header("content-type", "text/html");
            Ok(page.body(Full::<Bytes>::from("<h1>Sign in</h1>")).unwrap())
        };
        let address = listen(move |stream| serve(stream, portal)).await.unwrap();
        assert_fails_at_once(HttpTransport::new(config(&address)), NetworkError::CaptivePortal)
            .await;
    }
}

#[tokio::test]
async fn a_lookup_keeps_the_cause_of_its_failure() {
    let world = World::new();
    let folder = copy_of(&world.first("alice/1").await);
    // A socket that does not listen refuses connections, and keeps the port from other tests.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let mut config = config(&closed.local_addr().unwrap().to_string());
    config.deadline = std::time::Duration::from_millis(400);
    config.backoff = Backoff { cap: std::time::Duration::ZERO, ..config.backoff };
    let nodes = HttpTransport::new(config);
    let alice =
        Messenger::open(&folder, store_secret(), nodes, "alice/1".parse().unwrap(), world.config());
    let error = alice.await.unwrap().devices("bob").await.unwrap_err();
    assert_eq!(error.network_error(), Some(&NetworkError::ConnectionRefused), "{error}");
}

/// Plays a proxy that lets `user:secret` through to `node.example` only.
async fn accept_tunnel(stream: &mut TcpStream) -> io::Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
    }
    let is_allowed =
        head.starts_with("CONNECT node.example:443 ") && head.contains("dXNlcjpzZWNyZXQ=");
    let status = if is_allowed { "200 OK" } else { "403 Forbidden" };
    stream.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await
}

/// The test runs itself in a child process, because the environment is shared with all other tests.
#[tokio::test]
async fn the_authorities_and_the_proxy_of_the_environment_are_used() {
    const CHILD: &str = "ONCEKEY_TEST_BEHIND_PROXY";
    if env::var_os(CHILD).is_some() {
        return behind_proxy().await;
    }
    let (pem, acceptor) = certified("node.example", 3000);
    let authorities = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&authorities, pem).unwrap();
    let server = World::new().server;
    let proxy = listen(move |mut stream| {
        let acceptor = acceptor.clone();
        let server = server.clone();
        tokio::spawn(async move {
            accept_tunnel(&mut stream).await?;
            serve(acceptor.accept(stream).await?, move |request| answer(request, server.clone()));
            io::Result::Ok(())
        })
    });
    let proxy = format!("http://user:secret@{}", proxy.await.unwrap());
    let mut child = Command::new(env::current_exe().unwrap());
    child.arg("the_authorities_and_the_proxy_of_the_environment_are_used");
    child.env(CHILD, "1").env("SSL_CERT_FILE", authorities.path());
    child.env("HTTPS_PROXY", &proxy).env("NO_PROXY", ".invalid");
    child.env("HTTP_PROXY", "").env("ALL_PROXY", "socks://user:secret@proxy");
    let output = String::from_utf8(child.output().await.unwrap().stdout).unwrap();
    assert!(output.contains("1 passed"), "{output}");
}

async fn behind_proxy() {
    let nodes = |endpoint: &str| HttpTransport::new(config(endpoint));
    first_sync(nodes("https://node.example")).await.unwrap();

    // The proxy refuses the first. The proxy for the second has an unknown scheme, and must not be
    // bypassed.
    for endpoint in ["https://other.example", "http://node.example"] {
        let refused = first_sync(nodes(endpoint)).await.unwrap_err();
        assert!(matches!(refused.network_error(), Some(NetworkError::Proxy(_))), "{refused}");
        assert!(!format!("{refused:?}").contains("secret"), "{refused:?}");
    }

    let server = World::new().server;
    let node = move |request| answer(request, server.clone());
    let local = listen(move |stream| serve(stream, node.clone())).await.unwrap();
    first_sync(nodes(&local)).await.unwrap();

    // The resolver refuses so long a label without asking a server.
    let exempt = format!("https://{}.invalid", "x".repeat(64));
    assert_fails_at_once(nodes(&exempt), NetworkError::NameNotResolved).await;
}
