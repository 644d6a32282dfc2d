//! Messages that are withdrawn, and devices that are switched off or appear later.

use oncekey_client::{Cancellation, Messenger};

use crate::{
    clock::{DAY, HOUR, MINUTE},
    ledger::{Id, Posted},
    packet::Body,
    servers::{Conditions, LieKind, Outage},
    world::{Owner, Scenario, USERS, World},
};

pub(super) async fn cancel(world: &mut World, id: Id, other: Id) {
    let (message, _) = world.send(id, &[world.user(other)]).await;
    if !world.installs[id].memory.written.contains(&message) {
        return;
    }
    if world.chance(0.5) {
        world.post(id).await;
    }
    let cancel = async |messenger: &Messenger| messenger.cancel(&message).await;
    let Some(outcome) = world.insist(id, &format!("cancels {message}"), cancel).await else {
        return;
    };
    if outcome == Cancellation::NeverSent && !world.ledger.messages[&message].sent_to.is_empty() {
        world.violation(id, "denies that it has sent a cancelled message");
    }
    let deliveries = world.messenger(id).unconfirmed_deliveries(&message).await.unwrap();
    if deliveries.iter().any(|delivery| delivery.reason.is_none()) {
        world.violation(id, "still waits for a receipt of a cancelled message");
    }
    world.ledger.message_mut(&message).cancelled_for.extend(USERS);
    world.installs[id].memory.withdrawn.insert(message);
}

/// A message outlives its lifetime in the outbox or in the mailbox.
pub(super) async fn let_expire(world: &mut World, id: Id, other: Id) {
    let to = [world.user(other)];
    let message = world.compose(id, &to);
    let body = world.ledger.messages[&message].body.clone();
    world.ledger.message_mut(&message).lifetime = 5 * MINUTE;
    world.note_naming(id, to[0]);
    let send = async |messenger: &Messenger| {
        messenger.send_with_lifetime(&message, &to, &body, 5 * MINUTE).await
    };
    if world.insist(id, &format!("sends {message} with a lifetime"), send).await.is_none() {
        return;
    }
    world.expect_delivery(&message);
    if world.chance(0.5) {
        world.post(id).await;
    }
    world.pass(HOUR).await;
    world.installs[id].memory.withdrawn.insert(message.clone());
    let knows_the_time = world.sync(other).await.is_some();
    world.post(id).await;
    world.turn(other).await;
    if knows_the_time && world.installs[other].screen.messages.contains(&message) {
        world.violation(other, "shows a message that has expired");
    }
}

/// A device is off for weeks, while another one writes to it.
pub(super) async fn leave_device_off(world: &mut World, id: Id, other: Id) {
    for _ in 0..4 {
        world.send(id, &[world.user(other)]).await;
    }
    // An interrupted loop would leave first transmissions, or envelopes of the other device, for
    // later.
    let interruptions = std::mem::take(&mut world.faults.interruptions);
    while world.turn(id).await.is_some_and(|envelopes| envelopes > 0) {}
    let first = world.ledger.envelopes.len();
    let pauses = [2 * HOUR, 2 * DAY, 9 * DAY, 20 * DAY];
    let reports_before = reports_about(world, id, other);
    for pause in pauses {
        world.pass(pause).await;
        world.sync(id).await;
        world.post(id).await;
        world.read(id).await;
    }
    world.faults.interruptions = interruptions;

    // What was lost earlier may be sent again once, so only further copies count.
    let mut messages = Vec::from_iter(world.ledger.envelopes[first..].iter().filter_map(
        |Posted { to, packet, .. }| match &packet.body {
            Body::Message { transmission, .. } if *to == other => Some(transmission.id),
            _ => None,
        },
    ));
    let envelopes = messages.len();
    messages.sort_unstable();
    messages.dedup();
    if envelopes - messages.len() > pauses.len() {
        world.violation(id, "sends copies of each message to a silent device");
    }
    if reports_about(world, id, other) > reports_before + 1 {
        world.violation(id, "reports a silent device more than once");
    }
}

fn reports_about(world: &World, id: Id, silent: Id) -> usize {
    let reports = world.installs[id].screen.silent_devices.iter();
    reports.filter(|device| **device == world.installs[silent].address).count()
}

