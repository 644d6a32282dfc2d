//! Invalid input to every operation: what it gets, and that it changes nothing.

use oncekey_api::path;
use oncekey_types::{ByteString, Seq, UnixSeconds, limits};
use oncekey_x3dh::{device_list::DeviceListHash, keys::AccountKeyPair};
use serde_json::{Value, json};

use crate::support::{Case, Device, Fixture, Request, case, device::now, eventually, look};

/// A node with one registered device that has three one-time prekeys.
async fn node_with_bob() -> (Fixture, Device) {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    node.register(&mut bob, 3).await;
    (node, bob)
}

async fn refuse_all(node: &Fixture, bob: &Device, cases: Vec<Case>) {
    let user = Request::get(bob.user_path());
    let count = bob.count_with_ids();
    node.refuse_all(cases, async || look(node, user.clone(), count.clone()).await).await;
}

/// Invalid variants of any request with a JSON body; `good` is valid.
fn bad_bodies(good: &Request) -> Vec<Case> {
    let with_body = |body: &str| good.clone().body(body.as_bytes());
    let with_type = |media_type: &str| good.clone().header("Content-Type", media_type);
    let with_query = Request { target: format!("{}?admin=1", good.target), ..good.clone() };
    let unknown = good.clone().edit(|body| body["admin"] = json!(true));
    let is_publish = good.target.ends_with("/keys");
    let limit = if is_publish { limits::PUBLISH_MAX_BYTES } else { limits::BODY_MAX_BYTES };
    vec![
        case("empty", with_body(" "), "malformed_json"),
        case("cut off", with_body("{"), "malformed_json"),
        case("not UTF-8", good.clone().body(vec![b'"', 0xff, b'"']), "malformed_json"),
        case("trailing bytes", with_body(&format!("{} x", good.text())), "malformed_json"),
        case("too deep", with_body(&"[".repeat(4096)), "invalid_body"),
        case("an array", with_body("[]"), "invalid_body"),
        case("null", with_body("null"), "invalid_body"),
        case("an unknown field", unknown, "invalid_body"),
        case("another type", with_type("application/jsonp"), "unsupported_media_type"),
        case("no type", good.clone().without("Content-Type"), "unsupported_media_type"),
        case("too long", with_body(&" ".repeat(limit + 1)), "body_too_large"),
        case("a parameter", with_query, "malformed_query"),
        case("another method", Request { method: "PATCH", ..good.clone() }, "method_not_allowed"),
    ]
}

fn base64(bytes: &[u8]) -> Value {
    serde_json::to_value(ByteString(bytes.to_vec())).unwrap()
}

fn bad_x25519_keys() -> Vec<(&'static str, Value)> {
    let mut high_bit = [9; 32];
    let mut one = [0; 32];
    high_bit[31] = 0x89;
    one[0] = 1;
    let mut p_plus_nine = [0xff; 32];
    p_plus_nine[0] = 0xf6;
    p_plus_nine[31] = 0x7f;
    vec![
        ("an X25519 key of 31 bytes", base64(&[9; 31])),
        ("an X25519 key with bit 255 set", base64(&high_bit)),
        ("an X25519 key with u above p", base64(&p_plus_nine)),
        ("an X25519 key of order 1", base64(&[0; 32])),
        ("an X25519 key of order 4", base64(&one)),
    ]
}

fn bad_ed25519_keys() -> Vec<(&'static str, Value)> {
    // The neutral element, the same encoded as y = p + 1, and no point.
    let mut neutral = [0; 32];
    let mut not_canonical = [0xff; 32];
    let mut off_curve = [0; 32];
    neutral[0] = 1;
    off_curve[0] = 2;
    not_canonical[0] = 0xee;
    not_canonical[31] = 0x7f;
    vec![
        ("an Ed25519 key of 33 bytes", base64(&[1; 33])),
        ("an Ed25519 key of low order", base64(&neutral)),
        ("an Ed25519 key that is not canonical", base64(&not_canonical)),
        ("an Ed25519 key off the curve", base64(&off_curve)),
    ]
}

/// `request`, with another value at `pointer` in its body.
fn with(request: &Request, pointer: &str, value: Value) -> Request {
    request.clone().edit(|body| *body.pointer_mut(pointer).unwrap() = value)
}

