//! Single rules of the state machine.

use oncekey_types::{
    ByteString, DeviceId, LogIndex, Seq, TimestampMs,
    limits::{
        DEVICE_LIST_MAX_BYTES, DEVICES_PER_USER_MAX, IDENTITY_KEY_MAX_BYTES, LIST_JUMP_MAX,
        OVERFLOW_CALLERS_MAX, POOL_MAX, PUBLIC_KEY_MAX_BYTES,
    },
};

use super::shard::*;
use crate::{
    SignedPreKeyAge, apply,
    command::*,
    outcome::*,
    query::{self, Query, QueryResult},
};

#[test]
fn a_retry_gets_the_same_key_and_the_original_index() {
    let mut shard = Shard::new();
    shard.register(1, &[1, 2]);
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
    shard.register(1, &[1, 2]);
    shard.fetch("alice", "a");
    shard.time += shard.policy.retry_window_ms;
    shard.remove(9);
    shard.time = 0;
    assert_eq!(shard.fetch("alice", "a"), [2]);
}

#[test]
fn a_device_that_is_not_on_the_device_list_takes_nothing_from_its_user() {
    let mut shard = Shard::new();
    shard.register(1, &[1, 2]);
    shard.apply(put_list(1, &[1]));
    shard.register(9, &[9]);
    assert_eq!(shard.fetch("alice", "a"), [1, 0], "its keys are not handed out");
    let Command::Fetch(mut required) = fetch("alice", "b") else { unreachable!() };
    required.require_one_time_prekey = true;
    assert_eq!(issued(&shard.apply(Command::Fetch(required))), [2, 0]);
    shard.remove(9);
    shard.register(2, &[3]);
    assert_eq!(shard.fetch("alice", "c"), [0, 0]);
    shard.apply(put_list(2, &[1, 2]));
    assert_eq!(shard.fetch("alice", "d"), [0, 3]);
}

#[test]
fn devices_that_are_not_on_the_device_list_do_not_keep_out_one_that_is() {
    let mut shard = Shard::new();
    shard.register(1, &[1]);
    shard.apply(put_list(1, &[1]));
    // Somebody with a stolen token.
    let devices = DEVICES_PER_USER_MAX as u32;
    for device in 2..=devices {
        assert!(matches!(shard.register(device, &[]), Outcome::Published(_)));
    }
    let limit = devices;
    let full = Outcome::Refused(Refusal::TooManyDevices { limit });
    assert_eq!(shard.register(50, &[1]), full, "device 50 is not on the list");
    shard.apply(put_list(2, &[1, 50, 60]));
    assert!(matches!(shard.register(50, &[1]), Outcome::Published(_)));
    assert_eq!(shard.installation(devices), None, "the newest of the others made room");

    // The same with the list that the registration brings.
    let mut brings_list = registration(51, &[1]);
    brings_list.signed.as_mut().unwrap().device_list = Some(device_list(3, &[1, 50, 51]));
    shard.publish(brings_list);
    let left: Vec<u32> = (1..=60).filter(|device| shard.installation(*device).is_some()).collect();
    assert_eq!(left, (1..=devices - 2).chain([50, 51]).collect::<Vec<_>>());
}

#[test]
fn a_fetch_over_the_limit_is_served_without_a_key() {
    let mut shard = Shard::new();
    shard.policy.per_caller = BucketPolicy { capacity: 2, refill_ms: 100 };
    shard.register(1, &[1, 2, 3, 4]);
    assert_eq!((shard.fetch("alice", "a"), shard.fetch("alice", "b")), (vec![1], vec![2]));
    assert_eq!(shard.fetch("alice", "c"), [0]);
    assert_eq!(shard.fetch("carol", "a"), [3], "another caller has its own bucket");
    shard.time += 100;
    assert_eq!(shard.fetch("alice", "c"), [0], "a retry gets the first answer");
    assert_eq!(shard.fetch("alice", "d"), [4], "one token is refilled");
}

