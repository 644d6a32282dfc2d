//! A later version can add fields to a packet. A packet that this version cannot read is reported
//! to both users.

use oncekey_trust::protocol::{
    PeerDevice, Reason,
    encoding::{decode, encode},
};
use oncekey_x3dh::envelope;

use super::world::{App, DAY, World, read};
use crate::{
    flows::os_random,
    keystore::Durability,
    messenger::Received,
    protocol::packet::{Acks, Body, Content, Packet, Payload, VERSION},
};

/// The packet that `from` has in its outbox.
async fn packet(world: &World, from: &App, to: &App) -> Vec<u8> {
    world.post(from).await;
    envelope::open(to.core.device.local(), &world.take(to)[0]).unwrap().body.to_vec()
}

async fn deliver(from: &App, to: &App, packet: &[u8]) -> Received {
    let local = from.core.device.local();
    let identity = to.core.identity();
    let sealed = envelope::seal(local, to.address(), identity, packet, &mut os_random());
    to.receive(&sealed.unwrap()).await.unwrap()
}

#[tokio::test]
async fn fields_at_the_end_of_a_packet_and_of_its_payload_are_ignored() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "to be replaced").await;
    let mut packet: Packet = decode(&packet(&world, &alice, &bob).await).unwrap();
    let Body::Message { transmission, ciphertext } = &mut packet.body else { panic!() };

    let user = bob.core.user().clone();
    let identity = *bob.core.identity();
    let peer = PeerDevice { user, device: bob.address().device(), identity };
    let session = alice.core.store.transact(Durability::Synced, |tx| tx.current_session(&peer));
    let content = Some(Content { id: "1".into(), body: "hello".into() });
    let payload = encode(&(
        Payload {
            id: transmission.id,
            content,
            sync: None,
            sent_at: transmission.sent_at,
            acks: Acks::default(),
            expires_at: None,
        },
        "a later field",
    ));
    ciphertext.bytes = session.unwrap().unwrap().ratchet.encrypt(&payload, &mut os_random());

    assert_eq!(
        deliver(&alice, &bob, &encode(&(packet, "a later field"))).await,
        Received::Decrypted
    );
    assert_eq!(read(&bob).await, ["alice: hello"]);
}

#[tokio::test]
async fn both_users_learn_of_a_packet_of_another_version() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "hello").await;
    let mut packet = packet(&world, &alice, &bob).await;
    packet[0] = VERSION + 1;
    assert_eq!(deliver(&alice, &bob, &packet).await, Received::Refused(Reason::NewerVersion));
    assert_eq!(read(&bob).await, ["unreadable: NewerVersion"]);
    assert_eq!(world.post(&bob).await, 0, "there is no receipt");
    for _ in 0..32 {
        world.pass(DAY);
        world.post(&alice).await;
    }
    assert_eq!(read(&alice).await, ["silent: bob/1", "undelivered to bob: Expired"]);
}
