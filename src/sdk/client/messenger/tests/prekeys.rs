//! How a device gets its prekeys onto the servers, and keeps its pools filled. Time is paused, so
//! sleeping costs nothing.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use oncekey_http::{
    AttemptFailure, Attempts, Backend, Call, CallError, Credentials, Decoder, Sending, Subscribing,
    TokenError, Transport,
};
use oncekey_types::PreKeyKind;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::world::{App, HOUR, MINUTE, World, copy_of, read, store_secret};
use crate::{
    Config, Error, Messenger, Received,
    fake_server::{FakeServer, Region, Regions, counted, is_count, is_refill},
    flows::{Client, FetchOptions},
};

const SECOND: Duration = Duration::from_secs(1);
const FULL: [u32; 2] = [82, 40];

async fn open(world: &World, nodes: impl Transport, address: &str) -> (Messenger, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let config = Config { clock: world.config().clock, ..Config::default() };
    let chat = Messenger::open(&folder, store_secret(), nodes, address.parse().unwrap(), config);
    (chat.await.unwrap(), folder)
}

/// How many one-time prekeys the servers have, for X25519 and for the KEM.
async fn pools(chat: &Messenger) -> [u32; 2] {
    let status = Client::new(chat.core.clone()).status().await.unwrap();
    [PreKeyKind::X25519, PreKeyKind::MlKem1024].map(|kind| status.server.pool(kind).count)
}

/// Writes in a new session, which takes one key of each pool.
async fn first_message(world: &World, from: &App, bob: &Messenger) {
    from.end_sessions("bob").await.unwrap();
    assert_eq!(world.write(from, "bob", "hello").await, []);
    let envelope = from.outbox().await.unwrap().pop().unwrap();
    from.mark_sent(&envelope).await.unwrap();
    assert_eq!(bob.receive(&envelope.bytes).await.unwrap(), Received::Decrypted);
}

/// A link on which uploads take for as long as the test wants, and all else takes a second.
#[derive(Clone)]
struct SlowLink {
    server: FakeServer,
    carries_uploads: watch::Sender<bool>,
}

impl SlowLink {
    fn stalled(world: &World) -> Self {
        Self { server: world.server.clone(), carries_uploads: watch::Sender::new(false) }
    }
}

impl Transport for SlowLink {
    fn send<'a>(&'a self, call: &'a Call, decode: Decoder<'a>) -> Sending<'a> {
        Box::pin(async move {
            sleep(SECOND / 2).await;
            if is_refill(call) {
                self.carries_uploads.subscribe().wait_for(|carries| *carries).await.unwrap();
            }
            let result = self.server.send(call, decode).await;
            sleep(SECOND / 2).await;
            result
        })
    }

    fn subscribe<'a>(&'a self, call: &'a Call) -> Subscribing<'a> {
        self.server.subscribe(call)
    }

    fn backend(&self) -> Backend<'_> {
        self.server.backend()
    }
}

/// Bob shows his code, writes, and is written to, without waiting for an upload.
async fn talk(world: &World, alice: &App, bob: &Messenger) {
    let talking = async {
        alice.add_contact("bob", &bob.contact_code().await.unwrap()).await.unwrap();
        assert_eq!(bob.send("1", &["alice"], "hello").await.unwrap(), []);
        for envelope in bob.outbox().await.unwrap() {
            alice.receive(&envelope.bytes).await.unwrap();
        }
        assert!(read(alice).await.contains(&"bob: hello".to_owned()));
        world.post(alice).await;
        first_message(world, alice, bob).await;
    };
    timeout(10 * SECOND, Box::pin(talking)).await.unwrap();
}

/// A request that a node has answered.
struct Exchange {
    call: Call,
    after: Duration,
    /// The size of both bodies.
    bytes: usize,
}

fn paths(exchanges: &[Exchange]) -> Vec<&str> {
    exchanges.iter().map(|exchange| exchange.call.path.as_str()).collect()
}

