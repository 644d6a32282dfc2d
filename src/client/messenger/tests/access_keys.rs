//! Contacts ask about each other without a name.

use oncekey_types::Epoch;

use super::world::{App, DAY, HOUR, MINUTE, World, last_event, read, unsent};
use crate::{
    fake_server::another_world,
    messenger::{Error, Received},
    protocol::{ContactCode, Reason, TrustDecision},
    transport::{Call, Credentials},
};

/// The calls about `user` that have a name, although the device that makes them is another user's.
async fn identified_requests(world: &World, user: &str, of_others: impl Future) -> usize {
    let before = world.server.calls().len();
    of_others.await;
    let calls = world.server.calls().split_off(before).into_iter();
    let about = calls.filter(|call| call.path.starts_with(&format!("/v1/users/{user}")));
    about.filter(|call| !matches!(call.credentials, Credentials::AccessKey(_))).count()
}

async fn introduce(guest: &App, host: &App) {
    guest
        .add_contact(&host.contact_code().await.unwrap().to_string().parse().unwrap())
        .await
        .unwrap();
}

#[tokio::test]
async fn after_a_contact_code_no_device_of_either_user_makes_an_identified_lookup() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let code = bob.contact_code().await.unwrap();
    let first = async {
        alice.add_contact(&code).await.unwrap();
        world.write(&alice, "bob", "hello").await;
        world.post(&alice).await
    };
    assert_eq!(identified_requests(&world, "bob", first).await, 0);
    assert_eq!(identified_requests(&world, "alice", world.collect(&bob)).await, 0);
    let later = async {
        let laptop = world.pair(&bob, "bob/2").await;
        world.pass(2 * DAY);
        assert_eq!(world.write(&laptop, "alice", "hi").await, []);
        laptop.sync().await.unwrap();
        laptop.safety_number("alice").await.unwrap();
        world.post(&laptop).await
    };
    assert_eq!(identified_requests(&world, "alice", later).await, 0);
    assert_eq!(identified_requests(&world, "bob", world.collect(&alice)).await, 0);
    assert_eq!(read(&alice).await.last().unwrap(), "bob: hi");
}

#[tokio::test]
async fn an_unknown_user_makes_identified_lookups_and_gets_the_key_with_a_reply_but_not_with_a_receipt()
 {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    for (is_answered, is_identified) in [(false, true), (false, true), (true, true), (false, false)]
    {
        world.pass(HOUR);
        assert_eq!(
            identified_requests(&world, "bob", world.write(&alice, "bob", "hello")).await > 0,
            is_identified
        );
        world.settle(&[&alice, &bob]).await;
        if is_answered {
            world.write(&bob, "alice", "hi").await;
            world.settle(&[&alice, &bob]).await;
        }
    }
}

#[tokio::test]
async fn a_new_key_goes_to_contacts_and_own_devices_but_not_to_an_excluded_user() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let eve = world.first("eve/1").await;
    let laptop = world.pair(&bob, "bob/2").await;
    world.exchange(&eve, &bob).await;
    let all = [&alice, &bob, &laptop, &eve];
    let old = bob.contact_code().await.unwrap();
    world.settle(&all).await;
    world.write(&eve, "bob", "to both devices").await;
    world.settle(&all).await;
    bob.rotate_access_key(&["eve"]).await.unwrap();
    world.settle(&all).await;
    assert_eq!(
        laptop.contact_code().await.unwrap().access_key,
        bob.contact_code().await.unwrap().access_key
    );

    // Eve has sessions for ten more minutes, and the receipts must not give her the key.
    world.write(&eve, "bob", "hello").await;
    world.settle(&all).await;
    assert!(matches!(
        eve.add_contact(&old).await,
        Err(Error::KeysUnavailable(Reason::AccessKeyRefused))
    ));
    world.pass(HOUR);
    let both = async {
        assert_eq!(world.write(&alice, "bob", "hello").await, []);
        assert_eq!(
            world.write(&eve, "bob", "hello").await,
            unsent("bob", Reason::AccessKeyRefused)
        );
        eve.sync().await.unwrap();
        eve.devices("bob").await.unwrap();
    };
    assert_eq!(identified_requests(&world, "bob", both).await, 0);
    assert!(
        identified_requests(&world, "bob", async {
            eve.allow_identified_lookup("bob").await.unwrap()
        })
        .await
            > 0
    );
    read(&bob).await;
    world.settle(&all).await;
    assert_eq!(read(&bob).await.len(), 2);
}

