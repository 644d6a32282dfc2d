//! nginx and HAProxy with the configurations of `deploy/proxy`, in front of a real cluster.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    slice,
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Context, Result, ensure};
use hyper::{Method, StatusCode};
use oncekey_admin::{http::Http, issuer::Claims};
use oncekey_api::path;
use oncekey_client::{
    http::{Tls, Token},
    internal::Connector,
};
use oncekey_harness::Cluster;
use oncekey_local::{
    Process,
    ports::Port,
    wait::{self, Seen},
};
use oncekey_types::{NodeId, UserId, limits::PUBLISH_MAX_BYTES};
use serde_json::json;
use tokio::net::TcpStream;

use crate::support::{LIMIT, device, file, installed, nodes};

/// Answers that clients wait for in each phase.
const ANSWERS: usize = 50;
/// A proxy that decodes the path would not find this user.
const BOB: &str = "bob/1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx"]
async fn behind_nginx_clients_go_on_whatever_others_send_and_while_a_node_restarts() -> Result<()> {
    let nginx = installed("nginx")?;
    // One process, which ends with the test.
    let main = "daemon off; master_process off; pid DIR/pid; events {} http { access_log off; \
                client_body_temp_path DIR; proxy_temp_path DIR; fastcgi_temp_path DIR; \
                uwsgi_temp_path DIR; scgi_temp_path DIR; include DIR/proxy; }";
    clients_go_on("nginx.conf", |dir| {
        fs::write(dir.join("main"), main.replace("DIR", &dir.display().to_string()))?;
        let mut command = Command::new(&nginx);
        command.args(["-e", "stderr", "-p"]).arg(dir).arg("-c").arg(dir.join("main"));
        Ok(command)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy"]
async fn behind_haproxy_clients_go_on_whatever_others_send_and_while_a_node_restarts() -> Result<()>
{
    let haproxy = installed("haproxy")?;
    clients_go_on("haproxy.cfg", |dir| {
        let mut command = Command::new(&haproxy);
        command.arg("-db").arg("-f").arg(dir.join("proxy"));
        Ok(command)
    })
    .await
}

/// Starts a cluster behind the proxy of `example`, which `command` runs from a folder.
async fn clients_go_on(
    example: &str,
    command: impl FnOnce(&Path) -> Result<Command>,
) -> Result<()> {
    let port = Port::any()?;
    let mut cluster = oncekey_harness::builder()
        .tls()
        .authenticated()
        .set("auth.allowed_hosts", vec![port.address().to_string()])
        .set("http.trusted_proxies", vec!["127.0.0.1"])
        .start()
        .await?;
    let dir = configured(&cluster, example, &port)?;
    let _proxy = Process::spawn(command(&dir)?, &dir.join("log"))?;
    let proxy = format!("https://{}", port.address());
    wait::until(LIMIT, "the proxy to listen", async || {
        Ok(TcpStream::connect(port.address()).await.map(drop).map_err(Into::into).into())
    })
    .await?;

    // Paths, the host and signatures arrive as they were sent.
    let bob = device(BOB, nodes(&cluster, slice::from_ref(&proxy), BOB)?)?;
    bob.publish(200).await.with_context(|| format!("see {}", dir.join("log").display()))?;

    let (http, answers, refusals) = (http(&cluster)?, AtomicUsize::new(0), AtomicUsize::new(0));
    let more_answers = async || {
        let wanted = answers.load(Ordering::Relaxed) + ANSWERS;
        wait::until(LIMIT, "clients to be served", async || {
            let count = answers.load(Ordering::Relaxed);
            Ok(Seen::when(count >= wanted, || format!("{count} answers")))
        })
        .await
    };
    let token: Token =
        cluster.issuer().context("no issuer")?.token(&Claims::new("alice")).parse()?;
    let alice = http.clone().authorized(Some(token.bearer()?));

    // The largest publish reaches a node, which refuses it for its missing token.
    let keys = format!("{proxy}/v1/users/carol/devices/1/keys");
    let largest = json!(" ".repeat(PUBLISH_MAX_BYTES - 2));
    let reply = http.json(Method::POST, &keys, &[], &largest).await?;
    ensure!(reply.status == StatusCode::UNAUTHORIZED, "{}: {}", reply.status, reply.text());

    let clients = async {
        tokio::try_join!(
            ask(&alice, &proxy, 0, StatusCode::OK, &answers),
            ask(&http, &proxy, 60_000, StatusCode::UNAUTHORIZED, &refusals),
            ask(&http, &proxy, 60_000, StatusCode::UNAUTHORIZED, &refusals),
        )
        .map(drop)
    };
    let operator = async {
        more_answers().await?;
        cluster.kill(NodeId(2))?;
        more_answers().await?;
        cluster.restart(NodeId(2)).await?;
        more_answers().await
    };
    tokio::select! {
        result = operator => result?,
        result = clients => result?,
    }

    // Without a quorum no node is ready, but the last one still serves bundles.
    cluster.kill(NodeId(2))?;
    cluster.kill(NodeId(3))?;
    let health = format!("{proxy}{}", path::HEALTHZ);
    let bundles = format!("{proxy}{}?allow=stale", path::user_bundles(&UserId::new(BOB)?));
    wait::until(LIMIT, "a bundle from a node that is not ready", async || {
        let health = http.request(Method::GET, &health).await?.text();
        let key = [("idempotency-key", "without-quorum")];
        let bundle = alice.json(Method::POST, &bundles, &key, &json!({})).await?.text();
        let is_served = health == r#"{"ready":false}"# && bundle.contains("as_of");
        Ok(Seen::when(is_served, || format!("{health} {bundle}")))
    })
    .await?;
    cluster.finish().await
}

/// Fetches Bob's keys again and again with a body of so many bytes, until an answer is not
/// `expected`.
async fn ask(
    http: &Http,
    proxy: &str,
    bytes: usize,
    expected: StatusCode,
    answers: &AtomicUsize,
) -> Result<()> {
    let url = format!("{proxy}{}", path::user_bundles(&UserId::new(BOB)?));
    let body = match bytes {
        0 => json!({}),
        _ => json!({"padding": " ".repeat(bytes)}),
    };
    for number in 0.. {
        let key = [("idempotency-key", &*format!("{}-{number}", expected.as_u16()))];
        let reply = http.json(Method::POST, &url, &key, &body).await?;
        ensure!(reply.status == expected, "{} after {number}: {}", reply.status, reply.text());
        answers.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Sends requests that trust the authority of `cluster`.
fn http(cluster: &Cluster) -> Result<Http> {
    let ca = cluster.certs().context("no certificates")?.ca();
    Ok(Http::default().with_connector(Connector::with_tls(Tls::from_pem(&fs::read(ca)?)?)))
}

/// A folder with the example as an operator changes it: addresses, names and certificates.
fn configured(cluster: &Cluster, example: &str, port: &Port) -> Result<PathBuf> {
    let dir = cluster.dir().join("proxy");
    fs::create_dir(&dir)?;
    let certs = cluster.certs().context("no certificates")?;
    let (pem, key) = (fs::read(certs.file("server.pem"))?, fs::read(certs.file("server-key.pem"))?);
    fs::write(dir.join("oncekey.pem"), [&*pem, &key].concat())?;
    fs::write(dir.join("oncekey-key.pem"), key)?;
    fs::copy(certs.ca(), dir.join("oncekey-ca.pem"))?;

    let mut changes = vec![
        ("*:443".to_owned(), port.address().to_string()),
        ("oncekey.example.org".to_owned(), "localhost".to_owned()),
    ];
    for node in cluster.nodes() {
        changes.push((format!("node-{node}:8080"), cluster.endpoint(node).replace("https://", "")));
    }
    let program = if example == "nginx.conf" { "nginx" } else { "haproxy" };
    changes.push((format!("/etc/{program}/"), format!("{}/", dir.display())));
    let mut text = fs::read_to_string(file("deploy/proxy").join(example))?;
    for (from, to) in changes {
        ensure!(text.contains(&from), "{example} has no {from:?}");
        text = text.replace(&from, &to);
    }
    fs::write(dir.join("proxy"), text)?;
    Ok(dir)
}
