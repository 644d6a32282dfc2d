//! One of three nodes lies.

use std::time::Duration;

use oncekey_api::{Code, Problem, problem::Extensions};
use oncekey_types::{
    CallerId, DeviceId, Epoch, OneTimePreKeyId, RegistrationId, Seq, SignedPreKeyId,
};

use super::*;
use crate::{
    fake_server::{Node, Reply},
    flows::WriteError,
    transport::{
        CallError,
        http::{self, HttpTransport},
    },
};

/// Three nodes of one cluster. Devices ask them over HTTP.
struct Three {
    world: World,
    /// The first one sends the lies of a test.
    nodes: [Node; 3],
    /// How many are asked before the one that lies.
    before: usize,
}

impl Three {
    async fn new() -> Self {
        let world = World::new();
        let node = || Node::start(world.server.node());
        let nodes = [node().await, node().await, node().await];
        Self { world, nodes, before: 0 }
    }

    fn lie(&self, lie: Lie) {
        self.nodes[0].server.lie(lie);
    }

    fn transport(&self, caller: &str) -> HttpTransport {
        let mut endpoints = self.nodes.each_ref().map(|node| node.endpoint.clone());
        endpoints.swap(0, self.before);
        transport(endpoints.into(), caller)
    }

    fn device(&self, user: &str) -> Client {
        self.world.device(user, 1).with_transport(self.transport(user))
    }
}

/// Asks `endpoints`, and retries at once.
pub(super) fn transport(endpoints: Vec<http::Endpoint>, caller: &str) -> HttpTransport {
    let mut config = http::HttpConfig::new(endpoints, CallerId::new(caller).unwrap()).unwrap();
    config.backoff.first = Duration::from_millis(1);
    config.backoff.cap = config.backoff.first;
    HttpTransport::new(config)
}

fn refuses(code: Code) -> Lie {
    Box::new(move |_, reply: &mut Reply| {
        let extensions = Extensions {
            epoch: Some(Epoch(1_790_000_000_000)),
            seq: Some(Seq(1 << 40)),
            signed_prekey: Some(SignedPreKeyId(1 << 30)),
            highest: Some(OneTimePreKeyId(u32::MAX)),
            registration: Some(RegistrationId(77)),
            ..Extensions::default()
        };
        reply.body = Err(Problem::with(code, "a lie", extensions));
    })
}

fn names(epoch: Epoch) -> Lie {
    Box::new(move |_, reply: &mut Reply| reply.epoch = epoch)
}

/// What one node may say: each lie by itself.
fn lies() -> Vec<(&'static str, Lie)> {
    let refusals = [
        Code::TokenInvalid,
        Code::RequestSignatureInvalid,
        Code::UnknownUser,
        Code::UnknownDevice,
        Code::StaleSeq,
        Code::EpochChanged,
        Code::RegistrationChanged,
        Code::PreKeyIdUsed,
        Code::PoolFull,
    ];
    let mut lies: Vec<(&str, Lie)> =
        refusals.into_iter().map(|code| (code.as_str(), refuses(code))).collect();
    lies.extend([
        ("an epoch in the head", names(Epoch(1_790_000_000_000))),
        ("an epoch", status(|status| status.epoch = Epoch(1_790_000_000_000))),
        ("a number of another write", status(|status| status.seq = Seq(1 << 40))),
        ("another registration", status(|status| status.registration = RegistrationId(77))),
        (
            "an old signed prekey",
            status(|status| status.pool.signed_prekey = Some(SignedPreKeyId(0))),
        ),
        ("keys that were never made", {
            status(|status| status.ids = vec![(OneTimePreKeyId(1), OneTimePreKeyId(1 << 30))])
        }),
        ("a full pool", status(|status| status.pool.count = 1000)),
        ("no devices", shown(|user| user.devices.clear())),
        ("no device list", shown(|user| user.device_list = None)),
        ("no bundles", fetched(|reply| reply.bundles.clear())),
    ]);
    lies
}

