//! Erasure. `sequence` has erasures in random histories with splits and restores, and `tlog` their
//! effect on the log.

use oncekey_types::{
    BackupId, CallerId, DeviceId, Epoch, HashRange, InstallationId, TimestampMs, UserHash, UserId,
    limits::{ERASURES_REMEMBERED_MAX, WRITE_TIME_BEHIND_MAX},
};

use super::{
    invariants::{name_is_in_no_record, records_in},
    shard::*,
};
use crate::{
    Kind,
    command::{
        Command, ListedDevice, Policy, PublishKeys, PublishMode, Restore, RestoreStep, Token,
    },
    digest,
    outcome::{LaterEvent, Outcome, Refusal},
    snapshot::{Content, Writer},
};

const OF_ERASED_USER: Outcome = Outcome::Refused(Refusal::KeyOfErasedUser);

/// Bob has a device list and device 1, has removed device 2, and has handed out the keys 1 to 4.
fn used_shard() -> Shard {
    let mut shard = Shard::new();
    shard.policy = Policy::default();
    shard.register(2, &[1]);
    shard.register(1, &Vec::from_iter(1..=60));
    shard.remove(2);
    shard.apply(put_list(1, &[1]));
    for id in 1..=4 {
        assert_eq!(shard.fetch("alice", &id.to_string()), [id]);
    }
    shard
}

fn erased_below(next: u32) -> Outcome {
    Outcome::Erased { next_installation: InstallationId(next) }
}

fn of_earlier_owner(next: u32) -> Outcome {
    Outcome::Refused(Refusal::ErasureOfEarlierOwner { next_installation: InstallationId(next) })
}

fn before_owner(time: u64, earliest: u64) -> Outcome {
    let [time, earliest] = [time, earliest].map(TimestampMs);
    Outcome::Refused(Refusal::StaleWrite { time, earliest, event: LaterEvent::Owner })
}

fn erase_at(idempotency_key: &str, time: u64) -> Command {
    let Command::Erase(erase) = erase(idempotency_key) else { unreachable!() };
    Command::EraseAt(erase, TimestampMs(time))
}

/// The registration of the name's owner with this `number`.
fn owner_at(number: u32, time: u64) -> PublishKeys {
    let identity_key = listed(number).identity_key;
    PublishKeys { identity_key, time: TimestampMs(time), ..publish(1, Vec::new()) }
}

fn erased_shard() -> Shard {
    let mut shard = used_shard();
    assert_eq!(shard.apply(erase("first")), erased_below(3));
    shard
}

fn kinds(shard: &Shard) -> Vec<Kind> {
    let mut kinds = Vec::from_iter(shard.state.records().filter_map(|(key, _)| Kind::of(key)));
    kinds.dedup();
    kinds
}

#[test]
fn an_erased_user_is_unknown_and_leaves_only_records_without_the_name() {
    let mut shard = used_shard();
    // So many callers that their buckets overflow, and a fetch that gets no key.
    for caller in 0..26 {
        shard.fetch(&format!("caller-{caller}"), "a");
    }
    let Command::Fetch(mut without_keys) = fetch("alice", "none") else { unreachable!() };
    without_keys.kinds.clear();
    assert!(kinds(&shard).contains(&Kind::CallerOverflow));
    // The last fetches empty a chunk, and their idempotency record is not written yet.
    let last = [fetch("carol", "a"), fetch("carol", "b"), Command::Fetch(without_keys)];
    let outcomes = shard.batch(last.into_iter().chain([erase("first")]).collect());
    assert_eq!((issued(&outcomes[1]), &outcomes[3]), (vec![32], &erased_below(3)));

    name_is_in_no_record(&shard.state, &user());
    shard.sweep();
    let left = [Kind::Meta, Kind::Idempotency, Kind::Erased, Kind::NetCount, Kind::Tombstones];
    assert_eq!(kinds(&shard), left);
    assert_eq!(shard.view(), None);
    assert_eq!(shard.apply(fetch("alice", "new")), Outcome::Refused(Refusal::UnknownUser));
    assert_eq!(shard.fetch("carol", "b"), [0; 0], "a retry gets no bundle");
}

