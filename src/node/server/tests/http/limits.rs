//! Rate limits: each unit of `docs/reference/limits.md`, and who pays it.

use std::time::Duration;

use futures_util::future::join_all;
use oncekey_api::path;
use oncekey_server::{Config, config::UnitRate};
use oncekey_types::AccessKey;
use serde_json::{Value, json};

use crate::support::{Device, Reply, Request, World, eventually};

/// A node where a user or a device may spend `burst` units, and nothing after that for a long time.
async fn world(burst: u32) -> World {
    World::with(1, |config| config.http.caller_units = UnitRate { per_s: 1, burst }).await
}

fn behind_proxy(config: &mut Config, units: UnitRate) {
    config.addresses.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
    config.addresses.units = units;
}

/// A fetch for this many users.
fn fetch(users: usize, key: &str, token: &str) -> Request {
    let users: Vec<_> = (0..users).map(|user| json!({"user": format!("user-{user}")})).collect();
    Request::fetch(path::BUNDLES, key, &json!({"users": users})).bearer(token)
}

fn assert_over_limit(reply: &Reply) {
    assert_eq!(reply.problem_code(), "too_many_requests", "{reply:?}");
    assert!(reply.json()["detail"].as_str().unwrap().contains("rate limit"), "{reply:?}");
    let seconds = reply.json()["retry_after_s"].as_u64().unwrap();
    assert_eq!(reply.header("retry-after"), Some(seconds.to_string().as_str()));
}

#[tokio::test]
async fn a_fetch_for_64_users_costs_64_whichever_token_of_the_user_it_has() {
    let World { node, issuer, .. } = world(100).await;
    node.ok(fetch(64, "a", &issuer.token("mallory"))).await;
    let another = issuer.token_with("mallory", |_, claims| claims["jti"] = "2".into());
    assert_over_limit(&node.send(fetch(64, "b", &another)).await);
    node.ok(fetch(64, "c", &issuer.token("alice"))).await;
}

#[tokio::test]
async fn a_fetch_for_64_users_takes_64_of_its_callers_permits() {
    let World { node, issuer, .. } = World::with(1, |config| {
        config.http.caller_units.per_s = 0;
        // A caller has eight places, and may exceed them with one fetch.
        config.http.concurrency_max = 128;
    })
    .await;
    let mallory = issuer.token("mallory");
    node.ok(fetch(64, "alone", &mallory)).await;
    let refused = eventually(async || {
        let fetches = (0..4).map(|key| node.send(fetch(64, &key.to_string(), &mallory)));
        let replies = join_all(fetches).await;
        replies.into_iter().find(|reply| reply.status != 200).ok_or("all were served".to_owned())
    })
    .await;
    assert_eq!(refused.problem_code(), "too_many_requests", "{refused:?}");
}

