//! What a thief with a token can and cannot leave behind, through real tokens and signatures.

use oncekey_api::path;
use oncekey_types::{AccessKey, DeviceId, Seq};
use oncekey_x3dh::device_list::FIRST_PREV_HASH;
use serde_json::json;

use crate::support::{Device, Request, World, case, credentials::BACKEND_KEY};

/// A device of `user` with this `id`, and with other keys than [`Device::new`] gives it.
fn impostor(user: &str, id: u32) -> Device {
    let mut device = Device::new(user, 1000 + id);
    device.device = DeviceId(id);
    device
}

/// A world whose operator gives devices time to object to a reset of the account key.
async fn with_waiting_period() -> World {
    World::with(3, |config| config.node.policy.account_key_reset_wait_ms = 60 * 60 * 1000).await
}

async fn register(world: &World, device: &mut Device) {
    let token = world.issuer.token(device.user.as_str());
    world.node.ok(device.register(0).signed(device).bearer(&token)).await;
}

#[tokio::test]
async fn a_listed_device_objects_to_a_thief_who_has_taken_the_id_of_a_lost_one() {
    let world = with_waiting_period().await;
    let node = &world.node;
    let lost = &world.bob;
    let bobs = world.issuer.token("bob");
    let approved = world
        .issuer
        .token_with("bob", |_, claims| claims["scope"] = "oncekey:reset-account-key".into());
    let put = |list| Request::json("PUT", path::device_list(&lost.user), &list);
    let mut left = Device::new("bob", 2);
    let mut thief = impostor("bob", 1);
    register(&world, &mut left).await;
    let (first, hash) = lost.device_list_of(&[lost, &left], Seq(1), FIRST_PREV_HASH);
    node.ok(put(first).signed(lost).bearer(&bobs)).await;
    node.ok(lost.unlink().bearer(&world.issuer.erase_token())).await;
    register(&world, &mut thief).await;

    // He cannot become listed by naming the public keys of the lost device as his.
    let copy = Device::new("bob", 1).register(0);
    let copy = copy.edit(|body| body["replace_identity_key"] = true.into());
    let reply = node.send(copy.signed(&thief).bearer(&bobs)).await;
    assert_eq!(reply.problem_code(), "invalid_key", "{reply:?}");

    let account_key_reset = put(thief.device_list(Seq(2), hash).0).signed(&thief);
    let waits = node.ok(account_key_reset.clone().bearer(&approved)).await.json();
    assert!(waits["valid_from"].is_number(), "{waits}");
    let counts = async || node.ok(left.count_with_ids().signed(&left)).await.json();
    assert_eq!(counts().await["account_key_reset"]["device"], 1);

    // Nor does he escape by registering again between the count and the objection.
    let objection = thief.unlink().signed(&left);
    register(&world, &mut thief).await;
    node.ok(account_key_reset.clone().bearer(&approved)).await;
    node.ok(objection).await;
    assert!(counts().await["account_key_reset"].is_null());
    register(&world, &mut thief).await;
    assert_eq!(
        node.send(account_key_reset.bearer(&bobs)).await.problem_code(),
        "account_key_mismatch"
    );
}

#[tokio::test]
async fn a_token_for_a_reset_removes_a_device_only_if_nobody_may_object() {
    for (world, removes) in [(World::new().await, true), (with_waiting_period().await, false)] {
        let approved = world
            .issuer
            .token_with("bob", |_, claims| claims["scope"] = "oncekey:reset-account-key".into());
        let reply = world.node.send(world.bob.unlink().bearer(&approved)).await;
        assert_eq!(reply.status < 300, removes, "{reply:?}");
    }
}

#[tokio::test]
async fn a_token_alone_does_nothing_to_a_user_whose_devices_sign() {
    let mut world = World::new().await;
    let first = world.issuer.device_token("bob", 1);
    let second = world.issuer.device_token("bob", 2);
    let mut thief = impostor("bob", 1);
    let replace = thief.publish(1).edit(|body| body["replace_identity_key"] = true.into());
    let refill = thief.publish(1).edit(|body| body["identity_key"] = json!(null));
    let requests = [
        ("replace", replace.bearer(&first)),
        ("refill", refill.bearer(&first)),
        ("add a device", impostor("bob", 2).publish(1).bearer(&second)),
        ("upload", world.bob.add(1).bearer(&first)),
        ("rotate", world.bob.rotate().bearer(&first)),
        ("remove", thief.unlink().bearer(&first)),
        ("register", world.bob.register(1).bearer(&first)),
        ("access key", thief.put_access_key(&AccessKey::from_bytes([1; 16])).bearer(&first)),
        ("events", Request::get(path::events(&thief.user, thief.device)).bearer(&first)),
    ];
    let cases = requests.map(|(name, request)| case(name, request, "request_signature_missing"));
    world.refuse_all(cases.into()).await;

    world.node.ok(world.bob.unlink().signed(&world.bob)).await;
    let reply = world.node.send(impostor("bob", 1).publish(1).bearer(&first)).await;
    assert_eq!(reply.problem_code(), "request_signature_missing", "not without devices either");
}

