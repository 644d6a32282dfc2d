//! Keys that the servers do not parse. `tests/interop/opaque.rs` uses them with real libraries.

use oncekey_types::ByteString;
use serde_json::{Value, json};

use crate::support::{Device, Fixture, Request};

fn bytes(text: &str) -> ByteString {
    text.as_bytes().to_vec().into()
}

fn publish(device: &Device, pool: &Value) -> Request {
    let identity_key = json!({"kind": "opaque", "key": bytes("identity")});
    device.publish_body(&json!({"identity_key": identity_key, "pools": [pool]}))
}

#[tokio::test]
async fn keys_without_ids_stay_and_an_id_overwrites_only_a_one_time_prekey() {
    let node = Fixture::start().await;
    let bob = Device::new("bob", 1);
    let unnumbered = |key| json!({"key": bytes(key)});
    let numbered = |id: u32, key| json!({"id": id, "key": bytes(key)});
    for pool in [
        json!({"kind": "x25519", "one_time_prekeys": [unnumbered("a"), unnumbered("b")]}),
        json!({"kind": "x25519", "one_time_prekeys": [unnumbered("a"), unnumbered("c")]}),
        json!({"kind": "x25519", "one_time_prekeys": [numbered(1, "overwritten")]}),
        json!({"kind": "x25519", "one_time_prekeys": [numbered(1, "d")]}),
        json!({"kind": "x25519", "last_resort": numbered(1, "fallback")}),
    ] {
        node.ok(publish(&bob, &pool)).await;
    }

    let fetch = async |key| {
        let fetch = Request::fetch(bob.bundles_path(), key, &json!({}));
        node.ok(fetch).await.json()["bundles"][0]["one_time_prekeys"][0].take()
    };
    for (id, key) in [(0, "a"), (0, "b"), (0, "c"), (1, "d")] {
        assert_eq!(fetch(key).await["prekey"], numbered(id, key));
    }
    assert_eq!(fetch("last").await["last_resort"], numbered(1, "fallback"));
}

#[tokio::test]
async fn only_the_lengths_of_keys_are_checked() {
    let node = Fixture::start().await;
    let bob = Device::new("bob", 1);
    let of_length = |length| json!(ByteString(vec![1; length]));
    let prekey =
        |fill| json!({"id": 1, "key": ByteString(vec![fill; 2048]), "signature": of_length(512)});
    let pool = json!({"kind": "x25519", "one_time_prekeys": [prekey(1)], "last_resort": prekey(2)});
    let longest = publish(&bob, &pool).edit(|body| {
        body["identity_key"]["key"] = of_length(2592);
        body["signed_prekey"] = prekey(3);
    });

    for (pointer, value) in [
        ("/identity_key/key", of_length(2593)),
        ("/identity_key/key", of_length(0)),
        ("/signed_prekey/key", of_length(2049)),
        ("/signed_prekey/signature", of_length(513)),
        ("/pools/0/one_time_prekeys/0/key", of_length(0)),
        ("/pools/0/last_resort/key", of_length(2049)),
        ("/pools/0/kind", json!("mls-1")),
    ] {
        let request = longest.clone().edit(|body| *body.pointer_mut(pointer).unwrap() = value);
        let reply = node.send(request).await;
        assert_eq!(reply.problem_code(), "invalid_key", "{pointer}");
        assert_eq!(reply.json()["pointer"], pointer);
    }
    node.ok(longest).await;
}
