//! Contacts that are listed and forgotten, and contacts whose account is erased.

use super::world::{
    App, DAY, HOUR, World, contact_names, files_contain, last_event, read, receive_all,
    restore_backup, store_secret, unsent,
};
use crate::{Error, Reason, Received, TrustDecision, Verification, keystore::Export};

/// Random bytes do not contain a name of this length.
const NAME: &str = "bartholomew";

/// Whether the files have the name, even if only for somebody who can unlock them.
fn has_name(app: &App) -> bool {
    files_contain(app, NAME) || files_contain(app, &app.core.store.hidden_name(NAME))
}

async fn conversation(world: &World) -> (App, App) {
    let alice = world.first("alice/1").await;
    let contact = world.first(&format!("{NAME}/1")).await;
    world.exchange(&alice, &contact).await;
    (alice, contact)
}

#[tokio::test]
async fn a_forgotten_name_is_in_no_file_and_no_backup_and_no_replay_brings_it_back() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let contact = world.first(&format!("{NAME}/1")).await;
    world.write(&contact, "alice", "unread").await;
    world.post(&contact).await;
    let recorded = world.take(&alice);
    receive_all(&alice, &recorded).await;
    world.write(&alice, NAME, "unsent").await;
    assert!(has_name(&alice));

    alice.forget(NAME).await.unwrap();
    assert_eq!(receive_all(&alice, &recorded).await, [Received::Duplicate]);
    assert_eq!(world.post(&alice).await, 0);
    assert!(read(&alice).await.is_empty());
    assert!(!has_name(&alice));
    let backup = alice.backup(store_secret()).await.unwrap();
    let plaintext = Export::from_bytes(&backup, &store_secret()).unwrap().encode().unwrap();
    assert!(!String::from_utf8_lossy(&plaintext).contains(NAME));
    assert!(matches!(alice.forget("alice").await, Err(Error::OwnUser)));

    // This message repeats the handshake of the forgotten session.
    world.write(&contact, "alice", "new").await;
    world.settle(&[&contact, &alice]).await;
    assert_eq!(read(&alice).await, [format!("{NAME}: new")]);
    read(&contact).await;
    world.exchange(&alice, &contact).await;
}

#[tokio::test]
async fn neither_an_unreadable_message_nor_a_logout_brings_a_forgotten_name_back() {
    let world = World::new();
    let (alice, contact) = conversation(&world).await;
    alice.end_sessions(NAME).await.unwrap();
    world.write(&contact, "alice", "unreadable").await;
    world.post(&contact).await;
    let recorded = world.take(&alice);
    receive_all(&alice, &recorded).await;
    alice.forget(NAME).await.unwrap();
    contact.log_out().await.unwrap();
    world.post(&contact).await;
    world.collect(&alice).await;
    assert!(!has_name(&alice));
    receive_all(&alice, &recorded).await;
    assert!(!has_name(&alice));
}

#[tokio::test]
async fn a_resend_that_was_requested_before_its_sender_was_forgotten_is_read() {
    let world = World::new();
    let (alice, contact) = conversation(&world).await;
    alice.end_sessions(NAME).await.unwrap();
    world.write(&contact, "alice", "again").await;
    world.post(&contact).await;
    world.settle(&[&alice]).await;
    alice.forget(NAME).await.unwrap();
    world.settle(&[&alice, &contact]).await;
    assert_eq!(read(&alice).await, [format!("{NAME}: again")]);
}

#[tokio::test]
async fn the_own_devices_get_no_copy_of_a_waiting_message_that_was_only_for_a_forgotten_user() {
    let world = World::new();
    let (phone, _contact) = conversation(&world).await;
    let laptop = world.pair(&phone, "alice/2").await;
    world.first("carol/1").await;
    phone.send("a", &[NAME], "for one").await.unwrap();
    phone.send("b", &[NAME, "carol"], "for two").await.unwrap();
    phone.forget(NAME).await.unwrap();
    world.settle(&[&phone, &laptop]).await;
    assert_eq!(read(&laptop).await, ["alice: for two"]);
}

