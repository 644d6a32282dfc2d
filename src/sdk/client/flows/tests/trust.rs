//! Which keys a device trusts, and what it asks its user.

use oncekey_trust::protocol::{ListChange, PinnedDeviceList};

use super::*;
use crate::{
    flows::{InitiateError, SafetyNumberError},
    keystore::KeyStoreError,
};

#[tokio::test]
async fn a_user_without_a_signed_list_can_publish_but_neither_send_nor_receive() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let bob = world.keyless("bob", 1);
    bob.publish(1).await.unwrap();
    assert!(matches!(refusal(&alice, "bob").await, BundleRefused::Untrusted(_)));

    let message = first_message(&bob, "alice").await.message;
    let error = alice.receive(&message, b"ad").await.unwrap_err();
    assert!(matches!(error, ReceiveError::Untrusted(_)), "{error}");
}

#[tokio::test]
async fn the_old_account_key_stays_refused_when_servers_show_it_again() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let stolen = world.published("bob", 1).await;
    let session = first_message(&alice, "bob").await.session.id;
    let late = fetch(&alice, "bob").await.unwrap().bundles.remove(0).bundle.unwrap();
    let message = first_message(&stolen, "alice").await.message;
    world.server.back_up();
    world.server.forget("bob");
    world.published("bob", 1).await;
    fetch(&alice, "bob").await.unwrap_err();
    world.server.roll_back();

    let error = alice.initiate(late, b"hello", b"ad").unwrap_err();
    assert!(matches!(error, InitiateError::Untrusted(Reason::Undecided)), "{error}");
    let assert_refused = async || {
        let refused = list_refusal(fetch(&alice, "bob").await.unwrap_err());
        assert_eq!(refused, DeviceListRefused::AccountChanged);
        let error = alice.receive(&message, b"ad").await.unwrap_err();
        assert!(matches!(error, ReceiveError::Untrusted(Reason::Undecided)), "{error}");
        assert_eq!(alice.session(session).unwrap().unwrap().peer.confirmed(), None);
    };
    assert_refused().await;

    let question = events(&alice).into_iter().find(TrustEvent::needs_decision).unwrap();
    alice.resolve(&question, TrustDecision::Reject).unwrap();
    assert_refused().await;
}

#[tokio::test]
async fn a_decision_applies_only_to_the_change_that_was_shown() {
    let (world, alice, _bob) = alice_and_bob().await;
    first_message(&alice, "bob").await;
    let mut shown = Vec::new();
    for _ in 0..2 {
        world.server.forget("bob");
        world.published("bob", 1).await;
        fetch(&alice, "bob").await.unwrap_err();
        shown.push(only_event(&alice));
    }
    // The keys were exchanged while the user looked at the first trust event.
    let error = alice.resolve(&shown[0], TrustDecision::Accept).unwrap_err();
    assert!(matches!(error, KeyStoreError::Stale), "{error}");
    alice.resolve(&shown[1], TrustDecision::Accept).unwrap();
    let error = alice.resolve(&shown[1], TrustDecision::Reject).unwrap_err();
    assert!(matches!(error, KeyStoreError::Stale), "answered: {error}");
    assert!(fetch(&alice, "bob").await.unwrap().bundles[0].bundle.is_ok());
}

#[tokio::test]
async fn a_user_who_lost_every_device_is_trusted_again_when_the_change_is_accepted() {
    // With one device, the new list has the position of the pinned one.
    for devices in [1, 2] {
        let world = World::new();
        let alice = world.published("alice", 1).await;
        let before = User::new(&world, "bob");
        for number in 1..=devices {
            before.device(number).await;
        }
        first_message(&alice, "bob").await;
        world.server.forget("bob");
        let after = User::new(&world, "bob");
        let new = after.device(1).await;

        let refused = list_refusal(fetch(&alice, "bob").await.unwrap_err());
        assert_eq!(refused, DeviceListRefused::AccountChanged);
        let event = only_event(&alice);
        let safety_number = alice.safety_number(new.user()).unwrap().offered;
        assert_eq!(event.kind, TrustEventKind::AccountChanged { safety_number });
        assert_eq!(event.offered_account().as_ref(), Some(after.account().public()));
        alice.resolve(&event, TrustDecision::Accept).unwrap();
        open(&new, &first_message(&alice, "bob").await);
        open(&alice, &first_message(&new, "alice").await);
        assert_eq!(events(&alice), []);
    }
}

