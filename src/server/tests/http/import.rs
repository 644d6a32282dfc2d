//! Importing a device: all or nothing, resumed after any write, and never against what has happened since.

use oncekey_api::path;
use oncekey_server::config::{Auth, auth::DeviceAuth};
use oncekey_state_machine::{
    command::{AddOneTimePreKeys, Command, Credentials, Register, Token, WriteTag},
    outcome::Outcome,
    query::{Query, QueryResult},
};
use oncekey_types::{ByteString, Epoch, PreKeyKind, Seq, key::OneTimePreKey, limits};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::support::{Device, Fixture, LONG, Reply, Request, World};

/// The line of a device with so many one-time prekeys.
fn line(device: &mut Device, prekeys: u32) -> Value {
    let identity = ByteString::from(*device.identity.public().as_bytes());
    json!({
        "user": device.user, "device": device.device, "registration_id": 4711,
        "identity_key": {"kind": "ed25519", "key": identity},
        "signed_prekey": device.signed_prekey(),
        "pools": [{"kind": "ml-kem-1024"}, {"kind": "x25519", "one_time_prekeys": device.prekeys(prekeys)}],
    })
}

fn request(line: &Value) -> Request {
    Request::json("POST", path::IMPORT, line)
}

/// Imports a line, and expects that a dry run has foretold the reply.
async fn import(node: &Fixture, line: &Value) -> Reply {
    let foretold = node.ask_admin(Request::json("POST", path::IMPORT_DRY_RUN, line)).await;
    let reply = node.ask_admin(request(line)).await;
    assert_eq!(foretold.body, reply.body);
    reply
}

async fn is_repeated(node: &Fixture, line: &Value) -> bool {
    let reply = import(node, line).await;
    reply.json()["repeated"].as_bool().unwrap_or_else(|| panic!("{reply:?}"))
}

/// The code and the pointer with which a line is refused.
async fn refusal(node: &Fixture, line: &Value) -> String {
    let reply = import(node, line).await;
    format!("{} {}", reply.problem_code(), reply.json()["pointer"].as_str().unwrap_or_default())
}

/// The commands that import a [`line`], so that a test can stop between them as a crash would. Their
/// digest comes from a complete import into the cluster `scratch`.
async fn commands(scratch: &Fixture, device: &Device, line: &Value) -> Vec<Command> {
    assert_eq!(scratch.ask_admin(request(line)).await.status, 200);
    let query = Query::Peek { user: device.user.clone(), devices: None };
    let read = scratch.raft.query(&query, Instant::now() + LONG).await.unwrap();
    let QueryResult::Peek(Some(peeked)) = read.answer else { panic!("{read:?}") };
    let imported = &peeked.devices[0];

    let register = Register {
        tag: imported.registered_with,
        info: imported.info.clone(),
        authentication_key: ByteString::default(),
        authentication_signature: ByteString::default(),
        by: Credentials { signer: None, token: Token::Import },
        ..Register::sample(device.user.clone(), device.device, [])
    };
    let upload = |seq, kind, keys: &[OneTimePreKey]| {
        Command::AddOneTimePreKeys(AddOneTimePreKeys {
            user: device.user.clone(),
            device: device.device,
            tag: WriteTag { seq: Seq(seq), ..imported.registered_with },
            registration: imported.registration,
            kind,
            replace: keys.is_empty(),
            one_time_prekeys: keys.to_vec(),
            expires: Vec::new(),
            last_resort: None,
            epoch: Epoch::FIRST,
        })
    };

    let keys = line["pools"][1]["one_time_prekeys"].clone();
    let keys: Vec<OneTimePreKey> = serde_json::from_value(keys).unwrap();
    let mut commands =
        vec![Command::Register(register.into()), upload(2, PreKeyKind::MlKem1024, &[])];
    for (seq, part) in (3..).zip(keys.chunks(limits::UPLOAD_MAX)) {
        commands.push(upload(seq, PreKeyKind::X25519, part));
    }
    commands
}

async fn is_accepted(node: &Fixture, command: &Command) -> bool {
    let user = command.user().unwrap();
    let committed = node.raft.write(user, command.clone(), Instant::now() + LONG).await;
    !matches!(committed.unwrap().outcome, Outcome::Refused(_))
}

async fn ids(node: &Fixture, device: &Device) -> Value {
    node.ok(Request::get(device.path("/prekeys"))).await.json()["ids"].take()
}

async fn fetch(node: &Fixture, device: &Device, key: &str) -> Value {
    node.ok(Request::fetch(device.bundles_path(), key, &json!({}))).await.json()["bundles"][0]
        .take()
}

#[tokio::test]
async fn an_import_goes_on_after_any_write_and_brings_back_no_key() {
    let node = Fixture::start().await;
    let scratch = Fixture::start().await;
    for writes in 0..=4 {
        let mut bob = Device::new(&format!("bob-{writes}"), 1);
        let mut line = line(&mut bob, 201);
        for command in &commands(&scratch, &bob, &line).await[..writes] {
            assert!(is_accepted(&node, command).await);
        }
        let taken = u32::from(writes >= 3);
        if taken == 1 {
            assert_eq!(fetch(&node, &bob, &format!("key-{writes}")).await["registration_id"], 4711);
        }
        assert_eq!(is_repeated(&node, &line).await, writes == 4);
        // An export that takes this time from its clock is still the same one.
        line["signed_prekey"]["expires"] = 1.into();
        assert!(is_repeated(&node, &line).await);
        assert_eq!(ids(&node, &bob).await, json!([[1 + taken, 201]]), "after {writes} writes");
    }
}

