//! Fetches for all devices of one user and for many users.

use oncekey_api::bundle::{Fetched, OneTimePreKeyStatus};
use oncekey_types::{ByteString, DeviceId, IdempotencyKey};
use oncekey_x3dh::Failure;

use super::*;
use crate::fake_server::fetched;

fn fetches(world: &World) -> usize {
    world.server.calls().iter().filter(|call| call.idempotency_key.is_some()).count()
}

#[tokio::test]
async fn one_fetch_serves_all_devices_with_a_message_for_each() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let user = User::new(&world, "bob");
    let bobs = [user.device(1).await, user.device(2).await, user.device(3).await];
    let sent = first_messages(&alice, "bob").await.unwrap();
    assert_eq!((fetches(&world), sent.len()), (1, 3));
    for (bob, (_, outgoing)) in bobs.iter().zip(sent) {
        let outgoing = outgoing.unwrap();
        assert!(outgoing.session.one_time_prekey.is_some());
        assert_eq!(open(bob, &outgoing).id, outgoing.session.id);
        for other in bobs.iter().filter(|other| other.address() != bob.address()) {
            let failure = receive_error(other, &outgoing.message).failure();
            assert_eq!(failure, Some(Failure::WrongRecipient));
        }
    }
}

#[tokio::test]
async fn every_device_has_its_own_outcome() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let user = User::new(&world, "bob");
    for device in 1..=5 {
        user.device(device).await;
    }
    // 2 has no one-time prekey left, 3 is tampered with, 4 is hidden, 6 is not listed.
    for _ in 0..5 {
        let only = FetchOptions { devices: Some(vec![DeviceId(2)]), ..FetchOptions::default() };
        alice.fetch(&user_id("bob"), &only).await.unwrap();
    }
    world.published("bob", 6).await;
    world.server.lie(fetched(|reply| {
        reply.bundles[2].signed_prekey.as_mut().unwrap().signature = ByteString(vec![0; 64]);
        reply.bundles.remove(3);
    }));
    let fetched = fetch(&alice, "bob").await.unwrap();
    let outcomes = fetched.bundles.iter().map(|device| {
        match (&device.bundle, device.one_time_prekey_status) {
            (Ok(_), OneTimePreKeyStatus::Issued) => "whole",
            (Ok(_), OneTimePreKeyStatus::Exhausted) => "exhausted",
            (Err(BundleRefused::Invalid(_)), _) => "refused",
            (Err(BundleRefused::Untrusted(Reason::NotListed)), _) => "unlisted",
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(Vec::from_iter(outcomes), ["whole", "exhausted", "refused", "whole", "unlisted"]);
    assert_eq!(fetched.hidden, [DeviceId(4)]);
}

#[tokio::test]
async fn many_users_are_fetched_in_one_request_and_a_retry_gets_the_same_keys() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = User::new(&world, "bob");
    bob.device(1).await;
    bob.device(2).await;
    world.published("carol", 1).await;
    let before = world.server.calls().len();
    let asked = ["nobody", "bob", "carol", "bob"].map(user_id);
    let idempotency_key = IdempotencyKey::new("once").unwrap();
    let options =
        FetchManyOptions { idempotency_key: Some(idempotency_key.clone()), require_opk: false };
    let first = alice.fetch_many(&asked, &options).await.unwrap();
    let calls = world.server.calls().split_off(before);
    let mut paths: Vec<_> = calls.iter().map(|call| call.path.as_str()).collect();
    paths.sort_unstable();
    let expected = ["/v1/bundles", "/v1/users/bob", "/v1/users/carol", "/v1/users/nobody"];
    assert_eq!(paths, expected, "new users are read");
    let outcomes = first.iter().map(|user| {
        let bundles = user.outcome.as_ref().map(|fetched| fetched.bundles.len());
        (user.user.as_str(), bundles.ok())
    });
    let expected = [("bob", Some(2)), ("carol", Some(1)), ("nobody", None)];
    assert_eq!(outcomes.collect::<Vec<_>>(), expected);
    let error = first[2].outcome.as_ref().unwrap_err();
    assert!(matches!(error, FetchError::Refused { .. }) && !error.is_retryable(), "{error}");

    let again = alice.fetch_many(&asked[2..3], &options).await.unwrap();
    let first = first[1].outcome.as_ref().unwrap();
    let again = again[0].outcome.as_ref().unwrap();
    assert!(again.repeated);
    assert_eq!(again.bundles[0].one_time_prekey, first.bundles[0].one_time_prekey);
}

#[tokio::test]
async fn a_retry_keeps_the_keys_of_devices_that_are_left_and_reports_the_others() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = user_id("bob");
    let user = User::new(&world, "bob");
    for device in 1..=3 {
        user.device(device).await;
    }
    let options = |key, devices| {
        let idempotency_key = IdempotencyKey::new(key).ok();
        FetchOptions { devices, require_opk: true, idempotency_key }
    };
    let named = options("named", Some([1, 2, 3].map(DeviceId).to_vec()));
    let all = options("all", None);
    let first = alice.fetch(&bob, &named).await.unwrap();
    alice.fetch(&bob, &all).await.unwrap();
    world.server.remove("bob", 2);
    world.server.remove("bob", 3);
    user.device(3).await;

    let again = alice.fetch(&bob, &named).await.unwrap();
    let [same, new] = &again.bundles[..] else { panic!("{again:?}") };
    assert!(same.bundle.is_ok() && same.one_time_prekey == first.bundles[0].one_time_prekey);
    assert_eq!(again.hidden, [DeviceId(2)]);
    assert_eq!(new.bundle.as_ref().err(), Some(&BundleRefused::NoOneTimePreKey));
    assert!(alice.core.failures().is_empty(), "the servers are honest");

    world.server.remove("bob", 1);
    world.server.remove("bob", 3);
    user.device(4).await;
    let error = alice.fetch(&bob, &all).await.unwrap_err();
    assert!(matches!(error, FetchError::DevicesRemoved) && !error.is_retryable(), "{error}");
}

