//! Pools of several kinds.

use oncekey_types::{DeviceId, PreKeyKind, UnixSeconds, limits::*};

use super::shard::*;
use crate::{
    command::{Command, LastResort, PoolUpload},
    outcome::{Outcome, Refusal},
    split::PART_BYTES,
};

/// The number of KeyPackages of device 1 that have not expired.
fn count(shard: &Shard) -> u32 {
    shard.summary(1).unwrap().pools.iter().find(|pool| pool.kind == MLS).unwrap().count
}

fn upload(kind: PreKeyKind, ids: &[u32]) -> Command {
    publish(1, vec![pool(kind, ids.to_vec())]).into()
}

/// Like [`upload`], but the last id is that of the last-resort prekey.
fn upload_with_last_resort(kind: PreKeyKind, ids: &[u32]) -> Command {
    let (last, others) = ids.split_last().unwrap();
    let last_resort = Some(last_resort(kind, *last));
    publish(1, vec![PoolUpload { last_resort, ..pool(kind, others.to_vec()) }]).into()
}

fn fetch_requiring(idempotency_key: &str, kinds: &[PreKeyKind]) -> Command {
    let Command::Fetch(mut fetch) = fetch_kinds(idempotency_key, kinds) else { unreachable!() };
    fetch.require_one_time_prekey = true;
    Command::Fetch(fetch)
}

#[test]
fn a_fetch_takes_one_key_of_each_kind_or_none() {
    let mut shard = Shard::new();
    shard.apply(upload(PreKeyKind::X25519, &[1, 2, 3]));
    shard.apply(upload(MLS, &[10]));
    let both = [PreKeyKind::X25519, MLS];
    let fetched = shard.apply(fetch_requiring("a", &both));
    assert_eq!(issued(&fetched), [1, 10]);
    let refused = Outcome::Refused(Refusal::OneTimePreKeyRequired {
        device: DeviceId(1).into(),
        kind: MLS,
        withheld: false,
    });
    assert_eq!(shard.apply(fetch_requiring("b", &both)), refused);
    assert_eq!(issued(&shard.apply(fetch_kinds("c", &both))), [2, 0]);
    assert!(issued(&shard.apply(fetch_requiring("d", &[]))).is_empty());
    assert_eq!(issued(&shard.apply(fetch_requiring("e", &both[..1]))), [3]);
}

#[test]
fn a_one_time_kem_prekey_is_not_required_beside_one_for_x25519() {
    let mut shard = Shard::new();
    shard.apply(upload(PreKeyKind::X25519, &[1, 2]));
    let both = [PreKeyKind::X25519, PreKeyKind::MlKem1024];
    let refused = |kind| {
        Outcome::Refused(Refusal::OneTimePreKeyRequired {
            device: DeviceId(1).into(),
            kind,
            withheld: false,
        })
    };
    assert_eq!(issued(&shard.apply(fetch_requiring("a", &both))), [1, 0]);
    assert_eq!(shard.apply(fetch_requiring("b", &both[1..])), refused(both[1]));
    shard.apply(upload(PreKeyKind::MlKem1024, &[10, 11]));
    assert_eq!(issued(&shard.apply(fetch_requiring("c", &both))), [2, 10]);
    assert_eq!(shard.apply(fetch_requiring("d", &both)), refused(both[0]));
    assert_eq!(issued(&shard.apply(fetch_kinds("e", &both))), [0, 11]);
}

/// An upload of KeyPackages that expire so many `seconds` after the start of a new shard.
fn expires_in(ids: &[u32], seconds: u64) -> Command {
    let expires = vec![UnixSeconds((1_000 + WALL_AHEAD) / 1000 + seconds); ids.len()];
    publish(1, vec![PoolUpload { expires, ..pool(MLS, ids.to_vec()) }]).into()
}

#[test]
fn keys_that_expire_soon_are_passed_over_only_for_better_ones() {
    let mut shard = Shard::new();
    shard.apply(expires_in(&[1, 2, 3], 600));
    assert_eq!(issued(&shard.apply(fetch_kinds("a", &[MLS]))), [1]);
    shard.apply(expires_in(&[4, 5], 700));
    assert_eq!(issued(&shard.apply(fetch_kinds("b", &[MLS]))), [4]);
}

#[test]
fn expired_keys_behind_one_with_a_longer_life_do_not_count() {
    let mut shard = Shard::new();
    shard.apply(expires_in(&[1], 1000));
    shard.apply(expires_in(&[2, 3], 100));
    assert_eq!(count(&shard), 3);
    shard.time += 100_000;
    assert_eq!(count(&shard), 1);
}

/// `upload` from `device`, with KeyPackages of so many `bytes`.
fn sized(upload: Command, device: u32, bytes: usize) -> Command {
    let Command::PublishKeys(mut publish) = upload else { unreachable!() };
    publish.device = DeviceId(device).into();
    let upload = &mut publish.pools[0];
    let last_resort = upload.last_resort.iter_mut().map(|last_resort| &mut last_resort.prekey);
    for prekey in upload.one_time_prekeys.iter_mut().chain(last_resort) {
        // Without an init key, the whole of it must be new.
        prekey.key = [&prekey.id.0.to_be_bytes()[..], &vec![0xff; bytes - 4]].concat().into();
    }
    Command::PublishKeys(publish)
}

