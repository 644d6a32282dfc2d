//! Devices of one user: added, lost, reinstalled.

use oncekey_http::Credentials;
use oncekey_trust::protocol::{DeviceListRefused::AccountChanged, TrustDecision};
use oncekey_types::{DeviceId, Seq};
use oncekey_x3dh::device_list::DeviceList;

use super::*;
use crate::{flows::WriteError, protocol::PairingCode};

#[tokio::test]
async fn a_lost_device_is_removed_from_the_list_and_from_the_servers() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let bob = User::new(&world, "bob");
    let kept = bob.device(1).await;
    let lost = bob.device(2).await;
    fetch(&alice, "bob").await.unwrap();
    let in_flight = first_message(&lost, "alice").await;

    let list = kept.remove_device(DeviceId(2)).await.unwrap().unwrap();
    assert_eq!((list.seq(), numbers(list.list().list().devices())), (Seq(3), vec![1]));
    assert_eq!(fetch(&alice, "bob").await.unwrap().bundles.len(), 1);
    assert_eq!(devices_changed(&only_event(&alice)), (vec![], vec![2]));
    let error = receive_error(&alice, &in_flight.message);
    assert!(matches!(error, ReceiveError::Untrusted(Reason::NotListed)), "{error}");

    // Its finder cannot come back as a listed device without the account key.
    world.published("bob", 2).await;
    assert!(fetch(&alice, "bob").await.unwrap().bundles[1].bundle.is_err());
    kept.remove_device(DeviceId(2)).await.unwrap();
    kept.remove_device(DeviceId(2)).await.unwrap();
}

#[tokio::test]
async fn a_device_is_added_by_one_that_has_the_account_key_and_scans_its_code() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let bob = User::new(&world, "bob");
    let holder = bob.device(1).await;
    let new = world.published("bob", 2).await;
    assert!(fetch(&alice, "bob").await.unwrap().bundles[1].bundle.is_err(), "not listed");
    let seen: PairingCode = new.pairing_code().to_string().parse().unwrap();
    let list = holder.add_paired(&seen).await.unwrap();
    assert!(list.list().lists(new.address(), new.identity()));
    assert!(fetch(&alice, "bob").await.unwrap().bundles[1].bundle.is_ok());
    let again = holder.add_paired(&new.pairing_code()).await.unwrap();
    assert_eq!(again.seq(), list.seq(), "nothing to change");

    let error = holder.add_paired(&alice.pairing_code()).await.unwrap_err();
    assert!(matches!(error, WriteError::UserMismatch), "{error}");
    let error = new.add_paired(&world.device("bob", 3).pairing_code()).await.unwrap_err();
    assert!(matches!(error, WriteError::NoAccountKey), "{error}");
}

#[tokio::test]
async fn a_device_continues_from_the_pinned_list_not_from_an_older_one() {
    let world = World::new();
    let bob = User::new(&world, "bob");
    let one = bob.device(1).await;
    let _two = bob.device(2).await;
    let shown = world.server.list("bob");
    let removed = one.remove_device(DeviceId(2)).await.unwrap().unwrap();
    one.resolve(&only_event(&one), TrustDecision::Accept).unwrap();
    // The server wants device 2 back: it shows the list that had it.
    world.server.show_list(shown);
    let error = one.add_device(world.device("bob", 3).listed()).await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    assert_eq!(one.core.store.pinned_device_list(one.user()).unwrap(), Some(removed));
    contradiction(&one, "lacks the newest list");
}

#[tokio::test]
async fn a_device_with_the_account_key_refuses_a_list_of_another_key_for_its_user() {
    let world = World::new();
    let bob = User::new(&world, "bob");
    let eve = User::new(&world, "bob");
    eve.device(1).await;
    let new = NewDevice::new(user_id("bob"), 2).with_account(bob.account());
    let two = world.create(SqliteKeyStore::in_memory().unwrap(), new);
    // It has never seen a list: there is no pin to contradict.
    let error = two.publish(1).await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    assert!(two.core.store.pinned_device_list(two.user()).unwrap().is_none());
    let event = only_event(&two);
    assert_eq!(event.offered_account(), Some(*eve.account().public()));
}

