//! An inspection predicts what the fetches after it get.

use oncekey_types::{AccessKey, CallerId, DeviceId, HashedAccessKey, TimestampMs};
use proptest::{collection::vec, prelude::*};

use super::shard::*;
use crate::{
    command::{BucketPolicy, Caller, Command, Credentials, Fetch, PutAccessKey},
    inspection::{Inspect, InspectedAccount},
    query::{self, Query, QueryResult},
};

const SENDERS: [Option<&str>; 3] = [Some("alice"), Some("carol"), None];

fn access_key() -> HashedAccessKey {
    HashedAccessKey { time: next_time(), hash: AccessKey::from_bytes([7; 16]).hash_for(&user()) }
}

fn inspect(shard: &Shard, sender: Option<&str>) -> InspectedAccount {
    let asked = Inspect {
        user: user(),
        sender: sender.map(|name| CallerId::new(name).unwrap()),
        wall: TimestampMs(shard.time + WALL_AHEAD),
        policy: shard.policy,
        log_time: TimestampMs(shard.time),
    };
    match query::answer(&shard.state, &Query::Inspect(asked.into())).unwrap() {
        QueryResult::Inspection(inspection) => inspection.account.unwrap(),
        other => panic!("not an inspection: {other:?}"),
    }
}

/// Whether a new fetch gets a key. Without a `sender`, it has the access key.
fn gets_key(shard: &mut Shard, sender: Option<&str>) -> bool {
    let idempotency_key = shard.index.to_string();
    let Command::Fetch(identified) = fetch(sender.unwrap_or("nobody"), &idempotency_key) else {
        unreachable!()
    };
    let command = match sender {
        Some(_) => identified,
        None => Fetch { caller: Caller::Anonymous(access_key().hash), ..identified },
    };
    issued(&shard.apply(Command::Fetch(command))) != [0]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn prop_a_sender_gets_as_many_keys_as_an_inspection_says(
        keys in 0..60u32,
        per_caller in prop_oneof![0..3u32, 0..40u32],
        rounds in vec((0..SENDERS.len(), 0..5_000u64), 1..6),
    ) {
        let mut shard = Shard::new();
        shard.policy.per_caller = BucketPolicy { capacity: per_caller, refill_ms: 700 };
        shard.register(1, &Vec::from_iter(1..=keys));
        shard.apply(Command::PutAccessKey(PutAccessKey {
            user: user(),
            device: DeviceId(1).into(),
            key: access_key(),
            by: Credentials::OPERATOR,
        }));
        for (sender, idle_ms) in rounds {
            shard.time += idle_ms;
            let sender = SENDERS[sender];
            let account = inspect(&shard, sender);
            let pool = account.devices[0].pools[0];
            let (own_limit, available) = match sender {
                Some(_) => (account.sender, pool.available),
                None => (account.anonymous_callers, pool.available_anonymously),
            };
            let predicted = own_limit.iter().map(|limit| limit.left).fold(available.into(), u64::min);
            let mut got = 0;
            while gets_key(&mut shard, sender) {
                got += 1;
            }
            prop_assert_eq!(u64::from(got), predicted, "{:?}", account);
            prop_assert_eq!(inspect(&shard, sender).devices[0].pools[0].count, pool.count - got);
        }
    }
}

#[test]
fn a_limit_allows_the_next_fetch_exactly_when_an_inspection_says() {
    let mut shard = Shard::new();
    shard.policy.per_caller = BucketPolicy { capacity: 1, refill_ms: 700 };
    shard.register(1, &[1, 2]);
    assert!(gets_key(&mut shard, Some("alice")));
    shard.time += 100;
    shard.time += inspect(&shard, Some("alice")).sender.unwrap().wait_ms - 1;
    assert!(!gets_key(&mut shard, Some("alice")));
    shard.time += 1;
    assert!(gets_key(&mut shard, Some("alice")));
}
