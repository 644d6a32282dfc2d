//! Sweeps at their real size. `sequence` has them in random histories.

use oncekey_types::{HashRange, limits::POOL_MAX};

use super::{
    erase::next_owner,
    invariants,
    restore::{backup, erase_step, step},
    shard::*,
    split::{export, new_target},
};
use crate::{
    Kind,
    apply::Bounds,
    command::{Command, RestoreStep, Sweep},
    outcome::{Malformed, Outcome, Refusal},
    record::{Key as _, account::AccountRecordKey},
    sweep::{self, Sweeper},
};

impl Shard {
    /// The commands of a sweep that begins now.
    fn sweep_commands(&self) -> Vec<Command> {
        let mut sweeper = Sweeper::of(&self.state).unwrap();
        let parts = std::iter::from_fn(|| sweeper.as_mut()?.next(&self.state).unwrap());
        parts.map(Command::Sweep).collect()
    }

    /// Sweeps, and checks that no further sweep is due.
    pub(super) fn sweep(&mut self) {
        for command in self.sweep_commands() {
            assert_eq!(self.apply(command), Outcome::Swept);
        }
        assert!(!sweep::is_due(&self.state).unwrap());
        invariants::check_records(&self.state, &Bounds::STANDARD);
    }
}

/// Bob has more used keys than one command deletes.
fn shard_with_many_keys() -> Shard {
    let mut shard = Shard::new();
    for device in 1..=2 {
        shard.register(device, &Vec::from_iter(1..=POOL_MAX as u32));
    }
    shard
}

#[test]
fn an_interrupted_sweep_is_finished_and_a_late_one_spares_the_next_owner() {
    let mut shard = shard_with_many_keys();
    shard.apply(erase("a"));
    let interrupted = shard.sweep_commands();
    assert!(interrupted.len() > 1);
    shard.apply(interrupted[0].clone());

    assert_eq!(added(&shard.apply(next_owner(&[1, 2]))), 2, "the erased user's keys do not count");
    assert_eq!(shard.fetch("alice", "a"), [1]);
    shard.sweep();
    shard.batch(interrupted);

    // The signed prekey and its KEM prekey are the other two.
    assert_eq!(shard.count(Kind::UsedKey), 4);
    assert_eq!(added(&shard.apply(next_owner(&[1, 2]))), 0);
}

#[test]
fn an_erasure_during_a_sweep_is_left_to_the_next_one() {
    let mut shard = Shard::new();
    shard.register(1, &[1]);
    shard.apply(erase("a"));
    let first = shard.sweep_commands();
    shard.apply(next_owner(&[1]));
    shard.apply(erase("b"));
    shard.batch(first);

    shard.sweep();
    assert_eq!([Kind::UsedKey, Kind::Unswept].map(|kind| shard.count(kind)), [0, 0]);
}

#[test]
fn the_target_of_a_split_finishes_a_sweep_and_the_source_leaves_released_records_alone() {
    let mut source = shard_with_many_keys();
    source.apply(erase("a"));
    let mut commands = source.sweep_commands();
    source.apply(commands.remove(0));
    let parts = export(&mut source, HashRange::ALL.end - 1);

    let released = source.count(Kind::UsedKey);
    source.batch(commands);
    assert_eq!(source.count(Kind::UsedKey), released);

    let mut target = new_target();
    target.batch(parts.into_iter().map(|part| Command::Ingest(part.into())).collect());
    assert_eq!(target.count(Kind::UsedKey), released);
    target.sweep();
    assert_eq!(target.count(Kind::UsedKey), 0);
}

#[test]
fn the_keys_of_a_user_whom_a_restore_erases_are_swept_with_their_duplicates() {
    let mut old = Shard::new();
    old.register(1, &[1, 2]);
    let put = step(RestoreStep::Put(backup(&old)));
    let mut new = Shard::new();
    new.batch(vec![step(RestoreStep::Begin(None)), put.clone(), erase_step(2)]);
    assert_eq!(new.sweep_commands(), []);

    new.batch(vec![put, step(RestoreStep::End)]);
    new.sweep();
    assert_eq!(new.count(Kind::UsedKey), 0);
}

#[test]
fn a_sweep_deletes_no_other_kind_of_record() {
    let keys = vec![AccountRecordKey(&user()).to_bytes().into()];
    let outcome = Shard::new().apply(Command::Sweep(Sweep { keys, completes: 0 }));
    assert_eq!(outcome, Outcome::Refused(Refusal::Malformed { what: Malformed::Records }));
}
