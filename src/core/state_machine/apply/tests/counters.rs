//! What the section "Counters" of `docs/reference/publishing.md` promises.

use oncekey_types::{OneTimePreKeyId, RegistrationId, Seq, key::OneTimePreKey, limits::UPLOAD_MAX};

use super::shard::*;
use crate::{
    command::Command,
    outcome::{IdConflict, Outcome, Refusal},
    record::used_keys::{CHUNK_TAGS_MAX, CHUNKS_MAX},
};

fn stale(given: u64, last: u64) -> Outcome {
    Outcome::Refused(Refusal::StaleSeq { given: Seq(given), last: Seq(last) })
}

#[test]
fn the_last_upload_gets_its_first_answer_under_any_seq_and_an_older_one_is_refused() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[]);
    let first = shard.apply(add(1, 2, 2, &[1, 2]));
    assert_eq!(shard.fetch("alice", "a"), [1]);
    for seq in [1, 2, 9] {
        assert_eq!(shard.apply(add(1, seq, 7, &[1, 2])), first);
    }
    assert_eq!(shard.fetch("alice", "b"), [2], "the keys were not added again");
    let next = shard.apply(add(1, 3, 3, &[3]));
    assert!(matches!(next, Outcome::OneTimePreKeysAdded(_)), "9 was not used up: {next:?}");
    assert_eq!(shard.apply(add(1, 2, 2, &[1, 2])), stale(2, 3));
    assert_eq!(clash(shard.apply(add(1, 9, 7, &[1, 2]))), (IdConflict::Used, vec![1, 2], 3));
}

#[test]
fn the_seq_of_a_removal_remains_used_for_its_identity_key() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[]);
    assert_eq!(shard.apply(remove(1, RegistrationId(1), Some(Seq(5)))), Outcome::DeviceRemoved);
    for seq in [2, 5] {
        assert_eq!(shard.register(1, seq, &[]), stale(seq, 5));
    }
    assert!(matches!(shard.register(1, 6, &[]), Outcome::Registered(_)));
    shard.remove(1);
    let Command::Register(mut other) = register(1, 1, &[]) else { unreachable!() };
    other.info.identity_key.key = [77; 32].into();
    assert!(matches!(shard.apply(Command::Register(other)), Outcome::Registered(_)));
}

#[test]
fn a_used_key_is_recognized_exactly_as_far_back_as_the_documents_say() {
    let chunk = CHUNK_TAGS_MAX as u32;
    let chunks = CHUNKS_MAX as u32;
    let recognized = (chunks - 1) * chunk;
    let claim = format!("last {},{:03}", recognized / 1000, recognized % 1000);
    assert!(
        include_str!("../../../../../docs/reference/publishing.md").contains(&claim),
        "{claim}"
    );
    assert!(include_str!("../../../../../docs/reference/limits.md").contains(&claim), "{claim}");

    // The fewest are recognized when a chunk has just become full.
    let mut shard = Shard::new();
    let last = chunks * chunk;
    // The signed prekey and its KEM prekey are the first two keys.
    shard.register(1, 1, &[]);
    for (seq, ids) in (2..).zip(Vec::from_iter(3..=last).chunks(UPLOAD_MAX)) {
        assert!(matches!(shard.apply(replace_pool(seq, ids)), Outcome::OneTimePreKeysAdded(_)));
    }
    let mut upload_again = |old: u32| {
        let Command::Register(mut command) = register(2, 1, &[]) else { unreachable!() };
        command.one_time_prekeys = OneTimePreKey::samples(1, [old]);
        command.one_time_prekeys[0].id = OneTimePreKeyId(1);
        shard.apply(Command::Register(command))
    };
    assert_eq!(reused(upload_again(last - recognized + 1)), [1]);
    assert!(matches!(upload_again(last - recognized), Outcome::Registered(_)));
}
