//! Lies that no row of the table has: what the client notices, and what it cannot.

use oncekey_api::bundle::{Fetched, FetchedMany, OneTimePreKeyStatus};
use oncekey_x3dh::Failure;

use super::*;
use crate::flows::InitiateError;

#[tokio::test]
async fn a_truncated_reply_is_no_reply_and_a_retry_gets_the_same_keys() {
    let (world, alice, _bob) = alice_and_bob().await;
    for (fetches, part) in [(1, 0), (2, 1), (3, 3)] {
        world.server.lie(Box::new(move |_, reply| {
            let body = reply.body.as_mut().unwrap();
            body.truncate(body.len() * part / 4);
        }));
        let error = fetch(&alice, "bob").await.unwrap_err();
        let FetchError::Call { idempotency_key, error } = error else { panic!("{error}") };
        assert!(error.is_outcome_unknown(), "{error}");
        world.server.be_honest();
        let options =
            FetchOptions { idempotency_key: Some(idempotency_key), ..FetchOptions::default() };
        let fetched = alice.fetch(&user_id("bob"), &options).await.unwrap();
        assert!(fetched.repeated && fetched.bundles[0].bundle.is_ok());
        assert_eq!(world.server.pool("bob", 1).len(), 9 - fetches, "one key for each fetch");
    }
}

#[tokio::test]
async fn an_omitted_bundle_is_reported() {
    let (world, alice, bob) = alice_and_bob().await;
    bob.add_device(world.published("bob", 2).await.listed()).await.unwrap();
    world.server.lie(fetched(|reply| reply.bundles.truncate(1)));
    assert_eq!(fetch(&alice, "bob").await.unwrap().hidden, [DeviceId(2)]);
}

#[tokio::test]
async fn two_views_of_a_user_differ_in_the_safety_number_alone() {
    let world = World::new();
    let elsewhere = World::new();
    let user = async |name| User::new(&world, name).device(1).await;
    let alice = user("alice").await;
    let bob = user("bob").await;
    let carol = user("carol").await;
    let mallory = User::new(&elsewhere, "bob").device(1).await;
    let liar = world.server.node();
    liar.lie(another_world("bob", elsewhere.server.clone()));
    let carol = carol.with_transport(liar);

    // Neither Alice nor Carol can know by themselves: each sees one Bob, and always the same.
    for client in [&alice, &carol] {
        for _ in 0..2 {
            assert!(fetch(client, "bob").await.unwrap().bundles[0].bundle.is_ok());
        }
        assert_eq!(events(client), []);
    }
    open(&mallory, &first_message(&carol, "bob").await);
    for (client, same) in [(&alice, true), (&carol, false)] {
        bob.refresh_device_list(client.user()).await.unwrap();
        let theirs = bob.safety_number(client.user());
        let ours = client.safety_number(bob.user());
        assert_eq!(
            ours.unwrap().current.matches_code(&theirs.unwrap().current.to_code()),
            Ok(same)
        );
    }
}

#[tokio::test]
async fn an_old_list_is_a_contradiction_only_to_clients_that_saw_the_new_one() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let carol = world.device("carol", 1);
    let bob = User::new(&world, "bob");
    bob.device(1).await;
    let old = world.server.list("bob");
    bob.device(2).await;
    fetch(&alice, "bob").await.unwrap();

    world.server.show_list(old);
    world.server.lie(fetched(|reply| reply.bundles.truncate(1)));
    let refused = list_refusal(fetch(&alice, "bob").await.unwrap_err());
    assert!(matches!(refused, DeviceListRefused::Succession(_)), "{refused}");
    contradiction(&alice, "lacks the newest list");

    // What Carol cannot know: the account key has signed this list, and nobody showed her another.
    let fetched = fetch(&carol, "bob").await.unwrap();
    assert!(fetched.bundles[0].bundle.is_ok() && fetched.hidden.is_empty());
    assert_eq!(events(&carol), []);
    world.server.be_honest();
    // A freeze ends with the lie.
    assert_eq!(fetch(&carol, "bob").await.unwrap().bundles.len(), 2);
}

