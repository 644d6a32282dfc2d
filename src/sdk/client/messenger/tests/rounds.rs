//! How many round trips a messenger waits for on three continents. Time is paused, so the figures
//! are exact.

use std::time::Duration;

use futures_util::future::join;
use oncekey_api::{Code, Problem};
use oncekey_http::Credentials;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::world::{HOUR, World, store_secret};
use crate::{
    Config, Error, Item, Lookups, Messenger, PairingCode, Preset, Reason, Received, Verification,
    fake_server::{Region, Regions, shown},
};

/// A device that knows all three nodes, and has asked none of them yet.
async fn install(regions: &Regions, address: &str, config: Config) -> (Messenger, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let nodes = regions.transport(regions.nearest_first());
    let chat = Messenger::open(&folder, store_secret(), nodes, address.parse().unwrap(), config)
        .await
        .unwrap();
    (chat, folder)
}

/// A registered device that knows all three nodes, and whose own user is due for a lookup.
async fn open(
    world: &World,
    regions: &Regions,
    address: &str,
    preset: Preset,
) -> (Messenger, TempDir) {
    let Config { clock, pool, one_time_kem_prekeys, .. } = world.config();
    let config = Config { clock, pool, one_time_kem_prekeys, ..preset.config() };
    let (chat, folder) = install(regions, address, config).await;
    chat.sync().await.unwrap();
    world.pass(HOUR);
    (chat, folder)
}