#[test]
fn a_caller_has_a_limit_for_each_target_device_and_for_each_device_that_a_backend_names() {
    let mut shard = Shard::new();
    shard.policy.per_caller = BucketPolicy { capacity: 1, refill_ms: 100 };
    shard.register(1, &[1, 2, 3, 4]);
    shard.register(2, &[1, 2, 3, 4]);
    let mut fetch_from = |calling: Option<u32>, devices: Devices| {
        let Command::Fetch(fetch) = fetch("nobody", &shard.index.to_string()) else {
            unreachable!()
        };
        let sender = OnBehalfOf {
            user: "alice".parse().unwrap(),
            device: calling.map(|id| DeviceId(id).into()),
        };
        let caller = Caller::Backend(Some(sender));
        issued(&shard.apply(Command::Fetch(Fetch { caller, devices, ..fetch })))
    };

    assert_eq!(fetch_from(None, Devices::Exactly(vec![DeviceId(1).into()])), [1]);
    assert_eq!(fetch_from(None, Devices::All), [0, 1], "only device 1 is withheld");
    assert_eq!(fetch_from(Some(7), Devices::All), [2, 2]);
    assert_eq!(fetch_from(Some(7), Devices::All), [0, 0]);
    assert_eq!(fetch_from(Some(8), Devices::All), [3, 3]);
    assert_eq!(shard.fetch("alice", "token"), [0, 0], "her token has the limit without a device");
}

#[test]
fn a_caller_stays_limited_while_many_others_fetch() {
    let mut shard = Shard::new();
    shard.policy.per_caller = BucketPolicy { capacity: 1, refill_ms: 100 };
    shard.register(1, &(1..=1000).collect::<Vec<_>>());
    assert_eq!(shard.fetch("alice", "first"), [1]);
    for other in 1..OVERFLOW_CALLERS_MAX {
        assert_ne!(shard.fetch(&other.to_string(), "a"), [0]);
        assert_eq!(shard.fetch("alice", &other.to_string()), [0], "after {other} others");
    }
    shard.time += 100;
    assert_ne!(shard.fetch("alice", "last"), [0], "her token is refilled");
}

#[test]
fn a_removal_that_comes_again_gets_the_same_answer() {
    let mut shard = Shard::new();
    shard.register(1, &[]);
    for by in [signed_by(&listed(1), Token::Missing), Credentials::OPERATOR] {
        let removal = Command::from(removal(1, by));
        assert_eq!(shard.apply(removal.clone()), Outcome::DeviceRemoved);
        assert_eq!(shard.apply(removal.clone()), Outcome::DeviceRemoved);

        shard.register(1, &[]);
        let late = shard.apply(removal);
        assert!(matches!(late, Outcome::Refused(Refusal::StaleWrite { .. })), "{late:?}");
    }
}

#[test]
fn a_public_key_is_accepted_under_one_id_only() {
    let mut shard = Shard::new();
    shard.register(1, &[1, 2]);
    assert_eq!(shard.fetch("alice", "a"), [1]);

    let mut again = refill(&[1, 2, 3]);
    again.pools[0].one_time_prekeys.iter_mut().for_each(|key| key.id.0 += 10);
    shard.publish(again);
    assert_eq!(["b", "c", "d"].map(|key| shard.fetch("alice", key)[0]), [2, 13, 0]);
}

#[test]
fn no_device_list_uses_up_the_numbers_above_it() {
    let mut shard = Shard::new();
    shard.register(1, &[]);
    let list = DeviceList { seq: Seq(u64::MAX), ..device_list(1, &[1]) };
    let too_high = Refusal::NumberTooHigh { given: u64::MAX, highest: 1 + LIST_JUMP_MAX };
    assert_eq!(shard.apply(put(list)), Outcome::Refused(too_high));
}

/// With the default policy, and the pool of a device with the default plan.
#[test]
fn callers_get_most_of_a_rationed_pool_at_once_and_the_rest_lasts_until_the_device_is_back() {
    let mut shard = Shard::new();
    shard.policy = Policy::default();
    let small: Vec<u32> = (1..=12).collect();
    let large: Vec<u32> = (1..=82).collect();
    shard.register(1, &large);
    shard.register(2, &small);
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
    shard.publish(refill(&new));
    assert_eq!(attack(&mut shard, 190)[0], 64, "an upload ends the limit");
}

