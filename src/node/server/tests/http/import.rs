//! Importing a device: all or nothing, and never against what has happened since.

use oncekey_api::path;
use serde_json::{Value, json};

use crate::support::{Device, Fixture, Reply, Request};

/// The line of a device with so many one-time prekeys.
fn line(device: &mut Device, prekeys: u32) -> Value {
    let mut line = device.signal_keys(prekeys, 1);
    line["user"] = json!(device.user);
    line["device"] = json!(device.device);
    line
}

fn request(line: &Value) -> Request {
    Request::json("POST", path::IMPORT, line)
}

/// Imports a line, and expects that a dry run has foretold the reply.
async fn import(node: &Fixture, line: &Value) -> Reply {
    let foretold = node.ask_admin(Request::json("POST", path::IMPORT_DRY_RUN, line)).await;
    let reply = node.ask_admin(request(line)).await;
    let mut foretold = foretold.json();
    foretold.as_object_mut().unwrap().remove("footprint");
    assert_eq!(foretold, reply.json());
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

async fn count(node: &Fixture, device: &Device) -> Value {
    node.ok(device.count()).await.json()["pools"][0]["count"].take()
}

#[tokio::test]
async fn a_repeated_import_brings_back_no_key() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let line = line(&mut bob, 201);
    assert!(!is_repeated(&node, &line).await);
    node.ok(Request::fetch(bob.bundles_path(), "key", &json!({}))).await;
    assert!(is_repeated(&node, &line).await);
    assert_eq!(count(&node, &bob).await, 200);
}

#[tokio::test]
async fn an_import_adds_nothing_once_its_device_has_written() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let line = line(&mut bob, 5);
    assert!(!is_repeated(&node, &line).await);
    node.ok(bob.publish(2).edit(|body| body["pools"][0]["replace"] = true.into())).await;
    assert!(is_repeated(&node, &line).await);
    assert_eq!(count(&node, &bob).await, 0, "the first upload adds no keys either");
}

#[tokio::test]
async fn no_export_changes_a_device_that_is_there_or_brings_back_one_that_is_gone() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let first = line(&mut bob, 2);
    let newer = line(&mut bob, 2);
    assert!(!is_repeated(&node, &first).await);
    assert_eq!(refusal(&node, &newer).await, "import_conflict /device");
    assert_eq!(count(&node, &bob).await, 2);

    node.ok(bob.unlink()).await;
    for line in [first, newer] {
        assert_eq!(refusal(&node, &line).await, "import_conflict /device");
    }
    assert_eq!(node.send(Request::get(bob.user_path())).await.status, 404);

    let mut signing = Device::new("carol", 1);
    node.register(&mut signing, 1).await;
    assert_eq!(refusal(&node, &line(&mut signing, 1)).await, "import_conflict /user");
    let second = line(&mut Device::new("carol", 2), 1);
    assert_eq!(refusal(&node, &second).await, "import_conflict /user");
}

#[tokio::test]
async fn no_import_brings_back_an_erased_user() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let first = line(&mut bob, 2);
    assert!(!is_repeated(&node, &first).await);
    node.ok(Request::erase(bob.user_path())).await;
    for line in [first, line(&mut Device::new("bob", 2), 1)] {
        assert_eq!(import(&node, &line).await.problem_code(), "user_erased");
    }
    assert_eq!(node.send(Request::get(bob.user_path())).await.status, 404);
}

#[tokio::test]
async fn a_refused_line_names_its_item_and_leaves_nothing_behind() {
    let node = Fixture::start().await;
    let mut bob = Device::new("bob", 1);
    let mut line = line(&mut bob, 2);
    line["epoch"] = 0.into();
    let of_other_key = line["signed_prekey"]["signature"].clone();
    for (item, value, code) in [
        ("/pools/1/last_resort/signature", of_other_key, "invalid_signature"),
        ("/signed_prekey", Value::Null, "invalid_body"),
        ("/user", "o\u{308}".into(), "invalid_body"),
        ("/epoch", 1.into(), "epoch_changed"),
    ] {
        let mut wrong = line.clone();
        *wrong.pointer_mut(item).unwrap() = value;
        assert_eq!(refusal(&node, &wrong).await, format!("{code} {item}"));
    }
    assert_eq!(node.send(Request::get(bob.user_path())).await.status, 404);
    assert!(!is_repeated(&node, &line).await);
}
