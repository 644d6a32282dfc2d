//! The application sees and steers delivery, and silent devices and long queues cost little.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use super::world::{App, DAY, HOUR, MINUTE, World, read, read_all, receive_all};
use crate::{
    Cancellation, Config, Error, Reason, Received, Verification,
    keystore::Durability::{Checkpointed, Synced, Unsynced},
};

const NOTHING: [&str; 0] = [];
const MIB: u64 = 1024 * 1024;

/// Alice, and Bob's phone and tablet, all of which have sessions with each other.
async fn with_tablet(world: &World) -> [App; 3] {
    let alice = world.first("alice/1").await;
    let phone = world.first("bob/1").await;
    let tablet = world.pair(&phone, "bob/2").await;
    world.exchange(&alice, &phone).await;
    world.settle(&[&alice, &phone, &tablet]).await;
    read(&tablet).await;
    [alice, phone, tablet]
}

async fn pass_days(world: &World, days: u32, online: &[&App]) {
    for _ in 0..days {
        world.pass(DAY);
        world.settle(online).await;
    }
}

fn folder_bytes(app: &App) -> u64 {
    let files = std::fs::read_dir(app.folder.path()).unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

#[tokio::test]
async fn a_message_is_reported_as_delivered_once_for_each_recipient() {
    let world = World::new();
    let [alice, phone, tablet] = with_tablet(&world).await;
    let unconfirmed = async || {
        let deliveries = alice.unconfirmed_deliveries("a").await.unwrap().into_iter();
        Vec::from_iter(deliveries.map(|delivery| (delivery.device.unwrap().0, delivery.is_sent)))
    };
    assert!(matches!(alice.unconfirmed_deliveries("a").await, Err(Error::UnknownMessage)));
    alice.send("a", &["bob"], "hello").await.unwrap();
    assert_eq!(unconfirmed().await, [(1, false), (2, false)]);
    assert_eq!(alice.outbox().await.unwrap()[0].message_id.as_deref(), Some("a"));
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read_all(&alice).await, ["delivered a to bob"]);
    assert_eq!(unconfirmed().await, [(2, true)]);
    world.settle(&[&alice, &tablet]).await;
    assert_eq!(read_all(&alice).await, NOTHING);
    assert_eq!(unconfirmed().await, []);
}

#[tokio::test]
async fn messages_that_are_confirmed_together_are_reported_in_the_order_of_writing() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let mut reports = Vec::new();
    for id in 'a'..='h' {
        alice.send(&id.to_string(), &["bob"], "hello").await.unwrap();
        reports.push(format!("delivered {id} to bob"));
    }
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read_all(&alice).await, reports);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_device_that_is_off_for_five_weeks_costs_a_few_probes_and_one_notice() {
    let world = World::new();
    let [alice, phone, tablet] = with_tablet(&world).await;
    for _ in 0..10 {
        world.write(&alice, "bob", "question").await;
        world.write(&phone, "alice", "answer").await;
    }
    world.settle(&[&alice, &phone]).await;
    let messages = world.take(&tablet);
    pass_days(&world, 35, &[&alice, &phone]).await;
    for sender in [&alice, &phone] {
        assert_eq!(read(sender).await[10..], ["silent: bob/2"]);
        assert!(!sender.core.store.keeps_a_finished_message());
        assert_eq!(sender.core.store.unfinished(), NOTHING);
    }
    receive_all(&tablet, &messages).await;
    assert_eq!(world.collect(&tablet).await, [Received::Duplicate; 2 * 8]);
    assert_eq!(read(&tablet).await.len(), 20);
}

#[tokio::test]
async fn a_device_that_is_back_gets_again_only_what_its_mailbox_has_lost() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    for _ in 0..6 {
        world.write(&alice, "bob", "hello").await;
    }
    world.post(&alice).await;
    let mailbox = world.take(&bob);
    pass_days(&world, 5, &[&alice]).await;
    // Bob reads the probes first, and answers before he has read the rest.
    world.settle(&[&alice, &bob]).await;
    receive_all(&bob, &mailbox[..3]).await;
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await.len(), 3);
    world.pass(10 * MINUTE);
    world.post(&alice).await;
    assert_eq!(world.collect(&bob).await, [Received::Decrypted; 3]);
}

#[tokio::test]
async fn a_message_that_no_device_confirms_is_reported_after_thirty_days() {
    let world = World::new();
    let [alice, phone, _tablet] = with_tablet(&world).await;
    alice.send("a", &["bob"], "anybody there?").await.unwrap();
    world.post(&alice).await;
    pass_days(&world, 29, &[&alice]).await;
    assert_eq!(read_all(&alice).await, ["silent: bob/1", "silent: bob/2"]);
    pass_days(&world, 1, &[&alice]).await;
    assert_eq!(read_all(&alice).await, ["undelivered to bob: Expired"]);
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read_all(&alice).await, ["delivered a to bob"]);
}