#[tokio::test]
async fn uploaded_keys_cost_a_unit_each_and_a_users_token_does_not_pay_for_devices() {
    let mut world = world(100).await;
    // This upload takes the device into debt.
    let upload = world.bob.add(150).signed(&world.bob);
    let next = world.bob.add(1).signed(&world.bob);
    world.node.ok(upload).await;
    assert_over_limit(&world.node.send(next).await);

    let token = world.issuer.device_token("bob", 1);
    let counts = world.node.ok(world.bob.count().bearer(&token)).await.json();
    assert_eq!(counts["pools"][0]["count"], 151, "what is refused adds nothing");
    world.node.ok(fetch(64, "a", &token)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn what_a_device_signs_is_charged_to_the_device_whatever_a_stolen_token_spends() {
    let mut world = world(100).await;
    let token = world.issuer.token("bob");
    let user = Request::get(world.bob.user_path()).bearer(&token);
    // With a token that names the device, which signs.
    let removal = world.bob.unlink();
    for request in [user, removal.bearer(&world.issuer.device_token("bob", 1))] {
        let refused = eventually(async || {
            let reply = world.node.send(request.clone()).await;
            if reply.status == 429 { Ok(reply) } else { Err("no limit".to_owned()) }
        });
        assert_over_limit(&refused.await);
    }
    let list = world.bob.put_first_device_list();
    let count = world.bob.count();
    for request in [count, world.bob.rotate(), world.bob.register(5), list] {
        world.node.ok(request.clone().signed(&world.bob).bearer(&token)).await;
    }
}

#[tokio::test]
async fn a_body_costs_a_unit_for_each_kib() {
    let World { node, issuer, .. } = world(50).await;
    let fetch = fetch(0, "a", &issuer.token("mallory")).body(vec![b' '; 40 * 1024]);
    assert_eq!(node.send(fetch.clone()).await.problem_code(), "malformed_json");
    assert_over_limit(&node.send(fetch).await);
}

/// The signatures would be invalid, and cost a unit each.
#[tokio::test]
async fn a_wrong_time_is_seen_before_signatures_are_checked() {
    let mut world = world(1000).await;
    let stale = world.bob.add(100).edit(|body| {
        body["time"] = 1.into();
        for prekey in body["pools"][0]["one_time_prekeys"].as_array_mut().unwrap() {
            prekey["signature"] = Value::from("A".repeat(86));
        }
    });
    let before = world.node.metric("oncekey_signatures_checked_total").await;
    let reply = world.node.send(stale.signed(&world.bob)).await;
    assert_eq!(reply.problem_code(), "clock_skew", "{reply:?}");
    assert_eq!(world.node.metric("oncekey_signatures_checked_total").await, before);
}

#[tokio::test]
async fn an_address_pays_for_all_its_users_together() {
    let limits = |config: &mut Config| behind_proxy(config, UnitRate { per_s: 1, burst: 100 });
    let World { node, issuer, .. } = World::with(1, limits).await;
    let fetch = |user, address| {
        let fetch = fetch(64, "a", &issuer.token(user));
        node.send(fetch.header("X-Forwarded-For", address))
    };
    assert_eq!(fetch("mallory-1", "198.51.100.7").await.status, 200);
    assert_over_limit(&fetch("mallory-2", "198.51.100.7").await);
    // Another client behind the same proxy is not affected, whatever its own header says.
    assert_eq!(fetch("alice", "198.51.100.7, 198.51.100.8").await.status, 200);
}

#[tokio::test]
async fn a_bad_signature_beside_a_stolen_token_is_not_charged_to_the_device() {
    let World { node, issuer, bob } = World::with(1, |config| {
        config.http.caller_units = UnitRate { per_s: 1, burst: 500 };
        behind_proxy(config, UnitRate { per_s: 1, burst: 200 });
    })
    .await;
    let token = issuer.token("bob");
    let mut thief = Device::new("bob", 1);
    thief.authentication = Device::new("bob", 7).authentication;
    let status = |by: &Device, address: &str| {
        let status = by.count_with_ids().signed(by).bearer(&token);
        node.send(status.header("X-Forwarded-For", address))
    };
    let flood = async {
        let mut refused = 0;
        while refused < 20 {
            let replies = join_all((0..8).map(|_| status(&thief, "192.0.2.66"))).await;
            refused +=
                replies.iter().filter(|reply| reply.json()["retry_after_s"].is_u64()).count();
        }
    };
    let owner = async {
        for _ in 0..50 {
            let reply = status(&bob, "192.0.2.1").await;
            assert_eq!(reply.status, 200, "{reply:?}");
        }
    };
    tokio::join!(flood, owner);
}

/// Every request that a device signs, as one without the key of `user`'s device 1 sends it.
fn guesses(user: &str) -> Vec<Request> {
    let mut guess = Device::new(user, 1);
    guess.authentication = Device::new(user, 7).authentication;
    let all = [
        guess.count_with_ids(),
        guess.rotate(),
        guess.add(1),
        Request::get(path::events(&guess.user, guess.device)),
        Request::json("POST", path::REPORTS, &json!({"replay": 1})),
        guess.put_access_key(&AccessKey::from_bytes([1; 16])),
        guess.unlink(),
        Device::new(user, 2).unlink(),
        guess.register(1),
    ];
    all.into_iter().map(|request| request.signed(&guess)).collect()
}

/// So a client without a token cannot find out who is registered.
#[tokio::test]
async fn a_registered_device_and_one_that_is_not_get_the_same_answer_at_the_same_time() {
    let World { node, .. } = World::new().await;
    for (known, unknown) in guesses("bob").into_iter().zip(guesses("eve")) {
        let mut replies = Vec::new();
        for request in [known, unknown] {
            let began = std::time::Instant::now();
            replies.push(node.send(request.clone()).await);
            // Both leave at the same tick, long after either was decided.
            assert!(began.elapsed() >= Duration::from_millis(25), "{request:?}");
        }
        assert_eq!((replies[0].status, &replies[0]), (401, &replies[1]));
    }
}
