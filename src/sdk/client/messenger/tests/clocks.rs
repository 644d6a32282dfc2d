//! A wrong date loses no message, shows none twice, and keeps no secret for ever.

use std::time::Duration;

use oncekey_api::{Code, Problem};
use oncekey_trust::protocol::Reason;
use oncekey_types::TimestampMs;
use rusqlite::Connection;

use super::world::{App, DAY, HOUR, MINUTE, World, copy_of, read, receive_all, unsent};
use crate::{
    flows::Config,
    messenger::{Error, Received},
};

const YEAR_MS: i64 = 365 * 24 * 60 * 60 * 1000;
const AHEAD: i64 = YEAR_MS;
const BEHIND: i64 = -YEAR_MS;

fn config(world: &World, offset_ms: i64) -> Config {
    let right = world.config().clock;
    let clock = Box::new(move || TimestampMs(right().0.saturating_add_signed(offset_ms)));
    Config { clock, ..world.config() }
}

/// Restarts the application with a wrong clock. [`World::restart`] puts it right.
async fn restart_with(world: &World, app: App, offset_ms: i64) -> App {
    world.open_in(copy_of(&app), &app.address().to_string(), config(world, offset_ms)).await
}

/// Sends a message that the mailbox holds back, and returns its envelopes.
async fn withhold(world: &World, from: &App, to: &App, body: &str) -> Vec<Vec<u8>> {
    world.write(from, to.address().user_id().unwrap().as_str(), body).await;
    world.post(from).await;
    world.take(to)
}

/// Returns the envelopes of a message that a later one has overtaken.
async fn overtaken(world: &World, from: &App, to: &App) -> Vec<Vec<u8>> {
    let late = withhold(world, from, to, "late").await;
    receive_all(to, &withhold(world, from, to, "early").await).await;
    assert_eq!(read(to).await.len(), 1);
    late
}

async fn sync_after(world: &World, app: &App, time: Duration) {
    world.pass(time);
    app.sync().await.unwrap();
}

/// Checks that Bob has forgotten and given up nothing after the `fault`.
async fn assert_harmless(fault: impl AsyncFnOnce(&World, App) -> App) {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let carol = world.first("carol/1").await;
    let first = withhold(&world, &carol, &bob, "first").await;
    sync_after(&world, &bob, 8 * DAY).await;
    let late = overtaken(&world, &alice, &bob).await;
    bob.send("payment", &["alice"], "pay 10").await.unwrap();
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&alice).await, ["bob: pay 10"]);
    withhold(&world, &bob, &alice, "lost").await;

    let bob = Box::pin(fault(&world, bob)).await;
    world.take(&alice);
    let bob = world.restart(bob).await;
    bob.sync().await.unwrap();

    assert_eq!(receive_all(&bob, &[late, first].concat()).await, [Received::Decrypted; 2]);
    bob.send("payment", &["alice"], "pay 10").await.unwrap();
    world.pass(2 * DAY);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: late", "carol: first"]);
    assert_eq!(read(&alice).await, ["bob: lost"]);
}

async fn live_with(world: &World, mut app: App, offsets_ms: &[i64], pause: Duration) -> App {
    for offset_ms in offsets_ms {
        app = restart_with(world, app, *offset_ms).await;
        let _ = app.sync().await;
        world.post(&app).await;
        world.pass(pause);
    }
    app
}

#[tokio::test]
#[ignore = "slow"]
async fn a_clock_that_is_wrong_for_days_loses_and_repeats_no_message() {
    for offset_ms in [AHEAD, BEHIND] {
        assert_harmless(async |world, bob| live_with(world, bob, &[offset_ms; 4], 3 * DAY).await)
            .await;
    }
}

#[tokio::test]
async fn a_clock_that_jumps_while_the_servers_are_down_loses_and_repeats_no_message() {
    assert_harmless(async |world, bob| {
        world.go_offline();
        world.stop_server_clock_at(world.now());
        let offsets_ms = [AHEAD, AHEAD, 0, BEHIND, AHEAD, 2 * AHEAD, 0, AHEAD];
        let bob = live_with(world, bob, &offsets_ms, DAY).await;
        world.server.clear_faults();
        world.restore_server_clock();
        bob
    })
    .await;
}

#[tokio::test]
async fn a_clock_that_jumps_back_and_forth_does_not_use_up_the_transmissions() {
    let offsets_ms = [AHEAD / 15, 0].repeat(4);
    assert_harmless(async |world, bob| live_with(world, bob, &offsets_ms, MINUTE).await).await;
}

