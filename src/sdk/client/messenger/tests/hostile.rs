//! Unknown senders, blocked users, and thieves of an identity key.

use oncekey_trust::protocol::{
    SessionId,
    encoding::{decode, encode},
};
use oncekey_types::{AccessKey, DeviceId, Seq};
use oncekey_x3dh::envelope;

use super::world::{App, DAY, HOUR, World, introduce, read, restore_backup, store_secret, unsent};
use crate::{
    Reason, Received, TrustEventKind,
    flows::os_random,
    protocol::{
        Device,
        packet::{Body, Ciphertext, MessageId, Packet, Transmission, VERSION},
    },
};

fn seal(from: &Device, to: &App, access_key: Option<AccessKey>, body: Body) -> Vec<u8> {
    let packet = encode(&Packet {
        version: VERSION,
        list: Seq(1),
        access_key,
        pairing_proof: None,
        body,
        access_key_version: 1,
    });
    envelope::seal(from.local(), to.address(), to.core.identity(), &packet, &mut os_random())
        .unwrap()
}

fn body_of(to: &App, envelope: &[u8]) -> Body {
    decode::<Packet>(&envelope::open(to.core.device.local(), envelope).unwrap().body).unwrap().body
}

fn transmission(world: &World) -> Transmission {
    Transmission { id: MessageId(rand::random()), number: 1, sent_at: world.now() }
}

fn garbage(world: &World, bytes: usize) -> Body {
    let ciphertext =
        Ciphertext { session: SessionId([0; 32]), handshake: None, bytes: vec![0; bytes] };
    Body::Message { transmission: transmission(world), ciphertext }
}

fn impostor(name: &str) -> Device {
    Device::generate(name.parse().unwrap(), DeviceId(1), None, &mut os_random())
}

#[tokio::test]
async fn receipts_travel_in_later_messages_so_that_dropping_replies_keeps_no_message_at_its_sender()
{
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    world.write(&alice, "bob", "secret").await;
    world.post(&alice).await;
    world.collect(&bob).await;
    world.write(&bob, "alice", "lost, with the reply").await;
    world.post(&bob).await;
    world.take(&alice);
    world.write(&bob, "alice", "answer").await;
    world.settle(&[&alice, &bob]).await;
    read(&alice).await;
    assert_eq!(alice.core.store.unfinished(), [""; 0]);
    assert!(!alice.core.store.keeps_a_finished_message());
}

#[tokio::test]
async fn an_old_message_goes_into_no_session_that_the_peer_has_begun_and_after_a_week_into_none() {
    for days in [6, 7] {
        let world = World::new();
        let (alice, bob) = world.conversation().await;
        world.write(&alice, "bob", "secret").await;
        world.post(&alice).await;
        let recorded = world.take(&bob).remove(0);
        world.pass(days * DAY);
        bob.end_sessions("alice").await.unwrap();
        world.write(&bob, "alice", "in a new session").await;
        let offered = bob.sessions().await.unwrap()[0].id;
        bob.receive(&recorded).await.unwrap();
        world.post(&bob).await;
        world.collect(&alice).await;
        world.post(&alice).await;

        let sessions =
            Vec::from_iter(world.take(&bob).iter().filter_map(|envelope| {
                match body_of(&bob, envelope) {
                    Body::Message { ciphertext, .. } => Some(ciphertext.session.0),
                    Body::Notice { .. } | Body::Logout { .. } | Body::Reply { .. } => None,
                }
            }));
        assert_eq!(sessions.len(), usize::from(days == 6));
        assert!(!sessions.contains(&offered));
        let lines = read(&alice).await;
        assert!(lines[0].contains("has replaced its session"));
        assert_eq!(lines.contains(&"undelivered to bob/1: Undecryptable".to_owned()), days == 7);

        world.pass(31 * DAY);
        alice.sync().await.unwrap();
        assert_eq!(
            alice.sessions().await.unwrap().len(),
            1 + sessions.len(),
            "replaced sessions expire"
        );
    }
}

