//! Event streams.

use std::time::Duration;

use oncekey_api::path;
use oncekey_server::config::Auth;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::support::{Device, Fixture, Request, World, device::now, eventually};

/// Shorter than the time between two keep-alives, after which a stream reads the device's state in
/// any case.
const LONG: Duration = Duration::from_secs(15);

/// An open stream and what it has sent.
struct Stream {
    socket: TcpStream,
    seen: String,
}

impl Stream {
    async fn open(node: &Fixture, device: &Device) -> Self {
        Self::open_from(node, device, "192.0.2.1").await
    }

    /// The same through a proxy, which says that the client is at `address`.
    async fn open_from(node: &Fixture, device: &Device, address: &str) -> Self {
        Self::open_with(node, device, &format!("X-Forwarded-For: {address}")).await
    }

    async fn open_with(node: &Fixture, device: &Device, header: &str) -> Self {
        let target = path::events(&device.user, device.device);
        let mut socket = TcpStream::connect(node.public).await.unwrap();
        let head = format!("GET {target} HTTP/1.1\r\nHost: test\r\n{header}\r\n\r\n");
        socket.write_all(head.as_bytes()).await.unwrap();
        Self { socket, seen: String::new() }
    }

    /// Waits for `text`.
    async fn until(&mut self, text: &str) {
        while !self.seen.contains(text) {
            let mut bytes = [0; 1024];
            let read = timeout(LONG, self.socket.read(&mut bytes)).await;
            let read = read.unwrap_or_else(|_| panic!("no {text:?} in {:?}", self.seen)).unwrap();
            assert!(read > 0, "it ended without {text:?}: {:?}", self.seen);
            self.seen.push_str(&String::from_utf8_lossy(&bytes[..read]));
        }
    }

    /// Waits for the last chunk.
    async fn end(mut self) {
        self.until("\r\n0\r\n\r\n").await;
    }
}

#[tokio::test]
async fn a_stream_sends_what_applies_and_then_what_changes() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob/ü %", 1);
    node.register(&mut bob, 21).await;
    node.ok(bob.put_first_device_list()).await;

    let mut stream = Stream::open(&node, &bob).await;
    stream.until("event: device_list_changed\ndata: {\"seq\":1}\n\n").await;
    assert!(stream.seen.starts_with("HTTP/1.1 200 OK\r\n"), "{}", stream.seen);
    assert!(stream.seen.contains("content-type: text/event-stream\r\n"), "{}", stream.seen);
    assert!(!stream.seen.contains("pool_low"), "{}", stream.seen);

    node.send(Request::fetch(bob.bundles_path(), "a", &json!({}))).await;
    stream
        .until("event: pool_low\ndata: {\"kind\":\"x25519\",\"count\":20,\"low_watermark\":20}\n\n")
        .await;
    assert_eq!(node.metric("oncekey_events_total{event=\"pool_low\"}").await, 1.0);
    assert_eq!(node.metric("oncekey_event_streams").await, 1.0);
}

#[tokio::test]
async fn a_stream_says_when_the_signed_prekey_is_due() {
    let node = Fixture::start_with(|config| config.signed_prekey_due = Duration::ZERO).await;
    let mut bob = Device::new("bob", 1);
    node.register(&mut bob, 50).await;
    let mut stream = Stream::open(&node, &bob).await;
    stream.until("event: signed_prekey_due\ndata: {\"signed_prekey\":1}\n\n").await;
    node.ok(bob.rotate().signed(&bob)).await;
    stream.until("event: signed_prekey_due\ndata: {\"signed_prekey\":2}\n\n").await;
}

#[tokio::test]
async fn a_device_has_one_stream_and_a_node_no_more_than_its_limit() {
    let node = Fixture::start_with(|config| config.http.connections_max = 4).await;
    let mut devices: Vec<_> = (1..4).map(|number| Device::new("bob", number)).collect();
    for device in &mut devices {
        node.register(device, 1).await;
    }
    let mut first = Stream::open(&node, &devices[0]).await;
    first.until("pool_low").await;
    let mut second = Stream::open(&node, &devices[0]).await;
    second.until("pool_low").await;
    first.end().await;
    let mut other = Stream::open(&node, &devices[1]).await;
    other.until("pool_low").await;

    let target = path::events(&devices[2].user, devices[2].device);
    assert_eq!(node.send(Request::get(target)).await.problem_code(), "too_many_requests");
    drop(other);
    eventually(async || {
        let mut third = Stream::open(&node, &devices[2]).await;
        third.until("\r\n\r\n").await;
        if third.seen.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(third.seen) }
    })
    .await;
}

