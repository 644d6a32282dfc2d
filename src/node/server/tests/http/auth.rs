//! Who may do what: what missing, wrong and foreign credentials get, and that they change nothing.

use oncekey_api::path;
use oncekey_server::config::Auth;
use oncekey_types::{AccessKey, BackupId, Epoch};
use serde_json::json;

use crate::support::{
    Case, Device, Fixture, Request, World, case,
    credentials::{Issuer, Signing, params},
    device::now,
    libsignal::now_ms,
};

/// What a request that needs a token gets without a good one.
fn bad_tokens(of: &str, good: &Request, issuer: &Issuer) -> Vec<Case> {
    let expired = issuer.token_with("bob", |_, claims| claims["exp"] = (now().0 - 60).into());
    let basic = good.clone().header("Authorization", "Basic Ym9iOmJvYg==");
    vec![
        case(format!("{of}, none"), good.clone().without("Authorization"), "token_missing"),
        case(format!("{of}, a password"), basic, "token_invalid"),
        case(format!("{of}, not a token"), good.clone().bearer("x"), "token_invalid"),
        case(format!("{of}, expired"), good.clone().bearer(&expired), "token_expired"),
    ]
}

#[tokio::test]
async fn a_fetch_needs_a_good_token_and_nothing_else() {
    let world = World::new().await;
    let fetch = Request::fetch(world.bob.bundles_path(), "k", &json!({}));
    let user = Request::get(world.bob.user_path());
    let many = Request::fetch(path::BUNDLES, "k", &json!({"users": [{"user": "bob"}]}));
    let users = Request::json("POST", path::USERS, &json!({"users": ["bob"]}));
    for (of, request) in
        [("fetch", fetch.clone()), ("user", user), ("fetch of many", many), ("users", users)]
    {
        world.refuse_all(bad_tokens(of, &request, &world.issuer)).await;
    }
    let signed = fetch.clone().signed(&world.bob);
    world.refuse_all(vec![case("by signature", signed, "token_missing")]).await;

    let alice = world.issuer.token("alice");
    let first = world.node.send(fetch.clone().bearer(&alice)).await.json();
    assert_eq!(first["bundles"][0]["one_time_prekeys"][0]["prekey"]["id"], 1);
    let claimed = fetch.bearer(&world.issuer.token("mallory")).header("Oncekey-Caller", "alice");
    let other = world.node.send(claimed).await.json();
    assert_eq!(other["repeated"], false, "the caller is who the token says: {other}");
}

#[tokio::test]
async fn a_first_registration_needs_the_users_token_and_a_signature_of_the_key_it_brings() {
    let world = World::new().await;
    let carol = world.issuer.token("carol");
    let mallory = world.issuer.token("mallory");
    let mut device = Device::new("carol", 1);
    let unsigned = device.register(2);
    let good = unsigned.clone().signed(&device).bearer(&carol);
    world.refuse_all(bad_tokens("registration", &good, &world.issuer)).await;
    let by_other = |signing: &mut Signing| signing.sign_by(&Device::new("carol", 2).authentication);
    let by_other = unsigned.clone().signed_with(&device, by_other).bearer(&carol);
    let erasing = good.clone().bearer(&world.issuer.erase_token());
    let cases = vec![
        case("of another user", good.clone().bearer(&mallory), "user_mismatch"),
        case("a token for erasing", erasing, "scope_missing"),
        case(
            "not signed",
            unsigned.bearer(&world.issuer.device_token("carol", 1)),
            "request_signature_missing",
        ),
        case("another key", by_other, "request_signature_invalid"),
    ];
    world.refuse_all(cases).await;
    let reply = world.node.send(Request::get(device.user_path()).bearer(&carol)).await;
    assert_eq!(reply.problem_code(), "unknown_user", "nothing was registered");
    world.node.ok(good.clone()).await;
    assert_eq!(world.node.send(good).await.status, 200, "it can be sent again");
}

