//! Contacts, devices and accounts come to their end, or lie idle.

use oncekey_client::{Error, Reason};

use super::users;
use crate::{
    clock::{HOUR, MINUTE},
    ledger::{Id, User},
    world::{Owner, USERS, World},
};

/// The oracle goes on demanding that a block holds, and that no replayed message is shown again.
pub(super) async fn forget(world: &mut World, id: Id, other: Id) {
    let peer = world.user(other);
    world.talk(id, other).await;
    while world.read(id).await.is_none() {}
    world
        .insist(id, &format!("forgets {peer}"), async |messenger| messenger.forget(peer).await)
        .await;
    // A concurrent sync may have been looking the user up.
    world.messenger(id).forget(peer).await.unwrap();
    let contacts = world.messenger(id).contacts().await.unwrap();
    if contacts.iter().any(|contact| contact.user.as_str() == peer) || has_on_disk(world, id, peer)
    {
        world.violation(id, &format!("keeps a forgotten name: {peer}"));
    }
    note_forgetting(world, id, peer);
    let recorded =
        world.ledger.envelopes.iter().filter(|posted| posted.from == other && posted.to == id);
    world.installs[id].mailbox.extend(recorded.rev().take(4).map(|posted| posted.bytes.clone()));
    world.talk(id, other).await;
}

fn note_forgetting(world: &mut World, id: Id, peer: User) {
    let devices = world.select(|install| install.user == peer);
    world.allow_name(world.user(id), peer);
    world.ledger.may_give_up = true;
    let memory = &mut world.installs[id].memory;
    for users in [&mut memory.pinned, &mut memory.verified, &mut memory.deceived_about] {
        users.remove(peer);
    }
    for known in [&mut memory.known_removed, &mut memory.rejected, &mut memory.sessions] {
        known.retain(|device| !devices.contains(device));
    }
    for message in &memory.written {
        world.ledger.forgotten_recipients.entry(message.clone()).or_default().insert(peer);
    }
    let own = world.ledger.messages.iter_mut().filter(|(_, written)| written.from == id);
    for (message, written) in own {
        written.expected.retain(|device| !devices.contains(device));
        // A waiting message that is only for the peer is cancelled, also for the own devices.
        if written.to == [peer].into() && !world.ledger.sent_to.contains_key(message) {
            written.expected.clear();
        }
    }
}

/// Random bytes can spell a short name, so this looks only for the long ones.
fn has_on_disk(world: &World, id: Id, name: User) -> bool {
    let mut files = std::fs::read_dir(&world.installs[id].folder).unwrap().map(Result::unwrap);
    name.len() >= 5
        && files.any(|file| {
            String::from_utf8_lossy(&std::fs::read(file.path()).unwrap()).contains(name)
        })
}

pub(super) async fn log_out(world: &mut World, id: Id, other: Id) {
    let Some(device) = users::secondary_device(world, id, other).await else { return };
    world.talk(device, other).await;
    if world.insist(device, "logs out", async |messenger| messenger.log_out().await).await.is_none()
    {
        return world.violation(device, "cannot log out");
    }
    let messenger = world.messenger(device);
    for envelope in messenger.outbox().await.unwrap() {
        let posted = world.check_envelope(device, &envelope);
        world.carry(posted);
    }
    let is_ended = matches!(Box::pin(messenger.sync()).await, Err(Error::LoggedOut));
    if !is_ended || USERS.into_iter().any(|user| has_on_disk(world, device, user)) {
        world.violation(device, "keeps its key store after a logout");
    }
    // From here on, the oracle demands that nobody writes to it.
    world.installs[device].removed = Some(world.now());
    world.pass(11 * MINUTE).await;
    world.turn(other).await;
    let (_, unsent) = world.send(other, &[world.user(device)]).await;
    if unsent
        .iter()
        .any(|recipient| matches!(recipient.reason, Reason::LoggedOut | Reason::NotRegistered))
    {
        world.violation(other, "warns of a device that has logged out");
    }
    world.post(other).await;
    world.installs[device].removed = None;
    world.remove(device).await;
}

/// The operator erases a user, and somebody registers the name again.
pub(super) async fn erase(world: &mut World, id: Id, other: Id) {
    let user = world.user(id);
    world.talk(id, other).await;
    let faults = std::mem::take(&mut world.faults);
    println!("  {user} is erased");
    world.servers.erase(user).await;
    // A restore would need the record of the erasure.
    world.cluster_backup = None;
    let erased = world.select(|install| install.user == user && install.owner != Owner::Impostor);
    let new = world.replacement_device(user).await;
    erased.into_iter().for_each(|old| world.note_removal(new, old));
    world.pass(11 * MINUTE).await;
    let (_, unsent) = world.send(other, &[user]).await;
    if unsent.iter().all(|recipient| recipient.user.as_str() != user) {
        world.violation(other, "writes to an erased user without a warning");
    }
    world.account(user, Owner::User).await;
    world.installs[new].added = world.now();
    world.pass(MINUTE).await;
    world.faults = faults;
    world.talk(new, other).await;
}

/// The device syncs every hour, so that the next steps meet one that only polls.
pub(super) async fn idle(world: &mut World, id: Id, _: Id) {
    for _ in 0..3 {
        world.sync(id).await;
        world.pass(HOUR).await;
    }
}
