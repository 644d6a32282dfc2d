//! Crashes of a device, and what is left in its files.

use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use zeroize::Zeroizing;

use super::*;
use crate::{
    keystore::{CrashPoint, OneTimePreKeyRecord},
    protocol::{Lifetimes, Signing, WriteOutcome},
};

#[tokio::test]
async fn a_replayed_message_is_delivered_once_also_after_a_crash() {
    for (one_time_prekeys, point) in [
        (0, CrashPoint::BeforeCommit),
        (0, CrashPoint::AfterCommit),
        (1, CrashPoint::BeforeCommit),
        (1, CrashPoint::AfterCommit),
    ] {
        let world = World::new();
        let folder = tempfile::tempdir().unwrap();
        let alice = world.device("alice", 1);
        let bob = world.device_in(folder.path(), "bob");
        bob.publish(one_time_prekeys).await.unwrap();
        let outgoing = first_message(&alice, "bob").await;
        assert_eq!(outgoing.session.one_time_prekey.is_some(), one_time_prekeys > 0);
        *bob.core.store.crash_at.lock() = Some(point);
        let error = receive_error(&bob, &outgoing.message);
        assert!(matches!(error, ReceiveError::Store(_)), "{point:?}: {error}");

        // Copied, because closing the store would clean up: a process that dies does not.
        let folder = copy_of(folder.path());
        let bob = world.reopen(folder.path());
        let is_done = point == CrashPoint::AfterCommit;
        assert_eq!(bob.session(outgoing.session.id).unwrap().is_some(), is_done, "{point:?}");
        if !is_done {
            open(&bob, &outgoing);
        }
        open_again(&bob, &outgoing);
        for key in [EPHEMERAL - 32, EPHEMERAL] {
            // The same point to a careless X25519, and other bytes to a careless list of
            // duplicates.
            let mut replay = outgoing.message.clone();
            replay[key + 31] ^= 0x80;
            receive_error(&bob, &replay);
        }
    }
}

/// Runs `write` until it succeeds. SQLite asks before every few of its instructions whether to go
/// on, so each try can be stopped one place later. Then every row must be what it was.
async fn interrupt(name: &str, store: &SqliteKeyStore, write: impl AsyncFn() -> bool) {
    let before = store.rows();
    let mut stopped = 0;
    loop {
        store.stop_after(Some(stopped));
        let is_done = write().await;
        store.stop_after(None);
        if is_done {
            break;
        }
        assert_eq!(store.rows(), before, "{name}, stopped at place {stopped}");
        stopped += 1;
    }
    assert!(stopped > 2, "{name} was stopped {stopped} times only");
    assert_ne!(store.rows(), before, "{name} does something");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_key_store_changes_whole_or_not_at_all() {
    let world = World::new();
    let alice = world.device("alice", 1);
    let user = User::new(&world, "bob");
    let bob = user.device(1).await;
    let outgoing = first_message(&alice, "bob").await;
    let receive = async || bob.receive_offline(&outgoing.message, b"ad").is_ok();
    interrupt("accept", &bob.core.store, receive).await;
    interrupt("reseal", &bob.core.store, async || bob.core.store.change_secret(&unlock()).is_ok())
        .await;
    interrupt("erase", &bob.core.store, async || bob.erase_keys(outgoing.session.id).is_ok()).await;

    let now = world.clock.now();
    let lifetimes = &Lifetimes::default();
    let signing = Signing { now, time: now, lifetimes, rng: &mut os_random() };
    let rotation = bob.core.device.rotate(&bob.core.store.state().unwrap(), signing).unwrap();
    interrupt("stage", &bob.core.store, async || bob.core.store.stage(&rotation).is_ok()).await;
    let record_outcome = async || {
        bob.core.store.record_outcome(&rotation.write, &WriteOutcome::Accepted, now).is_ok()
    };
    interrupt("record_outcome", &bob.core.store, record_outcome).await;
    world.clock.pass_days(30);
    interrupt("purge", &bob.core.store, async || bob.core.drop_expired_secrets().await.is_ok())
        .await;
    interrupt("discard", &bob.core.store, async || bob.discard_prekeys().await.is_ok()).await;

    user.device(2).await;
    let refresh = async || alice.refresh_device_list(bob.user()).await.is_ok();
    interrupt("pin", &alice.core.store, refresh).await;
    world.server.forget("bob");
    User::new(&world, "bob").device(1).await;
    fetch(&alice, "bob").await.unwrap_err();
    let changes = events(&alice);
    let change = changes.last().unwrap();
    assert!(matches!(change.kind, TrustEventKind::AccountChanged { .. }), "{change:?}");
    let answer = async || alice.resolve(change, TrustDecision::Accept).is_ok();
    interrupt("answer", &alice.core.store, answer).await;

    let export = alice.export().unwrap();
    let store = SqliteKeyStore::in_memory().unwrap();
    interrupt("import", &store, async || store.import(&export, now).is_ok()).await;
}

/// Enough for pages of the file to be split and merged.
const SESSIONS: u32 = 40;
/// No two sealed secrets have as many bytes in common.
const PIECE_BYTES: usize = 16;

#[tokio::test]
#[ignore = "slow"]
async fn an_erased_secret_is_in_no_file_not_even_sealed() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let is_held = |sealed: &[u8]| {
        let mut pieces = sealed.chunks_exact(PIECE_BYTES);
        pieces.any(|piece| is_in_a_file(folder.path(), piece))
    };
    let alice = world.device("alice", 1);
    let bob = world.device_in(folder.path(), "bob");
    bob.publish(SESSIONS as usize).await.unwrap();
    let mut sessions = Vec::new();
    for id in 1..=SESSIONS {
        let outgoing = first_message(&alice, "bob").await;
        let one_time_prekey = bob.core.store.sealed("one_time_prekey", id);
        assert!(is_held(&one_time_prekey));
        sessions.push(open(&bob, &outgoing).id);
        assert!(!is_held(&one_time_prekey));
    }
    for id in sessions {
        let keys = bob.core.store.sealed("session", id.0);
        assert!(is_held(&keys));
        assert!(bob.erase_keys(id).unwrap());
        assert!(!is_held(&keys));
    }
    let signed_prekey = bob.core.store.sealed("signed_prekey", 1);
    bob.rotate().await.unwrap();
    world.clock.pass_days(30);
    assert!(is_held(&signed_prekey));
    bob.maintain().await.unwrap();
    assert!(!is_held(&signed_prekey));
}

