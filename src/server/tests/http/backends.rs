//! Tokens that stand for more than one device: those of backends, and of users whose issuer knows no devices.

use oncekey_api::path;
use oncekey_server::config::{Auth, UnitRate, auth::DeviceAuth};
use serde_json::{Value, json};

use crate::support::{Request, World, case, credentials::Issuer};

const ON_BEHALF_OF: &str = "Oncekey-On-Behalf-Of";

/// A token as from client credentials, which names no user.
fn backend(world: &World) -> String {
    world.issuer.token_with("", |_, claims| {
        claims["sub"] = Value::Null;
        claims["scope"] = "oncekey:backend".into();
    })
}

#[tokio::test]
async fn a_backends_fetch_counts_for_its_user_and_needs_the_scope() {
    let world = World::with(20, |config| config.node.policy.per_caller.capacity = 2).await;
    let backend = backend(&world);
    let zoe = world.issuer.token("auth0|zoë");
    let fetch = |key| Request::fetch(world.bob.bundles_path(), key, &json!({}));
    let for_user = |user, key| fetch(key).bearer(&backend).header(ON_BEHALF_OF, user);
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

    let many = Request::fetch(path::BUNDLES, "d", &json!({"users": [{"user": "bob"}]}));
    let mut cases = vec![case("for nobody", fetch("d").bearer(&backend), "token_invalid")];
    for request in [fetch("d"), many, Request::get(world.bob.user_path())] {
        for token in [&zoe, &world.issuer.erase_token()] {
            let request = request.clone().bearer(token).header(ON_BEHALF_OF, "dave");
            cases.push(case("without the scope", request, "scope_missing"));
        }
    }
    for user in ["", "%ff", "zoe%CC%88", &"x".repeat(256)] {
        let request = fetch("d").bearer(&backend).header(ON_BEHALF_OF, user);
        cases.push(case(user, request, "malformed_header"));
    }
    world.refuse_all(cases).await;
}

#[tokio::test]
async fn a_backend_spends_the_rate_limit_of_each_user_and_writes_for_none() {
    let world =
        World::with(1, |config| config.http.caller_units = UnitRate { per_s: 1, burst: 20 }).await;
    let for_user =
        |request: Request, user| request.bearer(&backend(&world)).header(ON_BEHALF_OF, user);
    let look = || Request::get(world.bob.user_path());
    let users: Vec<_> = (0..20).map(|number| json!({"user": number.to_string()})).collect();
    // This costs a whole budget.
    let costly = || Request::fetch(path::BUNDLES, "k", &json!({"users": users}));
    world.node.ok(for_user(costly(), "alice")).await;
    let own = world.node.send(costly().bearer(&world.issuer.token("alice"))).await;
    assert_eq!(own.problem_code(), "too_many_requests");
    world.node.ok(for_user(look(), "carol")).await;

    for (request, code) in [
        (Request::new("DELETE", world.bob.path("?registration=1")), "scope_missing"),
        (Request::get(world.bob.path("/prekeys")), "signature_missing"),
        (Request::json("PUT", path::device_list(&world.bob.user), &json!({})), "user_mismatch"),
    ] {
        assert_eq!(world.node.send(for_user(request, "bob")).await.problem_code(), code);
    }
}

#[tokio::test]
async fn with_user_tokens_a_token_is_enough_for_every_device_of_its_user_that_does_not_sign() {
    let world = World::with(1, |config| {
        let Auth::Tokens(tokens) = &mut config.auth else { unreachable!() };
        tokens.devices = DeviceAuth::UserToken;
    })
    .await;
    let [bob, carol] = ["bob", "carol"].map(|user| world.issuer.token(user));
    let identity = json!({"kind": "ed25519", "key": world.issuer.public()["x"]});
    let register = |user, device| {
        let body = json!({"seq": 1, "identity_key": identity});
        Request::json("PUT", format!("/v1/users/{user}/devices/{device}"), &body)
    };
    let status = |user| Request::get(format!("/v1/users/{user}/devices/1/prekeys"));
    world.node.ok(register("carol", 1).bearer(&carol)).await;
    world.node.ok(status("carol").bearer(&carol)).await;
    let second = register("carol", 2).edit(|body| {
        body["identity_key"]["key"] = Issuer::with(1, "").public()["x"].take();
    });
    world.node.ok(second.bearer(&carol)).await;
    let cases = vec![
        case("of another user", status("carol").bearer(&bob), "signature_missing"),
        case("for another user", register("carol", 3).bearer(&bob), "user_mismatch"),
        case("a device that signs", status("bob").bearer(&bob), "signature_missing"),
        case("beside a device that signs", register("bob", 2).bearer(&bob), "signature_missing"),
    ];
    world.refuse_all(cases).await;
}