#[tokio::test]
async fn a_message_that_a_forgotten_user_has_not_confirmed_never_looks_confirmed() {
    let world = World::new();
    let (alice, contact) = conversation(&world).await;
    let carol = world.first("carol/1").await;
    alice.send("confirmed", &[NAME], "hello").await.unwrap();
    world.settle(&[&alice, &contact]).await;
    alice.send("erased", &[NAME], "hello").await.unwrap();
    alice.send("for two", &[NAME, "carol"], "hello").await.unwrap();
    alice.forget(NAME).await.unwrap();
    assert_eq!(alice.unconfirmed_deliveries("for two").await.unwrap().len(), 1);
    world.settle(&[&alice, &carol]).await;

    assert_eq!(alice.unconfirmed_deliveries("confirmed").await.unwrap(), []);
    for id in ["erased", "for two"] {
        assert!(matches!(alice.unconfirmed_deliveries(id).await, Err(Error::UnknownMessage)));
    }
    assert_eq!(alice.send("erased", &[NAME], "hello").await.unwrap(), []);
    assert_eq!(world.post(&alice).await, 0, "the id stays used");
}

#[tokio::test]
async fn contacts_include_blocked_users_and_a_block_outlasts_the_name() {
    let world = World::new();
    let (alice, contact) = conversation(&world).await;
    world.write(&contact, "alice", "unwanted").await;
    world.post(&contact).await;
    world.write(&alice, "mistyped", "hello").await;
    alice.block("zoe").await.unwrap();
    alice.block(NAME).await.unwrap();
    assert_eq!(contact_names(&alice).await, [NAME, "zoe"]);

    alice.forget(NAME).await.unwrap();
    alice.change_secret(store_secret()).await.unwrap();
    let alice = restore_backup(&world, alice.backup(store_secret()).await.unwrap()).await;
    assert_eq!(world.collect(&alice).await, [Received::Refused(Reason::Blocked)]);
    assert_eq!(contact_names(&alice).await, ["zoe"]);
    assert!(!has_name(&alice));
    alice.unblock(NAME).await.unwrap();
    assert_eq!(world.write(&alice, NAME, "sorry").await, []);
}

#[tokio::test]
async fn another_device_brings_a_forgotten_contact_back_only_with_a_new_decision() {
    let world = World::new();
    let (phone, contact) = conversation(&world).await;
    let code = contact.contact_code().await.unwrap();
    phone.add_contact(NAME, &code).await.unwrap();
    let laptop = world.pair(&phone, "alice/2").await;
    phone.forget(NAME).await.unwrap();
    // A restored device sends all its contacts.
    let laptop = restore_backup(&world, laptop.backup(store_secret()).await.unwrap()).await;
    world.settle(&[&laptop, &phone, &contact]).await;
    assert!(!has_name(&phone));
    assert_eq!(contact_names(&laptop).await, [NAME]);

    laptop.add_contact(NAME, &code).await.unwrap();
    world.settle(&[&laptop, &phone]).await;
    assert_eq!(phone.contact(NAME).await.unwrap().verification, Some(Verification::Verified));
}

