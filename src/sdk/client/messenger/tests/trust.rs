//! A device that is removed gets nothing, and a new account key waits for the user.

use oncekey_trust::protocol::{Reason, TrustDecision};
use oncekey_types::Epoch;

use super::world::{App, DAY, MINUTE, World, introduce, last_event, read, unsent};
use crate::{
    Error, Received, TrustEventKind,
    fake_server::{Fault, shown},
};

/// Alice, and Bob's phone and laptop, with sessions between all of them.
pub(super) async fn three(world: &World) -> (App, App, App) {
    let (alice, phone) = world.conversation().await;
    let laptop = world.pair(&phone, "bob/2").await;
    world.write(&laptop, "alice", "hello").await;
    world.settle(&[&alice, &phone, &laptop]).await;
    assert_eq!(read(&alice).await, ["bob has added device 2.", "bob: hello"]);
    read(&phone).await;
    (alice, phone, laptop)
}

#[tokio::test]
async fn a_removed_device_gets_nothing_from_the_outbox_and_is_not_trusted() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    world.write(&alice, "bob", "secret").await;
    world.write(&laptop, "alice", "send money").await;
    world.post(&laptop).await;
    let forged = world.take(&alice).remove(0);
    world.take(&phone);

    phone.remove_device(2).await.unwrap();
    world.post(&phone).await;
    world.collect(&alice).await;
    assert_eq!(alice.receive(&forged).await.unwrap(), Received::Decrypted);
    assert_eq!(world.write(&alice, "bob", "more").await, []);
    world.settle(&[&alice, &phone]).await;
    assert_eq!(world.take(&laptop).len(), 0);
    assert_eq!(read(&phone).await, ["alice: secret", "alice: more"]);
    let expected = ["bob no longer uses device 2.", "former bob: send money"];
    assert_eq!(read(&alice).await, expected);
    let sessions = alice.sessions().await.unwrap();
    assert_eq!(sessions.iter().filter(|session| session.is_current).count(), 1);
    assert!(matches!(laptop.sync().await, Err(Error::NotPaired)));
    assert!(matches!(laptop.send("a", &["alice"], "").await, Err(Error::NotPaired)));
}

#[tokio::test]
async fn a_sender_learns_of_a_removal_in_ten_minutes_even_if_the_notice_is_lost() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    phone.remove_device(2).await.unwrap();
    for (minutes, envelopes) in [(9, 1), (1, 0)] {
        world.pass(minutes * MINUTE);
        world.write(&alice, "bob", "secret").await;
        world.post(&alice).await;
        assert_eq!(world.take(&laptop).len(), envelopes);
    }
}

#[tokio::test]
async fn a_list_that_cannot_be_read_again_is_trusted_for_a_week() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.go_offline();
    world.pass(7 * DAY);
    assert_eq!(world.write(&alice, "bob", "one").await, []);
    world.pass(MINUTE);
    assert_eq!(world.post(&alice).await, 0, "not even what was encrypted before");
    world.server.clear_faults();
    world.pass(60 * MINUTE);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: one"]);
}

#[tokio::test]
async fn the_notice_of_a_removal_reaches_every_contact() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    let laptop = world.pair(&phone, "bob/2").await;
    let unanswered = world.first("alice/1").await;
    let scanned = world.first("carol/1").await;
    let of_laptop = world.first("dave/1").await;
    let blocked = world.first("eve/1").await;
    let contacts = [&unanswered, &scanned, &of_laptop, &blocked];
    world.write(&unanswered, "bob", "hello").await;
    world.write(&blocked, "bob", "hello").await;
    introduce(&scanned, &phone).await;
    introduce(&phone, &scanned).await;
    world.write(&laptop, "dave", "hello").await;
    world.settle(&[&contacts[..], &[&phone, &laptop]].concat()).await;

    phone.block("eve").await.unwrap();
    phone.remove_device(2).await.unwrap();
    assert_eq!(world.post(&phone).await, 4);
    for contact in contacts {
        world.collect(contact).await;
        assert_eq!(read(contact).await[0], "bob no longer uses device 2.");
    }
}