#[tokio::test]
async fn lost_messages_arrive_although_their_recipient_or_their_sender_is_off_for_about_a_month() {
    for (recipient_off, both_off) in [(25, 0), (0, 31)] {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        for _ in 0..3 {
            world.write(&alice, "bob", "lost").await;
        }
        world.post(&alice).await;
        pass_days(&world, recipient_off, &[&alice]).await;
        world.pass(both_off * DAY);
        world.take(&bob);
        pass_days(&world, 4, &[&alice, &bob]).await;
        assert_eq!(read(&bob).await, ["alice: lost"; 3]);
    }
}

#[tokio::test]
async fn a_message_that_its_user_has_is_not_reported_as_undelivered_to_a_device_that_is_off() {
    let world = World::new();
    let [alice, phone, _tablet] = with_tablet(&world).await;
    alice.send("a", &["bob"], "hello").await.unwrap();
    world.settle(&[&alice, &phone]).await;
    alice.block("bob").await.unwrap();
    pass_days(&world, 1, &[&alice]).await;
    assert_eq!(read_all(&alice).await, ["delivered a to bob"]);
}

#[tokio::test]
async fn a_sender_that_was_off_for_a_month_does_not_give_up_at_the_first_failure() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "hello").await;
    world.pass(31 * DAY);
    world.go_offline();
    assert_eq!(world.post(&alice).await, 0);
    world.server.clear_faults();
    pass_days(&world, 1, &[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: hello"]);
}

#[tokio::test]
async fn a_sender_that_was_off_after_one_probe_reports_no_silent_device() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "hello").await;
    world.post(&alice).await;
    pass_days(&world, 1, &[&alice]).await;
    world.settle(&[&bob]).await;
    pass_days(&world, 8, &[]).await;
    world.settle(&[&alice]).await;
    assert_eq!(read(&alice).await, NOTHING);
}

#[tokio::test]
async fn a_new_notice_replaces_the_older_ones() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    for _ in 0..3 {
        alice.rotate_access_key().await.unwrap();
    }
    assert_eq!(world.post(&alice).await, 1);
    world.collect(&bob).await;
    world.pass(HOUR);
    assert_eq!(world.write(&bob, "alice", "hello").await, []);
}

#[tokio::test]
async fn a_cancelled_message_is_erased_and_never_sent_again() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    assert!(matches!(alice.cancel("lost").await, Err(Error::UnknownMessage)));
    alice.send("lost", &["bob"], "regret").await.unwrap();
    world.post(&alice).await;
    world.take(&bob);
    alice.send("returned", &["bob"], "regret").await.unwrap();
    alice.outbox().await.unwrap();
    alice.send("queued", &["bob"], "regret").await.unwrap();
    for _ in 0..2 {
        assert_eq!(alice.cancel("lost").await.unwrap(), Cancellation::MayArrive);
        assert_eq!(alice.cancel("returned").await.unwrap(), Cancellation::MayArrive);
        assert_eq!(alice.cancel("queued").await.unwrap(), Cancellation::NeverSent);
    }
    assert!(!alice.core.store.keeps_a_finished_message());
    assert_eq!(
        alice.send("queued", &["bob"], "regret").await.unwrap()[0].reason,
        Reason::Cancelled
    );
    world.pass(20 * DAY);
    assert_eq!(world.post(&alice).await, 0);
    world.exchange(&alice, &bob).await;
}

#[tokio::test]
async fn decisions_reach_the_own_devices_although_the_next_message_is_cancelled_or_expires() {
    let world = World::new();
    let phone = world.first("alice/1").await;
    let laptop = world.pair(&phone, "alice/2").await;
    for address in ["bob/1", "carol/1"] {
        let code = world.first(address).await.contact_code().await.unwrap();
        phone.add_contact(code.user().as_str(), &code).await.unwrap();
    }
    phone.send("a", &["bob"], "hello").await.unwrap();
    phone.cancel("a").await.unwrap();
    phone.send_with_lifetime("b", &["carol"], "hello", MINUTE).await.unwrap();
    world.pass(HOUR);
    world.settle(&[&phone, &laptop]).await;
    assert_eq!(read(&laptop).await, NOTHING);
    for user in ["bob", "carol"] {
        assert_eq!(laptop.contact(user).await.unwrap().verification, Some(Verification::Verified));
    }
}