#[tokio::test]
async fn a_contact_who_has_missed_the_new_key_sends_nothing_to_a_removed_device() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let laptop = world.pair(&bob, "bob/2").await;
    world.settle(&[&alice, &bob, &laptop]).await;
    bob.remove_device(2).await.unwrap();
    bob.rotate_access_key(&[""; 0]).await.unwrap();
    world.pass(10 * MINUTE);
    assert_eq!(world.write(&alice, "bob", "secret").await, unsent("bob", Reason::AccessKeyRefused));
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: secret"]);
    assert_eq!(world.take(&laptop).len(), 0);
}

#[tokio::test]
async fn two_users_who_replace_their_keys_at_once_still_tell_each_other() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.pass(HOUR);
    for app in [&alice, &bob] {
        app.rotate_access_key(&[""; 0]).await.unwrap();
    }
    world.settle(&[&alice, &bob]).await;
    world.exchange(&alice, &bob).await;
}

#[tokio::test]
async fn a_message_with_a_replaced_key_is_held_until_the_new_one_comes() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    introduce(&alice, &bob).await;
    world.write(&alice, "bob", "hello").await;
    world.post(&alice).await;
    alice.rotate_access_key(&[""; 0]).await.unwrap();
    let held =
        async { assert_eq!(world.collect(&bob).await, [Received::Held(Reason::AccessKeyRefused)]) };
    assert_eq!(identified_requests(&world, "alice", held).await, 0);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: hello"]);
}

#[tokio::test]
async fn a_restored_cluster_has_the_replaced_key_only_until_the_next_sync() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let old = bob.contact_code().await.unwrap();
    world.server.back_up();
    bob.rotate_access_key(&[""; 0]).await.unwrap();
    world.settle(&[&alice, &bob]).await;
    world.server.restore(Epoch(5));
    let eve = world.first("eve/1").await;
    eve.add_contact(&old).await.unwrap();
    bob.sync().await.unwrap();
    assert!(eve.add_contact(&old).await.is_err());
    world.pass(HOUR);
    alice.sync().await.unwrap();
    world.exchange(&alice, &bob).await;
}

#[tokio::test]
async fn a_contact_code_lets_no_server_pin_other_keys() {
    let world = World::new();
    let other = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let impostor = other.first("bob/1").await;
    let code = bob.contact_code().await.unwrap();
    let false_code = impostor.contact_code().await.unwrap();
    world.server.lie(another_world("bob", other.server.clone()));
    let accepted_by_the_liar = ContactCode { access_key: false_code.access_key, ..code.clone() };
    assert!(matches!(alice.add_contact(&accepted_by_the_liar).await, Err(Error::AccountMismatch)));
    world.server.be_honest();
    alice.add_contact(&code).await.unwrap();
    assert!(read(&alice).await[0].contains("has shown contradictory keys"));
    world.exchange(&alice, &bob).await;
    let text = code.to_string();
    assert!((0..text.len()).all(|cut| text[..cut].parse::<ContactCode>().is_err()));
}

#[tokio::test]
async fn a_new_device_makes_no_identified_lookup_before_it_has_the_contacts() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let laptop = world.install("bob/2").await;
    bob.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
    let early = async {
        let devices = laptop.devices("alice").await;
        assert!(matches!(devices, Err(Error::KeysUnavailable(Reason::AwaitingOwnDevice))));
        world.write(&laptop, "alice", "hello").await;
        world.pass(bob.sync().await.unwrap());
        world.settle(&[&bob, &laptop]).await;
    };
    assert_eq!(identified_requests(&world, "alice", early).await, 0);
    world.collect(&alice).await;
    assert_eq!(read(&alice).await.last().unwrap(), "bob: hello");
}

#[tokio::test]
async fn two_users_who_have_excluded_each_other_let_each_other_in_by_writing() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    alice.rotate_access_key(&["bob"]).await.unwrap();
    bob.rotate_access_key(&["alice"]).await.unwrap();
    world.pass(HOUR);
    world.write(&alice, "bob", "sorry").await;
    world.write(&bob, "alice", "me too").await;
    world.settle(&[&alice, &bob]).await;
    assert_eq!([read(&alice).await, read(&bob).await], [["bob: me too"], ["alice: sorry"]]);
}

/// Whether Alice can ask about Bob after she has got all that his devices send.
async fn has_key_of_bob(world: &World, alice: &App, all: &[&App]) -> bool {
    world.settle(all).await;
    world.pass(HOUR);
    world.write(alice, "bob", "hello").await.is_empty()
}

#[tokio::test]
async fn a_user_is_excluded_by_the_second_try_although_a_message_was_written_after_the_first() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.go_offline();
    bob.rotate_access_key(&["alice"]).await.unwrap_err();
    world.write(&bob, "alice", "go away").await;
    world.server.clear_faults();
    bob.rotate_access_key(&["alice"]).await.unwrap();
    assert!(!has_key_of_bob(&world, &alice, &[&alice, &bob]).await);
}

