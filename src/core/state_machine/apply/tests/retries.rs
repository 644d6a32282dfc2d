//! One idempotency key takes at most one key of each device and kind, and its retries are not
//! refused.

use std::{collections::VecDeque, time::Duration};

use oncekey_types::{AnyDeviceId, DeviceId, LogIndex, TimestampMs, UserId};

use super::shard::*;
use crate::{
    command::{Command, Devices, Fetch, Policy, PublishKeys},
    outcome::{Fetched, OneTimePreKeyResult, Outcome, Refusal},
};

/// Checks the invariant in any history, from its commands and outcomes alone.
#[derive(Default)]
pub(super) struct Retries {
    /// The first answers that the shard must still know, oldest first, with the times at which they
    /// expire.
    first: VecDeque<(Fetch, Fetched, TimestampMs)>,
}

impl Retries {
    pub(super) fn check(
        &mut self,
        command: &Command,
        outcome: &Outcome,
        (now, policy): (TimestampMs, &Policy),
    ) {
        let Command::Fetch(retry) = command else { return };
        let key = |fetch: &Fetch| (fetch.idempotency_key.clone(), fetch.user.clone());
        let is_first = |fetch: &Fetch| is_same_caller(fetch, retry) && key(fetch) == key(retry);
        let request = |fetch: &Fetch| {
            (fetch.devices.clone(), fetch.kinds.clone(), fetch.require_one_time_prekey)
        };
        let mut known = self.first.iter().filter(|(.., expires)| now < *expires);
        match (known.find(|(fetch, ..)| is_first(fetch)), outcome) {
            (None, Outcome::Fetched(fetched)) => {
                let expires = now.plus(Duration::from_millis(policy.retry_window_ms));
                self.first.push_back((retry.clone(), fetched.clone(), expires));
            }
            // The model says whether the access key was replaced.
            (None, _) | (_, Outcome::Refused(Refusal::WrongAccessKey)) => {}
            (Some((_, first, _)), Outcome::Fetched(again)) => {
                assert!(
                    again.repeated && again.index == first.index,
                    "{retry:?} was carried out again"
                );
                let first = keys(first);
                assert!(
                    keys(again).iter().all(|key| first.contains(key)),
                    "a second key: {again:?}"
                );
            }
            (Some((fetch, ..)), _) => {
                assert_ne!(request(fetch), request(retry), "a retry got {outcome:?}");
            }
        }
    }

    /// A shard knows at most `max` fetches, and forgets those of a batch together.
    pub(super) fn end_batch(&mut self, max: u64) {
        while self.first.len() as u64 > max {
            let oldest = self.first[0].1.index;
            self.first.retain(|(_, fetched, _)| fetched.index != oldest);
        }
    }
}

/// The devices of an answer that have a one-time prekey, each with that key.
fn keys(fetched: &Fetched) -> Vec<(AnyDeviceId, &OneTimePreKeyResult)> {
    let bundles = fetched.bundles.iter();
    let all = bundles
        .flat_map(|bundle| bundle.one_time_prekeys.iter().map(|(_, key)| (bundle.device, key)));
    all.filter(|(_, key)| matches!(key, OneTimePreKeyResult::Issued(_))).collect()
}

/// What can happen between a fetch and its retry.
#[derive(Clone, Copy, Debug)]
enum Change {
    Remove(u32),
    /// For the first time, after a removal, or in place of the current installation.
    Register(u32),
    /// A device list names only this device.
    List(u8),
    /// Others take all one-time prekeys.
    Drain,
}

const CHANGES: [Change; 8] = [
    Change::Remove(1),
    Change::Remove(2),
    Change::Register(1),
    Change::Register(2),
    Change::Register(3),
    Change::List(1),
    Change::List(3),
    Change::Drain,
];

