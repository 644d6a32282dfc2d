//! Clients that send slowly, send nothing or do not read take nothing from others.

use std::{net::SocketAddr, time::Duration};

use oncekey_api::path;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    task::JoinSet,
    time::timeout,
};

use crate::support::{
    Device, Fixture, LONG, Reply, Request, World, eventually, http::read_reply, until,
};

const CLOSED: &str = "oncekey_connections_closed_total";

/// A node that serves 16 requests at once.
async fn world() -> World {
    World::with(1, |config| config.http.concurrency_max = 16).await
}

/// Alice must be answered whatever others do.
async fn alice_fetches(world: &World) {
    let fetch = Request::fetch("/v1/users/nobody/bundles", "k", &json!({}));
    let fetch = fetch.bearer(&world.issuer.token("alice"));
    let reply = timeout(LONG, world.node.send(fetch)).await.unwrap();
    assert_eq!(reply.problem_code(), "unknown_user", "{reply:?}");
}

/// Opens a connection and sends the head of `request`, whose body never comes.
async fn head_alone(node: &Fixture, request: &Request) -> TcpStream {
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    stream.write_all(request.head().as_bytes()).await.unwrap();
    stream
}

/// Reads the reply on a connection that stays open.
async fn read_some(stream: &mut TcpStream) -> Option<Reply> {
    let mut bytes = [0; 4096];
    let read = timeout(LONG, stream.read(&mut bytes)).await.unwrap().ok()?;
    Reply::parse(&bytes[..read])
}

#[tokio::test]
async fn heads_without_a_body_and_without_credentials_take_no_permits() {
    let world = World::with(1, |config| {
        config.http.concurrency_max = 16;
        config.http.io_timeout = Duration::from_secs(1);
    })
    .await;
    let fetch = Request::fetch(path::BUNDLES, "k", &json!({}));
    let all = [
        Request::new("POST", path::REPORTS),
        fetch.clone(),
        fetch.bearer("a.b.c"),
        Request::new("POST", "/v1/users/bob/devices/1/keys"),
        Request::new("POST", "/v1/users/bob/devices/1/keys").signed(&Device::new("eve", 1)),
        Request::new("PUT", "/v1/users/bob/device-list"),
    ];
    let mut silent = Vec::new();
    for request in all.iter().cycle().take(48) {
        silent.push(head_alone(&world.node, &request.clone().body(vec![b' '; 60_000])).await);
    }
    alice_fetches(&world).await;
    for mut stream in silent {
        let reply = timeout(LONG, read_reply(&mut stream)).await.unwrap().unwrap();
        assert_eq!(reply.status, 401, "{reply:?}");
    }
}

#[tokio::test]
async fn slow_bodies_of_callers_who_are_known_take_no_permits_of_others() {
    let world = world().await;
    let mut silent = Vec::new();
    for number in 0..48 {
        let token = world.issuer.token(&format!("mallory-{number}"));
        let fetch = Request::fetch(path::BUNDLES, "k", &json!({})).bearer(&token);
        silent.push(head_alone(&world.node, &fetch).await);
    }
    until(async || world.node.metric("oncekey_http_requests_in_flight").await == 49.0).await;
    alice_fetches(&world).await;
}

#[tokio::test]
async fn one_caller_has_its_share_of_requests_at_once() {
    let World { node, issuer, .. } = world().await;
    let fetch = Request::fetch(path::BUNDLES, "k", &json!({"users": []}));
    let fetch = fetch.bearer(&issuer.token("mallory"));
    let mut first = head_alone(&node, &fetch).await;
    // A sixteenth of all places is one.
    let reply = eventually(async || {
        let reply = node.send(fetch.clone()).await;
        if reply.status == 429 { Ok(reply) } else { Err(format!("{reply:?}")) }
    })
    .await;
    assert_eq!(reply.header("retry-after"), Some("1"));
    first.write_all(&fetch.body).await.unwrap();
    let reply = timeout(LONG, read_reply(&mut first)).await.unwrap().unwrap();
    assert_eq!(reply.problem_code(), "limit_exceeded");
}

