//! What the carrier, lying servers, hostile peers and thieves do.

use oncekey_client::{TrustDecision, internal::ListChange};
use oncekey_types::{AccessKey, ByteString, PreKeyKind, Seq};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::users;
use crate::{
    clock::{HOUR, MINUTE},
    forger,
    ledger::{Cause, Id, Posted, User},
    packet::{Acks, Body, Content, Packet, Payload, Transmission, VERSION},
    servers::{Conditions, LieKind},
    world::{Faults, Owner, UNKNOWN_SENDER, World},
};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Forgery {
    Message,
    /// It begins a session, and has nothing to show.
    EmptyMessage,
    UndecryptableMessage,
    Notice,
    /// It asks again for every message that the carrier has seen.
    ResendRequest,
}

const FORGERIES: [Forgery; 5] = [
    Forgery::Message,
    Forgery::EmptyMessage,
    Forgery::UndecryptableMessage,
    Forgery::Notice,
    Forgery::ResendRequest,
];

pub(super) async fn replay_envelopes(world: &mut World, id: Id, _: Id) {
    for posted in world.ledger.envelopes.sample(&mut world.rng, 8) {
        world.installs[posted.to].mailbox.push(posted.bytes.clone());
    }
    world.turn(id).await;
}

fn begin_lie(world: &mut World, about: User, kind: LieKind) {
    world.faults.servers = Conditions::lying(about, kind);
    println!("  {:?}", world.faults.servers);
}

/// Some lies go on during the next steps.
fn maybe_end_lie(world: &mut World) {
    if world.chance(0.7) {
        println!("  the servers are honest again");
        world.faults.servers = Conditions::default();
    }
}

pub(super) async fn show_false_keys(world: &mut World, id: Id, other: Id) {
    let impostor = world.account(world.user(other), Owner::Impostor).await;
    begin_lie(world, world.user(other), LieKind::FalseKeys);
    if world.chance(0.5) {
        let forgery = world.pick(&FORGERIES);
        forge(world, impostor, id, forgery).await;
        forge(world, impostor, id, Forgery::Message).await;
        world.turn(id).await;
    }
    if world.chance(0.7) {
        world.write(id, other).await;
    }
    maybe_end_lie(world);
}

pub(super) async fn tell_other_lie(world: &mut World, id: Id, other: Id) {
    let kind = world.pick(&[
        LieKind::SpoiledProof,
        LieKind::RefusedAccessKey,
        LieKind::OldDeviceList,
        LieKind::OldBundles,
        LieKind::PooledPrekey,
    ]);
    begin_lie(world, world.user(other), kind);
    if matches!(kind, LieKind::OldBundles | LieKind::PooledPrekey) {
        world.end_sessions(id, world.user(other)).await;
        world.write(id, other).await;
    } else {
        let [from, to] = world.pick(&[[id, other], [other, id]]);
        world.write(from, to).await;
    }
    maybe_end_lie(world);
}

/// The servers put a new device on a list of their own. They know its public keys, but not the
/// secret that ends its code.
pub(super) async fn deceive_new_device(world: &mut World, id: Id, other: Id) {
    let Some(new) = users::add_device(world, id).await else { return };
    let impostor = world.account(world.user(id), Owner::Impostor).await;
    let code = world.pairing_code(new).await.to_string();
    let (prefix, encoded) = code.split_once(':').unwrap();
    let mut guess = ByteString::from_text(encoded).unwrap();
    *guess.0.last_mut().unwrap() ^= 1;
    world.add_device(impostor, &format!("{prefix}:{}", guess.to_text()).parse().unwrap()).await;

    if world.chance(0.5) {
        // The device seems to be its user's only one.
        let only = ListChange::Add(Box::new(world.installs[new].keys.listed(world.now())));
        let list =
            world.installs[impostor].keys.next_device_list(None, &only, world.now()).unwrap();
        *world.installs[new].link.false_own_list.lock() = list.map(|list| list.to_wire());
    }
    let lie = Conditions::lying(world.user(id), LieKind::FalseOwnAccount);
    let before = std::mem::replace(&mut world.faults.servers, lie);
    world.ledger.rolled_back.insert(world.user(id));
    world.sync(new).await;
    world.pass(MINUTE).await;
    world.sync(impostor).await;
    world.post(impostor).await;
    world.turn(new).await;
    world.contact_code(new).await;
    world.compare_safety_numbers(new, other).await;
    world.send(new, &[world.user(other)]).await;
    world.post(new).await;
    world.faults.servers = before;
}

pub(super) async fn write_as_unknown_sender(world: &mut World, id: Id, _: Id) {
    let sender = world.account(UNKNOWN_SENDER, Owner::UnknownSender).await;
    for _ in 0..3 {
        let forgery = world.pick(&FORGERIES);
        forge(world, sender, id, forgery).await;
        world.turn(id).await;
    }
}

/// The identity key of `other` leaks, without its prekeys, sessions or token. The carrier helps the
/// attacker.
pub(super) async fn use_leaked_key(world: &mut World, id: Id, other: Id) {
    let before = world.faults.drops_receipts;
    world.faults.drops_receipts = world.chance(0.7);
    world.talk(id, other).await;
    world.faults.drops_receipts = before;
    world.installs[other].has_leaked_key = true;
    world.ledger.causes.insert((world.user(id), Cause::ForgedSession { from: other, to: id }));
    for _ in 0..3 {
        let forgery = world.pick(&FORGERIES);
        forge(world, other, id, forgery).await;
    }
    world.turn(id).await;
    let time = world.pick(&[MINUTE, 2 * HOUR]);
    world.pass(time).await;
    world.write(id, other).await;
}

