//! Secrets end, and servers can neither prevent that nor stop a device for good.

use std::time::Duration;

use futures_util::FutureExt as _;
use oncekey_api::{Code, Problem, event::Event, keys::PublishKeys, prekey::PreKey};
use oncekey_http::{Call, Method};
use oncekey_trust::protocol::TrustDecision;
use oncekey_types::{
    ByteString, Epoch, OneTimePreKeyId, PreKeyKind, Seq, SignedPreKeyId, TimestampMs, limits,
};
use rusqlite::Connection;
use tokio::time::Instant;

use super::world::{App, DAY, HOUR, MINUTE, World, copy_of, last_event, read, store_secret};
use crate::{
    Error, Messenger, TrustEventKind,
    fake_server::{Lie, counted, fetched, is_count, is_refill, is_registration, is_rotation},
    flows::Config,
    keystore::{CrashPoint, KeyStoreError, StoreKey},
};

fn file(app: &App) -> Connection {
    Connection::open(app.folder.path().join("keystore.sqlite3")).unwrap()
}

fn blobs(app: &App, sql: &str) -> Vec<Vec<u8>> {
    let file = file(app);
    let mut query = file.prepare(sql).unwrap();
    let rows = query.query_map([], |row| row.get::<_, Option<Vec<u8>>>(0)).unwrap();
    let blobs: Vec<_> = rows.filter_map(Result::unwrap).collect();
    assert!(!blobs.is_empty(), "{sql}");
    blobs
}

fn prekey_secrets(app: &App) -> Vec<Vec<u8>> {
    let tables = ["signed_prekey", "one_time_prekey", "one_time_kem_prekey"];
    tables.map(|table| blobs(app, &format!("SELECT sealed FROM {table}"))).concat()
}

/// How many of the blobs a thief finds in the files.
fn on_disk(app: &App, blobs: &[Vec<u8>]) -> usize {
    let files = std::fs::read_dir(app.folder.path()).unwrap();
    let files: Vec<_> = files.map(|file| std::fs::read(file.unwrap().path()).unwrap()).collect();
    let bytes = files.concat();
    blobs.iter().filter(|blob| bytes.windows(blob.len()).any(|window| window == *blob)).count()
}

/// The servers carry out the requests that `matches` selects, but answer with an error.
fn fails(matches: fn(&Call) -> bool, code: Code) -> Lie {
    Box::new(move |call, reply| {
        if matches(call) {
            reply.body = Err(Problem::new(code, "a lie"));
        }
    })
}

async fn begin_takeover(world: &World) {
    world.server.approve_new_account_keys();
    assert!(world.install("bob/7").await.reset_account_key().await.unwrap().is_some());
}

async fn is_warned(chat: &Messenger) -> bool {
    let events = chat.trust_events().await.unwrap();
    events.iter().any(|event| matches!(event.kind, TrustEventKind::AccountKeyReset { .. }))
}

fn account_key(world: &World) -> ByteString {
    world.server.list("bob").unwrap().account_key
}

/// A first message to Bob must be readable without a resend.
async fn assert_reachable(world: &World, bob: &App) {
    let carol = world.first("carol/1").await;
    world.write(&carol, "bob", "hello").await;
    world.post(&carol).await;
    world.collect(bob).await;
    assert_eq!(read(bob).await, ["carol: hello"]);
}