#[tokio::test]
async fn a_user_learns_of_devices_that_others_add_to_the_own_account() {
    let world = World::new();
    let bob = User::new(&world, "bob");
    let one = bob.device(1).await;
    one.refresh_device_list(one.user()).await.unwrap();
    assert_eq!(events(&one), [], "that itself was added is no news");
    one.add_device(world.device("bob", 7).listed()).await.unwrap();
    assert_eq!(events(&one), [], "nor what it did itself");
    // Someone has the account key.
    bob.device(9).await;
    one.refresh_device_list(one.user()).await.unwrap();
    assert_eq!(devices_changed(&only_event(&one)), (vec![9], vec![]));
}

#[tokio::test]
async fn two_devices_that_change_the_list_at_once_both_succeed() {
    let world = World::new();
    let bob = User::new(&world, "bob");
    let one = bob.device(1).await;
    let two = bob.device(2).await;
    for round in 0..5 {
        let a = world.device("bob", 10 + round);
        let b = world.device("bob", 20 + round);
        let (a, b) = tokio::join!(one.add_device(a.listed()), two.add_device(b.listed()));
        a.unwrap();
        b.unwrap();
    }
    let list = world.server.list("bob").unwrap();
    assert_eq!(DeviceList::from_bytes(&list.list.0).unwrap().devices().len(), 12);
}

/// A laptop that is removed, installed again and paired under its old number.
async fn reinstalled(
    world: &World,
    phone: &TestClient,
    meanwhile: impl AsyncFnOnce(),
) -> TestClient {
    phone.remove_device(DeviceId(2)).await.unwrap();
    meanwhile().await;
    let laptop = world.published("bob", 2).await;
    phone.add_paired(&laptop.pairing_code()).await.unwrap();
    laptop
}

#[tokio::test]
async fn a_device_that_comes_back_under_its_old_id_is_trusted_as_the_list_says() {
    for has_seen_the_removal in [false, true] {
        let world = World::new();
        let alice = world.published("alice", 1).await;
        let bob = User::new(&world, "bob");
        let phone = bob.device(1).await;
        let laptop = bob.device(2).await;
        for device in [&alice, &phone] {
            let sent = first_messages(device, "bob").await.unwrap();
            assert!(sent.iter().all(|(_, outgoing)| outgoing.is_ok()));
        }
        phone.resolve(&only_event(&phone), TrustDecision::Accept).unwrap();
        open(&alice, &first_message(&laptop, "alice").await);
        let laptop = reinstalled(&world, &phone, async || {
            if has_seen_the_removal {
                alice.refresh_device_list(phone.user()).await.unwrap();
            }
        })
        .await;

        // It writes first.
        let message = first_message(&laptop, "alice").await.message;
        let session = new_session(alice.receive(&message, b"ad").await.unwrap());
        assert!(session.peer.confirmed().is_some());
        for device in [&alice, &phone] {
            let sent = first_messages(device, "bob").await.unwrap();
            for (to, outgoing) in sent {
                open(if to == DeviceId(2) { &laptop } else { &phone }, &outgoing.unwrap());
            }
        }
        let is_news =
            |event: &TrustEvent| matches!(event.kind, TrustEventKind::DevicesChanged { .. });
        assert!(events(&alice).iter().all(is_news), "{:?}", events(&alice));
        assert_eq!(events(&phone), []);
    }
}