#[tokio::test]
#[ignore = "slow"]
async fn one_node_that_lies_stops_no_device_and_changes_nothing_in_it() {
    let first = lies().into_iter().map(|(name, lie)| (name, lie, 0));
    let second = lies().into_iter().map(|(name, lie)| (name, lie, 1));
    for (name, lie, before) in first.chain(second) {
        let three = Three { before, ..Three::new().await };
        let name = format!("{name}, {before} nodes before");
        let alice = three.device("alice");
        let bob = three.device("bob");
        bob.publish(5).await.unwrap();
        first_message(&alice, "bob").await;
        let before = bob.store.state().unwrap();
        three.lie(lie);

        let done = bob.maintain().await.unwrap_or_else(|error| panic!("{name}: {error}"));
        let done = done.unwrap_or_else(|| panic!("{name}: not registered any more"));
        assert_eq!((done.restored, done.rotated), (None, None), "{name}");
        assert!(done.added > 0, "{name}: {done:?}");
        bob.rotate().await.unwrap_or_else(|error| panic!("{name}: {error}"));
        let fetched = fetch(&alice, "bob").await.unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(fetched.bundles[0].bundle.is_ok(), "{name}: {fetched:?}");
        assert!(three.device("carol").publish(2).await.is_ok(), "{name}");

        let after = bob.store.state().unwrap();
        let after_it = (after.epoch, after.registration);
        let before_it = (before.epoch, before.registration);
        assert_eq!(after_it, before_it, "{name}");
        assert!(after.seq.0 < before.seq.0 + 5, "{name}: {after:?}");
        assert!(after.highest_one_time_prekey.0 < 500, "{name}: {after:?}");
        assert!(alice.pending_trust_changes().unwrap().is_empty(), "{name}");
    }
}

#[tokio::test]
async fn one_node_that_lies_stops_no_device_while_the_third_is_down() {
    for before in [0, 1] {
        let mut three = Three { before, ..Three::new().await };
        let bob = three.device("bob");
        bob.publish(5).await.unwrap();
        three.lie(status(|status| status.seq = Seq(1 << 40)));
        three.nodes[2] = Node::start(FakeServer::default()).await;
        let done = bob.maintain().await.unwrap_or_else(|error| panic!("{before}: {error}"));
        assert!(done.unwrap().added > 0);
    }
}

/// The node that is asked first acknowledges every write, and shows it to who asks, but the other nodes
/// never get it.
#[tokio::test]
async fn writes_that_one_node_keeps_to_itself_reach_the_others() {
    let mut three = Three::new().await;
    three.nodes[0] = Node::start(FakeServer::default()).await;
    let World { server, .. } = &three.world;
    let new = NewDevice::new(user_id("bob"), 1).with_new_account();
    let store = SqliteKeyStore::in_memory().unwrap();
    let bob = three.world.create(store, new).with_transport(three.transport("bob"));

    bob.publish(5).await.unwrap();
    assert_eq!(server.pool("bob", 1), [1, 2, 3, 4, 5]);
    bob.replenish(7).await.unwrap();
    assert_eq!(server.pool("bob", 1), [1, 2, 3, 4, 5, 6, 7]);
    let current = bob.rotate().await.unwrap().signed_prekey;
    let alice = three.world.device("alice", 1);
    assert_eq!(first_message(&alice, "bob").await.session.signed_prekey, current.unwrap());

    let laptop = three.world.device("bob", 2).with_transport(three.transport("bob"));
    laptop.publish(1).await.unwrap();
    let list = bob.add_device(laptop.listed()).await.unwrap();
    assert_eq!(server.list("bob"), Some(list.to_wire()));
    let list = bob.remove_device(DeviceId(2)).await.unwrap().unwrap();
    assert_eq!(server.list("bob"), Some(list.to_wire()));
    let shown = || async { fetch(&alice, "bob").await.map_or(0, |fetched| fetched.bundles.len()) };
    assert_eq!(shown().await, 1);
    bob.remove().await.unwrap();
    assert_eq!(shown().await, 0);

    bob.publish(1).await.unwrap();
    server.remove("bob", 1);
    assert!(bob.maintain().await.unwrap().is_none(), "an operator has removed it");
}

