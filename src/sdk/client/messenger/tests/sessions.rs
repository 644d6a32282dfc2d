//! Sessions begin, cross, break and are repaired.

use oncekey_trust::protocol::Reason;

use super::world::{App, DAY, World, copy_of, read, receive_all, store_secret};
use crate::messenger::{Error, Messenger, Received};

const REPLACED: &str = "Device 1 of bob has replaced its session. Ask bob whether it was restored.";

/// Bob has lost his session. Alice's next message arrives all the same, and she is told.
async fn repair(world: &World, alice: &App, bob: &App) {
    world.write(alice, "bob", "again").await;
    world.settle(&[alice, bob]).await;
    assert_eq!(read(bob).await, ["alice: again"]);
    assert_eq!(read(alice).await, [REPLACED]);
    world.exchange(alice, bob).await;
}

async fn current(app: &App) -> Vec<([u8; 32], bool)> {
    let sessions = app.sessions().await.unwrap().into_iter();
    sessions
        .filter(|session| session.is_current)
        .map(|session| (session.id, session.is_acknowledged))
        .collect()
}

#[tokio::test]
async fn every_message_repeats_the_handshake_until_a_receipt_answers_it() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    world.write(&alice, "bob", "one").await;
    world.write(&alice, "bob", "two").await;
    world.post(&alice).await;
    assert_eq!(bob.receive(&world.take(&bob)[1]).await.unwrap(), Received::Decrypted);
    let [(id, false)] = current(&alice).await[..] else { panic!("not one unanswered session") };
    world.settle(&[&alice, &bob]).await;
    assert_eq!([current(&alice).await, current(&bob).await], [[(id, true)]; 2]);
    assert_eq!(world.server.pool("bob", 1).len(), 11);
}

#[tokio::test]
async fn sessions_that_cross_are_no_replacement_and_each_side_sends_in_its_own() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    for _ in 0..2 {
        world.write(&alice, "bob", "hello").await;
        world.write(&bob, "alice", "hello").await;
        world.settle(&[&alice, &bob]).await;
        assert_eq!((read(&alice).await.len(), read(&bob).await.len()), (1, 1));
        assert_ne!(current(&alice).await, current(&bob).await);
    }
    assert_eq!(alice.sessions().await.unwrap().len(), 2);
}

#[tokio::test]
async fn what_was_sent_in_an_ended_session_comes_again_in_one_new_session() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    assert_eq!(bob.end_sessions("alice").await.unwrap(), 1);
    world.write(&alice, "bob", "one").await;
    world.write(&alice, "bob", "two").await;
    world.post(&alice).await;
    assert_eq!(world.collect(&bob).await, [Received::ResendRequested; 2]);
    world.post(&bob).await;
    let request = world.take(&alice);
    for _ in 0..2 {
        receive_all(&alice, &request).await;
        world.post(&alice).await;
    }
    assert_eq!(
        world.collect(&bob).await,
        [Received::Decrypted; 2],
        "a replayed request does nothing"
    );
    assert_eq!(read(&bob).await, ["alice: one", "alice: two"]);
    assert_eq!(bob.sessions().await.unwrap().len(), 1);
    assert_eq!(read(&alice).await, [REPLACED]);
    world.exchange(&alice, &bob).await;
}

#[tokio::test]
async fn a_resend_request_that_ends_a_later_session_is_reported_too() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "withheld").await;
    world.post(&alice).await;
    let withheld = world.take(&bob);
    bob.end_sessions("alice").await.unwrap();
    world.write(&bob, "alice", "hello").await;
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&alice).await, [REPLACED, "bob: hello"]);
    assert_eq!(receive_all(&bob, &withheld).await, [Received::ResendRequested]);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&alice).await, [REPLACED]);
}

