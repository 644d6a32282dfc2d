//! Everything is paid by who causes it. The routes come from the node's own description, so a new
//! route is tested, too, or makes a test fail until it is added here.

use std::time::Instant;

use futures_util::future::join_all;
use oncekey_api::path;
use oncekey_server::{Config, config::UnitRate};
use oncekey_types::{AccessKey, ByteString, limits};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::{
    outage::three_nodes,
    support::{
        Device, Fixture, LONG, Reply, Request, World,
        credentials::{Issuer, params},
        device::now,
        until,
    },
    tlog::with_log,
};

/// An address that honest users share with an attacker.
const SHARED: &str = "192.0.2.1";

/// Budgets that regain next to nothing while a test runs.
fn budgets(config: &mut Config, caller: u32, address: u32) {
    config.addresses.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    config.http.caller_units = UnitRate { per_s: 1, burst: caller };
    config.addresses.units = UnitRate { per_s: 1, burst: address };
}

fn from(address: &str, request: &Request) -> Request {
    request.clone().header("X-Forwarded-For", address)
}

/// An operation of the public listener.
#[derive(Debug)]
struct Route {
    name: String,
    /// Whether a device may sign it.
    is_signed: bool,
    is_public: bool,
}

async fn routes(node: &Fixture) -> Vec<Route> {
    let described = node.ask_admin(Request::get(path::OPENAPI)).await.json();
    let items = described["paths"].as_object().unwrap().values();
    let operations = items.flat_map(|item| item.as_object().unwrap().values());
    let route = |operation: &Value| {
        let ways = operation["security"].as_array().unwrap();
        Route {
            name: operation["operationId"].as_str().unwrap().to_owned(),
            // The signature of a device list's request is optional.
            is_signed: operation["operationId"] == "put_device_list"
                || ways.iter().any(|way| way.get("signature").is_some()),
            is_public: ways.is_empty() || ways.contains(&json!({})),
        }
    };
    // The health check is the only one that is free.
    let is_paid = |operation: &&Value| {
        operation["tags"][0] == "clients" && operation["operationId"] != "healthz"
    };
    let routes: Vec<_> = operations.filter(is_paid).map(route).collect();
    assert!(routes.len() >= 13, "{routes:?}");
    routes
}

impl Route {
    /// A valid request about `device`, without credentials.
    fn request(&self, device: &mut Device) -> Request {
        match &*self.name {
            "user" => Request::get(device.user_path()),
            "diagnosis" => Request::get(format!("{}/diagnosis", device.user_path())),
            "users" => Request::json("POST", path::USERS, &json!({"users": [device.user]})),
            "erase" => Request::new("DELETE", "/v1/users/nobody"),
            "publish_keys" => device.register(1),
            "count_keys" => device.count(),
            "remove" => Device::new(device.user.as_str(), 9).unlink(),
            "put_device_list" => device.put_first_device_list(),
            "put_access_key" => device.put_access_key(&AccessKey::from_bytes([1; 16])),
            "fetch" => Request::fetch(device.bundles_path(), "one", &json!({})),
            "fetch_many" => {
                Request::fetch(path::BUNDLES, "many", &json!({"users": [{"user": device.user}]}))
            }
            "events" => Request::get(path::events(&device.user, device.device)),
            "report" => Request::json("POST", path::REPORTS, &json!({"replay": 1})),
            "tlog_checkpoint" => Request::get("/v1/tlog/0/checkpoint"),
            "tlog_tile" => Request::get("/v1/tlog/0/tile/entries/000"),
            name => panic!("add a request for the operation {name}"),
        }
    }
}

/// The status of the response, without waiting for the end of a stream.
async fn status(node: &Fixture, request: Request) -> u16 {
    open(node, &request).await.0
}

async fn open(node: &Fixture, request: &Request) -> (u16, TcpStream) {
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    stream.write_all(&[request.head().as_bytes(), &request.body].concat()).await.unwrap();
    let mut line = [0; "HTTP/1.1 200".len()];
    timeout(LONG, stream.read_exact(&mut line)).await.unwrap().unwrap();
    (str::from_utf8(&line[9..]).unwrap().parse().unwrap(), stream)
}

/// Sends 40 requests, more than any budget of these tests allows, and counts those that are rate
/// limited.
async fn flood(node: &Fixture, request: impl Fn(usize) -> Request) -> usize {
    let mut statuses = Vec::new();
    for wave in 0..5 {
        statuses.extend(join_all((0..8).map(|n| status(node, request(8 * wave + n)))).await);
    }
    statuses.iter().filter(|status| **status == 429).count()
}

async fn new_device(world: &World, user: &str) -> Device {
    let mut device = Device::new(user, 1);
    let register = device.register(1).signed(&device).bearer(&world.issuer.token(user));
    world.node.ok(register).await;
    device
}