#[tokio::test]
async fn a_bad_registration_changes_nothing() {
    let (node, bob) = node_with_bob().await;
    let mut tablet = Device::new("bob", 2);
    let good = tablet.register(2).signed(&tablet);
    let mut cases = bad_bodies(&good);
    for (keys, pointers) in [
        (bad_ed25519_keys(), ["/identity_key/key", "/authentication_key"]),
        (bad_x25519_keys(), ["/signed_prekey/key", "/pools/0/one_time_prekeys/1/key"]),
    ] {
        for (name, key) in keys {
            let bad = pointers
                .map(|pointer| case(name, with(&good, pointer, key.clone()), "invalid_key"));
            cases.extend(bad);
        }
    }
    for pointer in [
        "/authentication_signature",
        "/signed_prekey/signature",
        "/pools/0/one_time_prekeys/1/signature",
    ] {
        for bytes in [&[0; 64][..], &[1; 63]] {
            cases.push(case(pointer, with(&good, pointer, base64(bytes)), "invalid_signature"));
        }
    }
    let with_id = good.clone().edit(|body| body["pools"][1]["last_resort"]["id"] = 1.into());
    let for_bob = Request { target: bob.path("/keys"), ..good.clone() };
    cases.push(case("a last-resort prekey with an id", with_id, "invalid_key"));
    cases.push(case("for another device", for_bob, "invalid_signature"));
    for (pointer, value, code) in [
        ("/authentication_key", json!("AA="), "invalid_body"),
        ("/authentication_key", json!("+_8A"), "invalid_body"),
        ("/authentication_key", json!(""), "invalid_key"),
        ("/signed_prekey/expires", json!(null), "invalid_body"),
        ("/signed_prekey/id", json!(1u64 << 32), "invalid_body"),
        ("/time", json!(-1), "invalid_body"),
        ("/identity_key/kind", json!("rsa"), "invalid_body"),
        ("/identity_key/kind", json!("curve25519"), "invalid_key"),
        ("/signed_prekey/id", json!(9), "invalid_signature"),
        ("/signed_prekey/id", json!(1u32 << 31), "limit_exceeded"),
        ("/pools/0/kind", json!("mls-1"), "invalid_key"),
        ("/pools/0/one_time_prekeys/1/id", json!(1u32 << 31), "limit_exceeded"),
    ] {
        cases.push(case(format!("{pointer} {value}"), with(&good, pointer, value), code));
    }
    refuse_all(&node, &bob, cases).await;
    node.ok(good).await;
}

#[tokio::test]
async fn a_bad_signed_prekey_changes_nothing() {
    let (node, mut bob) = node_with_bob().await;
    let time = now().0;
    let good = bob.rotate().signed(&bob);
    let mut cases = bad_bodies(&good);
    for (name, created, expires) in [
        ("expired", 1, time - 1),
        ("backwards", time + 99, time + 98),
        ("in milliseconds", time * 1000, time * 1000 + 99),
    ] {
        let rotation = bob.rotation(UnixSeconds(created), UnixSeconds(expires));
        cases.push(case(name, bob.publish_body(&rotation).signed(&bob), "invalid_validity"));
    }
    for (name, key) in bad_x25519_keys() {
        cases.push(case(name, with(&good, "/signed_prekey/key", key), "invalid_key"));
    }
    for (name, key) in [("short", &[1; 1567][..]), ("not canonical", &[0xff; 1568])] {
        let bad = with(&good, "/pools/0/last_resort/key", base64(key));
        cases.push(case(format!("a KEM key that is {name}"), bad, "invalid_key"));
    }
    let other = bob.native_keys(0)["pools"][1]["last_resort"].take();
    for (name, kem) in [("another KEM prekey", other), ("no KEM prekey", json!(null))] {
        cases.push(case(name, with(&good, "/pools/0/last_resort", kem), "invalid_signature"));
    }
    cases.push(case(
        "a KEM prekey alone",
        with(&good, "/signed_prekey", json!(null)),
        "invalid_key",
    ));
    for pointer in ["/signed_prekey/created", "/signed_prekey/expires"] {
        cases.push(case(pointer, with(&good, pointer, json!(time + 7)), "invalid_signature"));
    }
    let mut eve = Device::new("bob", 1);
    eve.identity = oncekey_x3dh::keys::IdentityKeyPair::from_seed(&[3; 32]);
    let by_eve = eve.rotate().signed(&bob);
    cases.push(case(
        "signed by another",
        with(&by_eve, "/identity_key", json!(null)),
        "invalid_signature",
    ));
    cases.push(case("with another identity", by_eve, "identity_key_changed"));
    let unknown = Device::new("bob", 9).rotate().signed(&bob);
    cases.push(case("an unknown device", unknown, "unknown_device"));
    refuse_all(&node, &bob, cases).await;
    node.ok(good).await;
}

