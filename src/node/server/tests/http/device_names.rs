//! Devices that have names in place of numbers.

use std::collections::BTreeSet;

use oncekey_api::path;
use oncekey_server::config::Auth;
use oncekey_state_machine::ClusterVersion;
use oncekey_types::AccessKey;
use serde_json::{Value, json};

use crate::support::{
    Device, Fixture, Request, World, case,
    credentials::BACKEND_KEY,
    libsignal::now_ms,
    opaque::{OpaqueDevice, fetch},
};

/// Ids that a careless parser, hash or path would take for one another.
const IDS: [&str; 14] = [
    "7",
    "07",
    "+7",
    "7 ",
    "4294967295",
    "4294967303",
    "0000000000000007",
    "QWERTYUIOP",
    "qwertyuiop",
    "7c9e6679-7425-40de-944b-e07fc1f90ae7",
    "a/b?c#d",
    "a%2Fb?c#d",
    "Gerät\n",
    "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx",
];

async fn start() -> Fixture {
    Fixture::start_with(|config| config.auth = Auth::BackendsOnly).await
}

/// The id of the device that an item of a reply is about, as a backend reads it.
fn id_in(item: &Value) -> String {
    let number = item["device"].as_u64().unwrap();
    item["device_name"].as_str().map_or_else(|| number.to_string(), str::to_owned)
}

fn ids_in(list: &Value) -> BTreeSet<String> {
    list.as_array().unwrap().iter().map(id_in).collect()
}

#[tokio::test]
async fn each_id_is_a_device_of_its_own_in_every_call() {
    let node = start().await;
    let devices = IDS.map(|id| OpaqueDevice::new("bob", id));
    for device in &devices {
        node.ok(device.publish(3)).await;
    }

    let all = node.ok(fetch("bob", "all", &json!({}))).await.json();
    for bundle in all["bundles"].as_array().unwrap() {
        let owner = OpaqueDevice::new("bob", &id_in(bundle));
        assert_eq!(bundle["one_time_prekeys"][0]["prekey"], owner.prekey(1));
    }
    let user = node.ok(Request::get("/v1/users/bob").bearer(BACKEND_KEY)).await.json();
    let diagnosis = node.ask_admin(Request::get("/v1/users/bob/diagnosis")).await.json();
    for list in [&all["bundles"], &user["devices"], &diagnosis["devices"], &diagnosis["findings"]] {
        assert_eq!(ids_in(list), IDS.map(str::to_owned).into());
    }

    for (position, (id, device)) in IDS.iter().zip(&devices).enumerate() {
        let only = fetch("bob", &position.to_string(), &json!({"devices": [id]}));
        let bundles = node.ok(only).await.json()["bundles"].take();
        assert_eq!(bundles.as_array().unwrap().len(), 1);
        assert_eq!(bundles[0]["one_time_prekeys"][0]["prekey"], device.prekey(2));
        assert_eq!(device.keys_left(&node).await, 1);

        node.ok(device.remove()).await;
        let unknown = node.send(device.count()).await;
        assert_eq!(unknown.problem_code(), "unknown_device");
        assert_eq!(id_in(&unknown.json()), *id);
    }
}

#[tokio::test]
async fn the_number_in_a_reply_does_not_address_a_device_with_a_name() {
    let node = start().await;
    let named = OpaqueDevice::new("bob", "QWERTYUIOP");
    node.ok(named.publish(3)).await;
    let number = node.ok(fetch("bob", "k", &json!({}))).await.json()["bundles"][0]["device"].take();

    let numbered = OpaqueDevice::new("bob", &number.to_string());
    assert_eq!(node.send(numbered.count()).await.status, 404);
    node.ok(numbered.publish(5)).await;
    node.ok(numbered.remove()).await;
    assert_eq!(named.keys_left(&node).await, 2);
}

#[tokio::test]
async fn a_removal_of_a_name_refuses_the_earlier_publishes_of_that_name_only() {
    let node = start().await;
    let [removed, other] = ["PHONE", "phone"].map(|id| OpaqueDevice::new("bob", id));
    let late = |device: &OpaqueDevice| {
        device.publish(1).edit(|body| body["time"] = (now_ms() - 60_000).into())
    };

    node.ok(removed.remove()).await;
    assert_eq!(node.send(late(&removed)).await.problem_code(), "stale_write");
    node.ok(late(&other)).await;
}