#[test]
fn a_device_counts_as_abandoned_after_two_weeks_without_a_publish() {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let mut shard = Shard::new();
    shard.register(1, &[]);
    shard.time += 2 * DAY_MS;
    shard.register(2, &[]);
    shard.time += 13 * DAY_MS;

    let Outcome::Fetched(fetched) = shard.apply(fetch("alice", "a")) else { panic!("refused") };
    let abandoned = Vec::from_iter(fetched.bundles.iter().map(|bundle| bundle.is_abandoned));
    assert_eq!(abandoned, [true, false]);
}

fn malformed(what: Malformed) -> Outcome {
    Outcome::Refused(Refusal::Malformed { what })
}

#[test]
fn a_key_that_is_empty_or_too_long_is_malformed_in_every_field() {
    fn authentication(command: &mut PublishKeys) -> &mut AuthenticationKey {
        command.signed.as_mut().unwrap().authentication.as_mut().unwrap()
    }
    let fields: [fn(&mut PublishKeys) -> &mut ByteString; 7] = [
        |command| &mut command.identity_key.key,
        |command| &mut authentication(command).key,
        |command| &mut authentication(command).signature,
        |command| &mut command.signed_prekey.as_mut().unwrap().key,
        |command| &mut command.signed_prekey.as_mut().unwrap().signature,
        |command| &mut command.pools[0].one_time_prekeys[0].key,
        |command| &mut command.pools[0].one_time_prekeys[0].signature,
    ];
    for (place, field) in fields.into_iter().enumerate() {
        // Not every prekey is signed.
        let too_short = (place != 4 && place != 6).then_some(0);
        let max = if place == 0 { IDENTITY_KEY_MAX_BYTES } else { PUBLIC_KEY_MAX_BYTES };
        for len in too_short.into_iter().chain([max + 1]) {
            let mut command = registration(1, &[1]);
            *field(&mut command) = ByteString(vec![1; len]);
            let outcome = Shard::new().apply(command.into());
            assert_eq!(outcome, malformed(Malformed::Key), "field {place}, {len} bytes");
        }
    }
}

#[test]
fn too_many_keys_or_too_long_a_list_is_malformed() {
    let ids: Vec<u32> = (1..=POOL_MAX as u32 + 1).collect();
    assert_eq!(Shard::new().register(1, &ids), malformed(Malformed::OneTimePreKeys));
    let mut list = device_list(1, &[1]);
    list.signed.list = vec![0; DEVICE_LIST_MAX_BYTES + 1].into();
    assert_eq!(Shard::new().apply(put(list.clone())), malformed(Malformed::DeviceList));

    let mut with_list = registration(1, &[]);
    with_list.signed.as_mut().unwrap().device_list = Some(list);
    assert_eq!(Shard::new().apply(with_list.into()), malformed(Malformed::DeviceList));
}

#[test]
fn the_age_of_a_signed_prekey_is_reported_for_each_bundle_but_not_for_a_retry() {
    let mut shard = Shard::new();
    shard.register(1, &[1, 2]);
    let mut expiring = registration(2, &[]);
    expiring.signed_prekey.as_mut().unwrap().expires = Some(oncekey_types::UnixSeconds(2));
    shard.publish(expiring);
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
    let ages = apply(&shard.state, LogIndex(9), &batch).unwrap().signed_prekey_ages;
    let age = |is_expired| SignedPreKeyAge { age_s: 1, is_expired };
    assert_eq!(ages, [false, true, false, true].map(age));
}

#[test]
fn a_device_that_comes_back_finds_the_device_list_that_it_has_to_continue() {
    let mut shard = Shard::new();
    shard.register(1, &[]);
    shard.apply(put_list(1, &[1]));
    shard.apply(remove_itself(1));
    let view = query::answer(&shard.state, &Query::User { user: user() }).unwrap();
    let QueryResult::User(Some(view)) = view else { panic!("{view:?}") };
    assert!(view.devices.is_empty() && view.device_list == Some(device_list(1, &[1])), "{view:?}");
}