#[tokio::test]
async fn an_erased_contact_costs_no_requests_and_its_next_owner_needs_a_decision() {
    let world = World::new();
    let (alice, _bob) = world.conversation().await;
    world.server.erase("bob");
    let mut shown = Vec::new();
    for _ in 0..4 {
        world.server.take_calls();
        world.pass(DAY + HOUR);
        alice.sync().await.unwrap();
        shown.extend(read(&alice).await);
    }
    assert_eq!(shown, [""; 0]);
    assert!(world.server.take_calls().iter().all(|call| !call.path.contains("bob")));

    let next_owner = world.first("bob/1").await;
    world.write(&next_owner, "alice", "I am new").await;
    world.settle(&[&next_owner, &alice]).await;
    let event = last_event(&alice).await;
    assert!(event.needs_decision());
    alice.resolve(&event, TrustDecision::Accept).await.unwrap();
    assert_eq!(read(&alice).await, ["bob: I am new"]);
    world.exchange(&alice, &next_owner).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_next_owner_of_a_name_gets_nothing_that_was_written_to_the_erased_user() {
    for (sees_erasure, pairings) in [(true, 0), (false, 0), (false, 2)] {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        world.write(&alice, "bob", "in transit").await;
        world.post(&alice).await;
        world.take(&bob);
        world.server.erase("bob");
        world.pass(HOUR);
        if sees_erasure {
            let gone = unsent("bob", Reason::AccountGone);
            assert_eq!(world.write(&alice, "bob", "too late").await, gone);
            assert_eq!(read(&alice).await, ["undelivered to bob: AccountGone"; 2]);
        }

        let next_owner = world.first("bob/2").await;
        for device in 3..3 + pairings {
            world.pair(&next_owner, &format!("bob/{device}")).await;
        }
        assert_eq!(world.write(&alice, "bob", "waiting").await, unsent("bob", Reason::Undecided));
        alice.resolve(&last_event(&alice).await, TrustDecision::Accept).await.unwrap();
        world.write(&alice, "bob", "who is this?").await;
        world.settle(&[&alice, &next_owner]).await;

        assert_eq!(read(&next_owner).await, ["alice: who is this?"]);
        let reports = match sees_erasure {
            true => &["undelivered to bob: AccountGone"][..],
            false => &["undelivered to bob: AccountChanged"; 2],
        };
        assert_eq!(read(&alice).await, reports);
    }
}

#[tokio::test]
async fn the_next_owner_gets_nothing_from_a_device_that_knows_only_the_old_account_key() {
    let world = World::new();
    let (alice, _bob) = world.conversation().await;
    world.server.erase("bob");
    let next_owner = world.first("bob/2").await;
    let laptop = world.pair(&alice, "alice/2").await;
    world.settle(&[&alice, &laptop]).await;

    assert_eq!(world.write(&laptop, "bob", "waiting").await, unsent("bob", Reason::Undecided));
    laptop.resolve(&last_event(&laptop).await, TrustDecision::Accept).await.unwrap();
    world.write(&laptop, "bob", "who is this?").await;
    world.settle(&[&laptop, &next_owner]).await;
    assert_eq!(read(&next_owner).await, ["alice: who is this?"]);
    assert_eq!(read(&laptop).await, ["undelivered to bob: AccountChanged"]);
}

#[tokio::test]
async fn a_message_waits_for_a_user_whom_a_restore_of_the_cluster_has_lost() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    world.server.back_up();
    let bob = world.first("bob/1").await;
    world.exchange(&alice, &bob).await;
    world.server.restore(oncekey_types::Epoch(world.now().0));

    world.pass(HOUR);
    assert_eq!(world.write(&alice, "bob", "there?").await, unsent("bob", Reason::NoKeys));
    bob.sync().await.unwrap();
    world.pass(HOUR);
    alice.sync().await.unwrap();
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: there?"]);
}

#[tokio::test]
async fn the_next_owner_gets_nothing_after_the_old_key_has_gone_with_its_device() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let laptop = world.pair(&alice, "alice/2").await;
    let _bob = world.first("bob/1").await;
    world.settle(&[&alice, &laptop]).await;
    laptop.devices("bob").await.unwrap();
    world.settle(&[&laptop, &alice]).await;
    world.server.erase("bob");
    let next_owner = world.first("bob/2").await;

    assert_eq!(world.write(&alice, "bob", "waiting").await, unsent("bob", Reason::Undecided));
    alice.remove_device(2).await.unwrap();
    let mut events = alice.trust_events().await.unwrap();
    events.retain(|event| event.needs_decision());
    alice.resolve(&events[0], TrustDecision::Accept).await.unwrap();
    world.write(&alice, "bob", "who is this?").await;
    world.settle(&[&alice, &next_owner]).await;
    assert_eq!(read(&next_owner).await, ["alice: who is this?"]);
}