#[tokio::test]
async fn a_hidden_opk_is_refused_when_one_is_required_and_reported_otherwise() {
    let (world, alice, bob) = alice_and_bob().await;
    let hide = |reply: &mut Fetched| {
        reply.bundles[0].one_time_prekeys[0].prekey = None;
        reply.bundles[0].one_time_prekeys[0].status = OneTimePreKeyStatus::Exhausted;
    };
    world.server.lie(fetched(hide));
    let options = FetchOptions { require_opk: true, ..FetchOptions::default() };
    let strict = alice.fetch(&user_id("bob"), &options).await.unwrap().bundles.remove(0);
    assert_eq!(strict.bundle.unwrap_err(), BundleRefused::NoOneTimePreKey);
    assert_eq!(alice.core.failures()[&Failure::Malformed], 1);
    let config = Config { require_opk: true, ..world.config() };
    let strict = world.device("carol", 1).with_config(config);
    assert_eq!(refusal(&strict, "bob").await, BundleRefused::NoOneTimePreKey);
    let mut many =
        strict.fetch_many(&[user_id("bob")], &FetchManyOptions::default()).await.unwrap();
    let bundle = many.remove(0).outcome.unwrap().bundles.remove(0).bundle;
    assert_eq!(bundle.unwrap_err(), BundleRefused::NoOneTimePreKey);

    // What neither can know: whether the pool was empty. The message opens, without the forward
    // secrecy that the one-time prekey would have given.
    let fetched = fetch(&alice, "bob").await.unwrap();
    assert_eq!(fetched.bundles[0].one_time_prekey_status, OneTimePreKeyStatus::Exhausted);
    let outgoing = first_message(&alice, "bob").await;
    assert_eq!(outgoing.session.one_time_prekey, None);
    open(&bob, &outgoing);
}

#[tokio::test]
async fn a_device_added_silently_is_refused() {
    let (world, alice, _bob) = alice_and_bob().await;
    let elsewhere = World::new();
    elsewhere.published("bob", 2).await;
    let added = elsewhere.server.bundle("bob");
    world.server.lie(fetched(move |reply| reply.bundles.push(added.clone())));
    let added = elsewhere.server.user("bob").devices;
    world.server.lie(shown(move |user| user.devices.extend(added.clone())));

    let bundles = fetch(&alice, "bob").await.unwrap().bundles;
    let refusals = Vec::from_iter(bundles.into_iter().map(|device| device.bundle.err()));
    assert_eq!(refusals, [None, Some(BundleRefused::Untrusted(Reason::NotListed))]);
}

#[tokio::test]
async fn bundles_of_another_user_are_no_answer_and_no_valid_bundles() {
    let (world, alice, _bob) = alice_and_bob().await;
    world.published("carol", 1).await;
    let as_carol = |reply: &mut Fetched| reply.user = user_id("carol");
    let twice = |reply: &mut Fetched| reply.bundles.push(reply.bundles[0].clone());
    for lie in [fetched(as_carol), fetched(twice)] {
        world.server.be_honest();
        world.server.lie(lie);
        let error = fetch(&alice, "bob").await.unwrap_err();
        assert!(matches!(error, FetchError::ReplyMismatch), "{error}");
    }

    // Carol's bundle under Bob's name: her key is not on his list.
    world.server.be_honest();
    let carols = world.server.bundle("carol");
    world.server.lie(fetched(move |reply| reply.bundles = vec![carols.clone()]));
    assert_eq!(refusal(&alice, "bob").await, BundleRefused::Untrusted(Reason::NotListed));

    // With his identity key, it passes the list, but he has not signed her prekeys.
    world.server.be_honest();
    let carols = world.server.bundle("carol");
    world.server.lie(fetched(move |reply| {
        let bobs = std::mem::replace(&mut reply.bundles[0], carols.clone());
        reply.bundles[0].identity_key = bobs.identity_key;
    }));
    assert_eq!(refusal(&alice, "bob").await.failure(), Failure::SignatureInvalid);

    world.server.be_honest();
    let users = ["bob", "carol"].map(user_id);
    world.server.lie(Box::new(|call, reply| {
        if call.method == Method::Post {
            reply.change(&mut |reply: &mut FetchedMany| reply.results.swap(0, 1));
        }
    }));
    for fetched in alice.fetch_many(&users, &FetchManyOptions::default()).await.unwrap() {
        let error = fetched.outcome.unwrap_err();
        assert!(matches!(error, FetchError::ReplyMismatch), "{error}");
    }
}