#[tokio::test]
async fn silent_connections_make_room_and_those_of_known_callers_stay() {
    let world = World::with(1, |config| config.http.connections_max = 8).await;
    let ask = Request::get("/v1/users/nobody").bearer(&world.issuer.token("alice"));
    let ask = ask.head().replace("Connection: close\r\n", "");
    let mut known = TcpStream::connect(world.node.public).await.unwrap();
    let mut exchange = async || {
        known.write_all(ask.as_bytes()).await.unwrap();
        assert_eq!(read_some(&mut known).await.unwrap().status, 404);
    };
    exchange().await;
    let mut silent = Vec::new();
    for _ in 0..40 {
        silent.push(TcpStream::connect(world.node.public).await.unwrap());
        exchange().await;
    }
    alice_fetches(&world).await;
    exchange().await;
    assert!(world.node.metric(&format!("{CLOSED}{{reason=\"idle\"}}")).await > 0.0);
}

#[tokio::test]
async fn an_address_at_its_limit_of_connections_can_still_connect() {
    let world = World::with(1, |config| {
        config.addresses.exempt.clear();
        config.addresses.connections_max = 4;
    })
    .await;
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(TcpStream::connect(world.node.public).await.unwrap());
        alice_fetches(&world).await;
    }
    assert!(world.node.metric(&format!("{CLOSED}{{reason=\"address\"}}")).await > 0.0);
}

#[tokio::test]
async fn idle_connections_of_a_known_caller_make_room_and_event_streams_stay() {
    let world = World::with(1, |config| config.http.connections_max = 8).await;
    let events = Request::get(path::events(&world.bob.user, world.bob.device)).signed(&world.bob);
    let mut events = head_alone(&world.node, &events).await;
    assert_eq!(read_some(&mut events).await.unwrap().status, 200);
    let ask = Request::get("/v1/users/nobody").bearer(&world.issuer.token("mallory"));
    let ask = ask.head().replace("Connection: close\r\n", "");
    let mut idle = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(world.node.public).await.unwrap();
        stream.write_all(ask.as_bytes()).await.unwrap();
        assert_eq!(read_some(&mut stream).await.unwrap().status, 404);
        idle.push(stream);
    }
    alice_fetches(&world).await;
    assert_eq!(world.node.metric("oncekey_event_streams").await, 1.0);
}

/// A proxy reuses connections long after a client would have to send a header.
#[tokio::test]
async fn an_idle_connection_is_kept_longer_than_a_header_may_take() {
    let node = Fixture::start_with(|config| {
        config.http.io_timeout = Duration::from_millis(500);
        config.http.idle_timeout = Duration::from_secs(600);
    })
    .await;
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    for _ in 0..2 {
        stream.write_all(b"GET /v1/users/bob HTTP/1.1\r\nHost: test\r\n\r\n").await.unwrap();
        assert_eq!(read_some(&mut stream).await.unwrap().status, 404);
        assert!(timeout(Duration::from_secs(1), stream.read_u8()).await.is_err(), "it was closed");
    }
    stream.write_all(b"GET /").await.unwrap();
    let closed = timeout(LONG, stream.read(&mut [0])).await.unwrap();
    assert!(matches!(closed, Ok(0) | Err(_)));
}

#[tokio::test]
async fn unfinished_publishes_hold_only_a_bounded_amount_of_memory() {
    // Sixteen connections allow 512 KiB of large bodies.
    let World { node, issuer, .. } =
        World::with(1, |config| config.http.connections_max = 16).await;
    let publish = Device::new("carol", 1).publish_body(&json!({})).body(vec![b' '; 300_000]);
    let publish = publish.bearer(&issuer.device_token("carol", 1));

    let mut unfinished = head_alone(&node, &publish.clone().header("Expect", "100-continue")).await;
    assert_eq!(read_some(&mut unfinished).await.unwrap().status, 100);
    assert_eq!(node.send(publish.clone()).await.problem_code(), "overloaded");

    unfinished.write_all(&publish.body).await.unwrap();
    assert_eq!(read_some(&mut unfinished).await.unwrap().status, 400);
    assert_eq!(node.send(publish).await.problem_code(), "malformed_json");
}

/// Sends the head of `request` and then its body. Returns the reply, and the connection if it stays
/// open.
async fn in_two_writes(to: SocketAddr, request: &Request) -> (Reply, Option<TcpStream>) {
    let mut stream = TcpStream::connect(to).await.unwrap();
    let head = request.head().replace("Connection: close\r\n", "");
    stream.write_all(head.as_bytes()).await.unwrap();
    if head.contains("Expect: ") {
        assert_eq!(read_some(&mut stream).await.unwrap().status, 100);
    }
    // The node reads what it refuses.
    stream.write_all(&request.body).await.unwrap();
    let reply = read_some(&mut stream).await.unwrap();
    let is_open = reply.header("connection") != Some("close");
    (reply, is_open.then_some(stream))
}

