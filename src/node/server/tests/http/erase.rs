//! The erasure of a user.

use oncekey_state_machine::ClusterVersion;
use serde_json::json;

use crate::support::{Device, Request, World, case, libsignal::now_ms};

fn erasure(world: &World) -> Request {
    Request::new("DELETE", world.bob.user_path())
}

/// A device with other keys than Bob's first one.
fn next_owner(world: &World) -> Device {
    let mut device = Device::new("bob", 9);
    device.device = world.bob.device;
    device
}

#[tokio::test]
async fn neither_a_user_nor_a_device_erases_the_user() {
    let world = World::new().await;
    let token = world.issuer.token("bob");
    let erasing = world.issuer.erase_token();
    let long_key = erasure(&world).bearer(&erasing).header("Idempotency-Key", &"k".repeat(65));
    let cases = vec![
        case("nobody", erasure(&world), "token_missing"),
        case("the device", erasure(&world).signed(&world.bob), "token_missing"),
        case("the user", erasure(&world).bearer(&token), "scope_missing"),
        case("both", erasure(&world).signed(&world.bob).bearer(&token), "scope_missing"),
        case("a long key", long_key, "malformed_header"),
    ];
    world.refuse_all(cases).await;
}

#[tokio::test]
async fn no_old_request_brings_back_an_erased_user_or_harms_the_next_owner() {
    let mut world = World::new().await;
    let token = world.issuer.token("bob");
    let erasing = world.issuer.erase_token();
    let mut tablet = Device::new("bob", 2);
    let register = tablet.register(1).signed(&tablet).bearer(&token);
    let list = world.bob.put_first_device_list().signed(&world.bob).bearer(&token);
    let upload = world.bob.add(2).signed(&world.bob);
    let fetch = |key| Request::fetch(world.bob.bundles_path(), key, &json!({})).bearer(&token);
    let erase = erasure(&world).bearer(&erasing).header("Idempotency-Key", "job-1");
    let registration = world.look().await[0]["devices"][0]["installation"].as_u64();
    for request in [&register, &list, &upload, &fetch("old"), &erase] {
        world.node.ok(request.clone()).await;
    }

    let read = Request::get(world.bob.user_path()).bearer(&token);
    let look = async || world.node.send(read.clone()).await.json()["devices"].clone();
    let old_keys = tablet.register(1).signed(&tablet).bearer(&token);
    let old = |list_code| {
        vec![
            case("registration", register.clone(), "stale_write"),
            case("its keys with a new time", old_keys.clone(), "user_erased"),
            case("upload", upload.clone(), "token_missing"),
            case("list", list.clone(), list_code),
        ]
    };
    world.node.refuse_all(old("unknown_user"), look).await;
    let unknown = [read.clone(), fetch("new")].map(|request| case("read", request, "unknown_user"));
    world.node.refuse_all(unknown.into(), look).await;
    assert_eq!(world.node.ok(fetch("old")).await.json()["bundles"], json!([]));

    let mut next = next_owner(&world);
    world.node.ok(next.register(1).signed(&next).bearer(&token)).await;
    assert!(look().await[0]["installation"].as_u64() > registration);
    let retried = world.node.send(erase).await;
    assert_eq!(retried.problem_code(), "idempotency_key_reused");
    assert_eq!(retried.json()["next_installation"], look().await[0]["installation"]);
    world.node.refuse_all(old("request_signature_invalid"), look).await;
    world.node.ok(next.put_first_device_list().signed(&next).bearer(&token)).await;
    let fetched = world.node.ok(fetch("new")).await.json();
    assert_eq!(fetched["bundles"][0]["one_time_prekeys"][0]["status"], "issued");
}

#[tokio::test]
async fn neither_a_bare_request_nor_a_removal_without_its_device_erases_a_user() {
    let world = World::new().await;
    let erasing = world.issuer.erase_token();
    let now = now_ms();
    let with = |rest: String| Request::erase(world.bob.user_path() + &rest).bearer(&erasing);
    let cases = vec![
        case("no time and no key", erasure(&world).bearer(&erasing), "idempotency_key_missing"),
        case("the time of a removal", with(format!("?time={now}")), "malformed_query"),
        case("both times", with(format!("?erasure_time={now}&time={now}")), "malformed_query"),
        case("an empty time", with("?erasure_time=".to_owned()), "malformed_query"),
        case("seconds", with(format!("?erasure_time={}", now / 1000)), "clock_skew"),
        case("an empty device", with(format!("/devices/?time={now}")), "not_found"),
        case("an empty segment", with(format!("/?time={now}")), "not_found"),
    ];
    world.refuse_all(cases).await;
}

#[tokio::test]
async fn the_copy_of_an_erasure_with_a_time_spares_the_next_owner_under_each_cluster_version() {
    for (version, status) in [(ClusterVersion::FIRST, 204), (ClusterVersion::SUPPORTED, 409)] {
        let world = World::with(1, |config| config.node.supported_version = version).await;
        let token = world.issuer.token("bob");
        let path =
            format!("{}?unknown=refuse&erasure_time={}", world.bob.user_path(), now_ms() + 1);
        let erase = Request::new("DELETE", path).bearer(&world.issuer.erase_token());
        for _ in 0..2 {
            assert_eq!(world.node.send(erase.clone()).await.status, 204);
        }

        let mut next = next_owner(&world);
        let register = next.register(1).edit(|body| body["time"] = (now_ms() + 1000).into());
        world.node.ok(register.signed(&next).bearer(&token)).await;
        assert_eq!(world.node.send(erase).await.status, status);
        world.node.ok(Request::get(next.user_path()).bearer(&token)).await;
    }
}