#[test]
fn no_identity_key_of_an_erased_user_registers_again_under_any_number() {
    let mut shard = erased_shard();
    for (former_device, number) in [(1, 1), (2, 2), (1, 7)] {
        let again =
            PublishKeys { device: DeviceId(number).into(), ..registration(former_device, &[100]) };
        assert_eq!(shard.apply(again.into()), OF_ERASED_USER);
    }
    name_is_in_no_record(&shard.state, &user());
}

#[test]
fn the_next_owner_starts_anew_and_no_old_write_or_retry_reaches_it() {
    let late_removal = remove_with(1, Token::Operator);
    let mut shard = erased_shard();
    shard.apply(next_owner(&[1, 2]));
    assert_eq!(shard.installation(1), Some(InstallationId(3)));

    let of_old_device = registration_of(&listed(1), &[31]);
    assert_eq!(shard.apply(of_old_device.into()), Outcome::Refused(Refusal::SignerMismatch));
    assert!(matches!(shard.apply(late_removal), Outcome::Refused(Refusal::StaleWrite { .. })));
    assert_eq!(shard.apply(register(2, &[1])), OF_ERASED_USER);
    assert_eq!(shard.apply(put_list(1, &[1])), OF_ERASED_USER);
    assert_eq!(shard.apply(erase("first")), of_earlier_owner(3));
    assert_eq!(shard.fetch("alice", "4"), [0], "a retry takes no key of the next owner");

    assert_eq!(shard.fetch("alice", "new"), [1]);
    let first_list = put(of_other_account(device_list(1, &[])));
    assert!(matches!(shard.apply(first_list), Outcome::DeviceListPut { .. }));
    assert_eq!(shard.apply(erase("second")), erased_below(4));
    assert_eq!(shard.view(), None);
    assert_eq!(shard.apply(register(1, &[])), OF_ERASED_USER, "the first owner stays erased");
}

#[test]
fn no_device_of_an_erased_name_is_imported_even_if_the_erasure_came_first() {
    let refused = Outcome::Refused(Refusal::ImportOfErasedUser);
    let mut shard = Shard::new();
    shard.apply(erase("early"));
    assert_eq!(shard.apply(import(1).into()), refused);
    shard.publish(publish(1, Vec::new()));
    assert_eq!(shard.apply(import(2).into()), refused);
}

#[test]
fn a_retry_of_an_erasure_that_found_nobody_spares_the_first_owner() {
    let mut shard = Shard::new();
    assert_eq!(shard.apply(erase("early")), erased_below(1));
    shard.register(1, &[1]);
    assert_eq!(shard.apply(erase("early")), of_earlier_owner(1));
    assert_eq!(shard.fetch("alice", "a"), [1]);
}

#[test]
fn an_erasure_with_a_time_takes_only_the_owner_of_that_time() {
    let mut shard = Shard::new();
    shard.publish(owner_at(1, 10));
    assert_eq!(shard.apply(erase_at("a", 9)), before_owner(9, 10));

    // A device that is added later does not protect the owner.
    shard.publish(PublishKeys { device: DeviceId(2).into(), ..owner_at(1, 30) });
    assert_eq!(shard.apply(erase_at("b", 20)), erased_below(3));

    // The leader's clock, which is far ahead of these times, does not hold up the next owner.
    shard.publish(owner_at(2, 31));
    assert_eq!(shard.apply(erase_at("c", 20)), before_owner(20, 31));
    shard.remove(1);
    assert_eq!(shard.apply(erase_at("d", 20)), before_owner(20, 31));
}

