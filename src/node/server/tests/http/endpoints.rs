//! What operations do when all is well.

use oncekey_api::path;
use serde_json::{Value, json};

use crate::support::{
    Device, Fixture, Reply, Request, device::now, eventually, libsignal::now_ms, until,
};

#[tokio::test]
async fn a_device_registers_and_sees_its_pool() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let time = now_ms();
    let register = bob.register(3).edit(|body| body["time"] = time.into());
    let published = node.ok(register.signed(&bob)).await.json();
    let mut pools = json!([{"kind": "x25519", "count": 3, "low_watermark": 20}]);
    assert_eq!(published["pools"], pools);
    assert_eq!(node.ok(bob.count()).await.json()["pools"], pools);

    let counts = node.ok(bob.count_with_ids()).await.json();
    pools[0]["ids"] = json!([[1, 3]]);
    assert_eq!(counts["pools"], pools);
    assert_eq!([&counts["last_write"], &counts["signed_prekey_id"]], [time, 1]);
    assert!(counts["signed_prekey_age_ms"].as_u64().unwrap() < 60_000, "{counts}");
}

#[tokio::test]
async fn a_fetch_takes_one_prekey_and_its_retry_gets_the_same() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    node.register(&mut bob, 2).await;
    let fetch = |key| Request::fetch(bob.bundles_path(), key, &json!({}));

    let first = node.send(fetch("a")).await;
    let bundle = &first.json()["bundles"][0];
    assert_eq!(bundle["installation"], 1);
    assert_eq!(bundle["one_time_prekeys"][0]["prekey"]["id"], 1);
    assert_eq!(bundle["one_time_prekeys"][0]["status"], "issued");
    assert_eq!(first.json()["repeated"], false);
    assert_eq!(first.header("oncekey-leader"), Some("node-1.example:8080"));
    assert!(first.header("oncekey-shard").is_some(), "{first:?}");

    let retry = node.send(fetch("a")).await;
    assert_eq!(retry.json()["bundles"], first.json()["bundles"]);
    assert_eq!(retry.json()["repeated"], true);
    assert_eq!(retry.header("oncekey-index"), first.header("oncekey-index"));

    assert_eq!(
        node.send(fetch("b")).await.json()["bundles"][0]["one_time_prekeys"][0]["prekey"]["id"],
        2
    );
    let bundle = node.send(fetch("c")).await.json()["bundles"][0].clone();
    assert_eq!(bundle["one_time_prekeys"][0]["prekey"], Value::Null);
    assert_eq!(bundle["one_time_prekeys"][0]["status"], "exhausted");
}

#[tokio::test]
async fn a_fetch_names_devices_or_gets_all() {
    let node = Fixture::start().await;
    let mut one = Device::new("bob", 1);
    let mut two = Device::new("bob", 2);
    node.register(&mut one, 2).await;
    node.register(&mut two, 2).await;
    for (key, body, expected) in
        [("a", json!({}), &[1, 2][..]), ("b", json!({"devices": [2]}), &[2])]
    {
        let fetched = node.send(Request::fetch(one.bundles_path(), key, &body)).await.json();
        let bundles = fetched["bundles"].as_array().unwrap().iter();
        let devices: Vec<_> = bundles.map(|bundle| bundle["device"].as_u64().unwrap()).collect();
        assert_eq!(devices, expected);
    }
}

#[tokio::test]
async fn over_the_limit_the_prekey_is_withheld_and_the_bundle_served() {
    let node = Fixture::start_with(|config| config.node.policy.per_caller.capacity = 1).await;
    let mut bob = Device::new("bob", 1);
    node.register(&mut bob, 5).await;
    let fetch = |key, caller, body| {
        Request::fetch(bob.bundles_path(), key, &body).header("Oncekey-Caller", caller)
    };
    let status = |reply: Reply| reply.json()["bundles"][0]["one_time_prekeys"][0]["status"].clone();
    assert_eq!(status(node.send(fetch("a", "alice", json!({}))).await), "issued");
    assert_eq!(status(node.send(fetch("b", "alice", json!({}))).await), "withheld");
    assert_eq!(status(node.send(fetch("a", "carol", json!({}))).await), "issued");

    let refused = node.send(fetch("c", "alice", json!({"require_opk": true}))).await;
    assert_eq!(refused.problem_code(), "one_time_prekey_required");
    assert_eq!(refused.json()["one_time_prekey_status"], "withheld");
}

