//! The steps of a restore. `sequence` has restores in random histories.

use oncekey_types::{
    BackupId, Epoch, HashRange, InstallationId, LogIndex, UserHash,
    limits::{EPOCH_MAX, RESTORE_PUT_MAX_BYTES},
};

use super::shard::{Shard, added, fetch, register, registration, user};
use crate::{
    command::{
        Command, ListVersion, PublishKeys, RawRecord, Release, Restore, RestoreStep, TlogList,
        TlogStep,
    },
    origin::EpochSignature,
    outcome::{Malformed, Outcome, Refusal, Restored},
    snapshot::{Content, Reader, Writer},
    split::{self, Export},
};

const BACKUP: BackupId = BackupId([7; 16]);
const EPOCH: Epoch = Epoch(1_790_000_000_000);

fn signature() -> Option<EpochSignature> {
    Some([5; 64].into())
}

pub(super) fn step(step: RestoreStep) -> Command {
    Command::Restore(Restore { backup: BACKUP, epoch: EPOCH, step })
}

fn in_progress(epoch: Epoch) -> Outcome {
    Outcome::Restored(Restored { epoch, signature: signature(), is_done: false })
}

fn done(epoch: Epoch) -> Outcome {
    Outcome::Restored(Restored { epoch, signature: signature(), is_done: true })
}

fn refused(refusal: Refusal) -> Outcome {
    Outcome::Refused(refusal)
}

fn with_new_keys(device: u32, ids: &[u32]) -> Command {
    PublishKeys { epoch: Some(EPOCH), ..registration(device, ids) }.into()
}

/// The records of a backup of `shard`.
pub(super) fn backup(shard: &Shard) -> Vec<RawRecord> {
    let mut writer =
        Writer::backup(oncekey_types::HashRange::ALL, crate::Checksum::of(&shard.state).unwrap());
    let mut reader = Reader::of(Content::Backup);
    let mut records = Vec::new();
    while let Some(chunk) = writer.next_chunk(&shard.state).unwrap() {
        let read = reader.push(&chunk).unwrap().into_iter();
        records.extend(read.map(|(key, value)| RawRecord { key, value }));
    }
    records
}

#[test]
fn a_restored_shard_has_the_devices_and_none_of_their_one_time_prekeys() {
    let mut old = Shard::new();
    old.apply(register(1, &[1, 2, 3]));
    assert_eq!(old.fetch("alice", "a"), [1]);
    let mut new = Shard::new();
    assert_eq!(new.apply(step(RestoreStep::Begin(signature()))), in_progress(EPOCH));
    assert_eq!(new.apply(step(RestoreStep::Put(backup(&old)))), in_progress(EPOCH));
    assert_eq!(new.apply(step(RestoreStep::End)), done(EPOCH));

    assert_eq!(new.fetch("alice", "a"), [0], "idempotency records are not restored either");
    let late = PublishKeys { epoch: Some(Epoch::FIRST), ..registration(1, &[4, 5]) };
    let other = Refusal::EpochMismatch { given: Epoch::FIRST, current: EPOCH };
    assert_eq!(new.apply(late.into()), refused(other), "the old cluster may have issued them");

    assert_eq!(added(&new.apply(with_new_keys(2, &[6]))), 1);
    assert_eq!(new.installation(2), Some(InstallationId(1_790_000_000)));
    assert_eq!(new.fetch("alice", "b"), [0, 6]);
}

#[test]
fn the_keys_that_were_waiting_in_a_backup_count_as_handed_out_even_after_a_removal() {
    let mut old = Shard::new();
    old.register(1, &[1, 2]);
    old.fetch("alice", "a");
    let mut new = Shard::new();
    let steps = [RestoreStep::Begin(None), RestoreStep::Put(backup(&old)), RestoreStep::End];
    new.batch(steps.map(step).into());

    assert_eq!(added(&new.apply(with_new_keys(1, &[1, 2, 3]))), 1);
    new.remove(1);
    assert_eq!(added(&new.apply(with_new_keys(1, &[1, 2]))), 0);
}