#[tokio::test]
async fn after_a_rejection_only_the_user_releases_a_message_to_the_old_key() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    world.server.back_up();
    world.server.remove("bob", 1);
    world.server.approve_new_account_keys();
    laptop.reset_account_key().await.unwrap();
    let old = alice.safety_number("bob").await.unwrap().current.to_string();
    let event = last_event(&alice).await;
    alice.resolve(&event, TrustDecision::Reject).await.unwrap();
    assert!(matches!(alice.resolve(&event, TrustDecision::Accept).await, Err(Error::EventClosed)));

    world.server.restore(Epoch(5));
    world.pass(DAY);
    alice.sync().await.unwrap();
    assert_eq!(world.write(&alice, "bob", "secret").await, unsent("bob", Reason::Undecided));
    assert_eq!(world.post(&alice).await, 0);

    alice.set_account_trust("bob", &old, TrustDecision::Accept).await.unwrap();
    world.post(&alice).await;
    assert_eq!(world.take(&phone).len(), 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_device_registers_only_when_it_is_paired_and_replaces_an_earlier_installation() {
    let world = World::new();
    let (alice, phone, _) = three(&world).await;
    world.write(&alice, "bob", "to the old one").await;
    world.post(&alice).await;
    let laptop = world.install("bob/2").await;
    assert!(matches!(laptop.sync().await, Err(Error::NotPaired)));
    assert_eq!(world.collect(&laptop).await, [Received::Refused(Reason::Damaged)]);

    phone.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
    world.settle(&[&alice, &phone]).await;
    assert_eq!(world.write(&alice, "bob", "to the new one").await, []);
    laptop.sync().await.unwrap();
    assert_eq!(
        world.write(&laptop, "alice", "back").await[..1],
        unsent("alice", Reason::AwaitingOwnDevice)
    );
    world.pass(60 * MINUTE);
    world.settle(&[&alice, &phone, &laptop]).await;
    assert_eq!(
        read(&laptop).await,
        ["unreadable: Damaged", "alice: to the old one", "alice: to the new one"]
    );
    assert_eq!(read(&alice).await, ["bob has added device 2.", "bob: back"]);
    assert!(matches!(
        laptop.add_device(&world.install("bob/3").await.pairing_code().await.unwrap()).await,
        Err(Error::NoAccountKey)
    ));
}

#[tokio::test]
async fn after_a_reset_of_the_account_key_everything_waits_for_the_answer_and_the_numbers_match() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    assert_eq!(
        alice.safety_number("bob").await.unwrap().current.to_string(),
        laptop.safety_number("alice").await.unwrap().current.to_string()
    );
    world.server.remove("bob", 1);
    world.server.approve_new_account_keys();
    assert_eq!(laptop.reset_account_key().await.unwrap(), None);
    world.write(&laptop, "alice", "it is me").await;
    world.settle(&[&alice, &laptop]).await;
    assert_eq!(world.write(&alice, "bob", "is it?").await, unsent("bob", Reason::Undecided));

    let event = last_event(&alice).await;
    let TrustEventKind::AccountChanged { safety_number: Some(number) } = &event.kind else {
        panic!("{event:?}")
    };
    assert_eq!(
        number.to_string(),
        laptop.safety_number("alice").await.unwrap().current.to_string()
    );
    assert_eq!(alice.inbox().await.unwrap().len(), 1);
    alice.resolve(&event, TrustDecision::Accept).await.unwrap();
    world.settle(&[&alice, &laptop]).await;
    assert_eq!(read(&alice).await, ["bob: it is me"]);
    assert_eq!(read(&laptop).await, ["alice: is it?"]);
    assert_eq!(world.take(&phone).len(), 0);
}

#[tokio::test]
async fn a_new_account_key_is_shown_once_however_often_its_list_changes() {
    let world = World::new();
    let (alice, _phone, laptop) = three(&world).await;
    world.server.remove("bob", 1);
    world.server.approve_new_account_keys();
    laptop.reset_account_key().await.unwrap();
    world.write(&laptop, "alice", "it is me").await;
    world.settle(&[&alice, &laptop]).await;
    let event = last_event(&alice).await;
    assert_eq!(read(&alice).await.len(), 1);

    world.pair(&laptop, "bob/3").await;
    world.settle(&[&alice, &laptop]).await;
    assert_eq!(world.write(&alice, "bob", "is it?").await, unsent("bob", Reason::Undecided));
    assert!(read(&alice).await.is_empty());
    alice.resolve(&event, TrustDecision::Accept).await.unwrap();
    assert_eq!(alice.devices("bob").await.unwrap().len(), 2);
}

#[tokio::test]
async fn accepting_a_new_account_key_does_not_pin_an_older_list_that_the_servers_replay() {
    let world = World::new();
    let (alice, _phone, laptop) = three(&world).await;
    world.server.remove("bob", 1);
    world.server.approve_new_account_keys();
    laptop.reset_account_key().await.unwrap();
    let older = world.server.user("bob");
    world.pair(&laptop, "bob/3").await;
    world.write(&laptop, "alice", "it is me").await;
    world.settle(&[&alice, &laptop]).await;
    let event = last_event(&alice).await;

    world.server.lie(shown(move |user| {
        if user.user == older.user {
            *user = older.clone();
        }
    }));
    alice.devices("bob").await.unwrap();
    alice.resolve(&event, TrustDecision::Accept).await.unwrap();
    assert_eq!(alice.devices("bob").await.unwrap().len(), 2);
}