#[test]
fn the_key_packages_that_one_fetch_can_take_from_a_user_have_a_limit() {
    let mut shard = Shard::new();
    for suite in
        1..=u16::try_from(KEY_PACKAGES_PER_FETCH_MAX_BYTES / KEY_PACKAGE_MAX_BYTES).unwrap()
    {
        let last_resort = upload_with_last_resort(PreKeyKind::KeyPackage(suite), &[suite.into()]);
        let outcome = shard.apply(sized(last_resort, 1, KEY_PACKAGE_MAX_BYTES));
        assert!(matches!(outcome, Outcome::Published(_)), "{outcome:?}");
    }
    let limit = KEY_PACKAGES_PER_FETCH_MAX_BYTES as u64;
    let refused = shard.apply(sized(upload(MLS, &[100]), 2, 300));
    assert_eq!(
        refused,
        Outcome::Refused(Refusal::KeyPackagesTooLarge { bytes: limit + 300, limit })
    );

    // The rest of a device's record is at most eight keys and signatures.
    let record = shard.state.records().map(|(_, value)| value.len()).max().unwrap();
    let record = record + 8 * IDENTITY_KEY_MAX_BYTES;
    assert!(PART_BYTES + record < ENTRY_MAX_BYTES && record < RESTORE_PUT_MAX_BYTES);
}

#[test]
fn a_pool_has_room_for_fewer_key_packages_if_they_are_large() {
    let mut shard = Shard::new();
    let limit = u32::try_from(POOL_MAX_BYTES / KEY_PACKAGE_MAX_BYTES).unwrap();
    let mut add = |id: u32, bytes| shard.apply(sized(upload(MLS, &[id]), 1, bytes));
    assert!(matches!(
        add(1, KEY_PACKAGE_MAX_BYTES + 1),
        Outcome::Refused(Refusal::Malformed { .. })
    ));
    assert!((1..=limit).all(|id| matches!(add(id, KEY_PACKAGE_MAX_BYTES), Outcome::Published(_))));
    assert_eq!(
        add(limit + 1, 300),
        Outcome::Refused(Refusal::PoolFull { kind: MLS, count: limit, given: 1, limit })
    );
}

#[test]
fn expired_keys_are_passed_over_and_deleted() {
    let mut shard = Shard::new();
    let first: Vec<u32> = (1..=20).collect();
    shard.apply(expires_in(&first, 100));
    shard.apply(expires_in(&[21, 22], 200));
    let fetch = |shard: &mut Shard, idempotency_key| {
        issued(&shard.apply(fetch_kinds(idempotency_key, &[MLS])))
    };
    assert_eq!(fetch(&mut shard, "a"), [1]);
    assert_eq!(count(&shard), 21);
    shard.time += 100_000;
    assert_eq!(count(&shard), 2, "expired ones do not count");
    let records = shard.state.records().count();
    assert_eq!(fetch(&mut shard, "b"), [21]);
    assert!(shard.state.records().count() < records, "their chunks are deleted");
    shard.time += 100_000;
    assert_eq!(fetch(&mut shard, "c"), [0]);
    assert_eq!(count(&shard), 0);
}

#[test]
fn a_last_resort_prekey_stays_until_the_next_one() {
    let mut shard = Shard::new();
    shard.apply(upload_with_last_resort(MLS, &[1, 2]));
    let last_resort = |outcome: &Outcome| {
        let Outcome::Fetched(fetched) = outcome else { panic!("not fetched: {outcome:?}") };
        let [LastResort { kind: MLS, prekey, .. }] = &fetched.bundles[0].info.last_resort[..]
        else {
            panic!("no last resort: {fetched:?}")
        };
        prekey.id.0
    };
    for (idempotency_key, expected) in [("a", 1), ("b", 0), ("b", 0), ("c", 0)] {
        let fetched = shard.apply(fetch_kinds(idempotency_key, &[MLS]));
        assert_eq!(issued(&fetched), [expected]);
        assert_eq!(last_resort(&fetched), 2);
    }
    shard.apply(upload_with_last_resort(MLS, &[3]));
    let fetched = shard.apply(fetch_kinds("d", &[MLS]));
    assert_eq!(last_resort(&fetched), 3);
}

#[test]
fn a_device_has_a_limited_number_of_kinds() {
    let mut shard = Shard::new();
    shard.apply(upload(PreKeyKind::X25519, &[1]));
    let outcomes: Vec<_> = (2..=PREKEY_KINDS_MAX as u32 + 1)
        .map(|n| shard.apply(upload(PreKeyKind::KeyPackage(n as u16), &[n])))
        .collect();
    let (last, others) = outcomes.split_last().unwrap();
    assert!(others.iter().all(|outcome| matches!(outcome, Outcome::Published(_))), "{others:?}");
    let limit = PREKEY_KINDS_MAX as u32;
    assert_eq!(*last, Outcome::Refused(Refusal::TooManyKinds { limit }));
}
