//! Pools of several kinds.

use oncekey_types::{DeviceId, PreKeyKind, UnixSeconds, limits::PREKEY_KINDS_MAX};

use super::shard::{Shard, WALL_AHEAD, add, fetch, issued, user};
use crate::{
    command::{Command, LastResort},
    outcome::{Outcome, Refusal},
    query::{self, Query, QueryResult},
};

const MLS: PreKeyKind = PreKeyKind::KeyPackage(1);
const NEVER: UnixSeconds = UnixSeconds(u64::MAX);

/// KeyPackages of device 1 that have not expired, by its status and its summary.
fn count(shard: &Shard) -> u32 {
    let (device, now) = (DeviceId(1), UnixSeconds((shard.time + WALL_AHEAD) / 1000));
    let status = Query::Status { user: user(), device, kind: MLS, now };
    let summary = Query::Summary { user: user(), device, now };
    let answers = [status, summary].map(|query| query::answer(&shard.state, &query).unwrap());
    let [QueryResult::Status(Some(status)), QueryResult::Summary(Some(summary))] = answers else {
        panic!("no device")
    };
    assert_eq!(summary.pools[1], (MLS, status.pool.count));
    status.pool.count
}

/// An upload to a device with the registration 1. The last id is that of the last-resort prekey.
fn upload(seq: u64, kind: PreKeyKind, ids: &[u32], last_resort: bool) -> Command {
    let Command::AddOneTimePreKeys(mut upload) = add(1, seq, seq as u8, ids) else {
        unreachable!()
    };
    upload.kind = kind;
    let last = upload.one_time_prekeys.pop_if(|_| last_resort);
    upload.last_resort = last.map(|prekey| LastResort { kind, prekey, expires: NEVER });
    Command::AddOneTimePreKeys(upload)
}

fn fetch_kinds(idempotency_key: &str, kinds: &[PreKeyKind], require: bool) -> Command {
    let Command::Fetch(mut fetch) = fetch("alice", idempotency_key) else { unreachable!() };
    fetch.kinds = kinds.to_vec();
    fetch.require_one_time_prekey = require;
    Command::Fetch(fetch)
}

#[test]
fn a_fetch_takes_one_key_of_each_kind_or_none() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[1, 2, 3]);
    shard.apply(upload(2, PreKeyKind::MlKem1024, &[10], false));
    let both = [PreKeyKind::X25519, PreKeyKind::MlKem1024];
    let fetched = shard.apply(fetch_kinds("a", &both, true));
    assert_eq!(issued(&fetched), [1, 10]);
    let refused = Outcome::Refused(Refusal::OneTimePreKeyRequired {
        device: DeviceId(1),
        kind: PreKeyKind::MlKem1024,
        withheld: false,
    });
    assert_eq!(shard.apply(fetch_kinds("b", &both, true)), refused);
    assert_eq!(issued(&shard.apply(fetch_kinds("c", &both, false))), [2, 0]);
    assert!(issued(&shard.apply(fetch_kinds("d", &[], true))).is_empty());
    assert_eq!(issued(&shard.apply(fetch_kinds("e", &both[..1], true))), [3]);
}

#[test]
fn expired_keys_are_passed_over_and_deleted() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[]);
    let expires_in = |seq, ids: &[u32], seconds| {
        let Command::AddOneTimePreKeys(mut upload) = upload(seq, MLS, ids, false) else {
            unreachable!()
        };
        let expires = UnixSeconds((1_000 + WALL_AHEAD) / 1000 + seconds);
        upload.expires = vec![expires; ids.len()];
        Command::AddOneTimePreKeys(upload)
    };
    let first: Vec<u32> = (1..=20).collect();
    shard.apply(expires_in(2, &first, 100));
    shard.apply(expires_in(3, &[21, 22], 200));
    let fetch = |shard: &mut Shard, idempotency_key| {
        issued(&shard.apply(fetch_kinds(idempotency_key, &[MLS], false)))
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
    shard.register(1, 1, &[]);
    shard.apply(upload(2, MLS, &[1, 2], true));
    let last_resort = |outcome: &Outcome| {
        let Outcome::Fetched(fetched) = outcome else { panic!("not fetched: {outcome:?}") };
        let [LastResort { kind: MLS, prekey, .. }] = &fetched.bundles[0].info.last_resort[..]
        else {
            panic!("no last resort: {fetched:?}")
        };
        prekey.id.0
    };
    for (idempotency_key, expected) in [("a", 1), ("b", 0), ("b", 0), ("c", 0)] {
        let fetched = shard.apply(fetch_kinds(idempotency_key, &[MLS], false));
        assert_eq!(issued(&fetched), [expected]);
        assert_eq!(last_resort(&fetched), 2);
    }
    shard.apply(upload(3, MLS, &[3], true));
    let fetched = shard.apply(fetch_kinds("d", &[MLS], false));
    assert_eq!(last_resort(&fetched), 3);
}

#[test]
fn a_device_has_a_limited_number_of_kinds() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[1]);
    let outcomes: Vec<_> = (2..=PREKEY_KINDS_MAX as u32 + 1)
        .map(|n| shard.apply(upload(n.into(), PreKeyKind::KeyPackage(n as u16), &[n], false)))
        .collect();
    let (last, others) = outcomes.split_last().unwrap();
    assert!(others.iter().all(|it| matches!(it, Outcome::OneTimePreKeysAdded(_))), "{others:?}");
    let limit = PREKEY_KINDS_MAX as u32;
    assert_eq!(*last, Outcome::Refused(Refusal::TooManyKinds { limit }));
}
