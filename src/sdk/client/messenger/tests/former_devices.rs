//! A message outlives its sending device, and a stolen device cannot hide its removal.

use oncekey_trust::protocol::TrustDecision;

use super::{reinstall::reinstall, trust::three, world::*};
use crate::{
    fake_server::Fault,
    messenger::{Item, Received},
};

/// The messages in the inbox, without events and reports.
async fn messages(app: &App) -> Vec<String> {
    let mut lines = read(app).await;
    lines.retain(|line| line.starts_with("bob: ") || line.starts_with("former bob: "));
    lines
}

#[tokio::test]
async fn the_message_of_a_device_that_has_logged_out_is_ordinary_until_the_list_names_it() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    let thief = world.open_in(copy_of(&laptop), "bob/2", world.config()).await;
    world.write(&thief, "alice", "good night").await;
    world.post(&thief).await;
    let early = world.take(&alice);
    world.write(&thief, "alice", "send money").await;
    world.post(&thief).await;
    let late = world.take(&alice);

    laptop.log_out().await.unwrap();
    world.post(&laptop).await;
    world.collect(&alice).await;
    receive_all(&alice, &early).await;

    world.settle(&[&phone, &alice]).await;
    receive_all(&alice, &late).await;
    assert_eq!(messages(&alice).await, ["bob: good night", "former bob: send money"]);
}

#[tokio::test]
async fn a_first_message_is_shown_at_once_if_the_notice_of_the_logout_is_lost() {
    let world = World::new();
    let (_alice, _phone, laptop) = three(&world).await;
    let carol = world.first("carol/1").await;
    world.write(&laptop, "carol", "good night").await;
    world.post(&laptop).await;
    laptop.log_out().await.unwrap();

    assert_eq!(world.collect(&carol).await, [Received::Decrypted]);
    assert_eq!(messages(&carol).await, ["bob: good night"]);
}

