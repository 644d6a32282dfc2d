//! The servers lose device lists that envelopes under way still name.

use oncekey_types::Epoch;

use super::world::{App, MINUTE, World, copy_of, last_event, read};
use crate::protocol::TrustDecision;

/// Bob signs two more lists and writes to Alice. Before she receives that, the cluster is restored from an older backup.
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
async fn a_held_envelope_that_names_a_lost_list_does_not_undo_the_scan_of_a_code() {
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

    world.pass(MINUTE);
    alice.add_contact(&bob.contact_code().await.unwrap()).await.unwrap();
    alice.sync().await.unwrap();
    world.settle(&[&alice, &laptop]).await;
    for device in [&alice, &laptop] {
        assert_eq!(world.write(device, "bob", "after").await, []);
        assert!(read(device).await.contains(&"bob: before".to_owned()));
    }
}