#[tokio::test]
async fn an_impostor_from_another_cluster_is_refused_and_not_named() {
    let world = World::new();
    let other = World::new();
    let (alice, bob) = world.conversation().await;
    let impostor = other.first("alice/1").await;
    other.server.lie(crate::fake_server::another_world("bob", world.server.node()));
    other.write(&impostor, "bob", "send money").await;
    let envelope = impostor.outbox().await.unwrap().remove(0);
    assert_eq!(bob.receive(&envelope.bytes).await.unwrap(), Received::Refused(Reason::NotListed));
    assert_eq!(
        bob.inbox().await.unwrap()[0].to_string(),
        "A message could not be read: the device is not on its user's list of devices."
    );
    read(&bob).await;
    world.exchange(&bob, &alice).await;
}

#[tokio::test]
async fn servers_cannot_hide_a_removal_whose_notice_has_arrived() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    let before = world.server.user("bob");
    phone.remove_device(2).await.unwrap();
    world.post(&phone).await;
    world.server.lie(shown(move |user| {
        if user.user == before.user {
            *user = before.clone();
        }
    }));
    world.collect(&alice).await;
    assert_eq!(world.write(&alice, "bob", "secret").await, unsent("bob", Reason::Unconfirmed));
    world.server.be_honest();
    world.pass(MINUTE);
    world.settle(&[&alice, &phone]).await;
    assert_eq!((read(&phone).await.len(), world.take(&laptop).len()), (1, 0));
}

#[tokio::test]
async fn a_message_in_the_inbox_is_marked_once_its_sender_is_known_to_be_removed() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    world.write(&laptop, "alice", "send money").await;
    world.post(&laptop).await;
    phone.remove_device(2).await.unwrap();
    world.post(&phone).await;
    assert_eq!(world.collect(&alice).await, [Received::Decrypted; 2]);
    assert_eq!(read(&alice).await, ["bob no longer uses device 2.", "former bob: send money"]);
}

#[tokio::test]
async fn a_new_device_believes_no_list_of_somebody_who_has_not_seen_its_code() {
    let world = World::new();
    let impostor = world.first("bob/1").await;
    let laptop = world.install("bob/2").await;
    // The servers learn the device's public keys, but not the secret at the end of its code.
    let mut code = laptop.pairing_code().await.unwrap().to_string();
    code.replace_range(code.len() - 12..code.len() - 4, "AAAAAAAA");
    impostor.add_device(&code.parse().unwrap()).await.unwrap();
    laptop.sync().await.unwrap();
    world.pass(MINUTE);
    world.settle(&[&impostor, &laptop]).await;
    assert_eq!(
        world.write(&laptop, "bob", "secret").await,
        unsent("bob", Reason::AwaitingOwnDevice)
    );
    assert_eq!(world.post(&laptop).await, 0);
}

#[tokio::test]
async fn a_device_cannot_lock_its_user_out_and_a_wrong_number_is_no_success() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    let twin = world.install("bob/1").await;
    assert!(matches!(
        phone.add_device(&twin.pairing_code().await.unwrap()).await,
        Err(Error::OwnDevice)
    ));
    assert!(matches!(phone.remove_device(1).await, Err(Error::OwnDevice)));
    assert!(matches!(phone.remove_device(9).await, Err(Error::NoSuchDevice)));
    phone.sync().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_removal_is_announced_even_if_the_servers_fail_right_after_it() {
    for calls in 3..10 {
        let world = World::new();
        let (alice, phone, _) = three(&world).await;
        world.server.after(calls, Fault::LoseRequest);
        world.go_offline();
        let is_removed = phone.remove_device(2).await.is_ok();
        world.post(&phone).await;
        if is_removed {
            return assert_eq!(world.take(&alice).len(), 1);
        }
    }
    panic!("the removal never succeeds");
}

#[tokio::test]
async fn a_user_sees_since_when_a_device_is_silent() {
    let world = World::new();
    let (_, phone, _) = three(&world).await;
    world.pass(20 * DAY);
    phone.sync().await.unwrap();
    let devices = phone.devices("bob").await.unwrap();
    let silent = devices.iter().map(|device| phone.core.now().since(device.last_active.unwrap()));
    assert_eq!(Vec::from_iter(silent.map(|time| time.as_secs() / DAY.as_secs())), [0, 20]);
}