#[test]
fn a_late_erasure_spares_an_owner_who_has_replaced_the_only_device() {
    let mut shard = Shard::new();
    shard.publish(owner_at(1, 100));
    shard.publish(PublishKeys { mode: PublishMode::ReplaceIdentity, ..owner_at(2, 300) });
    assert_eq!(shard.apply(erase_at("late", 200)), before_owner(200, 300));

    shard.remove(1);
    assert_eq!(shard.apply(erase_at("late", 200)), before_owner(200, 300));
}

#[test]
fn an_erasure_needs_a_time_once_the_idempotency_keys_of_a_name_may_be_forgotten() {
    let mut shard = Shard::new();
    for number in 0..ERASURES_REMEMBERED_MAX {
        shard.apply(erase_at(&number.to_string(), 1));
    }
    shard.publish(owner_at(1, 2));

    assert_eq!(shard.apply(erase("new")), Outcome::Refused(Refusal::ErasureNeedsTime));
    assert_eq!(shard.apply(erase_at("new", 2)), erased_below(2));
}

#[test]
fn after_a_restore_an_erasure_of_a_new_owner_needs_a_time_while_it_may_be_a_retry() {
    for was_erased_in_restore in [false, true] {
        let mut shard = Shard::new();
        let epoch = Epoch(WALL_AHEAD);
        let erasure = RestoreStep::Erase { user: user(), next_installation: InstallationId(2) };
        let erasure = was_erased_in_restore.then_some(erasure);
        for step in [RestoreStep::Begin(None)].into_iter().chain(erasure).chain([RestoreStep::End])
        {
            shard.apply(Command::Restore(Restore { backup: BackupId([1; 16]), epoch, step }));
        }
        shard.register(1, &[]);
        let needs_time = Outcome::Refused(Refusal::ErasureNeedsTime);
        assert_eq!(shard.apply(erase("a")), needs_time);

        shard.time += WRITE_TIME_BEHIND_MAX.as_millis() as u64;
        assert_eq!(shard.apply(erase("a")) == needs_time, was_erased_in_restore);
    }
}

#[test]
fn another_name_with_the_same_hash_is_not_affected() {
    let [erased, other] = ["user-20491", "user-32057"].map(|name| UserId::new(name).unwrap());
    assert_eq!(UserHash::of(&erased), UserHash::of(&other));
    let register = |user| Command::from(PublishKeys { user, ..registration(1, &[1]) });
    let mut shard = Shard::new();
    let first = shard.apply(register(erased.clone()));
    shard.apply(erase_user(erased.clone(), "a"));
    assert_eq!(shard.apply(register(other.clone())), first);

    // Only the installation ids are shared, so that they rise even if a name is forgotten.
    assert_eq!(shard.apply(erase_user(other.clone(), "a")), erased_below(3));
    for user in [erased, other] {
        name_is_in_no_record(&shard.state, &user);
        assert_eq!(shard.apply(register(user)), OF_ERASED_USER);
    }
}

#[test]
fn a_backup_has_no_hash_of_a_caller() {
    let shard = used_shard();
    let tag = digest::caller(&user(), Some(&CallerId::new("alice").unwrap()));
    let tag = tag.between(None, oncekey_types::DeviceId(1).into()).0.to_be_bytes();
    let has_tag = |value: &[u8]| value.windows(tag.len()).any(|bytes| bytes == tag);
    assert!(shard.state.records().any(|(_, value)| has_tag(value)));
    let backup = records_in(
        &shard.state,
        Writer::backup(HashRange::ALL, crate::Checksum::of(&shard.state).unwrap()),
        Content::Backup,
    );
    assert!(!backup.iter().any(|(_, value)| has_tag(value)));
}

/// The first registration of device 1 with keys that bob never had, and with these ids.
pub(super) fn next_owner(ids: &[u32]) -> Command {
    registration_of(&ListedDevice { device: DeviceId(1).into(), ..listed(9) }, ids).into()
}