#[tokio::test]
async fn a_message_expires_in_the_outbox_and_in_the_mailbox() {
    let world = World::new();
    let [alice, phone, tablet] = with_tablet(&world).await;
    alice.send_with_lifetime("a", &["bob"], "call me", 2 * MINUTE).await.unwrap();
    world.pass(MINUTE);
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read(&phone).await, ["alice: call me"]);
    assert_eq!(alice.sync().await.unwrap(), MINUTE);
    alice.send_with_lifetime("b", &["bob"], "call me now", MINUTE).await.unwrap();
    world.pass(MINUTE);
    assert_eq!(world.post(&alice).await, 0);
    assert_eq!(read_all(&alice).await, ["delivered a to bob", "undelivered to bob: Expired"]);
    assert_eq!(alice.core.store.unfinished(), NOTHING);
    let late = world.take(&tablet);
    assert_eq!(receive_all(&tablet, &late).await, [Received::Refused(Reason::Expired)]);
    assert_eq!(receive_all(&tablet, &late).await, [Received::Duplicate]);
    assert_eq!(read(&tablet).await, NOTHING);
}

#[tokio::test]
async fn a_long_lifetime_holds_in_the_mailbox_and_does_not_make_the_sender_try_longer() {
    for lifetime in [80 * DAY, std::time::Duration::MAX] {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        alice.send_with_lifetime("a", &["bob"], "carried", lifetime).await.unwrap();
        world.post(&alice).await;
        alice.send_with_lifetime("b", &["bob"], "left behind", lifetime).await.unwrap();
        world.pass(70 * DAY);
        alice.sync().await.unwrap();
        alice.outbox().await.unwrap();
        let unconfirmed = alice.unconfirmed_deliveries("b").await.unwrap();
        assert_eq!(unconfirmed[0].reason, Some(Reason::Expired));
        bob.sync().await.unwrap();
        world.collect(&bob).await;
        assert_eq!(read(&bob).await, ["alice: carried"]);
    }
}

#[tokio::test]
async fn the_inbox_comes_in_pages_that_can_be_read_without_acknowledging() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let nobody = Vec::from_iter((0..300).map(|number| format!("nobody{number}")));
    alice.send("a", &nobody, "hello").await.unwrap();
    let first = alice.inbox().await.unwrap();
    assert_eq!(first.len(), 256);
    let second = alice.inbox_after(&first[255]).await.unwrap();
    assert_eq!(second.len(), 44);
    assert!(alice.inbox_after(&second[43]).await.unwrap().is_empty());
}

