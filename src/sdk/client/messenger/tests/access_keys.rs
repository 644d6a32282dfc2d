//! Contacts look each other up anonymously, and fall back to their tokens if they may.

use oncekey_http::{Call, Credentials};
use oncekey_trust::protocol::{ContactCode, Reason, TrustDecision};
use oncekey_types::{AccessKey, Epoch};

use super::world::{
    App, DAY, HOUR, MINUTE, World, contact_names, introduce, last_event, read, restore_backup,
    store_secret, unsent,
};
use crate::{
    Lookups,
    fake_server::another_world,
    messenger::{Error, Received},
};

/// The calls about `user` that have a name, although the device that makes them is another user's.
async fn identified_requests(world: &World, user: &str, of_others: impl Future) -> usize {
    let before = world.server.calls().len();
    of_others.await;
    let calls = world.server.calls().split_off(before).into_iter();
    let about = calls.filter(|call| call.path.starts_with(&format!("/v1/users/{user}")));
    about.filter(|call| !matches!(call.credentials, Credentials::AccessKey(_))).count()
}

async fn own_key(app: &App) -> AccessKey {
    app.contact_code().await.unwrap().access_key.key
}

fn stored_key_of_bob(app: &App) -> Option<AccessKey> {
    app.core.store.trust(&"bob".parse().unwrap()).unwrap().access_key()
}

#[tokio::test]
async fn after_a_contact_code_no_device_of_either_user_makes_an_identified_lookup() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let code = bob.contact_code().await.unwrap();
    let first = async {
        alice.add_contact("bob", &code).await.unwrap();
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
#[ignore = "slow"]
async fn a_new_key_goes_to_contacts_and_own_devices_but_not_to_a_blocked_user() {
    let world = World::new();
    let (alice, phone) = world.conversation().await;
    let eve = world.first("eve/1").await;
    let carol = world.first("carol/1").await;
    world.exchange(&eve, &phone).await;
    let laptop = world.pair(&phone, "bob/2").await;
    let old = own_key(&phone).await;
    laptop.block("eve").await.unwrap();
    assert_eq!(own_key(&laptop).await, old);

    // The laptop has not heard of Carol yet.
    world.exchange(&phone, &carol).await;
    laptop.rotate_access_key().await.unwrap();
    world.settle(&[&alice, &phone, &laptop, &carol, &eve]).await;
    let new = own_key(&phone).await;
    assert_ne!(new, old);
    assert_eq!([&alice, &carol].map(stored_key_of_bob), [Some(new); 2]);
    assert_ne!(stored_key_of_bob(&eve), Some(new));
}

#[tokio::test]
async fn a_device_with_an_old_key_falls_back_to_its_token_until_it_gets_the_new_one() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let backup = alice.backup(store_secret()).await.unwrap();
    bob.rotate_access_key().await.unwrap();
    world.settle(&[&alice, &bob]).await;

    world.server.take_calls();
    let alice = restore_backup(&world, backup).await;
    assert_eq!(world.write(&alice, "bob", "my new phone").await, []);
    assert_eq!(alice.contact("bob").await.unwrap().lookups, Lookups::FellBack);
    let mut calls = world.server.take_calls();
    calls.retain(|call| matches!(call.credentials, Credentials::AccessKey(_)));
    assert_eq!(calls.len(), 1, "a refused key is not sent again");

    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await.last().unwrap(), "alice: my new phone");
    assert_eq!(alice.contact("bob").await.unwrap().lookups, Lookups::Anonymous);
}

#[tokio::test]
async fn an_old_contact_code_works_and_a_first_message_with_an_old_key_is_read() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let old = bob.contact_code().await.unwrap();
    bob.rotate_access_key().await.unwrap();
    alice.add_contact("bob", &old).await.unwrap();
    world.write(&alice, "bob", "hello").await;
    world.post(&alice).await;

    alice.rotate_access_key().await.unwrap();
    assert_eq!(world.collect(&bob).await, [Received::Decrypted]);
}

#[tokio::test]
async fn without_the_fallback_a_new_device_does_not_ask_about_a_contact_whose_key_is_refused() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let alice = world.without_fallback(alice).await;
    bob.rotate_access_key().await.unwrap();
    world.pass(HOUR);
    alice.devices("bob").await.unwrap();

    let laptop = world.without_fallback(world.pair(&alice, "alice/2").await).await;
    let refused = async {
        let waiting = world.write(&laptop, "bob", "hello").await;
        assert_eq!(waiting, unsent("bob", Reason::AccessKeyRefused));
    };
    assert_eq!(identified_requests(&world, "bob", refused).await, 0);
}