#[test]
fn only_an_unused_shard_can_be_restored() {
    let mut used = Shard::new();
    used.register(1, &[]);
    used.remove(1);
    assert_eq!(used.apply(step(RestoreStep::Begin(signature()))), refused(Refusal::NotNew));
    let outcomes =
        Shard::new().batch(vec![register(1, &[1]), step(RestoreStep::Begin(signature()))]);
    assert_eq!(outcomes[1], refused(Refusal::NotNew), "not after another command of the batch");
    for early in [RestoreStep::Put(Vec::new()), RestoreStep::End] {
        assert_eq!(Shard::new().apply(step(early)), refused(Refusal::NoRestore));
    }
    let first =
        Restore { backup: BACKUP, epoch: Epoch::FIRST, step: RestoreStep::Begin(signature()) };
    assert_eq!(Shard::new().apply(Command::Restore(first)), refused(Refusal::NotNew));
}

#[test]
fn an_epoch_far_in_the_future_uses_up_no_registration_ids() {
    let year_2100 = Epoch(4_102_444_800_000);
    let begin = Restore { backup: BACKUP, epoch: year_2100, step: RestoreStep::Begin(None) };
    let refusal = Refusal::NumberTooHigh { given: year_2100.0, highest: EPOCH_MAX };
    assert_eq!(Shard::new().apply(Command::Restore(begin)), refused(refusal));
}

#[test]
fn a_shard_refuses_other_commands_during_a_restore() {
    let mut shard = Shard::new();
    shard.apply(step(RestoreStep::Begin(signature())));
    for command in [register(1, &[1]), fetch("alice", "a")] {
        assert_eq!(shard.apply(command), refused(Refusal::BeingRestored));
    }
    shard.apply(step(RestoreStep::End));
    assert_eq!(shard.apply(fetch("alice", "a")), refused(Refusal::UnknownUser));
}

#[test]
fn a_restore_that_is_started_again_keeps_its_first_epoch() {
    let mut shard = Shard::new();
    shard.apply(step(RestoreStep::Begin(signature())));
    let again =
        |step| Command::Restore(Restore { backup: BACKUP, epoch: Epoch(EPOCH.0 + 1), step });
    assert_eq!(
        shard.apply(again(RestoreStep::Begin(None))),
        in_progress(EPOCH),
        "with its first signature"
    );
    let other = Refusal::EpochMismatch { given: Epoch(EPOCH.0 + 1), current: EPOCH };
    assert_eq!(shard.apply(again(RestoreStep::End)), refused(other));
    shard.apply(step(RestoreStep::End));
    assert_eq!(shard.apply(again(RestoreStep::Begin(signature()))), done(EPOCH));
    assert_eq!(shard.apply(again(RestoreStep::End)), done(EPOCH));
}

#[test]
fn records_after_the_end_of_a_restore_change_nothing() {
    let mut old = Shard::new();
    old.apply(register(1, &[1]));
    let mut shard = Shard::new();
    shard.apply(step(RestoreStep::Begin(signature())));
    shard.apply(step(RestoreStep::End));
    let before = shard.state.clone();
    assert_eq!(shard.apply(step(RestoreStep::Put(backup(&old)))), done(EPOCH));
    assert_eq!(shard.state, before);
}

#[test]
fn another_backup_is_refused_during_and_after_a_restore() {
    let mut shard = Shard::new();
    shard.apply(step(RestoreStep::Begin(signature())));
    for end in [false, true] {
        if end {
            shard.apply(step(RestoreStep::End));
        }
        for step in
            [RestoreStep::Begin(signature()), RestoreStep::Put(Vec::new()), RestoreStep::End]
        {
            let other = Restore { backup: BackupId([8; 16]), epoch: EPOCH, step };
            assert_eq!(shard.apply(Command::Restore(other)), refused(Refusal::NotNew));
        }
    }
}

