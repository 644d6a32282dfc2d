//! Each kind of bad input has its own outcome, and loses nothing.

use oncekey_api::{Code, Problem};
use oncekey_http::Credentials;
use oncekey_trust::protocol::Reason;

use super::world::{App, HOUR, MINUTE, World, read, store_secret};
use crate::{
    keystore::{KeyStoreError, StoreKey, StoreSecret},
    messenger::{Error, Messenger, Received},
};

#[tokio::test]
async fn an_envelope_that_is_cut_changed_misdelivered_or_repeated_leaves_the_true_one_readable() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let carol = world.first("carol/1").await;
    world.write(&alice, "bob", "hello").await;
    let envelope = alice.outbox().await.unwrap().remove(0).bytes;
    let mut changed = envelope.clone();
    changed[100] ^= 1;
    for damaged in [&[][..], &envelope[..1000], &changed] {
        assert_eq!(bob.receive(damaged).await.unwrap(), Received::Refused(Reason::Damaged));
    }
    assert_eq!(carol.receive(&envelope).await.unwrap(), Received::Refused(Reason::Damaged));
    assert_eq!(bob.receive(&envelope).await.unwrap(), Received::Decrypted);
    assert_eq!(world.post(&bob).await, 1);
    assert_eq!(bob.receive(&envelope).await.unwrap(), Received::Duplicate);
    assert_eq!(world.post(&bob).await, 0, "a replay gets no answer");
    assert_eq!(read(&bob).await[2..], ["unreadable: Damaged", "alice: hello"]);
}

#[tokio::test]
async fn unknown_users_can_put_only_a_hundred_reports_into_the_inbox() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    for _ in 0..101 {
        bob.receive(b"").await.unwrap();
    }
    assert_eq!(bob.inbox().await.unwrap().len(), 100);
}

#[tokio::test]
async fn on_a_full_disk_a_call_fails_and_can_be_repeated() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let body = "x".repeat(60_000);
    let is_full = |error| matches!(error, Error::Store(KeyStoreError::Backend(_)));
    alice.core.store.limit_pages(1);
    assert!(is_full(alice.send("a", &["bob"], &body).await.unwrap_err()));
    alice.core.store.limit_pages(u32::MAX);
    alice.send("a", &["bob"], &body).await.unwrap();
    let envelope = alice.outbox().await.unwrap().remove(0).bytes;
    bob.core.store.limit_pages(1);
    assert!(is_full(bob.receive(&envelope).await.unwrap_err()));
    bob.core.store.limit_pages(u32::MAX);
    assert_eq!(bob.receive(&envelope).await.unwrap(), Received::Decrypted);
    assert_eq!(read(&bob).await, [format!("alice: {body}")]);
}

#[tokio::test]
async fn a_folder_opens_once_and_only_as_its_device_and_with_its_key() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let open = |address| world.try_open(folder.path(), address, world.config());
    let first = open("bob/1").await.unwrap();
    assert!(matches!(open("bob/1").await, Err(Error::InUse)));
    first.change_secret(StoreSecret::Key(StoreKey::from_bytes(&[8; 32]))).await.unwrap();
    let address = first.address().clone();
    first.change_secret(store_secret()).await.unwrap();
    drop(first);
    assert!(matches!(open("bob/2").await, Err(Error::DeviceMismatch)));
    let wrong = StoreSecret::Key(StoreKey::from_bytes(&[8; 32]));
    let opened =
        Messenger::open(&folder, wrong, world.server.clone(), address, world.config()).await;
    assert!(matches!(opened, Err(Error::Store(KeyStoreError::Locked))));
}

#[tokio::test]
async fn a_message_cannot_forge_a_line_and_neither_files_nor_debug_output_have_it() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "hi\ncarol: secret").await;
    world.post(&alice).await;
    world.collect(&bob).await;
    let debug = format!("{:?} {:?}", bob.inbox().await.unwrap(), bob.outbox().await.unwrap());
    assert!(!debug.contains("alice") && !debug.contains("secret"), "{debug}");
    for file in [&alice, &bob].into_iter().flat_map(|app| std::fs::read_dir(&app.folder).unwrap()) {
        assert!(
            !std::fs::read(file.unwrap().path())
                .unwrap()
                .windows(6)
                .any(|window| window == b"secret")
        );
    }
    assert_eq!(read(&bob).await, ["alice: hi\\ncarol: secret"]);
}

/// The futures must be `Send`, or no application could spawn them.
#[test]
fn tasks_can_share_a_messenger() {
    fn spawn(_: impl Future + Send) {}
    let _ = |chat: Messenger, event, code, contact| {
        spawn(async move {
            let _ = (chat.sync().await, chat.send("", &[""], "").await, chat.receive(b"").await);
            let _ = (
                chat.outbox().await,
                chat.inbox().await,
                chat.resolve(&event, crate::TrustDecision::Accept).await,
            );
            let _ = (
                chat.add_device(&code).await,
                chat.remove_device(1).await,
                chat.add_contact("bob", &contact).await,
            );
            let _ = (
                chat.reset_account_key().await,
                chat.recover().await,
                chat.safety_number("").await,
            );
        });
    };
}

#[tokio::test]
async fn a_token_that_the_servers_refuse_has_an_error_of_its_own() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    world.server.lie(Box::new(|call, reply| {
        if matches!(call.credentials, Credentials::Token) {
            reply.body = Err(Problem::new(Code::TokenInvalid, ""));
        }
    }));
    assert!(matches!(bob.sync().await, Err(Error::Token(_))));
}