/// Goes on without the node that lied.
#[tokio::test]
async fn an_epoch_that_one_node_made_up_keeps_no_honest_node_out() {
    let three = Three::new().await;
    let bob = three.device("bob");
    bob.publish(5).await.unwrap();
    three.lie(names(Epoch(u64::MAX >> 8)));
    bob.maintain().await.unwrap();
    let honest = transport(vec![three.nodes[1].endpoint.clone()], "bob");
    let bob = bob.with_transport(honest);
    bob.maintain().await.unwrap().unwrap();
    bob.rotate().await.unwrap();
    assert_eq!(bob.transport.epoch(), Some(Epoch::FIRST));
}

/// The node that keeps writes to itself is the only one that answers for a moment.
#[tokio::test]
async fn a_write_that_only_one_node_acknowledges_stays_pending() {
    let mut three = Three::new().await;
    three.nodes[0] = Node::start(FakeServer::default()).await;
    let bob = three.device("bob");
    let busy = &three.nodes[1..];
    busy.iter().for_each(|node| node.server.lie(refuses(Code::Overloaded)));
    let error = bob.publish(5).await.unwrap_err();
    assert!(matches!(error, WriteError::Call(CallError::Unknown { .. })), "{error:?}");
    assert!(bob.store.state().unwrap().pending.is_some());

    busy.iter().for_each(|node| node.server.be_honest());
    bob.publish(5).await.unwrap();
    assert_eq!(three.world.server.pool("bob", 1), [1, 2, 3, 4, 5]);
}

#[tokio::test]
async fn false_keys_from_the_only_node_that_answers_are_unverified_and_asked_about_later() {
    let three = Three::new().await;
    let elsewhere = World::new();
    User::new(&three.world, "bob").device(1).await;
    User::new(&elsewhere, "bob").device(1).await;
    let alice = three.device("alice");
    three.lie(another_world("bob", elsewhere.server.clone()));
    three.nodes[1..].iter().for_each(|node| node.server.lie(refuses(Code::Overloaded)));
    let session = first_message(&alice, "bob").await.session;
    assert_eq!(session.peer.confirmed(), None);
    assert_eq!(alice.verification(&user_id("bob")).unwrap(), Some(crate::Verification::Unverified));

    three.nodes[1..].iter().for_each(|node| node.server.be_honest());
    fetch(&alice, "bob").await.unwrap_err();
    let pending = only_change(&alice);
    assert!(matches!(pending.change, TrustChange::Account(_)));
    alice.resolve(&pending, crate::TrustDecision::Accept).unwrap();
    assert!(alice.session(session.id).unwrap().unwrap().is_ended);
    assert!(first_message(&alice, "bob").await.session.peer.confirmed().is_some());
}

#[tokio::test]
async fn a_user_whom_two_nodes_have_denied_is_refused_when_only_the_forger_answers() {
    let three = Three::new().await;
    let elsewhere = World::new();
    User::new(&elsewhere, "bob").device(1).await;
    let alice = three.device("alice");
    let bob = user_id("bob");
    let honest = &three.nodes[1..];
    three.lie(another_world("bob", elsewhere.server.clone()));
    honest.iter().for_each(|node| node.server.lie(refuses(Code::Overloaded)));
    alice.refresh_device_list(&bob).await.unwrap();

    three.nodes.iter().for_each(|node| node.server.be_honest());
    alice.refresh_device_list(&bob).await.unwrap_err();

    three.lie(another_world("bob", elsewhere.server.clone()));
    honest.iter().for_each(|node| node.server.lie(refuses(Code::Overloaded)));
    fetch(&alice, "bob").await.unwrap_err();
}

#[tokio::test]
async fn one_node_cannot_hide_a_list_that_the_log_proves_while_the_third_is_down() {
    for before in [0, 1] {
        let three = Three { before, ..Three::new().await };
        let elsewhere = World::new();
        let bob = User::new(&three.world, "bob").device(1).await;
        three.world.server.publish_log();
        elsewhere.published("bob", 1).await;
        let tlog_policy = Some(three.world.server.tlog_policy());
        let alice =
            three.device("alice").with_config(Config { tlog_policy, ..three.world.config() });
        three.lie(another_world("bob", elsewhere.server.clone()));
        three.nodes[2].server.lie(refuses(Code::Overloaded));
        let session = first_message(&alice, "bob").await.session;
        assert_eq!(session.peer_identity, *bob.identity(), "{before} nodes before");
    }
}