#[tokio::test]
async fn a_token_that_names_a_device_is_enough_for_that_device_only() {
    let world = World::new().await;
    let token = |user, device| world.issuer.device_token(user, device);
    let mut phone = Device::new("carol", 1);
    for request in [phone.publish(1), phone.count()] {
        let with = |token: String| request.clone().bearer(&token);
        let mut cases = bad_tokens("keys", &request, &world.issuer);
        cases.extend([
            case("no device", with(world.issuer.token("carol")), "scope_missing"),
            case("another device", with(token("carol", 2)), "scope_missing"),
            case("another user", with(token("bob", 1)), "user_mismatch"),
        ]);
        world.refuse_all(cases).await;
        world.node.ok(with(token("carol", 1))).await;
    }

    let cases = vec![
        case("by an unknown key", phone.publish(1).signed(&phone), "token_missing"),
        case(
            "a registration",
            phone.register(1).bearer(&token("carol", 1)),
            "request_signature_missing",
        ),
    ];
    world.refuse_all(cases).await;
}

#[tokio::test]
async fn a_forged_signature_does_not_make_a_token_enough_for_another_device() {
    let world = World::new().await;
    let mut phone = Device::new("carol", 1);
    world.node.ok(phone.publish(1).bearer(&world.issuer.device_token("carol", 1))).await;

    let token = world.issuer.device_token("carol", 2);
    let cases = [phone.count(), phone.publish(1), phone.unlink()].map(|request| {
        case("forged", request.signed(&phone).bearer(&token), "request_signature_invalid")
    });
    world.refuse_all(cases.into()).await;
}

#[tokio::test]
async fn a_device_with_a_token_is_removed_by_itself_or_by_the_oldest_one() {
    let World { node, issuer, .. } = World::new().await;
    let token = |device| issuer.device_token("carol", device);
    let [mut phone, mut laptop, mut tablet] = [5, 1, 2].map(|id| Device::new("carol", id));
    for device in [&mut phone, &mut laptop, &mut tablet] {
        node.ok(device.publish(1).bearer(&token(device.device.0))).await;
    }
    let user = Request::get(phone.user_path()).bearer(&token(5));
    let devices = async || node.ok(user.clone()).await.json()["devices"].as_array().unwrap().len();

    let cases = vec![
        case("by a newer device", phone.unlink().bearer(&token(1)), "removal_not_allowed"),
        case("by the second oldest", tablet.unlink().bearer(&token(1)), "removal_not_allowed"),
        case("by an unknown device", laptop.unlink().bearer(&token(9)), "removal_not_allowed"),
        case("by no device", laptop.unlink().bearer(&issuer.token("carol")), "scope_missing"),
        case("by Bob", laptop.unlink().bearer(&issuer.device_token("bob", 5)), "user_mismatch"),
    ];
    node.refuse_all(cases, devices).await;

    node.ok(laptop.unlink().bearer(&token(5))).await;
    node.ok(tablet.unlink().bearer(&token(2))).await;
    assert_eq!(devices().await, 1);
}

/// "é" as one character, and as an "e" with an accent.
#[tokio::test]
async fn a_name_in_another_unicode_form_is_refused_wherever_it_is_given() {
    let world = World::new().await;
    let one = "jos\u{e9}";
    let two = "jose\u{301}";
    let bobs = world.issuer.token("bob");
    let many = |name: &str| {
        let fetch = Request::fetch(path::BUNDLES, "k", &json!({"users": [{"user": name}]}));
        fetch.bearer(&bobs)
    };
    let fetch = Request::fetch("/v1/users/jose%CC%81/bundles", "k", &json!({})).bearer(&bobs);
    let cases = vec![
        case("in a path", fetch, "malformed_path"),
        case("in a body", many(two), "invalid_body"),
        case("in a token", many(one).bearer(&world.issuer.token(two)), "token_invalid"),
    ];
    world.refuse_all(cases).await;
    let reply = world.node.send(many(one)).await.json();
    assert_eq!(reply["results"][0]["problem"]["code"], "unknown_user", "{reply}");
}

#[tokio::test]
async fn a_registered_device_is_replaced_by_its_own_key_only() {
    let mut world = World::new().await;
    let bobs = world.issuer.token("bob");
    // Has Bob's token, but not the key of his device.
    let mut thief = Device::new("bob", 1);
    thief.authentication = Device::new("bob", 7).authentication;
    let same_identity = thief.register(1).signed(&thief);
    let other_identity = thief.reinstall().signed(&thief);
    let cases = vec![
        case("without a token", same_identity.clone(), "token_missing"),
        case("the same identity", same_identity.bearer(&bobs), "request_signature_invalid"),
        case("another identity", other_identity.bearer(&bobs), "request_signature_invalid"),
    ];
    world.refuse_all(cases).await;

    let registration =
        async |world: &World| world.look().await[0]["devices"][0]["installation"].take();
    let first = registration(&world).await;
    world.node.ok(world.bob.register(1).signed(&world.bob)).await;
    assert_eq!(registration(&world).await, first, "the same keys are the same installation");
    world.node.ok(world.bob.reinstall().signed(&world.bob)).await;
    assert_ne!(registration(&world).await, first);
}

