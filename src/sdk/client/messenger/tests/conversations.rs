//! Messages arrive once, or their sender learns why not.

use oncekey_trust::protocol::Reason;
use oncekey_x3dh::envelope::SIZES;

use super::world::{App, DAY, HOUR, World, read, receive_all, unsent};
use crate::messenger::{Error, Item, Received};

#[tokio::test]
async fn a_message_reaches_all_devices_of_its_recipients_and_the_other_own_ones() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let carol = world.first("carol/1").await;
    let laptop = world.pair(&alice, "alice/2").await;
    let tablet = world.pair(&bob, "bob/2").await;
    assert_eq!(laptop.send("a", &["carol", "bob"], "hello").await.unwrap(), []);
    world.settle(&[&alice, &laptop, &bob, &tablet, &carol]).await;

    for (app, to) in [
        (&alice, &["bob", "carol"][..]),
        (&bob, &["bob"]),
        (&tablet, &["bob"]),
        (&carol, &["carol"]),
    ] {
        let [Item::Message(message)] = &app.inbox().await.unwrap()[..] else {
            panic!("not one message")
        };
        assert_eq!((&*message.id, message.from.as_str(), message.device.0), ("a", "alice", 2));
        assert_eq!(message.body, b"hello");
        assert_eq!(Vec::from_iter(message.to.iter().map(|user| user.as_str())), to);
    }
    world.pass(40 * DAY);
    laptop.sync().await.unwrap();
    assert_eq!(
        (world.post(&laptop).await, read(&laptop).await.len()),
        (0, 0),
        "all have confirmed it"
    );
}

#[tokio::test]
async fn both_queues_outlast_a_restart_and_a_repeated_send_adds_nothing() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    alice.send("a", &["bob"], "hello").await.unwrap();
    let before = alice.outbox().await.unwrap().remove(0).bytes;
    let alice = world.restart(alice).await;
    alice.send("a", &["bob", "bob"], "hello").await.unwrap();
    world.post(&alice).await;
    assert_eq!(world.take(&bob), std::slice::from_ref(&before));

    bob.receive(&before).await.unwrap();
    let bob = world.restart(bob).await;
    assert_eq!(read(&bob).await, ["alice: hello"]);
    world.settle(&[&alice, &bob]).await;
    alice.send("a", &["bob"], "hello").await.unwrap();
    assert_eq!(world.post(&alice).await, 0);
    assert!(matches!(alice.send("a", &["bob"], "other").await, Err(Error::MessageIdReused)));
    assert!(matches!(alice.send("a", &["carol"], "hello").await, Err(Error::MessageIdReused)));
}

#[tokio::test]
#[ignore = "slow: sends more than a thousand messages"]
async fn a_thousand_messages_are_read_with_the_newest_page_first_and_confirmed_in_few_envelopes() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    for number in 0..1_050 {
        world.write(&alice, "bob", &number.to_string()).await;
    }
    world.post(&alice).await;
    for page in world.take(&bob).chunks(50).rev() {
        assert_eq!(receive_all(&bob, page).await, [Received::Decrypted; 50]);
    }
    assert_eq!(read(&bob).await.len(), 1_050);
    assert_eq!(world.post(&bob).await, 3);
}

#[tokio::test]
async fn a_lost_message_is_sent_again_and_a_lost_receipt_shows_nothing_twice() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "again").await;
    world.post(&alice).await;
    world.take(&bob);
    world.pass(HOUR);
    world.post(&alice).await;
    assert_eq!(world.collect(&bob).await, [Received::Decrypted]);
    world.post(&bob).await;
    world.take(&alice);
    world.pass(DAY);
    world.post(&alice).await;
    assert_eq!(world.collect(&bob).await, [Received::Duplicate]);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: again"]);
    world.pass(40 * DAY);
    assert_eq!((world.post(&alice).await, read(&alice).await.len()), (0, 0));
}

#[tokio::test]
async fn an_unknown_user_is_given_up_at_once_and_the_next_owner_of_the_name_gets_nothing() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    for _ in 0..2 {
        assert_eq!(
            alice.send("a", &["bob"], "hello").await.unwrap()[0].reason,
            Reason::UnknownUser
        );
    }
    assert_eq!(read(&alice).await, ["undelivered to bob: UnknownUser"]);
    world.first("bob/1").await;
    world.pass(DAY);
    assert_eq!(world.post(&alice).await, 0);
}

