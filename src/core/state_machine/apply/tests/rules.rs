//! Single rules of the state machine.

use oncekey_types::{
    ByteString, DeviceId, LogIndex, OneTimePreKeyId, PreKeyKind, RegistrationId, Seq, TimestampMs,
    limits::{
        DEVICE_LIST_MAX_BYTES, DEVICES_PER_USER_MAX, IDENTITY_KEY_MAX_BYTES, OVERFLOW_CALLERS_MAX,
        PUBLIC_KEY_MAX_BYTES, SEQ_JUMP_MAX, UPLOAD_MAX,
    },
};

use super::shard::*;
use crate::{
    Observation, apply,
    command::*,
    outcome::*,
    query::{self, Query, QueryResult},
};

#[test]
fn a_retry_gets_the_same_key_and_the_original_index() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[1, 2]);
    let first = shard.apply(fetch("alice", "a"));
    let again = shard.apply(fetch("alice", "a"));
    let Outcome::Fetched(first) = first else { panic!() };
    let Outcome::Fetched(again) = again else { panic!() };
    assert_eq!(first.index, LogIndex(2));
    assert_eq!(again, Fetched { repeated: true, ..first });
    assert_eq!(shard.fetch("carol", "a"), [2], "the id is unique within the caller only");
}

#[test]
fn a_clock_that_jumps_back_does_not_turn_log_time_back() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[1, 2]);
    shard.fetch("alice", "a");
    shard.time += shard.policy.retry_window_ms;
    shard.remove(9);
    shard.time = 0;
    assert_eq!(shard.fetch("alice", "a"), [2]);
}

#[test]
fn an_issued_key_cannot_come_back_with_a_new_registration() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[5, 6]);
    assert_eq!(shard.fetch("alice", "a"), [5]);
    assert_eq!(reused(shard.register(1, 2, &[5, 6, 7])), [5, 6]);
    assert!(matches!(shard.register(1, 3, &[]), Outcome::Registered(_)));
    assert_eq!(reused(shard.apply(add(2, 4, 4, &[5]))), [5]);
}

#[test]
fn an_issued_key_cannot_come_back_after_its_device_was_removed() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[5, 6]);
    assert_eq!(shard.fetch("alice", "a"), [5]);
    assert_eq!(shard.remove(1), Outcome::DeviceRemoved);
    assert_eq!(shard.apply(fetch("alice", "b")), Outcome::Refused(Refusal::UnknownUser));
    assert_eq!(reused(shard.register(1, 2, &[5, 6])), [5, 6]);
    let Outcome::Registered(registered) = shard.register(1, 2, &[7]) else { panic!() };
    assert_eq!(registered.registration, RegistrationId(2));
}

#[test]
fn a_device_that_is_not_on_the_device_list_takes_nothing_from_its_user() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[1, 2]);
    shard.apply(put_list(1, &[1]));
    shard.register(9, 1, &[VERY_HIGH]);
    assert_eq!(shard.fetch("alice", "a"), [1, 0], "its keys are not handed out");
    let Command::Fetch(mut required) = fetch("alice", "b") else { unreachable!() };
    required.require_one_time_prekey = true;
    assert_eq!(issued(&shard.apply(Command::Fetch(required))), [2, 0]);
    shard.remove(9);
    assert!(matches!(shard.register(2, 1, &[3]), Outcome::Registered(_)), "ids are left");
    assert_eq!(shard.fetch("alice", "c"), [0, 0]);
    shard.apply(put_list(2, &[1, 2]));
    assert_eq!(shard.fetch("alice", "d"), [0, 3]);
}