#[tokio::test]
async fn a_device_that_has_missed_a_key_does_not_let_a_user_back_in_for_older_news() {
    let world = World::new();
    let (alice, phone) = world.conversation().await;
    let laptop = world.pair(&phone, "bob/2").await;
    world.write(&alice, "bob", "to be confirmed").await;
    laptop.rotate_access_key(&[""; 0]).await.unwrap();
    world.write(&laptop, "alice", "older").await;
    world.post(&laptop).await;
    phone.rotate_access_key(&["alice"]).await.unwrap();
    assert!(!has_key_of_bob(&world, &alice, &[&alice, &phone, &laptop]).await);
}

#[tokio::test]
async fn a_contact_code_protects_the_other_devices_of_whoever_has_scanned_it() {
    let world = World::new();
    let other = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let impostor = other.first("bob/1").await;
    let laptop = world.pair(&alice, "alice/2").await;
    introduce(&alice, &bob).await;
    world.settle(&[&alice, &laptop]).await;
    let liar = other.server.clone();
    world.server.lie(Box::new(move |call, reply| {
        if call.path.starts_with("/v1/users/bob") {
            *reply = liar.answer(&Call { credentials: Credentials::Token, ..call.clone() });
        }
    }));
    assert_eq!(world.write(&laptop, "bob", "secret").await, unsent("bob", Reason::Undecided));
    world.server.be_honest();
    world.pass(HOUR);
    world.settle(&[&alice, &laptop, &bob]).await;
    assert_eq!((read(&bob).await.len(), world.take(&impostor).len()), (1, 0));
}

#[tokio::test]
async fn a_forged_envelope_cannot_give_a_device_an_access_key_that_identifies_it() {
    let world = World::new();
    let other = World::new();
    let (alice, bob) = world.conversation().await;
    let impostor = other.first("bob/1").await;
    other.server.lie(another_world("alice", world.server.node()));
    other.write(&impostor, "alice", "hello").await;
    let marked = impostor.contact_code().await.unwrap().access_key;
    let honest = world.server.node();
    world.server.lie(Box::new(move |call, reply| {
        if let Credentials::AccessKey(key) = call.credentials {
            let credentials =
                if key == marked { Credentials::Token } else { Credentials::AccessKey(marked) };
            *reply = honest.answer(&Call { credentials, ..call.clone() });
        }
    }));
    alice.receive(&impostor.outbox().await.unwrap()[0].bytes).await.unwrap();
    let stored =
        alice.client.store.trust(&"bob".parse().unwrap()).unwrap().lookup().unwrap().access_key();
    assert_eq!(stored, Some(bob.contact_code().await.unwrap().access_key));
}

#[tokio::test]
#[ignore = "slow"]
async fn the_access_key_of_a_new_account_is_kept_only_if_the_user_accepts_the_account() {
    for decision in [TrustDecision::Accept, TrustDecision::Reject] {
        let world = World::new();
        let other = World::new();
        let (alice, old) = world.conversation().await;
        let new = other.first("bob/1").await;
        let laptop = world.pair(&alice, "alice/2").await;
        let is_accepted = decision == TrustDecision::Accept;
        let code = if is_accepted { &new } else { &old }.contact_code().await.unwrap();
        other.server.lie(another_world("alice", world.server.node()));
        other.write(&new, "alice", "it is me").await;
        world.server.lie(another_world("bob", other.server.node()));
        let received = alice.receive(&new.outbox().await.unwrap()[0].bytes).await.unwrap();
        assert_eq!(received, Received::Held(Reason::Undecided));
        // Other held envelopes would be gone by now.
        world.pass(31 * DAY);
        alice.sync().await.unwrap();
        alice.resolve(&last_event(&alice).await, decision).await.unwrap();
        assert_eq!(read(&alice).await.contains(&"bob: it is me".to_owned()), is_accepted);
        world.settle(&[&alice, &laptop]).await;
        world.write(&laptop, "bob", "hello").await;
        for device in [&alice, &laptop] {
            assert_eq!(
                device.client.store.trust(code.user()).unwrap().lookup().unwrap().access_key(),
                Some(code.access_key)
            );
        }
    }
}

#[tokio::test]
async fn a_new_device_that_has_got_the_access_key_during_an_outage_sends_right_after_it() {
    let world = World::new();
    let (_alice, bob) = world.conversation().await;
    let laptop = world.install("bob/2").await;
    bob.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
    laptop.sync().await.unwrap();
    world.settle(&[&bob, &laptop]).await;
    world.pass(MINUTE);
    world.post(&bob).await;
    world.go_offline();
    assert_eq!(world.collect(&laptop).await, [Received::Decrypted]);
    world.server.clear_faults();
    assert_eq!(world.write(&laptop, "alice", "hello").await, []);
}