#[tokio::test]
async fn without_the_servers_a_conversation_goes_on_and_a_first_contact_waits_on_both_sides() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let carol = world.first("carol/1").await;
    world.pass(DAY);
    world.go_offline();
    world.exchange(&alice, &bob).await;
    assert!(alice.sync().await.unwrap_err().is_retryable());
    assert_eq!(world.write(&alice, "carol", "hello").await, unsent("carol", Reason::Unavailable));

    world.server.clear_faults();
    world.pass(alice.sync().await.unwrap());
    world.post(&alice).await;
    world.go_offline();
    assert_eq!(world.collect(&carol).await, [Received::Held(Reason::Unavailable)]);
    assert_eq!(read(&carol).await, [""; 0]);
    world.server.clear_faults();
    let carol = world.restart(carol).await;
    world.pass(carol.sync().await.unwrap());
    carol.sync().await.unwrap();
    assert_eq!(read(&carol).await, ["alice: hello"]);
}

#[tokio::test]
async fn the_largest_message_fits() {
    let world = World::new();
    let name = "a".repeat(255);
    let alice = world.first(&format!("{name}/1")).await;
    let laptop = world.pair(&alice, &format!("{name}/2")).await;
    alice.end_sessions(&name).await.unwrap();
    let users = Vec::from_iter((0..93).map(|number| format!("{number:0255}")));
    alice.send(&"i".repeat(64), &users, vec![0; 64 * 1024]).await.unwrap();
    world.post(&alice).await;
    // What is known about the recipients does not fit beside it.
    assert_eq!(world.collect(&laptop).await, [Received::Decrypted; 2]);
    assert!(matches!(
        alice.send("b", &["bob"], vec![0; 64 * 1024 + 1]).await,
        Err(Error::InvalidSize { .. })
    ));
}

/// Delivers what `from` has in its outbox, and returns the sizes of the envelopes.
async fn sizes(world: &World, from: &App, to: &App) -> Vec<usize> {
    world.post(from).await;
    let envelopes = world.take(to);
    receive_all(to, &envelopes).await;
    envelopes.iter().map(Vec::len).collect()
}

/// `message-format.md` promises these lengths, for names and ids that are as long as a UUID.
#[tokio::test]
async fn short_messages_look_alike_whether_first_later_or_a_receipt() {
    let world = World::new();
    let [alice_name, bob_name] = ["a", "b"].map(|letter| letter.repeat(36));
    let alice = world.first(&format!("{alice_name}/1")).await;
    let bob = world.first(&format!("{bob_name}/1")).await;

    for (from, to, name, text_bytes) in [
        (&alice, &bob, &bob_name, 370),
        (&alice, &bob, &bob_name, 530),
        (&bob, &alice, &alice_name, 530),
    ] {
        let id = format!("{text_bytes:036}");
        from.send(&id, &[name], vec![0; text_bytes]).await.unwrap();
        assert_eq!(sizes(&world, from, to).await, [SIZES[0]], "a text of {text_bytes} bytes");
        assert_eq!(sizes(&world, to, from).await, [SIZES[0]], "its receipt");
    }
}

#[tokio::test]
async fn the_receipt_for_forty_messages_takes_the_smallest_envelope() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    for _ in 0..40 {
        world.write(&alice, "bob", "hello").await;
    }
    sizes(&world, &alice, &bob).await;
    assert_eq!(sizes(&world, &bob, &alice).await, [SIZES[0]]);
}

#[tokio::test]
async fn the_replies_in_two_sessions_take_two_of_the_smallest_envelopes() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "in the old session").await;
    assert_eq!(sizes(&world, &alice, &bob).await, [SIZES[0]]);
    alice.end_sessions("bob").await.unwrap();
    world.write(&alice, "bob", "in the new session").await;
    sizes(&world, &alice, &bob).await;
    assert_eq!(sizes(&world, &bob, &alice).await, [SIZES[0]; 2]);
}

#[tokio::test]
async fn no_call_uses_the_key_store_on_the_thread_of_its_caller() {
    let world = World::new();
    let alice = world.install("alice/1").await;
    let bob = world.first("bob/1").await;
    let caller = std::thread::current().id();
    let (threads, seen) = std::sync::mpsc::channel();
    alice.core.store.watch(move || threads.send(std::thread::current().id()).unwrap_or(()));
    world.exchange(&alice, &bob).await;
    world.pair(&alice, "alice/2").await;
    alice.remove_device(2).await.unwrap();
    alice.safety_number("bob").await.unwrap();
    let threads = Vec::from_iter(seen.try_iter());
    assert!(!threads.is_empty() && !threads.contains(&caller));
}

/// A debug build of an application keeps several copies of each future on the stack of its thread.
#[tokio::test]
async fn the_futures_of_a_conversation_are_small() {
    let alice = World::new().first("alice/1").await;
    let sizes = [
        size_of_val(&alice.sync()),
        size_of_val(&alice.send("1", &["bob"], "hello")),
        size_of_val(&alice.outbox()),
        size_of_val(&alice.receive(b"")),
    ];
    assert!(sizes.iter().all(|bytes| *bytes < 16 * 1024), "{sizes:?}");
}
