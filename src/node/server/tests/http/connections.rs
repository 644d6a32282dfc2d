//! Slow, large and broken requests, and how a node stops.

use std::time::Duration;

use futures_util::future::join_all;
use oncekey_server::Server;
use serde_json::json;
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};

use crate::support::{Device, Fixture, LONG, Reply, Request, config, eventually, http, until};

/// A fetch whose head announces a body of 100 bytes.
const HEAD: &str = "POST /v1/users/bob/bundles HTTP/1.1\r\nHost: test\r\n\
                    Idempotency-Key: 0123456789abcdef0123456789abcdef\r\n\
                    Content-Type: application/json\r\nContent-Length: 100\r\n\r\n";

/// Sends `bytes`, and waits for the end of the connection.
async fn exchange(node: &Fixture, bytes: &[u8]) -> Option<Reply> {
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    // The server may close before it has read everything.
    let _ = stream.write_all(bytes).await;
    timeout(LONG, http::read_reply(&mut stream)).await.unwrap()
}

async fn impatient() -> Fixture {
    Fixture::start_with(|config| config.http.io_timeout = Duration::from_millis(50)).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_body_that_is_too_slow_or_too_long_is_refused() {
    let reply = exchange(&impatient().await, format!("{HEAD}{{").as_bytes()).await.unwrap();
    assert_eq!(reply.problem_code(), "request_timeout");
    let node = Fixture::start().await;
    let announced = HEAD.replace("100", "1000000000");
    let chunk = format!("8000\r\n{}\r\n", " ".repeat(0x8000));
    let chunked = HEAD.replace("Content-Length: 100", "Transfer-Encoding: chunked");
    for bytes in [announced, chunked + &chunk.repeat(3)] {
        let reply = exchange(&node, bytes.as_bytes()).await.unwrap();
        assert_eq!(reply.problem_code(), "body_too_large");
    }
}

#[tokio::test]
async fn a_head_that_is_too_slow_too_large_or_not_http_ends_the_connection() {
    for slow in [&b""[..], b"GET /v1/users/bob HTTP/1.1\r\nHost:"] {
        exchange(&impatient().await, slow).await;
    }
    let node = Fixture::start().await;
    let body = |field: &str| HEAD.replace("Content-Length: 100", field) + "zz\r\n{}\r\n0\r\n\r\n";
    for bytes in [
        "\x16\x03\x01\x02\0 hello\r\n\r\n".to_owned(),
        "GET /v1/\0 HTTP/1.1\r\nHost: test\r\n\r\n".to_owned(),
        body("Content-Length: ten"),
        body("Content-Length: 2\r\nContent-Length: 3"),
        body("Transfer-Encoding: chunked"),
        body("Transfer-Encoding: gzip, identity"),
    ] {
        let reply = exchange(&node, bytes.as_bytes()).await;
        assert!(reply.is_none_or(|reply| reply.status == 400), "{bytes:?}");
    }
    for request in [
        Request::get("/v1/users/bob").header("X", &"x".repeat(40_000)),
        Request::get(format!("/v1/users/{}", "x".repeat(40_000))),
    ] {
        let reply = node.send(request).await;
        assert!([414, 431].contains(&reply.status), "{reply:?}");
    }
}

#[tokio::test]
async fn over_the_limit_requests_are_told_to_come_back() {
    let node = Fixture::start_with(|config| config.http.concurrency_max = 1).await;
    let mut bob = Device::new("bob", 1);
    node.register(&mut bob, 1).await;
    // A fetch holds the one place until it is on the disk.
    let refused = eventually(async || {
        let fetch = |key: usize| Request::fetch(bob.bundles_path(), &key.to_string(), &json!({}));
        let replies = join_all((0..32).map(|key| node.send(fetch(key)))).await;
        replies.into_iter().find(|reply| reply.status == 503).ok_or("all were served".to_owned())
    })
    .await;
    assert_eq!(refused.problem_code(), "overloaded");
    assert_eq!(refused.header("retry-after"), Some("1"));
    // Operators get through.
    assert_eq!(node.ask_admin(Request::get("/livez")).await.status, 200);
}

#[tokio::test]
async fn a_shutdown_answers_what_is_in_flight_and_takes_nothing_new() {
    let mut node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    node.register(&mut bob, 1).await;
    let request = Request::fetch(bob.bundles_path(), "k", &json!({}));
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    stream.write_all(request.head().as_bytes()).await.unwrap();
    until(async || node.metric("oncekey_http_requests_in_flight").await == 2.0).await;
    node.request_stop();
    until(async || node.ask_admin(Request::get("/readyz")).await.body.contains("shutting down"))
        .await;
    until(async || TcpStream::connect(node.public).await.is_err()).await;
    stream.write_all(&request.body).await.unwrap();
    let reply = timeout(LONG, http::read_reply(&mut stream)).await.unwrap().unwrap();
    assert_eq!(reply.status, 200, "{reply:?}");
    assert!(timeout(LONG, node.ended()).await.unwrap().is_ok());
}

#[tokio::test]
async fn a_shutdown_does_not_wait_for_a_client_for_ever() {
    let node =
        Fixture::start_with(|config| config.http.drain_timeout = Duration::from_millis(100)).await;
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    stream.write_all(HEAD.as_bytes()).await.unwrap();
    assert!(timeout(LONG, node.ended()).await.unwrap().is_ok());
}

#[tokio::test]
async fn a_node_that_announces_its_shutdown_fails_health_checks_and_goes_on_serving() {
    let disk = tempfile::tempdir().unwrap();
    let server = Server::start(config(&disk)).await.unwrap();
    server.node().bootstrap(&[], None).await.unwrap();
    let public = server.public_addr();
    let health = async || http::send(public, Request::get("/healthz")).await;
    until(async || health().await.json()["ready"] == true).await;

    tokio::spawn(server.announce_shutdown());
    until(async || health().await.status == 503).await;

    let mut kept_alive = TcpStream::connect(public).await.unwrap();
    kept_alive.write_all(format!("{HEAD}{:100}", "{}").as_bytes()).await.unwrap();
    let reply = timeout(LONG, http::read_reply(&mut kept_alive)).await.unwrap().unwrap();
    assert_eq!(reply.problem_code(), "unknown_user");
    assert_eq!(reply.header("connection"), Some("close"));
    server.run_until(async {}).await.unwrap();
}