#[tokio::test]
async fn the_date_of_all_servers_destroys_nothing() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let late = overtaken(&world, &alice, &bob).await;
    for date in [world.now().plus(400 * DAY), TimestampMs(0), world.now()] {
        world.stop_server_clock_at(date);
        sync_after(&world, &bob, MINUTE).await;
    }
    assert_eq!(receive_all(&bob, &late).await, [Received::Decrypted]);
}

/// The device cannot tell false dates from a clock that was behind, so it corrects its timestamps,
/// but each only once.
#[tokio::test]
async fn false_dates_extend_the_week_in_which_a_message_moves_to_a_new_session_only_once() {
    for rounds in [1, 2] {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        world.pass(MINUTE);
        world.stop_server_clock_at(world.now().plus(400 * DAY));
        let mut envelopes = withhold(&world, &alice, &bob, "secret").await;
        for _ in 0..rounds {
            world.stop_server_clock_at(world.now().plus(400 * DAY));
            sync_after(&world, &alice, 20 * DAY).await;
            world.restore_server_clock();
            alice.sync().await.unwrap();
            world.post(&alice).await;
            envelopes.extend(world.take(&bob));
        }

        bob.end_sessions("alice").await.unwrap();
        receive_all(&bob, &envelopes).await;
        world.settle(&[&alice, &bob]).await;
        let is_shown = read(&bob).await.contains(&"alice: secret".to_owned());
        assert_eq!(is_shown, rounds == 1);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_key_that_is_skipped_under_a_wrong_clock_is_kept_as_long_as_any_other() {
    // The last clock has stood still for most of the time that the device was off.
    for offset_ms in [AHEAD, BEHIND, BEHIND / 10] {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        world.pass(40 * DAY);
        let bob = restart_with(&world, bob, offset_ms).await;
        let in_time = withhold(&world, &alice, &bob, "in time").await;
        let too_late = overtaken(&world, &alice, &bob).await;
        let bob = world.restart(bob).await;
        bob.sync().await.unwrap();
        sync_after(&world, &bob, 29 * DAY).await;
        assert_eq!(receive_all(&bob, &in_time).await, [Received::Decrypted], "{offset_ms}");
        sync_after(&world, &bob, 2 * DAY).await;
        assert_eq!(receive_all(&bob, &too_late).await, [Received::ResendRequested], "{offset_ms}");
    }
}

#[tokio::test]
async fn a_device_that_leaves_the_drawer_with_an_old_date_is_heard() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let tablet = world.pair(&alice, "alice/2").await;
    world.exchange(&tablet, &bob).await;
    world.settle(&[&alice, &tablet, &bob]).await;
    world.pass(DAY);
    receive_all(&bob, &withhold(&world, &alice, &bob, "a day later").await).await;
    assert_eq!(read(&bob).await, ["alice: a day later"]);
    sync_after(&world, &bob, 100 * DAY).await;

    let tablet = restart_with(&world, tablet, BEHIND).await;
    world.go_offline();
    // The age of Bob's list is unknown, so it may have a device that he has removed long ago.
    let waiting = world.write(&tablet, "bob", "on my way").await;
    assert!(waiting.contains(&unsent("bob", Reason::Unavailable)[0]), "{waiting:?}");
    world.server.clear_faults();
    let tablet = world.restart(tablet).await;
    tablet.sync().await.unwrap();
    world.settle(&[&tablet, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: on my way"]);
}

#[tokio::test]
async fn a_postdated_message_is_shown_once_and_hides_no_later_one() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let alice = restart_with(&world, alice, AHEAD).await;
    let original = withhold(&world, &alice, &bob, "postdated").await;
    world.pass(2 * HOUR);
    world.post(&alice).await;
    let copy = world.take(&bob);
    receive_all(&bob, &original).await;
    assert_eq!(read(&bob).await, ["alice: postdated"]);
    let alice = world.restart(alice).await;
    world.post(&bob).await;
    world.collect(&alice).await;

    sync_after(&world, &bob, 100 * DAY).await;
    assert_eq!(receive_all(&bob, &copy).await, [Received::Duplicate]);
    world.exchange(&alice, &bob).await;
}

#[tokio::test]
async fn a_device_that_is_created_with_a_wrong_date_is_reached_and_erases_its_first_prekey() {
    for offset_ms in [AHEAD, BEHIND] {
        let world = World::new();
        let folder = tempfile::tempdir().unwrap();
        let bob = world.open_in(folder, "bob/1", config(&world, offset_ms)).await;
        bob.sync().await.unwrap();
        let bob = world.restart(bob).await;
        bob.sync().await.unwrap();
        world.exchange(&world.first("alice/1").await, &bob).await;
        sync_after(&world, &bob, 31 * DAY).await;
        let sql = "SELECT count(sealed) FROM signed_prekey WHERE id = 1";
        assert_eq!(number(&file(&bob), sql), 0, "{offset_ms}");
    }
}

#[tokio::test]
async fn a_held_envelope_outlasts_a_clock_that_is_ahead() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let first = withhold(&world, &alice, &bob, "first").await;
    world.go_offline();
    assert_eq!(receive_all(&bob, &first).await, [Received::Held(Reason::Unavailable)]);
    let bob = live_with(&world, bob, &[AHEAD], MINUTE).await;
    world.server.clear_faults();
    let bob = world.restart(bob).await;
    bob.sync().await.unwrap();
    assert_eq!(read(&bob).await, ["alice: first"]);
}

#[tokio::test]
async fn another_device_can_revise_a_decision_that_was_made_with_a_wrong_date() {
    let world = World::new();
    let (phone, bob) = world.conversation().await;
    let tablet = world.pair(&phone, "alice/2").await;
    let phone = restart_with(&world, phone, AHEAD).await;
    phone.block("bob").await.unwrap();
    world.settle(&[&phone, &tablet]).await;
    assert_eq!(world.write(&tablet, "bob", "blocked").await, unsent("bob", Reason::Blocked));
    let tablet = restart_with(&world, tablet, BEHIND).await;
    tablet.unblock("bob").await.unwrap();
    world.settle(&[&phone, &tablet]).await;
    let envelopes = withhold(&world, &phone, &bob, "unblocked").await;
    receive_all(&bob, &envelopes).await;
    assert!(read(&bob).await.contains(&"alice: unblocked".to_owned()));
}

#[tokio::test]
async fn a_wrong_clock_neither_ends_nor_renews_a_lifetime() {
    for offset_ms in [AHEAD, BEHIND] {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        alice.send_with_lifetime("1", &["bob"], "before", DAY).await.unwrap();
        let alice = restart_with(&world, alice, offset_ms).await;
        alice.send_with_lifetime("2", &["bob"], "short", MINUTE).await.unwrap();
        alice.send_with_lifetime("3", &["bob"], "long", DAY).await.unwrap();
        alice.outbox().await.unwrap();
        world.pass(HOUR);
        alice.sync().await.unwrap();
        let alice = world.restart(alice).await;
        world.settle(&[&alice, &bob]).await;
        let mut shown = read(&bob).await;
        shown.sort();
        assert_eq!(shown, ["alice: before", "alice: long"], "{offset_ms}");
    }
}

#[tokio::test]
async fn the_clock_of_a_recipient_alone_ends_no_lifetime() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let bob = restart_with(&world, bob, AHEAD).await;
    alice.send_with_lifetime("a", &["bob"], "call me", 5 * MINUTE).await.unwrap();
    world.post(&alice).await;
    assert_eq!(world.collect(&bob).await, [Received::Decrypted]);
}