#[test]
fn devices_that_are_not_on_the_device_list_do_not_keep_out_one_that_is() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[1]);
    shard.apply(put_list(1, &[1]));
    // Somebody with a stolen token.
    let devices = DEVICES_PER_USER_MAX as u32;
    for device in 2..=devices {
        assert!(matches!(shard.register(device, 1, &[]), Outcome::Registered(_)));
    }
    let limit = devices;
    let full = Outcome::Refused(Refusal::TooManyDevices { limit });
    assert_eq!(shard.register(50, 1, &[1]), full, "device 50 is not on the list");
    shard.apply(put_list(2, &[1, 50, 60]));
    assert!(matches!(shard.register(50, 1, &[1]), Outcome::Registered(_)));
    assert_eq!(shard.registration(devices), None, "the newest of the others made room");

    // The same with the list that the registration brings.
    let mut brings_list = register(51, 1, &[1]);
    if let Command::Register(command) = &mut brings_list {
        command.device_list = Some(device_list(3, &[1, 50, 51]));
    }
    assert!(matches!(shard.apply(brings_list), Outcome::Registered(_)));
    let left: Vec<u32> = (1..=60).filter(|device| shard.registration(*device).is_some()).collect();
    assert_eq!(left, (1..=devices - 2).chain([50, 51]).collect::<Vec<_>>());
}

#[test]
fn a_seq_that_was_used_for_another_write_is_stale() {
    let mut shard = Shard::new();
    shard.register(1, 4, &[1]);
    let stale = |given| Outcome::Refused(Refusal::StaleSeq { given: Seq(given), last: Seq(5) });
    let replaced = shard.apply(replace(5, 5, 2));
    assert_eq!(shard.apply(replace(5, 5, 2)), replaced);
    assert_eq!(shard.apply(replace(5, 6, 3)), stale(5));
    assert_eq!(shard.apply(add(1, 4, 4, &[2])), stale(4));
}

#[test]
fn a_fetch_over_the_limit_is_served_without_a_key() {
    let mut shard = Shard::new();
    shard.policy.per_caller = BucketPolicy { capacity: 2, refill_ms: 100 };
    shard.register(1, 1, &[1, 2, 3, 4]);
    assert_eq!((shard.fetch("alice", "a"), shard.fetch("alice", "b")), (vec![1], vec![2]));
    assert_eq!(shard.fetch("alice", "c"), [0]);
    assert_eq!(shard.fetch("carol", "a"), [3], "another caller has its own bucket");
    shard.time += 100;
    assert_eq!(shard.fetch("alice", "c"), [0], "a retry gets the first answer");
    assert_eq!(shard.fetch("alice", "d"), [4], "one token is refilled");
}

#[test]
fn a_caller_stays_limited_while_many_others_fetch() {
    let mut shard = Shard::new();
    shard.policy.per_caller = BucketPolicy { capacity: 1, refill_ms: 100 };
    shard.register(1, 1, &(1..=100).collect::<Vec<_>>());
    assert_eq!(shard.fetch("alice", "first"), [1]);
    for other in 1..OVERFLOW_CALLERS_MAX {
        assert_ne!(shard.fetch(&other.to_string(), "a"), [0]);
        assert_eq!(shard.fetch("alice", &other.to_string()), [0], "after {other} others");
    }
    shard.time += 100;
    assert_ne!(shard.fetch("alice", "last"), [0], "her token is refilled");
}

#[test]
fn a_registration_that_comes_again_after_its_device_was_removed_does_not_bring_it_back() {
    let mut shard = Shard::new();
    let first = register(1, 7, &[]);
    shard.apply(first.clone());
    shard.apply(add(1, 8, 8, &[1]));
    shard.register(1, 3, &[]);
    shard.remove(1);
    let stale = |given| Outcome::Refused(Refusal::StaleSeq { given: Seq(given), last: Seq(8) });
    assert_eq!(shard.apply(first), stale(7));
    assert_eq!(shard.apply(register(1, 3, &[])), stale(3));
    assert!(matches!(shard.register(1, 9, &[]), Outcome::Registered(_)));
}

#[test]
fn a_removal_that_comes_again_gets_the_same_answer() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[]);
    for (seq, next) in [(Some(Seq(2)), 3), (None, 4)] {
        let removal = remove(1, shard.registration(1).unwrap(), seq);
        assert_eq!(shard.apply(removal.clone()), Outcome::DeviceRemoved);
        assert_eq!(shard.apply(removal.clone()), Outcome::DeviceRemoved);
        shard.register(1, next, &[]);
        let current = shard.registration(1);
        let changed = Outcome::Refused(Refusal::RegistrationChanged { current });
        assert_eq!(shard.apply(removal), changed, "it does not remove another registration");
    }
    assert_eq!(shard.remove(9), Outcome::Refused(Refusal::UnknownDevice { device: DeviceId(9) }));
}

