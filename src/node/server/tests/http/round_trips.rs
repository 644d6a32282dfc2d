//! Counts the round trips between regions of each call, and tries the shortcuts that save them on a
//! replica that is stale.

use std::fmt::Write as _;

use expect_test::expect;
use futures_util::future::join_all;
use oncekey_api::{header, path};
use oncekey_types::AccessKey;
use serde_json::json;

use crate::support::{
    Device, Fixture, Request,
    continents::{Continents, Role},
    credentials::BACKEND_KEY,
    libsignal::now_ms,
};

fn without_identity(publish: Request) -> Request {
    publish.edit(|body| drop(body.as_object_mut().unwrap().remove("identity_key")))
}

fn erasure(device: &Device) -> Request {
    Request::erase(device.user_path()).bearer(BACKEND_KEY)
}

/// Makes every call at `node`, for two users whose names begin with `name`.
async fn all_calls(cluster: &Continents, node: &Fixture, name: &str) -> Vec<(&'static str, u128)> {
    let key = |fetch: &str| format!("{name}-{fetch}");
    let mut counted = Vec::new();
    let mut count =
        async |call, request| counted.push((call, cluster.round_trips(node, request).await));

    let mut app = Device::new(&format!("{name}-app"), 1);
    let backend = |request: Request| request.bearer(BACKEND_KEY);
    let keys = app.native_keys(3);
    count("backend: register", backend(app.publish_body(&keys))).await;
    count("backend: refill", backend(app.add(2))).await;
    count("backend: refill without identity", backend(without_identity(app.add(2)))).await;
    count("backend: count", backend(app.count())).await;
    count("backend: fetch", backend(Request::fetch(app.bundles_path(), &key("app"), &json!({}))))
        .await;
    let users = json!({"users": [{"user": app.user}, {"user": "nobody"}]});
    count("backend: fetch many", backend(Request::fetch(path::BUNDLES, &key("many"), &users)))
        .await;
    count("backend: read user", backend(Request::get(app.user_path()))).await;
    let users = json!({"users": [app.user, "nobody"]});
    count("backend: read many", backend(Request::json("POST", path::USERS, &users))).await;
    count("backend: remove", backend(app.unlink())).await;
    count("backend: erase", erasure(&app)).await;

    let mut phone = Device::new(&format!("{name}-phone"), 1);
    let token = cluster.issuer.token(phone.user.as_str());
    count("device: register", phone.register(3).signed(&phone).bearer(&token)).await;
    count("device: put list", phone.put_first_device_list().signed(&phone).bearer(&token)).await;
    count("device: refill", phone.add(2).signed(&phone)).await;
    count("device: refill without identity", without_identity(phone.add(2)).signed(&phone)).await;
    count("device: count", phone.count().signed(&phone)).await;
    let access_key = AccessKey::from_bytes([1; 16]);
    count("device: put access key", phone.put_access_key(&access_key).signed(&phone)).await;
    let anonymous = |request: Request| request.header(header::ACCESS_KEY, &access_key.to_text());
    count("anonymous: read user", anonymous(Request::get(phone.user_path()))).await;
    count(
        "anonymous: fetch",
        anonymous(Request::fetch(phone.bundles_path(), &key("phone"), &json!({}))),
    )
    .await;
    let events = Request::get(path::events(&phone.user, phone.device));
    count("device: events", events.signed(&phone)).await;
    let report = Request::json("POST", path::REPORTS, &json!({"replay": 1}));
    count("device: report", report.signed(&phone)).await;
    count("device: remove", phone.unlink().signed(&phone)).await;
    counted
}