#[tokio::test]
async fn a_list_that_contradicts_the_pinned_one_is_refused_and_reported() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = User::new(&world, "bob");
    let one = bob.device(1).await;
    let first = world.server.list("bob");
    bob.device(2).await;
    fetch(&alice, "bob").await.unwrap();
    let pinned = alice.core.store.pinned_device_list(&user_id("bob")).unwrap().unwrap();

    world.server.show_list(first.clone());
    assert!(fetch(&alice, "bob").await.is_err());
    contradiction(&alice, "lacks the newest list");

    // The same account key signs another second list, and a third that follows it.
    let first = PinnedDeviceList::from_wire(&first.unwrap(), &user_id("bob")).unwrap();
    let fork = one.core.device.next_device_list(
        Some(&first),
        &ListChange::Remove(DeviceId(1)),
        one.core.now(),
    );
    let fork = fork.unwrap().unwrap();
    world.server.show_list(Some(fork.to_wire()));
    alice.refresh_device_list(&user_id("bob")).await.unwrap_err();
    contradiction(&alice, "the key was stolen");
    let third = one.core.device.next_device_list(
        Some(&fork),
        &ListChange::Add(Box::new(one.listed())),
        one.core.now(),
    );
    world.server.show_list(Some(third.unwrap().unwrap().to_wire()));
    assert!(fetch(&alice, "bob").await.is_err());
    contradiction(&alice, "the key was stolen");
    assert_eq!(alice.core.store.pinned_device_list(&user_id("bob")).unwrap(), Some(pinned));
}

#[tokio::test]
async fn a_node_without_a_quorum_may_be_behind_and_raises_no_alarm() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = User::new(&world, "bob");
    bob.device(1).await;
    let first = world.server.list("bob");
    bob.device(2).await;
    fetch(&alice, "bob").await.unwrap();
    for behind in [first, None] {
        let is_older_list = behind.is_some();
        world.server.show_list(behind);
        world.server.cut_off(Some(TimestampMs(1)));
        let fetched = fetch(&alice, "bob").await.unwrap();
        assert!(fetched.bundles.iter().all(|bundle| bundle.bundle.is_ok()), "the pin stands");
        let error = alice.refresh_device_list(&user_id("bob")).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        assert_eq!(events(&alice), []);
        world.server.cut_off(None);
        assert!(fetch(&alice, "bob").await.is_err(), "with a quorum there is no excuse");
        if is_older_list {
            contradiction(&alice, "lacks the newest list");
        }
        for event in events(&alice) {
            assert!(!event.needs_decision(), "{event}");
            alice.resolve(&event, TrustDecision::Accept).unwrap();
        }
    }
}

#[tokio::test]
async fn a_repeated_answer_from_before_the_list_changed_is_no_contradiction() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = User::new(&world, "bob");
    bob.device(1).await;
    let idempotency_key = fetch(&alice, "bob").await.unwrap().idempotency_key;
    bob.device(2).await;
    fetch(&alice, "bob").await.unwrap();
    let again = FetchOptions { idempotency_key: Some(idempotency_key), ..FetchOptions::default() };
    let fetched = alice.fetch(&user_id("bob"), &again).await.unwrap();
    assert!(fetched.repeated);
    assert!(fetched.bundles[0].bundle.is_ok());
    assert_eq!(fetched.hidden, [DeviceId(2)], "not registered then");
    assert_eq!(devices_changed(&only_event(&alice)), (vec![2], vec![]));
}

