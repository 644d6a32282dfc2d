//! Publishing, counting, fetching and removing the keys of libsignal and MLS.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use oncekey_raft::environment::Disks;
use oncekey_types::{ByteString, limits};
use serde_json::{Value, json};

use crate::support::{
    Device, Fixture, Request, World, case, credentials::BACKEND_KEY, libsignal::now_ms, until,
};

/// The code and the pointer with which a request is refused.
async fn refusal(node: &Fixture, request: Request) -> String {
    let reply = node.send(request).await;
    let pointer = reply.json()["pointer"].take();
    format!("{} {}", reply.problem_code(), pointer.as_str().unwrap_or("-"))
}

async fn added_and_skipped(node: &Fixture, request: Request) -> [Value; 2] {
    let mut reply = node.ok(request).await.json();
    ["added", "skipped"].map(|field| reply[field].take())
}

async fn count(node: &Fixture, device: &Device) -> Value {
    let mut counts = node.ok(device.count()).await.json();
    counts.as_object_mut().unwrap().remove("signed_prekey_age_ms");
    counts
}

async fn fetch(node: &Fixture, device: &Device, kinds: &[&str]) -> Value {
    let body = json!({"kinds": kinds, "require_opk": true});
    let key = rand::random::<u64>().to_string();
    node.ok(Request::fetch(device.bundles_path(), &key, &body)).await.json()["bundles"].take()
}

fn bytes(text: &Value) -> Vec<u8> {
    ByteString::from_text(text.as_str().unwrap()).unwrap().0
}

/// The same device with another identity key.
fn reinstalled(device: &Device) -> Device {
    let mut other = Device::new(device.user.as_str(), 1000);
    other.device = device.device;
    other
}

#[tokio::test]
async fn one_request_takes_all_that_an_app_of_signal_sends() {
    let World { node, issuer, .. } = World::new().await;
    let token = issuer.device_token("carol", 1);
    let mut carol = Device::new("carol", 1);
    let keys = carol.signal_keys(100, 100);
    let published = node.ok(carol.publish_body(&keys).bearer(&token)).await.json();
    let pools = json!([
        {"kind": "x25519", "count": 100, "low_watermark": 50},
        {"kind": "ml-kem-1024", "count": 100, "low_watermark": 50, "last_resort_id": 201},
    ]);
    assert_eq!(published, json!({"added": 200, "skipped": 0, "superseded": [], "pools": pools}));

    let counts = node.ok(carol.count().bearer(&token)).await.json();
    assert_eq!(counts["pools"], pools);
    assert_eq!(counts["identity_key"], keys["identity_key"]);
    assert_eq!([&counts["registration_id"], &counts["signed_prekey_id"]], [4711, 202]);
}

#[tokio::test]
async fn one_fetch_serves_x3dh_beside_pqxdh_with_any_ids() {
    let node = Fixture::start().await;
    let mut old = Device::new("bob", u32::MAX);
    let mut x3dh = old.signal_keys(2, 0);
    for id in ["/registration_id", "/signed_prekey/id", "/pools/0/one_time_prekeys/0/id"] {
        *x3dh.pointer_mut(id).unwrap() = u32::MAX.into();
    }
    let mut new = Device::new("bob", 0);
    new.next_prekey = 0;
    let pqxdh = new.signal_keys(1, 1);
    node.ok(old.publish_body(&x3dh)).await;
    node.ok(new.publish_body(&pqxdh)).await;

    let bundles = fetch(&node, &old, &["x25519", "ml-kem-1024"]).await;
    assert_eq!(
        bundles[0]["one_time_prekeys"][1]["prekey"],
        pqxdh["pools"][1]["one_time_prekeys"][0]
    );
    for id in ["/device", "/registration_id", "/signed_prekey/id", "/one_time_prekeys/0/prekey/id"]
    {
        assert_eq!(bundles[1].pointer(id).unwrap(), u32::MAX);
    }
    assert_eq!(bundles[1]["signed_prekey"], x3dh["signed_prekey"]);

    let diagnosis = node.ok(Request::get("/v1/users/bob/diagnosis")).await.body;
    assert!(!diagnosis.contains("no_kem_prekey") && !diagnosis.contains("prekey_expired"));
}