#[tokio::test]
async fn without_the_fallback_a_refused_key_stops_sending_and_reading() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let alice = world.without_fallback(alice).await;
    world.write(&bob, "alice", "hi").await;
    world.post(&bob).await;
    bob.rotate_access_key().await.unwrap();
    world.pass(8 * DAY);

    let refused = async {
        let waiting = world.write(&alice, "bob", "hello").await;
        assert_eq!(waiting, unsent("bob", Reason::AccessKeyRefused));
        world.collect(&alice).await;
        alice.sync().await.unwrap();
        alice.devices("bob").await.unwrap();
    };
    assert_eq!(identified_requests(&world, "bob", refused).await, 0);
    assert!(read(&alice).await.is_empty());

    alice.allow_identified_lookup("bob").await.unwrap();
    world.post(&alice).await;
    world.collect(&bob).await;
    assert_eq!(read(&bob).await, ["alice: hello"]);
    assert_eq!(read(&alice).await, ["bob: hi"]);
}

#[tokio::test]
async fn a_key_that_a_lost_device_has_rotated_stops_no_message_and_is_replaced_at_its_removal() {
    let world = World::new();
    let (alice, phone) = world.conversation().await;
    let _tablet = world.pair(&phone, "bob/2").await;
    let laptop = world.pair(&phone, "bob/3").await;
    laptop.rotate_access_key().await.unwrap();
    phone.sync().await.unwrap();
    assert_eq!(world.write(&phone, "alice", "hi").await, []);
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read(&alice).await.last().unwrap(), "bob: hi");

    phone.remove_device(3).await.unwrap();
    world.settle(&[&alice, &phone]).await;
    assert_eq!(alice.contact("bob").await.unwrap().lookups, Lookups::Anonymous);
}

#[tokio::test]
async fn a_contact_code_is_accepted_only_for_the_user_whom_the_application_names() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let code = world.first("eve/1").await.contact_code().await.unwrap();
    let forged = ContactCode { user: "bob".parse().unwrap(), ..code };
    assert!(matches!(alice.add_contact("eve", &forged).await, Err(Error::ContactCodeMismatch)));
    assert!(contact_names(&alice).await.is_empty());
}

#[tokio::test]
async fn a_contact_who_has_missed_the_new_key_sends_nothing_to_a_removed_device() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let laptop = world.pair(&bob, "bob/2").await;
    world.settle(&[&alice, &bob, &laptop]).await;
    bob.remove_device(2).await.unwrap();
    bob.rotate_access_key().await.unwrap();
    world.pass(10 * MINUTE);
    assert_eq!(world.write(&alice, "bob", "secret").await, []);
    world.post(&alice).await;
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: secret"]);
    assert_eq!(world.take(&laptop).len(), 0);
}

#[tokio::test]
async fn two_users_who_replace_their_keys_at_once_still_tell_each_other() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let alice = world.without_fallback(alice).await;
    let bob = world.without_fallback(bob).await;
    world.pass(HOUR);
    for app in [&alice, &bob] {
        app.rotate_access_key().await.unwrap();
    }
    world.settle(&[&alice, &bob]).await;
    world.exchange(&alice, &bob).await;
}

#[tokio::test]
async fn without_the_fallback_a_first_message_with_an_old_key_is_held_until_the_new_one_comes() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.without_fallback(world.first("bob/1").await).await;
    introduce(&alice, &bob).await;
    world.write(&alice, "bob", "hello").await;
    world.post(&alice).await;
    alice.rotate_access_key().await.unwrap();
    let held =
        async { assert_eq!(world.collect(&bob).await, [Received::Held(Reason::AccessKeyRefused)]) };
    assert_eq!(identified_requests(&world, "alice", held).await, 0);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: hello"]);
}

#[tokio::test]
async fn without_the_fallback_a_refused_first_fetch_is_repeated_with_the_key_of_a_held_notice() {
    let world = World::new();
    let alice = world.without_fallback(world.first("alice/1").await).await;
    let phone = world.first("bob/1").await;
    introduce(&alice, &phone).await;
    introduce(&phone, &alice).await;
    let laptop = world.pair(&phone, "bob/2").await;
    world.take(&alice);
    laptop.rotate_access_key().await.unwrap();
    world.post(&laptop).await;
    assert_eq!(world.collect(&alice).await, [Received::Held(Reason::Unconfirmed)]);

    world.pass(HOUR);
    assert_eq!(world.write(&alice, "bob", "hello").await, []);
}