/// A row for each call, and a column for each of the `nodes`.
async fn table(cluster: &Continents, nodes: &[(&str, Role)]) -> String {
    // A shard takes one upload at a time until it has measured how fast its links are.
    let mut first = Device::new("first", 1);
    let keys = first.native_keys(10);
    cluster.round_trips(&cluster.nodes[0], first.publish_body(&keys).bearer(BACKEND_KEY)).await;

    let columns = nodes.iter().map(async |&(region, role)| {
        all_calls(cluster, cluster.node(region, role), &format!("{region}-{role:?}")).await
    });
    let columns = join_all(columns).await;

    let mut table = String::new();
    for (row, (call, _)) in columns[0].iter().enumerate() {
        let counts = Vec::from_iter(columns.iter().map(|column| column[row].1));
        writeln!(table, "{counts:?} {call}").unwrap();
    }
    table
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn every_call_takes_one_round_trip_in_a_region_with_one_of_three_voters() {
    let cluster = Continents::start(&["us", "eu", "asia", "us", "eu", "africa"], 3).await;
    let nodes = [
        ("us", Role::Leader),
        ("us", Role::NoReplica),
        ("eu", Role::Voter),
        ("eu", Role::NoReplica),
        ("africa", Role::Learner),
    ];
    expect![[r#"
        [1, 1, 1, 1, 2] backend: register
        [1, 1, 1, 1, 2] backend: refill
        [1, 1, 1, 1, 2] backend: refill without identity
        [1, 1, 1, 1, 2] backend: count
        [1, 1, 1, 1, 2] backend: fetch
        [1, 1, 1, 1, 2] backend: fetch many
        [1, 1, 1, 1, 2] backend: read user
        [1, 1, 1, 1, 2] backend: read many
        [1, 1, 1, 1, 2] backend: remove
        [1, 1, 1, 1, 2] backend: erase
        [1, 1, 1, 1, 2] device: register
        [1, 1, 1, 1, 2] device: put list
        [1, 1, 1, 1, 2] device: refill
        [1, 1, 1, 1, 2] device: refill without identity
        [1, 1, 1, 1, 2] device: count
        [1, 1, 1, 1, 2] device: put access key
        [1, 1, 1, 1, 2] anonymous: read user
        [1, 1, 1, 1, 2] anonymous: fetch
        [1, 1, 1, 1, 2] device: events
        [1, 1, 1, 1, 2] device: report
        [1, 1, 1, 1, 2] device: remove
    "#]]
    .assert_eq(&table(&cluster, &nodes).await);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_call_takes_two_round_trips_at_a_follower_among_five_voters() {
    let cluster = Continents::start(&["us", "eu", "asia", "eu", "asia"], 5).await;
    let nodes = [("us", Role::Leader), ("eu", Role::Voter)];
    expect![[r#"
        [1, 2] backend: register
        [1, 2] backend: refill
        [1, 2] backend: refill without identity
        [1, 2] backend: count
        [1, 2] backend: fetch
        [1, 2] backend: fetch many
        [1, 2] backend: read user
        [1, 2] backend: read many
        [1, 2] backend: remove
        [1, 2] backend: erase
        [1, 2] device: register
        [1, 2] device: put list
        [1, 2] device: refill
        [1, 2] device: refill without identity
        [1, 2] device: count
        [1, 2] device: put access key
        [1, 2] anonymous: read user
        [1, 2] anonymous: fetch
        [1, 2] device: events
        [1, 2] device: report
        [1, 2] device: remove
    "#]]
    .assert_eq(&table(&cluster, &nodes).await);
}

/// A cluster whose follower in eu has this `registration` of Bob, and learns nothing new.
async fn with_stale_follower(registration: Request) -> Continents {
    let cluster = Continents::start(&["us", "eu", "asia"], 3).await;
    let registration = match registration.headers.iter().any(|(name, _)| name == "Authorization") {
        true => registration,
        false => registration.bearer(&cluster.issuer.token("bob")),
    };
    cluster.round_trips(cluster.node("us", Role::Leader), registration).await;
    cluster.stop_replicating_to(cluster.node("eu", Role::Voter));
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_stale_replica_does_not_decide_whose_keys_a_refill_has() {
    let mut old = Device::new("bob", 1);
    let keys = old.native_keys(0);
    let cluster = with_stale_follower(old.publish_body(&keys).bearer(BACKEND_KEY)).await;
    let leader = cluster.node("us", Role::Leader);
    let stale = cluster.node("eu", Role::Voter);

    let mut new = Device::new("bob", 2);
    new.device = old.device;
    let mut keys = new.native_keys(0);
    keys["replace_identity_key"] = true.into();
    cluster.round_trips(leader, new.publish_body(&keys).bearer(BACKEND_KEY)).await;

    let refill = |device: &mut Device| without_identity(device.add(2)).bearer(BACKEND_KEY);
    assert_eq!(cluster.send(stale, &refill(&mut old)).await.problem_code(), "invalid_signature");
    let reply = cluster.send(stale, &refill(&mut new)).await.json();
    assert_eq!((&reply["added"], &reply["pools"][0]["count"]), (&json!(2), &json!(2)), "{reply}");

    cluster.round_trips(leader, new.unlink().bearer(BACKEND_KEY)).await;
    assert_eq!(cluster.send(stale, &refill(&mut new)).await.problem_code(), "unknown_device");
}

#[tokio::test(start_paused = true)]
async fn a_key_that_only_a_stale_replica_has_reads_nothing_and_leaves_nothing_behind() {
    let mut old = Device::new("bob", 1);
    let cluster = with_stale_follower(old.register(0).signed(&old)).await;
    let leader = cluster.node("us", Role::Leader);
    let stale = cluster.node("eu", Role::Voter);
    let reads = |device: &Device| {
        let events = Request::get(path::events(&device.user, device.device));
        [device.count().signed(device), events.signed(device)]
    };

    // The same key goes on in a new installation.
    cluster.round_trips(leader, old.reinstall().signed(&old)).await;
    for read in reads(&old) {
        assert_eq!(cluster.send(stale, &read).await.status, 200);
    }

    let replaced = reads(&old);
    let signer = Device::new("bob", 1);
    old.authentication = Device::new("bob", 2).authentication;
    cluster.round_trips(leader, old.register(0).signed(&signer)).await;
    for read in replaced.iter().chain([&signer.unlink().signed(&signer)]) {
        assert_eq!(cluster.send(stale, read).await.problem_code(), "request_signature_invalid");
    }

    let erase = Request::erase(old.user_path()).bearer(&cluster.issuer.erase_token());
    cluster.round_trips(leader, erase).await;
    for read in &replaced {
        assert_eq!(cluster.send(stale, read).await.problem_code(), "request_signature_invalid");
    }

    // A tombstone from the future would keep the name's next owner from registering.
    cluster.send(stale, &signer.unlink_at(now_ms() + 55_000).signed(&signer)).await;
    let mut next = Device::new("bob", 3);
    next.device = signer.device;
    let register = next.register(0).edit(|body| body["time"] = (now_ms() + 30_000).into());
    cluster.round_trips(leader, register.signed(&next).bearer(&cluster.issuer.token("bob"))).await;
}