#[tokio::test]
async fn the_same_opk_to_the_same_alice_twice_starts_one_session_and_names_it() {
    let (world, alice, bob) = alice_and_bob().await;
    world.server.reissue();
    let first = first_message(&alice, "bob").await;
    let bundle = fetch(&alice, "bob").await.unwrap().bundles.remove(0).bundle.unwrap();
    let error = alice.initiate(bundle, b"again", b"ad").unwrap_err();
    let InitiateError::OneTimePreKeyUsed { session } = error else { panic!("{error}") };
    assert_eq!(session, first.session.id);
    let again = alice.first_message(session).unwrap().unwrap();
    new_session(bob.receive_offline(&again, b"ad").unwrap());
}

#[tokio::test]
async fn a_server_that_keeps_a_used_key_in_its_pool_is_found_out_before_the_next_upload() {
    let (world, alice, bob) = alice_and_bob().await;
    world.server.reissue();
    open(&bob, &first_message(&alice, "bob").await);
    let used = world.server.pool("bob", 1)[0];
    bob.maintain().await.unwrap();
    assert!(!world.server.pool("bob", 1).contains(&used));
    assert_eq!(world.server.reports().len(), 1);
}

#[tokio::test]
async fn a_server_that_says_an_empty_pool_is_full_is_not_noticed_by_its_device() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = world.device("bob", 1);
    bob.publish(1).await.unwrap();
    first_message(&alice, "bob").await;
    world.server.lie(counted(|counts| counts.pools[0].count = 1000));
    assert_eq!(bob.maintain().await.unwrap().unwrap().added, 0, "Bob cannot know");
    let fetched = fetch(&alice, "bob").await.unwrap();
    assert_eq!(fetched.bundles[0].one_time_prekey_status, OneTimePreKeyStatus::Exhausted);
    world.server.be_honest();
    assert!(bob.maintain().await.unwrap().unwrap().added > 0, "it recovers with the truth");
}

#[tokio::test]
async fn safety_numbers_differ_until_the_session_with_false_keys_has_ended() {
    let world = World::new();
    let elsewhere = World::new();
    let user = async |name| User::new(&world, name).device(1).await;
    let alice = user("alice").await;
    let bob = user("bob").await;
    elsewhere.published("bob", 1).await;
    world.server.lie(another_world("bob", elsewhere.server.clone()));
    let id = first_message(&alice, "bob").await.session.id;
    world.server.be_honest();
    alice.refresh_device_list(bob.user()).await.unwrap_err();
    bob.refresh_device_list(alice.user()).await.unwrap();
    let his = bob.safety_number(alice.user()).unwrap().current.to_code();
    let is_same = || alice.safety_number(bob.user()).unwrap().current.matches_code(&his).unwrap();

    assert_eq!(alice.session(id).unwrap().unwrap().peer.confirmed(), None);
    assert!(!is_same());
    alice.resolve(&only_event(&alice), TrustDecision::Accept).unwrap();
    let session = alice.session(id).unwrap().unwrap();
    assert!(session.is_ended && session.keys.is_none());
    assert_eq!(alice.first_message(id).unwrap(), None);
    assert!(is_same());
}

#[tokio::test]
async fn a_device_with_the_account_key_writes_to_no_own_device_without_a_list() {
    let world = World::new();
    let elsewhere = World::new();
    // It has not published yet, so it has pinned no list.
    let new = NewDevice::new(user_id("bob"), 1).with_new_account();
    let bob = world.create(SqliteKeyStore::in_memory().unwrap(), new);
    elsewhere.published("bob", 2).await;
    world.server.lie(another_world("bob", elsewhere.server.clone()));
    assert!(matches!(refusal(&bob, "bob").await, BundleRefused::Untrusted(_)));
}
