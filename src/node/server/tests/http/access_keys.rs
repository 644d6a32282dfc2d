//! Requests with an access key in place of a token, and the write that sets the key.

use std::time::Duration;

use oncekey_server::config::UnitRate;
use oncekey_types::AccessKey;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::Instant,
};

use crate::{
    outage::three_nodes,
    support::{Device, Fixture, Request, World, case, http, libsignal::now_ms, until},
};

const HEADER: &str = "Oncekey-Access-Key";

fn key(number: u8) -> AccessKey {
    AccessKey::from_bytes([number; 16])
}

fn put(device: &Device, number: u8) -> Request {
    device.put_access_key(&key(number))
}

fn read(user: &str, number: u8) -> Request {
    Request::get(format!("/v1/users/{user}?allow=stale")).header(HEADER, &key(number).to_text())
}

fn fetch(user: &str, number: u8, name: &str) -> Request {
    let idempotency_key = format!("{name:-<22}");
    Request::fetch(format!("/v1/users/{user}/bundles?allow=stale"), &idempotency_key, &json!({}))
        .header(HEADER, &key(number).to_text())
}

#[tokio::test]
async fn only_a_listed_device_sets_the_key_and_only_with_a_later_time() {
    let world = World::new().await;
    let bob = &world.bob;
    let mut thief = Device::new("bob", 2);
    let token = world.issuer.token("bob");
    world.node.ok(bob.put_first_device_list().signed(bob).bearer(&token)).await;
    world.node.ok(thief.register(1).signed(&thief).bearer(&token)).await;
    let time = now_ms();
    let at =
        |time: u64, number| put(bob, number).edit(|body| body["time"] = time.into()).signed(bob);
    for _ in 0..2 {
        world.node.ok(at(time, 1)).await;
    }
    let [user, counts] = world.look().await;
    let hash = json!(key(1).hash_for(&bob.user));
    assert_eq!(counts["access_key"], json!({"time": time, "hash": hash}));
    assert!(!user.to_string().contains(hash.as_str().unwrap()), "{user}");

    let short = put(bob, 2).edit(|body| body["hash"] = key(2).to_text().into());
    let device_token = world.issuer.device_token("bob", 1);
    let cases = vec![
        case("a token", put(bob, 2).bearer(&device_token), "request_signature_missing"),
        case("a holder", put(bob, 2).header(HEADER, &key(1).to_text()), "malformed_header"),
        case("another device", put(bob, 2).signed(&thief), "request_signature_invalid"),
        case("an unlisted device", put(&thief, 2).signed(&thief), "device_not_listed"),
        case("the same time", at(time, 2), "stale_write"),
        case("the end of time", at(u64::MAX, 2), "clock_skew"),
        case("the key for its hash", short.signed(bob), "invalid_body"),
    ];
    world.refuse_all(cases).await;
    assert_eq!(world.node.send(at(time - 1, 2)).await.json()["time"], time + 1);
}

#[tokio::test]
async fn an_anonymous_fetch_with_a_short_idempotency_key_is_refused() {
    let world = World::with(9, |_| {}).await;
    world.node.ok(put(&world.bob, 1).signed(&world.bob)).await;
    let with_length = |length| fetch("bob", 1, "").header("Idempotency-Key", &"1".repeat(length));
    let cases =
        [1, 21].map(|length| case("a short key", with_length(length), "idempotency_key_too_short"));
    world.refuse_all(cases.into()).await;
    world.node.ok(with_length(22)).await;
}

#[tokio::test]
async fn a_device_with_a_token_sets_a_key_that_ends_with_the_last_device() {
    let world = World::new().await;
    let mut carol = Device::new("carol", 1);
    let token = world.issuer.device_token("carol", 1);
    world.node.ok(carol.publish(1).bearer(&token)).await;
    world.node.ok(put(&carol, 1).bearer(&token)).await;
    let counts = world.node.ok(carol.count().bearer(&token)).await.json();
    assert_eq!(counts["access_key"]["hash"], json!(key(1).hash_for(&carol.user)));
    world.node.ok(read("carol", 1)).await;

    world.node.ok(carol.unlink().bearer(&world.issuer.erase_token())).await;
    world
        .node
        .ok(carol.publish(1).edit(|body| body["replace_identity_key"] = true.into()).bearer(&token))
        .await;
    assert_eq!(world.node.send(read("carol", 1)).await.problem_code(), "access_key_invalid");
}

#[tokio::test]
async fn a_key_opens_only_the_read_and_the_fetch_of_its_user_and_never_comes_with_other_credentials()
 {
    let world = World::with(9, |config| config.allowed_origins = vec!["*".to_owned()]).await;
    world.node.ok(put(&world.bob, 1).signed(&world.bob)).await;
    assert_eq!(world.node.ok(read("bob", 1)).await.json(), world.look().await[0]);
    let fetched = world.node.ok(fetch("bob", 1, "a").header("Origin", "https://app.example")).await;
    assert_eq!(fetched.json()["bundles"][0]["one_time_prekeys"][0]["status"], "issued");
    assert!(fetched.header("access-control-allow-origin").is_some());

    let text = key(1).to_text();
    let token = world.issuer.token("alice");
    let many = Request::fetch("/v1/bundles", "b", &json!({"users": [{"user": "bob"}]}));
    let malformed = [
        many.header(HEADER, &text),
        Request::json("POST", "/v1/users", &json!({"users": ["bob"]})).header(HEADER, &text),
        world.bob.count_with_ids().header(HEADER, &text),
        Request::new("DELETE", world.bob.user_path()).header(HEADER, &text),
        fetch("bob", 1, "b").bearer(&token),
        fetch("bob", 1, "b").signed(&world.bob),
        fetch("bob", 1, "b").header("Oncekey-Caller", "alice"),
    ];
    world
        .refuse_all(malformed.map(|value| case("malformed", value, "malformed_header")).into())
        .await;
    let cut = [&text[..20], ""].map(|text| fetch("bob", 1, "b").header(HEADER, text));
    world.refuse_all(cut.map(|value| case("cut off", value, "access_key_invalid")).into()).await;
}