#[tokio::test]
async fn a_prekey_that_is_handed_out_but_stays_in_the_pool_stops_no_sync() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    let call = world.server.calls().into_iter().find(is_registration).unwrap();
    let PublishKeys { pools, .. } = serde_json::from_slice(&call.body).unwrap();
    let newest = pools.into_iter().flat_map(|pool| pool.one_time_prekeys).last().unwrap();
    let used = newest.id.unwrap();
    let newest = PreKey { id: OneTimePreKeyId(used), key: newest.key, signature: newest.signature };
    world.server.lie(fetched(move |reply| {
        reply.bundles[0].one_time_prekeys[0].prekey = Some(newest.clone())
    }));
    assert_reachable(&world, &bob).await;
    world.server.be_honest();
    begin_takeover(&world).await;
    bob.sync().await.unwrap();
    bob.sync().await.unwrap();
    assert!(!world.server.pool("bob", 1).contains(&used));
    assert!(is_warned(&bob).await);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_device_recovers_by_itself_when_the_servers_stop_lying() {
    for lies in [
        vec![counted(|counts| counts.last_write = TimestampMs(0))],
        vec![counted(|counts| counts.last_write = TimestampMs(u64::MAX))],
        vec![counted(|counts| counts.pools.iter_mut().for_each(|pool| pool.ids = None))],
        vec![counted(|counts| counts.signed_prekey_id = Some(SignedPreKeyId(u32::MAX)))],
        vec![counted(|counts| counts.device_list_seq = Some(Seq(0)))],
        vec![fails(is_count, Code::UnknownDevice), fails(is_registration, Code::StaleWrite)],
        vec![fails(is_count, Code::UnknownUser), fails(is_registration, Code::UserErased)],
        vec![fails(is_rotation, Code::InvalidSignature)],
        vec![fails(is_rotation, Code::Overloaded)],
    ] {
        let world = World::new();
        let bob = world.first("bob/1").await;
        world.pass(8 * DAY);
        lies.into_iter().for_each(|lie| world.server.lie(lie));
        let _ = bob.sync().await;
        world.server.be_honest();
        bob.sync().await.unwrap();
        assert_reachable(&world, &bob).await;
    }
}

#[tokio::test]
async fn refused_uploads_that_push_out_the_secrets_of_the_pool_stop_no_sync() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    // This is what many refused uploads leave behind.
    let newest = 100 + limits::SECRETS_HELD_MAX;
    let sql = format!(
        "WITH RECURSIVE ids (id) AS (SELECT 100 UNION ALL SELECT id + 1 FROM ids WHERE id < {newest})
         INSERT INTO one_time_prekey (id, sealed, public) SELECT id, x'00', x'00' FROM ids;
         UPDATE device SET highest_opk = {newest};"
    );
    file(&bob).execute_batch(&sql).unwrap();
    bob.sync().await.unwrap();
    assert_reachable(&world, &bob).await;
}

#[tokio::test]
async fn an_upload_without_space_makes_no_more_keys_and_holds_up_no_rotation_or_removal() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    let count = |table: &str| blobs(&bob, &format!("SELECT sealed FROM {table}")).len();
    world.server.low_watermark(20);
    world.server.lie(fails(is_refill, Code::InsufficientStorage));
    assert!(bob.sync().await.unwrap_err().is_retryable());
    let secrets = count("one_time_prekey");
    bob.sync().await.unwrap_err();
    assert_eq!(count("one_time_prekey"), secrets);

    world.pass(8 * DAY);
    world.server.low_watermark(200);
    bob.sync().await.unwrap_err();
    assert_eq!(count("signed_prekey"), 2);
    assert_eq!(count("pending_write"), 1);
    bob.log_out().await.unwrap();
}

