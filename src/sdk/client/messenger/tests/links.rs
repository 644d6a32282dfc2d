//! Slow links and outages. Time is paused, so the figures are exact.

use std::time::Duration;

use oncekey_api::path;
use oncekey_http::{Call, CallError, Credentials, HttpTransport, Method};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::world::{HOUR, MINUTE, World, store_secret};
use crate::{
    Config, Messenger, Reason, Received, Verification,
    fake_server::{Link, Queues, Shape},
};

const SECOND: Duration = Duration::from_secs(1);

fn slow(kbit_per_s: u32, round_trip: Duration) -> Shape {
    Shape { time_per_byte: SECOND / (kbit_per_s * 125), round_trip, ..Shape::default() }
}

fn dead() -> Shape {
    Shape { is_dead: true, ..Shape::default() }
}

/// As large as a refill of both pools.
const UPLOAD_BYTES: usize = 45_000;

/// Makes a call that any node answers, and returns how long it has taken.
async fn request(nodes: &HttpTransport, body_bytes: usize) -> Result<Duration, CallError> {
    let body = vec![b' '; body_bytes].into();
    let call = Call::new(Method::Get, path::HEALTHZ.to_owned(), body, Credentials::Token);
    let started = Instant::now();
    nodes.call::<()>(&call).await?;
    Ok(started.elapsed())
}

async fn open(folder: &TempDir, nodes: HttpTransport, user: &str, config: Config) -> Messenger {
    let address = format!("{user}/1").parse().unwrap();
    Messenger::open(folder, store_secret(), nodes, address, config).await.unwrap()
}

async fn synced(link: &Link, user: &str, config: Config) -> (Messenger, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let chat = open(&folder, link.transport(), user, config).await;
    chat.sync().await.unwrap();
    (chat, folder)
}