#[tokio::test]
async fn a_user_who_was_never_written_to_gets_no_answer_that_the_application_does_not_see() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    let eve = world.first("eve/1").await;
    let key = Some(eve.contact_code().await.unwrap().access_key.key);
    let probe = async |body| {
        bob.receive(&seal(&eve.core.device, &bob, key, body)).await.unwrap();
        (world.post(&bob).await, read(&bob).await.len())
    };
    assert_eq!(probe(Body::Notice { transmission: transmission(&world) }).await, (0, 0));
    assert_eq!(probe(garbage(&world, 100)).await, (1, 1));
    assert_eq!(probe(Body::Notice { transmission: transmission(&world) }).await, (0, 0));

    world.write(&eve, "bob", "hello").await;
    let envelope = eve.outbox().await.unwrap().remove(0).bytes;
    let repeated = |number| {
        let Body::Message { transmission, ciphertext } = body_of(&bob, &envelope) else { panic!() };
        Body::Message { transmission: Transmission { number, ..transmission }, ciphertext }
    };
    assert_eq!(probe(repeated(1)).await, (1, 1));
    assert_eq!(probe(repeated(2)).await, (0, 0));
    world.pass(HOUR);
    assert_eq!(probe(repeated(14)).await, (0, 0));
    assert_eq!(probe(repeated(2)).await, (1, 0), "the first receipt may have been lost");
}

#[tokio::test]
async fn a_forged_notice_causes_no_request_whether_its_name_is_a_contact_or_not() {
    let world = World::new();
    let (alice, _bob) = world.conversation().await;
    world.server.take_calls();
    for name in ["bob", "carol", "alice"] {
        let notice = Body::Notice { transmission: transmission(&world) };
        alice
            .receive(&seal(&impostor(name), &alice, Some(AccessKey::from_bytes([1; 16])), notice))
            .await
            .unwrap();
        world.pass(40 * DAY);
        assert_eq!(world.post(&alice).await, 0);
    }
    assert_eq!(world.server.take_calls().len(), 0);
    assert_eq!(alice.core.store.unfinished(), [""; 0]);
}

#[tokio::test]
async fn made_up_senders_take_three_megabytes_and_one_request_each() {
    let world = World::new();
    let bob = world.without_fallback(world.first("bob/1").await).await;
    let size = || std::fs::metadata(bob.folder.path().join("keystore.sqlite3")).unwrap().len();
    let before = size();
    world.server.take_calls();
    for number in 0..45 {
        let key = Some(AccessKey::from_bytes([number; 16]));
        bob.receive(&seal(
            &impostor(&format!("nobody{number}")),
            &bob,
            key,
            garbage(&world, 40_000),
        ))
        .await
        .unwrap();
    }
    world.pass(DAY);
    assert_eq!(world.post(&bob).await, 0);
    assert_eq!(world.server.take_calls().len(), 45);
    assert!(size() - before < 3_500_000, "{}", size() - before);
}

#[tokio::test]
async fn with_the_fallback_a_made_up_sender_takes_two_requests_and_is_not_held() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    let key = Some(AccessKey::from_bytes([1; 16]));
    let forged = seal(&impostor("nobody"), &bob, key, garbage(&world, 100));
    world.server.take_calls();
    assert_eq!(bob.receive(&forged).await.unwrap(), Received::Refused(Reason::NotListed));
    assert_eq!(world.server.take_calls().len(), 2);
}

