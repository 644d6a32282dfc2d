//! Pages of envelopes: what they cost, and that they change no result.

use std::mem;

use oncekey_trust::protocol::Reason;
use tokio::time::Instant;

use super::world::{App, World, copy_of, read, read_all, store_secret};
use crate::{
    Messenger, Received,
    fake_server::{Region, Regions},
    keystore::Durability::{Checkpointed, Synced, Unsynced},
};

async fn members(world: &World, count: usize) -> (Vec<String>, Vec<App>) {
    let names = Vec::from_iter((0..count).map(|number| format!("member-{number}")));
    let mut apps = Vec::new();
    for name in &names {
        apps.push(world.first(&format!("{name}/1")).await);
    }
    (names, apps)
}

#[tokio::test]
async fn a_message_to_a_group_and_its_receipts_take_five_commits() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let (names, apps) = members(&world, 4).await;
    let all = Vec::from_iter(apps.iter().chain([&alice]));
    let commits = || mem::take(&mut *alice.core.store.commits.lock());
    for id in ["first", "second"] {
        commits();
        assert_eq!(alice.send(id, &names, "hello").await.unwrap(), []);
        world.settle(&all).await;
        assert_eq!(read_all(&alice).await.len(), names.len());
    }
    assert_eq!(commits(), [Synced, Checkpointed, Unsynced, Checkpointed, Unsynced]);
}

#[tokio::test(start_paused = true)]
async fn the_senders_of_a_page_are_looked_up_together_and_each_keeps_its_order() {
    let world = World::new();
    let regions = Regions::new(&world.server, Region::Eu).without_handshakes();
    let nodes = regions.transport(regions.nearest_first());
    let folder = tempfile::tempdir().unwrap();
    let address = "bob/1".parse().unwrap();
    let bob =
        Messenger::open(&folder, store_secret(), nodes, address, world.config()).await.unwrap();
    bob.sync().await.unwrap();

    let (names, apps) = members(&world, 3).await;
    let mut page = vec![Vec::new()];
    for body in ["one", "two"] {
        for app in &apps {
            world.write(app, "bob", body).await;
            let sent = app.outbox().await.unwrap();
            app.mark_all_sent(&sent).await.unwrap();
            page.push(sent[0].bytes.clone());
        }
    }
    page.push(page[1].clone());

    let began = Instant::now();
    let received = bob.receive_all(&page).await.unwrap();
    assert_eq!(began.elapsed(), Region::Eu.round_through(Region::Eu));
    let damaged = [Received::Refused(Reason::Damaged)];
    assert_eq!(
        received,
        [&damaged[..], &[Received::Decrypted; 6], &[Received::Duplicate]].concat()
    );

    let lines = Vec::from_iter(bob.inbox().await.unwrap().iter().map(ToString::to_string));
    for name in names {
        let own = Vec::from_iter(lines.iter().filter_map(|line| line.strip_prefix(&name)));
        assert_eq!(own, [": one", ": two"]);
    }
}

/// A copy of the same store takes the envelopes one by one.
#[tokio::test]
async fn handshakes_that_share_a_prekey_end_in_a_page_as_they_do_one_by_one() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    let (names, apps) = members(&world, 3).await;
    for (name, app) in names.iter().zip(&apps) {
        bob.add_contact(name, &app.contact_code().await.unwrap()).await.unwrap();
    }

    world.server.back_up();
    for app in &apps {
        world.server.roll_back();
        world.write(app, "bob", "one").await;
        world.write(app, "bob", "two").await;
        world.post(app).await;
    }
    let page = world.take(&bob);

    let copy = world.open_in(copy_of(&bob), "bob/1", world.config()).await;
    let mut one_by_one = Vec::new();
    for envelope in &page {
        one_by_one.push(copy.receive(envelope).await.unwrap());
    }
    assert!(one_by_one.contains(&Received::ResendRequested), "no prekey is shared");
    assert_eq!(bob.receive_all(&page).await.unwrap(), one_by_one);
    assert_eq!(read(&bob).await, read(&copy).await);
}
