//! Which keys a device trusts, and what it asks its user.

use oncekey_types::{DeviceId, Seq};
use oncekey_x3dh::Failure;

use super::*;
use crate::{
    flows::SafetyNumberError,
    keystore::KeyStoreError,
    protocol::{DeviceListRefused, ListChange, NewDevices, PinnedDeviceList, TrustDecision},
};

#[tokio::test]
async fn a_rejected_identity_stays_refused_and_is_not_asked_about_again() {
    let (world, alice, bob) = alice_and_bob().await;
    first_message(&alice, "bob").await;
    world.server.forget("bob");
    world.published("bob", 1).await;
    for _ in 0..2 {
        fetch(&alice, "bob").await.unwrap();
    }
    alice.resolve(&only_change(&alice), TrustDecision::Reject).unwrap();
    let refused = refusal(&alice, "bob").await;
    assert!(matches!(refused, BundleRefused::IdentityChanged(_)), "{refused}");
    assert_eq!(pending_changes(&alice), []);
    assert_eq!(
        alice.store.trust(bob.user()).unwrap().pinned_identity(bob.address().device()),
        Some(*bob.identity())
    );
    // Another key is another trust event.
    world.server.forget("bob");
    world.published("bob", 1).await;
    fetch(&alice, "bob").await.unwrap();
    let _ = only_change(&alice);
}

