//! A device ends itself.

use super::world::{
    DAY, HOUR, World, copy_of, files_contain, last_event, open_backup, read, restore_backup,
    store_secret, unsent,
};
use crate::{Error, Reason, TrustDecision};

#[tokio::test]
async fn after_a_logout_its_last_message_is_read_and_nobody_writes_to_it_or_is_warned_again() {
    let world = World::new();
    let (alice, phone) = world.conversation().await;
    let laptop = world.pair(&phone, "bob/2").await;
    world.settle(&[&alice, &phone, &laptop]).await;
    read(&alice).await;
    world.write(&laptop, "alice", "bye").await;
    laptop.log_out().await.unwrap();
    world.post(&laptop).await;
    world.pass(HOUR);
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read(&alice).await, ["bob no longer uses device 2.", "bob: bye"]);
    assert_eq!(read(&phone).await, ["You no longer use device 2.", "bob: bye"]);
    assert_eq!(phone.devices("bob").await.unwrap()[1].unusable, Some(Reason::NotListed));

    let carol = world.first("carol/1").await;
    for (from, to) in [(&alice, "bob"), (&carol, "bob"), (&phone, "alice")] {
        assert_eq!(world.write(from, to, "hello").await, []);
    }
    world.settle(&[&alice, &phone, &carol]).await;
    world.pass(31 * DAY);
    for app in [&alice, &phone, &carol] {
        app.sync().await.unwrap();
        assert_eq!(world.post(app).await, 0);
        assert!(read(app).await.iter().all(|line| line.ends_with(": hello")));
    }
    assert!(world.take(&laptop).is_empty());
    phone.remove_device(2).await.unwrap();
    world.settle(&[&phone, &alice]).await;
    assert!(read(&alice).await.is_empty());
}

#[tokio::test]
async fn a_logout_waits_for_the_servers_empties_the_folder_and_allows_a_new_login() {
    let world = World::new();
    let phone = world.first("bartholomew/1").await;
    let laptop = world.pair(&phone, "bartholomew/2").await;
    world.go_offline();
    assert!(laptop.log_out().await.unwrap_err().is_retryable());
    assert!(files_contain(&laptop, "bartholomew"));
    world.server.clear_faults();
    for _ in 0..2 {
        laptop.log_out().await.unwrap();
    }
    assert_eq!(world.server.user("bartholomew").devices.len(), 1);
    assert!(!files_contain(&laptop, "bartholomew"));
    assert!(matches!(laptop.sync().await, Err(Error::LoggedOut)));
    assert!(matches!(laptop.send("1", &["bob"], "hello").await, Err(Error::LoggedOut)));
    assert!(matches!(laptop.backup(store_secret()).await, Err(Error::LoggedOut)));
    world.settle(&[&laptop, &phone]).await;
    assert!(read(&laptop).await.is_empty());

    let laptop = world.restart(laptop).await;
    assert!(matches!(laptop.sync().await, Err(Error::NotPaired)));
    phone.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
    laptop.sync().await.unwrap();
    phone.sync().await.unwrap();
    world.settle(&[&phone, &laptop]).await;
    read(&phone).await;
    world.exchange(&phone, &laptop).await;

    phone.remove_device(2).await.unwrap();
    laptop.log_out().await.unwrap();
}

#[tokio::test]
async fn a_block_stays_lifted_after_the_laptop_that_lifted_it_logs_out_and_is_paired_again() {
    let world = World::new();
    let (alice, phone) = world.conversation().await;
    phone.block("alice").await.unwrap();
    let laptop = world.pair(&phone, "bob/2").await;
    assert!(laptop.contact("alice").await.unwrap().is_blocked);
    laptop.unblock("alice").await.unwrap();
    world.settle(&[&alice, &phone, &laptop]).await;
    laptop.log_out().await.unwrap();
    world.post(&laptop).await;
    world.settle(&[&alice, &phone]).await;

    let laptop = world.pair(&phone, "bob/2").await;
    world.write(&alice, "bob", "still here").await;
    world.settle(&[&alice, &phone, &laptop]).await;
    for device in [&phone, &laptop] {
        assert_eq!(read(device).await.last().unwrap(), "alice: still here");
    }
}

#[tokio::test]
async fn messages_wait_for_a_user_whose_only_device_has_logged_out_until_its_backup_is_restored() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let backup = bob.backup(store_secret()).await.unwrap();
    bob.log_out().await.unwrap();
    world.settle(&[&bob, &alice]).await;
    assert_eq!(world.write(&alice, "bob", "there?").await, unsent("bob", Reason::NoKeys));
    assert_eq!(read(&alice).await, ["bob no longer uses device 1."]);

    let bob = restore_backup(&world, backup).await;
    world.pass(HOUR);
    alice.sync().await.unwrap();
    assert_eq!(read(&alice).await, ["bob has added device 1."]);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: there?"]);
}