#[tokio::test]
async fn a_device_that_writes_before_it_is_listed_again_waits_and_raises_no_alarm() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let bob = User::new(&world, "bob");
    let phone = bob.device(1).await;
    let laptop = bob.device(2).await;
    fetch(&alice, "bob").await.unwrap();
    open(&alice, &first_message(&laptop, "alice").await);
    // By itself, so that the list still names its old keys.
    laptop.remove().await.unwrap();
    let laptop = world.published("bob", 2).await;
    let message = first_message(&laptop, "alice").await.message;
    let error = alice.receive(&message, b"ad").await.unwrap_err();
    assert!(matches!(error, ReceiveError::Untrusted(Reason::NotListed)), "{error}");
    assert!(fetch(&alice, "bob").await.unwrap().bundles[1].bundle.is_err());
    assert_eq!(events(&alice), []);

    phone.add_paired(&laptop.pairing_code()).await.unwrap();
    new_session(alice.receive(&message, b"ad").await.unwrap());
    assert_eq!(devices_changed(&only_event(&alice)), (vec![2], vec![]));
}

#[tokio::test]
async fn a_user_who_lost_the_account_key_resets_it_and_everybody_is_asked() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let bob = User::new(&world, "bob");
    let _lost = bob.device(1).await;
    let laptop = world.published("bob", 2).await;
    bob.device(3).await.add_paired(&laptop.pairing_code()).await.unwrap();
    fetch(&alice, "bob").await.unwrap();
    laptop.refresh_device_list(laptop.user()).await.unwrap();

    let new = NewDevice::new(user_id("bob"), 4).with_new_account();
    let phone = world.create(SqliteKeyStore::in_memory().unwrap(), new);
    let error = phone.publish(5).await.unwrap_err();
    assert!(matches!(error, WriteError::DeviceList(ListError::Refused(_))), "{error}");
    let error = phone.reset_account_key(5).await.unwrap_err();
    assert!(matches!(error, WriteError::Call(_)), "not approved: {error}");

    world.server.approve_new_account_keys();
    assert!(phone.reset_account_key(5).await.unwrap() > Some(world.clock.now()));
    for _ in 0..2 {
        laptop.maintain().await.unwrap();
        let event = only_event(&laptop);
        assert!(matches!(event.kind, TrustEventKind::AccountKeyReset { .. }), "{event:?}");
    }
    laptop.resolve(&only_event(&laptop), TrustDecision::Accept).unwrap();
    laptop.maintain().await.unwrap();
    assert_eq!(events(&laptop), [], "it was seen");
    assert!(fetch(&alice, "bob").await.unwrap().bundles[0].bundle.is_ok(), "not yet");

    world.clock.pass_days(3);
    assert_eq!(phone.reset_account_key(5).await.unwrap(), None);
    assert_eq!(events(&phone), []);
    for device in [&alice, &laptop] {
        assert_eq!(list_refusal(fetch(device, "bob").await.unwrap_err()), AccountChanged);
        device.resolve(&only_event(device), TrustDecision::Accept).unwrap();
    }
    phone.add_paired(&laptop.pairing_code()).await.unwrap();
    laptop.publish(5).await.unwrap();
    let fetched = fetch(&alice, "bob").await.unwrap();
    let usable =
        fetched.bundles.iter().filter(|device| device.bundle.is_ok()).map(|device| device.device.0);
    assert_eq!(Vec::from_iter(usable), [2, 4]);
    assert_eq!(phone.core.store.pinned_device_list(phone.user()).unwrap().unwrap().seq(), Seq(5));
}

#[tokio::test]
async fn a_device_that_is_left_takes_over_when_the_account_key_is_lost() {
    let world = World::new();
    let alice = world.published("alice", 1).await;
    let bob = User::new(&world, "bob");
    let laptop = world.published("bob", 2).await;
    bob.device(1).await.add_paired(&laptop.pairing_code()).await.unwrap();
    fetch(&alice, "bob").await.unwrap();
    laptop.refresh_device_list(laptop.user()).await.unwrap();
    laptop.publisher.create_account_key().await.unwrap();
    let error = laptop.add_device(world.device("bob", 3).listed()).await.unwrap_err();
    assert!(matches!(error, WriteError::NoAccountKey), "not yet the user's: {error}");

    world.server.approve_new_account_keys();
    assert!(laptop.reset_account_key(5).await.unwrap().is_some(), "the other device may object");
    world.clock.pass_days(3);
    assert_eq!(laptop.reset_account_key(5).await.unwrap(), None);
    laptop.publisher.create_account_key().await.unwrap();
    let list = laptop.remove_device(DeviceId(1)).await.unwrap();
    assert_eq!(numbers(list.unwrap().list().list().devices()), [2], "it keeps its key");
    assert_eq!(list_refusal(fetch(&alice, "bob").await.unwrap_err()), AccountChanged);
    alice.resolve(&only_event(&alice), TrustDecision::Accept).unwrap();
    first_message(&alice, "bob").await;
}