/// Makes the change with the number `step`. It may be refused.
fn change(shard: &mut Shard, change: Change, step: u8) {
    match change {
        Change::Remove(device) => drop(shard.remove(device)),
        Change::Register(device) => {
            let id = 10 * u32::from(step);
            shard.reinstall(device, &[id, id + 1]);
        }
        Change::List(device) => {
            (1..=step).for_each(|seq| drop(shard.apply(put_list(seq, &[device]))))
        }
        Change::Drain => {
            for other in 0..2 {
                shard.apply(fetch("carol", &format!("{step}-{other}")));
            }
        }
    }
}

/// A fetch of all devices or of selected ones, that requires one-time prekeys or not.
fn requests() -> [Fetch; 4] {
    let Command::Fetch(all) = fetch("alice", "a") else { unreachable!() };
    let selected = Fetch {
        devices: Devices::Exactly(vec![DeviceId(1).into(), DeviceId(2).into()]),
        ..all.clone()
    };
    let required = |fetch: &Fetch| Fetch { require_one_time_prekey: true, ..fetch.clone() };
    [required(&all), required(&selected), all, selected]
}

fn shard_with_two_devices() -> Shard {
    let mut shard = Shard::new();
    shard.reinstall(1, &[1, 2]);
    shard.reinstall(2, &[1, 2]);
    shard
}

#[test]
#[ignore = "slow"]
fn after_any_three_changes_a_retry_gets_what_is_left_of_its_first_answer() {
    let pairs = CHANGES.into_iter().flat_map(|first| CHANGES.map(|second| [first, second]));
    let histories = pairs.flat_map(|[first, second]| CHANGES.map(|third| [first, second, third]));
    for (changes, request) in
        histories.flat_map(|changes| requests().map(|request| (changes, request)))
    {
        let mut shard = shard_with_two_devices();
        shard.apply(Command::Fetch(request.clone()));
        for (step, next) in (1..).zip(changes) {
            change(&mut shard, next, step);
            let before = shard.state.clone();
            // Every other retry is a part of a fetch for several users.
            let retry = Fetch { is_one_of_many: step % 2 == 0, ..request.clone() };
            let outcome = shard.apply(Command::Fetch(retry));
            let story = format!("{request:?} after {:?}", &changes[..step.into()]);
            let Outcome::Fetched(again) = &outcome else { panic!("{story}: {outcome:?}") };
            assert_eq!((again.repeated, again.index), (true, LogIndex(3)), "{story}");
            // Devices 1 and 2 began with the installations 1 and 2, and gave their key 1.
            let left = [1, 2].into_iter().filter_map(|device| {
                let installation = shard.installation(device)?;
                Some((device, installation, u32::from(installation.0 == device)))
            });
            let got = again.bundles.iter().zip(issued(&outcome));
            let got = got.map(|(bundle, id)| (number_of(bundle.device), bundle.installation, id));
            assert_eq!(got.collect::<Vec<_>>(), left.collect::<Vec<_>>(), "{story}");
            assert!(shard.state.records().eq(before.records()), "{story} changed the state");
        }
    }
}

#[test]
fn only_a_fetch_for_several_users_shares_its_idempotency_key_with_other_users() {
    let mut shard = shard_with_two_devices();
    let carol = UserId::new("carol").unwrap();
    shard.publish(PublishKeys { user: carol.clone(), ..registration(1, &[7, 8]) });
    let [.., of_bob, _] = requests();
    let alone = Command::Fetch(Fetch { user: carol.clone(), ..of_bob.clone() });
    let one_of_many = Command::Fetch(Fetch { user: carol, is_one_of_many: true, ..of_bob });
    assert_eq!(shard.fetch("alice", "a"), [1, 1]);
    assert_eq!(shard.apply(alone.clone()), Outcome::Refused(Refusal::IdempotencyKeyReused));
    assert_eq!(issued(&shard.apply(one_of_many)), [7]);
    assert_eq!(issued(&shard.apply(alone)), [7], "now it is a retry");
    assert_eq!(shard.fetch("alice", "a"), [1, 1]);
}
