//! JSON between clients and nodes, in both directions.

use oncekey_api::{Problem, bundle, cluster, event::EventReader, keys, report, user};
use oncekey_client::fuzzing::bundle as parse_bundle;
use oncekey_types::{HashedAccessKey, PreKeyKind, key};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{
    examples::NOW,
    target::{choose, chosen, comes_back, take},
};

/// Parses a body and writes it again.
type Again = fn(&[u8]) -> Option<Vec<u8>>;

fn again<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Vec<u8>> {
    serde_json::to_vec(&serde_json::from_slice::<T>(bytes).ok()?).ok()
}

const REQUESTS: &[Again] = &[
    again::<key::DeviceList>,
    again::<bundle::Fetch>,
    again::<bundle::FetchMany>,
    again::<report::Report>,
    again::<cluster::Replace>,
    again::<cluster::Split>,
    again::<user::ReadUsers>,
    again::<HashedAccessKey>,
    again::<keys::PublishKeys>,
];

const REPLIES: &[Again] = &[
    again::<keys::Published>,
    again::<keys::KeyCounts>,
    again::<user::User>,
    again::<user::DeviceListPut>,
    again::<bundle::Fetched>,
    again::<bundle::FetchedMany>,
    again::<cluster::Cluster>,
    again::<Problem>,
    again::<user::Users>,
];

pub(crate) fn request_body(data: &[u8]) {
    if let Some((again, body)) = choose(REQUESTS, data) {
        comes_back(body, again);
    }
}

pub(crate) fn reply_body(data: &[u8]) {
    let Some((again, body)) = choose(REPLIES, data) else { return };
    comes_back(body, again);
    if let Ok(fetched) = serde_json::from_slice::<bundle::Fetched>(body) {
        for wire in &fetched.bundles {
            let Ok(parsed) = parse_bundle(&fetched.user, wire) else { continue };
            assert_eq!(parsed.identity.as_bytes()[..], wire.identity_key.key.0);
            assert_eq!(parsed.one_time_prekey.is_some(), wire.issued(PreKeyKind::X25519).is_some());
        }
    }
}

/// However a stream is cut, its events are the same.
pub(crate) fn event_stream(data: &[u8]) {
    let Some((cut, stream)) = data.split_first() else { return };
    let whole = EventReader::default().push(stream);
    if whole.as_ref().is_ok_and(|events| !events.is_empty()) {
        take();
    }
    let mut reader = EventReader::default();
    let parts = stream.chunks(usize::from(*cut) + 1);
    let in_parts: Result<Vec<_>, _> = parts.map(|part| reader.push(part)).collect();
    assert_eq!(whole, in_parts.map(|events| events.concat()), "the events depend on the cuts");
}

fn spk() -> Value {
    json!({"id": 12, "key": KEY, "created": 1_790_000_000, "expires": 1_794_000_000, "signature": SIGNATURE})
}

fn opk() -> Value {
    json!({"id": 341, "key": KEY, "signature": SIGNATURE})
}

