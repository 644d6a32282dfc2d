//! The servers lose device lists that contacts know of.

use oncekey_trust::protocol::TrustDecision;
use oncekey_types::Epoch;

use super::world::{App, DAY, MINUTE, World, copy_of, last_event, read, unsent};

/// Bob signs two more lists and writes to Alice. Before she receives that, the cluster is restored
/// from an older backup.
async fn lose_two_lists(world: &World, bob: &App) {
    bob.sync().await.unwrap();
    world.pair(bob, "bob/2").await;
    bob.remove_device(2).await.unwrap();
    world.write(bob, "alice", "before").await;
    world.post(bob).await;
    world.server.restore(Epoch(world.now().0));
}

#[tokio::test]
async fn a_reset_that_is_repeated_after_a_restore_does_not_look_like_a_rollback() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.server.approve_new_account_keys();
    world.server.back_up();
    assert_eq!(bob.reset_account_key().await.unwrap(), None);
    lose_two_lists(&world, &bob).await;
    assert_eq!(bob.reset_account_key().await.unwrap(), None);

    world.settle(&[&alice, &bob]).await;
    alice.resolve(&last_event(&alice).await, TrustDecision::Accept).await.unwrap();
    world.settle(&[&alice, &bob]).await;
    assert_eq!(read(&alice).await, ["bob: before"]);
    assert_eq!(world.write(&alice, "bob", "after").await, []);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reset_on_a_new_device_ends_the_wait_for_a_list_that_everybody_has_lost() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let laptop = world.pair(&alice, "alice/2").await;
    world.write(&laptop, "bob", "hello").await;
    world.settle(&[&alice, &laptop, &bob]).await;
    world.server.back_up();
    let copy = copy_of(&bob);
    lose_two_lists(&world, &bob).await;
    let bob = world.open_in(copy, "bob/1", world.config()).await;
    bob.sync().await.unwrap();
    for device in [&alice, &laptop] {
        world.collect(device).await;
        assert_ne!(world.write(device, "bob", "waits").await, []);
    }

    // On the old device, the held envelope would still seem to name a newer list.
    world.pass(MINUTE);
    bob.log_out().await.unwrap();
    let bob = world.install("bob/3").await;
    world.server.approve_new_account_keys();
    assert_eq!(bob.reset_account_key().await.unwrap(), None);
    alice.devices("bob").await.unwrap();
    alice.resolve(&last_event(&alice).await, TrustDecision::Accept).await.unwrap();
    alice.sync().await.unwrap();
    world.settle(&[&alice, &laptop]).await;
    world.collect(&bob).await;
    assert_eq!(read(&bob).await, ["alice: waits"; 2]);
}

#[tokio::test]
async fn devices_that_return_after_an_operator_has_removed_them_all_bring_their_list() {
    let world = World::new();
    let (alice, phone) = world.conversation().await;
    let laptop = world.pair(&phone, "bob/2").await;
    world.server.forget("bob");
    world.pass(DAY);
    assert_eq!(
        world.write(&alice, "bob", "fails").await,
        unsent("bob", crate::Reason::AccountGone)
    );

    laptop.sync().await.unwrap();
    phone.sync().await.unwrap();
    assert_eq!(world.write(&alice, "bob", "again").await, []);
    world.settle(&[&alice, &phone, &laptop]).await;
    for device in [&phone, &laptop] {
        assert_eq!(read(device).await.last().unwrap(), "alice: again");
    }
}
