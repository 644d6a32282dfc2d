//! Credentials that stand for more than one device: backend keys, and tokens that name no device.

use oncekey_api::{backend_key::Right, path};
use oncekey_server::config::{Auth, UnitRate, auth::DeviceAuth};
use oncekey_types::AccessKey;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::support::{
    Device, Fixture, Request, World, case,
    credentials::{BACKEND_KEY, Issuer, hash_of, listed},
    http::read_reply,
};

const ON_BEHALF_OF: &str = "Oncekey-On-Behalf-Of";

#[tokio::test]
async fn a_backend_makes_the_four_calls_with_or_without_an_issuer() {
    let issuer = Issuer::new();
    let Auth::Tokens(mut tokens) = issuer.auth() else { unreachable!() };
    tokens.devices = DeviceAuth::Signature;
    for (auth, refusal_of_token) in
        [(Auth::BackendsOnly, "token_invalid"), (Auth::Tokens(tokens), "scope_missing")]
    {
        let node = Fixture::start_with(|config| config.auth = auth).await;
        let mut carol = Device::new("carol", 1);
        let publish = carol.publish(3);
        let cases = vec![
            case("no key", publish.clone(), "token_missing"),
            case("another key", publish.clone().bearer("oncekey_backend_other"), "token_invalid"),
            case(
                "the hash",
                publish.clone().bearer(&hex::encode(hash_of(BACKEND_KEY))),
                "token_invalid",
            ),
            case(
                "a token",
                publish.clone().bearer(&issuer.device_token("carol", 1)),
                refusal_of_token,
            ),
        ];
        let count = async || node.send(carol.count().bearer(BACKEND_KEY)).await.status;
        node.refuse_all(cases, count).await;

        let fetch = Request::fetch(carol.bundles_path(), "k", &json!({}));
        for request in [publish, carol.count(), fetch, carol.unlink()] {
            node.ok(request.bearer(BACKEND_KEY)).await;
        }
        assert_eq!(count().await, 404);
        node.ok(Request::erase(carol.user_path()).bearer(BACKEND_KEY)).await;
    }
}

#[tokio::test]
async fn a_retry_with_the_next_backend_key_gets_the_same_prekey() {
    let next = "oncekey_backend_next";
    let world =
        World::with(3, |config| config.backend_keys.push(listed(next, &Right::DEFAULT))).await;
    let fetch = Request::fetch(world.bob.bundles_path(), "k", &json!({}));
    let first = world.node.ok(fetch.clone().bearer(BACKEND_KEY)).await.json();
    let retry = world.node.ok(fetch.bearer(next)).await.json();
    assert_eq!(retry["bundles"], first["bundles"]);
}

#[tokio::test]
async fn two_devices_of_a_sender_never_share_a_prekey_through_an_idempotency_key() {
    let world = World::with(9, |_| {}).await;
    let fetch = || {
        Request::json("POST", world.bob.bundles_path(), &json!({})).header("Idempotency-Key", "1")
    };
    let for_alice = || fetch().bearer(BACKEND_KEY).header(ON_BEHALF_OF, "alice");
    let for_device = |id| for_alice().header("Oncekey-On-Behalf-Of-Device", id);
    let by_device = |id| fetch().bearer(&world.issuer.device_token("alice", id));

    let mut ids = Vec::new();
    for request in [for_device("1"), for_device("2"), by_device(3), by_device(1), for_alice()] {
        let reply = world.node.ok(request).await.json();
        ids.push(reply["bundles"][0]["one_time_prekeys"][0]["prekey"]["id"].clone());
    }
    assert_eq!(ids, [1, 2, 3, 1, 4]);

    let unnamed = case("no sender", fetch().bearer(BACKEND_KEY), "idempotency_key_too_short");
    world.refuse_all(vec![unnamed]).await;
}

#[tokio::test]
async fn a_backends_fetch_counts_for_its_user_and_needs_a_backend_key() {
    let world = World::with(20, |config| config.node.policy.per_caller.capacity = 2).await;
    let zoe = world.issuer.token("auth0|zoë");
    let fetch = |key| Request::fetch(world.bob.bundles_path(), key, &json!({}));
    let for_user = |user, key| fetch(key).bearer(BACKEND_KEY).header(ON_BEHALF_OF, user);
    let prekey = async |request| {
        world.node.ok(request).await.json()["bundles"][0]["one_time_prekeys"][0]["prekey"]["id"]
            .as_u64()
    };
    assert_eq!(prekey(for_user("auth0%7Czo%C3%AB", "a")).await, Some(1));
    assert_eq!(prekey(fetch("a").bearer(&zoe)).await, Some(1), "her own retry");
    assert_eq!(prekey(for_user("carol", "a")).await, Some(2), "the key of another user");
    assert_eq!(prekey(fetch("b").bearer(&zoe)).await, Some(3));
    assert_eq!(prekey(for_user("auth0|zo%C3%AB", "c")).await, None, "her limit");
    assert_eq!(prekey(for_user("carol", "c")).await, Some(4));
    for (key, id) in [("a", 5), ("b", 6), ("c", 7)] {
        assert_eq!(prekey(fetch(key).bearer(BACKEND_KEY)).await, Some(id), "no limit per caller");
    }

    let many = Request::fetch(path::BUNDLES, "d", &json!({"users": [{"user": "bob"}]}));
    let mut cases = Vec::new();
    for request in [fetch("d"), many, Request::get(world.bob.user_path())] {
        for token in [&zoe, &world.issuer.erase_token()] {
            let request = request.clone().bearer(token).header(ON_BEHALF_OF, "dave");
            cases.push(case("with a token", request, "scope_missing"));
        }
    }
    for user in ["", "%ff", "zoe%CC%88", &"x".repeat(256)] {
        let request = fetch("d").bearer(BACKEND_KEY).header(ON_BEHALF_OF, user);
        cases.push(case(user, request, "malformed_header"));
    }
    world.refuse_all(cases).await;
}

