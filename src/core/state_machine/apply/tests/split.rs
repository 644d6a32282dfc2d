//! Single steps of a split. `exhaustive` tries them in every order, and `sequence` with all other
//! commands.

use oncekey_types::{
    BackupId, DeviceId, Epoch, HashRange, LogIndex, PreKeyKind, UserHash, UserId,
    limits::{BATCH_COMMANDS_MAX, DEVICES_PER_USER_MAX, PREKEY_KINDS_MAX},
};
use proptest::{prelude::*, sample::Index};

use super::{invariants, shard::*};
use crate::{
    ClusterVersion,
    apply::Bounds,
    command::*,
    outcome::{Malformed, Outcome, Refusal},
    query,
    record::{
        Key as _,
        account::{Account, AccountRecordKey},
        meta::{Meta, MetaKey},
        tests::to_bytes,
    },
    split::{self, Export, PART_BYTES},
};

fn hash(user: &UserId) -> u64 {
    UserHash::of(user).0.into()
}

pub(super) fn new_target() -> Shard {
    let mut target = Shard::new();
    target.state.commit(split::new_target(HashRange::ALL));
    target
}

/// Releases the hashes below `to`, and exports them.
pub(super) fn export(source: &mut Shard, to: u64) -> Vec<Ingest> {
    source.apply(Command::Release(Release { adopted: 0, to }));
    parts_of(source, PART_BYTES)
}

fn parts_of(source: &Shard, part_bytes: usize) -> Vec<Ingest> {
    let mut export =
        Export::of(&source.state, LogIndex(source.index), part_bytes).unwrap().unwrap();
    std::iter::from_fn(|| export.next_part(&source.state).unwrap()).collect()
}

fn moved(mut source: Shard, to: u64) -> Shard {
    let mut target = new_target();
    for part in export(&mut source, to) {
        let outcome = target.apply(Command::Ingest(part.into()));
        assert!(matches!(outcome, Outcome::SplitAdvanced(_)), "{outcome:?}");
    }
    invariants::check_records(&target.state, &Bounds::STANDARD);
    target
}

/// The only part that moves bob, who has a retry and a device list.
fn ingest_of_bob() -> Ingest {
    let mut source = Shard::new();
    source.register(1, &[1, 2]);
    source.apply(put_list(1, &[1]));
    source.fetch("alice", "a");
    export(&mut source, hash(&user()) + 1).remove(0)
}

#[test]
fn a_later_rule_stays_in_effect_under_a_leader_that_knows_less_and_after_a_split() {
    let mut source = Shard::new();
    source.version = ClusterVersion::TEST;
    source.batch(Vec::new());
    source.version = ClusterVersion::FIRST;
    let mut target = moved(source, hash(&user()) + 1);
    target.register(1, &[]);
    assert_eq!(target.installation(1), Some(oncekey_types::InstallationId(1000)));
}

#[test]
fn a_rate_limit_stays_used_up_after_its_user_has_moved() {
    let one_fetch = BucketPolicy { capacity: 1, refill_ms: 3_600_000 };
    let policy = Policy { per_caller: one_fetch, ..Policy::default() };
    let mut source = Shard { policy, ..Shard::new() };
    source.register(1, &[1, 2]);
    assert_eq!(source.fetch("alice", "a"), [1]);

    let mut target = Shard { policy, ..moved(source, hash(&user()) + 1) };
    assert_eq!(target.fetch("alice", "b"), [0]);
}

#[test]
fn more_retries_than_fit_in_a_record_move_twice() {
    let mut source = Shard::new();
    let ids = Vec::from_iter(1..=BATCH_COMMANDS_MAX as u32 + 2);
    source.register(1, &ids);
    let fetches: Vec<_> = ids.iter().map(|id| fetch("alice", &id.to_string())).collect();
    fetches.chunks(100).for_each(|batch| drop(source.batch(batch.into())));
    let mut target = moved(moved(source, hash(&user()) + 2), hash(&user()) + 1);
    let retried = fetches.chunks(BATCH_COMMANDS_MAX).flat_map(|batch| target.batch(batch.into()));
    assert_eq!(Vec::from_iter(retried.flat_map(|outcome| issued(&outcome))), ids);
}