#[tokio::test]
async fn a_resend_request_for_a_cancelled_message_still_repairs_the_session() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    bob.end_sessions("alice").await.unwrap();
    alice.send("regret", &["bob"], "regret").await.unwrap();
    world.post(&alice).await;
    alice.cancel("regret").await.unwrap();
    world.settle(&[&alice, &bob]).await;
    world.write(&alice, "bob", "hello").await;
    world.post(&alice).await;
    assert_eq!(world.collect(&bob).await, [Received::Decrypted]);
    assert_eq!(read(&bob).await, ["alice: hello"]);
}

#[tokio::test]
async fn an_expired_message_begins_no_session_unseen() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    alice.send_with_lifetime("call", &["bob"], "call me", DAY).await.unwrap();
    world.post(&alice).await;
    world.pass(2 * DAY);
    assert_eq!(world.collect(&bob).await, [Received::Refused(Reason::Expired)]);
    assert_eq!(read(&bob).await, ["unreadable: Expired"]);
}

#[tokio::test]
async fn a_message_that_does_not_come_again_is_reported_after_a_day() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    bob.end_sessions("alice").await.unwrap();
    world.write(&alice, "bob", "lost").await;
    world.post(&alice).await;
    world.collect(&bob).await;
    for expected in [&[][..], &["unreadable: Undecryptable"], &[]] {
        bob.sync().await.unwrap();
        assert_eq!(read(&bob).await, expected);
        world.pass(2 * DAY);
    }
}

#[tokio::test]
async fn a_message_that_comes_again_takes_only_its_own_report_out_of_the_inbox() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    bob.end_sessions("alice").await.unwrap();
    for body in ["cancelled", "late"] {
        alice.send(body, &["bob"], body).await.unwrap();
    }
    world.post(&alice).await;
    world.collect(&bob).await;
    alice.cancel("cancelled").await.unwrap();
    world.pass(2 * DAY);
    bob.sync().await.unwrap();
    assert_eq!(bob.inbox().await.unwrap().len(), 2);
    world.settle(&[&bob, &alice]).await;
    assert_eq!(read(&bob).await, ["unreadable: Undecryptable", "alice: late"]);
}

#[tokio::test]
async fn the_second_sender_of_a_key_that_was_handed_out_twice_sends_again() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let carol = world.first("carol/1").await;
    world.server.back_up();
    world.write(&alice, "bob", "first").await;
    world.server.roll_back();
    world.write(&carol, "bob", "second").await;
    world.post(&alice).await;
    world.post(&carol).await;
    assert_eq!(world.collect(&bob).await, [Received::Decrypted, Received::ResendRequested]);
    world.settle(&[&alice, &bob, &carol]).await;
    assert_eq!(read(&bob).await, ["alice: first", "carol: second"]);
    assert!(carol.trust_events().await.unwrap().is_empty());
    assert_eq!(bob.core.failures()[&oncekey_x3dh::Failure::OpkReused], 1);
}

#[tokio::test]
async fn a_restored_copy_that_nobody_notices_repeats_no_ciphertext_and_loses_no_message() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let copy = copy_of(&bob);
    for _ in 0..2 {
        world.exchange(&bob, &alice).await;
    }
    let bob = world.open_in(copy, "bob/1", world.config()).await;
    bob.sync().await.unwrap();
    world.write(&bob, "alice", "hello").await;
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&alice).await, [REPLACED, "bob: hello"]);
    assert_eq!(current(&alice).await, current(&bob).await);
}

#[tokio::test]
async fn a_copy_from_before_a_write_is_noticed_and_recovers() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let copy = copy_of(&bob);
    world.pass(8 * DAY);
    bob.sync().await.unwrap();
    let bob = world.open_in(copy, "bob/1", world.config()).await;
    assert!(matches!(bob.sync().await, Err(Error::RestoredCopy)));
    bob.recover().await.unwrap();
    bob.sync().await.unwrap();
    repair(&world, &alice, &bob).await;
}