#[tokio::test]
async fn a_sync_that_fails_still_warns_of_an_account_key_reset() {
    for lie in [
        counted(|counts| counts.last_write = TimestampMs(0)),
        counted(|counts| counts.last_write = TimestampMs(u64::MAX)),
        fails(is_rotation, Code::Overloaded),
    ] {
        let world = World::new();
        let bob = world.first("bob/1").await;
        world.pass(8 * DAY);
        world.server.lie(fails(is_rotation, Code::Overloaded));
        bob.sync().await.unwrap_err();
        world.server.be_honest();
        begin_takeover(&world).await;
        world.server.lie(lie);
        bob.sync().await.unwrap_err();
        assert!(is_warned(&bob).await);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn no_server_keeps_a_device_from_erasing_its_prekeys() {
    let attacks: [fn(&World); 5] = [
        |world| world.stop_server_clock_at(world.now()),
        |world| world.stop_server_clock_at(world.now().plus(1000 * DAY)),
        |world| {
            world.stop_server_clock_at(TimestampMs(0));
            world.go_offline();
        },
        |world| world.server.lie(fails(is_rotation, Code::InvalidSignature)),
        |world| world.server.lie(counted(|counts| counts.last_write = TimestampMs(u64::MAX))),
    ];
    for (number, attack) in attacks.into_iter().enumerate() {
        let world = World::new();
        let bob = world.first("bob/1").await;
        let secrets = prekey_secrets(&bob);
        attack(&world);
        for _ in 0..22 {
            world.pass(10 * DAY);
            let _ = bob.sync().await;
        }
        assert_eq!(on_disk(&bob, &secrets), 0, "attack {number}");
        world.server.clear_faults();
        world.server.be_honest();
        world.restore_server_clock();
        bob.sync().await.unwrap();
        assert_reachable(&world, &bob).await;
    }
}

#[tokio::test]
async fn a_prekey_that_is_fetched_but_never_used_is_erased_with_its_signed_prekey() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    let secrets = blobs(&bob, "SELECT sealed FROM one_time_prekey WHERE id <= 2");
    world.server.bundle("bob");
    for week in 0..8 {
        assert_eq!(on_disk(&bob, &secrets), 2, "week {week}");
        bob.sync().await.unwrap();
        world.pass(7 * DAY);
    }
    assert_eq!(on_disk(&bob, &secrets), 1);
}

/// The ratchet key and the KEM secret of a chain are in one record, which spans pages of the file.
/// So the thief looks for pieces of it.
#[tokio::test]
async fn the_ratchet_key_and_the_kem_secret_of_a_chain_leave_the_disk_when_it_ends() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    for turn in 0..3 {
        let ratchet = blobs(&bob, "SELECT ratchet_sealed FROM session").concat();
        let pieces = Vec::from_iter(ratchet.chunks_exact(128).map(<[u8]>::to_vec));
        assert!(on_disk(&bob, &pieces) >= pieces.len() - 2, "turn {turn}");

        world.write(&alice, "bob", "hello").await;
        world.post(&alice).await;
        world.collect(&bob).await;
        assert_eq!(on_disk(&bob, &pieces), 0, "turn {turn}");
        world.settle(&[&alice, &bob]).await;
    }
}

#[tokio::test]
async fn a_clock_that_is_wrong_for_some_hours_erases_nothing() {
    let world = World::new();
    let mut bob = world.first("bob/1").await;
    world.pass(8 * DAY);
    bob.sync().await.unwrap();
    let secrets = prekey_secrets(&bob);
    world.go_offline();
    let now = world.now();
    let ahead = now.plus(400 * DAY);
    for time in [ahead, ahead.plus(23 * HOUR), now, TimestampMs(0), now, ahead, now] {
        let config = Config { clock: Box::new(move || time), ..world.config() };
        bob = world.open_in(copy_of(&bob), "bob/1", config).await;
        bob.sync().await.unwrap_err();
        assert_eq!(prekey_secrets(&bob), secrets);
    }
}

#[tokio::test]
async fn a_leaked_account_key_is_replaced_after_the_wait_and_erased() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    let leaked = account_key(&world);
    let secret = blobs(&bob, "SELECT account_sealed FROM device");
    bob.reset_account_key().await.unwrap_err();
    // A reset that is not approved leaves the old key in use.
    world.pair(&bob, "bob/2").await;
    world.settle(&[&alice, &bob]).await;
    world.server.approve_new_account_keys();
    let valid_from = bob.reset_account_key().await.unwrap().unwrap();
    world.server.refuse_new_account_keys();
    world.pass(DAY);
    let bob = world.restart(bob).await;
    bob.sync().await.unwrap();
    assert_eq!(bob.reset_account_key().await.unwrap(), Some(valid_from));
    assert_eq!(account_key(&world), leaked);

    world.pass(valid_from.since(world.now()));
    assert_eq!(bob.reset_account_key().await.unwrap(), None);
    assert_ne!(account_key(&world), leaked);
    assert_eq!(on_disk(&bob, &secret), 0);
    alice.sync().await.unwrap();
    alice.resolve(&last_event(&alice).await, TrustDecision::Accept).await.unwrap();
    read(&alice).await;
    world.exchange(&bob, &alice).await;
    world.pair(&bob, "bob/3").await;
}