#[test]
fn a_public_key_is_accepted_under_one_id_only() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[1, 2]);
    assert_eq!(shard.fetch("alice", "a"), [1]);
    let Command::AddOneTimePreKeys(mut again) = add(1, 2, 2, &[1, 2, 3]) else { unreachable!() };
    for (key, id) in again.one_time_prekeys.iter_mut().zip(11..) {
        key.id = OneTimePreKeyId(id);
    }
    let keys = again.one_time_prekeys.clone();
    let outcome = shard.apply(Command::AddOneTimePreKeys(again));
    assert_eq!(reused(outcome), [11, 12], "one is used, one in the pool");

    shard.remove(1);
    for device in [1, 2] {
        let Command::Register(mut again) = register(device, 9, &[]) else { unreachable!() };
        again.one_time_prekeys = keys.clone();
        assert_eq!(reused(shard.apply(Command::Register(again))), [11, 12], "device {device}");
    }
}

#[test]
fn no_write_uses_up_the_numbers_above_it() {
    let mut shard = Shard::new();
    let too_high = |given: u64, highest| {
        assert!(given > highest);
        Outcome::Refused(Refusal::NumberTooHigh { given, highest })
    };
    assert_eq!(shard.register(1, u64::MAX, &[]), too_high(u64::MAX, SEQ_JUMP_MAX));
    shard.register(1, 1, &[]);
    assert_eq!(shard.apply(add(1, u64::MAX, 2, &[1])), too_high(u64::MAX, 1 + SEQ_JUMP_MAX));
}

/// With the default policy, and the pool of a device with the default plan.
#[test]
fn callers_get_most_of_a_pool_at_once_and_the_rest_lasts_until_the_device_is_back() {
    let mut shard = Shard::new();
    shard.policy.per_target = Policy::default().per_target;
    let small: Vec<u32> = (1..=12).collect();
    let large: Vec<u32> = (1..=82).collect();
    shard.register(1, 1, &large);
    shard.register(2, 1, &small);
    let mut callers = 0;
    let mut attack = |shard: &mut Shard, fetches| {
        let mut left = [0, 0];
        for _ in 0..fetches {
            callers += 1;
            let ids = shard.fetch(&callers.to_string(), "a");
            left = [left[0] + usize::from(ids[0] > 0), left[1] + usize::from(ids[1] > 0)];
        }
        left
    };
    assert_eq!(attack(&mut shard, 190), [64, 12], "a small pool is handed out whole");
    let mut slowly = 0;
    for _ in 0..14 * 24 {
        shard.time += 60 * 60 * 1000;
        slowly += attack(&mut shard, 2)[0];
    }
    assert_eq!(slowly, 11, "7 keys are left");
    let new: Vec<u32> = (101..=175).collect();
    assert!(matches!(shard.apply(add(1, 2, 2, &new)), Outcome::OneTimePreKeysAdded(_)));
    assert_eq!(attack(&mut shard, 190)[0], 64, "an upload ends the limit");
}

fn malformed(what: Malformed) -> Outcome {
    Outcome::Refused(Refusal::Malformed { what })
}

#[test]
fn a_key_that_is_empty_or_too_long_is_malformed_in_every_field() {
    let fields: [fn(&mut Register) -> &mut ByteString; 7] = [
        |command| &mut command.info.identity_key.key,
        |command| &mut command.authentication_key,
        |command| &mut command.authentication_signature,
        |command| &mut command.info.signed_prekey.as_mut().unwrap().key,
        |command| &mut command.info.signed_prekey.as_mut().unwrap().signature,
        |command| &mut command.one_time_prekeys[0].key,
        |command| &mut command.one_time_prekeys[0].signature,
    ];
    for (place, field) in fields.into_iter().enumerate() {
        // Not every one-time prekey is signed.
        let too_short = (place < 6).then_some(0);
        let max = if place == 0 { IDENTITY_KEY_MAX_BYTES } else { PUBLIC_KEY_MAX_BYTES };
        for len in too_short.into_iter().chain([max + 1]) {
            let mut command = Register::sample(user(), DeviceId(1), [1]);
            *field(&mut command) = ByteString(vec![1; len]);
            let outcome = Shard::new().apply(Command::Register(command.into()));
            assert_eq!(outcome, malformed(Malformed::Key), "field {place}, {len} bytes");
        }
    }
}

