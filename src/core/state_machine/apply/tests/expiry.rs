//! Number of records that a pop reads and writes, and expiry of idempotency records.

use oncekey_types::{LogIndex, TimestampMs, UserId};

use super::{
    invariants,
    shard::{Counted, Shard, fetch, register, remove_itself},
};
use crate::{
    ApplyFault, BundleMode, IdempotencyIndex,
    apply::idempotency_index::SCAN_RECORDS,
    apply_next,
    command::*,
    outcome::{OneTimePreKeyResult, Outcome},
    record::{
        Key as _, Kind,
        idempotency::{IdempotencyQueue, IdempotencyRecordKey},
        meta::MetaKey,
    },
    state::Changes,
};

const MINUTE_MS: u64 = 60 * 1_000;

fn of_user(number: u32, mut command: Command) -> Command {
    let user = UserId::new(format!("user-{number}")).unwrap();
    match &mut command {
        Command::PublishKeys(command) => command.user = user,
        Command::Fetch(command) => command.user = user,
        _ => unreachable!(),
    }
    command
}

/// A shard with rate limits in which each of `users` users has a device.
fn shard(users: u32) -> Shard {
    let mut shard = Shard::new();
    shard.policy = Policy::default();
    let keys: Vec<u32> = (1..=20).collect();
    shard.batch((0..users).map(|user| of_user(user, register(1, &keys))).collect());
    shard
}

fn pops(users: u32, idempotency_key: &str) -> Vec<Command> {
    (0..users)
        .map(|user| of_user(user, fetch("alice", &format!("{user}-{idempotency_key}"))))
        .collect()
}

fn queue(shard: &Shard) -> IdempotencyQueue {
    invariants::read(&shard.state, &MetaKey).unwrap().idempotency_queue
}

fn is_issued(outcome: &Outcome) -> bool {
    let Outcome::Fetched(fetched) = outcome else { panic!("not fetched: {outcome:?}") };
    fetched
        .bundles
        .iter()
        .all(|bundle| matches!(bundle.one_time_prekeys[..], [(_, OneTimePreKeyResult::Issued(_))]))
}

/// Applies pops on the leader or a follower. Returns the number of reads and the kinds of the
/// records that changed.
fn count(
    shard: &mut Shard,
    commands: Vec<Command>,
    mode: BundleMode<'_>,
) -> (usize, Vec<Option<Kind>>) {
    let time = TimestampMs(shard.time);
    let batch =
        Batch { time, wall: time, policy: shard.policy, version: Default::default(), commands };
    let counted = Counted::new(&shard.state);
    let applied =
        apply_next(&counted, LogIndex(9), &batch, &mut shard.idempotency_index, mode).unwrap();
    assert!(applied.outcomes.iter().all(is_issued));
    let kinds = applied.changes.0.iter().map(|(key, _)| Kind::of(key)).collect();
    let reads = counted.reads.get();
    shard.state.commit(applied.changes);
    (reads, kinds)
}

#[test]
fn a_pop_writes_one_record_and_reads_three_or_on_a_follower_one_and_a_batch_adds_some() {
    let mut shard = shard(64);
    for (pops_of_batch, mode, reads_of_pop) in
        [(1, BundleMode::Build, 3), (16, BundleMode::Build, 3), (16, BundleMode::SKIP, 1)]
    {
        let commands = pops(pops_of_batch, &format!("of-{pops_of_batch}-{mode:?}"));
        let (reads, kinds) = count(&mut shard, commands, mode);
        let pops = pops_of_batch as usize;
        assert_eq!(reads, reads_of_pop * pops + 1, "reads of {pops} pops");
        let of_kind = |kind| kinds.iter().filter(|found| **found == Some(kind)).count();
        let batch_kinds = [Kind::Idempotency, Kind::Meta];
        assert_eq!((of_kind(Kind::Account), batch_kinds.map(of_kind)), (pops, [1, 1]));
        assert_eq!(kinds.len(), pops + 2, "{kinds:?}");
    }
}

#[test]
fn each_batch_processes_a_bounded_number_of_expired_entries() {
    let mut shard = shard(10);
    for pop in pops(10, "a") {
        shard.apply(pop);
    }
    assert_eq!(queue(&shard).requests, 10);
    shard.time += 10 * MINUTE_MS - 1;
    shard.batch(Vec::new());
    assert_eq!(queue(&shard).requests, 10, "nothing is due");
    shard.time += 1;
    for left in [6, 2, 0] {
        // The batch has one command, which concerns none of these users.
        shard.apply(remove_itself(9));
        assert_eq!(queue(&shard).requests, left);
    }
    shard.batch(pops(10, "b"));
    shard.time += 10 * MINUTE_MS;
    shard.batch(Vec::new());
    assert_eq!(queue(&shard).requests, 0, "a batch without commands deletes all");
    let mut kinds = shard.state.records().map(|(key, _)| Kind::of(key));
    assert!(kinds.all(|kind| kind != Some(Kind::Idempotency)), "a record is left");
}

#[test]
fn a_new_record_does_not_expire_with_an_old_one_of_the_same_key() {
    let mut shard = shard(12);
    shard.batch(pops(12, "a"));
    shard.time += 10 * MINUTE_MS;
    // The record has expired, but is still stored.
    let last = pops(12, "a").remove(11);
    let [first, again] = [0, 1].map(|_| shard.batch(vec![last.clone()]).remove(0));
    shard.batch(Vec::new());
    assert_eq!(queue(&shard).requests, 1);
    let late = shard.batch(vec![last]).remove(0);
    let Outcome::Fetched(first) = first else { panic!("not fetched: {first:?}") };
    assert!(!first.repeated);
    for outcome in [again, late] {
        let Outcome::Fetched(outcome) = outcome else { panic!("not fetched: {outcome:?}") };
        assert_eq!(outcome.bundles, first.bundles);
        assert!(outcome.repeated);
    }
}

/// If either went undetected, a retry would get a second key.
#[test]
fn a_restart_finds_the_retries_in_more_records_than_one_read_returns() {
    let mut shard = Shard::new();
    shard.register(1, &Vec::from_iter(1..=200));
    let fetch_all = |shard: &mut Shard| -> Vec<u32> {
        (0..150).flat_map(|number| shard.fetch("alice", &number.to_string())).collect()
    };
    let first = fetch_all(&mut shard);
    assert!(shard.count(Kind::Idempotency) > 2 * SCAN_RECORDS);

    shard.idempotency_index = IdempotencyIndex::of(&shard.state).unwrap();
    assert_eq!(fetch_all(&mut shard), first);
}

#[test]
fn a_missing_record_or_a_stale_index_is_a_fault() {
    let mut shard = shard(8);
    for pop in pops(8, "a") {
        shard.apply(pop);
    }
    for number in 0..8 {
        let mut state = shard.state.clone();
        state.commit(Changes(vec![(IdempotencyRecordKey(number).to_bytes(), None)]));
        let index = IdempotencyIndex::of(&state);
        assert!(matches!(index, Err(ApplyFault::Corrupt(_))), "record {number}: {index:?}");
    }
    let time = TimestampMs(shard.time);
    let retry = Batch {
        time,
        wall: time,
        policy: shard.policy,
        version: Default::default(),
        commands: pops(1, "a"),
    };
    let applied = apply_next(
        &shard.state,
        LogIndex(10),
        &retry,
        &mut IdempotencyIndex::default(),
        BundleMode::Build,
    );
    assert!(matches!(applied, Err(ApplyFault::StaleIdempotencyIndex)), "{applied:?}");
}