/// A proxy uses a connection for requests of many clients, and marks the node as down if it breaks.
#[tokio::test]
async fn a_refusal_does_not_break_the_connection_under_its_sender() {
    let World { node, issuer, .. } = World::new().await;
    let large = |request: Request| request.body(vec![b' '; 70_000]);
    let fetch = large(Request::fetch(path::BUNDLES, "k", &json!({})));
    let known = fetch.clone().bearer(&issuer.token("alice"));
    let admin = node.admin.to_string();
    let drain = large(Request::new("POST", path::CLUSTER_DRAIN)).header("Host", &admin);
    for (to, status, request) in [
        (node.public, 401, fetch.clone()),
        (node.public, 401, fetch.clone().header("Expect", "100-continue")),
        (node.public, 404, large(Request::new("POST", "/nowhere"))),
        (node.public, 404, large(Request::get("/v1/users/eve").bearer(&issuer.token("alice")))),
        (node.public, 405, Request { method: "PATCH", ..fetch.clone() }),
        (node.public, 413, known.clone()),
        (node.public, 415, known.header("Content-Type", "text/plain")),
        (node.admin, 403, drain.clone().header("Origin", "https://evil.example")),
        (node.admin, 404, Request { target: "/nowhere".to_owned(), ..drain.clone() }),
        (node.admin, 413, drain.clone()),
        (node.admin, 415, drain.header("Content-Type", "text/plain")),
    ] {
        let (reply, stream) = in_two_writes(to, &request).await;
        assert_eq!(reply.status, status, "{request:?}");
        let mut stream = stream.unwrap_or_else(|| panic!("{request:?} ends the connection"));
        let next = format!("GET /nowhere HTTP/1.1\r\nHost: {admin}\r\n\r\n");
        stream.write_all(next.as_bytes()).await.unwrap();
        assert_eq!(read_some(&mut stream).await.unwrap().status, 404, "after {request:?}");
    }
    // A body that is too long ends the connection, and the response says so.
    let (reply, stream) = in_two_writes(node.public, &fetch.body(vec![b' '; 1_000_000])).await;
    assert_eq!((reply.status, stream.is_none()), (401, true));
}

/// Sends `request` again and again, and reads nothing.
async fn flood(to: SocketAddr, request: Vec<u8>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stream = socket.connect(to).await.unwrap();
    while stream.write_all(&request).await.is_ok() {}
}

#[tokio::test]
async fn a_client_that_does_not_read_is_disconnected() {
    let node =
        Fixture::start_with(|config| config.http.io_timeout = Duration::from_millis(500)).await;
    // The longest replies fill the kernel's buffers soonest.
    let many = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(100);
    timeout(LONG, flood(node.admin, many)).await.expect("it stays connected");
    assert_eq!(node.metric(&format!("{CLOSED}{{reason=\"not_reading\"}}")).await, 1.0);
}

#[tokio::test]
async fn replies_that_are_not_read_take_no_memory_of_others() {
    let node = Fixture::start_with(|config| {
        // Large replies share 256 KiB.
        config.http.connections_max = 16;
        config.addresses.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    })
    .await;
    for number in 1..=32 {
        node.register(&mut Device::new("bob", number), 2).await;
    }
    let fetch = |client: &str| {
        let both_kinds = json!({"kinds": ["x25519", "ml-kem-1024"]});
        let fetch = Request::fetch("/v1/users/bob/bundles", "k", &both_kinds);
        fetch.header("Oncekey-Caller", client).header("X-Forwarded-For", client)
    };
    let is_served = async || {
        let reply = node.send(fetch("192.0.2.1")).await;
        assert!(reply.status == 200 && reply.body.len() > 16 * 1024, "{reply:?}");
    };
    is_served().await;
    let slow = fetch("192.0.2.66");
    let head = slow.head().replace("Connection: close\r\n", "");
    let mut flooding = JoinSet::new();
    for _ in 0..3 {
        flooding.spawn(flood(node.public, [head.as_bytes(), &slow.body].concat()));
    }
    // The kernel takes the first replies. Then they use up the memory.
    until(async || node.send(slow.clone()).await.status == 504).await;
    is_served().await;
    timeout(LONG, flooding.join_next()).await.expect("no slow reader is disconnected");
    assert!(node.metric(&format!("{CLOSED}{{reason=\"not_reading\"}}")).await > 0.0);
}