/// A former leader of the source may read its view so late that the view shows the next split.
#[test]
fn a_target_refuses_the_users_of_another_split() {
    let border = hash(&user());
    let mut source = Shard::new();
    source.register(1, &[1]);
    let own = export(&mut source, border).remove(0);
    source.apply(Command::Release(Release { adopted: border, to: border + 1 }));
    let of_next_split = Command::Ingest(parts_of(&source, PART_BYTES).remove(0).into());

    let mut target = Shard::new();
    target.state.commit(split::new_target(own.range));
    assert_eq!(target.apply(of_next_split.clone()), Outcome::Refused(Refusal::SplitMoved));
    assert!(matches!(target.apply(Command::Ingest(own.into())), Outcome::SplitAdvanced(_)));
    assert_eq!(target.apply(of_next_split), Outcome::Refused(Refusal::SplitMoved));
}

#[test]
fn two_exports_of_one_state_lose_nothing_although_their_parts_differ_in_size() {
    let mut source = Shard::new();
    source.register(1, &[1, 2, 3, 4]);
    let fetch_all = |shard: &mut Shard| ["a", "b", "c"].map(|key| shard.fetch("alice", key));
    let fetched = fetch_all(&mut source);
    export(&mut source, hash(&user()) + 1);
    let exports = [1, 100, 500, PART_BYTES].map(|part_bytes| parts_of(&source, part_bytes));
    for first in &exports {
        for second in &exports {
            for interrupted_at in 0..first.len() {
                let mut target = new_target();
                let unfinished = &second[..second.len() - 1];
                let parts =
                    [&first[..interrupted_at], unfinished, &first[interrupted_at..], second];
                for part in parts.concat() {
                    target.apply(Command::Ingest(part.into()));
                }
                invariants::check_records(&target.state, &Bounds::STANDARD);
                assert_eq!(target.fetch("alice", "new"), [4]);
                assert_eq!(fetch_all(&mut target), fetched);
            }
        }
    }
}

#[test]
fn a_source_forgets_only_users_that_it_has_released_and_keeps_some_hashes() {
    let mut source = Shard::new();
    source.apply(Command::Release(Release { adopted: 0, to: 10 }));
    let before = source.state.clone();
    for (adopted, to) in [(11, 20), (10, HashRange::ALL.end), (10, u64::MAX)] {
        let outcome = source.apply(Command::Release(Release { adopted, to }));
        assert_eq!(outcome, Outcome::Refused(Refusal::SplitMoved));
    }
    assert_eq!(source.state, before);
}

#[test]
fn a_round_ends_after_so_many_users_or_at_the_end_of_the_range() {
    let users = users_by_hash(5);
    let mut shard = Shard::new();
    for user in &users {
        shard.apply(Command::from(PublishKeys::sample(user.clone(), DeviceId(1), [])));
    }
    let range = HashRange { start: hash(&users[1]), end: hash(&users[4]) };
    let ends = [1, 2, 3, 4]
        .map(|count| split::end_of_round(&shard.state, range, count, PART_BYTES).unwrap());
    assert_eq!(ends, [hash(&users[1]) + 1, hash(&users[2]) + 1, range.end, range.end]);
}

#[test]
fn a_large_user_moves_alone() {
    let users = users_by_hash(5);
    let mut shard = Shard::new();
    for (place, user) in users.iter().enumerate() {
        let ids = if place == 2 { 1..101 } else { 1..2 };
        shard.apply(Command::from(PublishKeys::sample(user.clone(), DeviceId(1), ids)));
    }
    let end_from = |start| {
        split::end_of_round(&shard.state, HashRange { start, ..HashRange::ALL }, 5, 2000).unwrap()
    };
    let large = hash(&users[2]);
    assert_eq!([0, large, large + 1].map(end_from), [large, large + 1, HashRange::ALL.end]);
}

#[test]
fn retries_stay_apart_if_one_idempotency_key_was_used_in_both_shards() {
    let users = users_by_hash(2);
    let fetch_of = |user: &UserId| {
        let Command::Fetch(fetch) = fetch("alice", "same") else { unreachable!() };
        Command::Fetch(Fetch { user: user.clone(), ..fetch })
    };
    let mut source = Shard::new();
    for (user, ids) in users.iter().zip([1..3, 11..13]) {
        source.apply(Command::from(PublishKeys::sample(user.clone(), DeviceId(1), ids)));
    }
    let border = hash(&users[1]);
    let mut target = new_target();
    let ingest = |target: &mut Shard, part: Ingest| target.apply(Command::Ingest(part.into()));
    ingest(&mut target, export(&mut source, border).remove(0));
    assert_eq!(issued(&target.apply(fetch_of(&users[0]))), [1]);
    assert_eq!(issued(&source.apply(fetch_of(&users[1]))), [11]);

    source.apply(Command::Release(Release { adopted: border, to: border + 1 }));
    ingest(&mut target, export(&mut source, border + 1).remove(0));
    let retried = users.iter().flat_map(|user| issued(&target.apply(fetch_of(user))));
    assert_eq!(Vec::from_iter(retried), [1, 11]);
}