#[tokio::test]
async fn an_import_adds_nothing_once_its_device_has_written() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let line = line(&mut bob, 5);
    let commands = commands(&Fixture::start().await, &bob, &line).await;
    assert!(is_accepted(&node, &commands[0]).await);

    let status = node.ok(Request::get(bob.path("/prekeys"))).await.json();
    bob.next_seq = status["seq"].as_u64().unwrap() + 1;
    node.ok(bob.add(2)).await;
    assert!(!is_accepted(&node, &commands[1]).await);
    assert!(is_repeated(&node, &line).await);
    assert_eq!(ids(&node, &bob).await, json!([[6, 7]]));
}

#[tokio::test]
async fn no_export_changes_a_device_that_is_there_or_brings_back_one_that_is_gone() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let first = line(&mut bob, 2);
    let newer = line(&mut bob, 2);
    assert!(!is_repeated(&node, &first).await);
    assert_eq!(refusal(&node, &newer).await, "import_conflict /device");
    assert_eq!(ids(&node, &bob).await, json!([[1, 2]]));

    node.ok(Request::new("DELETE", bob.path(""))).await;
    for line in [first, newer] {
        assert_eq!(refusal(&node, &line).await, "import_conflict /device");
    }
    assert_eq!(node.send(Request::get(bob.user_path())).await.status, 404);

    let mut signing = Device::new("carol", 1);
    node.register(&mut signing, 1).await;
    assert_eq!(refusal(&node, &line(&mut signing, 1)).await, "import_conflict /device");
    let second = line(&mut Device::new("carol", 2), 1);
    assert_eq!(refusal(&node, &second).await, "import_conflict /user");
}

#[tokio::test]
async fn no_import_brings_back_an_erased_user() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let first = line(&mut bob, 2);
    assert!(!is_repeated(&node, &first).await);
    node.ok(Request::new("DELETE", bob.user_path())).await;
    for line in [first, line(&mut Device::new("bob", 2), 1)] {
        assert_eq!(import(&node, &line).await.problem_code(), "user_erased");
    }
    assert_eq!(node.send(Request::get(bob.user_path())).await.status, 404);
}

#[tokio::test]
async fn a_refused_line_names_its_item_and_leaves_nothing_behind() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let mut line = line(&mut bob, 202);
    let package = bob.largest_key_package(1);
    let packages = json!({"kind": "mls-1", "one_time_prekeys": [{"id": 1, "key": package}]});
    line["pools"].as_array_mut().unwrap().push(packages);
    line["epoch"] = 0.into();
    let last = "/pools/1/one_time_prekeys/201";
    let first = &line["pools"][1]["one_time_prekeys"][0];
    let repeated = json!([{"id": 1, "key": package}]);
    let nine_pools = (1..=9).map(|suite| json!({"kind": format!("mls-{suite}")}));
    for (item, value, code) in [
        (format!("{last}/signature"), first["signature"].clone(), "invalid_signature"),
        (format!("{last}/id"), first["id"].clone(), "prekey_id_used"),
        ("/pools/2/one_time_prekeys/0/key".into(), first["key"].clone(), "invalid_key"),
        ("/pools/2/one_time_prekeys".into(), vec![first.clone(); 1001].into(), "limit_exceeded"),
        ("/pools".into(), nine_pools.collect(), "limit_exceeded"),
        ("/pools/2/kind".into(), "x25519".into(), "invalid_body"),
        ("/signed_prekey/expires".into(), 1.into(), "invalid_validity"),
        ("/user".into(), "o\u{308}".into(), "invalid_body"),
        ("/epoch".into(), 1.into(), "epoch_changed"),
    ] {
        let mut wrong = line.clone();
        *wrong.pointer_mut(&item).unwrap() = value;
        assert_eq!(refusal(&node, &wrong).await, format!("{code} {item}"));
    }
    assert_eq!(node.send(Request::get(bob.user_path())).await.status, 404);
    assert!(!is_repeated(&node, &line).await);

    // Only the state of the user shows that another device has this key.
    let other = json!({
        "user": "bob", "device": 2, "identity_key": line["identity_key"],
        "pools": [{"kind": "x25519"}, {"kind": "mls-1", "one_time_prekeys": repeated}],
    });
    assert_eq!(refusal(&node, &other).await, "invalid_key /pools/1/one_time_prekeys/0/key");
}

#[tokio::test]
async fn a_pool_may_be_larger_than_an_entry_of_the_log() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let packages = (1..=400).map(|id| json!({"id": id, "key": bob.largest_key_package(1)}));
    let pools = json!([{"kind": "mls-1", "one_time_prekeys": Vec::from_iter(packages)}]);
    let identity_key = line(&mut bob, 0)["identity_key"].take();
    let line = json!({"user": "bob", "device": 1, "identity_key": identity_key, "pools": pools});
    assert_eq!(node.ask_admin(request(&line)).await.json(), json!({"repeated": false}));
    let status = node.ok(Request::get(bob.path("/prekeys?kind=mls-1"))).await.json();
    assert_eq!(status["pool"]["count"], 400);
}

#[tokio::test]
async fn an_import_needs_devices_that_may_use_tokens() {
    let import = request(&line(&mut Device::new("carol", 1), 1));
    let world = |devices| {
        World::with(0, move |config| {
            let Auth::Tokens(tokens) = &mut config.auth else { unreachable!() };
            tokens.devices = devices;
        })
    };
    let World { node, .. } = world(DeviceAuth::Signature).await;
    let reply = node.ask_admin(import.clone()).await;
    assert!(reply.body.contains("auth.devices"), "{reply:?}");

    let World { node, .. } = world(DeviceAuth::Token).await;
    assert_eq!(node.ask_admin(import).await.status, 200);
}
