//! The keys for tokens, from a server with a certificate of a private CA. Only valid keys over
//! valid TLS change the keys of a node.

use std::{path::PathBuf, sync::Arc, time::Duration};

use oncekey_server::{
    Draft, Overrides, Server,
    config::auth::{Auth, KeySource, KeysUrl},
};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, pki_types::PrivateKeyDer},
};

use crate::support::{Fixture, Request, config, credentials::Issuer, until};

/// A private CA.
struct Ca {
    params: CertificateParams,
    key: KeyPair,
}

impl Ca {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self { params, key: KeyPair::generate().unwrap() }
    }

    /// The TLS configuration of a server for `name`.
    fn server(&self, name: &str) -> Arc<ServerConfig> {
        let key = KeyPair::generate().unwrap();
        let issuer = rcgen::Issuer::from_params(&self.params, &self.key);
        let params = CertificateParams::new([name.to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap();
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(oncekey_http::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        Arc::new(config.with_single_cert(vec![certificate.der().clone()], key).unwrap())
    }
}

/// Certificate, status and body of a reply; without one, the connection is closed. If the body is
/// an object with the path of the request as a name, the reply is its value: a document, or the URL
/// of a redirect.
type PlannedReply = Option<(Arc<ServerConfig>, &'static str, String)>;

/// A server of keys.
struct KeyServer {
    ca: Ca,
    url: String,
    /// What it answers, and how often it was asked.
    state: Arc<Mutex<(PlannedReply, usize)>>,
    folder: TempDir,
    serving: JoinHandle<()>,
}

impl Drop for KeyServer {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl KeyServer {
    /// A server that closes every connection.
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/keys", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new((None, 0)));
        let answers = Arc::clone(&state);
        let serving = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let answer: PlannedReply = answers.lock().0.clone();
                // A client that does not trust the server closes the connection.
                let _ = reply(stream, answer).await;
                answers.lock().1 += 1;
            }
        });
        let folder = tempfile::tempdir().unwrap();
        let ca = Ca::new();
        let pem = ca.params.self_signed(&ca.key).unwrap().pem();
        std::fs::write(folder.path().join("ca.pem"), pem).unwrap();
        Self { ca, url, state, folder, serving }
    }

    fn ca_file(&self) -> PathBuf {
        self.folder.path().join("ca.pem")
    }

    /// The configuration of a node that gets its keys here.
    fn auth(&self) -> Auth {
        let Auth::Tokens(mut tokens) = Issuer::new().auth() else { unreachable!() };
        let url = KeysUrl::KeySet(self.url.parse().unwrap());
        tokens.keys = KeySource::Url { url, authorities: Some(self.ca_file()) };
        tokens.refresh = Duration::from_millis(20);
        Auth::Tokens(tokens)
    }

    /// Serves the keys of `issuers`.
    fn show(&self, issuers: &[&Issuer]) {
        self.state.lock().0 = Some((self.ca.server("127.0.0.1"), "200 OK", key_set(issuers)));
    }

    /// Gives this answer, and waits until the node has got it.
    async fn answer(&self, answer: PlannedReply) {
        let before = {
            let mut state = self.state.lock();
            state.0 = answer;
            state.1
        };
        // The first request may have begun before.
        until(async || self.state.lock().1 > before + 1).await;
    }
}

fn key_set(issuers: &[&Issuer]) -> String {
    let keys: Vec<_> = issuers.iter().map(|issuer| issuer.public()).collect();
    json!({ "keys": keys }).to_string()
}

