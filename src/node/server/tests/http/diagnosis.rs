//! What support reads about a user.

use oncekey_api::path;
use oncekey_state_machine::command::BucketPolicy;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    support::{Device, LONG, Request, World, case, until},
    tlog::with_log,
};

fn request(world: &World, query: &str) -> Request {
    let token = world.issuer.token_with("sam", |_, claims| {
        claims["scope"] = "oncekey:support".into();
        claims.as_object_mut().unwrap().remove("sub");
    });
    Request::get(format!("{}{query}", path::diagnosis(&world.bob.user, None))).bearer(&token)
}

async fn diagnose(world: &World, query: &str) -> Value {
    world.node.ok(request(world, query)).await.json()
}

fn kinds(diagnosis: &Value) -> Vec<&str> {
    let findings = diagnosis["findings"].as_array().unwrap();
    findings.iter().map(|finding| finding["kind"].as_str().unwrap()).collect()
}

async fn fetch(world: &World, sender: &str, key: &str) -> Value {
    let fetch = Request::fetch(world.bob.bundles_path(), key, &json!({}));
    let reply = world.node.ok(fetch.bearer(&world.issuer.token(sender))).await;
    reply.json()["bundles"][0]["one_time_prekeys"][0]["status"].clone()
}

#[tokio::test]
async fn a_diagnosis_says_why_a_sender_gets_no_key_and_writes_nothing() {
    let world = World::with(7, |_| {}).await;
    for number in 0..6 {
        assert_eq!(fetch(&world, "alice", &number.to_string()).await, "issued");
    }
    let last_log = || world.node.raft.status().shards[0].last_log;
    let before = last_log();
    let diagnosis = diagnose(&world, "?sender=alice").await;
    assert_eq!(last_log(), before);
    let expected = ["no_device_list", "sender_limit_reached", "sender_unknown", "pool_low"];
    assert_eq!(kinds(&diagnosis), expected);
    assert_eq!(diagnose(&world, "?sender=carol").await["limits"]["one_sender"]["left"], 6);
    assert_eq!(fetch(&world, "alice", "6").await, "withheld");
    assert_eq!(fetch(&world, "carol", "7").await, "issued");
    assert_eq!(kinds(&diagnose(&world, "").await), ["no_device_list", "pool_empty"]);
}

#[tokio::test]
async fn a_device_of_libsignal_needs_no_device_list_although_it_signs_its_requests() {
    let mut world = World::new().await;
    world.bob = Device::new("carol", 1);
    let carol = &mut world.bob;
    let keys = carol.signal_keys_with_authentication();
    let token = world.issuer.device_token("carol", 1);
    world.node.ok(carol.publish_body(&keys).signed(carol).bearer(&token)).await;

    let diagnosis = diagnose(&world, "").await;
    assert_eq!(diagnosis["devices"][0]["signs"], true, "{diagnosis}");
    assert!(!kinds(&diagnosis).contains(&"no_device_list"), "{diagnosis}");
}

#[tokio::test]
async fn a_limit_recovers_although_the_shard_is_idle() {
    let limit = BucketPolicy { capacity: 1, refill_ms: 300 };
    let world = World::with(3, |config| config.node.policy.per_caller = limit).await;
    fetch(&world, "alice", "1").await;
    until(async || diagnose(&world, "?sender=alice").await["limits"]["one_sender"]["left"] == 1)
        .await;
}

#[tokio::test]
async fn a_diagnosis_has_every_pool_and_device_and_the_state_of_the_log() {
    let mut world = World::with(30, with_log).await;
    let token = world.issuer.token("bob");
    world.node.ok(world.bob.put_first_device_list().signed(&world.bob).bearer(&token)).await;
    world.node.ok(world.bob.add_kem_prekey().signed(&world.bob)).await;
    let mut tablet = Device::new("bob", 2);
    world.node.ok(tablet.register(5).signed(&tablet).bearer(&token)).await;

    let diagnosis = diagnose(&world, "").await;
    let pools = diagnosis["devices"][0]["pools"].as_array().unwrap();
    let counts = Value::from_iter(pools.iter().map(|pool| json!([pool["kind"], pool["count"]])));
    assert_eq!(counts, json!([["x25519", 30], ["ml-kem-1024", 1]]));
    assert_eq!(diagnosis["devices"][1]["pools"][0]["available"], 0);
    assert_eq!(diagnosis["findings"][0]["device"], 2);
    assert_eq!(diagnosis["tlog"], "unpublished");
    assert_eq!(kinds(&diagnosis)[..3], ["device_not_listed", "log_unconfirmed", "no_access_key"]);
    // The first shard serves before the membership group has recorded it.
    world.node.raft.formed(Instant::now() + LONG).await.unwrap();
    assert_eq!(world.node.metric("oncekey_users").await, 1.0);
    assert_eq!(world.node.metric("oncekey_devices").await, 2.0);
}

#[tokio::test]
async fn a_diagnosis_needs_its_scope_and_a_user() {
    let world = World::new().await;
    let of_nobody = Request { target: "/v1/users/Bob/diagnosis".into(), ..request(&world, "") };
    let cases = vec![
        case("nobody", request(&world, "").without("Authorization"), "token_missing"),
        case("the user", request(&world, "").bearer(&world.issuer.token("bob")), "scope_missing"),
        case("another name", of_nobody, "unknown_user"),
        case("no sender", request(&world, "?sender="), "malformed_query"),
        case("another query", request(&world, "?from=alice"), "malformed_query"),
    ];
    world.refuse_all(cases).await;
}
