//! Erasure. `sequence` has erasures in random histories with splits and restores, and `tlog` their
//! effect on the log.

use oncekey_types::{CallerId, DeviceId, HashRange, InstallationId, UserHash, UserId};

use super::{
    invariants::{name_is_in_no_record, records_in},
    shard::*,
};
use crate::{
    Kind,
    command::{Command, ListedDevice, Policy, PublishKeys, Token},
    digest,
    outcome::{Outcome, Refusal},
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
        let again = PublishKeys { device: DeviceId(number), ..registration(former_device, &[100]) };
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
    assert_eq!(shard.apply(erase("first")), erased_below(3));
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
    assert_eq!(shard.apply(erase("early")), erased_below(1));
    assert_eq!(shard.fetch("alice", "a"), [1]);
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
    let tag = tag.between(None, oncekey_types::DeviceId(1)).0.to_be_bytes();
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
    registration_of(&ListedDevice { device: DeviceId(1), ..listed(9) }, ids).into()
}