#[tokio::test]
async fn a_secret_that_a_crash_left_in_the_log_is_erased_at_the_next_start() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let bob = world.device_in(folder.path(), "bob");
    bob.publish(1).await.unwrap();
    let outgoing = first_message(&world.device("alice", 1), "bob").await;
    let sealed = bob.core.store.sealed("one_time_prekey", 1);
    *bob.core.store.crash_at.lock() = Some(CrashPoint::AfterCommit);
    receive_error(&bob, &outgoing.message);
    let after = copy_of(folder.path());
    assert!(is_in_a_file(after.path(), &sealed));
    let _bob = world.reopen(after.path());
    assert!(!is_in_a_file(after.path(), &sealed));
}

#[tokio::test]
async fn no_secret_is_in_the_clear_in_any_file() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteKeyStore::open(folder.path(), &unlock()).unwrap();
    let alice = world.create(store, NewDevice::new(user_id("alice"), 1).with_new_account());
    alice.publish(3).await.unwrap();
    world.published("bob", 1).await;
    let outgoing = first_message(&alice, "bob").await;
    let spk = alice.core.store.signed_prekey(SignedPreKeyId(1)).unwrap().held().unwrap();
    let record = alice.core.store.one_time_prekey(OneTimePreKeyId(2)).unwrap();
    let OneTimePreKeyRecord::Held(opk) = record else { panic!("not held") };
    let keys = outgoing.session.keys.as_ref().unwrap();
    for (name, secret) in [
        ("identity", alice.core.device.identity().to_seed().unwrap()),
        ("authentication", alice.core.device.authentication().to_seed()),
        ("account", alice.core.device.account().unwrap().to_seed()),
        ("signed prekey", spk.pair.to_secret()),
        ("one-time prekey", opk.to_secret()),
        ("root key", Zeroizing::new(*keys.root().as_bytes())),
        ("chain key", Zeroizing::new(*keys.chain().as_bytes())),
    ] {
        assert!(!is_in_a_file(folder.path(), &*secret), "{name}");
    }
    assert!(!is_in_a_file(folder.path(), &*spk.kem.to_seed()), "KEM prekey");
    assert!(!is_in_a_file(folder.path(), b"hello"), "plaintext");
    assert!(is_in_a_file(folder.path(), b"alice"), "the checker sees what is there");
}
