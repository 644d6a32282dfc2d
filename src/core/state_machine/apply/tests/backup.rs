//! The size of a backup, and what a later one says about an earlier one.

use oncekey_types::{DeviceId, HashRange, PreKeyKind, UserId};

use super::{
    restore::{backup, step},
    shard::*,
};
use crate::{
    Checksum,
    backup::LaterErasures,
    command::{PublishKeys, RawRecord, RestoreStep},
    file_start,
    outcome::{Outcome, Refusal},
    snapshot::Writer,
    state::Record,
};

fn packed_bytes(shard: &Shard, hashes: HashRange) -> u64 {
    let mut writer = Writer::packed_backup(hashes, None);
    let chunks = std::iter::from_fn(|| writer.next_chunk(&shard.state).unwrap());
    chunks.map(|chunk| chunk.len() as u64).sum()
}

fn with_users(users: usize, keys: u32) -> Shard {
    let mut shard = Shard::new();
    for user in users_by_hash(users) {
        shard.publish(PublishKeys { user, ..publish(1, vec![pool(PreKeyKind::X25519, 1..=keys)]) });
    }
    shard
}

#[test]
fn a_used_key_takes_less_than_seven_bytes() {
    let [few, many] = [1, 101].map(|keys| packed_bytes(&with_users(3, keys), HashRange::ALL));
    assert!(many - few < 3 * 100 * 7, "{few} and {many}");
}

#[test]
fn a_large_shard_is_divided_into_files_of_about_the_same_size() {
    let shard = with_users(1000, 8);
    let total = packed_bytes(&shard, HashRange::ALL);
    assert_eq!(file_start(&shard.state, HashRange::ALL, 2 * total).unwrap(), 0);

    let limit = total / 5;
    let mut rest = HashRange::ALL;
    let mut sizes = Vec::new();
    while !rest.is_empty() {
        let start = file_start(&shard.state, rest, limit).unwrap();
        sizes.push(packed_bytes(&shard, HashRange { start, ..rest }));
        rest.end = start;
    }
    assert!(
        sizes.iter().all(|size| (limit / 2..limit * 3 / 2).contains(size)),
        "{limit}: {sizes:?}"
    );
}

#[test]
fn a_file_that_verifies_its_shard_fails_on_damage_to_other_users() {
    let mut shard = with_users(2, 1);
    let checksum = Checksum::of(&shard.state).unwrap();
    shard.publish(publish(1, Vec::new()));

    let nobody = HashRange { start: HashRange::ALL.end - 1, ..HashRange::ALL };
    let mut writer = Writer::packed_backup(nobody, Some(checksum));
    let mut chunks = std::iter::from_fn(|| writer.next_chunk(&shard.state).transpose());
    assert!(chunks.any(|chunk| chunk.is_err()));
}

fn records(shard: &Shard) -> Vec<Record> {
    backup(shard).into_iter().map(|RawRecord { key, value }| (key, value)).collect()
}

fn compare(earlier: &[Record], later: &Shard) -> LaterErasures {
    let mut erasures = LaterErasures::default();
    records(later).iter().for_each(|record| erasures.add(record));
    earlier.iter().for_each(|record| erasures.compare(record));
    erasures
}

#[test]
fn a_later_backup_shows_which_owners_of_a_name_were_erased() {
    let is_erased = |earlier: &[Record], later: &Shard| -> Vec<UserId> {
        compare(earlier, later).users().cloned().collect()
    };
    let mut shard = Shard::new();
    shard.register(1, &[]);
    let first_owner = records(&shard);
    assert_eq!(is_erased(&first_owner, &shard), []);

    shard.apply(erase("a"));
    shard.register(2, &[]);
    let second_owner = records(&shard);
    assert_eq!(is_erased(&first_owner, &shard), [user()]);
    assert_eq!(is_erased(&second_owner, &shard), []);

    shard.remove(2);
    let without_device = records(&shard);
    shard.apply(erase("b"));
    for earlier in [first_owner, second_owner, without_device] {
        assert_eq!(is_erased(&earlier, &shard), [user()]);
    }
}

#[test]
fn a_cluster_that_is_restored_from_an_earlier_backup_knows_the_later_erasures() {
    let mut old = Shard::new();
    let empty = records(&old);
    old.register(1, &[]);
    let with_user = records(&old);
    old.apply(erase("a"));

    let later = compare(&empty, &old);
    let put = later.records().chain(empty).map(|(key, value)| RawRecord { key, value });
    let mut new = Shard::new();
    new.batch(
        [RestoreStep::Begin(None), RestoreStep::Put(put.collect()), RestoreStep::End]
            .map(step)
            .into(),
    );

    assert_eq!(Vec::from_iter(compare(&with_user, &new).users()), [&user()]);
    assert_eq!(new.register(1, &[]), Outcome::Refused(Refusal::KeyOfErasedUser));
}

#[test]
fn a_device_that_the_restore_has_removed_stays_away() {
    let mut old = Shard::new();
    for device in [1, 2] {
        old.publish(publish(device, Vec::new()));
    }
    let put = step(RestoreStep::Put(backup(&old)));
    let remove =
        |device| step(RestoreStep::Remove { user: user(), device: DeviceId(device).into() });

    let mut new = Shard::new();
    new.batch(vec![step(RestoreStep::Begin(None)), put.clone(), remove(2), put, remove(2)]);
    new.apply(step(RestoreStep::End));
    assert_eq!((new.installation(1).is_some(), new.installation(2)), (true, None));
    assert_eq!(new.count(crate::Kind::Device), 1);

    let refill = new.apply(publish(2, Vec::new()).into());
    assert!(matches!(refill, Outcome::Refused(Refusal::DeviceWasRemoved { .. })), "{refill:?}");
    assert!(matches!(new.apply(remove(2)), Outcome::Restored(_)));
    assert_eq!(new.apply(remove(1)), Outcome::Refused(Refusal::NotNew));
}