#[tokio::test]
async fn bad_one_time_prekeys_change_nothing() {
    let (node, mut bob) = node_with_bob().await;
    let good = bob.add(2).signed(&bob);
    let mut cases = bad_bodies(&good);
    for (name, key) in bad_x25519_keys() {
        cases.push(case(name, with(&good, "/pools/0/one_time_prekeys/0/key", key), "invalid_key"));
    }
    bob.next_prekey -= 2;
    let mut again: Value = serde_json::from_slice(&bob.add(1).body).unwrap();
    let same_id = again["pools"][0]["one_time_prekeys"][0].take();
    let other_id = with(&good, "/pools/0/one_time_prekeys/1/id", json!(77));
    let pointer = node.send(other_id.clone()).await.json()["pointer"].clone();
    assert_eq!(pointer, "/pools/0/one_time_prekeys/1/signature");
    cases.extend([
        case("one id twice", with(&good, "/pools/0/one_time_prekeys/1", same_id), "invalid_key"),
        case("signed for another id", other_id, "invalid_signature"),
        case("no id", with(&good, "/pools/0/one_time_prekeys/1/id", json!(null)), "invalid_body"),
        case("an unknown user", Device::new("carol", 1).add(1).signed(&bob), "unknown_device"),
    ]);
    refuse_all(&node, &bob, cases).await;
    node.ok(good).await;
}

#[tokio::test]
async fn a_pool_has_its_limit() {
    let (node, mut bob) = node_with_bob().await;
    for _ in 0..4 {
        node.ok(bob.add(200).signed(&bob)).await;
    }
    let over = bob.add(198).signed(&bob);
    refuse_all(&node, &bob, vec![case("over the limit", over, "pool_full")]).await;
}

#[tokio::test]
async fn a_bad_device_list_changes_nothing() {
    let (node, bob) = node_with_bob().await;
    let put = |(list, _): (Value, _)| Request::json("PUT", path::device_list(&bob.user), &list);
    let (list, hash) = bob.first_device_list();
    let good = put((list, hash));
    let mut cases = bad_bodies(&good);
    for (name, key) in bad_ed25519_keys() {
        cases.push(case(name, with(&good, "/account_key", key), "invalid_key"));
    }
    // This node has no authentication, so a registered device could reset the account key.
    let mut other = Device::new("bob", 2);
    other.account = AccountKeyPair::from_seed(&[5; 32]);
    let of_other = other.first_device_list();
    let by_other = with(&good, "/account_key", of_other.0["account_key"].clone());
    let of_carol = put(Device::new("carol", 1).first_device_list());
    cases.extend([
        case("garbage", with(&good, "/list", json!("AAAA")), "invalid_device_list"),
        case("of another user", of_carol, "invalid_device_list"),
        case("far ahead", put(bob.device_list(Seq(1 << 62), hash)), "limit_exceeded"),
        case("signed by another", by_other, "invalid_signature"),
    ]);
    refuse_all(&node, &bob, cases).await;
    node.ok(good).await;
    let not_chained = put(bob.device_list(Seq(2), DeviceListHash([8; 32])));
    let taken_over = put(other.device_list(Seq(2), hash));
    let cases = vec![
        case("of another account key", put(of_other), "account_key_mismatch"),
        case("next of another account key", taken_over, "account_key_mismatch"),
        case("not chained", not_chained, "device_list_broken_chain"),
    ];
    refuse_all(&node, &bob, cases).await;
}