#[tokio::test]
async fn a_change_of_the_authentication_key_is_signed_by_the_old_key_and_its_retry_by_the_new() {
    let mut world = World::new().await;
    let old = Device::new("bob", 1);
    world.bob.authentication = Device::new("bob", 9).authentication;
    let change = world.bob.register(2).bearer(&world.issuer.token("bob"));
    world.node.ok(change.clone().signed(&old)).await;

    let by_old_key = change.clone().signed(&old);
    world.refuse_all(vec![case("the old key", by_old_key, "request_signature_invalid")]).await;
    let [_, counts] = world.look().await;
    world.node.ok(change.signed(&world.bob)).await;
    assert_eq!(world.look().await[1], counts);
}

#[tokio::test]
async fn a_device_whose_clock_is_minutes_off_is_served_and_one_further_off_learns_by_how_much() {
    let world = World::new().await;
    let at = |created| {
        let count = world.bob.count();
        count.signed_with(&world.bob, |signature| signature.params = params("bob/1", created, 60))
    };
    let now = now().0;
    for created in [now - 9 * 60, now + 9 * 60] {
        world.node.ok(at(created)).await;
    }
    for (created, detail) in [
        (now - 8 * 3600, "your clock is 480 minutes behind"),
        (now + 8 * 3600 + 30, "your clock is 480 minutes ahead"),
    ] {
        let reply = world.node.send(at(created)).await;
        assert_eq!(reply.problem_code(), "request_signature_expired");
        assert!(reply.body.contains(detail), "{reply:?}");
    }
}

/// Wrong signatures of a request by `bob`.
fn bad_signatures(request: &Request, bob: &Device) -> Vec<Case> {
    let now = now().0;
    let mut cases = vec![
        case("none", request.clone(), "request_signature_missing"),
        case(
            "input alone",
            request.clone().signed(bob).without("Signature"),
            "request_signature_missing",
        ),
    ];
    let mut add = |name, code, edit: &dyn Fn(&mut Signing)| {
        let request = request.clone().signed_with(bob, |signing| edit(signing));
        cases.push(case(name, request, code));
    };
    let invalid = "request_signature_invalid";
    for (name, value) in [
        ("@method", "PATCH"),
        ("@authority", "elsewhere"),
        ("@path", "/v1/users/bob/devices/2"),
        ("@query", "?time=99"),
        ("content-digest", "sha-256=:AAAA:"),
    ] {
        add(format!("over another {name}"), invalid, &|signature| signature.set(name, value));
        add(format!("without {name}"), invalid, &|signature| {
            signature.components.retain(|(component, _)| *component != name)
        });
    }
    for (from, to) in [
        (";keyid=\"bob/1\"", ""),
        (";alg=\"ed25519\"", ""),
        (";tag=\"oncekey\"", ""),
        ("tag=\"oncekey\"", "tag=\"else\""),
        ("ed25519", "rsa-pss-sha512"),
        (";alg", ";nonce=\"1\";alg"),
        ("bob/1", "bob/2"),
        ("bob/1", "alice/1"),
    ] {
        add(format!("{to:?} for {from:?}"), invalid, &|signature| {
            signature.params = signature.params.replace(from, to)
        });
    }
    add("another order".into(), invalid, &|signature| signature.components.swap(0, 1));
    add("one component more".into(), invalid, &|signature| {
        signature.components.push(("content-type", "application/json".into()));
    });
    let other = Device::new("bob", 2).authentication;
    add("by another device's key".into(), invalid, &|signature| signature.sign_by(&other));
    add("63 bytes".into(), invalid, &|signature| signature.signature = Some(vec![7; 63]));
    // A device must not have one key for both; this one has.
    let seed = bob.identity.to_seed().unwrap();
    let identity = oncekey_x3dh::keys::AuthenticationKeyPair::from_seed(&seed);
    add("by the identity key".into(), invalid, &|signature| signature.sign_by(&identity));
    for (name, created, valid_s) in [
        ("too old", now - 700, 60),
        ("of the future", now + 640, 60),
        ("valid for 61 seconds", now, 61),
        ("over before it began", now, 0),
    ] {
        add(name.into(), "request_signature_expired", &|signature| {
            signature.params = params("bob/1", created, valid_s)
        });
    }
    let signed = || request.clone().signed(bob);
    cases.push(case("no digest", signed().without("Content-Digest"), invalid));
    cases.push(case("not structured", signed().header("Signature-Input", "((("), invalid));
    cases
}