#[tokio::test]
async fn an_address_with_many_streams_makes_room_for_others() {
    let node = Fixture::start_with(|config| {
        config.http.connections_max = 8;
        config.addresses.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    })
    .await;
    let mut streams = Vec::new();
    for number in 0..4 {
        let mut device = Device::new(&format!("mallory-{number}"), 1);
        node.register(&mut device, 1).await;
        let mut stream = Stream::open_from(&node, &device, "192.0.2.66").await;
        stream.until("pool_low").await;
        streams.push(stream);
    }
    let mut bob = Device::new("bob", 1);
    node.register(&mut bob, 1).await;
    Stream::open_from(&node, &bob, "192.0.2.66").await.until("HTTP/1.1 429").await;
    let mut stream = Stream::open(&node, &bob).await;
    stream.until("pool_low").await;
    let rest = timeout(LONG, streams[0].socket.read_to_end(&mut Vec::new())).await;
    rest.expect("the oldest stream of the other address ends").ok();
}

#[tokio::test]
async fn a_stream_ends_when_its_device_is_removed_or_the_node_stops() {
    let mut node = Fixture::start_with(|config| config.http.drain_timeout = 10 * LONG).await;
    let mut bob = Device::new("bob", 1);
    let mut other = Device::new("bob", 2);
    node.register(&mut bob, 1).await;
    node.register(&mut other, 1).await;
    let mut stream = Stream::open(&node, &bob).await;
    let mut kept = Stream::open(&node, &other).await;
    stream.until("pool_low").await;
    kept.until("pool_low").await;
    node.ok(bob.unlink()).await;
    stream.end().await;
    let gone = node.send(Request::get(path::events(&bob.user, bob.device))).await;
    assert_eq!(gone.problem_code(), "unknown_device");
    for query in [
        "",
        "?user=bob",
        "?user=bob&user=bob",
        "?user=bob&device=",
        "?user=bob&device=%ff",
        "?user=bob&device=..",
        "?user=bob&device=1&x=1",
        "?user=&device=1",
        "?user=%ff&device=1",
    ] {
        let reply = node.send(Request::get(format!("{}{query}", path::EVENTS))).await;
        assert_eq!(reply.problem_code(), "malformed_query", "{query}");
    }
    node.request_stop();
    kept.end().await;
    assert!(timeout(LONG, node.ended()).await.unwrap().is_ok());
}

#[tokio::test]
async fn a_stream_ends_when_its_user_is_erased() {
    let World { node, issuer, .. } = World::new().await;
    let mut phone = Device::new("carol", 1);
    let token = issuer.device_token("carol", 1);
    node.ok(phone.publish(1).bearer(&token)).await;
    let header = format!("Authorization: Bearer {token}");
    let mut stream = Stream::open_with(&node, &phone, &header).await;
    stream.until("pool_low").await;
    node.ok(Request::erase(phone.user_path()).bearer(&issuer.erase_token())).await;
    stream.end().await;
}

#[tokio::test]
async fn a_stream_ends_when_its_token_expires_or_its_device_is_replaced() {
    let World { node, issuer, .. } = World::with(0, |config| {
        let Auth::Tokens(tokens) = &mut config.auth else { unreachable!() };
        tokens.skew = Duration::ZERO;
    })
    .await;
    let mut phone = Device::new("carol", 1);
    let token = issuer.device_token("carol", 1);
    node.ok(phone.publish(1).bearer(&token)).await;
    // On a busy machine, a token may expire before it arrives.
    let (stream, expires) = eventually(async || {
        let expires = now().0 + 2;
        let token = issuer.token_with("carol", |_, claims| {
            claims["device"] = 1.into();
            claims["exp"] = expires.into();
        });
        let header = format!("Authorization: Bearer {token}");
        let mut stream = Stream::open_with(&node, &phone, &header).await;
        stream.until("\r\n\r\n").await;
        if stream.seen.starts_with("HTTP/1.1 200") {
            Ok((stream, expires))
        } else {
            Err(stream.seen)
        }
    })
    .await;
    stream.end().await;
    assert!(now().0 + 1 >= expires, "it ended early");

    let mut stream =
        Stream::open_with(&node, &phone, &format!("Authorization: Bearer {token}")).await;
    stream.until("pool_low").await;
    let reinstall = phone.publish(1).edit(|body| body["registration_id"] = 2.into());
    node.ok(reinstall.bearer(&token)).await;
    stream.end().await;
}