#[tokio::test]
async fn only_a_signing_device_itself_sees_its_ids_and_a_pending_reset() {
    let world = with_waiting_period().await;
    let World { node, issuer, bob } = &world;
    let (list, hash) = bob.first_device_list();
    let put = |list| Request::json("PUT", path::device_list(&bob.user), &list);
    node.ok(put(list).signed(bob).bearer(&issuer.token("bob"))).await;

    let mut thief = impostor("bob", 2);
    register(&world, &mut thief).await;
    let approved =
        issuer.token_with("bob", |_, claims| claims["scope"] = "oncekey:reset-account-key".into());
    node.ok(put(thief.device_list(Seq(2), hash).0).signed(&thief).bearer(&approved)).await;

    let own = node.ok(bob.count_with_ids().signed(bob)).await.json();
    assert_eq!(own["pools"][0]["ids"], json!([[1, 3]]));
    assert_eq!(own["account_key_reset"]["device"], 2);

    let token = issuer.device_token("bob", 1);
    for credential in [token.as_str(), BACKEND_KEY] {
        let counts = node.ok(bob.count_with_ids().bearer(credential)).await.json();
        assert_eq!(counts["pools"], json!([{"kind": "x25519", "count": 3, "low_watermark": 20}]));
        assert!(counts["account_key_reset"].is_null(), "{counts}");
    }

    let forged = bob.count_with_ids().signed(&thief);
    let cases = vec![
        case("another device", forged.clone().bearer(&token), "request_signature_invalid"),
        case("no signature", bob.count_with_ids(), "token_missing"),
    ];
    world.refuse_all(cases).await;
    let by_backend = node.send(forged.bearer(BACKEND_KEY)).await;
    assert!(!by_backend.body.contains("\"ids\""), "{by_backend:?}");
}

#[tokio::test]
async fn a_stolen_device_token_does_not_make_its_user_one_whose_devices_sign() {
    let World { node, issuer, bob } = World::new().await;
    let token = issuer.device_token("carol", 1);
    let mut phone = Device::new("carol", 1);
    let mut thief = impostor("carol", 2);
    node.ok(phone.publish(1).bearer(&token)).await;
    let reply = node.send(thief.put_first_device_list().bearer(&token)).await;
    assert_eq!(reply.problem_code(), "account_uses_tokens");
    node.ok(phone.unlink().bearer(&token)).await;
    let (list, _) = thief.first_device_list();
    let with_list = thief.register(0).edit(|body| body["device_list"] = list);
    for request in [thief.register(0), with_list] {
        let reply = node.send(request.signed(&thief).bearer(&token)).await;
        assert_eq!(reply.problem_code(), "account_uses_tokens");
    }

    node.ok(phone
        .publish(1)
        .edit(|body| body["replace_identity_key"] = true.into())
        .bearer(&token))
        .await;
    let fetch = Request::fetch(phone.bundles_path(), "k", &json!({}));
    let fetched = node.ok(fetch.bearer(&issuer.token(bob.user.as_str()))).await.json();
    assert_eq!(fetched["bundles"][0]["one_time_prekeys"][0]["status"], "issued", "{fetched}");

    // The account system can approve the change.
    node.ok(phone.unlink().bearer(&token)).await;
    let approved = issuer
        .token_with("carol", |_, claims| claims["scope"] = "oncekey:reset-account-key".into());
    node.ok(thief.register(0).signed(&thief).bearer(&approved)).await;
}

#[tokio::test]
async fn without_a_device_list_the_oldest_device_removes_a_thiefs_with_a_token() {
    let world = World::new().await;
    let bobs = world.issuer.token("bob");
    let mut thief = impostor("bob", 2);
    register(&world, &mut thief).await;
    let cases = vec![
        case("he reinstalls without a token", thief.reinstall().signed(&thief), "token_missing"),
        case(
            "he removes the oldest",
            world.bob.unlink().signed(&thief).bearer(&bobs),
            "removal_not_allowed",
        ),
        case("the oldest has no token", thief.unlink().signed(&world.bob), "removal_not_allowed"),
    ];
    world.refuse_all(cases).await;
    world.node.ok(thief.unlink().signed(&world.bob).bearer(&bobs)).await;
}
