//! Access keys: retries across a replacement, the share of anonymous callers, and how long a key
//! lasts.

use oncekey_types::{AccessKey, DeviceId, HashedAccessKey, TimestampMs};

use super::shard::*;
use crate::{
    command::*,
    outcome::{LaterEvent, Outcome, Refusal, low_watermark},
};

const WRONG: Outcome = Outcome::Refused(Refusal::WrongAccessKey);

/// A `device` signs a write of the key with this `number`.
fn put_key(device: u32, number: u8) -> Command {
    put_key_at(device, number, next_time())
}

fn put_key_at(device: u32, number: u8, time: TimestampMs) -> Command {
    let hash = AccessKey::from_bytes([number; 16]).hash_for(&user());
    Command::PutAccessKey(PutAccessKey {
        user: user(),
        device: DeviceId(device).into(),
        key: HashedAccessKey { time, hash },
        by: signed_by(&listed(device), Token::Missing),
    })
}

fn anonymous(number: u8, idempotency_key: &str) -> Command {
    let Command::Fetch(identified) = fetch("nobody", idempotency_key) else { unreachable!() };
    let caller = Caller::Anonymous(AccessKey::from_bytes([number; 16]).hash_for(&user()));
    Command::Fetch(Fetch { caller, ..identified })
}

/// A shard with the default limits, whose user has the key 1 and a pool of this size.
fn shard_with(pool: u32) -> Shard {
    let mut shard = Shard { policy: Policy::default(), ..Shard::new() };
    shard.register(1, &Vec::from_iter(1..=pool));
    assert_eq!(shard.apply(put_key(1, 1)), Outcome::AccessKeyPut);
    shard
}

/// How many one-time prekeys 300 fetches get. `fetch` makes each of a text that is new.
fn taken(shard: &mut Shard, fetch: impl Fn(&str) -> Command) -> u32 {
    let fetches = (0..300).map(|number| fetch(&format!("{}-{number}", shard.index))).collect();
    shard.batch(fetches).iter().filter(|outcome| issued(outcome) != [0]).count() as u32
}

#[test]
fn a_retry_is_refused_under_a_replaced_key_and_gets_the_same_prekey_under_the_new_one() {
    let mut shard = shard_with(20);
    assert_eq!(issued(&shard.apply(anonymous(1, "a"))), [1]);
    assert_eq!(issued(&shard.apply(anonymous(1, "a"))), [1]);
    shard.apply(put_key(1, 2));
    assert_eq!(shard.batch(vec![anonymous(1, "a"), anonymous(1, "b")]), [WRONG, WRONG]);
    assert_eq!(issued(&shard.apply(anonymous(2, "a"))), [1]);
    assert_eq!(issued(&shard.apply(anonymous(2, "b"))), [2], "a refusal has taken a key");
}

#[test]
#[ignore = "slow"]
fn anonymous_callers_take_a_pool_down_to_its_low_watermark_and_no_further_however_long_they_try() {
    for (pool, share) in [(1, 0), (2, 1), (9, 5), (100, 50), (101, 51)] {
        let mut shard = shard_with(pool);
        let mut got = 0;
        for _ in 0..60 {
            got += taken(&mut shard, |text| anonymous(1, text));
            shard.time += 24 * 60 * 60 * 1000;
        }
        assert_eq!(got, share, "of {pool}");
        assert!(
            pool - got <= low_watermark(pool, 1),
            "the device of {pool} is not asked to refill"
        );
        assert_ne!(shard.fetch("alice", "a"), [0], "of {pool}");
    }
}

#[test]
fn anonymous_callers_share_one_limit_on_a_rationed_pool_even_with_a_new_key() {
    let mut shard = shard_with(1000);
    assert_eq!(taken(&mut shard, |text| anonymous(1, text)), 96);
    shard.apply(put_key(1, 2));
    assert_eq!(taken(&mut shard, |text| anonymous(2, text)), 0);
    assert_eq!(taken(&mut shard, |text| fetch(text, text)), 300);
    shard.time += shard.policy.per_caller.refill_ms;
    assert_eq!(taken(&mut shard, |text| anonymous(2, text)), 16);
}

#[test]
fn anonymous_callers_can_take_all_keys_of_a_pool_that_is_not_rationed() {
    let mut shard = shard_with(0);
    let mut upload = refill(&Vec::from_iter(1..=200));
    upload.pools[0].rationed = false;
    shard.publish(upload);
    assert_eq!(taken(&mut shard, |text| anonymous(1, text)), 200);
}

#[test]
fn the_latest_key_wins_and_a_thief_loses_the_right_with_the_next_list() {
    let mut shard = shard_with(20);
    shard.register(2, &[]);
    let time = next_time();
    let earliest = time.next();
    assert_eq!(shard.apply(put_key_at(2, 9, time)), Outcome::AccessKeyPut);
    shard.apply(put_list(1, &[1]));

    let stale = Refusal::StaleWrite { time, earliest, event: LaterEvent::AccessKey };
    assert_eq!(shard.apply(put_key_at(1, 2, time)), Outcome::Refused(stale));
    assert_eq!(shard.apply(put_key_at(1, 2, earliest)), Outcome::AccessKeyPut);
    assert_eq!(shard.apply(put_key(2, 9)), Outcome::Refused(Refusal::DeviceNotListed));
}

#[test]
fn the_key_lasts_while_contacts_have_something_to_read_and_the_next_owner_does_not_inherit_it() {
    let mut shard = shard_with(20);
    shard.apply(put_list(1, &[1]));
    shard.apply(remove_itself(1));
    assert_eq!(shard.apply(anonymous(1, "a")), Outcome::Refused(Refusal::UnknownUser));
    assert!(shard.view().unwrap().access_key.is_some());

    for end in [|| remove_with(1, Token::Operator), || erase("a")] {
        let mut shard = shard_with(20);
        shard.apply(put_list(1, &[1]));
        shard.apply(end());
        assert_eq!(shard.apply(anonymous(1, "a")), WRONG);
        shard.register(2, &[]);
        assert_eq!(shard.apply(anonymous(1, "a")), WRONG);
        assert_eq!(shard.apply(put_key(2, 2)), Outcome::AccessKeyPut);
    }
}