#[tokio::test]
async fn what_is_confirmed_to_the_wrong_messenger_erases_nothing_there() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    world.write(&alice, "bob", "hello").await;
    world.write(&bob, "alice", "hi").await;
    let to_bob = alice.outbox().await.unwrap().remove(0);
    bob.mark_sent(&to_bob).await.unwrap();
    alice.receive(&bob.outbox().await.unwrap()[0].bytes).await.unwrap();
    bob.receive(&to_bob.bytes).await.unwrap();
    alice.acknowledge(&bob.inbox().await.unwrap()[0]).await.unwrap();
    assert_eq!(read(&alice).await, ["bob: hi"]);
}

#[tokio::test]
async fn a_message_that_is_damaged_on_disk_is_reported_and_hides_no_other() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "first").await;
    world.settle(&[&alice, &bob]).await;
    tamper(&bob, "UPDATE inbox SET sealed = zeroblob(length(sealed))");
    world.write(&alice, "bob", "second").await;
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["unreadable: Damaged", "alice: second"]);
}

#[tokio::test]
async fn a_waiting_message_that_is_damaged_or_readdressed_on_disk_goes_nowhere_and_stops_no_other()
{
    for (sql, user) in [
        ("UPDATE message SET payload_sealed = zeroblob(99) WHERE payload_sealed NOT NULL", "bob"),
        ("UPDATE delivery SET user = (SELECT CAST(peer_user AS TEXT) FROM session)", "eve"),
    ] {
        let world = World::new();
        let alice = world.first("alice/1").await;
        let bob = world.first("bob/1").await;
        let eve = world.first("eve/1").await;
        world.exchange(&alice, &eve).await;
        world.go_offline();
        world.write(&alice, "bob", "secret").await;
        tamper(&alice, sql);
        world.server.clear_faults();
        world.pass(HOUR);
        world.write(&alice, "eve", "hello").await;
        world.settle(&[&alice, &bob, &eve]).await;
        assert_eq!(read(&eve).await, ["alice: hello"]);
        assert_eq!(read(&alice).await, [format!("undelivered to {user}/1: Damaged")]);
    }
}

#[tokio::test]
async fn a_sender_whose_record_is_damaged_on_disk_stops_no_other_in_a_page() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let eve = world.first("eve/1").await;
    world.exchange(&eve, &bob).await;
    for sender in [&eve, &alice] {
        world.write(sender, "bob", "again").await;
        world.post(sender).await;
    }
    tamper(
        &bob,
        "UPDATE trust SET sealed = zeroblob(99) WHERE rowid = (SELECT max(rowid) FROM trust)",
    );
    assert!(matches!(bob.receive_all(&world.take(&bob)).await, Err(Error::Store(_))));

    tamper(&bob, "DELETE FROM trust WHERE sealed = zeroblob(99)");
    assert_eq!(read(&bob).await, ["alice: again"]);
}

#[tokio::test]
async fn a_held_envelope_that_is_damaged_on_disk_comes_again() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    world.write(&alice, "bob", "hello").await;
    world.go_offline();
    world.settle(&[&alice, &bob]).await;
    tamper(&bob, "UPDATE held SET envelope = x''");
    world.server.clear_faults();
    world.pass(HOUR);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["unreadable: Damaged", "alice: hello"]);
}

#[tokio::test]
async fn a_session_that_is_damaged_on_disk_is_replaced() {
    for [sender, recipient] in [[0, 1], [1, 0]] {
        let world = World::new();
        let apps = <[App; 2]>::from(world.conversation().await);
        tamper(&apps[0], "UPDATE session SET ratchet_sealed = zeroblob(99)");
        world.write(&apps[sender], ["alice", "bob"][recipient], "again").await;
        world.settle(&[&apps[0], &apps[1]]).await;
        assert!(read(&apps[recipient]).await.last().unwrap().ends_with(": again"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_overdue_message_does_not_end_the_wait_after_a_failed_sync() {
    let world = World::new();
    let (alice, _bob) = world.conversation().await;
    world.write(&alice, "bob", "hello").await;
    world.post(&alice).await;
    world.pass(2 * HOUR);
    let file = rusqlite::Connection::open(alice.folder.path().join("keystore.sqlite3")).unwrap();
    let sql = "CREATE TRIGGER full BEFORE UPDATE ON delivery BEGIN SELECT RAISE(FAIL, 'full'); END";
    file.execute(sql, []).unwrap();
    alice.sync().await.unwrap_err();
    let began = tokio::time::Instant::now();
    alice.wait_for_sync(MINUTE).await;
    assert!(began.elapsed() >= MINUTE);
}

#[tokio::test]
async fn an_envelope_that_two_tasks_receive_during_an_outage_is_held_for_both() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    world.write(&alice, "bob", "hello").await;
    let envelope = alice.outbox().await.unwrap().remove(0).bytes;
    world.go_offline();
    for _ in 0..20 {
        let (one, two) = tokio::join!(bob.receive(&envelope), bob.receive(&envelope));
        assert_eq!([one.unwrap(), two.unwrap()], [Received::Held(Reason::Unavailable); 2]);
    }
}

#[tokio::test]
async fn a_folder_of_node_js_gets_no_second_identity() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("keystore")).unwrap();
    let opened = world.try_open(folder.path(), "bob/1", world.config()).await;
    assert!(matches!(opened, Err(Error::Store(KeyStoreError::PlatformMismatch))));
}

fn tamper(app: &App, sql: &str) {
    let file = rusqlite::Connection::open(app.folder.path().join("keystore.sqlite3")).unwrap();
    assert_eq!(file.execute(sql, []).unwrap(), 1);
}