async fn assert_trusted(chat: &Messenger, user: &str) {
    assert_eq!(
        chat.contact(user).await.unwrap().verification,
        Some(Verification::TrustedOnFirstUse)
    );
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn on_a_slow_link_everything_finishes_and_little_is_sent_twice() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    world.pair(&bob, "bob/2").await;
    world.first("carol/1").await;
    let dave = world.first("dave/1").await;
    let mut necessary = None;
    for (user, shape) in
        [("ann", Shape::default()), ("eva", slow(32, SECOND)), ("ida", slow(8, Duration::ZERO))]
    {
        let link = Link::new(&world.server, shape);
        let config = Config { clock: world.config().clock, ..Config::default() };
        let (chat, _folder) = synced(&link, user, config).await;
        assert_eq!(chat.send("1", &["bob", "carol"], "hello").await.unwrap(), [], "{shape:?}");
        world.write(&dave, user, "hello").await;
        let envelope = dave.outbox().await.unwrap().pop().unwrap();
        assert_eq!(chat.receive(&envelope.bytes).await.unwrap(), Received::Decrypted);
        for contact in ["bob", "carol", "dave"] {
            assert_trusted(&chat, contact).await;
        }
        // This fills the pools.
        world.pass(MINUTE);
        chat.sync().await.unwrap();
        let necessary = *necessary.get_or_insert(link.bytes());
        assert!(link.bytes() <= necessary * 11 / 10, "{shape:?}: {} of {necessary}", link.bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn many_requests_share_a_link_that_has_just_become_slow() {
    let world = World::new();
    let link = Link::new(&world.server, Shape::default());
    let (alice, _folder) = synced(&link, "alice", world.config()).await;
    let users = Vec::from_iter((0..8).map(|number| format!("user-{number}")));
    for user in &users {
        world.first(&format!("{user}/1")).await;
    }
    link.set(slow(16, SECOND / 10));
    assert_eq!(alice.send("1", &users, "hello").await.unwrap(), []);
    for user in &users {
        assert_trusted(&alice, user).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_round_trip_may_be_longer_than_the_timeout() {
    let world = World::new();
    world.first("bob/1").await;
    let link = Link::new(&world.server, slow(32, 3 * SECOND));
    let (alice, _folder) = synced(&link, "alice", world.config()).await;
    assert_eq!(alice.send("1", &["bob"], "hello").await.unwrap(), []);
    assert_trusted(&alice, "bob").await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_drips_its_reply_is_left() {
    // A reply that is faster than the slowest link gets five minutes.
    for (drip, fetch_limit) in [(10, 5 * SECOND), (2000, 6 * MINUTE)] {
        let world = World::new();
        world.first("bob/1").await;
        let folder = super::world::copy_of(&world.first("alice/1").await);
        let link = Link::new(&world.server, Shape { drip: Some(drip), ..Shape::default() });
        let alice = open(&folder, link.transport(), "alice", world.config()).await;
        let started = Instant::now();
        assert_eq!(alice.send("1", &["bob"], "hello").await.unwrap(), []);
        assert!(started.elapsed() < fetch_limit, "{drip}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_to_a_node_that_hangs_is_given_up_within_seconds_and_so_are_the_calls_behind_it()
{
    let link =
        Link::new(&World::new().server, Shape { is_first_node_dead: true, ..Shape::default() });
    let nodes = link.transport();
    let (upload, other) = tokio::join!(request(&nodes, UPLOAD_BYTES), request(&nodes, 0));
    for took in [upload.unwrap(), other.unwrap()] {
        assert!(took < 13 * SECOND, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_leaves_a_dead_connection_to_a_healthy_node_within_seconds() {
    let fast = slow(100_000, Duration::from_millis(2));
    let link = Link::new(&World::new().server, fast);
    let nodes = link.transport();
    request(&nodes, 0).await.unwrap();

    // The upload is lost, but new connections work, as after a change of address.
    link.set(dead());
    let reconnect = async {
        sleep(SECOND).await;
        link.set(fast);
    };
    let (took, ()) = tokio::join!(request(&nodes, UPLOAD_BYTES), reconnect);
    assert!(took.as_ref().is_ok_and(|took| *took < 5 * SECOND), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn on_a_dead_link_only_one_attempt_gets_the_time_of_an_upload() {
    let link = Link::new(&World::new().server, Shape::default());
    let nodes = link.transport();
    request(&nodes, 0).await.unwrap();
    link.set(dead());
    let started = Instant::now();
    request(&nodes, UPLOAD_BYTES).await.unwrap_err();
    assert!(started.elapsed() < 80 * SECOND, "{:?}", started.elapsed());
    assert!(link.bytes() < UPLOAD_BYTES * 11 / 10, "{}", link.bytes());
}

#[tokio::test(start_paused = true)]
async fn a_slow_upload_finishes_whether_probes_overtake_it_or_wait_behind_it() {
    // With a queue for each node, the first attempt cannot be told from one at a node that hangs.
    for (queues, attempts) in
        [(Queues::Shared, 1), (Queues::PerConnection, 1), (Queues::PerNode, 2)]
    {
        for shape in [slow(32, SECOND), slow(8, Duration::ZERO)] {
            let shape = Shape { queues, ..shape };
            let link = Link::new(&World::new().server, shape);
            request(&link.transport(), UPLOAD_BYTES).await.unwrap();
            let limit = attempts * UPLOAD_BYTES * 105 / 100;
            assert!(link.bytes() < limit, "{shape:?}: {}", link.bytes());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_waited_for_once_and_its_end_is_noticed() {
    let world = World::new();
    let link = Link::new(&world.server, Shape::default());
    let (alice, _folder) = synced(&link, "alice", world.config()).await;
    let mut contacts = Vec::new();
    for user in ["bob", "carol", "dave"] {
        contacts.push((user, world.first(&format!("{user}/1")).await));
        alice.send(user, &[user], "hello").await.unwrap();
    }
    world.first("zoe/1").await;
    world.pass(HOUR);
    link.set(dead());
    let started = Instant::now();
    let unsent = alice.send("first", &["bob", "zoe"], "hello").await.unwrap();
    assert_eq!(Vec::from_iter(unsent.iter().map(|to| to.reason)), [Reason::Unavailable]);
    assert_eq!(started.elapsed(), 6 * SECOND);

    let started = Instant::now();
    for (user, contact) in &contacts {
        world.pass(HOUR);
        assert_eq!(alice.send(&format!("to {user}"), &[user], "again").await.unwrap(), []);
        world.write(contact, "alice", "hello").await;
        let envelope = contact.outbox().await.unwrap().remove(0);
        world.pass(HOUR);
        assert_eq!(alice.receive(&envelope.bytes).await.unwrap(), Received::Decrypted);
        alice.outbox().await.unwrap();
    }
    assert_eq!(started.elapsed(), SECOND / 2);

    link.set(Shape::default());
    sleep(10 * SECOND).await;
    world.pass(10 * SECOND);
    alice.sync().await.unwrap();
    let outbox = alice.outbox().await.unwrap();
    assert!(outbox.iter().any(|envelope| envelope.to.to_string() == "zoe/1"));
}

#[tokio::test(start_paused = true)]
async fn the_first_message_after_an_outage_leaves_out_a_device_that_was_removed_in_it() {
    let world = World::new();
    let link = Link::new(&world.server, Shape::default());
    let (alice, _folder) = synced(&link, "alice", world.config()).await;
    let bob = world.first("bob/1").await;
    world.pair(&bob, "bob/2").await;
    alice.send("1", &["bob"], "hello").await.unwrap();
    link.set(dead());
    alice.sync().await.unwrap_err();
    bob.remove_device(2).await.unwrap();

    link.set(Shape::default());
    sleep(HOUR).await;
    world.pass(HOUR);
    alice.send("2", &["bob"], "secret").await.unwrap();
    let outbox = alice.outbox().await.unwrap();
    assert_eq!(Vec::from_iter(outbox.iter().map(|envelope| envelope.to.to_string())), ["bob/1"; 2]);
}

#[tokio::test(start_paused = true)]
async fn servers_that_hang_delay_a_message_to_many_users_no_more_than_one_to_few() {
    let world = World::new();
    world.first("zoe/1").await;
    let link = Link::new(&world.server, Shape::default());
    let (alice, _folder) = synced(&link, "alice", world.config()).await;
    link.set(dead());
    let users = Vec::from_iter((0..100).map(|number| format!("user {number}")));
    let started = Instant::now();
    assert_eq!(alice.send("1", &users, "hello").await.unwrap().len(), 100);
    assert!(started.elapsed() < 22 * SECOND, "{:?}", started.elapsed());

    // The link comes back too slow for a retry, whose answer ends the outage all the same.
    link.set(slow(32, SECOND));
    sleep(MINUTE).await;
    alice.send("2", &["zoe"], "hello").await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(alice.send("2", &["zoe"], "hello").await.unwrap(), []);
}