#[tokio::test]
async fn a_sender_whose_clock_is_seconds_ahead_reports_an_expiry_only_seconds_late() {
    let world = World::new();
    let (alice, _bob) = world.conversation().await;
    let alice = restart_with(&world, alice, 5000).await;
    alice.send_with_lifetime("a", &["bob"], "call me", HOUR).await.unwrap();
    world.post(&alice).await;
    world.pass(HOUR);
    let pause = alice.sync().await.unwrap();
    assert!(pause <= Duration::from_secs(5), "{pause:?}");
    sync_after(&world, &alice, pause).await;
    assert_eq!(read(&alice).await, ["undelivered to bob: Expired"]);
}

#[tokio::test]
async fn sync_says_that_the_date_is_wrong() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    let refusal = Problem::new(Code::RequestSignatureExpired, "it was made in the future");
    world.server.lie(Box::new(move |_, reply| reply.body = Err(refusal.clone())));
    assert!(matches!(bob.sync().await, Err(Error::ClockSkew)));
}

#[tokio::test]
async fn the_passing_of_time_causes_no_write() {
    let world = World::new();
    let (_alice, bob) = world.conversation().await;
    let file = file(&bob);
    let version = number(&file, "PRAGMA data_version");
    world.pass(2 * DAY);
    assert!(read(&bob).await.is_empty());
    assert_eq!(world.post(&bob).await, 0);
    assert_eq!(number(&file, "PRAGMA data_version"), version);
}

fn file(app: &App) -> Connection {
    Connection::open(app.folder.path().join("keystore.sqlite3")).unwrap()
}

fn number(file: &Connection, sql: &str) -> i64 {
    file.query_row(sql, [], |row| row.get(0)).unwrap()
}