#[tokio::test]
async fn no_users_and_too_many_are_refused_before_anything_is_sent() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let many: Vec<_> = (0..65).map(|number| user_id(&format!("user-{number}"))).collect();
    for asked in [&[][..], &many] {
        let error = alice.fetch_many(asked, &FetchManyOptions::default()).await.unwrap_err();
        assert!(matches!(error, FetchError::Users { .. }), "{error}");
    }
    assert_eq!(world.server.calls().len(), 0);
}

#[tokio::test]
async fn every_fetch_has_an_idempotency_key_of_its_own() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    for _ in 0..3 {
        fetch(&alice, "alice").await.unwrap();
    }
    let calls = world.server.calls().into_iter();
    let mut keys: Vec<_> = calls.filter_map(|call| call.idempotency_key).collect();
    assert!(keys.iter().all(|key| key.as_str().len() == 32), "{keys:?}");
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 3);
}

#[tokio::test]
async fn two_devices_whose_applications_choose_the_same_idempotency_key_get_different_prekeys() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let carol = world.published("carol", 1).await;
    let bob = world.published("bob", 5).await;
    let options = FetchOptions { idempotency_key: "1".parse().ok(), ..FetchOptions::default() };
    let prekey = async |sender: &TestClient| {
        sender.fetch(bob.user(), &options).await.unwrap().bundles[0].one_time_prekey.unwrap()
    };
    let first = prekey(&alice).await;
    assert_ne!(prekey(&carol).await, first);
    assert_eq!(prekey(&alice).await, first);
}

#[tokio::test]
async fn a_malformed_bundle_is_refused_and_counted() {
    let world = World::new();
    let alice = world.device("alice", 1);
    world.published("bob", 1).await;
    let no_key = |reply: &mut Fetched| reply.bundles[0].identity_key.key = vec![0; 32].into();
    world.server.lie(fetched(no_key));
    assert_eq!(refusal(&alice, "bob").await.failure(), Failure::Malformed);
    world.server.be_honest();
    // Its status says that there is one.
    world.server.lie(fetched(|reply| reply.bundles[0].one_time_prekeys[0].prekey = None));
    assert_eq!(refusal(&alice, "bob").await.failure(), Failure::Malformed);
    assert_eq!(alice.core.failures()[&Failure::Malformed], 2);
}

#[tokio::test]
async fn require_quorum_alone_decides_whether_a_replica_can_introduce_a_contact() {
    let (world, _, _bob) = alice_and_bob().await;
    world.server.cut_off(Some(world.clock.now()));
    for require_quorum in [false, true] {
        let config =
            Config { require_quorum, require_log_proof: !require_quorum, ..world.config() };
        let alice = world.device("alice", 1).with_config(config);
        let fetched = fetch(&alice, "bob").await.unwrap();
        assert_eq!(fetched.bundles[0].bundle.is_err(), require_quorum);
    }
}

#[tokio::test]
async fn a_user_is_read_once_while_the_list_is_fresh() {
    let world = World::new();
    let alice = world.device("alice", 1);
    User::new(&world, "bob").device(1).await;
    world.published("carol", 1).await;
    let before = world.server.calls().len();
    for user in ["bob", "carol"].repeat(3) {
        first_message(&alice, user).await;
    }
    let calls = world.server.calls().split_off(before);
    assert_eq!(calls.iter().filter(|call| call.method == Method::Get).count(), 2);
}