/// Sends large messages to many devices, without carrying any until all are written.
async fn check_long_outbox(devices: usize, messages: u64) {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let users = Vec::from_iter((0..devices).map(|number| format!("user{number}")));
    for user in &users {
        world.first(&format!("{user}/1")).await;
    }
    for id in 0..messages {
        assert_eq!(alice.send(&id.to_string(), &users, vec![0; 64 * 1024]).await.unwrap(), []);
    }
    let page = alice.outbox().await.unwrap();
    assert_eq!(page.len(), 43, "that many of the largest envelopes reach 4 MiB");
    let full = folder_bytes(&alice);
    // Each delivery has its recipient's encrypted name and key, in its row and in two indexes.
    let deliveries = messages * devices as u64;
    assert!(full < 5 * MIB + messages * 128 * 1024 + deliveries * 1024, "{full}");
    for envelope in &page {
        alice.mark_sent(envelope).await.unwrap();
    }
    for id in 0..messages {
        alice.cancel(&id.to_string()).await.unwrap();
    }
    // Only the cancelled deliveries stay, because `unconfirmed_deliveries` reports them.
    let rest = folder_bytes(&alice);
    assert!(rest < MIB / 2 + deliveries * 800, "{rest} of {full}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_long_outbox_has_one_page_of_envelopes_and_the_folder_shrinks_again() {
    check_long_outbox(10, 12).await;
}

#[tokio::test]
#[ignore = "slow: registers 200 devices"]
async fn a_long_outbox_to_200_devices_has_one_page_of_envelopes_too() {
    check_long_outbox(200, 50).await;
}

#[tokio::test]
async fn a_later_message_takes_one_synced_commit_and_one_checkpoint_for_all_its_devices() {
    let world = World::new();
    let [alice, phone, tablet] = with_tablet(&world).await;
    let commits = || std::mem::take(&mut *alice.core.store.commits.lock());
    commits();
    world.write(&alice, "bob", "hello").await;
    assert_eq!(commits(), [Synced]);
    world.post(&alice).await;
    assert_eq!(commits(), [Checkpointed, Unsynced]);
    world.settle(&[&alice, &phone, &tablet]).await;
    read(&alice).await;
    assert_eq!(commits(), [Checkpointed, Unsynced]);
}

/// The fsyncs that SQLite needs for the commits since the last call. A checkpoint syncs the log,
/// the file, and later the header of the next log.
fn take_fsyncs(app: &App) -> usize {
    let commits = std::mem::take(&mut *app.core.store.commits.lock());
    let fsyncs = commits.into_iter().map(|durability| match durability {
        Unsynced => 0,
        Synced => 1,
        Checkpointed => 3,
    });
    fsyncs.sum()
}

#[tokio::test]
async fn a_message_takes_five_transactions_to_send_and_sixteen_fsyncs_with_its_receipt() {
    let world = World::new();
    let open = async |address: &str| {
        let config = Config { clock: world.config().clock, ..Config::default() };
        let app = world.open_in(tempfile::tempdir().unwrap(), address, config).await;
        app.sync().await.unwrap();
        app
    };
    let alice = open("alice/1").await;
    let bob = open("bob/1").await;
    world.exchange(&alice, &bob).await;
    take_fsyncs(&alice);
    take_fsyncs(&bob);

    let transactions = alice.core.store.count_transactions();
    alice.send("id", &["bob"], "hello").await.unwrap();
    assert!(alice.core.store.was_commit_synced());
    assert_eq!(alice.outbox().await.unwrap().len(), 1);
    assert!(!alice.core.store.was_commit_synced(), "the checkpoint syncs the log");
    assert_eq!(transactions.load(Ordering::Relaxed), 5);

    world.settle(&[&alice, &bob]).await;
    assert_eq!(read_all(&bob).await, ["alice: hello"]);
    assert_eq!(read_all(&alice).await, ["delivered id to bob"]);
    assert_eq!(take_fsyncs(&alice) + take_fsyncs(&bob), 16);
}

#[tokio::test]
#[cfg_attr(not(unix), ignore = "renames an open file")]
async fn no_envelope_leaves_until_its_ratchet_is_on_disk() {
    let world = World::new();
    let (alice, _bob) = world.conversation().await;
    let reader = alice.core.store.block_checkpoints();
    world.write(&alice, "bob", "hello").await;
    assert_eq!(world.post(&alice).await, 1, "the reader alone stops nothing");
    world.write(&alice, "bob", "hello").await;

    // SQLite still writes to the renamed log, but the key store cannot open it to sync it.
    let log = alice.folder.path().join("keystore.sqlite3-wal");
    let renamed = log.with_extension("renamed");
    std::fs::rename(&log, &renamed).unwrap();
    assert!(matches!(alice.outbox().await, Err(Error::Store(_))));

    std::fs::rename(&renamed, &log).unwrap();
    drop(reader);
    assert!(matches!(alice.outbox().await, Err(Error::Store(_))));

    let alice = world.restart(alice).await;
    assert_eq!(world.post(&alice).await, 1);
}

/// What SQLite and the key store have done for a message.
#[derive(Debug)]
struct Cost {
    compilations: usize,
    instructions: usize,
    decrypted_bytes: usize,
}

#[tokio::test]
#[ignore = "slow"]
async fn each_further_recipient_of_a_later_message_costs_the_same_and_repeats_no_work() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let store = &alice.core.store;
    let users = Vec::from_iter((0..9).map(|number| format!("user{number}")));
    for user in &users {
        let contact = world.first(&format!("{user}/1")).await;
        world.write(&alice, user, "hello").await;
        world.settle(&[&alice, &contact]).await;
    }
    let instructions = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&instructions);
    store.watch(move || _ = counter.fetch_add(1, Ordering::Relaxed));
    let compilations = store.count_compilations();
    let cost = async |id: &str, recipients: usize| {
        store.take_opened_bytes();
        instructions.store(0, Ordering::Relaxed);
        compilations.store(0, Ordering::Relaxed);
        alice.send(id, &users[..recipients], "hello").await.unwrap();
        assert_eq!(alice.outbox().await.unwrap().len(), recipients);
        let cost = Cost {
            compilations: compilations.load(Ordering::Relaxed),
            instructions: instructions.load(Ordering::Relaxed),
            decrypted_bytes: store.take_opened_bytes(),
        };
        alice.cancel(id).await.unwrap();
        world.post(&alice).await;
        cost
    };
    cost("to fill the caches", 9).await;
    store.take_validations();

    let [one, five, nine] = [cost("a", 1).await, cost("b", 5).await, cost("c", 9).await];
    let is_linear =
        |of: fn(&Cost) -> usize| of(&nine) - of(&five) <= (of(&five) - of(&one)) * 105 / 100;
    assert!(is_linear(|cost| cost.instructions), "{one:?}, {five:?}, {nine:?}");
    assert!(is_linear(|cost| cost.decrypted_bytes), "{one:?}, {five:?}, {nine:?}");
    assert_eq!(nine.compilations, one.compilations);
    assert_eq!(store.take_validations(), 0);
}