#[tokio::test]
async fn an_old_copy_of_a_device_that_has_logged_out_is_told_to_recover() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let copy = copy_of(&bob);
    bob.rotate_signed_prekey().await.unwrap();
    bob.log_out().await.unwrap();
    world.settle(&[&bob, &alice]).await;

    let bob = world.open_in(copy, "bob/1", world.config()).await;
    for _ in 0..2 {
        assert!(matches!(bob.sync().await, Err(Error::RestoredCopy)));
    }
    bob.recover().await.unwrap();
    world.settle(&[&bob, &alice]).await;
    assert_eq!(read(&alice).await, ["bob has added device 1."]);
}

#[tokio::test]
async fn a_device_that_is_restored_after_its_logout_is_paired_again() {
    let world = World::new();
    let (alice, phone) = world.conversation().await;
    let laptop = world.pair(&phone, "bob/2").await;
    let backup = laptop.backup(store_secret()).await.unwrap();
    laptop.log_out().await.unwrap();
    world.settle(&[&laptop, &alice, &phone]).await;

    let laptop = open_backup(&world, backup).await;
    assert!(matches!(laptop.sync().await, Err(Error::NotPaired)));
    phone.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
    world.settle(&[&phone, &laptop]).await;
    laptop.sync().await.unwrap();
    assert_eq!(read(&laptop).await, ["You no longer use device 2."]);
    world.settle(&[&laptop, &alice, &phone]).await;
    world.write(&alice, "bob", "hello").await;
    world.write(&phone, "alice", "hello").await;
    world.settle(&[&alice, &phone, &laptop]).await;
    assert_eq!(read(&laptop).await, ["alice: hello", "bob: hello"]);
}

#[tokio::test]
async fn a_user_who_has_logged_out_without_a_backup_resets_the_account_key_at_once() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    bob.log_out().await.unwrap();
    world.settle(&[&bob, &alice]).await;

    let bob = world.restart(bob).await;
    assert!(matches!(bob.sync().await, Err(Error::NotPaired)));
    world.server.approve_new_account_keys();
    assert_eq!(bob.reset_account_key().await.unwrap(), None);
    assert_eq!(world.write(&bob, "alice", "back").await, []);
    world.settle(&[&bob, &alice]).await;
    alice.resolve(&last_event(&alice).await, TrustDecision::Accept).await.unwrap();
    assert_eq!(read(&alice).await, ["bob: back"]);
    world.exchange(&alice, &bob).await;
}

#[tokio::test]
async fn a_logout_tells_idle_contacts_and_sends_nothing_to_a_device_that_was_removed_meanwhile() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let carol = world.first("carol/1").await;
    let stolen = world.pair(&carol, "carol/2").await;
    world.pass(8 * DAY);
    world.write(&bob, "carol", "bye").await;
    carol.remove_device(2).await.unwrap();
    world.pass(HOUR);
    bob.log_out().await.unwrap();
    world.post(&bob).await;
    assert_eq!([&alice, &carol, &stolen].map(|app| world.take(app).len()), [1, 2, 0]);
}

#[tokio::test]
async fn a_device_that_has_long_been_unregistered_costs_a_new_message_no_further_lookups() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    world.pair(&phone, "bob/2").await.log_out().await.unwrap();
    let alice = world.first("alice/1").await;
    world.write(&alice, "bob", "first").await;
    world.settle(&[&alice, &phone]).await;
    world.pass(2 * DAY);
    world.write(&alice, "bob", "second").await;
    world.settle(&[&alice, &phone]).await;
    world.server.take_calls();
    for _ in 0..10 {
        world.pass(alice.sync().await.unwrap());
    }
    let calls = world.server.take_calls();
    assert_eq!(calls.iter().filter(|call| call.path.contains("bob")).count(), 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_logout_keeps_only_one_page_of_messages_and_still_tells_the_contacts() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    for id in 'A'..='z' {
        bob.send(&id.to_string(), &["alice"], vec![0; 64 * 1024]).await.unwrap();
    }
    bob.log_out().await.unwrap();
    assert_eq!(world.post(&bob).await, 43 + 1, "43 of the largest envelopes reach 4 MiB");
    alice.receive(&world.take(&alice)[43]).await.unwrap();
    assert_eq!(read(&alice).await, ["bob no longer uses device 1."]);
}
