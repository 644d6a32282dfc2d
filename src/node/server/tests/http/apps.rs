//! Apps that we did not write, behind a backend. No test here changes a limit.

use futures_util::future::join_all;
use oncekey_api::path;
use serde_json::{Value, json};

use crate::support::{Device, Fixture, Request, World, case, credentials::BACKEND_KEY};

async fn by_backend(node: &Fixture, request: Request) -> Value {
    node.ok(request.bearer(BACKEND_KEY)).await.json()
}

fn new_fetch(target: &Device, body: &Value) -> Request {
    Request::fetch(target.bundles_path(), &rand::random::<u64>().to_string(), body)
}

fn fetch_for(sender: &str, target: &Device, body: &Value) -> Request {
    new_fetch(target, body).header("Oncekey-On-Behalf-Of", sender)
}

/// Signal's apps refill below 10, Baileys at 5, and earlier versions of Signal-iOS at a third.
#[tokio::test]
#[ignore = "slow"]
async fn every_sender_gets_a_prekey_whenever_the_app_refills() {
    let World { node, .. } = World::new().await;
    let apps = [0, 5, 9, 33, 50].map(async |refills_at| {
        let mut app = Device::new(&format!("app-{refills_at}"), 1);
        by_backend(&node, app.publish(100)).await;

        for sender in 0..250 {
            let fetch = fetch_for(&sender.to_string(), &app, &json!({}));
            let mut fetched = by_backend(&node, fetch).await;
            let pool = fetched["bundles"][0]["one_time_prekeys"][0].take();
            assert_eq!(pool["status"], "issued", "sender {sender} of {}", app.user);

            // The count in the bundle tells the backend when to wake the app.
            if pool["count"] == refills_at {
                let refill =
                    app.publish(100).edit(|body| body["pools"][0]["replace"] = true.into());
                by_backend(&node, refill).await;
            }
        }
    });
    join_all(apps).await;
}

#[tokio::test]
async fn each_pair_of_devices_has_six_fetches() {
    let World { node, .. } = World::new().await;
    let mut carols = [1, 2].map(|device| Device::new("carol", device));
    for device in &mut carols {
        by_backend(&node, device.publish(20)).await;
    }

    for (calling, target) in [("1", 1), ("1", 2), ("2", 1)] {
        let mut statuses = Vec::new();
        for _ in 0..7 {
            let fetch = fetch_for("alice", &carols[0], &json!({"devices": [target]}));
            let fetch = fetch.header("Oncekey-On-Behalf-Of-Device", calling);
            let mut fetched = by_backend(&node, fetch).await;
            statuses.push(fetched["bundles"][0]["one_time_prekeys"][0]["status"].take());
        }
        assert_eq!(statuses, [["issued"; 6].as_slice(), &["withheld"]].concat());
    }

    let diagnosis = node.ask_admin(Request::get("/v1/users/carol/diagnosis?sender=alice")).await;
    assert_eq!(diagnosis.json()["limits"]["one_sender"]["left"], 0, "{diagnosis:?}");
}

#[tokio::test]
async fn only_a_backend_names_a_device_and_only_together_with_its_user() {
    let world = World::new().await;
    let of_device = |fetch: Request, id| fetch.header("Oncekey-On-Behalf-Of-Device", id);
    let of_alice = || fetch_for("alice", &world.bob, &json!({}));
    let alone = of_device(new_fetch(&world.bob, &json!({})), "1");

    let with_token = of_device(of_alice(), "1").bearer(&world.issuer.token("alice"));
    let cases = vec![
        case("without a user", alone.bearer(BACKEND_KEY), "malformed_header"),
        case("no id", of_device(of_alice(), "%ff").bearer(BACKEND_KEY), "malformed_header"),
        case("not encoded", of_device(of_alice(), "100%").bearer(BACKEND_KEY), "malformed_header"),
        case("with a token", with_token, "scope_missing"),
    ];
    world.refuse_all(cases).await;
}

#[tokio::test]
async fn a_backend_fetches_several_large_groups_at_once_for_one_sender() {
    let World { node, issuer, bob } = World::new().await;
    let users: Vec<_> = (0..64).map(|number| json!({"user": number.to_string()})).collect();

    // A user's token has a budget for 2,000 users, and for 64 of them at a time.
    for _ in 0..5 {
        let fetches = (0..8).map(|_| {
            let fetch = Request::fetch(path::BUNDLES, "k", &json!({"users": users}));
            by_backend(&node, fetch.header("Oncekey-On-Behalf-Of", "alice"))
        });
        join_all(fetches).await;
    }
    node.ok(new_fetch(&bob, &json!({})).bearer(&issuer.token("alice"))).await;
}