/// What nginx does with `proxy_pass http://node/;`.
#[tokio::test]
async fn a_proxy_may_decode_the_path_of_a_signed_request() {
    let World { node, issuer, .. } = World::new().await;
    for name in ["@bob:example.org", "+49 (0)!", "j.doe", "jos\u{e9}"] {
        let mut device = Device::new(name, 1);
        let token = issuer.token(name);
        let mut request = device.register(1).signed(&device).bearer(&token);
        for (encoded, decoded) in
            [("%40", "@"), ("%3A", ":"), ("%2B", "+"), ("%28", "("), ("%21", "!")]
        {
            request.target = request.target.replace(encoded, decoded);
        }
        node.ok(request).await;
    }
    let mut device = Device::new("a/b", 1);
    let mut request = device.register(1).signed(&device).bearer(&issuer.token("a/b"));
    request.target = request.target.replace("%2F", "/");
    let reply = node.send(request).await;
    assert_eq!(reply.problem_code(), "not_found");
    assert!(reply.body.contains("no proxy"), "{reply:?}");
}

#[tokio::test]
async fn what_a_device_writes_or_reads_needs_its_signature() {
    let mut world = World::new().await;
    let token = world.issuer.device_token("bob", 1);
    let rotate = world.bob.rotate().bearer(&token);
    world.refuse_all(bad_signatures(&rotate, &world.bob)).await;
    let bobs = world.bob.unlink().bearer(&world.issuer.token("bob"));
    world.refuse_all(vec![case("removal by token", bobs, "scope_missing")]).await;
    let count = world.bob.count().signed(&world.bob);
    let count = Request { target: world.bob.count_with_ids().target, ..count };
    world.refuse_all(vec![case("an added query", count, "request_signature_invalid")]).await;
    for (of, request) in [
        ("removal", world.bob.unlink()),
        ("access key", world.bob.put_access_key(&AccessKey::from_bytes([1; 16]))),
        ("report", Request::json("POST", path::REPORTS, &json!({"replay": 1}))),
        ("events", Request::get(path::events(&world.bob.user, world.bob.device))),
    ] {
        let other = Device::new("bob", 2).authentication;
        let by_other = request.clone().signed_with(&world.bob, |signing| signing.sign_by(&other));
        let cases = vec![
            case(of, request, "request_signature_missing"),
            case(format!("{of} by another key"), by_other, "request_signature_invalid"),
        ];
        world.refuse_all(cases).await;
    }
}

#[tokio::test]
async fn a_body_that_was_changed_on_the_way_is_refused() {
    let mut world = World::new().await;
    let signed = world.bob.add(1).signed(&world.bob);
    let changed = signed.clone().edit(|body| body["time"] = now_ms().into());
    // The digest fits the new body, but the signature does not cover it.
    let fitting = changed.clone().signed(&world.bob);
    let (_, digest) = fitting.headers.iter().find(|(name, _)| name == "Content-Digest").unwrap();
    let with_digest = changed.clone().header("Content-Digest", digest);
    let cases = vec![
        case("another body", changed, "request_signature_invalid"),
        case("another body and digest", with_digest.clone(), "token_missing"),
        case(
            "with a token",
            with_digest.bearer(&world.issuer.token("bob")),
            "request_signature_invalid",
        ),
    ];
    world.refuse_all(cases).await;
    world.node.ok(signed).await;
}