#[tokio::test]
async fn a_bad_fetch_pops_nothing() {
    let (node, bob) = node_with_bob().await;
    let fetch = |body: Value| Request::fetch(bob.bundles_path(), "key", &body);
    let good = fetch(json!({}));
    let mut cases = bad_bodies(&good);
    let mut twice = good.clone();
    twice.headers.push(("Idempotency-Key".into(), "other".into()));
    let nobody = Request { target: "/v1/users/nobody/bundles".into(), ..good.clone() };
    let without_key = good.clone().without("Idempotency-Key");
    cases.extend([
        case("no idempotency key", without_key, "idempotency_key_missing"),
        case("two keys", twice, "malformed_header"),
        case("an unknown user", nobody, "unknown_user"),
    ]);
    for (name, value) in [
        ("Idempotency-Key", ""),
        ("Idempotency-Key", &"k".repeat(65)),
        ("Idempotency-Key", "a b"),
        ("Oncekey-Caller", &"c".repeat(256)),
    ] {
        cases.push(case(name, good.clone().header(name, value), "malformed_header"));
    }
    for (body, code) in [
        (json!({"devices": []}), "limit_exceeded"),
        (json!({"devices": Vec::from_iter(1..=33)}), "limit_exceeded"),
        (json!({"devices": [1, 4]}), "unknown_device"),
        (json!({"require_opk": "yes"}), "invalid_body"),
    ] {
        cases.push(case(body.to_string(), fetch(body), code));
    }
    refuse_all(&node, &bob, cases).await;
    node.ok(good.clone()).await;
    let other =
        vec![case("a key reused", fetch(json!({"devices": [1]})), "idempotency_key_reused")];
    refuse_all(&node, &bob, other).await;

    let mut carol = Device::new("carol", 1);
    node.register(&mut carol, 0).await;
    let strict = Request::fetch(carol.bundles_path(), "strict", &json!({"require_opk": true}));
    let reply = node.send(strict).await;
    assert_eq!(reply.problem_code(), "one_time_prekey_required");
    assert_eq!(reply.json()["one_time_prekey_status"], "exhausted");
    assert_eq!(reply.json()["device"], 1);
}

#[tokio::test]
async fn a_bad_one_time_kem_prekey_is_refused() {
    let (node, mut bob) = node_with_bob().await;
    let good = bob.add_kem_prekey().signed(&bob);
    let with = |field: &str, value: Value| {
        good.clone().edit(|body| body["pools"][0]["one_time_prekeys"][0][field] = value.clone())
    };
    let marked = json!(limits::PREKEY_ID_MAX + 1 + 4);
    let cases = vec![
        case("a short key", with("key", base64(&[0; 1567])), "invalid_key"),
        case("a key that is not canonical", with("key", base64(&[0xff; 1568])), "invalid_key"),
        case("another key", with("key", base64(&[0; 1568])), "invalid_signature"),
        case("another id", with("id", json!(5)), "invalid_signature"),
        case("the id as it is signed", with("id", marked), "limit_exceeded"),
    ];
    refuse_all(&node, &bob, cases).await;
    node.ok(good).await;
}

#[tokio::test]
async fn a_bad_multi_user_fetch_pops_nothing() {
    let (node, bob) = node_with_bob().await;
    let fetch = |users: Value| Request::fetch(path::BUNDLES, "key", &json!({"users": users}));
    let good = fetch(json!([{"user": "bob"}]));
    let mut cases = bad_bodies(&good);
    let many: Vec<_> = (0..65).map(|n| json!({"user": n.to_string()})).collect();
    let long = "x".repeat(256);
    for (name, users, code) in [
        ("no users", json!([]), "limit_exceeded"),
        ("too many users", json!(many), "limit_exceeded"),
        ("a user twice", json!([{"user": "bob"}, {"user": "bob"}]), "limit_exceeded"),
        ("no devices", json!([{"user": "bob", "devices": []}]), "limit_exceeded"),
        ("an empty user", json!([{"user": ""}]), "invalid_body"),
        ("a long user", json!([{"user": long}]), "invalid_body"),
        ("an unknown field", json!([{"user": "bob", "x": 1}]), "invalid_body"),
    ] {
        cases.push(case(name, fetch(users), code));
    }
    let without_key = good.clone().without("Idempotency-Key");
    cases.push(case("no idempotency key", without_key, "idempotency_key_missing"));
    refuse_all(&node, &bob, cases).await;
    node.ok(good).await;
}