#[tokio::test]
async fn each_user_of_a_multi_user_fetch_has_its_own_outcome() {
    let node = Fixture::start().await;
    for user in 0..4 {
        node.register(&mut Device::new(&format!("user {user}"), 1), 2).await;
    }
    let fetch = async |names: &[&str]| {
        let users: Vec<_> = names.iter().map(|name| json!({"user": name})).collect();
        let fetch = Request::fetch(path::BUNDLES, "key", &json!({"users": users}));
        node.send(fetch).await.json()["results"].clone()
    };
    let first = fetch(&["user 0", "nobody", "user 1"]).await;
    for (at, name) in ["user 0", "nobody", "user 1"].iter().enumerate() {
        assert_eq!(first[at]["user"], *name);
    }
    assert_eq!(first[1]["problem"]["code"], "unknown_user");
    assert_eq!(first[0]["fetched"]["bundles"][0]["one_time_prekeys"][0]["prekey"]["id"], 1);
    assert_eq!(first[0]["route"]["leader"], "node-1.example:8080");

    // A retry that names other users as well gets the same keys.
    let again = fetch(&["user 3", "user 0"]).await;
    assert_eq!(again[1]["fetched"]["repeated"], true);
    assert_eq!(again[1]["fetched"]["bundles"], first[0]["fetched"]["bundles"]);
    let alone = node.ok(Request::fetch("/v1/users/user%200/bundles", "key", &json!({}))).await;
    assert_eq!(alone.json(), again[1]["fetched"]);
}

#[tokio::test]
async fn a_retry_is_answered_when_its_devices_are_gone_and_takes_no_key_of_a_new_one() {
    let node = Fixture::start().await;
    let [mut one, mut two, mut three] = [1, 2, 3].map(|device| Device::new("bob", device));
    node.register(&mut one, 2).await;
    node.register(&mut two, 2).await;
    let body = json!({"devices": [1, 2], "require_opk": true});
    let named = Request::fetch(one.bundles_path(), "named", &body);
    let many = Request::fetch(path::BUNDLES, "many", &json!({"users": [{"user": "bob"}]}));
    let bundles = async || {
        let named = node.ok(named.clone()).await;
        let many = node.ok(many.clone()).await;
        [named.json()["bundles"].clone(), many.json()["results"][0]["fetched"]["bundles"].clone()]
    };
    let first = bundles().await;
    node.ok(two.unlink().signed(&two)).await;
    assert_eq!(bundles().await, first.map(|bundles| json!([bundles[0]])));
    node.ok(one.unlink().signed(&one)).await;
    assert_eq!(bundles().await, [json!([]), json!([])]);
    node.register(&mut three, 2).await;
    assert_eq!(bundles().await, [json!([]), json!([])]);
    assert_eq!(node.ok(three.count_with_ids()).await.json()["pools"][0]["count"], 2);
}

#[tokio::test]
async fn reading_a_user_takes_no_prekey() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob/ü %", 1);
    node.register(&mut bob, 1).await;
    let (list, hash) = bob.first_device_list();
    let put = |list: &Value| Request::json("PUT", path::device_list(&bob.user), list);
    assert_eq!(node.send(put(&list)).await.json(), json!({"seq": 1}));
    let seen = node.send(Request::get(bob.user_path())).await.json();
    assert_eq!((&seen["user"], &seen["device_list"]), (&json!("bob/ü %"), &list));
    assert_eq!((&seen["devices"][0]["device"], &seen["as_of"]), (&json!(1), &Value::Null));
    let (next, _) = bob.device_list(oncekey_types::Seq(2), hash);
    assert_eq!(node.send(put(&next)).await.json(), json!({"seq": 2}));
    let fetched = node.send(Request::fetch(bob.bundles_path(), "a", &json!({}))).await.json();
    assert_eq!(fetched["device_list_seq"], 2);
    assert_eq!(fetched["bundles"][0]["one_time_prekeys"][0]["prekey"]["id"], 1);
}

