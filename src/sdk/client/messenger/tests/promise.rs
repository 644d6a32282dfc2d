//! Messages between honest users arrive although devices change, and no warning blames a bystander.

use super::world::{
    App, DAY, HOUR, MINUTE, World, introduce, last_event, read, read_all, restore_backup,
    store_secret,
};
use crate::{Config, Preset, TrustDecision};

const NOTHING: [&str; 0] = [];

async fn new_phone(world: &World) -> App {
    let phone = world.install("bob/2").await;
    world.server.approve_new_account_keys();
    while let Some(until) = phone.reset_account_key().await.unwrap() {
        world.pass(until.since(world.now()));
    }
    phone
}

async fn accept(app: &App) {
    app.resolve(&last_event(app).await, TrustDecision::Accept).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_message_sent_by_a_cached_list_reaches_a_new_laptop_even_after_an_outage() {
    for has_outage in [false, true] {
        let world = World::new();
        let (alice, phone) = world.conversation().await;
        let laptop = world.install("bob/2").await;
        phone.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
        laptop.sync().await.unwrap();
        alice.send("a", &["bob"], "to both").await.unwrap();
        assert_eq!(world.post(&alice).await, 1);
        world.settle(&[&phone]).await;

        if has_outage {
            world.go_offline();
        }
        world.collect(&alice).await;
        world.server.clear_faults();
        world.pass(HOUR);
        world.settle(&[&alice, &phone, &laptop]).await;

        for device in [&phone, &laptop] {
            assert_eq!(read(device).await, ["alice: to both"]);
        }
        assert_eq!(read_all(&alice).await, ["bob has added device 2.", "delivered a to bob"]);
        assert_eq!(alice.unconfirmed_deliveries("a").await.unwrap(), []);
    }
}

#[tokio::test]
async fn a_new_device_gets_no_earlier_message_that_its_user_has_confirmed() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    let _unused = world.pair(&phone, "bob/2").await;
    let alice = world.first("alice/1").await;
    world.exchange(&alice, &phone).await;
    world.pass(MINUTE);
    alice.devices("bob").await.unwrap();

    let laptop = world.pair(&phone, "bob/3").await;
    read(&laptop).await;
    world.settle(&[&alice, &phone, &laptop]).await;
    assert_eq!(read(&laptop).await, NOTHING);
}

#[tokio::test]
async fn a_new_phone_gets_what_was_sent_to_the_lost_one_in_the_last_week() {
    let world = World::new();
    let (alice, _lost) = world.conversation().await;
    for (body, pause) in [("old", 5 * DAY), ("recent", HOUR)] {
        world.write(&alice, "bob", body).await;
        world.post(&alice).await;
        world.pass(pause);
    }
    alice.devices("bob").await.unwrap();

    let phone = new_phone(&world).await;
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read(&phone).await, NOTHING);
    accept(&alice).await;
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read(&phone).await, ["alice: recent"]);
    assert_eq!(read(&alice).await, ["undelivered to bob: NotListed"]);
}

#[tokio::test]
async fn a_new_phone_whose_code_is_scanned_gets_nothing_older_than_a_week() {
    let world = World::new();
    let (alice, _lost) = world.conversation().await;
    for (body, pause) in [("old", 8 * DAY), ("recent", HOUR)] {
        world.write(&alice, "bob", body).await;
        world.post(&alice).await;
        world.pass(pause);
    }

    let phone = new_phone(&world).await;
    introduce(&alice, &phone).await;
    world.settle(&[&alice, &phone]).await;
    assert_eq!(read(&phone).await, ["alice: recent"]);
}

#[tokio::test]
async fn a_first_message_that_waits_for_a_decision_keeps_its_prekeys() {
    let world = World::new();
    let config = Config { lifetimes: Preset::SecurityFirst.config().lifetimes, ..world.config() };
    let alice = world.open_in(tempfile::tempdir().unwrap(), "alice/1", config).await;
    world.exchange(&alice, &world.first("bob/1").await).await;
    let phone = new_phone(&world).await;
    world.write(&phone, "alice", "new phone").await;
    for _ in 0..3 {
        world.settle(&[&alice, &phone]).await;
        world.pass(8 * DAY);
        alice.sync().await.unwrap();
    }

    accept(&alice).await;
    assert_eq!(read(&alice).await, ["bob: new phone"]);
}

#[tokio::test]
async fn a_resend_that_was_requested_in_time_may_wait_beyond_the_week() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    bob.end_sessions("alice").await.unwrap();
    world.write(&alice, "bob", "again").await;
    world.post(&alice).await;
    world.settle(&[&bob]).await;
    world.collect(&alice).await;

    world.pass(10 * DAY);
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&bob).await, ["alice: again"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restored_device_does_not_blame_the_contact_who_resends_to_it() {
    for is_request_late in [false, true] {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        world.write(&bob, "alice", "to the old phone").await;
        world.post(&bob).await;
        let old = world.take(&alice).remove(0);
        let alice = restore_backup(&world, alice.backup(store_secret()).await.unwrap()).await;
        world.write(&alice, "bob", "restored").await;
        if is_request_late {
            world.settle(&[&alice, &bob]).await;
        }
        alice.receive(&old).await.unwrap();
        world.settle(&[&alice, &bob]).await;
        assert_eq!(read(&alice).await, ["bob: to the old phone"]);
        read(&bob).await;

        // Neither side has retired a session that the other still uses.
        world.pass(31 * DAY);
        alice.sync().await.unwrap();
        bob.sync().await.unwrap();
        world.exchange(&alice, &bob).await;
    }
}

#[tokio::test]
async fn a_device_that_resets_its_account_key_does_not_blame_the_contact_who_accepts() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.server.approve_new_account_keys();
    assert_eq!(bob.reset_account_key().await.unwrap(), None);
    alice.devices("bob").await.unwrap();
    accept(&alice).await;
    world.exchange(&alice, &bob).await;
}
