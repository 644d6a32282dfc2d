//! A pool's whole life: refills, replacements, and devices that fall silent.

use oncekey_types::{
    PreKeyKind, UnixSeconds,
    key::OneTimePreKey,
    limits::{DEVICES_PER_USER_MAX, POOL_MAX, UPLOAD_MAX},
};

use super::{invariants, shard::*};
use crate::{
    Kind,
    apply::Bounds,
    command::{Command, Policy},
    outcome::{Outcome, Refusal, low_watermark},
    record::pool::chunk_keys,
};

fn now(shard: &Shard) -> UnixSeconds {
    UnixSeconds((shard.time + WALL_AHEAD) / 1000)
}

#[test]
fn a_device_is_asked_to_refill_before_a_key_is_withheld_at_every_pool_size() {
    for size in (1..=50).chain((51..POOL_MAX as u32).step_by(29)).chain([POOL_MAX as u32]) {
        let mut shard = Shard::new();
        shard.policy = Policy::default();
        let filled = shard.publish(registration(1, &Vec::from_iter(1..=size))).pools[0].filled;
        // The lowest watermark that an operator can configure.
        let watermark = low_watermark(filled, 0);
        assert!(watermark < size && watermark as usize + UPLOAD_MAX <= POOL_MAX, "{size}");
        let fetches = (watermark..size).map(|sender| fetch(&sender.to_string(), "a")).collect();
        let issued: Vec<_> = shard.batch(fetches).iter().flat_map(issued).collect();
        assert_eq!(issued, Vec::from_iter(1..=size - watermark), "{size}");
    }
}

#[test]
fn one_write_replaces_a_pool_and_retries_keep_their_keys() {
    let size = 2 * chunk_keys(PreKeyKind::X25519) as u32 + 1;
    for taken in 0..=size {
        let mut shard = Shard::new();
        shard.register(1, &Vec::from_iter(101..=100 + size));
        let take = |shard: &mut Shard, caller, count: u32| -> Vec<u32> {
            (0..count).flat_map(|number| shard.fetch(caller, &number.to_string())).collect()
        };
        let before = take(&mut shard, "alice", taken);
        assert_eq!(shard.publish(replacement(&[11, 12, 13, 14])).pools[0].count, 4);
        assert_eq!(take(&mut shard, "carol", 2), [11, 12]);
        shard.publish(replacement(&[11, 12, 13, 14]));
        assert_eq!(take(&mut shard, "dave", 1), [13], "the same keys again change nothing");
        assert_eq!(shard.publish(refill(&[13])).added, 0, "a key that was kept stays used");
        assert_eq!(shard.publish(replacement(&[])).pools[0].count, 0);
        assert_eq!(take(&mut shard, "erin", 1), [0]);
        assert_eq!(take(&mut shard, "alice", taken), before);
        assert_eq!(take(&mut shard, "carol", 2), [11, 12]);
    }
}

#[test]
fn a_pool_keeps_its_keys_and_no_other_chunks_wherever_its_head_and_tail_are_in_their_chunks() {
    let chunk = chunk_keys(PreKeyKind::X25519) as u32;
    let check = |shard: &Shard| invariants::check_records(&shard.state, &Bounds::STANDARD);
    let take = |shard: &mut Shard, caller, count: u32| -> Vec<u32> {
        let fetches = (0..count).map(|number| fetch(caller, &number.to_string()));
        shard.batch(fetches.collect()).iter().flat_map(issued).collect()
    };

    for (head, count) in
        (0..=chunk).flat_map(|head| (1..=chunk + 1).map(move |count| (head, count)))
    {
        let mut shard = Shard::new();
        let tail = head + count;
        shard.register(1, &Vec::from_iter(1..=tail));
        let first = take(&mut shard, "alice", head);
        assert_eq!(first, Vec::from_iter(1..=head));

        // Another key with the id of the first drops that one, whose place the last key takes.
        let mut overwrite = refill(&[]);
        overwrite.pools[0].one_time_prekeys = OneTimePreKey::samples(2, [head + 1]);
        assert_eq!(shard.publish(overwrite).added, 1);
        check(&shard);

        shard.publish(replacement(&[]));
        check(&shard);
        let added = Vec::from_iter(101..=100 + count);
        shard.publish(refill(&added));
        assert_eq!(take(&mut shard, "carol", count), added, "{head}..{tail}");
        assert_eq!(take(&mut shard, "alice", head), first, "a retry, {head}..{tail}");

        shard.time += shard.policy.retry_window_ms + 1;
        shard.batch(Vec::new());
        check(&shard);
        let is_last_chunk_open = !tail.is_multiple_of(chunk);
        assert_eq!(
            shard.count(Kind::PreKeyChunk),
            usize::from(is_last_chunk_open),
            "{head}..{tail}"
        );
    }
}

#[test]
fn no_key_goes_with_an_expired_signed_prekey_and_the_other_devices_are_served() {
    let mut shard = Shard::new();
    let mut tablet = registration(1, &[1, 2]);
    tablet.signed_prekey.as_mut().unwrap().expires = Some(UnixSeconds(now(&shard).0 + 1));
    shard.publish(tablet);
    shard.register(2, &[11, 12, 13, 14]);
    assert_eq!(shard.fetch("alice", "a"), [1, 11]);
    shard.time += 1000;
    assert_eq!(shard.fetch("alice", "b"), [0, 12]);
    let Command::Fetch(mut required) = fetch("alice", "c") else { unreachable!() };
    required.require_one_time_prekey = true;
    assert_eq!(issued(&shard.apply(Command::Fetch(required))), [0, 13]);
    shard.publish(rotation(2));
    assert_eq!(shard.fetch("alice", "d"), [2, 14]);
}

#[test]
fn a_silent_device_expires_and_its_next_write_brings_it_back() {
    let mut shard = Shard::new();
    shard.policy.device_expiry_ms = 60_000;
    shard.register(1, &[1, 2]);
    let registered = now(&shard);
    shard.time += 59_000;
    shard.register(2, &[11, 12, 13]);
    assert_eq!(shard.fetch("alice", "a"), [1, 11]);
    shard.time += 1000;
    assert_eq!(shard.fetch("alice", "b"), [12]);
    assert_eq!(shard.view().unwrap().devices[0].last_active, registered);
    shard.time += 60_000;
    assert_eq!(shard.apply(fetch("alice", "c")), Outcome::Refused(Refusal::DevicesExpired));
    shard.publish(rotation(2));
    assert_eq!(shard.fetch("alice", "d"), [2]);
}

#[test]
fn the_device_that_has_been_silent_longest_makes_room_once_it_has_expired() {
    let mut shard = Shard::new();
    let limit = DEVICES_PER_USER_MAX as u32;
    for device in (1..=limit).rev() {
        shard.register(device, &[]);
        shard.time += 1000;
    }
    assert_eq!(shard.register(99, &[]), Outcome::Refused(Refusal::TooManyDevices { limit }));
    shard.policy.device_expiry_ms = 5000;
    assert!(matches!(shard.register(99, &[]), Outcome::Published(_)));
    assert!(shard.installation(limit).is_none() && shard.installation(limit - 1).is_some());
}