#[tokio::test]
async fn a_sending_device_with_a_name_has_its_own_limit_and_idempotency_keys() {
    let world = World::with(9, |config| config.node.policy.per_caller.capacity = 1).await;
    let prekey = async |device, key| {
        let request = Request::json("POST", world.bob.bundles_path(), &json!({}))
            .bearer(BACKEND_KEY)
            .header("Idempotency-Key", key)
            .header("Oncekey-On-Behalf-Of", "alice")
            .header("Oncekey-On-Behalf-Of-Device", device);
        let reply = world.node.ok(request).await.json();
        reply["bundles"][0]["one_time_prekeys"][0]["prekey"]["id"].as_u64()
    };

    assert_eq!(prekey("A", "B1").await, Some(1));
    assert_eq!(prekey("AB", "1").await, Some(2));
    assert_eq!(prekey("%41", "B1").await, Some(1), "a retry");
    assert_eq!(prekey("A", "2").await, None, "its limit");
}

#[tokio::test]
async fn a_token_acts_for_the_device_that_it_names() {
    let world = World::new().await;
    let token = world.issuer.token_with("carol", |_, claims| claims["device"] = "Tablet 2".into());
    let [own, other] = ["Tablet 2", "Tablet 3"].map(|id| OpaqueDevice::new("carol", id));

    let key = json!({"time": now_ms(), "hash": AccessKey::from_bytes([1; 16]).hash_for(&own.user)});
    let access_key = Request::json("PUT", path::access_key(&own.user, own.device), &key);
    for request in [own.publish(1), own.count(), access_key, own.remove()] {
        world.node.ok(request.bearer(&token)).await;
    }
    let refused = world.node.send(other.publish(1).bearer(&token)).await;
    assert_eq!(refused.problem_code(), "scope_missing");
}

#[tokio::test]
async fn a_malformed_name_and_a_name_for_keys_that_need_a_number_are_refused() {
    let world = World::new().await;
    let mut carol = Device::new("carol", 1);
    let at = |name: &str, request: Request| {
        let target = format!("/v1/users/carol/devices/{name}/keys");
        Request { target, ..request }.bearer(BACKEND_KEY)
    };

    let native = carol.native_keys(1);
    let mut cases = vec![
        case("libsignal", at("phone", carol.publish(1)), "invalid_body"),
        case("our format", at("phone", carol.publish_body(&native)), "invalid_body"),
    ];
    let too_long = "x".repeat(65);
    for (encoded, name) in [("e%CC%81", "e\u{301}"), ("%2E%2E", ".."), (&too_long, &too_long)] {
        let publish = OpaqueDevice::new("carol", "1").publish(1);
        let on_behalf = fetch("bob", "k", &json!({}))
            .header("Oncekey-On-Behalf-Of", "alice")
            .header("Oncekey-On-Behalf-Of-Device", encoded);
        cases.extend([
            case(name, at(encoded, publish), "malformed_path"),
            case(name, on_behalf, "malformed_header"),
            case(name, fetch("bob", "k", &json!({"devices": [name]})), "invalid_body"),
        ]);
    }
    world.refuse_all(cases).await;
}

/// A node of the first release would stop at an entry that it cannot decode.
#[tokio::test]
async fn the_first_cluster_version_gets_no_name_and_no_new_option() {
    let world = World::with(1, |config| config.node.supported_version = ClusterVersion::FIRST);
    let world = world.await;
    let named = OpaqueDevice::new("carol", "PHONE");
    let token = world.issuer.token_with("carol", |_, claims| claims["device"] = "PHONE".into());
    let on_behalf = fetch("bob", "k", &json!({}))
        .header("Oncekey-On-Behalf-Of", "carol")
        .header("Oncekey-On-Behalf-Of-Device", "PHONE");
    let counts = json!({"users": ["bob"], "counts": true});

    let requests = [
        named.publish(1),
        named.count(),
        named.remove(),
        OpaqueDevice::new("carol", "1").remove().bearer(&token),
        on_behalf,
        fetch("bob", "k", &json!({"devices": ["PHONE"]})),
        fetch("bob", "k", &json!({"devices": [1], "skip_unknown_devices": true})),
        Request::json("POST", path::USERS, &counts).bearer(BACKEND_KEY),
    ];
    world.refuse_all(requests.map(|request| case("too new", request, "not_ready")).into()).await;

    let import = Request::json("POST", path::IMPORT, &named.keys(1)).edit(|line| {
        line["user"] = "carol".into();
        line["device"] = "PHONE".into();
    });
    for request in [import, named.remove()] {
        let refusal = world.node.ask_admin(request).await.json();
        assert!(refusal["detail"].as_str().unwrap().contains("cluster finalize"), "{refusal}");
    }

    let two_unknown = world.node.send(fetch("bob", "k", &json!({"devices": [2, 3]}))).await.json();
    assert_eq!((&two_unknown["device"], &two_unknown["devices"]), (&json!(2), &Value::Null));
}