/// See `vectors/README.md`.
#[tokio::test]
async fn keys_that_the_old_libraries_have_made_are_accepted() {
    let node = Fixture::start().await;
    let vectors: Value = serde_json::from_str(include_str!("vectors/libsignal.json")).unwrap();
    for (library, keys) in vectors.as_object().unwrap() {
        let request = Device::new(library, 1).publish_body(keys);
        assert_eq!(added_and_skipped(&node, request).await, [1, 0]);
    }
}

#[tokio::test]
async fn an_overlapping_refill_adds_only_the_new_keys() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let keys = bob.signal_keys(3, 0);
    let refill = bob.publish_body(&json!({"pools": keys["pools"]}));
    assert_eq!(refusal(&node, refill.clone()).await, "unknown_device -");

    let first = bob.publish_body(&keys).edit(|body| {
        body["pools"][0]["one_time_prekeys"][2] = body["pools"][0]["one_time_prekeys"][1].clone();
    });
    assert_eq!(added_and_skipped(&node, first).await, [2, 1]);
    fetch(&node, &bob, &["x25519"]).await;
    assert_eq!(added_and_skipped(&node, refill).await, [1, 2]);
    assert_eq!(count(&node, &bob).await["pools"][0]["count"], 2);
}

#[tokio::test]
async fn a_key_that_was_handed_out_is_skipped_after_thousands_of_later_keys() {
    let World { node, .. } = World::new().await;
    let send = async |request: Request| node.ok(request.bearer(BACKEND_KEY)).await.json();
    let mut carol = Device::new("carol", 1);
    let first = carol.signal_keys(1, 0);
    send(carol.publish_body(&first)).await;
    let fetched = send(Request::fetch(carol.bundles_path(), "k", &json!({}))).await;
    assert_eq!(fetched["bundles"][0]["one_time_prekeys"][0]["status"], "issued");

    // The later keys all stay in pools, so the cluster must remember each of them.
    for device in 2..=6 {
        assert_eq!(send(Device::new("carol", device).publish(820)).await["added"], 820);
    }

    let again = send(carol.publish_body(&first)).await;
    assert_eq!([&again["added"], &again["skipped"], &again["pools"][0]["count"]], [0, 1, 0]);
    send(carol.unlink()).await;
    let elsewhere = send(Device::new("carol", 7).publish_body(&first)).await;
    assert_eq!([&elsewhere["added"], &elsewhere["skipped"]], [0, 1]);

    // The promise is per user.
    assert_eq!(send(Device::new("dave", 1).publish_body(&first)).await["added"], 1);
}

#[tokio::test]
async fn a_request_may_be_encoded_as_go_does_it() {
    let node = Fixture::start().await;
    let request = Device::new("bob", 1).publish(1).edit(|body| {
        let signature = &mut body["signed_prekey"]["signature"];
        *signature = STANDARD.encode(bytes(signature)).into();
        body["replace_identity_key"] = Value::Null;
        body["pools"][0]["last_resort"] = Value::Null;
        body["pools"][0]["one_time_prekeys"][0]["signature"] = Value::Null;
    });
    assert_eq!(added_and_skipped(&node, request).await, [1, 0]);
}

fn at(time: u64, publish: Request) -> Request {
    publish.edit(|body| body["time"] = time.into())
}

#[tokio::test]
async fn writes_from_a_retry_queue_undo_neither_a_reinstall_nor_a_removal_nor_an_erasure() {
    let node = Fixture::start().await;
    let queued_at = now_ms() - 3_600_000;
    let replacing =
        |publish: Request| publish.edit(|body| body["replace_identity_key"] = true.into());
    let mut bob = Device::new("bob", 1);
    let refill = at(queued_at, replacing(bob.publish(1)));
    let removal = bob.unlink_at(queued_at);
    node.ok(at(queued_at - 1, bob.publish(1))).await;

    let reinstall = reinstalled(&bob).publish(5);
    assert_eq!(refusal(&node, reinstall.clone()).await, "identity_key_changed /identity_key");
    node.ok(replacing(reinstall)).await;
    let cases = vec![
        case("a refill", refill.clone(), "stale_write"),
        case("a removal", removal, "stale_write"),
    ];
    node.refuse_all(cases, async || count(&node, &bob).await).await;

    for end in [bob.unlink(), Request::erase(bob.user_path())] {
        node.ok(end).await;
        assert_eq!(refusal(&node, refill.clone()).await, "stale_write -");
        assert_eq!(refusal(&node, bob.count()).await, "unknown_device -");
    }
}

