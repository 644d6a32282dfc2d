//! The steps of "A new phone" in `docs/build/devices.md`.

use super::world::{
    HOUR, World, contact_names, copy_of, last_event, read, restore_backup, store_secret,
};
use crate::{Error, TrustDecision, TrustEventKind};

#[tokio::test]
async fn a_moved_folder_alarms_nobody_and_keeps_the_account_key() {
    let world = World::new();
    let (alice, old) = world.conversation().await;
    world.write(&alice, "bob", "on its way").await;
    old.change_secret(store_secret()).await.unwrap();
    let folder = copy_of(&old);
    drop(old);

    let new = world.open_in(folder, "bob/1", world.config()).await;
    new.change_secret(store_secret()).await.unwrap();
    new.sync().await.unwrap();
    world.settle(&[&alice, &new]).await;
    assert_eq!(read(&new).await, ["alice: on its way"]);
    world.exchange(&new, &alice).await;
    world.pair(&new, "bob/2").await;
}

#[tokio::test]
async fn a_restored_backup_keeps_the_safety_number_even_if_the_old_phone_logs_out() {
    let world = World::new();
    let (alice, old) = world.conversation().await;
    let number = alice.safety_number("bob").await.unwrap();
    let new = restore_backup(&world, old.backup(store_secret()).await.unwrap()).await;
    old.log_out().await.unwrap();
    world.post(&old).await;

    assert_eq!(contact_names(&new).await, ["alice"]);
    world.write(&new, "alice", "moved").await;
    world.settle(&[&new, &alice]).await;
    assert!(matches!(last_event(&alice).await.kind, TrustEventKind::SessionReplaced { .. }));
    assert_eq!(read(&alice).await[1..], ["bob: moved"]);
    assert_eq!(alice.safety_number("bob").await.unwrap(), number);
    world.exchange(&alice, &new).await;
}

#[tokio::test]
async fn a_reset_asks_the_contacts_and_none_of_the_users_own_devices() {
    let world = World::new();
    let (alice, lost) = world.conversation().await;
    let laptop = world.pair(&lost, "bob/2").await;
    world.write(&laptop, "alice", "from the laptop").await;
    world.settle(&[&laptop, &alice, &lost]).await;
    read(&alice).await;

    let new = world.install("bob/3").await;
    assert!(matches!(new.sync().await, Err(Error::NotPaired)));
    world.server.approve_new_account_keys();
    let until = new.reset_account_key().await.unwrap().unwrap();
    laptop.sync().await.unwrap();
    world.pass(until.since(world.now()));
    assert_eq!(new.reset_account_key().await.unwrap(), None);
    world.write(&new, "alice", "new phone").await;
    world.settle(&[&new, &alice]).await;
    alice.resolve(&last_event(&alice).await, TrustDecision::Accept).await.unwrap();

    assert!(matches!(laptop.sync().await, Err(Error::NotPaired)));
    let [event] = &laptop.trust_events().await.unwrap()[..] else { panic!() };
    assert!(!event.needs_decision());
    assert!(event.to_string().starts_with("Your account has another key."));
    new.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
    world.settle(&[&new, &laptop, &alice]).await;
    laptop.sync().await.unwrap();
    world.pass(HOUR);
    world.write(&alice, "bob", "welcome").await;
    world.settle(&[&alice, &new, &laptop]).await;
    for own in [&new, &laptop] {
        assert_eq!(read(own).await, ["alice: welcome"]);
        assert!(own.trust_events().await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_contact_reaches_a_new_phone_that_has_not_written_yet() {
    let world = World::new();
    let (alice, _lost) = world.conversation().await;
    world.server.remove("bob", 1);
    world.server.approve_new_account_keys();
    let new = world.install("bob/2").await;
    assert_eq!(new.reset_account_key().await.unwrap(), None);

    world.pass(HOUR);
    world.write(&alice, "bob", "are you there?").await;
    alice.resolve(&last_event(&alice).await, TrustDecision::Accept).await.unwrap();
    world.settle(&[&alice, &new]).await;
    assert_eq!(read(&new).await, ["alice: are you there?"]);
}

#[tokio::test]
async fn a_device_that_is_paired_again_reports_only_later_replacements_of_its_sessions() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    let laptop = world.pair(&phone, "bob/2").await;
    world.server.approve_new_account_keys();
    phone.remove_device(2).await.unwrap();
    assert_eq!(phone.reset_account_key().await.unwrap(), None);
    assert!(matches!(laptop.sync().await, Err(Error::NotPaired)));
    phone.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
    world.settle(&[&phone, &laptop]).await;
    laptop.sync().await.unwrap();
    phone.sync().await.unwrap();
    world.exchange(&phone, &laptop).await;

    phone.end_sessions("bob").await.unwrap();
    world.write(&phone, "bob", "note").await;
    world.settle(&[&phone, &laptop]).await;
    assert!(read(&laptop).await[0].starts_with("Your device 1 has replaced its session."));
}

#[tokio::test]
async fn an_objection_closes_the_warning_of_a_reset() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    world.server.approve_new_account_keys();
    world.install("bob/2").await.reset_account_key().await.unwrap();
    phone.sync().await.unwrap();
    assert_eq!(phone.trust_events().await.unwrap().len(), 1);
    phone.remove_device(2).await.unwrap();
    assert!(phone.trust_events().await.unwrap().is_empty());
}