fn record(regions: &Regions) -> Arc<Mutex<Vec<Exchange>>> {
    let exchanges = Arc::new(Mutex::new(Vec::new()));
    let started = Instant::now();
    for region in Region::ALL {
        let exchanges = Arc::clone(&exchanges);
        regions.node(region).lie(Box::new(move |call, reply| {
            let bytes = call.body.len() + reply.body.as_ref().map_or(0, Vec::len);
            exchanges.lock().push(Exchange { call: call.clone(), after: started.elapsed(), bytes });
        }));
    }
    exchanges
}

#[tokio::test(start_paused = true)]
async fn prekeys_that_are_used_during_a_sync_are_no_sign_of_an_old_copy() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let link = SlowLink::stalled(&world);
    link.carries_uploads.send_replace(true);
    let (bob, _folder) = open(&world, link, "bob/1").await;
    bob.sync().await.unwrap();
    world.pass(2 * HOUR);
    first_message(&world, &alice, &bob).await;

    let writing = async {
        for _ in 0..9 {
            first_message(&world, &alice, &bob).await;
            sleep(SECOND * 2 / 5).await;
        }
    };
    let (synced, ()) = tokio::join!(bob.sync(), writing);
    synced.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_last_kem_prekey_is_not_missing_if_its_message_overtakes_the_status() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let before = Client::new(bob.core.clone()).status().await.unwrap().server;
    for _ in 0..before.pool(PreKeyKind::MlKem1024).count {
        first_message(&world, &alice, &bob).await;
    }
    world.server.lie(counted(move |counts| counts.pools.clone_from(&before.pools)));
    assert_eq!(Client::new(bob.core.clone()).status().await.unwrap().missing_secrets, 0);
}

#[tokio::test(start_paused = true)]
async fn a_first_sync_makes_five_requests_and_registers_the_device_in_two_round_trips() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu).without_handshakes();
    let round = Region::Eu.round_through(Region::Eu);
    let (bob, _folder) = open(&world, regions.transport(regions.nearest_first()), "bob/1").await;
    let exchanges = record(&regions);
    let started = Instant::now();
    bob.sync().await.unwrap();
    let synced = started.elapsed();

    let exchanges = exchanges.lock();
    let time_of =
        |path| exchanges.iter().find(|exchange| exchange.call.path.ends_with(path)).unwrap().after;
    let bytes_until = |time| -> usize {
        let earlier = exchanges.iter().filter(|exchange| exchange.after <= time);
        earlier.map(|exchange| exchange.bytes).sum()
    };
    let bodies = BTreeSet::from_iter(exchanges.iter().map(|exchange| &exchange.call.body[..]));
    let necessary: usize = bodies.iter().map(|body| body.len()).sum();
    let times = [time_of("/keys"), time_of("/access-key"), synced];
    let bytes = times.map(bytes_until);
    println!("registered, able to send, synced: {times:?}, {bytes:?} of {necessary} bytes");
    assert_eq!(exchanges.len(), 5, "{:?}", paths(&exchanges));
    assert_eq!(times, [2 * round, 3 * round, 3 * round]);
    assert!(necessary > 100_000);
    assert!(bytes[0] < 7_000);
    assert!(bytes[2] < necessary * 115 / 100);
}

#[tokio::test(start_paused = true)]
async fn the_first_sync_of_a_paired_device_makes_four_requests() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu);
    let phone = world.first("bob/1").await;
    let (tablet, _folder) = open(&world, regions.transport(regions.nearest_first()), "bob/2").await;
    phone.add_device(&tablet.pairing_code().await.unwrap()).await.unwrap();

    let exchanges = record(&regions);
    tablet.sync().await.unwrap();
    let exchanges = std::mem::take(&mut *exchanges.lock());
    assert_eq!(exchanges.len(), 4, "{:?}", paths(&exchanges));
    assert_eq!(pools(&tablet).await, FULL);
}