#[tokio::test]
async fn a_late_publish_is_refused_whole_and_succeeds_with_the_time_in_the_error() {
    let node = Fixture::start().await;
    let now = now_ms();
    let mut bob = Device::new("bob", 1);
    let early = bob.signal_keys(1, 1);
    let keys = bob.signal_keys(1, 1);
    node.ok(at(now, bob.publish_body(&keys))).await;

    let late = |time| at(time, bob.publish_body(&early));
    let cases = [now - 5000, now].map(|time| case("a rotation", late(time), "stale_write"));
    node.refuse_all(cases.into(), async || count(&node, &bob).await).await;

    let time = node.send(late(now - 5000)).await.json()["time"].as_u64().unwrap();
    assert_eq!(node.ok(late(time)).await.json()["added"], 2);
    assert_eq!(count(&node, &bob).await["signed_prekey_id"], early["signed_prekey"]["id"]);
}

#[tokio::test]
async fn a_refill_does_not_bring_back_a_removed_device_but_a_registration_does() {
    let node = Fixture::start().await;
    let now = now_ms();
    let mut bob = Device::new("bob", 1);
    node.ok(at(now, bob.publish(1))).await;
    node.ok(bob.unlink_at(now + 1)).await;

    let refill = at(now + 2, bob.publish(1));
    let refused = node.send(refill.clone()).await.json();
    assert_eq!((&refused["code"], &refused["last_write"]), (&json!("unknown_device"), &json!(now)));
    node.ok(refill.edit(|body| body["replace_identity_key"] = true.into())).await;
}

#[tokio::test]
async fn writes_from_a_clock_that_is_hours_behind_succeed_and_are_counted() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let behind = now_ms() - 3 * 3_600_000;
    node.ok(at(behind, bob.publish(1))).await;
    node.ok(bob.unlink_at(behind)).await;
    node.ok(bob.unlink_at(now_ms() - 60_000)).await;

    assert_eq!(node.metric("oncekey_writes_old_total").await, 2.0);
}

#[tokio::test]
async fn the_first_cluster_version_says_what_it_has_left_out_of_a_late_publish() {
    let first = oncekey_state_machine::ClusterVersion::FIRST;
    let node = Fixture::start_with(|config| config.node.supported_version = first).await;
    let now = now_ms();
    let mut bob = Device::new("bob", 1);
    let early = bob.signal_keys(1, 1);
    let mut keys = bob.signal_keys(1, 1);
    keys["pools"][1]["replace"] = true.into();
    node.ok(at(now, bob.publish_body(&keys))).await;

    let reply = node.ok(at(now - 5000, bob.publish_body(&early))).await.json();
    let pointers = ["/signed_prekey", "/pools/1/last_resort", "/pools/1/one_time_prekeys"];
    assert_eq!(reply["superseded"], json!(pointers.map(|at| json!({"pointer": at, "time": now}))));
    assert_eq!(reply["added"], 1);
    assert_eq!(node.metric("oncekey_publishes_superseded_total").await, 1.0);

    // It takes any idempotency key, and an erasure without one.
    node.ok(Request::json("POST", bob.bundles_path(), &json!({})).header("Idempotency-Key", "1"))
        .await;
    node.ok(Request::new("DELETE", bob.user_path())).await;
}

#[tokio::test]
async fn a_wrong_clock_or_unit_is_named_and_holds_up_no_later_write() {
    let node = Fixture::start().await;
    let now = now_ms();
    let mut bob = Device::new("bob", 1);
    for (time, advice) in [
        (now / 1000, "in seconds"),
        (now * 1000, "in microseconds"),
        (now + 3_600_000, "check your clock"),
        (now - 30 * 86_400_000, "check your clock"),
    ] {
        for write in [at(time, bob.publish(1)), bob.unlink_at(time)] {
            let reply = node.send(write).await;
            assert_eq!(reply.problem_code(), "clock_skew");
            assert!(reply.body.contains(advice), "{reply:?}");
            assert!(reply.json()["time"].as_u64().unwrap() >= now);
        }
    }

    let without_time =
        bob.publish(1).edit(|body| drop(body.as_object_mut().unwrap().remove("time")));
    assert_eq!(refusal(&node, without_time.clone()).await, "invalid_body /time");
    assert!(node.send(without_time).await.body.contains("Unix time in milliseconds"));
    assert_eq!(refusal(&node, Request::new("DELETE", bob.path(""))).await, "malformed_query -");
    assert_eq!(added_and_skipped(&node, bob.publish(1)).await, [1, 0]);
}