/// A thief uses an unlocked device, before and after its user removes it.
pub(super) async fn use_stolen_device(world: &mut World, id: Id, other: Id) {
    let Some(stolen) = users::secondary_device(world, id, other).await else { return };
    // A device that still waits for its contacts, or whose envelopes get lost, can do little harm.
    let faults = std::mem::take(&mut world.faults);
    world.sync(stolen).await;
    world.pass(2 * HOUR).await;
    world.turn_all_of(world.user(stolen)).await;
    println!("  {} is stolen", world.name(stolen));
    world.installs[stolen].owner = Owner::Thief;
    for _ in 0..3 {
        misuse(world, stolen, other).await;
    }
    world.turn_all_of(world.user(stolen)).await;
    world.faults = faults;
    if world.chance(0.3) {
        return;
    }
    let primary = world.installs[stolen].primary;
    world.remove(primary, stolen).await;
    misuse(world, stolen, other).await;
    world.talk(primary, other).await;
    world.pass(11 * MINUTE).await;
    world.talk(stolen, other).await;
}

/// A theft ends only when its victim does what the guide says.
pub(super) async fn replace_compromised_devices(world: &mut World) {
    world.faults = Faults::default();
    for id in world.select(|install| install.is_compromised()) {
        let primary = world.installs[id].primary;
        if world.installs[id].removed.is_some() {
            continue;
        }
        if primary == id {
            let new = world.replacement_device(world.user(id)).await;
            world.reset_account_key(new).await;
        } else {
            world.remove(primary, id).await;
        }
    }
}

async fn misuse(world: &mut World, stolen: Id, other: Id) {
    let peer = world.user(other);
    match world.rng.random_range(0..4) {
        0 => {
            let impostor = world.account(peer, Owner::Impostor).await;
            let before = std::mem::replace(
                &mut world.faults.servers,
                Conditions::lying(peer, LieKind::FalseKeys),
            );
            world.ledger.causes.insert((peer, Cause::Attack));
            // To verify false keys is to reject the true ones.
            world.note_decision(stolen, peer, TrustDecision::Reject);
            world.scan(stolen, impostor).await;
            world.faults.servers = before;
        }
        1 => {
            world.account(UNKNOWN_SENDER, Owner::UnknownSender).await;
            world.send(stolen, &[UNKNOWN_SENDER]).await;
        }
        2 => _ = world.toggle_block(stolen, peer).await,
        _ => world.rotate_access_key(stolen).await,
    }
    world.post(stolen).await;
}

/// Writes a packet by hand, with the identity key of `from`.
async fn forge(world: &mut World, from: Id, to: Id, forgery: Forgery) -> Option<()> {
    println!("  {forgery:?} is forged with the key of {}", world.name(from));
    world.ledger.causes.insert((world.user(from), Cause::Attack));
    let transmission = Transmission { id: world.rng.random(), number: 1, sent_at: world.now() };
    let body = match forgery {
        Forgery::Notice => Body::Notice { transmission },
        Forgery::ResendRequest => {
            let seen = world
                .ledger
                .envelopes
                .iter()
                .filter(|posted| posted.from == to && posted.to == from);
            let unreadable = seen.filter_map(|posted| match posted.packet.body {
                Body::Message { transmission, .. } => Some((transmission.id, transmission.number)),
                _ => None,
            });
            Body::Reply { receipts: Vec::new(), unreadable: unreadable.collect(), answer: None }
        }
        Forgery::Message | Forgery::EmptyMessage | Forgery::UndecryptableMessage => {
            let fetched =
                world.servers.bundle(&world.installs[to].address, &[PreKeyKind::MlKem1024]).await?;
            let bundle = forger::parse_bundle(&world.installs[to].keys, &fetched);
            let id = world.compose(from, &[world.user(to)]);
            let content = Content { id: &id, body: &world.ledger.messages[&id].body };
            let content = (forgery == Forgery::Message).then_some(content);
            let payload = Payload {
                id: transmission.id,
                content,
                sync: None,
                sent_at: transmission.sent_at,
                acks: Acks::default(),
                expires_at: None,
            };
            let mut ciphertext =
                forger::begin_session(&world.installs[from].keys, bundle, &payload, world.now())?;
            ciphertext.handshake.take_if(|_| forgery == Forgery::UndecryptableMessage);
            if world.installs[from].has_leaked_key {
                world.ledger.forged_sessions.insert(ciphertext.session);
            }
            Body::Message { transmission, ciphertext }
        }
    };
    let access_key = match world.installs[from].owner {
        Owner::UnknownSender => Some(world.contact_code(from).await?.access_key.key),
        Owner::Impostor => Some(AccessKey::from_bytes(world.rng.random())),
        Owner::User | Owner::Thief => None,
    };
    let list = Seq(world.pick(&[1, 1, 1, 1, 1, 1, 1, 99]));
    let packet = Packet {
        version: VERSION,
        list,
        access_key,
        pairing_proof: None,
        body,
        access_key_version: 0,
    };
    let bytes = forger::seal(&world.installs[from].keys, &world.installs[to].keys, &packet);
    world.carry(Posted { from, to, message: None, packet, bytes });
    Some(())
}
