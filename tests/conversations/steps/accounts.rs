//! Contacts, devices and accounts come to their end, or lie idle.

use oncekey_client::Reason;

use super::users;
use crate::{
    clock::{HOUR, MINUTE},
    ledger::{Cause, Id, User},
    world::{Owner, World},
};

/// The oracle goes on demanding that a block holds, and that no replayed message is shown again.
pub(super) async fn forget(world: &mut World, id: Id, other: Id) {
    let peer = world.user(other);
    while world.read(id).await.is_none() {}
    world
        .insist(id, &format!("forgets {peer}"), async |messenger| messenger.forget(peer).await)
        .await;
    // A concurrent sync may have been looking the user up.
    world.messenger(id).forget(peer).await.unwrap();
    let contacts = world.messenger(id).contacts().await.unwrap();
    if contacts.iter().any(|contact| contact.user.as_str() == peer) || world.has_on_disk(id, peer) {
        world.violation(id, &format!("keeps a forgotten name: {peer}"));
    }
    note_forgetting(world, id, peer);
    let recorded =
        world.ledger.envelopes.iter().filter(|posted| posted.from == other && posted.to == id);
    world.installs[id].mailbox.extend(recorded.rev().take(4).map(|posted| posted.bytes.clone()));
}

fn note_forgetting(world: &mut World, id: Id, peer: User) {
    let devices = world.select(|install| install.user == peer);
    world.allow_name(world.user(id), peer);
    let is_blocked = world.known_block(id, peer).is_blocked;
    world.ledger.relation_mut(world.user(id), peer).has_forgotten_block |= is_blocked;

    let memory = &mut world.installs[id].memory;
    for users in [&mut memory.pinned, &mut memory.verified, &mut memory.deceived_about] {
        users.remove(peer);
    }
    memory.known_removed.retain(|device| !devices.contains(device));
    memory.met.retain(|device| !devices.contains(device));
    memory.key_changes.remove(peer);
    world.note_lost_sessions(id, peer);

    for written in world.ledger.messages.values_mut().filter(|written| written.from == id) {
        written.cancelled_for.insert(peer);
        // A waiting message that is only for the peer is cancelled, also for the own devices.
        if written.to == [peer].into() && written.sent_to.is_empty() {
            written.cancelled_for.insert(world.installs[id].user);
        }
    }
}

pub(super) async fn log_out(world: &mut World, id: Id, other: Id) {
    let Some(device) = users::secondary_device(world, id, other).await else { return };
    // Its last message may still be in the mailbox when the device is gone.
    if world.chance(0.5) && world.quiet_user != Some(world.user(device)) {
        world.talk(device, other).await;
        world.send(device, &[world.user(other)]).await;
    }
    if world.log_out(device).await.is_none() {
        return;
    }

    let primary = world.installs[device].primary;
    if world.chance(0.3) {
        world.remove(primary, device).await;
    } else if world.chance(0.5) {
        world.pair(primary, world.installs[device].address.device().0).await;
    }
}

/// The operator erases a user, and somebody registers the name again.
pub(super) async fn erase(world: &mut World, id: Id, other: Id) {
    let user = world.user(id);
    world.talk(id, other).await;
    let faults = std::mem::take(&mut world.faults);
    println!("  {user} is erased");
    world.pass(MINUTE).await;
    world.servers.erase(user).await;
    world.ledger.erasures.insert(user, world.now());
    world.ledger.causes.insert((user, Cause::NewAccountKey));
    // A restore would need the record of the erasure.
    world.cluster_backup = None;
    let erased = world.select(|install| install.user == user && install.owner != Owner::Impostor);
    let new = world.replacement_device(user).await;
    erased.into_iter().for_each(|old| world.note_removal(new, old));
    world.pass(11 * MINUTE).await;
    let (message, unsent) = world.send(other, &[user]).await;
    // The new device has no account yet.
    world.ledger.message_mut(&message).deliveries.remove(&new);
    if unsent.iter().all(|recipient| recipient.user.as_str() != user) {
        world.violation(other, "writes to an erased user without a warning");
    }
    if unsent
        .iter()
        .any(|recipient| recipient.user.as_str() == user && recipient.reason == Reason::NoKeys)
    {
        world.violation(other, "does not say that an account is gone");
    }
    world.account(user, Owner::User).await;
    world.pass(MINUTE).await;
    world.faults = faults;
}

/// The device syncs every hour, so that the next steps meet one that only polls.
pub(super) async fn idle(world: &mut World, id: Id, _: Id) {
    for _ in 0..3 {
        world.sync(id).await;
        world.pass(HOUR).await;
    }
}