#[tokio::test]
async fn forged_envelopes_do_not_hide_the_access_key_in_a_true_one() {
    let world = World::new();
    let alice = world.first("alice/1").await;
    let bob = world.without_fallback(world.first("bob/1").await).await;
    world.write(&alice, "bob", "hello").await;
    world.post(&alice).await;
    world.go_offline();
    world.collect(&bob).await;
    for byte in 0..6 {
        let key = Some(AccessKey::from_bytes([byte; 16]));
        bob.receive(&seal(&impostor("alice"), &bob, key, garbage(&world, 100))).await.unwrap();
    }
    world.server.clear_faults();
    for _ in 0..3 {
        world.pass(bob.sync().await.unwrap());
    }
    assert_eq!(read(&bob).await[0], "alice: hello");
}

#[tokio::test]
async fn a_block_stops_messages_and_receipts_on_all_devices_until_it_ends() {
    let world = World::new();
    let (eve, phone) = world.conversation().await;
    let laptop = world.pair(&phone, "bob/2").await;
    let all = [&eve, &phone, &laptop];
    world.settle(&all).await;
    world.server.take_calls();
    phone.block("alice").await.unwrap();
    assert!(world.server.take_calls().is_empty());
    world.settle(&all).await;
    assert_eq!(world.write(&eve, "bob", "hello").await, []);
    assert_eq!(
        world.write(&laptop, "alice", "an automatic reply").await,
        unsent("alice", Reason::Blocked)
    );
    world.post(&eve).await;
    for device in [&phone, &laptop] {
        assert!(device.contact("alice").await.unwrap().is_blocked);
        assert_eq!(world.collect(device).await, [Received::Refused(Reason::Blocked)]);
    }
    world.settle(&[&phone, &laptop]).await;
    assert_eq!(world.take(&eve).len(), 0);

    laptop.unblock("alice").await.unwrap();
    world.settle(&all).await;
    world.pass(HOUR);
    world.settle(&all).await;
    assert_eq!(read(&phone).await.last().unwrap(), "alice: hello");

    phone.remove_device(2).await.unwrap();
    assert!(!phone.contact("alice").await.unwrap().is_blocked);
}

#[tokio::test]
async fn a_block_does_not_hide_that_a_verification_has_gone_with_its_device() {
    let world = World::new();
    let (eve, phone) = world.conversation().await;
    let laptop = world.pair(&phone, "bob/2").await;
    introduce(&laptop, &eve).await;
    world.settle(&[&laptop, &phone]).await;
    phone.block("alice").await.unwrap();

    phone.remove_device(2).await.unwrap();
    let mut events = phone.trust_events().await.unwrap();
    events.retain(|event| event.user.as_str() == "alice");
    assert_eq!(
        Vec::from_iter(events.iter().map(|event| &event.kind)),
        [&TrustEventKind::TrustRevised]
    );
}

#[tokio::test]
async fn a_block_from_before_the_pairing_reaches_the_first_device_and_its_restored_backup() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    let backup = phone.backup(store_secret()).await.unwrap();
    let laptop = world.install("bob/2").await;
    laptop.block("eve").await.unwrap();
    phone.add_device(&laptop.pairing_code().await.unwrap()).await.unwrap();
    laptop.sync().await.unwrap();
    world.pass(HOUR);
    world.settle(&[&phone, &laptop]).await;
    assert!(phone.contact("eve").await.unwrap().is_blocked);

    for backup in [phone.backup(store_secret()).await.unwrap(), backup] {
        laptop.block("mallory").await.unwrap();
        world.post(&laptop).await;
        world.take(&phone);
        let restored = restore_backup(&world, backup).await;
        world.settle(&[&restored, &laptop]).await;
        assert!(restored.contact("mallory").await.unwrap().is_blocked);
    }
}

#[tokio::test]
async fn servers_that_deny_the_user_do_not_make_a_first_device_of_one_that_is_being_paired() {
    let world = World::new();
    let laptop = world.install("bob/2").await;
    laptop.pairing_code().await.unwrap();
    assert!(matches!(laptop.sync().await, Err(crate::Error::NotPaired)));
    assert_eq!(laptop.reset_account_key().await.unwrap(), None);
    laptop.sync().await.unwrap();
}