#[tokio::test]
async fn a_reset_whose_reply_is_lost_makes_one_key_and_the_next_reset_another() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    world.server.approve_new_account_keys();
    let lose_reply = async || {
        let before = account_key(&world);
        world.server.lie(fails(|call| call.path.ends_with("/device-list"), Code::Overloaded));
        bob.reset_account_key().await.unwrap_err();
        world.server.be_honest();
        assert_ne!(account_key(&world), before);
        account_key(&world)
    };
    for syncs in 0..2 {
        let key = lose_reply().await;
        for _ in 0..syncs {
            bob.sync().await.unwrap();
            assert!(bob.trust_events().await.unwrap().is_empty());
        }
        assert_eq!(bob.reset_account_key().await.unwrap(), None);
        assert_eq!(account_key(&world), key);
    }
    // After a backup or a day, a call is no retry: the new key may have leaked, too.
    lose_reply().await;
    bob.sync().await.unwrap();
    bob.backup(store_secret()).await.unwrap();
    lose_reply().await;
    bob.sync().await.unwrap();
    world.pass(DAY);
    lose_reply().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_crash_at_any_point_of_a_reset_leaves_the_device_with_the_valid_account_key() {
    for spared in 0.. {
        let world = World::new();
        let bob = world.first("bob/1").await;
        world.server.approve_new_account_keys();
        bob.core.store.crash_after(spared, Some(CrashPoint::BeforeCommit));
        if bob.reset_account_key().await.is_ok() {
            assert!(spared > 3);
            break;
        }
        let bob = world.restart(bob).await;
        bob.sync().await.unwrap();
        assert!(bob.trust_events().await.unwrap().is_empty(), "{spared}");
        world.pair(&bob, "bob/2").await;
    }
}

#[tokio::test]
async fn a_reset_can_be_repeated_on_a_cluster_that_has_lost_it() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    world.server.back_up();
    world.server.approve_new_account_keys();
    bob.reset_account_key().await.unwrap();
    bob.reset_account_key().await.unwrap();
    world.server.restore(Epoch(world.now().0));
    assert_eq!(bob.reset_account_key().await.unwrap(), None);
    bob.sync().await.unwrap();
    assert_reachable(&world, &bob).await;
}

#[tokio::test]
async fn a_removal_that_has_cancelled_a_reset_succeeds_without_the_account_key() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    let tablet = world.pair(&phone, "bob/2").await;
    let laptop = world.pair(&phone, "bob/3").await;
    let list = world.server.list("bob");
    for stolen in [&phone, &tablet] {
        world.server.approve_new_account_keys();
        stolen.reset_account_key().await.unwrap().unwrap();
        world.server.refuse_new_account_keys();
        laptop.sync().await.unwrap();
        assert!(is_warned(&laptop).await);

        laptop.remove_device(stolen.address().device().0).await.unwrap();
        assert!(!is_warned(&laptop).await);
        stolen.reset_account_key().await.unwrap_err();
        assert_eq!(world.server.list("bob"), list);
    }
}

#[tokio::test]
async fn a_removal_fails_if_the_device_stays_on_the_list() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    let laptop = world.pair(&phone, "bob/2").await;
    world.server.lie(Box::new(|call, reply| {
        if call.method == Method::Delete {
            reply.body = Ok(Vec::new());
        }
    }));
    assert!(matches!(laptop.remove_device(1).await, Err(Error::NoAccountKey)));
}

#[tokio::test]
async fn a_removal_that_is_repeated_after_a_restore_reaches_the_new_servers() {
    let world = World::new();
    let phone = world.first("bob/1").await;
    world.pair(&phone, "bob/2").await;
    world.server.remove("bob", 2);
    world.server.back_up();
    phone.remove_device(2).await.unwrap();
    let list = world.server.list("bob");
    world.server.restore(Epoch(world.now().0));
    phone.remove_device(2).await.unwrap();
    assert_eq!(world.server.list("bob"), list);
}