#[tokio::test(start_paused = true)]
async fn a_refill_of_both_pools_takes_a_count_and_a_publish() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu).without_handshakes();
    let round = Region::Eu.round_through(Region::Eu);
    let alice = world.first("alice/1").await;
    let (bob, _folder) = open(&world, regions.transport(regions.nearest_first()), "bob/1").await;
    bob.sync().await.unwrap();

    // A sync that is not the hourly one also looks up the device's own user.
    for (pause, requests) in [(MINUTE, 3), (HOUR, 2)] {
        bob.sync().await.unwrap();
        for _ in 0..10 {
            Client::new(alice.core.clone())
                .fetch(bob.core.user(), &FetchOptions::default())
                .await
                .unwrap();
        }
        world.pass(pause);

        let exchanges = record(&regions);
        let started = Instant::now();
        bob.sync().await.unwrap();
        let exchanges = std::mem::take(&mut *exchanges.lock());
        assert_eq!(exchanges.len(), requests, "after {pause:?}: {:?}", paths(&exchanges));
        assert!(is_count(&exchanges[0].call) && is_refill(&exchanges[1].call));
        assert_eq!(started.elapsed(), u32::try_from(requests).unwrap() * round, "after {pause:?}");
        assert_eq!(pools(&bob).await, FULL);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refill_in_the_background_takes_a_count_and_a_publish() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let (bob, _folder) = open(&world, world.server.clone(), "bob/1").await;
    bob.sync().await.unwrap();
    for _ in 0..10 {
        first_message(&world, &alice, &bob).await;
    }

    world.server.take_calls();
    sleep(MINUTE).await;
    let calls = world.server.take_calls();
    assert!(matches!(&calls[..], [count, refill] if is_count(count) && is_refill(refill)));
    assert_eq!(pools(&bob).await, FULL);
}

