//! A user gets a new device, and what its keys may read.

use std::time::Duration;

use oncekey_trust::protocol::{Reason, TrustDecision};
use tokio::time::timeout;

use super::world::*;
use crate::{flows::Config, messenger::Error};

async fn reinstall(world: &World, address: &str) -> App {
    world.server.reset_at_once();
    world.server.approve_new_account_keys();
    let phone = world.install(address).await;
    assert_eq!(phone.reset_account_key().await.unwrap(), None);
    phone
}

async fn accept_new_key(app: &App) {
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