#[test]
fn records_that_do_not_belong_in_a_backup_and_too_many_at_once_are_malformed() {
    let mut old = Shard::new();
    old.apply(register(1, &[1]));
    let chunk = old.state.records().find(|(key, _)| key[0] == 0x05).unwrap();
    let chunk = RawRecord { key: chunk.0.to_vec(), value: chunk.1.to_vec() };
    let damaged = RawRecord { value: vec![9], ..backup(&old).remove(1) };
    let huge = RawRecord { key: vec![2], value: vec![0; RESTORE_PUT_MAX_BYTES] };
    for record in [chunk, damaged, huge] {
        let mut shard = Shard::new();
        shard.apply(step(RestoreStep::Begin(signature())));
        let records = backup(&old).into_iter().chain([record]).collect();
        let malformed = Refusal::Malformed { what: Malformed::Records };
        assert_eq!(shard.apply(step(RestoreStep::Put(records))), refused(malformed));
    }
}

#[test]
fn a_shard_with_the_transparency_log_of_other_shards_is_not_new() {
    let list = TlogList { label: [1; 32], version: ListVersion::default(), commitment: [2; 32] };
    let mut shard = Shard::new();
    shard.apply(Command::Tlog(TlogStep::Sequence { vrf_key: [3; 32], step: 0, lists: vec![list] }));
    assert_eq!(shard.apply(step(RestoreStep::Begin(signature()))), refused(Refusal::NotNew));
}

#[test]
fn a_split_goes_on_during_a_restore_and_moves_what_is_restored() {
    let mut old = Shard::new();
    old.apply(register(1, &[1]));
    let mut source = Shard::new();
    let mut target = Shard::new();
    target.state.commit(split::new_target(HashRange::ALL));
    source.apply(step(RestoreStep::Begin(signature())));
    for _ in 0..2 {
        source.apply(step(RestoreStep::Put(backup(&old))));
    }
    let bob = u64::from(UserHash::of(&user()).0);
    for (adopted, to) in [(0, bob), (bob, bob + 1)] {
        source.apply(Command::Release(Release { adopted, to }));
        let export = Export::of(&source.state, LogIndex(source.index), split::PART_BYTES);
        let part = export.unwrap().unwrap().next_part(&source.state).unwrap().unwrap();
        target.apply(Command::Ingest(Box::new(part)));
    }
    let late = source.apply(step(RestoreStep::Put(backup(&old))));
    assert!(matches!(late, Outcome::Refused(Refusal::NotOwner { .. })), "{late:?}");
    assert_eq!(target.apply(step(RestoreStep::End)), done(EPOCH));
    assert_eq!(target.fetch("alice", "a"), [0]);
    let queued = crate::apply::tlog::queued(&target.state, 1).unwrap();
    assert_eq!(queued.lists.len(), 1, "the duplicate has hidden bob from the transparency log");
}

pub(super) fn erase_step(next: u32) -> Command {
    step(RestoreStep::Erase { user: user(), next_installation: InstallationId(next) })
}

#[test]
fn no_duplicate_of_its_records_brings_back_a_user_whom_the_restore_has_erased() {
    let mut old = Shard::new();
    // The backup also has the record of an earlier erasure.
    old.apply(super::shard::erase("a"));
    old.register(1, &[1]);
    let put = step(RestoreStep::Put(backup(&old)));
    let mut new = Shard::new();
    new.apply(step(RestoreStep::Begin(signature())));
    let next = u32::MAX - 9;
    for command in [put.clone(), erase_step(next), put.clone(), put] {
        assert_eq!(new.apply(command), in_progress(EPOCH));
    }
    new.apply(step(RestoreStep::End));
    assert_eq!(new.view(), None);
    assert_eq!(new.register(1, &[]), refused(Refusal::KeyOfErasedUser));

    assert_eq!(added(&new.apply(with_new_keys(2, &[1]))), 1);
    assert_eq!(new.apply(erase_step(next)), done(EPOCH));
    assert_eq!(new.installation(2), Some(InstallationId(next)));
}

#[test]
fn a_restore_that_has_ended_erases_nobody() {
    let mut old = Shard::new();
    old.register(1, &[1]);
    let mut new = Shard::new();
    let steps = [RestoreStep::Begin(None), RestoreStep::Put(backup(&old)), RestoreStep::End];
    new.batch(steps.map(step).into());
    assert_eq!(new.apply(erase_step(2)), refused(Refusal::NotNew));
    assert!(new.view().is_some());
}