#[tokio::test(start_paused = true)]
async fn a_first_message_takes_one_round_trip_to_send_and_one_to_receive() {
    for (preset, by_code) in [
        (Preset::AvailabilityFirst, false),
        (Preset::AvailabilityFirst, true),
        (Preset::SecurityFirst, false),
    ] {
        let world = World::new();
        let regions = Regions::new(&world.server, Region::Eu).without_handshakes();
        let round = Region::Eu.round_through(Region::Eu);
        let (alice, _folder) = open(&world, &regions, "alice/1", preset).await;
        let (bob, _folder) = open(&world, &regions, "bob/1", preset).await;
        if by_code {
            alice.add_contact("bob", &bob.contact_code().await.unwrap()).await.unwrap();
            world.pass(HOUR);
        }

        let started = Instant::now();
        assert_eq!(alice.send("1", &["bob"], "hello").await.unwrap(), []);
        let envelope = alice.outbox().await.unwrap().remove(0);
        assert_eq!(started.elapsed(), round, "sending, {preset}, by code: {by_code}");

        let started = Instant::now();
        assert_eq!(bob.receive(&envelope.bytes).await.unwrap(), Received::Decrypted);
        assert_eq!(bob.outbox().await.unwrap().len(), 1);
        assert_eq!(started.elapsed(), round, "receiving, {preset}");

        let started = Instant::now();
        alice.send("2", &["bob"], "again").await.unwrap();
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn the_round_trips_of_the_other_calls() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu).without_handshakes();
    let round = Region::Eu.round_through(Region::Eu);
    let (alice, _folder) = open(&world, &regions, "alice/1", Preset::default()).await;
    let (bob, _folder) = open(&world, &regions, "bob/1", Preset::default()).await;
    let (tablet, _folder) = install(&regions, "alice/2", world.config()).await;
    let contact = bob.contact_code().await.unwrap();
    let pairing = tablet.pairing_code().await.unwrap();
    alice.sync().await.unwrap();
    world.pass(HOUR);

    let mut counted = Vec::new();
    macro_rules! count {
        ($chat:ident.$call:ident($($argument:expr),*)) => {
            let started = Instant::now();
            $chat.$call($($argument),*).await.unwrap();
            counted.push((stringify!($call), started.elapsed().as_millis().div_ceil(round.as_millis())));
        };
    }
    count!(alice.sync());
    count!(alice.contact_code());
    count!(alice.add_contact("bob", &contact));
    count!(alice.safety_number("bob"));
    count!(alice.devices("bob"));
    count!(alice.rotate_signed_prekey());
    count!(alice.rotate_access_key());
    count!(alice.add_device(&pairing));
    count!(tablet.sync());
    count!(alice.remove_device(2));
    count!(alice.block("bob"));
    count!(alice.log_out());
    let expected = [
        ("sync", 1),
        ("contact_code", 0),
        ("add_contact", 1),
        ("safety_number", 1),
        ("devices", 1),
        ("rotate_signed_prekey", 2),
        ("rotate_access_key", 3),
        ("add_device", 4),
        ("sync", 3),
        ("remove_device", 5),
        ("block", 0),
        ("log_out", 2),
    ];
    assert_eq!(counted, expected);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn pairing_succeeds_while_the_new_device_changes_what_the_nodes_show() {
    for seed in 0..10 {
        let world = World::new();
        let regions = Regions::new(&world.server, Region::Eu).with_jitter(seed);
        let (phone, _folder) = open(&world, &regions, "alice/1", Preset::default()).await;
        // The default pools take several uploads.
        let config = Config { clock: world.config().clock, ..Config::default() };
        let (tablet, _folder) = install(&regions, "alice/2", config).await;
        let code = tablet.pairing_code().await.unwrap();
        let (added, synced) = join(phone.add_device(&code), sync_until_paired(&tablet)).await;
        assert!(added.is_ok() && synced.is_ok(), "seed {seed}: {added:?}, {synced:?}");
    }
}

/// Alice's phone, with a tablet that is paired and registered, and the tablet's pairing code.
async fn phone_with_tablet(world: &World, regions: &Regions) -> (Messenger, TempDir, PairingCode) {
    let (phone, folder) = open(world, regions, "alice/1", Preset::default()).await;
    let (tablet, _folder) = install(regions, "alice/2", world.config()).await;
    let code = tablet.pairing_code().await.unwrap();
    phone.add_device(&code).await.unwrap();
    tablet.sync().await.unwrap();
    (phone, folder, code)
}

#[tokio::test(start_paused = true)]
async fn stale_nodes_cannot_hide_a_registration_from_its_removal() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu);
    let (phone, _folder, _) = phone_with_tablet(&world, &regions).await;
    let as_of = world.now();
    for region in Region::ALL {
        regions.node(region).lie(shown(move |user| {
            user.devices.truncate(1);
            user.as_of = Some(as_of);
        }));
    }
    phone.remove_device(2).await.unwrap();
    assert_eq!(world.server.user("alice").devices.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn stale_nodes_that_show_another_key_do_not_get_a_listed_device_removed() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu);
    let (phone, _folder, code) = phone_with_tablet(&world, &regions).await;
    let as_of = world.now();
    for region in Region::ALL {
        regions.node(region).lie(shown(move |user| {
            user.devices[1].identity_key = user.devices[0].identity_key.clone();
            user.as_of = Some(as_of);
        }));
    }

    assert!(phone.add_device(&code).await.unwrap_err().is_retryable());
    assert_eq!(world.server.user("alice").devices.len(), 2);
}

async fn sync_until_paired(device: &Messenger) -> Result<Duration, Error> {
    for _ in 0..100 {
        match device.sync().await {
            Err(Error::NotPaired) => {}
            result => return result,
        }
    }
    Err(Error::NotPaired)
}

#[tokio::test(start_paused = true)]
async fn a_first_contact_costs_three_requests_for_both_sides() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu);
    let config = || Config { clock: world.config().clock, ..Config::default() };
    let (alice, _folder) = install(&regions, "alice/1", config()).await;
    let (bob, _folder) = install(&regions, "bob/1", config()).await;
    alice.sync().await.unwrap();
    bob.sync().await.unwrap();

    let (recorder, requests) = std::sync::mpsc::channel();
    for region in Region::ALL {
        let recorder = recorder.clone();
        regions
            .node(region)
            .lie(Box::new(move |call, _| recorder.send(call.path.clone()).unwrap()));
    }

    assert_eq!(alice.send("1", &["bob"], "hello").await.unwrap(), []);
    let message = alice.outbox().await.unwrap().remove(0);
    assert_eq!(bob.receive(&message.bytes).await.unwrap(), Received::Decrypted);
    let receipt = bob.outbox().await.unwrap().remove(0);
    alice.receive(&receipt.bytes).await.unwrap();
    sleep(Duration::from_secs(20)).await;

    let mut paths = Vec::from_iter(requests.try_iter());
    paths.sort();
    assert_eq!(paths, ["/v1/users/alice", "/v1/users/bob", "/v1/users/bob/bundles"]);
}