#[tokio::test]
async fn an_app_without_kyber_prekeys_does_not_count_as_a_shortage() {
    let node = Fixture::start().await;
    let mut old = Device::new("carol", 1);
    let mut with_last_resort = Device::new("carol", 2);
    let mut new = Device::new("carol", 3);
    let mut only_last_resort = with_last_resort.signal_keys(2, 1);
    only_last_resort["pools"][1]["one_time_prekeys"] = json!([]);
    let one_kyber_prekey = new.signal_keys(2, 1);
    node.ok(old.publish(2)).await;
    node.ok(with_last_resort.publish_body(&only_last_resort)).await;
    node.ok(new.publish_body(&one_kyber_prekey)).await;

    for exhausted in [0.0, 1.0] {
        node.ok(new_fetch(&old, &json!({"kinds": ["x25519", "ml-kem-1024"]}))).await;
        let metric =
            r#"oncekey_one_time_prekeys_total{shard="0",kind="ml-kem-1024",status="exhausted"}"#;
        assert_eq!(node.metric(metric).await, exhausted);
    }
}

#[tokio::test]
async fn keys_come_out_as_they_went_in_and_only_a_backend_learns_how_many_are_left() {
    let World { node, issuer, .. } = World::new().await;
    let mut carol = Device::new("carol", 1);
    let keys = carol.signal_keys(3, 1);
    let [curve, kyber] = [&keys["pools"][0], &keys["pools"][1]];
    by_backend(&node, carol.publish_body(&keys)).await;

    let in_any_order = json!({"devices": [1, 1], "kinds": ["ml-kem-1024", "x25519"]});
    let fetched = by_backend(&node, new_fetch(&carol, &in_any_order)).await;
    let bundle = json!({
        "device": 1,
        "installation": 1,
        "registration_id": 4711,
        "identity_key": keys["identity_key"],
        "signed_prekey": keys["signed_prekey"],
        "one_time_prekeys": [
            {"kind": "x25519", "status": "issued", "prekey": curve["one_time_prekeys"][0], "count": 2},
            {"kind": "ml-kem-1024", "status": "issued", "prekey": kyber["one_time_prekeys"][0], "count": 0},
        ],
    });
    assert_eq!(fetched["bundles"], json!([bundle]));

    let with_token = new_fetch(&carol, &in_any_order).bearer(&issuer.token("alice"));
    let pools = json!([
        {"kind": "x25519", "status": "issued", "prekey": curve["one_time_prekeys"][1]},
        {"kind": "ml-kem-1024", "status": "exhausted", "last_resort": kyber["last_resort"]},
    ]);
    assert_eq!(node.ok(with_token).await.json()["bundles"][0]["one_time_prekeys"], pools);
}

#[tokio::test]
async fn a_count_lists_the_ids_and_the_reusable_keys_that_it_is_asked_for() {
    let World { node, .. } = World::new().await;
    let mut carol = Device::new("carol", 1);
    let keys = carol.signal_keys(3, 1);
    by_backend(&node, carol.publish_body(&keys)).await;

    for list in [
        "ids",
        "reusable_keys",
        "ids,reusable_keys",
        "reusable_keys%2Cids",
        "ids&list=reusable_keys",
    ] {
        let count = Request::get(carol.path(&format!("/keys?list={list}")));
        let counts = by_backend(&node, count).await;
        let if_listed = |item, value: &Value| json!(list.contains(item).then_some(value));

        assert_eq!(counts["pools"][0]["ids"], if_listed("ids", &json!([[1, 3]])), "{list}");
        assert_eq!(
            counts["signed_prekey"],
            if_listed("reusable", &keys["signed_prekey"]),
            "{list}"
        );
        let last_resort = if_listed("reusable", &keys["pools"][1]["last_resort"]);
        assert_eq!(counts["pools"][1]["last_resort"], last_resort, "{list}");
    }

    let unknown = Request::get(carol.path("/keys?list=ids,keys")).bearer(BACKEND_KEY);
    assert_eq!(node.send(unknown).await.problem_code(), "malformed_query");
}