#[tokio::test]
async fn a_device_from_a_backup_goes_on_with_its_contacts() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let backup = bob.backup(store_secret()).await.unwrap();
    let code = bob.contact_code().await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let restored = Messenger::restore(
        &folder,
        store_secret(),
        world.server.clone(),
        (backup, store_secret()),
        world.config(),
    );
    drop(restored.await.unwrap());
    let bob = world.open_in(folder, "bob/1", world.config()).await;
    bob.sync().await.unwrap();
    assert_eq!(bob.contact_code().await.unwrap(), code);
    repair(&world, &alice, &bob).await;
}

#[tokio::test]
async fn a_message_that_comes_after_its_key_was_erased_is_asked_for_and_after_its_record_is_too_late()
 {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "one").await;
    world.write(&alice, "bob", "two").await;
    world.post(&alice).await;
    let envelopes = world.take(&bob);
    bob.receive(&envelopes[1]).await.unwrap();
    world.pass(31 * DAY);
    bob.sync().await.unwrap();
    assert_eq!(bob.receive(&envelopes[0]).await.unwrap(), Received::ResendRequested);

    // The mailbox replays what Bob has shown and forgotten, and Alice has been away for too long to
    // repeat anything.
    world.pass(60 * DAY);
    bob.sync().await.unwrap();
    read(&bob).await;
    assert_eq!(bob.receive(&envelopes[1]).await.unwrap(), Received::Refused(Reason::Expired));
    assert_eq!(read(&bob).await, ["unreadable: Expired"]);
    assert_eq!(world.post(&alice).await, 0);
    assert_eq!(
        read(&alice).await,
        ["silent: bob/1", "undelivered to bob: Expired", "undelivered to bob: Expired"]
    );
}

#[tokio::test]
async fn a_session_that_is_never_answered_is_renewed_without_an_alarm_in_any_order() {
    for order in [[0, 1, 2], [2, 0, 1]] {
        let world = World::new();
        let alice = world.first("alice/1").await;
        let bob = world.first("bob/1").await;
        let mut envelopes = Vec::new();
        for (days, prekeys_left) in [(0, 11), (29, 11), (2, 10)] {
            world.pass(days * DAY);
            world.write(&alice, "bob", "hello").await;
            world.post(&alice).await;
            envelopes.extend(world.take(&bob).pop());
            assert_eq!(world.server.pool("bob", 1).len(), prekeys_left);
        }
        receive_all(&bob, &order.map(|place| envelopes[place].clone())).await;
        world.settle(&[&alice, &bob]).await;
        assert_eq!(read(&bob).await, ["alice: hello"; 3]);
        assert!(alice.trust_events().await.unwrap().is_empty());
        assert_eq!(current(&alice).await, current(&bob).await);
        read(&alice).await;
        world.exchange(&alice, &bob).await;
    }
}

#[tokio::test]
async fn an_old_copy_cannot_pass_off_its_session_as_a_renewal_once_the_first_is_answered() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    bob.send("1", &["alice"], "cancelled").await.unwrap();
    bob.cancel("1").await.unwrap();
    let stolen = world.open_in(copy_of(&bob), "bob/1", world.config()).await;
    world.exchange(&bob, &alice).await;
    world.pass(31 * DAY);
    world.write(&stolen, "alice", "it is me").await;
    world.settle(&[&stolen, &alice]).await;
    assert_eq!(read(&alice).await, [REPLACED, "bob: it is me"]);
}

#[tokio::test]
async fn an_old_copy_cannot_pass_off_its_session_as_a_crossing() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let stolen = world.open_in(copy_of(&bob), "bob/1", world.config()).await;
    world.exchange(&bob, &alice).await;

    // A message that counts as resent needs a session of its own, whose proof uses a spent key.
    world.write(&stolen, "alice", "it is me").await;
    let file = rusqlite::Connection::open(stolen.folder.path().join("keystore.sqlite3")).unwrap();
    file.execute("UPDATE delivery SET first_sent_ms = 1", []).unwrap();
    world.post(&stolen).await;
    world.collect(&alice).await;
    assert_eq!(read(&alice).await, [REPLACED, "bob: it is me"]);
}