#[tokio::test(start_paused = true)]
async fn in_a_region_that_is_cut_off_a_first_contact_is_trusted_on_first_use() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Asia);
    let (alice, _folder) = open(&world, &regions, "alice/1", Preset::default()).await;
    let (bob, _folder) = open(&world, &regions, "bob/1", Preset::default()).await;
    let (strict, _folder) = open(&world, &regions, "carol/1", Preset::SecurityFirst).await;
    regions.cut_off();
    assert_eq!(strict.send("1", &["bob"], "hello").await.unwrap()[0].reason, Reason::Unavailable);

    assert_eq!(alice.send("1", &["bob"], "hello").await.unwrap(), []);
    bob.receive(&alice.outbox().await.unwrap()[0].bytes).await.unwrap();
    let [Item::Message(message)] = &bob.inbox().await.unwrap()[..] else { panic!() };
    assert_eq!(message.verification, Verification::TrustedOnFirstUse);
}

#[tokio::test(start_paused = true)]
async fn a_message_is_marked_until_the_log_has_its_sender() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu);
    let (alice, _folder) = open(&world, &regions, "alice/1", Preset::default()).await;
    let config = Config { tlog_policy: Some(world.server.tlog_policy()), ..world.config() };
    let (bob, _folder) = install(&regions, "bob/1", config).await;
    bob.sync().await.unwrap();

    alice.send("1", &["bob"], "hello").await.unwrap();
    bob.receive(&alice.outbox().await.unwrap()[0].bytes).await.unwrap();
    assert_eq!(bob.inbox().await.unwrap()[0].to_string(), "[unconfirmed] alice: hello");

    world.server.publish_log();
    bob.sync().await.unwrap();
    assert_eq!(bob.inbox().await.unwrap()[0].to_string(), "alice: hello");
    assert_eq!(bob.contact("alice").await.unwrap().verification, Some(Verification::Logged));
}

#[tokio::test(start_paused = true)]
async fn a_refused_access_key_costs_one_round_trip_and_a_rate_limit_is_waited_for() {
    for code in [Code::AccessKeyInvalid, Code::TooManyRequests] {
        for preset in Preset::ALL {
            let world = World::new();
            let regions = Regions::new(&world.server, Region::Eu).without_handshakes();
            let (alice, _folder) = open(&world, &regions, "alice/1", preset).await;
            let bob = world.first("bob/1").await;
            alice.add_contact("bob", &bob.contact_code().await.unwrap()).await.unwrap();
            world.pass(HOUR);
            for region in Region::ALL {
                regions.node(region).lie(Box::new(move |call, reply| {
                    if matches!(call.credentials, Credentials::AccessKey(_)) {
                        reply.body = Err(Problem::new(code, "not with this key"));
                    }
                }));
            }

            let started = Instant::now();
            let unsent = alice.send("1", &["bob"], "hello").await.unwrap();
            let lookups = alice.contact("bob").await.unwrap().lookups;
            if preset.config().token_fallback {
                assert_eq!((unsent.len(), lookups), (0, Lookups::FellBack), "{code:?}");
                let is_at_once = started.elapsed() == 2 * Region::Eu.round_through(Region::Eu);
                assert_eq!(is_at_once, code == Code::AccessKeyInvalid, "{code:?}");
            } else {
                assert_eq!((unsent.len(), lookups), (1, Lookups::Anonymous), "{code:?}");
            }
        }
    }
}
