//! Requests for several things, of which some are gone or cannot be served.

use oncekey_api::path;
use serde_json::{Value, json};

use crate::support::{
    Request, World, case,
    credentials::BACKEND_KEY,
    opaque::{OpaqueDevice, fetch},
};

/// Carol has the devices 1 and `LAPTOP`, with three keys each, and has removed 2 and `PHONE`.
async fn start() -> (World, [OpaqueDevice; 2]) {
    let world = World::new().await;
    let [first, laptop, removed @ ..] =
        ["1", "LAPTOP", "2", "PHONE"].map(|id| OpaqueDevice::new("carol", id));
    for device in [&first, &laptop].into_iter().chain(&removed) {
        world.node.ok(device.publish(3)).await;
    }
    for device in removed {
        world.node.ok(device.remove()).await;
    }
    (world, [first, laptop])
}

fn prekeys(fetched: &Value) -> Vec<Value> {
    let bundles = fetched["bundles"].as_array().unwrap();
    bundles.iter().map(|bundle| bundle["one_time_prekeys"][0]["prekey"].clone()).collect()
}

#[tokio::test]
async fn a_refusal_lists_all_unknown_devices_and_takes_no_key() {
    let (world, [first, _]) = start().await;
    let request = fetch("carol", "k", &json!({"devices": ["PHONE", 1, 2, 9]}));

    let refusal = world.node.send(request).await;
    assert_eq!(refusal.problem_code(), "unknown_device");
    assert_eq!(refusal.json()["device"], 2);
    assert_eq!(refusal.json()["devices"], json!([2, 9, "PHONE"]));
    assert_eq!(first.keys_left(&world.node).await, 3);
}

#[tokio::test]
async fn a_fetch_that_skips_unknown_devices_serves_the_others_once() {
    let (world, [first, laptop]) = start().await;
    let body = json!({"devices": ["PHONE", "LAPTOP", 2], "skip_unknown_devices": true});

    for is_retry in [false, true] {
        let fetched = world.node.ok(fetch("carol", "k", &body)).await.json();
        assert_eq!(fetched["repeated"], is_retry);
        assert_eq!(prekeys(&fetched), [laptop.prekey(1)]);
        assert_eq!(fetched["unknown_devices"], json!([2, "PHONE"]));
    }
    assert_eq!(first.keys_left(&world.node).await, 3);
    assert_eq!(laptop.keys_left(&world.node).await, 2);
}

#[tokio::test]
async fn a_fetch_of_many_users_skips_the_unknown_devices_of_each() {
    let (world, [first, _]) = start().await;
    let users = json!([
        {"user": "carol", "devices": [1, 2]},
        {"user": "bob", "devices": [5]},
        {"user": "nobody", "devices": [1]},
    ]);
    let body = json!({"users": users, "skip_unknown_devices": true, "require_opk": true});

    let reply = world.node.ok(Request::fetch(path::BUNDLES, "k", &body).bearer(BACKEND_KEY)).await;
    let results = reply.json()["results"].take();
    assert_eq!(prekeys(&results[0]["fetched"]), [first.prekey(1)]);
    assert_eq!(results[0]["fetched"]["unknown_devices"], json!([2]));
    assert_eq!(results[1]["fetched"]["bundles"], json!([]));
    assert_eq!(results[1]["fetched"]["unknown_devices"], json!([5]));
    assert_eq!(results[2]["problem"]["code"], "unknown_user");
}

#[tokio::test]
async fn a_read_of_many_users_has_their_counts_only_for_a_backend_that_asks() {
    let (world, devices) = start().await;
    world.node.ok(fetch("carol", "k", &json!({"devices": ["LAPTOP"]}))).await;
    let read = |counts: bool| {
        Request::json("POST", path::USERS, &json!({"users": ["nobody", "carol"], "counts": counts}))
    };

    let results = world.node.ok(read(true).bearer(BACKEND_KEY)).await.json()["results"].take();
    assert_eq!(results[0]["problem"]["code"], "unknown_user");
    for (position, device) in devices.iter().enumerate() {
        let counted = world.node.ok(device.count()).await.json();
        assert_eq!(results[1]["found"]["devices"][position]["pools"], counted["pools"]);
    }

    assert!(!world.node.ok(read(false).bearer(BACKEND_KEY)).await.body.contains("pools"));
    let by_user = read(true).bearer(&world.issuer.token("carol"));
    world.refuse_all(vec![case("with a token", by_user, "scope_missing")]).await;
}

#[tokio::test]
async fn a_full_pool_shows_in_the_diagnosis_and_does_not_stop_a_rotation_by_itself() {
    let (world, [first, _]) = start().await;
    world.node.ok(first.publish(1000)).await;
    let rotation = first.publish(0).edit(|body| body["signed_prekey"] = first.prekey(5000));

    let one_more = json!([first.prekey(1001)]);
    let refill = rotation.clone().edit(|body| body["pools"][0]["one_time_prekeys"] = one_more);
    assert_eq!(world.node.send(refill).await.problem_code(), "pool_full");

    let diagnosis = world.node.ask_admin(Request::get("/v1/users/carol/diagnosis")).await.json();
    let finding = &diagnosis["findings"][0];
    assert_eq!((&finding["kind"], &finding["device"]), (&json!("pool_full"), &json!(1)));

    world.node.ok(rotation).await;
    assert_eq!(world.node.ok(first.count()).await.json()["signed_prekey_id"], 5000);
}