#[tokio::test]
async fn a_decision_applies_only_to_the_change_that_was_shown() {
    let (world, alice, _bob) = alice_and_bob().await;
    first_message(&alice, "bob").await;
    let mut shown = Vec::new();
    for _ in 0..2 {
        world.server.forget("bob");
        world.published("bob", 1).await;
        fetch(&alice, "bob").await.unwrap();
        shown.push(only_change(&alice));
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
async fn a_device_that_the_account_key_adds_is_trusted_and_announced() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let bob = User::new(&world, "bob");
    bob.device(1).await;
    fetch(&alice, "bob").await.unwrap();
    assert_eq!(pending_changes(&alice), [], "the first use asks nothing");
    let second = bob.device(2).await;
    let fetched = fetch(&alice, "bob").await.unwrap();
    assert!(fetched.bundles.iter().all(|bundle| bundle.bundle.is_ok()));
    let event = only_change(&alice);
    let changed = devices_changed(&event);
    assert_eq!((changed.seq, numbers(&changed.added)), (Seq(2), vec![2]));
    assert_eq!((numbers(&changed.renewed), &changed.removed), (vec![], &vec![]));
    open(&alice, &first_message(&second, "alice").await);

    alice.resolve(&event, TrustDecision::Reject).unwrap();
    let fetched = fetch(&alice, "bob").await.unwrap();
    let verdicts: Vec<_> = fetched.bundles.iter().map(|bundle| bundle.bundle.is_ok()).collect();
    assert_eq!(verdicts, [true, false], "the user has said no");
}

#[tokio::test]
async fn a_device_that_needs_approval_neither_sends_nor_receives_until_it_is_accepted() {
    let world = World::new();
    let config = Config { new_devices: NewDevices::AskUser, ..world.config() };
    let alice = world.published("alice", 1).await.with_config(config);
    let bob = User::new(&world, "bob");
    bob.device(1).await;
    fetch(&alice, "bob").await.unwrap();
    let second = bob.device(2).await;
    let fetched = fetch(&alice, "bob").await.unwrap();
    assert!(fetched.bundles[0].bundle.is_ok());
    let event = only_change(&alice);
    let refused = fetched.bundles[1].bundle.as_ref().unwrap_err();
    assert_eq!(*refused, BundleRefused::NotAccepted);
    let outgoing = first_message(&second, "alice").await;
    let error = receive_error(&alice, &outgoing.message);
    assert!(matches!(error, ReceiveError::NotAccepted), "{error}");
    assert_eq!(error.failure(), Some(Failure::IdentityChanged));

    alice.resolve(&event, TrustDecision::Accept).unwrap();
    assert!(fetch(&alice, "bob").await.unwrap().bundles[1].bundle.is_ok());
    open(&alice, &outgoing);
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
        let event = only_change(&alice);
        let TrustChange::Account(changed) = &event.change else { panic!("{event:?}") };
        assert_eq!(changed.pinned, *before.account().public());
        assert_eq!(changed.offered.as_ref().unwrap().account(), after.account().public());
        alice.resolve(&event, TrustDecision::Accept).unwrap();
        open(&new, &first_message(&alice, "bob").await);
        open(&alice, &first_message(&new, "alice").await);
        assert_eq!(pending_changes(&alice), []);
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
    let pinned = alice.store.pinned_device_list(&user_id("bob")).unwrap().unwrap();

    world.server.show_list(first.clone());
    assert!(fetch(&alice, "bob").await.is_err());
    let rolled_back = Contradiction::RolledBack { pinned: Seq(2), offered: Seq(1) };
    assert_eq!(contradiction(&alice), rolled_back);

    // The same account key signs another second list, and a third that follows it.
    let first = PinnedDeviceList::from_wire(&first.unwrap(), &user_id("bob")).unwrap();
    let fork = one.device.next_device_list(Some(&first), &ListChange::Remove(DeviceId(1)));
    let fork = fork.unwrap().unwrap();
    world.server.show_list(Some(fork.to_wire()));
    alice.refresh_device_list(&user_id("bob")).await.unwrap_err();
    assert_eq!(contradiction(&alice), Contradiction::Forked { offered: Seq(2) });
    let third = one.device.next_device_list(Some(&fork), &ListChange::Add(Box::new(one.listed())));
    world.server.show_list(Some(third.unwrap().unwrap().to_wire()));
    assert!(fetch(&alice, "bob").await.is_err());
    assert_eq!(contradiction(&alice), Contradiction::Forked { offered: Seq(3) });
    assert_eq!(alice.store.pinned_device_list(&user_id("bob")).unwrap(), Some(pinned));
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
        world.server.show_list(behind);
        world.server.cut_off(Some(TimestampMs(1)));
        let fetched = fetch(&alice, "bob").await.unwrap();
        assert!(fetched.bundles.iter().all(|bundle| bundle.bundle.is_ok()), "the pin stands");
        let error = alice.refresh_device_list(&user_id("bob")).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        assert_eq!(pending_changes(&alice), []);
        world.server.cut_off(None);
        assert!(fetch(&alice, "bob").await.is_err(), "with a quorum there is no excuse");
        alice.resolve(&only_change(&alice), TrustDecision::Reject).unwrap();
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
    assert!(matches!(only_change(&alice).change, TrustChange::Devices(_)));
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
        alice.resolve(&only_change(&alice), TrustDecision::Reject).unwrap();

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
async fn sessions_with_a_device_end_when_it_is_removed_or_rejected() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = User::new(&world, "bob");
    let phone = bob.device(1).await;
    let _laptop = bob.device(2).await;
    fetch(&alice, "bob").await.unwrap();
    bob.device(3).await;
    let sent = first_messages(&alice, "bob").await.unwrap().into_iter();
    let ids: Vec<_> = sent.map(|(_, outgoing)| outgoing.unwrap().session.id).collect();
    let late = fetch(&alice, "bob").await.unwrap().bundles.split_off(1);
    alice.resolve(&only_change(&alice), TrustDecision::Reject).unwrap();
    phone.remove_device(DeviceId(2)).await.unwrap();
    alice.refresh_device_list(phone.user()).await.unwrap();

    assert_eq!(devices_changed(&only_change(&alice)).removed, [DeviceId(2)]);
    let state = |id: &_| {
        let session = alice.session(*id).unwrap().unwrap();
        (session.peer.confirmed().is_some(), session.is_ended, session.keys.is_some())
    };
    let live = (true, false, true);
    let ended = (false, true, false);
    assert_eq!(ids.iter().map(state).collect::<Vec<_>>(), [live, ended, ended]);
    for device in late {
        let error = alice.initiate(device.bundle.unwrap(), b"hello", b"ad").unwrap_err();
        assert!(matches!(error, crate::flows::InitiateError::IdentityChanged), "{error}");
    }
}

#[tokio::test]
async fn a_session_with_a_device_that_is_listed_later_goes_on() {
    let world = World::new();
    let phone = world.published("bob", 1).await;
    let laptop = world.published("bob", 2).await;
    let alice = world.published("alice", 1).await;
    let message = first_message(&laptop, "alice").await.message;
    let id = new_session(alice.receive(&message, b"ad").await.unwrap()).id;
    phone.reset_account_key(1).await.unwrap();
    alice.refresh_device_list(phone.user()).await.unwrap();
    assert!(matches!(only_change(&alice).change, TrustChange::Unlisted(_)));
    assert_eq!(alice.session(id).unwrap().unwrap().peer.confirmed(), None);

    phone.add_device(laptop.listed()).await.unwrap();
    let session = alice.confirm_peer(id).await.unwrap().unwrap();
    assert!(session.peer.confirmed().is_some() && session.keys.is_some());
    assert_eq!(numbers(&devices_changed(&only_change(&alice)).added), [2]);
}