#[tokio::test]
async fn a_publish_that_is_replayed_changes_no_key() {
    let mut world = World::new().await;
    let writes = [world.bob.add(2), world.bob.register(2), world.bob.add(2), world.bob.rotate()];
    let writes = writes.map(|write| write.signed(&world.bob));
    for write in &writes {
        world.node.ok(write.clone()).await;
    }
    let fetch = Request::fetch(world.bob.bundles_path(), "k", &json!({}));
    world.node.ok(fetch.bearer(&world.issuer.token("alice"))).await;

    let [_, counts] = world.look().await;
    let mut statuses = Vec::new();
    for write in writes {
        statuses.push(world.node.send(write).await.status);
        assert_eq!(world.look().await[1], counts);
    }
    assert_eq!(statuses, [409, 409, 200, 200]);
}

#[tokio::test]
async fn a_device_is_removed_by_itself_by_an_operator_or_by_a_listed_device_when_it_is_not_listed()
{
    let mut world = World::new().await;
    let plain = world.bob.unlink();
    let bobs = world.issuer.token("bob");
    let eve = world.issuer.token("eve");
    // The thief was registered with Bob's stolen token.
    let mut laptop = Device::new("bob", 2);
    let mut thief = Device::new("bob", 7);
    for device in [&mut laptop, &mut thief] {
        world.node.ok(device.register(0).signed(device).bearer(&bobs)).await;
    }
    let by = |device: &Device| world.bob.unlink().signed(device).bearer(&bobs);
    let put = Device::put_first_device_list;
    let mut another = Device::new("bob", 8);
    let with_list =
        another.register(0).edit(|body| body["device_list"] = another.first_device_list().0);
    let cases = vec![
        case("nobody", plain.clone(), "request_signature_missing"),
        case(
            "from before",
            world.bob.unlink_at(now_ms() - 60_000).signed(&world.bob),
            "stale_write",
        ),
        case("its user alone", plain.clone().bearer(&bobs), "scope_missing"),
        case("another user", plain.clone().bearer(&eve), "user_mismatch"),
        case("another device of its user", by(&thief), "removal_not_allowed"),
        case("a list without a token", put(&laptop), "token_missing"),
        case("a list by another user", put(&laptop).bearer(&eve), "user_mismatch"),
        case("a first list by token alone", put(&thief).bearer(&bobs), "request_signature_missing"),
        case(
            "by a later device",
            put(&thief).signed(&thief).bearer(&bobs),
            "request_signature_missing",
        ),
        case(
            "with a later device",
            with_list.signed(&another).bearer(&bobs),
            "request_signature_missing",
        ),
    ];
    world.refuse_all(cases).await;

    // A list that names the laptop alone.
    world.node.ok(put(&laptop).signed(&world.bob).bearer(&bobs)).await;
    let listed = laptop.unlink().signed(&world.bob).bearer(&bobs);
    let cases = vec![
        case("an unlisted device, by token", plain.clone().bearer(&bobs), "scope_missing"),
        case("an unlisted device, by another", by(&thief), "removal_not_allowed"),
        case("a listed device", listed, "removal_not_allowed"),
    ];
    world.refuse_all(cases).await;
    world.node.ok(world.bob.unlink().signed(&laptop)).await;
    // Only callers with a token learn that the device is gone.
    let count = world.bob.count().signed(&world.bob);
    let reply = world.node.send(count.clone()).await;
    assert_eq!(reply.problem_code(), "request_signature_invalid", "{reply:?}");
    assert_eq!(world.node.send(count.bearer(&bobs)).await.problem_code(), "unknown_device");

    world.node.ok(world.bob.register(1).signed(&world.bob).bearer(&bobs)).await;
    world.node.ok(world.bob.unlink().bearer(&world.issuer.erase_token())).await;
    world.node.ok(world.bob.register(1).signed(&world.bob).bearer(&bobs)).await;
    world.node.ok(world.bob.unlink().signed(&world.bob)).await;
}

/// Anyone who saw the request can send it again while its signature is valid.
#[tokio::test]
async fn a_removal_that_is_replayed_does_not_remove_the_next_installation() {
    let World { node, issuer, bob } = World::new().await;
    let bobs = issuer.token("bob");
    node.ok(bob.put_first_device_list().signed(&bob).bearer(&bobs)).await;
    let mut phone = Device::new("bob", 2);
    node.ok(phone.register(1).signed(&phone).bearer(&bobs)).await;
    let removal = phone.unlink().signed(&bob);
    for _ in 0..2 {
        node.ok(removal.clone()).await;
    }
    node.ok(phone.register(1).signed(&phone).bearer(&bobs)).await;
    let cases = vec![case("the same again", removal, "stale_write")];
    let shown = Request::get(bob.user_path()).bearer(&bobs);
    node.refuse_all(cases, async || node.send(shown.clone()).await.json()).await;
}