#[tokio::test]
async fn the_data_key_of_an_old_copy_opens_nothing_after_the_secret_has_changed() {
    let world = World::new();
    let (alice, bob) = world.conversation().await;
    // Every kind of record should be in the store.
    world.pair(&alice, "alice/2").await;
    world.write(&alice, "bob", "unread").await;
    world.settle(&[&alice, &bob]).await;
    world.write(&bob, "alice", "unsent").await;
    bob.reset_account_key().await.unwrap_err();
    world.pass(8 * DAY);
    world.server.lie(fails(is_rotation, Code::Overloaded));
    bob.sync().await.unwrap_err();
    world.server.be_honest();
    let old_lock = blobs(&bob, "SELECT locked FROM lock");
    let old_secrets = prekey_secrets(&bob);

    bob.core.store.crash_after(0, Some(CrashPoint::BeforeCommit));
    bob.change_secret(StoreKey::generate().into()).await.unwrap_err();
    let bob = world.restart(bob).await;
    bob.change_secret(StoreKey::generate().into()).await.unwrap();
    assert_eq!(on_disk(&bob, &old_lock) + on_disk(&bob, &old_secrets), 0);
    bob.sync().await.unwrap();
    world.settle(&[&alice, &bob]).await;
    assert!(read(&bob).await.contains(&"alice: unread".to_owned()));
    assert_eq!(read(&alice).await, ["bob: unsent"]);

    file(&bob).execute("UPDATE lock SET locked = ?1", [&old_lock[0]]).unwrap();
    let opened = world.try_open(copy_of(&bob).path(), "bob/1", world.config()).await;
    assert!(matches!(opened, Err(Error::Store(KeyStoreError::Damaged { .. }))));
}

#[tokio::test]
async fn a_pending_write_that_was_changed_on_disk_is_not_signed() {
    for change in ["time_ms = time_ms + 1", "sealed = substr(sealed, 1, 100)"] {
        let world = World::new();
        let bob = world.first("bob/1").await;
        world.pass(8 * DAY);
        world.server.lie(fails(is_rotation, Code::Overloaded));
        bob.sync().await.unwrap_err();
        world.server.be_honest();
        file(&bob).execute(&format!("UPDATE pending_write SET {change}"), []).unwrap();
        world.server.take_calls();
        assert!(matches!(bob.sync().await, Err(Error::Store(KeyStoreError::Damaged { .. }))));
        let is_write = |call: &Call| call.method != Method::Get && call.idempotency_key.is_none();
        assert!(!world.server.calls().iter().any(is_write));
        bob.recover().await.unwrap();
    }
}

/// How long a wait of an hour takes if the stream with this number begins with `event`.
async fn waited(world: &World, bob: &App, stream: usize, event: Event) -> Duration {
    let began = Instant::now();
    let push = world.server.streams(stream).map(|()| world.server.push(event));
    tokio::join!(bob.wait_for_sync(HOUR), push);
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_sync_ends_early_for_news_but_does_not_spin() {
    let world = World::new();
    let bob = world.first("bob/1").await;
    let low = Event::PoolLow { kind: PreKeyKind::X25519, count: 0, low_watermark: 1 };
    let mut pauses = Vec::new();
    for stream in 1..=12 {
        pauses.push(waited(&world, &bob, stream, low).await.as_secs());
        assert!(bob.wait_for_sync(HOUR).now_or_never().is_none());
    }
    assert_eq!(pauses, [0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
    assert!(waited(&world, &bob, 13, Event::DeviceListChanged { seq: Seq(1) }).await >= HOUR);
    assert!(waited(&world, &bob, 14, Event::DeviceListChanged { seq: Seq(2) }).await < MINUTE);
    assert!(waited(&world, &bob, 15, low).await < MINUTE);

    world.server.refuse_streams();
    let began = Instant::now();
    bob.wait_for_sync(HOUR).await;
    assert_eq!(began.elapsed().as_secs(), HOUR.as_secs());
}