#[tokio::test]
async fn both_users_see_the_same_safety_number() {
    let world = World::new();
    let alice = User::new(&world, "alice");
    let bob = User::new(&world, "bob");
    let a = alice.device(1).await;
    let b = bob.device(1).await;
    // A device without the account key takes it from the own list.
    let plain = world.device("bob", 2);
    assert!(matches!(
        plain.safety_number(&user_id("alice")),
        Err(SafetyNumberError::OwnAccountUnknown)
    ));
    plain.refresh_device_list(&user_id("bob")).await.unwrap();
    assert!(matches!(
        plain.safety_number(&user_id("alice")),
        Err(SafetyNumberError::PeerAccountUnknown)
    ));
    for (client, other) in [(&a, "bob"), (&b, "alice"), (&plain, "alice")] {
        client.refresh_device_list(&user_id(other)).await.unwrap();
    }
    let seen_by_alice = a.safety_number(&user_id("bob")).unwrap().current;
    let seen_by_bob = plain.safety_number(&user_id("alice")).unwrap().current;
    assert_eq!(seen_by_alice.to_string().len(), 60);
    assert_eq!(seen_by_alice.to_string(), seen_by_bob.to_string());
    assert_eq!(seen_by_bob, b.safety_number(&user_id("alice")).unwrap().current);
    assert_eq!(seen_by_alice.matches_code(&seen_by_bob.to_code()), Ok(true));
}

#[tokio::test]
async fn the_safety_number_tells_who_has_the_offered_account_key() {
    for has_session in [false, true] {
        let world = World::new();
        let user = async |name| User::new(&world, name).device(1).await;
        let alice = user("alice").await;
        let old = user("bob").await;
        alice.refresh_device_list(old.user()).await.unwrap();
        old.refresh_device_list(alice.user()).await.unwrap();
        if has_session {
            first_message(&alice, "bob").await;
        }
        world.server.forget("bob");
        let new = user("bob").await;
        new.refresh_device_list(alice.user()).await.unwrap();
        for client in [&alice, &old] {
            client.refresh_device_list(new.user()).await.unwrap_err();
        }
        alice.resolve(&only_event(&alice), TrustDecision::Reject).unwrap();

        // Bob has the old key if a thief has reset the account key, and the new one if he has.
        let [with_old, with_new] =
            [&old, &new].map(|bob| bob.safety_number(alice.user()).unwrap().current.to_string());
        let number = || alice.safety_number(new.user()).unwrap().current.to_string();
        assert_ne!(with_old, with_new);
        assert_eq!(number(), with_old);
        assert_eq!(alice.safety_number(new.user()).unwrap().offered.unwrap().to_string(), with_new);
        assert!(!alice.mark_verified(new.user(), &with_new[1..]).unwrap());
        assert!(alice.mark_verified(new.user(), &with_new).unwrap());
        assert_eq!(alice.verification(new.user()).unwrap(), Some(crate::Verification::Verified));
        assert_eq!(number(), with_new);
    }
}

#[tokio::test]
async fn sessions_with_a_device_end_when_it_is_removed() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = User::new(&world, "bob");
    let phone = bob.device(1).await;
    let _laptop = bob.device(2).await;
    let sent = first_messages(&alice, "bob").await.unwrap().into_iter();
    let ids: Vec<_> = sent.map(|(_, outgoing)| outgoing.unwrap().session.id).collect();
    let late = fetch(&alice, "bob").await.unwrap().bundles.split_off(1);
    phone.remove_device(DeviceId(2)).await.unwrap();
    alice.refresh_device_list(phone.user()).await.unwrap();

    assert_eq!(devices_changed(&only_event(&alice)), (vec![], vec![2]));
    let state = |id: &_| {
        let session = alice.session(*id).unwrap().unwrap();
        (session.peer.confirmed().is_some(), session.is_ended, session.keys.is_some())
    };
    let live = (true, false, true);
    let ended = (false, true, false);
    assert_eq!(ids.iter().map(state).collect::<Vec<_>>(), [live, ended]);
    for device in late {
        let error = alice.initiate(device.bundle.unwrap(), b"hello", b"ad").unwrap_err();
        assert!(matches!(error, InitiateError::Untrusted(Reason::NotListed)), "{error}");
    }
}