fn identity() -> Value {
    json!({"kind": "ed25519", "key": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"})
}

const KEY: &str = "CQAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const SIGNATURE: &str =
    "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

fn list() -> Value {
    json!({"account_key": KEY, "list": "AANib2I", "signature": SIGNATURE})
}

fn numbered(bodies: impl IntoIterator<Item = Value>) -> Vec<Vec<u8>> {
    let bodies = bodies.into_iter().enumerate();
    bodies.map(|(number, body)| chosen(number, body.to_string().as_bytes())).collect()
}

pub(crate) fn request_bodies() -> Vec<Vec<u8>> {
    numbered([
        list(),
        json!({"devices": [1, 2], "kinds": ["x25519", "mls-1"], "require_opk": true}),
        json!({"users": [{"user": "bob", "devices": [1]}, {"user": "carol"}]}),
        json!({"opk_missing": 3, "aead_failed": 1}),
        json!({"old": 1, "new": 4}),
        json!({"shards": 8}),
        json!({"users": ["bob", "carol"]}),
        json!({"time": NOW, "hash": KEY}),
        json!({
            "time": NOW, "epoch": 1, "identity_key": identity(), "signed_prekey": spk(),
            "authentication_key": KEY, "authentication_signature": SIGNATURE,
            "device_list": list(), "unless_removed": true,
            "pools": [{"kind": "x25519", "one_time_prekeys": [opk()]}],
        }),
    ])
}

pub(crate) fn reply_bodies() -> Vec<Vec<u8>> {
    let pools =
        json!([{"kind": "x25519", "count": 4, "low_watermark": 20, "ids": [[1, 3], [9, 9]]}]);
    let fetched = json!({
        "user": "bob", "device_list_seq": 1, "repeated": false, "as_of": null,
        "bundles": [{
            "device": 1, "installation": 7, "identity_key": identity(), "signed_prekey": spk(),
            "one_time_prekeys": [{"kind": "x25519", "status": "issued", "prekey": opk()}],
        }],
    });
    let route = json!({"shard": 3, "leader": "127.0.0.1:8081", "index": 9});
    let problem = json!({
        "type": "urn:oncekey:problem:unknown_user", "title": "x", "status": 404,
        "code": "unknown_user", "detail": "no such user", "last_write": 3, "reasons": ["x"],
    });
    numbered([
        json!({
            "added": 3, "skipped": 1, "superseded": [{"pointer": "/signed_prekey", "time": NOW}],
            "pools": pools,
        }),
        json!({
            "identity_key": identity(), "signed_prekey_id": 12, "signed_prekey_age_ms": 1000,
            "pools": pools, "last_write": NOW, "access_key": {"time": NOW, "hash": KEY},
            "device_list_seq": 1, "account_key_reset": {"device": 2, "at": NOW},
        }),
        json!({
            "user": "bob", "device_list": list(), "as_of": null,
            "devices": [{
                "device": 1, "installation": 7, "last_active": 1_790_000_000, "identity_key": identity(),
                "authentication_key": KEY, "authentication_signature": SIGNATURE,
            }],
        }),
        json!({"seq": 2}),
        fetched.clone(),
        json!({"results": [
            {"user": "bob", "route": route, "fetched": fetched},
            {"user": "carol", "route": route, "problem": problem},
        ]}),
        json!({
            "name": "test", "node": 1, "nodes": [], "alarms": [], "members": [{
                "id": 1, "peer": "a:1", "public": "a:2", "state": "active", "version": "0.1.0",
                "alive": true, "lost": false, "paused": false,
            }],
            "placement": [{
                "shard": 0, "users_per_million": 1_000_000, "leader": 1, "replicas": [1],
                "learners": [], "target": null,
            }],
            "shards_that_fit": 1,
            "cluster_version": {"active": 1, "target": 2, "available": 2, "held_back_by": [1], "summary": ""},
            "voting_regions": ["eu"],
            "rebalancing": false, "postponed_moves": [], "membership_leader": 1,
            "splitting": {
                "shards": 1, "shards_wanted": 4, "postponed": "node 2 does not answer",
                "running": {"source": 0, "target": 1, "percent": 40},
            },
            "shards": [{
                "shard": 0, "leader": 1, "term": 1, "last_log": 2, "applied": 2, "voters": [1],
                "learners": [], "in_contact": true,
            }],
        }),
        problem.clone(),
        json!({"results": [{"user": "carol", "problem": problem}]}),
    ])
}

pub(crate) fn event_streams() -> Vec<Vec<u8>> {
    let text = "\u{10}:\n\nevent: pool_low\ndata: {\"count\":3,\"low_watermark\":20}\n\nid: 7\r\n\
                event: device_list_changed\r\ndata:{\"seq\":7}\r\n\r\n";
    vec![text.as_bytes().to_vec()]
}