/// A restored cluster may have lost the user's list, and a thief must not put the next one.
#[tokio::test]
async fn in_a_restored_cluster_the_first_device_list_takes_the_same_signature() {
    let issuer = Issuer::new();
    let node = Fixture::start_with(|config| config.auth = issuer.auth()).await;
    let backup = BackupId([7; 16]);
    let epoch = Epoch(now_ms());
    let begin = json!({"backup": backup, "cluster_version": 1, "epoch": epoch});
    for request in [
        Request::json("POST", path::RESTORE, &begin),
        Request::new("POST", path::restore_end(backup, epoch)),
    ] {
        let reply = node.ask_admin(request).await;
        assert_eq!(reply.status, 200, "{reply:?}");
    }
    let bobs = issuer.token("bob");
    let mut bob = Device::new("bob", 1);
    let mut thief = Device::new("bob", 7);
    for device in [&mut bob, &mut thief] {
        let register = device.register(0).edit(|body| body["epoch"] = json!(epoch));
        node.ok(register.signed(device).bearer(&bobs)).await;
    }
    let put = |by: &Device| by.put_first_device_list().signed(by).bearer(&bobs);
    assert_eq!(node.send(put(&thief)).await.problem_code(), "request_signature_missing");
    node.ok(put(&bob)).await;
}

#[tokio::test]
async fn a_signature_is_good_at_the_cluster_that_it_names_and_at_no_other() {
    let issuer = Issuer::new();
    let node = Fixture::start_with(|config| {
        config.auth = issuer.auth();
        let Auth::Tokens(tokens) = &mut config.auth else { unreachable!() };
        tokens.allowed_hosts.clear();
    })
    .await;
    let mut bob = Device::new("bob", 1);
    let register = bob.register(1).bearer(&issuer.token("bob"));
    let to = |host: &str| {
        let signed = register.clone().signed_with(&bob, |signing| signing.set("@authority", host));
        signed.header("Host", host)
    };
    let reply = node.send(to("another.example:8080")).await;
    assert_eq!(reply.problem_code(), "request_signature_invalid");
    for part in ["another.example:8080", "node-1.example:8080", "auth.allowed_hosts"] {
        assert!(reply.body.contains(part), "{reply:?}");
    }
    // The public address of its one member.
    node.ok(to("node-1.example:8080")).await;
}

/// Somebody has had Bob's token for a moment, and has registered a device.
#[tokio::test]
async fn a_token_stolen_once_does_not_take_over_an_account() {
    let mut world = World::new().await;
    let bobs = world.issuer.token("bob");
    let mut thief = Device::new("bob", 7);
    world.node.ok(thief.register(0).signed(&thief).bearer(&bobs)).await;
    let list = |thief: &mut Device| {
        let (list, _) = thief.first_device_list();
        thief.register(0).edit(|body| body["device_list"] = list).signed(thief)
    };

    // Bob's device stays the older one when it is installed again.
    world.node.ok(world.bob.reinstall().signed(&world.bob)).await;
    let cases = vec![
        case("without a token", list(&mut thief), "token_missing"),
        case("with one", list(&mut thief).bearer(&bobs), "request_signature_missing"),
    ];
    world.refuse_all(cases).await;

    // When Bob replaces his device, the thief's is the oldest, and the token has expired.
    let mut new = Device::new("bob", 2);
    world.node.ok(new.register(0).signed(&new).bearer(&bobs)).await;
    world.node.ok(world.bob.unlink().signed(&world.bob)).await;
    let reply = world.node.send(list(&mut thief)).await;
    assert_eq!((reply.status, reply.problem_code().as_str()), (401, "token_missing"), "{reply:?}");

    // An operator removes the thief's device, and Bob's is the oldest again.
    assert_eq!(world.node.ask_admin(thief.unlink()).await.status, 204);
    world.node.ok(new.put_first_device_list().signed(&new).bearer(&bobs)).await;
}