#[tokio::test]
async fn the_first_device_names_a_logout_when_the_servers_are_back() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    laptop.log_out().await.unwrap();
    world.post(&laptop).await;
    world.take(&alice);
    world.server.after(2, Fault::LoseRequest);
    world.go_offline();
    world.collect(&phone).await;

    world.server.clear_faults();
    world.pass(HOUR);
    phone.sync().await.unwrap();
    world.settle(&[&phone, &alice]).await;
    assert_eq!(read(&alice).await, ["bob no longer uses device 2."]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reader_who_never_saw_a_device_shows_its_messages_for_thirty_days_after_it_has_left() {
    let ways = ["logout", "removal", "replacement", "reinstall", "removal and reinstall"];
    for (way, days) in ways.into_iter().flat_map(|way| [(way, 29), (way, 31)]) {
        let world = World::new();
        let alice = world.first("alice/1").await;
        let phone = world.first("bob/1").await;
        let laptop = world.pair(&phone, "bob/2").await;
        world.write(&laptop, "alice", "one").await;
        world.write(&laptop, "alice", "two").await;
        world.post(&laptop).await;
        let late = world.take(&alice);

        if way == "logout" {
            laptop.log_out().await.unwrap();
            world.settle(&[&laptop, &phone]).await;
        }
        if way == "replacement" {
            world.take(&laptop);
            world.pair(&phone, "bob/2").await;
        }
        if way.starts_with("removal") {
            phone.remove_device(2).await.unwrap();
        }
        if way.ends_with("reinstall") {
            reinstall(&world, "bob/3").await;
        }

        for _ in 0..days {
            world.pass(DAY);
            alice.sync().await.unwrap();
        }
        receive_all(&alice, &late[..1]).await;
        world.pass(HOUR);
        receive_all(&alice, &late[1..]).await;
        let expected = if days < 30 { &["former bob: one", "former bob: two"][..] } else { &[] };
        assert_eq!(messages(&alice).await, expected, "{way} after {days} days");
    }
}

#[tokio::test]
async fn the_last_message_of_an_erased_contact_is_marked() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&bob, "alice", "farewell").await;
    world.post(&bob).await;
    world.server.erase("bob");

    world.pass(HOUR);
    world.collect(&alice).await;
    assert_eq!(messages(&alice).await, ["former bob: farewell"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_removed_device_is_read_once_and_for_thirty_days() {
    for (days, expected) in [(29, &["former bob: good night"][..]), (31, &[])] {
        let world = World::new();
        let (alice, phone, laptop) = three(&world).await;
        world.write(&laptop, "alice", "good night").await;
        world.post(&laptop).await;
        let late = world.take(&alice);
        phone.remove_device(2).await.unwrap();
        world.settle(&[&alice, &phone]).await;

        for _ in 0..days {
            world.pass(DAY);
            alice.sync().await.unwrap();
        }
        receive_all(&alice, &[&late[..], &late].concat()).await;
        assert_eq!(messages(&alice).await, expected);
        world.post(&alice).await;
        assert_eq!(world.take(&laptop).len(), 0, "a former device gets no receipt");
    }
}

#[tokio::test]
async fn a_former_device_of_the_own_user_changes_no_setting() {
    let world = World::new();
    let (_alice, phone, laptop) = three(&world).await;
    laptop.block("alice").await.unwrap();
    world.write(&laptop, "bob", "a note").await;
    world.post(&laptop).await;
    let late = world.take(&phone);

    phone.remove_device(2).await.unwrap();
    receive_all(&phone, &late).await;
    assert!(matches!(phone.inbox().await.unwrap()[..], [Item::FormerDeviceMessage(_)]));
    assert!(!phone.contact("alice").await.unwrap().is_blocked);
}

#[tokio::test]
async fn a_contact_whose_key_a_thief_has_rejected_or_replaced_learns_of_his_removal() {
    for rejects in [true, false] {
        let world = World::new();
        let (alice, phone, laptop) = three(&world).await;
        if rejects {
            let number = laptop.safety_number("alice").await.unwrap().current.to_string();
            laptop.set_account_trust("alice", &number, TrustDecision::Reject).await.unwrap();
        } else {
            let impostor = World::new().first("alice/1").await;
            // The servers contradict the code, but it is stored.
            let _ = laptop.add_contact("alice", &impostor.contact_code().await.unwrap()).await;
        }
        world.settle(&[&phone, &laptop]).await;

        phone.remove_device(2).await.unwrap();
        assert_eq!(phone.contact("alice").await.unwrap().is_rejected, rejects);
        world.post(&phone).await;
        world.collect(&alice).await;
        assert_eq!(read(&alice).await, ["bob no longer uses device 2."], "rejects: {rejects}");
    }
}

#[tokio::test]
async fn a_contact_whom_a_thief_has_blocked_learns_of_a_reset_of_the_account_key() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    laptop.block("alice").await.unwrap();
    world.settle(&[&phone, &laptop]).await;

    world.server.reset_at_once();
    world.server.approve_new_account_keys();
    phone.reset_account_key().await.unwrap();
    world.pass(HOUR);
    world.post(&phone).await;
    world.collect(&alice).await;
    assert!(last_event(&alice).await.needs_decision());
}

#[tokio::test]
async fn a_blocked_contact_whom_only_the_stolen_device_has_seen_learns_of_its_removal() {
    let world = World::new();
    let (_alice, phone, laptop) = three(&world).await;
    let carol = world.first("carol/1").await;
    world.write(&laptop, "carol", "hello").await;
    world.settle(&[&laptop, &carol]).await;
    read(&carol).await;
    laptop.block("carol").await.unwrap();
    world.post(&laptop).await;
    world.collect(&phone).await;

    phone.remove_device(2).await.unwrap();
    world.post(&phone).await;
    world.collect(&carol).await;
    assert_eq!(read(&carol).await, ["bob no longer uses device 2."]);
}