/// The same request with a signature that the node has not seen.
fn signed_again(request: &Request, device: &Device) -> Request {
    let key_id = path::key_id(&device.user, device.device);
    request.clone().signed_with(device, |signing| signing.params = params(&key_id, now().0, 59))
}

/// The device, with and without a token, and its user with a token are served at `address`.
async fn expect_served(world: &World, device: &Device, address: &str, after: &str) {
    let token = world.issuer.token(device.user.as_str());
    // The node would take a signature that it has seen for a replay.
    let count = device.count_with_ids().signed(device);
    let with_token = signed_again(&device.count_with_ids(), device).bearer(&token);
    let user = Request::get(device.user_path()).bearer(&token);
    for request in [count, with_token, user] {
        let reply = world.node.send(from(address, &request)).await;
        assert_eq!(reply.status, 200, "after {after}: {request:?} got {reply:?}");
    }
}

async fn limited(node: &Fixture, limit: &str) -> f64 {
    node.metric(&format!("oncekey_http_rate_limited_total{{limit=\"{limit}\"}}")).await
}

#[tokio::test]
#[ignore = "slow"]
async fn unauthenticated_requests_spend_nothing_of_the_users_at_their_address_on_any_route() {
    let world = World::with(1, |config| {
        budgets(config, 30, 30);
        with_log(config);
    })
    .await;
    let forger = Issuer::with(1, "one");
    for (number, route) in routes(&world.node).await.iter().enumerate() {
        let user = format!("user-{number}");
        let address = format!("192.0.2.{number}");
        let device = new_device(&world, &user).await;
        let mut attacker = Device::new(&user, 1);
        attacker.authentication = Device::new(&user, 7).authentication;
        let bare = from(&address, &route.request(&mut attacker));
        let expired = world.issuer.token_with(&user, |_, claims| claims["exp"] = 1.into());
        let nowhere = Request { target: "/nowhere".to_owned(), ..bare.clone() };
        for request in [
            bare.clone().bearer(&forger.token(&user)),
            bare.clone().signed(&attacker),
            nowhere,
            bare.clone(),
        ] {
            assert!(flood(&world.node, |_| request.clone()).await > 0, "no limit: {request:?}");
        }
        if !route.is_signed && !route.is_public {
            let reply = world.node.send(bare.bearer(&expired)).await;
            assert_eq!(reply.problem_code(), "token_expired", "a client must know that");
        }
        expect_served(&world, &device, &address, &route.name).await;
        let mut newcomer = Device::new(&format!("new-{number}"), 1);
        let register = newcomer.register(1).signed(&newcomer);
        let token = world.issuer.token(newcomer.user.as_str());
        world.node.ok(from(&address, &register.bearer(&token))).await;
    }
    assert!(limited(&world.node, "unauthenticated").await > 0.0);
    assert_eq!(limited(&world.node, "address").await + limited(&world.node, "caller").await, 0.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn replays_spend_nothing_of_the_device_on_any_route_and_its_retry_works() {
    let world = World::with(1, |config| budgets(config, 60, 60)).await;
    let routes = routes(&world.node).await;
    for (number, route) in routes.iter().filter(|route| route.is_signed).enumerate() {
        let user = format!("user-{number}");
        let home = format!("192.0.2.{number}");
        let mut device = new_device(&world, &user).await;
        let request = route.request(&mut device).bearer(&world.issuer.token(&user));
        let captured = request.clone().signed(&device);
        let first = status(&world.node, from(&home, &captured)).await;
        assert!(![401, 429].contains(&first), "{route:?}: {first}");
        // A device may report once a minute.
        let again = if route.name == "report" { 429 } else { first };

        let elsewhere = |n| from(&format!("198.51.100.{n}"), &captured);
        assert!(flood(&world.node, elsewhere).await >= 20, "{route:?}");
        assert_eq!(status(&world.node, from(&home, &captured)).await, again, "{route:?}");

        assert!(flood(&world.node, |_| from(&home, &captured)).await >= 20, "{route:?}");
        let retry = from(&home, &signed_again(&request, &device));
        assert_eq!(status(&world.node, retry).await, again, "{route:?}");
        expect_served(&world, &device, &home, &route.name).await;
    }
    assert!(limited(&world.node, "replays").await > 0.0);
    assert_eq!(limited(&world.node, "address").await + limited(&world.node, "caller").await, 0.0);
    let failures = "oncekey_handshake_failures_total{reason=\"replay\"}";
    assert_eq!(world.node.metric(failures).await, 1.0);
}

#[tokio::test]
async fn a_captured_head_with_another_body_or_none_takes_nothing_from_the_device() {
    let mut world = World::with(1, |config| {
        budgets(config, 60, 1000);
        // A caller has one place.
        config.http.concurrency_max = 16;
        config.http.io_timeout = 2 * LONG;
    })
    .await;
    // The attacker is faster than the device.
    let captured = from(SHARED, &world.bob.add(1).signed(&world.bob));
    let reply = world.node.send(captured.clone().body(vec![b' '; 60_000])).await;
    assert_eq!(reply.problem_code(), "request_signature_invalid");
    let mut silent = TcpStream::connect(world.node.public).await.unwrap();
    silent.write_all(captured.head().as_bytes()).await.unwrap();
    until(async || world.node.metric("oncekey_http_requests_in_flight").await == 2.0).await;
    world.node.ok(from(SHARED, &world.bob.add(20).signed(&world.bob))).await;
}

#[tokio::test]
async fn a_replay_does_not_end_the_event_stream_of_a_device() {
    let World { node, bob, .. } = World::with(1, |config| budgets(config, 100, 100)).await;
    let request = from(SHARED, &Request::get(path::events(&bob.user, bob.device)));
    let captured = request.clone().signed(&bob);
    let (first, _stream) = open(&node, &captured).await;
    assert_eq!((first, status(&node, from("198.51.100.7", &captured)).await), (200, 429));
    let (second, _stream) = open(&node, &signed_again(&request, &bob)).await;
    assert_eq!((second, status(&node, captured).await), (200, 429));
}

#[tokio::test]
async fn a_caller_over_its_limit_spends_nothing_of_its_address() {
    let world = World::with(1, |config| budgets(config, 10, 30)).await;
    let user = Request::get(world.bob.user_path()).bearer(&world.issuer.token("mallory"));
    assert!(flood(&world.node, |_| from(SHARED, &user)).await > 0);
    expect_served(&world, &world.bob, SHARED, "a flood").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn replies_cost_their_bytes_on_every_route() {
    // Enough for the registrations.
    const BURST: u32 = 400;
    let world = World::with(1, |config| budgets(config, BURST, 1000)).await;
    for number in 2..=32 {
        let mut device = Device::new("bob", number);
        let register = device.register(2).signed(&device);
        world.node.ok(register.bearer(&world.issuer.token("bob"))).await;
    }
    let mut bob = Device::new("bob", 1);
    // No other user may make these requests about Bob.
    let private = ["erase", "diagnosis"];
    let is_read =
        |route: &&Route| !route.is_signed && !route.is_public && !private.contains(&&*route.name);
    for route in routes(&world.node).await.iter().filter(is_read) {
        let request = route.request(&mut bob).bearer(&world.issuer.token(&route.name));
        let began = Instant::now();
        let mut replies = Vec::<Reply>::new();
        while replies.last().is_none_or(|reply| reply.status == 200) {
            replies.push(world.node.send(request.clone()).await);
        }
        let [paid @ .., last, refused] = &replies[..] else { panic!("{replies:?}") };
        assert_eq!(refused.problem_code(), "too_many_requests");
        assert!(last.body.len() > 8192 && last.json().is_object(), "{route:?} has a short reply");
        let units: usize = paid.iter().map(|reply| 1 + reply.body.len() / 4096).sum();
        assert!(units as u64 <= u64::from(BURST) + began.elapsed().as_secs(), "{route:?}: {units}");
    }
}

fn largest_opaque_keys() -> serde_json::Value {
    let bytes = |length| ByteString(rand::random_iter().take(length).collect());
    let prekey = || {
        let key = bytes(limits::PUBLIC_KEY_MAX_BYTES);
        json!({"id": u32::MAX, "key": key, "signature": bytes(limits::OPAQUE_SIGNATURE_MAX_BYTES)})
    };
    let pool = |kind| json!({"kind": kind, "one_time_prekeys": [prekey()]});
    json!({
        "identity_key": {"kind": "opaque", "key": bytes(limits::IDENTITY_KEY_MAX_BYTES)},
        "signed_prekey": prekey(),
        "pools": [pool("x25519"), pool("ml-kem-1024")],
    })
}

#[tokio::test]
async fn the_largest_reply_is_as_long_as_the_threat_model_says_and_clients_can_read_it() {
    let node = Fixture::start().await;
    // A user can have devices of both kinds, so the replies about these two add up to a bound.
    let [of_mls, of_opaque] =
        ["\u{1}", "\u{2}"].map(|letter| letter.repeat(limits::USER_ID_MAX_BYTES));
    let mut device = Device::new(&of_mls, 0);
    for id in (0..=u32::MAX).rev().take(limits::DEVICES_PER_USER_MAX) {
        device = Device::new(&of_mls, id);
        let keys = device.largest_key_packages();
        node.ok(device.publish_body(&keys)).await;
        device = Device::new(&of_opaque, id);
        node.ok(device.publish_body(&largest_opaque_keys())).await;
    }
    let kinds = ["x25519", "ml-kem-1024", "mls-1", "mls-2", "mls-3", "mls-7"];
    let body = json!({"users": [{"user": of_mls}, {"user": of_opaque}], "kinds": kinds});
    let reply = node.ok(Request::fetch(path::BUNDLES, "k", &body)).await;
    assert_eq!(reply.body.matches("issued").count(), 4 * limits::DEVICES_PER_USER_MAX);
    let page = include_str!("../../../../../docs/reference/limits.md");
    let kib = reply.body.len().div_ceil(50 * 1024) * 50;
    assert!(page.contains(&format!("up to {kib} KiB of JSON")), "it has {kib} KiB");
    assert!(node.ok(Request::get(device.user_path())).await.body.len() < reply.body.len());
}

#[tokio::test]
async fn the_default_limits_allow_a_first_contact_with_a_large_group() {
    let world = World::with(1, |config| config.addresses.exempt.clear()).await;
    let token = world.issuer.token("alice");
    for number in 2..=5 {
        let mut device = Device::new("bob", number);
        world.node.ok(device.register(1).signed(&device).bearer(&world.issuer.token("bob"))).await;
    }
    // As many bytes as for 64 users with five devices each, and a lookup of each.
    for number in 0..limits::USERS_PER_FETCH_MAX {
        let fetch = Request::fetch(world.bob.bundles_path(), &number.to_string(), &json!({}));
        let user = Request::get(world.bob.user_path());
        for request in [fetch, user] {
            world.node.ok(request.bearer(&token)).await;
        }
    }
}

/// The last node of three, after the others have stopped. Bob has a device and a device list.
async fn without_quorum(change: impl Fn(&mut Config), before: impl AsyncFn(&Fixture)) -> World {
    let issuer = Issuer::new();
    let (mut nodes, _held) = three_nodes(|config| {
        config.auth = issuer.auth();
        change(config);
    })
    .await;
    let mut bob = Device::new("bob", 1);
    for request in [bob.register(1), bob.put_first_device_list()] {
        let request = request.signed(&bob).bearer(&issuer.token("bob"));
        until(async || nodes[0].send(request.clone()).await.status == 200).await;
    }
    before(&nodes[0]).await;
    while nodes.len() > 1 {
        nodes.pop().unwrap().ended().await.unwrap();
    }
    World { node: nodes.remove(0), issuer, bob }
}

/// Without a quorum, whatever needs a round of Raft fails.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_files_of_a_log_and_requests_over_a_budget_need_no_round_of_raft() {
    let file = async |node: &Fixture, name: &str| {
        node.send(Request::get(format!("/v1/tlog/0/{name}"))).await
    };
    let change = |config: &mut Config| {
        budgets(config, 1000, 4);
        with_log(config);
    };
    let World { node, .. } = without_quorum(change, async |node| {
        until(async || file(node, "tile/entries/000.p/1").await.status == 200).await;
        assert_eq!(file(node, "tile/entries/000.p/2").await.status, 404);
    })
    .await;
    assert_eq!(file(&node, "tile/entries/000.p/1").await.status, 200);
    assert_eq!(file(&node, "checkpoint").await.problem_code(), "not_found");
    assert_eq!(file(&node, "tile/entries/000.p/2").await.problem_code(), "no_quorum");

    let mut attacker = Device::new("bob", 1);
    attacker.authentication = Device::new("bob", 7).authentication;
    let forged = from(SHARED, &attacker.count_with_ids().signed(&attacker));
    let replies = join_all((0..20).map(|_| node.send(forged.clone()))).await;
    let refused = replies.iter().filter(|reply| reply.status == 429).count();
    assert!(refused >= 10, "{replies:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_keeps_its_permit_when_its_client_disconnects() {
    let change = |config: &mut Config| {
        // A caller has one place, and a fetch waits for a quorum.
        config.http.concurrency_max = 16;
        config.http.fetch_timeout = 2 * LONG;
    };
    let World { node, issuer, bob } = without_quorum(change, async |_| {}).await;
    let fetch = Request::fetch(bob.bundles_path(), "k", &json!({})).bearer(&issuer.token("eve"));
    let mut stream = TcpStream::connect(node.public).await.unwrap();
    stream.write_all(&[fetch.head().as_bytes(), &fetch.body].concat()).await.unwrap();
    let in_flight = async || node.metric("oncekey_http_requests_in_flight").await;
    until(async || in_flight().await == 2.0).await;
    drop(stream);
    until(async || in_flight().await == 1.0).await;
    assert_eq!(status(&node, fetch).await, 429);
}
