//! A user gets a new device, and what its keys may read.

use std::time::Duration;

use oncekey_trust::protocol::{Reason, TrustDecision};
use tokio::time::timeout;

use super::world::*;
use crate::{fake_server::Fault, flows::Config, messenger::Error};

pub(super) async fn reinstall(world: &World, address: &str) -> App {
    world.server.reset_at_once();
    world.server.approve_new_account_keys();
    let phone = world.install(address).await;
    assert_eq!(phone.reset_account_key().await.unwrap(), None);
    phone
}

pub(super) async fn accept_new_key(app: &App) {
    app.devices("bob").await.unwrap();
    app.resolve(&last_event(app).await, TrustDecision::Accept).await.unwrap();
}

#[tokio::test]
async fn one_call_replaces_all_devices_under_a_new_id_or_an_old_one() {
    for address in ["bob/1", "bob/3"] {
        let world = World::new();
        let (alice, lost) = world.conversation().await;
        let tablet = world.pair(&lost, "bob/2").await;

        world.server.reset_at_once();
        let without_scope = world.install(address).await;
        without_scope.reset_account_key().await.unwrap_err();
        lost.sync().await.unwrap();
        without_scope.log_out().await.unwrap();

        let phone = reinstall(&world, address).await;
        assert_eq!(world.write(&phone, "alice", "I am back").await, []);
        world.post(&phone).await;
        world.collect(&alice).await;
        accept_new_key(&alice).await;
        assert!(read(&alice).await.contains(&"bob: I am back".to_owned()));

        assert!(matches!(phone.remove_device(2).await, Err(Error::NoSuchDevice)));
        assert!(matches!(tablet.sync().await, Err(Error::NotPaired)));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn however_a_reinstall_is_interrupted_no_old_device_is_beside_the_new_one() {
    for calls in 0.. {
        let world = World::new();
        let lost = world.first("bob/1").await;
        world.pair(&lost, "bob/2").await;
        world.server.reset_at_once();
        world.server.approve_new_account_keys();

        let phone = world.install("bob/3").await;
        world.server.after(calls, Fault::LoseReply);
        world.go_offline();
        let is_complete = phone.reset_account_key().await.is_ok();
        world.server.clear_faults();

        // So no stolen device gets the chance to remove the new one.
        let devices =
            || Vec::from_iter(world.server.user("bob").devices.iter().map(|it| it.device.0));
        assert!(devices() == [3] || !devices().contains(&3), "{:?} after {calls} calls", devices());
        if is_complete {
            assert!(calls > 4);
            return;
        }
        assert_eq!(phone.reset_account_key().await.unwrap(), None);
        assert_eq!(devices(), [3]);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_sync_removes_the_old_devices_after_a_reset_that_has_waited_and_was_interrupted() {
    let mut finished_by_sync = 0;
    for calls in 0.. {
        let world = World::new();
        world.first("bob/1").await;
        world.server.approve_new_account_keys();
        let phone = world.install("bob/3").await;
        let valid_from = phone.reset_account_key().await.unwrap().unwrap();
        world.pass(valid_from.since(world.now()));

        world.server.after(calls, Fault::LoseReply);
        world.go_offline();
        if phone.reset_account_key().await.is_ok() {
            break;
        }
        world.server.clear_faults();
        if phone.sync().await.is_ok() {
            assert_eq!(world.server.user("bob").devices.len(), 1, "after {calls} calls");
            finished_by_sync += 1;
        }
    }
    assert!(finished_by_sync >= 2);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_device_that_knows_only_the_old_account_key_carries_its_message_over_a_reinstall() {
    for accepts_on_laptop in [true, false] {
        let world = World::new();
        let (alice, _lost) = world.conversation().await;
        let phone = reinstall(&world, "bob/2").await;
        let laptop = world.pair(&alice, "alice/2").await;
        world.settle(&[&alice, &laptop]).await;

        let undecided = unsent("bob", Reason::Undecided);
        assert_eq!(world.write(&laptop, "bob", "waiting").await, undecided);
        world.settle(&[&laptop, &alice]).await;
        let asked = if accepts_on_laptop { &laptop } else { &alice };
        asked.resolve(&last_event(asked).await, TrustDecision::Accept).await.unwrap();
        world.settle(&[&alice, &laptop]).await;
        laptop.sync().await.unwrap();
        world.settle(&[&laptop, &phone]).await;
        assert!(read(&phone).await.contains(&"alice: waiting".to_owned()));
    }
}

#[tokio::test]
async fn reinstalls_of_long_ago_are_not_taken_for_the_next_owner_of_the_name() {
    let world = World::new();
    let (alice, _lost) = world.conversation().await;
    reinstall(&world, "bob/2").await;
    world.pass(40 * DAY);
    let phone = reinstall(&world, "bob/3").await;

    assert_eq!(world.write(&alice, "bob", "waiting").await, unsent("bob", Reason::Undecided));
    accept_new_key(&alice).await;
    world.settle(&[&alice, &phone]).await;
    assert!(read(&phone).await.contains(&"alice: waiting".to_owned()));
}

#[tokio::test]
async fn a_new_key_gets_no_delivered_message_and_the_others_only_if_they_are_carried_over() {
    for carry_over_messages in [true, false] {
        let world = World::new();
        let config = Config { carry_over_messages, ..world.config() };
        let alice = world.open_in(tempfile::tempdir().unwrap(), "alice/1", config).await;
        let bob = world.first("bob/1").await;
        let _switched_off = world.pair(&bob, "bob/2").await;
        world.write(&alice, "bob", "delivered").await;
        world.settle(&[&alice, &bob]).await;
        world.write(&alice, "bob", "unconfirmed").await;
        world.post(&alice).await;

        let thief = reinstall(&world, "bob/9").await;
        alice.devices("bob").await.unwrap();
        assert_eq!(world.write(&alice, "bob", "waiting").await, unsent("bob", Reason::Undecided));
        accept_new_key(&alice).await;
        world.write(&alice, "bob", "new").await;
        world.settle(&[&alice, &thief]).await;

        if carry_over_messages {
            assert_eq!(read(&thief).await, ["alice: unconfirmed", "alice: waiting", "alice: new"]);
            assert_eq!(read(&alice).await.len(), 0);
        } else {
            assert_eq!(read(&thief).await, ["alice: new"]);
            assert_eq!(read(&alice).await, ["undelivered to bob: AccountChanged"; 2]);
        }
    }
}

#[tokio::test]
async fn a_new_key_gets_no_message_whose_receipt_has_waited_in_the_mailbox() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "read").await;
    world.post(&alice).await;
    world.collect(&bob).await;
    world.post(&bob).await;

    world.pass(8 * HOUR);
    let thief = reinstall(&world, "bob/9").await;
    alice.devices("bob").await.unwrap();
    world.collect(&alice).await;
    accept_new_key(&alice).await;
    world.write(&alice, "bob", "new").await;
    world.settle(&[&alice, &thief]).await;
    assert_eq!(read(&thief).await, ["alice: new"]);
    assert_eq!(read(&alice).await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_laptop_gets_its_contacts_without_any_wait() {
    let world = World::new();
    let (phone, bob) = world.conversation().await;
    let laptop = world.install("alice/2").await;
    assert!(matches!(laptop.sync().await, Err(Error::NotPaired)));
    phone.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();

    world.settle(&[&phone, &laptop]).await;
    timeout(Duration::from_millis(500), laptop.wait_for_sync(MINUTE)).await.unwrap();
    laptop.sync().await.unwrap();
    world.settle(&[&phone, &laptop]).await;
    drop(phone);

    assert_eq!(world.write(&laptop, "bob", "from the laptop").await, []);
    world.settle(&[&laptop, &bob]).await;
    assert!(read(&bob).await.contains(&"alice: from the laptop".to_owned()));
}

#[tokio::test]
async fn a_rejected_key_does_not_hide_that_the_next_one_cannot_be_looked_up() {
    let world = World::new();
    let (alice, _lost) = world.conversation().await;
    reinstall(&world, "bob/9").await;
    alice.devices("bob").await.unwrap();
    let alice = world.without_fallback(alice).await;
    let phone = reinstall(&world, "bob/2").await;
    world.pass(DAY);

    assert_eq!(world.write(&alice, "bob", "one").await, unsent("bob", Reason::Undecided));
    alice.resolve(&last_event(&alice).await, TrustDecision::Reject).await.unwrap();
    assert_eq!(world.write(&alice, "bob", "two").await, unsent("bob", Reason::AccessKeyRefused));

    alice.allow_identified_lookup("bob").await.unwrap();
    assert_eq!(world.write(&alice, "bob", "three").await, unsent("bob", Reason::Undecided));
    accept_new_key(&alice).await;
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read(&phone).await, ["alice: one", "alice: two", "alice: three"]);
}