#[tokio::test]
async fn a_key_that_would_make_a_sender_fail_is_pointed_out_and_nothing_is_stored() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let keys = bob.signal_keys(2, 2);
    let key = |type_byte: u8, rest: &[u8]| json!(ByteString([&[type_byte], rest].concat()));
    let of_other_key = keys["pools"][1]["one_time_prekeys"][0]["signature"].clone();
    let first = &keys["pools"][0]["one_time_prekeys"][0];
    let too_slow = json!([{"kind": "mls-5", "one_time_prekeys": vec![first; 121]}]);
    let nine_pools = (1..=9).map(|suite| json!({"kind": format!("mls-{suite}")}));
    for (pointer, value, code) in [
        ("/identity_key/key", key(5, &[0; 32]), "invalid_key"),
        ("/registration_id", json!(-1), "invalid_body"),
        ("/signed_prekey/id", Value::Null, "invalid_body"),
        ("/signed_prekey/key", key(9, &[9; 31]), "invalid_key"),
        ("/signed_prekey/signature", of_other_key.clone(), "invalid_signature"),
        ("/pools", too_slow, "limit_exceeded"),
        ("/pools", nine_pools.collect(), "limit_exceeded"),
        ("/pools/0/one_time_prekeys", vec![first.clone(); 1001].into(), "limit_exceeded"),
        ("/pools/0/one_time_prekeys/1/id", first["id"].clone(), "invalid_key"),
        ("/pools/0/one_time_prekeys/1/id", json!(1u64 << 32), "invalid_body"),
        ("/pools/0/one_time_prekeys/1/key", key(5, &[0; 32]), "invalid_key"),
        ("/pools/0/one_time_prekeys/1/key", json!("not base64"), "invalid_body"),
        ("/pools/1/kind", json!("x25519"), "invalid_body"),
        ("/pools/1/kind", json!("mls-1"), "invalid_key"),
        (
            "/pools/1/one_time_prekeys/1/id",
            keys["pools"][1]["last_resort"]["id"].clone(),
            "invalid_key",
        ),
        ("/pools/1/one_time_prekeys/1/key", key(10, &[1; 1568]), "invalid_key"),
        ("/pools/1/one_time_prekeys/1/signature", of_other_key.clone(), "invalid_signature"),
        ("/pools/1/one_time_prekeys/1/signature", Value::Null, "invalid_signature"),
        ("/pools/1/last_resort/key", key(8, &[0xff; 1568]), "invalid_key"),
        ("/pools/1/last_resort/signature", of_other_key, "invalid_signature"),
    ] {
        let wrong =
            bob.publish_body(&keys).edit(|body| *body.pointer_mut(pointer).unwrap() = value);
        assert_eq!(refusal(&node, wrong).await, format!("{code} {pointer}"));
    }

    let good = bob.publish_body(&keys);
    let too_long = good.clone().body(" ".repeat(limits::PUBLISH_MAX_BYTES + 1));
    assert_eq!(refusal(&node, too_long).await, "body_too_large -");
    assert_eq!(refusal(&node, bob.count()).await, "unknown_device -");
    assert_eq!(added_and_skipped(&node, good).await, [4, 0]);
}

#[tokio::test]
async fn a_key_package_needs_no_id_and_is_the_same_with_or_without_its_message() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let keys = bob.largest_key_packages();
    let pointer = "/pools/0/one_time_prekeys/0/key";
    let message = keys.pointer(pointer).unwrap();
    let bare = json!(ByteString(bytes(message).split_off(4)));
    node.ok(bob.publish_body(&keys).edit(|body| *body.pointer_mut(pointer).unwrap() = bare)).await;
    let more = bob.largest_key_packages();
    node.ok(bob.publish_body(&more)).await;

    let bundles = fetch(&node, &bob, &["mls-1"]).await;
    assert_eq!(bundles[0]["one_time_prekeys"][0]["prekey"]["key"], *message);
    assert_eq!(added_and_skipped(&node, bob.publish_body(&keys)).await, [0, 2]);
}