#[tokio::test(start_paused = true)]
async fn a_new_device_talks_while_its_first_sync_is_still_uploading() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let link = SlowLink::stalled(&world);
    let (bob, _folder) = open(&world, link.clone(), "bob/1").await;
    let talking = async {
        // The sync has begun to register the device.
        sleep(SECOND / 2).await;
        talk(&world, &alice, &bob).await;
        assert_eq!(pools(&bob).await, [15, 0]);
        link.carries_uploads.send_replace(true);
    };
    tokio::join!(Box::pin(bob.sync()), talking).0.unwrap();
    // Alice has taken a key while the upload was on its way.
    assert_eq!(pools(&bob).await, [81, 40]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_new_device_talks_and_fills_its_pools_wherever_its_first_sync_was_dropped() {
    for round_trips in 0..5 {
        let world = World::new();
        let alice = world.first("alice/1").await;
        let link = SlowLink::stalled(&world);
        let (bob, _folder) = open(&world, link.clone(), "bob/1").await;
        timeout(round_trips * SECOND + SECOND / 2, Box::pin(bob.sync())).await.unwrap_err();
        talk(&world, &alice, &bob).await;
        link.carries_uploads.send_replace(true);
        sleep(MINUTE).await;
        let [x25519, kem] = pools(&bob).await;
        assert!(x25519 >= 81 && kem == 40, "{x25519} and {kem} after {round_trips} round trips");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_bot_that_only_receives_keeps_the_upper_halves_of_both_pools_from_running_out() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let (bob, _folder) = open(&world, world.server.clone(), "bob/1").await;
    bob.sync().await.unwrap();
    for _ in 0..34 {
        first_message(&world, &alice, &bob).await;
        let [x25519, kem] = pools(&bob).await;
        assert!(x25519 > 41 && kem > 20, "{x25519} and {kem} are left");
        sleep(SECOND / 10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refill_is_delayed_outlasts_an_outage_and_holds_up_no_conversation() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let link = SlowLink::stalled(&world);
    link.carries_uploads.send_replace(true);
    let (bob, _folder) = open(&world, link.clone(), "bob/1").await;
    bob.sync().await.unwrap();
    link.carries_uploads.send_replace(false);
    world.server.take_calls();
    for _ in 0..10 {
        sleep(MINUTE).await;
        first_message(&world, &alice, &bob).await;
    }
    sleep(5 * SECOND).await;
    let is_signed = |call: &Call| matches!(call.credentials, Credentials::Signature(_));
    assert!(!world.server.take_calls().iter().any(is_signed));

    world.go_offline();
    sleep(HOUR).await;
    assert!((4..100).contains(&world.server.take_calls().len()));
    world.server.clear_faults();
    sleep(11 * MINUTE).await;
    assert_eq!(link.carries_uploads.receiver_count(), 1, "an upload is on its way");
    talk(&world, &alice, &bob).await;

    drop(bob);
    sleep(SECOND).await;
    assert_eq!(link.carries_uploads.receiver_count(), 0, "the refill ends with its messenger");
}

/// Once `failed` is set, every call fails without a token, and is counted there.
struct LosingToken {
    server: FakeServer,
    failed: Arc<Mutex<Option<usize>>>,
}

impl Transport for LosingToken {
    fn send<'a>(&'a self, call: &'a Call, decode: Decoder<'a>) -> Sending<'a> {
        Box::pin(async move {
            if let Some(failed) = &mut *self.failed.lock() {
                *failed += 1;
                let failure = AttemptFailure::NoToken(TokenError::Timeout);
                return Err(CallError::Unavailable { failure, attempts: Attempts::default() });
            }
            self.server.send(call, decode).await
        })
    }

    fn subscribe<'a>(&'a self, call: &'a Call) -> Subscribing<'a> {
        self.server.subscribe(call)
    }

    fn backend(&self) -> Backend<'_> {
        self.server.backend()
    }
}

#[tokio::test(start_paused = true)]
async fn a_refill_without_a_token_is_not_repeated() {
    let world = World::new();
    world.first("alice/1").await;
    let failed = Arc::default();
    let nodes = LosingToken { server: world.server.clone(), failed: Arc::clone(&failed) };
    let (bob, _folder) = open(&world, nodes, "bob/1").await;
    // A device that sends before its first sync leaves its pools to a refill.
    bob.send("1", &["alice"], "hello").await.unwrap();
    *failed.lock() = Some(0);
    sleep(MINUTE).await;
    assert_ne!(failed.lock().replace(0), Some(0), "a refill has begun");
    sleep(HOUR).await;
    assert_eq!(*failed.lock(), Some(0));
}

#[tokio::test]
async fn a_rotation_on_request_loses_no_first_message_and_hides_no_old_copy() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let copy = copy_of(&bob);
    world.write(&alice, "bob", "on its way").await;
    bob.rotate_signed_prekey().await.unwrap();
    assert_eq!(world.server.bundle("bob").signed_prekey.unwrap().id.0, 2);
    world.post(&alice).await;
    assert_eq!(world.collect(&bob).await, [Received::Decrypted]);

    let copy = world.open_in(copy, "bob/1", world.config()).await;
    assert!(matches!(copy.rotate_signed_prekey().await, Err(Error::RestoredCopy)));
}

/// Makes a `call` in an outage while `app` waits for its next sync. That wait must end within
/// seconds.
async fn wait_beside(world: &World, app: &App, call: impl Future<Output = ()>) {
    let mut waiting = pin!(app.wait_for_sync(HOUR));
    timeout(MINUTE, waiting.as_mut()).await.unwrap_err();
    world.go_offline();
    call.await;
    world.server.clear_faults();
    let began = Instant::now();
    timeout(MINUTE, waiting).await.unwrap();
    world.pass(began.elapsed());
    app.sync().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_sync_ends_when_an_unsent_message_or_a_held_envelope_is_due() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.first("bob/1").await;
    let send = async { assert_ne!(world.write(&alice, "bob", "hello").await, []) };
    wait_beside(&world, &alice, Box::pin(send)).await;
    world.post(&alice).await;
    let receive = async { assert!(matches!(world.collect(&bob).await[..], [Received::Held(_)])) };
    wait_beside(&world, &bob, Box::pin(receive)).await;
    assert_eq!(read(&bob).await, ["alice: hello"]);
}