#[tokio::test]
async fn every_invalid_key_gets_the_same_delayed_answer_and_writes_nothing_even_at_an_open_node() {
    let node = Fixture::start().await;
    let [mut bob, mut carol, mut dave] = ["bob", "carol", "dave"].map(|user| Device::new(user, 1));
    for device in [&mut bob, &mut carol, &mut dave] {
        node.register(device, 3).await;
    }
    for request in [put(&bob, 1), put(&bob, 2), put(&carol, 3)] {
        node.ok(request).await;
    }
    let index = async || node.ok(read("bob", 2)).await.headers["oncekey-index"].clone();
    let before = index().await;
    let expected = node.send(read("nobody", 2)).await;
    assert_eq!(expected.problem_code(), "access_key_invalid");
    for (user, number) in [("bob", 9), ("bob", 1), ("bob", 3), ("dave", 2), ("nobody", 2)] {
        for request in [read(user, number), fetch(user, number, "a")] {
            let began = Instant::now();
            assert_eq!(node.send(request).await, expected, "{user} with the key {number}");
            assert!(began.elapsed() >= Duration::from_millis(25));
        }
    }
    assert_eq!(index().await, before);
    let counted = |label| format!("oncekey_anonymous_requests_total{{access_key=\"{label}\"}}");
    assert_eq!(node.metric(&counted("valid")).await, 2.0);
    assert_eq!(node.metric(&counted("invalid")).await, 11.0);
}

#[tokio::test]
async fn guessers_holders_and_identified_callers_at_one_address_do_not_spend_each_others_budgets() {
    let world = World::with(3, |config| {
        config.addresses.exempt = vec![];
        config.addresses.units = UnitRate { per_s: 1, burst: 40 };
    })
    .await;
    let node = &world.node;
    node.ok(put(&world.bob, 1).signed(&world.bob)).await;
    let refused = |limit| format!("oncekey_http_rate_limited_total{{limit=\"{limit}\"}}");
    until(async || node.send(read("bob", 9)).await.status == 429).await;
    assert_eq!(node.metric(&refused("unauthenticated")).await, 1.0);
    node.ok(read("bob", 1)).await;
    until(async || node.send(read("bob", 1)).await.status == 429).await;
    assert_eq!(node.metric(&refused("address_anonymous")).await, 1.0);
    node.ok(Request::get("/v1/users/bob").bearer(&world.issuer.token("alice"))).await;
}

#[tokio::test]
async fn the_holders_of_a_key_share_a_budget_and_the_next_key_has_a_full_one() {
    let world =
        World::with(3, |config| config.http.caller_units = UnitRate { per_s: 1, burst: 30 }).await;
    world.node.ok(put(&world.bob, 1).signed(&world.bob)).await;
    until(async || world.node.send(read("bob", 1)).await.status == 429).await;
    world.node.ok(put(&world.bob, 2).signed(&world.bob)).await;
    world.node.ok(read("bob", 2)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn without_a_quorum_a_replica_serves_the_key_that_it_has_and_judges_no_other() {
    let (mut nodes, _held) = three_nodes(|_| {}).await;
    let mut bob = Device::new("bob", 1);
    for request in [bob.register(3).signed(&bob), put(&bob, 1)] {
        until(async || nodes[0].send(request.clone()).await.status < 300).await;
    }
    while nodes.len() > 1 {
        nodes.pop().unwrap().ended().await.unwrap();
    }
    for request in [read("bob", 1), fetch("bob", 1, "a")] {
        until(async || nodes[0].send(request.clone()).await.json()["as_of"].is_u64()).await;
    }
    for request in [read("bob", 2), fetch("bob", 2, "a"), read("nobody", 1)] {
        assert_eq!(nodes[0].send(request).await.problem_code(), "no_quorum");
    }
}

#[tokio::test]
async fn without_a_quorum_a_key_that_was_rotated_after_admission_gets_no_bundle() {
    const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
    let (mut nodes, _held) = three_nodes(|_| {}).await;
    let mut bob = Device::new("bob", 1);
    for request in [bob.register(3).signed(&bob), put(&bob, 1), read("bob", 1)] {
        until(async || nodes[0].send(request.clone()).await.status < 300).await;
    }
    // The node asks for the body once it has admitted the request.
    let fetch = fetch("bob", 1, "a").header("Expect", "100-continue");
    let mut stream = TcpStream::connect(nodes[0].public).await.unwrap();
    stream.write_all(fetch.head().as_bytes()).await.unwrap();
    let mut interim = [0; CONTINUE.len()];
    stream.read_exact(&mut interim).await.unwrap();
    assert_eq!(interim, CONTINUE);

    for request in [put(&bob, 2), read("bob", 2)] {
        until(async || nodes[0].send(request.clone()).await.status < 300).await;
    }
    while nodes.len() > 1 {
        nodes.pop().unwrap().ended().await.unwrap();
    }
    stream.write_all(&fetch.body).await.unwrap();
    let reply = http::read_reply(&mut stream).await.unwrap();
    assert_eq!(reply.status, 503, "{reply:?}");
    assert_eq!(reply.problem_code(), "no_quorum");
}