#[tokio::test]
async fn only_its_own_signature_writes_for_a_device_that_has_signed_its_first_publish() {
    let World { node, issuer, .. } = World::new().await;
    let token = issuer.device_token("carol", 1);
    let mut carol = Device::new("carol", 1);
    let native: Value = serde_json::from_slice(&carol.register(0).body).unwrap();
    let mut keys = carol.largest_key_packages();
    for field in ["authentication_key", "authentication_signature"] {
        keys[field] = native[field].clone();
    }
    let first = carol.publish_body(&keys);
    assert_eq!(refusal(&node, first.clone().signed(&carol)).await, "token_missing -");
    assert_eq!(refusal(&node, first.clone().bearer(&token)).await, "request_signature_missing -");
    let forged = first
        .clone()
        .edit(|body| body["authentication_signature"] = json!(ByteString::from([1; 64])));
    let forged = forged.signed(&carol).bearer(&token);
    assert_eq!(refusal(&node, forged).await, "invalid_signature /authentication_signature");
    node.ok(first.clone().signed(&carol).bearer(&token)).await;

    let more = carol.largest_key_packages();
    let refill = carol.publish_body(&json!({"pools": more["pools"]})).signed(&carol);
    assert_eq!(added_and_skipped(&node, refill.clone()).await, [2, 0]);
    assert_eq!(added_and_skipped(&node, refill).await, [0, 2]);

    let mut thief = reinstalled(&carol);
    let native: Value = serde_json::from_slice(&thief.register(0).body).unwrap();
    let mut takeover = thief.largest_key_packages();
    takeover["replace_identity_key"] = true.into();
    let unsigned = thief.publish_body(&takeover);
    for field in ["authentication_key", "authentication_signature"] {
        takeover[field] = native[field].clone();
    }
    let signed = thief.publish_body(&takeover).signed(&thief).bearer(&token);
    let cases = vec![
        case("a token", unsigned.clone().bearer(&token), "request_signature_missing"),
        case("a backend", unsigned.bearer(BACKEND_KEY), "request_signature_missing"),
        case("a removal", carol.unlink().bearer(BACKEND_KEY), "request_signature_missing"),
        case("another key", signed, "request_signature_invalid"),
    ];
    node.refuse_all(cases, async || node.ok(carol.count().signed(&carol)).await.body).await;

    node.ok(carol.unlink().signed(&carol)).await;
    assert_eq!(refusal(&node, first.signed(&carol).bearer(&token)).await, "stale_write -");
}

#[tokio::test]
async fn a_full_disk_refuses_new_keys_but_not_a_rotation_or_a_removal() {
    let disks = Disks::Simulated(Default::default());
    let node = Fixture::start_with(|config| config.node.environment.disks = disks.clone()).await;
    let Disks::Simulated(disks) = disks else { unreachable!() };
    let mut bob = Device::new("bob", 1);
    node.ok(bob.publish(1)).await;
    disks.set_size(0);
    until(async || node.send(Device::new("carol", 1).publish(1)).await.status == 507).await;

    let reinstall =
        reinstalled(&bob).publish(0).edit(|body| body["replace_identity_key"] = true.into());
    let refused = [
        ("one-time prekeys", bob.publish(1)),
        ("a device", Device::new("bob", 2).publish(0)),
        ("an identity key", reinstall),
        ("an installation", bob.publish(0).edit(|body| body["registration_id"] = 1.into())),
    ];
    let cases = refused.map(|(name, request)| case(name, request, "insufficient_storage"));
    node.refuse_all(cases.into(), async || count(&node, &bob).await).await;

    for omitted in ["replace_identity_key", "identity_key"] {
        let mut rotation = bob.signal_keys(0, 1);
        rotation["pools"][1]["one_time_prekeys"] = Value::Null;
        rotation[omitted] = Value::Null;
        node.ok(bob.publish_body(&rotation)).await;
        let counts = count(&node, &bob).await;
        assert_eq!(counts["signed_prekey_id"], rotation["signed_prekey"]["id"]);
        assert_eq!(counts["pools"][1]["last_resort_id"], rotation["pools"][1]["last_resort"]["id"]);
    }
    node.ok(bob.unlink()).await;
}