#[tokio::test]
async fn a_backend_has_no_limits_per_address_and_no_share_of_the_concurrent_requests() {
    let node = Fixture::start_with(|config| {
        config.auth = Auth::BackendsOnly;
        config.addresses.exempt.clear();
        config.addresses.connections_max = 1;
        config.addresses.units = UnitRate { per_s: 1, burst: 1 };
    })
    .await;
    let read = Request::json("POST", path::USERS, &json!({"users": ["bob"]}));
    let read = read.bearer(BACKEND_KEY).header("Expect", "100-continue");

    // The node asks for the body once it has admitted a request. A user could have 64 of them.
    let mut admitted = Vec::new();
    for _ in 0..70 {
        let mut stream = TcpStream::connect(node.public).await.unwrap();
        stream.write_all(read.head().as_bytes()).await.unwrap();
        let mut interim = [0; 25];
        stream.read_exact(&mut interim).await.unwrap();
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        admitted.push(stream);
    }

    for mut stream in admitted {
        stream.write_all(&read.body).await.unwrap();
        assert_eq!(read_reply(&mut stream).await.unwrap().status, 200);
    }
}

#[tokio::test]
async fn a_backend_changes_nothing_of_a_user_whose_devices_sign() {
    let mut world = World::new().await;
    let replacing = world.bob.publish(1).edit(|body| body["replace_identity_key"] = true.into());
    let requests = [
        ("a new identity", replacing),
        ("a refill", world.bob.publish_body(&json!({}))),
        ("its own refill", world.bob.add(1)),
        ("its own rotation", world.bob.rotate()),
        ("its own registration", world.bob.register(1)),
        ("a new device", Device::new("bob", 2).publish(1)),
        ("a removal", world.bob.unlink()),
        ("an erasure", Request::erase(world.bob.user_path())),
    ];
    let cases = requests.map(|(name, request)| {
        case(name, request.bearer(BACKEND_KEY), "request_signature_missing")
    });
    world.refuse_all(cases.into()).await;

    let access_key = world.bob.put_access_key(&AccessKey::from_bytes([1; 16])).bearer(BACKEND_KEY);
    world.refuse_all(vec![case("an access key", access_key, "scope_missing")]).await;
}

#[tokio::test]
async fn a_backend_publishes_keys_in_oncekeys_format_for_a_user_whose_devices_do_not_sign() {
    let World { node, .. } = World::new().await;
    let send = async |request: Request| node.ok(request.bearer(BACKEND_KEY)).await.json();
    let mut carol = Device::new("carol", 1);
    let keys = carol.native_keys(2);
    send(carol.publish_body(&keys)).await;
    send(carol.add_kem_prekey().edit(|body| body["identity_key"] = json!(null))).await;

    let pools = send(carol.count_with_ids()).await["pools"].take();
    assert_eq!([&pools[0]["ids"], &pools[1]["ids"]], [&json!([[1, 2]]), &json!([[3, 3]])]);

    let fetched = send(Request::fetch(carol.bundles_path(), "k", &json!({}))).await;
    let bundle = &fetched["bundles"][0];
    assert_eq!(bundle["signed_prekey"], keys["signed_prekey"]);
    assert_eq!(bundle["one_time_prekeys"][0]["prekey"], keys["pools"][0]["one_time_prekeys"][0]);
}

#[tokio::test]
async fn with_user_tokens_a_token_is_enough_for_every_device_of_its_user_that_does_not_sign() {
    let world = World::with(1, |config| {
        let Auth::Tokens(tokens) = &mut config.auth else { unreachable!() };
        tokens.devices = DeviceAuth::UserToken;
    })
    .await;
    let [bob, carol] = ["bob", "carol"].map(|user| world.issuer.token(user));
    let [mut phone, mut laptop] = [1, 2].map(|device| Device::new("carol", device));
    for request in [phone.publish(1), laptop.publish(1), phone.count(), phone.unlink()] {
        let by_bob = case("by another user", request.clone().bearer(&bob), "user_mismatch");
        world.refuse_all(vec![by_bob]).await;
        world.node.ok(request.bearer(&carol)).await;
    }

    let cases = vec![
        case("a device that signs", world.bob.unlink().bearer(&bob), "request_signature_missing"),
        case(
            "its keys",
            world.bob.publish_body(&json!({})).bearer(&bob),
            "request_signature_missing",
        ),
        case(
            "its access key",
            world.bob.put_access_key(&AccessKey::from_bytes([1; 16])).bearer(&bob),
            "request_signature_missing",
        ),
        case(
            "beside it",
            Device::new("bob", 2).publish(1).bearer(&bob),
            "request_signature_missing",
        ),
    ];
    world.refuse_all(cases).await;
}
