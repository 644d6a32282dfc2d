//! The first upload to a pool after a restore or an import.

use oncekey_types::{
    BackupId, Epoch, PreKeyKind, SignalRegistrationId, TimestampMs,
    limits::RESTORE_UNKNOWN_DEVICES_FOR,
};

use super::{restore::backup, shard::*};
use crate::{
    ClusterVersion,
    command::{Command, PublishKeys, Restore, RestoreStep},
    outcome::Published,
};

const EPOCH: Epoch = Epoch(WALL_AHEAD);

/// Restores a backup in which device 1 has the one-time prekey 1.
fn restored() -> Shard {
    let mut old = Shard::new();
    old.publish(upload(1, &[1]));

    let mut new = Shard::new();
    for step in [RestoreStep::Begin(None), RestoreStep::Put(backup(&old)), RestoreStep::End] {
        new.apply(Command::Restore(Restore { backup: BackupId([7; 16]), epoch: EPOCH, step }));
    }
    new
}

fn upload(device: u32, ids: &[u32]) -> PublishKeys {
    publish(device, vec![pool(PreKeyKind::X25519, ids.iter().copied())])
}

fn added_and_skipped(shard: &mut Shard, publish: PublishKeys) -> (u32, u32) {
    let Published { added, skipped, .. } = shard.publish(publish);
    (added, skipped)
}

#[test]
fn the_keys_of_a_first_upload_are_never_handed_out_and_those_of_the_next_are() {
    let mut shard = restored();
    assert_eq!(added_and_skipped(&mut shard, upload(1, &[1, 2, 3])), (0, 3));
    assert_eq!(shard.fetch("alice", "a"), [0]);

    assert_eq!(added_and_skipped(&mut shard, upload(1, &[1, 2, 3, 4])), (1, 3));
    assert_eq!(shard.fetch("alice", "b"), [4]);
    let other_pool = publish(1, vec![pool(PreKeyKind::MlKem1024, [5])]);
    assert_eq!(added_and_skipped(&mut shard, other_pool), (0, 1));
}

#[test]
fn its_parts_and_earlier_uploads_belong_to_it_and_an_empty_replacement_does_not() {
    let mut shard = restored();
    let mut empty = upload(1, &[]);
    empty.pools[0].replace = true;
    shard.publish(empty);

    let [late, first] = [upload(1, &[2]), upload(1, &[3])];
    let part = PublishKeys { time: first.time, ..upload(1, &[4]) };
    for publish in [first, part, late] {
        assert_eq!(added_and_skipped(&mut shard, publish), (0, 1));
    }
}

#[test]
fn a_publish_that_names_the_new_epoch_has_new_keys() {
    let named = PublishKeys { epoch: Some(EPOCH), ..upload(1, &[2]) };
    assert_eq!(added_and_skipped(&mut restored(), named), (1, 0));
}

#[test]
fn a_device_that_the_backup_lacks_pays_only_for_thirty_days() {
    let mut shard = restored();
    shard.time = u64::try_from(RESTORE_UNKNOWN_DEVICES_FOR.as_millis()).unwrap();
    assert_eq!(added_and_skipped(&mut shard, upload(2, &[2])), (0, 1));

    shard.time += 1;
    assert_eq!(added_and_skipped(&mut shard, upload(3, &[3])), (1, 0));
    assert_eq!(added_and_skipped(&mut shard, upload(1, &[4])), (0, 1), "it is in the backup");
}

#[test]
fn an_imported_device_keeps_its_pool_and_has_a_first_upload_even_after_an_upgrade() {
    let mut shard = Shard::new();
    shard.version = ClusterVersion::FIRST;
    for device in [1, 2] {
        shard.publish(PublishKeys { pools: upload(device, &[device]).pools, ..import(device) });
    }
    assert_eq!(added_and_skipped(&mut shard, upload(2, &[3])), (1, 0));

    shard.version = ClusterVersion::SECOND;
    let named = PublishKeys { epoch: Some(Epoch::FIRST), ..upload(1, &[1, 4]) };
    assert_eq!(added_and_skipped(&mut shard, named), (0, 2));
    assert_eq!(shard.fetch("alice", "a"), [1, 2]);
    assert_eq!(added_and_skipped(&mut shard, upload(2, &[5])), (1, 0), "it has published since");
    assert!(shard.summary(1).unwrap().last_write > TimestampMs(0));
}

#[test]
fn an_imported_app_cannot_avoid_its_first_upload_by_registering_again() {
    for is_removed in [false, true] {
        let mut shard = Shard::new();
        shard.publish(PublishKeys { registration_id: Some(SignalRegistrationId(0)), ..import(1) });
        if is_removed {
            shard.remove(1);
        }

        let registration_id = Some(SignalRegistrationId(7));
        let again = PublishKeys { registration_id, ..upload(1, &[1]) };
        assert_eq!(added_and_skipped(&mut shard, again), (0, 1));
    }
}