#[test]
fn too_many_keys_or_too_long_a_list_is_malformed() {
    let ids: Vec<u32> = (1..=UPLOAD_MAX as u32 + 1).collect();
    assert_eq!(Shard::new().register(1, 1, &ids), malformed(Malformed::OneTimePreKeys));
    let mut list = device_list(1, &[1]);
    list.signed.list = vec![0; DEVICE_LIST_MAX_BYTES + 1].into();
    assert_eq!(Shard::new().apply(put(list)), malformed(Malformed::DeviceList));
}

#[test]
fn every_bundle_is_observed_once_and_retries_are_not() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[1, 2]);
    let mut expiring = Register::sample(user(), DeviceId(2), []);
    expiring.info.signed_prekey.as_mut().unwrap().expires = Some(oncekey_types::UnixSeconds(2));
    shard.apply(Command::Register(expiring.into()));
    // The signed prekeys were created at second 1, and that of device 2 expires at second 2.
    let time = TimestampMs(2_000);
    let commands = ["a", "b", "a"].map(|idempotency_key| fetch("alice", idempotency_key)).into();
    let batch = Batch {
        time: TimestampMs(0),
        wall: time,
        policy: shard.policy,
        version: Default::default(),
        commands,
    };
    let observations = apply(&shard.state, LogIndex(9), &batch).unwrap().observations;
    let left: Vec<_> = observations
        .iter()
        .filter_map(|observation| match *observation {
            Observation::Pool { kind: PreKeyKind::X25519, left } => Some(left),
            _ => None,
        })
        .collect();
    assert_eq!(left, [1, 0, 0, 0]);
    let expired = Observation::SignedPreKey { age_s: 1, is_expired: true };
    assert_eq!(observations.iter().filter(|observation| **observation == expired).count(), 2);
}

#[test]
fn the_same_keys_signed_again_are_the_same_write() {
    let mut shard = Shard::new();
    let signed_again = |mut command: Command| {
        let again = ByteString(vec![99; 64]);
        match &mut command {
            Command::Register(register) => {
                register.authentication_signature = again.clone();
                register.info.signed_prekey.as_mut().unwrap().signature = again.clone();
                register.one_time_prekeys.iter_mut().for_each(|key| key.signature = again.clone());
            }
            Command::ReplaceSignedPreKey(rotation) => {
                rotation.signed_prekey.kem.iter_mut().for_each(|kem| kem.signature = again.clone());
                rotation.signed_prekey.signature = again;
            }
            Command::AddOneTimePreKeys(upload) => {
                upload.one_time_prekeys.iter_mut().for_each(|key| key.signature = again.clone());
            }
            _ => unreachable!(),
        }
        command
    };
    let writes: [fn(u64) -> Command; 3] = [
        |seq| register(1, seq, &[1, 2]),
        |seq| replace(seq, seq as u8, 2),
        |seq| add(1, seq, seq as u8, &[3, 4]),
    ];
    for (write, seq) in writes.iter().zip([1, 2, 3]) {
        let first = shard.apply(write(seq));
        assert!(!matches!(first, Outcome::Refused(_)), "{first:?}");
        // Under the same number, and under a later one.
        for seq in [seq, seq + 5] {
            assert_eq!(shard.apply(signed_again(write(seq))), first);
        }
    }
}

#[test]
fn a_device_that_comes_back_finds_the_device_list_that_it_has_to_continue() {
    let mut shard = Shard::new();
    shard.register(1, 1, &[]);
    shard.apply(put_list(1, &[1]));
    shard.apply(remove(1, RegistrationId(1), Some(Seq(2))));
    let view = query::answer(&shard.state, &Query::User { user: user() }).unwrap();
    let QueryResult::User(Some(view)) = view else { panic!("{view:?}") };
    assert!(view.devices.is_empty() && view.device_list == Some(device_list(1, &[1])), "{view:?}");
}
