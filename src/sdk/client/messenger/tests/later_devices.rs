//! A delivered message goes to no device that appears later, and may be a thief's.

use super::{trust::three, world::*};

/// Alice writes while Bob's laptop is off, so that her delivery to it stays open. His phone reads
/// the message, and its receipt is in her mailbox.
async fn delivered(world: &World) -> (App, App, App) {
    let (alice, phone, laptop) = three(world).await;
    world.write(&alice, "bob", "secret").await;
    world.post(&alice).await;
    world.collect(&phone).await;
    world.post(&phone).await;
    (alice, phone, laptop)
}

async fn assert_gets_only_new_messages(world: &World, alice: &App, later: &App) {
    world.write(alice, "bob", "new").await;
    world.settle(&[alice, later]).await;
    let mut lines = read(later).await;
    lines.retain(|line| line.starts_with("alice: "));
    assert_eq!(lines, ["alice: new"]);
}

#[tokio::test]
async fn however_long_ago_the_sender_has_read_the_list() {
    let world = World::new();
    let (alice, phone, _laptop) = delivered(&world).await;
    world.collect(&alice).await;

    let later = world.pair(&phone, "bob/9").await;
    world.collect(&alice).await;
    assert_gets_only_new_messages(&world, &alice, &later).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn even_if_the_receipt_has_waited_in_the_mailbox() {
    for (is_reader_removed, is_read_in_between) in [(false, false), (true, false), (true, true)] {
        let world = World::new();
        let (alice, phone, laptop) = three(&world).await;
        world.write(&alice, "bob", "secret").await;
        world.post(&alice).await;
        world.collect(&laptop).await;
        world.post(&laptop).await;
        world.take(&phone);

        if is_reader_removed {
            phone.remove_device(2).await.unwrap();
        }
        if is_read_in_between {
            world.pass(MINUTE * 11);
            world.collect(&alice).await;
        }
        let later = world.pair(&phone, "bob/9").await;
        world.pass(MINUTE * 11);
        world.collect(&alice).await;
        assert_gets_only_new_messages(&world, &alice, &later).await;
    }
}

#[tokio::test]
async fn even_if_a_device_that_was_off_confirms_it_under_the_new_list() {
    let world = World::new();
    let (alice, phone, laptop) = delivered(&world).await;
    world.collect(&alice).await;

    let later = world.pair(&phone, "bob/9").await;
    world.take(&alice);
    world.settle(&[&laptop, &alice]).await;
    assert_gets_only_new_messages(&world, &alice, &later).await;
}

#[tokio::test]
async fn nor_to_a_device_that_returns_after_its_logout() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    let _off = world.pair(&phone, "bob/3").await;
    let backup = phone.backup(store_secret()).await.unwrap();
    phone.log_out().await.unwrap();
    world.settle(&[&phone, &alice, &laptop]).await;
    world.write(&alice, "bob", "secret").await;
    world.settle(&[&alice, &laptop]).await;

    let thief = restore_backup(&world, backup).await;
    world.settle(&[&thief, &alice]).await;
    assert_gets_only_new_messages(&world, &alice, &thief).await;
}

#[tokio::test]
async fn nor_to_a_device_that_is_added_to_the_senders_account() {
    let world = World::new();
    let (alice, phone, _laptop) = three(&world).await;
    let thief = world.open_in(copy_of(&phone), "bob/1", world.config()).await;
    world.write(&phone, "alice", "secret").await;
    world.settle(&[&phone, &alice]).await;

    let later = world.pair(&thief, "bob/9").await;
    world.pass(MINUTE * 11);
    world.write(&phone, "alice", "new").await;
    world.settle(&[&phone, &later]).await;
    let mut lines = read(&later).await;
    lines.retain(|line| line.starts_with("bob: "));
    assert_eq!(lines, ["bob: new"]);
}
