//! What honest users do, mistakes included.
//!
//! Many steps end with a conversation. A change of trust needs one soon, before something else makes up for a bug.

use oncekey_client::TrustDecision;

use crate::{
    clock::MINUTE,
    ledger::Id,
    world::{USERS, World},
};

/// The time of a run grows with the square of the number of devices.
const HONEST_DEVICES_MAX: usize = 5;

pub(super) async fn write(world: &mut World, id: Id, other: Id) {
    if world.chance(0.5) {
        return world.write(id, other).await;
    }
    let also = world.pick(&USERS);
    world.send(id, &[world.user(other), also]).await;
}

pub(super) async fn scan(world: &mut World, id: Id, other: Id) {
    world.scan(id, other).await;
    if world.chance(0.7) {
        world.turn_all_of(world.user(id)).await;
    }
}

pub(super) async fn resolve_events(world: &mut World, id: Id, _: Id) {
    match world.pick(&[None, None, Some(TrustDecision::Accept), Some(TrustDecision::Reject)]) {
        Some(decision) => world.resolve_blindly(id, decision).await,
        None => _ = world.resolve_carefully(id).await,
    }
}

/// Pairs a device of the user of `id`, which has not called the servers yet. It is a reinstallation if its number is in use.
pub(super) async fn add_device(world: &mut World, id: Id) -> Option<Id> {
    if world.honest().len() >= HONEST_DEVICES_MAX {
        return None;
    }
    let device = world.pick(&[2, 3]);
    world.pair(world.installs[id].primary, device).await
}

pub(super) async fn pair(world: &mut World, id: Id, _: Id) {
    let Some(new) = add_device(world, id).await else { return };
    if world.chance(0.8) {
        world.post(world.installs[new].primary).await;
        world.sync(new).await;
        world.pass(MINUTE).await;
        world.turn_all_of(world.user(id)).await;
    }
}

/// A device of the user of `id` that does not have the account key. It is paired now if there is none.
pub(super) async fn secondary_device(world: &mut World, id: Id, other: Id) -> Option<Id> {
    let user = world.user(id);
    if world.devices_of(user).len() == 1 {
        pair(world, id, other).await;
    }
    world.devices_of(user).into_iter().find(|own| world.installs[*own].primary != *own)
}

pub(super) async fn remove_device(world: &mut World, id: Id, other: Id) {
    let Some(device) = secondary_device(world, id, other).await else { return };
    world.write(other, device).await;
    world.remove(device).await;
    if world.chance(0.7) {
        world.pass(11 * MINUTE).await;
    }
    world.talk(device, other).await;
}

pub(super) async fn reset_account_key(world: &mut World, id: Id, other: Id) {
    let new = if world.chance(0.5) { world.replacement_device(world.user(id)).await } else { id };
    world.reset_account_key(new).await;
    world.talk(new, other).await;
    resolve_events(world, other, new).await;
}

pub(super) async fn compare_safety_numbers(world: &mut World, id: Id, other: Id) {
    world.compare_safety_numbers(id, other).await;
}

pub(super) async fn rotate_access_key(world: &mut World, id: Id, other: Id) {
    // If its sender is excluded, the receipt for this message must not bring the new key.
    world.send(other, &[world.user(id)]).await;
    world.post(other).await;
    let exclude = world.chance(0.5).then_some(world.user(other));
    world.rotate_access_key(id, exclude.as_slice()).await;
    world.turn(id).await;
}

pub(super) async fn allow_identified_lookup(world: &mut World, id: Id, other: Id) {
    world.allow_identified_lookup(id, world.user(other)).await;
}

pub(super) async fn end_sessions(world: &mut World, id: Id, other: Id) {
    world.end_sessions(id, world.user(other)).await;
    world.talk(id, other).await;
}

pub(super) async fn change_secret(world: &mut World, id: Id, _: Id) {
    world.change_secret(id).await;
}

pub(super) async fn save_or_restore(world: &mut World, id: Id, other: Id) {
    let id =
        world.select(|install| install.is_honest() && install.saved.is_some()).pop().unwrap_or(id);
    match world.installs[id].saved.take() {
        Some(saved) => world.restore(id, saved).await,
        None => world.save(id).await,
    }
    world.talk(id, other).await;
}

pub(super) async fn revise_trust(world: &mut World, id: Id, other: Id) {
    let decision =
        world.pick(&[TrustDecision::Accept, TrustDecision::Reject, TrustDecision::Reject]);
    if world.chance(0.5) {
        world.set_account_trust(id, world.user(other), decision).await;
    } else {
        world.set_device_trust(id, other, decision).await;
    }
    world.talk(id, other).await;
}

pub(super) async fn block(world: &mut World, id: Id, other: Id) {
    world.block(id, world.user(other)).await;
    world.talk(id, other).await;
    if world.chance(0.5) {
        world.unblock(id, world.user(other)).await;
    }
}

pub(super) async fn wait_for_sync(world: &mut World, id: Id, _: Id) {
    world.wait_for_sync(id).await;
    world.sync(id).await;
}
