//! How many round trips a messenger waits for on three continents. Time is paused, so the figures are exact.

use std::time::Duration;

use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::world::{HOUR, World, store_secret};
use crate::{
    Config, Item, Messenger, Preset, Reason, Received, Verification,
    fake_server::{FakeServer, Region, Regions, another_world},
};

/// A registered device that knows all three nodes, and whose own user is due for a lookup.
async fn open(
    world: &World,
    regions: &Regions,
    address: &str,
    preset: Preset,
) -> (Messenger, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let Config { clock, pool, one_time_kem_prekeys, .. } = world.config();
    let config = Config { clock, pool, one_time_kem_prekeys, ..preset.config() };
    let nodes = regions.transport(regions.nearest_first());
    let chat = Messenger::open(&folder, store_secret(), nodes, address.parse().unwrap(), config)
        .await
        .unwrap();
    chat.sync().await.unwrap();
    // The transport measures the distances in the background.
    sleep(Duration::from_secs(20)).await;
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
        let round = Region::Eu.round_through(Region::Us);
        let (alice, _folder) = open(&world, &regions, "alice/1", preset).await;
        let (bob, _folder) = open(&world, &regions, "bob/1", preset).await;
        if by_code {
            alice.add_contact(&bob.contact_code().await.unwrap()).await.unwrap();
            world.pass(HOUR);
        }

        let started = Instant::now();
        assert_eq!(alice.send("1", &["bob"], "hello").await.unwrap(), []);
        let envelope = alice.outbox().await.unwrap().remove(0);
        let rounds = if preset == Preset::SecurityFirst { 2 } else { 1 };
        assert_eq!(started.elapsed(), rounds * round, "sending, {preset}, by code: {by_code}");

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
async fn no_device_logs_out_on_the_word_of_one_node_that_it_is_not_registered() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Asia);
    let (alice, _folder) = open(&world, &regions, "alice/1", Preset::default()).await;
    regions.cut_off();
    regions.node(Region::Asia).lie(another_world("alice", FakeServer::default()));
    assert!(alice.log_out().await.unwrap_err().is_retryable());
}

#[tokio::test(start_paused = true)]
async fn in_a_region_that_is_cut_off_a_first_contact_is_unverified_until_a_later_sync() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Asia);
    let (alice, _folder) = open(&world, &regions, "alice/1", Preset::default()).await;
    let (bob, _folder) = open(&world, &regions, "bob/1", Preset::default()).await;
    let (strict, _folder) = open(&world, &regions, "carol/1", Preset::SecurityFirst).await;
    regions.cut_off();
    assert_eq!(strict.send("1", &["bob"], "hello").await.unwrap()[0].reason, Reason::Unconfirmed);
    assert_eq!(alice.send("1", &["bob"], "hello").await.unwrap(), []);
    bob.receive(&alice.outbox().await.unwrap()[0].bytes).await.unwrap();
    assert_eq!(bob.inbox().await.unwrap()[0].to_string(), "[unverified] alice: hello");

    regions.reconnect();
    sleep(Duration::from_secs(60)).await;
    bob.sync().await.unwrap();
    let [Item::Message(message)] = &bob.inbox().await.unwrap()[..] else { panic!() };
    assert_eq!(message.verification, Verification::Confirmed);
}
