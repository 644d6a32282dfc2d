//! What each right of a backend key allows.

use oncekey_api::{backend_key::Right, path};
use oncekey_server::config::Auth;
use serde_json::json;

use crate::support::{
    Fixture, Request,
    credentials::{BACKEND_KEY, listed},
    opaque::{OpaqueDevice, fetch},
};

const KEY: &str = "oncekey_backend_narrow";

fn report() -> Request {
    Request::json("POST", path::REPORTS, &json!({"opk_reused": 1}))
}

/// Returns the operations that a key with these `rights` may use. The others must change nothing.
async fn allowed(rights: &[Right]) -> Vec<&'static str> {
    let node = Fixture::start_with(|config| {
        config.auth = Auth::BackendsOnly;
        config.backend_keys.push(listed(KEY, rights));
    })
    .await;
    let [phone, laptop] = ["1", "2"].map(|id| OpaqueDevice::new("bob", id));
    node.ok(phone.publish(3)).await;

    let many = json!({"users": [{"user": "bob"}]});
    let counts = json!({"users": ["bob"], "counts": true});
    let requests = [
        ("fetch", fetch("bob", "one", &json!({}))),
        ("fetch many", Request::fetch(path::BUNDLES, "many", &many)),
        ("read", Request::get("/v1/users/bob")),
        ("read many", Request::json("POST", path::USERS, &counts)),
        ("count", phone.count()),
        ("publish", laptop.publish(1)),
        ("report", report()),
        ("diagnose", Request::get("/v1/users/bob/diagnosis?sender=alice")),
        ("remove", phone.remove()),
        ("erase", Request::erase("/v1/users/bob")),
    ];
    let look = async || {
        node.ok(Request::json("POST", path::USERS, &counts).bearer(BACKEND_KEY)).await.json()
    };

    let mut allowed = Vec::new();
    for (name, request) in requests {
        let before = look().await;
        let reply = node.send(request.bearer(KEY)).await;
        if reply.status < 300 {
            allowed.push(name);
        } else {
            assert_eq!(reply.problem_code(), "scope_missing", "{name}");
            assert!(reply.body.contains(&listed(KEY, rights).name()), "{reply:?}");
            assert_eq!(look().await, before, "{name}");
        }
    }
    allowed
}

#[tokio::test]
async fn each_right_allows_its_operations_and_no_others() {
    let fetching = ["fetch", "fetch many", "read", "read many", "count"];
    assert_eq!(allowed(&[Right::Fetch]).await, fetching);
    assert_eq!(allowed(&[Right::Write]).await, ["count", "publish", "report", "remove"]);
    assert_eq!(allowed(&[Right::Erase]).await, ["erase"]);
    assert_eq!(allowed(&[Right::Diagnose]).await, ["diagnose"]);
}

#[tokio::test]
async fn a_key_without_listed_rights_does_everything_but_diagnose() {
    let allowed = allowed(&Right::DEFAULT).await;
    assert_eq!((allowed.len(), allowed.contains(&"diagnose")), (9, false));
}

#[tokio::test]
async fn a_backend_passes_on_every_report_of_its_apps() {
    let node = Fixture::start_with(|config| config.auth = Auth::BackendsOnly).await;
    for _ in 0..3 {
        node.ok(report().bearer(BACKEND_KEY)).await;
    }
    let reused = node.metric("oncekey_handshake_failures_total{reason=\"opk_reused\"}").await;
    assert_eq!(reused, 3.0);
}