/// The transport passes over the honest nodes, because only the liar claims to have a quorum.
#[tokio::test]
async fn two_nodes_without_a_quorum_outvote_one_that_claims_it() {
    for before in 0..3 {
        let three = Three { before, ..Three::new().await };
        let server = &three.world.server;
        let elsewhere = World::new();
        User::new(&three.world, "bob").device(1).await;
        let carol = three.world.published("carol", 1).await;
        let mallory = elsewhere.published("bob", 1).await.with_transport(server.clone());
        let forged = first_message(&mallory, "carol").await.message;
        server.cut_off(Some(TimestampMs(1)));
        three.lie(another_world("bob", elsewhere.server.clone()));
        // A new transport has measured no distances, so it asks the nodes in the given order.
        let carol = carol.with_transport(three.transport("carol"));
        let error = carol.receive(&forged, b"ad").await.unwrap_err();
        assert!(matches!(error, ReceiveError::IdentityNotListed), "{before}: {error}");
        let level = carol.verification(&user_id("bob")).unwrap();
        assert_eq!(level, Some(crate::Verification::Confirmed), "{before} nodes before");
    }
}

/// Two calls run at once, and the one to the first node goes on to the liar, which has the other.
#[tokio::test]
async fn a_node_that_answers_twice_is_not_two_nodes() {
    let three = Three { before: 1, ..Three::new().await };
    let elsewhere = World::new();
    let bob = User::new(&three.world, "bob").device(1).await;
    User::new(&elsewhere, "bob").device(1).await;
    three.lie(another_world("bob", elsewhere.server.clone()));
    three.nodes[1].server.lie(refuses(Code::Overloaded));
    let alice = three.device("alice");
    alice.refresh_device_list(bob.user()).await.unwrap_err();
    assert_eq!(alice.store.pinned_device_list(bob.user()).unwrap(), None);
}

/// The node answers as it did before Bob removed his laptop.
#[tokio::test]
async fn one_node_cannot_pass_off_a_removed_device_even_with_a_fresh_proof() {
    let three = Three::new().await;
    let server = &three.world.server;
    let bob = User::new(&three.world, "bob").device(1).await;
    let laptop = three.world.published("bob", 2).await;
    bob.add_device(laptop.listed()).await.unwrap();
    server.publish_log();
    let old = server.user("bob");
    let mut call = Call::new(
        Method::Post,
        "/v1/users/bob/bundles".into(),
        "{}".into(),
        bob.user(),
        crate::transport::Credentials::Token,
    );
    call.idempotency_key = Some("old".parse().unwrap());
    let nodes: &dyn crate::transport::Transport = server;
    let old_bundles: oncekey_api::bundle::Fetched = nodes.call(&call).await.unwrap().reply;
    bob.remove_device(DeviceId(2)).await.unwrap();
    server.publish_log();
    three.lie(shown(move |user| *user = old.clone()));
    three.lie(fetched(move |reply| *reply = old_bundles.clone()));
    let device = |name| {
        let tlog_policy = Some(server.tlog_policy());
        three.device(name).with_config(Config { tlog_policy, ..three.world.config() })
    };
    let writes_to_laptop = async |name| {
        let bundles = fetch(&device(name), "bob").await.unwrap().bundles;
        bundles.iter().any(|fetched| fetched.device == DeviceId(2) && fetched.bundle.is_ok())
    };

    let carol = device("carol");
    carol.publish(1).await.unwrap();
    let message = first_message(&laptop, "carol").await.message;
    let error = carol.receive(&message, b"ad").await.unwrap_err();
    assert!(matches!(error, ReceiveError::SenderNotRegistered), "{error}");
    assert!(!writes_to_laptop("dave").await);
}
