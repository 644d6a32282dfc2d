//! What the mailbox and the reader of a locked folder learn.

use std::collections::BTreeSet;

use oncekey_trust::protocol::encoding::decode;
use oncekey_x3dh::envelope;

use super::{trust::three, world::*};
use crate::{
    keystore::{StoreKey, StoreSecret},
    protocol::packet::{Body, Packet},
};

fn files_have(app: &App, secret: &[u8]) -> bool {
    std::fs::read_dir(&app.folder).unwrap().any(|entry| {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        bytes.windows(secret.len()).any(|window| window == secret)
    })
}

#[tokio::test]
async fn a_locked_folder_has_neither_the_names_nor_the_keys_of_peers() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let [friend, silent, stranger] = ["bartholomew/1", "silvester/1", "stanislaus/1"];
    let peers = [world.first(friend).await, world.first(silent).await, world.first(stranger).await];
    world.exchange(&alice, &peers[0]).await;

    // This fills the other tables: a silent device, an envelope in the outbox, and a held one.
    alice.send("to silvester", &["silvester"], "hello").await.unwrap();
    world.post(&alice).await;
    world.pass(2 * HOUR);
    let waiting = alice.outbox().await.unwrap().remove(0);
    world.write(&peers[2], "alice", "hello").await;
    world.post(&peers[2]).await;
    world.go_offline();
    world.collect(&alice).await;
    world.server.clear_faults();

    for _ in 0..2 {
        assert!(files_have(&alice, b"alice"));
        assert!(!files_have(&alice, &waiting.bytes[..64]));
        for peer in &peers {
            assert!(!files_have(&alice, peer.address().user()), "{}", peer.address());
            assert!(!files_have(&alice, peer.core.identity().as_bytes()), "{}", peer.address());
        }
        alice.change_secret(StoreSecret::Key(StoreKey::generate())).await.unwrap();
    }

    world.pass(HOUR);
    alice.sync().await.unwrap();
    world.settle(&[&alice, &peers[1], &peers[2]]).await;
    assert_eq!(read(&alice).await, ["stanislaus: hello"]);
    assert_eq!(read(&peers[1]).await, ["alice: hello"]);
    world.exchange(&alice, &peers[0]).await;
}

#[tokio::test]
async fn a_logout_says_nothing_about_the_messages_before_it() {
    let world = World::new();
    let (alice, _phone, laptop) = three(&world).await;
    world.write(&laptop, "alice", "the door code is 4711").await;
    world.post(&laptop).await;
    laptop.log_out().await.unwrap();
    world.post(&laptop).await;

    let notice = envelope::open(alice.core.device.local(), &world.take(&alice)[1]).unwrap();
    let packet: Packet = decode(&notice.body).unwrap();
    assert!(matches!(packet.body, Body::Logout { unused } if unused.is_empty()));
}

#[tokio::test]
#[ignore = "slow"]
async fn the_copy_for_an_own_device_has_the_size_of_the_other_envelopes() {
    let world = World::new();
    let phone = world.first("alice/1").await;
    let tablet = world.pair(&phone, "alice/2").await;
    let users = Vec::from_iter((0..16).map(|number| format!("{number:036}")));
    let mut others = Vec::new();
    for user in &users {
        others.push(world.first(&format!("{user}/1")).await);
    }
    let everybody = Vec::from_iter(others.iter().chain([&phone, &tablet]));

    let sizes = async |id: String, recipients: usize, bytes: usize| {
        phone.send(&id, &users[..recipients], vec![0; bytes]).await.unwrap();
        let page = phone.outbox().await.unwrap();
        world.settle(&everybody).await;
        BTreeSet::from_iter(page.iter().map(|envelope| envelope.bytes.len()))
    };
    for round in 0..2 {
        sizes(format!("first {round}"), 16, 0).await;
    }

    assert_eq!(sizes("four".into(), 4, 0).await, [2560].into());
    assert_eq!(sizes("all".into(), 16, 0).await, [8192].into());
    for bytes in (250..650).step_by(25) {
        assert_eq!(sizes(bytes.to_string(), 1, bytes).await.len(), 1, "{bytes} bytes");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_receipts_in_a_copy_do_not_make_it_stand_out() {
    let world = World::new();
    let (alice, phone, laptop) = three(&world).await;
    for number in 0..30 {
        world.write(&laptop, "alice", &number.to_string()).await;
    }
    world.post(&laptop).await;
    world.settle(&[&phone]).await;
    world.take(&alice);

    phone.send("after a burst", &["alice"], vec![0; 200]).await.unwrap();
    let page = phone.outbox().await.unwrap();
    assert_eq!(Vec::from_iter(page.iter().map(|envelope| envelope.bytes.len())), [8192; 2]);
}