#[test]
fn a_target_can_be_restored_only_if_its_source_could() {
    let step = RestoreStep::Begin(None);
    let begin = Command::Restore(Restore { backup: BackupId([7; 16]), epoch: Epoch(1), step });
    let refused = Outcome::Refused(Refusal::NotOwner { owned: HashRange::EMPTY });
    assert_eq!(new_target().apply(begin.clone()), refused);
    assert!(matches!(moved(Shard::new(), 10).apply(begin.clone()), Outcome::Restored(_)));
    let mut used = Shard::new();
    used.register(1, &[]);
    assert_eq!(moved(used, 10).apply(begin), Outcome::Refused(Refusal::NotNew));
}

#[test]
fn an_ingest_with_anything_but_well_formed_records_of_its_own_users_is_refused() {
    fn outsider() -> UserId {
        users_by_hash(9).into_iter().find(|other| hash(other) > hash(&user())).unwrap()
    }
    fn account(key: Vec<u8>) -> RawRecord {
        RawRecord { key, value: to_bytes(&Account::default()) }
    }
    let damages: [fn(&mut Ingest); 13] = [
        |part| part.range.end -= 1,
        |part| *part = Ingest { range: HashRange::EMPTY, ..export(&mut Shard::new(), 1).remove(0) },
        |part| part.records.push(account(AccountRecordKey(&outsider()).to_bytes())),
        |part| {
            let [own, other] = [user(), outsider()].map(|user| AccountRecordKey(&user).to_bytes());
            part.records.push(account([&own[..5], &other[5..]].concat()));
        },
        |part| part.records.push(account(Vec::new())),
        |part| {
            part.records
                .push(RawRecord { key: MetaKey.to_bytes(), value: to_bytes(&Meta::default()) })
        },
        |part| part.records[0].value.truncate(3),
        |part| part.queued_for_tlog.push(outsider()),
        |part| part.retries[0].user = outsider(),
        |part| part.retries[0].params.user = crate::digest::user(&outsider()),
        |part| part.retries[0].params.kinds = vec![PreKeyKind::X25519; PREKEY_KINDS_MAX + 1],
        |part| {
            part.retries[0].issued =
                vec![part.retries[0].issued[0].clone(); DEVICES_PER_USER_MAX + 1]
        },
        |part| {
            let keys = &mut part.retries[0].issued[0].one_time_prekeys;
            *keys = vec![keys[0].clone(); PREKEY_KINDS_MAX + 1];
        },
    ];
    let mut target = new_target();
    for (number, damage) in damages.iter().enumerate() {
        let mut ingest = ingest_of_bob();
        damage(&mut ingest);
        let outcome = target.apply(Command::Ingest(ingest.into()));
        assert_eq!(
            outcome,
            Outcome::Refused(Refusal::Malformed { what: Malformed::Records }),
            "{number}"
        );
    }
    assert_eq!(target.state.records().count(), 1, "it has only its meta record");
    target.apply(Command::Ingest(ingest_of_bob().into()));
    assert_eq!(target.fetch("alice", "a"), [1]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn prop_no_ingests_cause_a_fault_or_leave_a_record_that_cannot_be_decoded(
        ingests in prop::collection::vec(
            (0..3u64, prop_oneof![4 => 0..3u64, 1 => Just(u64::MAX)], any::<(bool, Option<(Index, Index, u8)>)>()),
            1..8,
        ),
    ) {
        let mut target = new_target();
        let sample = ingest_of_bob();
        for (index, part, (is_last, damage)) in ingests {
            let adopt = sample.adopt.filter(|_| is_last);
            let offset = part.saturating_mul(sample.end_offset());
            let mut ingest = Ingest { index: LogIndex(index), offset, adopt, ..sample.clone() };
            if let Some((record, byte, bits)) = damage {
                let value = &mut record.get_mut(&mut ingest.records).value;
                // The value of a used key is usually empty.
                if value.is_empty() {
                    value.push(0);
                }
                *byte.get_mut(value) ^= bits;
            }
            let owned = query::meta(&target.state).unwrap().ownership.owned;
            let outcome = target.apply(Command::Ingest(ingest.into()));
            prop_assert!(owned.is_empty() || outcome == Outcome::Refused(Refusal::SplitMoved));
        }
        prop_assert!(invariants::through_snapshot(&target.state) == target.state);
    }
}