/// A message stays open for a device that is off, and then the account gains another device. The
/// sender cannot tell that one from a thief's.
pub(super) async fn add_device_after_delivery(world: &mut World, id: Id, other: Id) {
    let Some(off) = super::users::secondary_device(world, other, id).await else { return };
    let primary = world.installs[off].primary;
    world.talk(id, primary).await;

    // Either condition keeps the sender from confirming its copy of the list.
    let before = world.faults.servers;
    let false_keys = Conditions::lying(world.user(other), LieKind::FalseKeys);
    let stale_lie = Conditions { outage: Some(Outage::CutOffWith(0)), ..false_keys };
    let outage = Conditions { outage: Some(Outage::AllNodes), ..Conditions::default() };
    world.pass(2 * HOUR).await;
    if world.chance(0.3) {
        world.faults.servers = outage;
    }
    world.send(id, &[world.user(other)]).await;
    world.post(id).await;
    world.faults.servers = before;
    world.turn(primary).await;

    // The receipt may wait in the mailbox until the list has changed.
    if world.chance(0.7) {
        world.turn(id).await;
    }
    world.pass(2 * HOUR).await;
    if world.scenario == Scenario::Attackers {
        world.account(world.user(other), Owner::Impostor).await;
        world.faults.servers = stale_lie;
        world.sync(id).await;
        world.faults.servers = before;
    }
    super::users::pair(world, primary, id).await;
    world.turn(id).await;
}

/// One of the sender's devices is off and lacks a message, and then the account gains another.
pub(super) async fn add_own_device_after_delivery(world: &mut World, id: Id, other: Id) {
    let Some([primary, second, _off]) = three_devices(world, id).await else { return };
    let [sender, reader] = world.pick(&[[primary, second], [second, primary]]);
    if world.quiet_user == Some(world.user(sender)) {
        return;
    }

    world.write(sender, other).await;
    if sender != primary || world.chance(0.5) {
        world.turn(reader).await;
    }
    world.turn(sender).await;

    let number = world.installs[primary].address.device().0 + world.pick(&[2, 3]);
    let Some(new) = world.pair(primary, number).await else { return };
    world.post(primary).await;
    world.sync(new).await;
    world.pass(11 * MINUTE).await;
    world.come_online(sender).await;
}

/// A message stays open for a device that is off, and then a device that had logged out returns
/// from its backup. The first device needs no new list for that.
pub(super) async fn return_after_logout(world: &mut World, id: Id, other: Id) {
    let Some([primary, second, _off]) = three_devices(world, other).await else { return };
    let [leaver, reader] = world.pick(&[[primary, second], [primary, second], [second, primary]]);

    // A sender who misses the logout still counts the device as listed, so it would not be new.
    let faults = std::mem::take(&mut world.faults);
    world.talk(id, leaver).await;
    world.turn_all_of(world.user(leaver)).await;
    world.save(leaver).await;
    if world.log_out(leaver).await.is_some() {
        for device in world.honest().repeat(2) {
            world.turn(device).await;
        }
        world.write(id, reader).await;
        world.turn(id).await;
        Box::pin(log_in_from_backup(world, leaver)).await;
        world.turn(id).await;
        world.write(id, leaver).await;
    }
    world.faults = faults;
}

async fn log_in_from_backup(world: &mut World, id: Id) {
    let saved = world.installs[id].saved.take().unwrap();
    world.restore_backup(id, saved).await;
    let primary = world.installs[id].primary;
    if primary != id {
        let code = world.pairing_code(id).await;
        world.add_device(primary, &code).await;
    }

    let install = &mut world.installs[id];
    install.logged_out = None;
    install.has_returned = true;
    install.appeared = world.ledger.envelopes.len();
    world.post(primary).await;
    world.come_online(id).await;
}

/// The first device of the user of `id`, and two others, which are paired now if they are missing.
async fn three_devices(world: &mut World, id: Id) -> Option<[Id; 3]> {
    let user = world.user(id);
    let primary = world.installs[id].primary;
    for offset in [1, 2] {
        let number = world.installs[primary].address.device().0 + offset;
        let has_number = |own: &Id| world.installs[*own].address.device().0 == number;
        if !world.devices_of(user).iter().any(has_number) {
            let new = world.pair(primary, number).await?;
            world.post(primary).await;
            world.sync(new).await;
            world.pass(MINUTE).await;
            world.turn_all_of(user).await;
        }
    }

    let mut others = world.devices_of(user).into_iter().filter(|own| *own != primary);
    Some([primary, others.next()?, others.next()?])
}
