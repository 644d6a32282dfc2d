//! Prekeys are published, used up and replaced.

use crate::{
    clock::MINUTE,
    ledger::{Id, User},
    servers::{Conditions, Loss},
    world::{Owner, World},
};
use oncekey_types::PreKeyKind;

fn lose_uploads(world: &World, id: Id) {
    world.installs[id].link.set(Conditions { loss: Some(Loss::Uploads), ..Conditions::default() });
}

/// Takes a one-time prekey of the device, and returns whether there was one.
async fn take_prekey(world: &World, id: Id) -> bool {
    let bundle = world.servers.bundle(&world.installs[id].address, &[PreKeyKind::X25519]).await;
    bundle.is_some_and(|bundle| bundle.one_time_prekeys.iter().any(|slot| slot.prekey.is_some()))
}

/// A first device must work although it cannot fill its pools.
pub(super) async fn install_on_bad_link(world: &mut World, user: User) {
    let id = world.install(user, 1, Owner::User).await;
    let messenger = world.messenger(id);
    lose_uploads(world, id);
    if Box::pin(messenger.sync()).await.is_ok() {
        world.violation(id, "does not report that its uploads are lost");
    }
    if messenger.contact_code().await.is_err() || !take_prekey(world, id).await {
        world.violation(id, "cannot be written to before its pools are full");
    }
}

/// The message that is on its way must still arrive.
pub(super) async fn rotate_signed_prekey(world: &mut World, id: Id, other: Id) {
    let current = async |world: &World| {
        Some(
            world
                .servers
                .bundle(&world.installs[id].address, &[PreKeyKind::X25519])
                .await?
                .signed_prekey?
                .id,
        )
    };
    world.send(other, &[world.user(id)]).await;
    let before = current(world).await;
    let rotated = world.insist(id, "rotates its signed prekey", async |messenger| {
        messenger.rotate_signed_prekey().await
    });
    if rotated.await.is_some() && current(world).await <= before {
        world.violation(id, "has not replaced its signed prekey");
    }
    world.talk(id, other).await;
}

/// Attackers empty the pool. A first message must make the device refill it without a sync, even if
/// its first upload is lost.
pub(super) async fn drain_pool(world: &mut World, id: Id, other: Id) {
    // A restart would end the refill, and the application would sync.
    let faults = std::mem::take(&mut world.faults);
    let is_healthy = world.sync(id).await.is_some();
    while take_prekey(world, id).await {}
    world.end_sessions(other, world.user(id)).await;
    let earlier = Vec::from_iter(world.ledger.first_sessions.values().copied());
    let (message, _) = world.send(other, &[world.user(id)]).await;
    world.post(other).await;
    // The sender may instead answer in the session of an envelope that it has held.
    let mut sessions = world.ledger.first_sessions.iter();
    let is_first = sessions.any(|((_, to), session)| *to == id && !earlier.contains(session));
    world.turn(id).await;
    if is_healthy && is_first && world.installs[id].screen.messages.contains(&message) {
        if world.chance(0.5) {
            lose_uploads(world, id);
            world.pass(MINUTE).await;
            world.installs[id].link.set(Conditions::default());
        }
        // An attempt that has begun to fail may take the first pause.
        world.pass(11 * MINUTE).await;
        world.pass(11 * MINUTE).await;
        if !take_prekey(world, id).await {
            world.violation(id, "does not refill its pool after a first message");
        }
    }
    world.sync(id).await;
    world.faults = faults;
}