#[tokio::test]
async fn the_key_of_a_held_envelope_is_sent_only_until_it_is_refused() {
    let world = World::new();
    let other = World::new();
    let (alice, _old) = world.conversation().await;
    let new = other.first("bob/1").await;
    let key = own_key(&new).await;
    other.server.lie(another_world("alice", world.server.node()));
    other.write(&new, "alice", "it is me").await;
    world.server.lie(another_world("bob", other.server.node()));
    let received = alice.receive(&new.outbox().await.unwrap()[0].bytes).await.unwrap();
    assert_eq!(received, Received::Held(Reason::Undecided));

    new.rotate_access_key().await.unwrap();
    world.server.take_calls();
    for _ in 0..3 {
        world.pass(HOUR);
        assert_eq!(identified_requests(&world, "bob", alice.devices("bob")).await, 1);
    }
    let mut calls = world.server.take_calls();
    calls.retain(|call| matches!(call.credentials, Credentials::AccessKey(sent) if sent == key));
    assert_eq!(calls.len(), 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_block_or_a_rotation_cuts_off_no_unanswered_scanned_or_forgotten_contact() {
    for rotates in [false, true] {
        let world = World::new();
        let (forgotten, bob) = world.conversation().await;
        let unanswered = world.first("carol/1").await;
        let scanned = world.first("dave/1").await;
        let all = [&bob, &forgotten, &unanswered, &scanned];
        for (guest, host) in [(&unanswered, &bob), (&scanned, &bob), (&bob, &scanned)] {
            introduce(guest, host).await;
        }
        world.write(&unanswered, "bob", "hello").await;
        world.settle(&all).await;
        read(&bob).await;
        bob.forget("alice").await.unwrap();

        bob.block("eve").await.unwrap();
        if rotates {
            bob.rotate_access_key().await.unwrap();
        }
        world.settle(&all).await;
        world.pass(HOUR);
        for (app, name) in [(&forgotten, "alice"), (&unanswered, "carol"), (&scanned, "dave")] {
            assert_eq!(world.write(app, "bob", "still here").await, []);
            world.settle(&[app, &bob]).await;
            assert_eq!(read(&bob).await, [format!("{name}: still here")]);
        }
    }
}

#[tokio::test]
async fn a_restored_cluster_has_the_replaced_key_only_until_the_next_sync() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let old = bob.contact_code().await.unwrap();
    world.server.back_up();
    bob.rotate_access_key().await.unwrap();
    world.settle(&[&alice, &bob]).await;
    world.server.restore(Epoch(5));
    let eve = world.without_fallback(world.first("eve/1").await).await;
    eve.add_contact("bob", &old).await.unwrap();
    bob.sync().await.unwrap();
    assert!(eve.add_contact("bob", &old).await.is_err());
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
    assert!(matches!(
        alice.add_contact("bob", &accepted_by_the_liar).await,
        Err(Error::AccountMismatch)
    ));
    assert!(last_event(&alice).await.needs_decision());
    world.server.be_honest();
    alice.add_contact("bob", &code).await.unwrap();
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
    introduce(&laptop, &bob).await;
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
    let marked = own_key(&impostor).await;
    let honest = world.server.node();
    world.server.lie(Box::new(move |call, reply| {
        if let Credentials::AccessKey(key) = call.credentials {
            let credentials =
                if key == marked { Credentials::Token } else { Credentials::AccessKey(marked) };
            *reply = honest.answer(&Call { credentials, ..call.clone() });
        }
    }));
    alice.receive(&impostor.outbox().await.unwrap()[0].bytes).await.unwrap();
    assert_ne!(stored_key_of_bob(&alice), Some(marked));

    // The true key has stayed, and is tried again a day after its refusal.
    world.server.be_honest();
    world.pass(2 * DAY);
    assert_eq!(identified_requests(&world, "bob", alice.devices("bob")).await, 0);
    assert_eq!(stored_key_of_bob(&alice), Some(own_key(&bob).await));
}

#[tokio::test]
#[ignore = "slow"]
async fn the_access_key_of_a_new_account_is_kept_only_if_the_user_accepts_the_account() {
    for decision in [TrustDecision::Accept, TrustDecision::Reject] {
        let world = World::new();
        let other = World::new();
        let (alice, _old) = world.conversation().await;
        let alice = world.without_fallback(alice).await;
        let new = other.first("bob/1").await;
        let laptop = world.pair(&alice, "alice/2").await;
        let is_accepted = decision == TrustDecision::Accept;
        let key = own_key(&new).await;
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
            assert_eq!(stored_key_of_bob(device) == Some(key), is_accepted);
        }
    }
}

#[tokio::test]
async fn a_contact_code_works_after_the_only_device_with_the_new_access_key_has_lost_it() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let alice = world.without_fallback(alice).await;
    let laptop = world.pair(&bob, "bob/2").await;
    laptop.rotate_access_key().await.unwrap();
    drop(laptop);
    world.pass(DAY);
    bob.sync().await.unwrap();

    introduce(&alice, &bob).await;
    assert_eq!(world.write(&alice, "bob", "hello").await, []);
}

#[tokio::test]
async fn a_first_message_from_a_device_that_has_left_causes_no_identified_lookup() {
    let world = World::new();
    let alice = world.without_fallback(world.first("alice/1").await).await;
    let phone = world.first("bob/1").await;
    let laptop = world.pair(&phone, "bob/2").await;
    world.write(&laptop, "alice", "hello").await;
    world.post(&laptop).await;
    laptop.log_out().await.unwrap();
    world.settle(&[&laptop, &phone]).await;

    let reading = async {
        world.collect(&alice).await;
        world.pass(DAY);
        alice.devices("bob").await.unwrap();
    };
    assert_eq!(identified_requests(&world, "bob", reading).await, 0);
    assert!(read(&alice).await.concat().contains("hello"));
}