#[tokio::test]
async fn a_device_on_the_list_can_object_without_the_account_key() {
    let world = World::new();
    let bob = User::new(&world, "bob");
    let phone = bob.device(1).await;
    let laptop = world.published("bob", 2).await;
    phone.add_paired(&laptop.pairing_code()).await.unwrap();
    let thief = world.published("bob", 3).await;
    laptop.remove_device(DeviceId(3)).await.unwrap();
    assert!(thief.maintain().await.unwrap().is_none());
    let error = laptop.remove_device(DeviceId(1)).await.unwrap_err();
    assert!(matches!(error, WriteError::NoAccountKey), "{error}");
}

/// The thief has a free number, the number of the lost device, or one of the user's listed devices.
#[tokio::test]
async fn a_device_that_is_left_objects_whichever_device_resets_the_account_key() {
    for number in [7, 1, 3] {
        let world = World::new();
        let lost = User::new(&world, "bob").device(1).await;
        let laptop = world.published("bob", 2).await;
        let tablet = world.published("bob", 3).await;
        for device in [&laptop, &tablet] {
            lost.add_paired(&device.pairing_code()).await.unwrap();
        }
        laptop.refresh_device_list(laptop.user()).await.unwrap();
        let list = world.server.list("bob");
        world.server.remove("bob", 1);
        let thief = if number == 3 { tablet } else { world.keyless("bob", number) };
        world.server.approve_new_account_keys();
        assert!(thief.reset_account_key(1).await.unwrap().is_some());
        world.server.refuse_new_account_keys();

        let before = world.server.calls().len();
        laptop.remove_device(DeviceId(number)).await.unwrap();
        let is_signed = |call: &Call| matches!(call.credentials, Credentials::Signature(_));
        assert!(world.server.calls()[before..].iter().all(is_signed), "it needs no token");
        world.clock.pass_days(3);
        thief.reset_account_key(1).await.unwrap_err();
        assert_eq!(world.server.list("bob"), list, "device {number}");
    }
}

#[tokio::test]
async fn a_device_under_the_id_of_a_lost_one_is_removed_without_the_account_key() {
    let world = World::new();
    let lost = User::new(&world, "bob").device(1).await;
    let laptop = world.published("bob", 2).await;
    lost.add_paired(&laptop.pairing_code()).await.unwrap();
    world.server.remove("bob", 1);
    let thief = world.keyless("bob", 1);
    thief.publish(1).await.unwrap();
    let error = laptop.remove_device(DeviceId(1)).await.unwrap_err();
    assert!(matches!(error, WriteError::NoAccountKey), "the lost one is still listed: {error}");
    assert!(thief.maintain().await.unwrap().is_none());
}

#[tokio::test]
async fn without_a_device_list_the_oldest_device_removes_the_others() {
    let world = World::new();
    let bob = world.published("bob", 2).await;
    let thief = world.keyless("bob", 1);
    thief.publish(1).await.unwrap();
    let error = thief.remove_device(DeviceId(2)).await.unwrap_err();
    assert!(matches!(error, WriteError::Call(_)), "{error}");
    for _ in 0..2 {
        assert_eq!(bob.remove_device(DeviceId(1)).await.unwrap(), None);
    }
    assert!(thief.maintain().await.unwrap().is_none());
}