async fn reply(stream: TcpStream, answer: PlannedReply) -> std::io::Result<()> {
    let Some((tls, status, body)) = answer else { return Ok(()) };
    let mut stream = TlsAcceptor::from(tls).accept(stream).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if stream.read_buf(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let head = String::from_utf8_lossy(&head);
    // Like the firewalls in front of real issuers.
    let status = if head.contains("\r\nuser-agent: oncekey/") { status } else { "403 Forbidden" };
    let documents: Value = serde_json::from_str(&body).unwrap_or_default();
    let (status, body) = match &documents[head.split(' ').nth(1).unwrap_or_default()] {
        Value::Null => (status.to_owned(), body),
        Value::String(to) => (format!("302 Found\r\nLocation: {to}"), String::new()),
        document => (status.to_owned(), document.to_string()),
    };
    let length = body.len();
    let head =
        format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
    stream.write_all((head + &body).as_bytes()).await?;
    stream.shutdown().await
}

/// The code of the response to a request with a token of `issuer`.
async fn code(node: &Fixture, issuer: &Issuer) -> String {
    let request = Request::get("/v1/users/nobody").bearer(&issuer.token("alice"));
    node.send(request).await.problem_code()
}

/// The token is valid, and the user unknown.
const ACCEPTED: &str = "unknown_user";
const REFUSED: &str = "token_invalid";
/// The node cannot know whether the issuer has the token's key.
const UNDECIDED: &str = "token_keys_unavailable";

#[tokio::test]
#[ignore = "slow"]
async fn a_node_without_keys_is_not_ready_until_it_has_fetched_them_by_itself() {
    let server = KeyServer::start().await;
    let issuer = Issuer::new();
    let Auth::Tokens(mut tokens) = server.auth() else { unreachable!() };
    tokens.refresh = Duration::from_secs(3600);
    let node = Fixture::start_with(|config| config.auth = Auth::Tokens(tokens)).await;
    let readiness = async || node.ask_admin(Request::get("/readyz")).await;
    let why = "the node refuses all tokens, because it cannot load the token keys: cannot download https://";
    until(async || readiness().await.json()["reasons"][0].to_string().contains(why)).await;
    assert_eq!(node.send(Request::get("/healthz")).await.problem_code(), "not_ready");
    assert_eq!(code(&node, &issuer).await, UNDECIDED);
    assert_eq!(
        node.metric(r#"oncekey_client_failures_total{code="token_keys_unavailable"}"#).await,
        1.0
    );
    let alarms = async || {
        let cluster = node.ask_admin(Request::get("/v1/cluster")).await.json();
        cluster["alarms"].to_string()
    };
    until(async || alarms().await.contains(why)).await;
    let alarm = r#"oncekey_alarm{alarm="token_keys_unavailable",severity="page"}"#;
    assert_eq!(node.metric(alarm).await, 1.0);

    server.show(&[&issuer]);
    until(async || !alarms().await.contains(why)).await;
    until(async || readiness().await.status == 200).await;
    until(async || node.send(Request::get("/healthz")).await.body == r#"{"ready":true}"#).await;
    assert_eq!(node.metric(alarm).await, 0.0);
    assert_eq!(code(&node, &issuer).await, ACCEPTED);
}

#[tokio::test]
async fn keys_stay_in_force_whatever_becomes_of_their_server() {
    let server = KeyServer::start().await;
    let old = Issuer::new();
    let new = Issuer::with(8, "two");
    let node = Fixture::start_with(|config| config.auth = server.auth()).await;
    assert_eq!(code(&node, &old).await, UNDECIDED, "the node starts without keys");
    server.show(&[&old]);
    until(async || code(&node, &old).await == ACCEPTED).await;

    let ours = || server.ca.server("127.0.0.1");
    let unknown_ca = Ca::new();
    let keys = || key_set(&[&new]);
    for (what, answer) in [
        ("down", None),
        ("an error", Some((ours(), "500 Internal Server Error", keys()))),
        ("elsewhere", Some((ours(), "302 Found", keys()))),
        ("no key set", Some((ours(), "200 OK", "{}".to_owned()))),
        ("no JSON", Some((ours(), "200 OK", "<html>".to_owned()))),
        ("too long", Some((ours(), "200 OK", " ".repeat(1 << 20) + &keys()))),
        ("an unknown CA", Some((unknown_ca.server("127.0.0.1"), "200 OK", keys()))),
        ("another name", Some((server.ca.server("localhost"), "200 OK", keys()))),
    ] {
        server.answer(answer).await;
        assert_eq!(code(&node, &old).await, ACCEPTED, "{what}");
        assert_eq!(code(&node, &new).await, UNDECIDED, "{what}");
    }

    // Keys are replaced: first both are valid, then the new one alone.
    server.show(&[&old, &new]);
    until(async || code(&node, &new).await == ACCEPTED).await;
    assert_eq!(code(&node, &old).await, ACCEPTED);
    server.show(&[&new]);
    until(async || code(&node, &old).await == REFUSED).await;
    assert_eq!(code(&node, &new).await, ACCEPTED);
    server.show(&[]);
    until(async || code(&node, &new).await == REFUSED).await;
}

#[tokio::test]
async fn a_node_does_not_start_without_the_configured_ca_certificates() {
    let server = KeyServer::start().await;
    std::fs::write(server.ca_file(), "ca").unwrap();
    let disk = tempfile::tempdir().unwrap();
    let mut config = config(&disk);
    config.auth = server.auth();
    let error = Server::start(config).await.err().map(|error| error.to_string());
    let error = error.unwrap_or_default();
    assert!(error.contains("ca.pem is empty or not PEM"), "{error}");
}

#[tokio::test]
async fn discovery_and_redirects_lead_to_the_keys_of_this_issuer_over_tls_only() {
    let server = KeyServer::start().await;
    let issuer = server.url.replace("/keys", "/realm/");
    let settings = Overrides::default()
        .set("node.id", "1")
        .set("node.data_dir", server.folder.path().join("data").to_str().unwrap())
        .set("auth.issuer", &issuer)
        .set("auth.audience", "oncekey")
        .set("auth.jwks_ca", server.ca_file().to_str().unwrap());
    let config = Draft::from_sources(None, [], &settings).unwrap();
    let plain = server.url.replace("https", "http");
    let naming = |issuer: &str, keys: &str| json!({"issuer": issuer, "jwks_uri": keys});
    for (configuration, expected) in [
        (naming(&issuer, &server.url), Ok("the issuer's keys: EdDSA")),
        (json!("/moved"), Ok("the issuer's keys: EdDSA")),
        (naming(issuer.trim_end_matches('/'), &server.url), Err("set auth.issuer to exactly that")),
        (naming(&issuer, &plain), Err("leads to a URL without https://")),
        (naming(&issuer, "/circle"), Err("more than 3 redirects")),
        (naming(&issuer, "/leaving?key=secret"), Err("/leaving leads to a URL without")),
        (json!({"keys": []}), Err("is not an OpenID configuration")),
    ] {
        let documents = json!({
            "/realm/.well-known/openid-configuration": configuration,
            "/moved": naming(&issuer, "/old-keys"),
            "/old-keys": server.url,
            "/leaving?key=secret": plain,
            "/circle": "/circle",
            "/keys": {"keys": [Issuer::new().public()]},
        });
        server.state.lock().0 =
            Some((server.ca.server("127.0.0.1"), "200 OK", documents.to_string()));
        let found = config.dry_run().await.into_iter().find(|finding| finding.about == "tokens");
        match (found.unwrap().result, expected) {
            (Ok(found), Ok(part)) | (Err(found), Err(part)) => {
                assert!(found.contains(part), "{found}")
            }
            (found, _) => panic!("{configuration}: {found:?}"),
        }
    }
}