#[tokio::test]
async fn many_users_are_read_in_one_request_that_takes_no_prekey() {
    let node = Fixture::start().await;
    let [mut bob, mut carol] = ["bob", "carol"].map(|user| Device::new(user, 1));
    node.register(&mut bob, 1).await;
    node.register(&mut carol, 1).await;
    let read = |users: Value| Request::json("POST", path::USERS, &json!({"users": users}));
    let results = node.ok(read(json!(["carol", "nobody", "bob"]))).await.json()["results"].take();
    for (position, device) in [(0, &carol), (2, &bob)] {
        let alone = node.ok(Request::get(device.user_path())).await.json();
        assert_eq!(results[position], json!({"user": device.user, "found": alone}));
        assert_eq!(node.ok(device.count_with_ids()).await.json()["pools"][0]["count"], 1);
    }
    assert_eq!(results[1]["problem"]["code"], "unknown_user");
    let too_many = Vec::from_iter((0..65).map(|user| user.to_string()));
    for users in [json!([]), json!(["bob", "bob"]), json!(too_many)] {
        assert_eq!(node.send(read(users)).await.problem_code(), "limit_exceeded");
    }
}

#[tokio::test]
async fn one_write_replaces_a_pool() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    assert_eq!(node.register(&mut bob, 100).await.json()["pools"][0]["low_watermark"], 50);
    let replace = bob.add(2).edit(|body| body["pools"][0]["replace"] = true.into());
    let pool = node.ok(replace.signed(&bob)).await.json()["pools"][0].take();
    assert_eq!((&pool["count"], &pool["low_watermark"]), (&json!(2), &json!(20)));
    assert_eq!(node.ok(bob.count_with_ids()).await.json()["pools"][0]["ids"], json!([[101, 102]]));
}

#[tokio::test]
async fn a_user_shows_since_when_a_device_is_silent_and_fetches_leave_it_out_once_it_has_expired() {
    let node = Fixture::start_with(|config| config.node.policy.device_expiry_ms = 1000).await;
    let mut bob = Device::new("bob", 1);
    let before = now().0;
    node.register(&mut bob, 1).await;
    let fetch = Request::fetch(bob.bundles_path(), "a", &json!({"kinds": []}));
    let attempts = std::cell::Cell::new(0);
    until(async || {
        let caller = attempts.replace(attempts.get() + 1).to_string();
        node.send(fetch.clone().header("Oncekey-Caller", &caller)).await.status == 404
    })
    .await;
    let device = node.ok(Request::get(bob.user_path())).await.json()["devices"][0].take();
    let last_active = device["last_active"].as_u64().unwrap();
    assert!((before..now().0).contains(&last_active), "{device}");
    assert_eq!(device["expires"], last_active + 1);
}

#[tokio::test]
async fn a_device_reports_failed_handshakes_once_in_a_minute() {
    let node = Fixture::start().await;
    let report = |caller: &str| {
        let counts = json!({"opk_missing": 2, "spk_unknown": 1});
        Request::json("POST", path::REPORTS, &counts).header("Oncekey-Caller", caller)
    };
    for caller in ["alice", "bob"] {
        node.ok(report(caller)).await;
    }
    assert_eq!(node.send(report("alice")).await.problem_code(), "too_many_reports");
    for (reason, count) in [("opk_missing", 4.0), ("spk_unknown", 2.0), ("opk_reused", 0.0)] {
        let metric = format!("oncekey_handshake_failures_total{{reason=\"{reason}\"}}");
        assert_eq!(node.metric(&metric).await, count, "{reason}");
    }
}

#[tokio::test]
async fn a_node_that_has_formed_its_cluster_is_ready_and_stays_so() {
    let node = Fixture::start().await;
    assert_eq!(node.ask_admin(Request::get("/livez")).await.status, 200);
    let is_ready = async || node.ask_admin(Request::get("/readyz")).await.status == 200;
    until(&is_ready).await;
    // Its shards have leaders before it is listed as a member.
    let cluster = eventually(async || {
        assert!(is_ready().await);
        let cluster = node.ask_admin(Request::get(path::CLUSTER)).await.json();
        let is_active = cluster["members"][0]["state"] == "active";
        if is_active { Ok(cluster) } else { Err(cluster.to_string()) }
    })
    .await;
    assert!(is_ready().await);
    assert_eq!(cluster["node"], 1);
    assert_eq!(cluster["members"][0]["public"], "node-1.example:8080");
    assert_eq!(cluster["shards"].as_array().unwrap().len(), 1);
    assert_eq!(cluster["shards"][0]["leader"], 1);
}