#[tokio::test]
async fn a_bad_path_leads_nowhere() {
    let (node, bob) = node_with_bob().await;
    let long = format!("/v1/users/{}", "x".repeat(256));
    let mut cases = Vec::new();
    for (target, code) in [
        ("/v2/users/bob", "not_found"),
        ("/", "not_found"),
        ("/v1/users/bob/", "not_found"),
        ("/livez", "not_found"),
        ("/v1/cluster", "not_found"),
        ("/v1/users//devices/1/keys", "malformed_path"),
        ("/v1/users/bo%b", "malformed_path"),
        ("/v1/users/b%zzb", "malformed_path"),
        ("/v1/users/bob%4", "malformed_path"),
        ("/v1/users/%ff%fe", "malformed_path"),
        (&long, "malformed_path"),
        ("/v1/users/nobody", "unknown_user"),
        ("/v1/users/bob/devices/2/keys", "unknown_device"),
        ("/v1/users/bob/devices/01/keys", "unknown_device"),
        ("/v1/users/bob/devices/%31%00/keys", "unknown_device"),
        ("/v1/users/bob?x=1", "malformed_query"),
        ("/v1/users/bob/devices/1/keys?list=all", "malformed_query"),
    ] {
        cases.push(case(target, Request::get(target), code));
    }
    for device in ["%ff", "%2e", "1%", &"1".repeat(65)] {
        let target = format!("/v1/users/bob/devices/{device}");
        cases.push(case(&target, Request::get(format!("{target}/keys")), "malformed_path"));
        let removal = Request::new("DELETE", format!("{target}?time=1"));
        cases.push(case(&target, removal, "malformed_path"));
    }
    let remove = |query: &str| Request::new("DELETE", bob.path(query));
    for query in ["", "?x=1", "?time=", "?time=01", "?time=1&time=2", "?time=18446744073709551616"]
    {
        cases.push(case(query, remove(query), "malformed_query"));
    }
    for method in ["TRACE", "BREW"] {
        cases.push(case(method, Request::new(method, "/v1/users/bob"), "method_not_allowed"));
    }
    refuse_all(&node, &bob, cases).await;
    let reply = node.send(Request::new("POST", bob.path(""))).await;
    assert_eq!(reply.header("allow"), Some("DELETE"), "{reply:?}");
}

#[tokio::test]
async fn bad_requests_of_operators_change_nothing() {
    let node = Fixture::start().await;
    let members =
        async || node.ask_admin(Request::get(path::CLUSTER)).await.json()["members"].clone();
    let before = eventually(async || {
        let members = members().await;
        let is_known = members[0]["version"].is_string() && members[0]["state"] == "active";
        if is_known { Ok(members) } else { Err(members.to_string()) }
    })
    .await;
    let replace = |old: i32, new: i32| {
        Request::json("POST", path::CLUSTER_REPLACE, &json!({"old": old, "new": new}))
    };
    let mut cases = bad_bodies(&replace(9, 4));
    // A node that has not asked to join would leave this one without a quorum.
    for replace in [replace(1, 4), replace(1, 0), replace(9, 4)] {
        cases.push(case("an unknown node", replace, "unknown_node"));
    }
    cases.push(case("a client's path", Request::new("POST", "/v1/users/bob/bundles"), "not_found"));
    for Case { name, request, code } in cases {
        assert_eq!(node.ask_admin(request).await.problem_code(), code, "{name}");
    }
    assert_eq!(members().await, before);
}

#[tokio::test]
async fn a_bad_report_moves_no_counter() {
    let (node, bob) = node_with_bob().await;
    let report = |counts: Value| Request::json("POST", path::REPORTS, &counts);
    let mut cases = bad_bodies(&report(json!({"replay": 1})));
    for (counts, code) in [
        (json!({"replay": 1, "peer": 1}), "invalid_body"),
        (json!({"replay": "bob"}), "invalid_body"),
        (json!({"replay": -1}), "invalid_body"),
        (json!({"replay": 1.5}), "invalid_body"),
        (json!({"replay": 1u64 << 32}), "invalid_body"),
        (json!({"replay": limits::REPORT_COUNT_MAX + 1}), "limit_exceeded"),
    ] {
        cases.push(case(counts.to_string(), report(counts), code));
    }
    refuse_all(&node, &bob, cases).await;
    assert_eq!(node.metric("oncekey_handshake_failures_total{reason=\"replay\"}").await, 0.0);
}
