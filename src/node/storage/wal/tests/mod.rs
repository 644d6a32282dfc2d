//! Tests of the log with power cuts, damage and faults.
//!
//! A script of steps runs against the log on a simulated disk and against a model. After a crash
//! the log must equal the model after the last acknowledged step or after the step in flight.

mod behaviour;
mod crash;
mod damage;
mod faults;
mod histories;
mod rewrite;

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::*;
use crate::disk::{SimDisk, Tear};

/// Small segments, so that a short script fills and reuses many.
fn options() -> WalOptions {
    WalOptions {
        known_progress: 0,
        segment_bytes: 1024,
        preallocate_bytes: 128,
        spare_segments: 1,
        cache_bytes: 0,
        queue_bytes: 1 << 20,
        idle_mark_ms: None,
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Step {
    /// Appends `count` entries.
    Append {
        group: u16,
        count: u64,
        bytes: usize,
    },
    Vote {
        group: u16,
        vote: u8,
    },
    /// Written with a later step.
    Committed {
        group: u16,
        committed: u8,
    },
    /// Deletes the last `count` entries.
    Truncate {
        group: u16,
        count: u64,
    },
    /// Deletes all entries except for the last `keep`.
    Purge {
        group: u16,
        keep: u64,
    },
    /// Purges beyond the end, as after a snapshot.
    Skip {
        group: u16,
        ahead: u64,
    },
    /// Leaves nothing of purged entries on disk.
    Erase,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct ModelGroup {
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
    next: u64,
    entries: BTreeMap<u64, Bytes>,
}

/// The expected content of the log. `written` makes each payload unique.
#[derive(Clone, Default)]
struct Model {
    groups: BTreeMap<ShardId, ModelGroup>,
    written: u64,
}

impl Model {
    /// Applies a step to the model and to `wal`.
    fn apply(&mut self, step: &Step, wal: &Wal) -> Result<(), WalFault> {
        match *step {
            Step::Append { group: id, count, bytes } => {
                let group = self.groups.entry(ShardId(id)).or_default();
                let first = group.next;
                let numbers = self.written..self.written + count;
                let payloads: Vec<_> = numbers.map(|number| payload(number, bytes)).collect();
                self.written += count;
                group.entries.extend((first..).zip(payloads.clone()));
                group.next += count;
                result_of(|done| wal.append(ShardId(id), first, payloads, done))
            }
            Step::Vote { group, vote } => {
                let vote = Bytes::from(vec![vote; 9]);
                self.groups.entry(ShardId(group)).or_default().vote = Some(vote.clone());
                result_of(|done| wal.save_vote(ShardId(group), vote, done))
            }
            Step::Committed { group, committed } => {
                let committed = Bytes::from(vec![committed; 5]);
                self.groups.entry(ShardId(group)).or_default().committed = Some(committed.clone());
                wal.save_committed(ShardId(group), committed);
                Ok(())
            }
            Step::Truncate { group: id, count } => {
                let group = self.groups.entry(ShardId(id)).or_default();
                group.next -= count.min(group.entries.len() as u64);
                group.entries.split_off(&group.next);
                let from = group.next;
                result_of(|done| wal.truncate(ShardId(id), from, Some(done)))
            }
            Step::Purge { group, keep } => {
                let next = self.groups.entry(ShardId(group)).or_default().next;
                self.purge(ShardId(group), next.saturating_sub(keep + 1), wal)
            }
            Step::Skip { group, ahead } => {
                let next = self.groups.entry(ShardId(group)).or_default().next;
                self.purge(ShardId(group), next + ahead, wal)
            }
            Step::Erase => result_of(|done| wal.erase_purged(done)),
        }
    }

    fn purge(&mut self, id: ShardId, upto: u64, wal: &Wal) -> Result<(), WalFault> {
        let marker = Bytes::from(format!("purged {upto}"));
        let group = self.groups.entry(id).or_default();
        if group.purged.as_ref().is_none_or(|(purged, _)| *purged <= upto) {
            group.entries = group.entries.split_off(&(upto + 1));
            group.next = group.next.max(upto + 1);
            group.purged = Some((upto, marker.clone()));
        }
        result_of(|done| wal.purge(id, upto, marker, Some(done)))
    }

    /// The groups that are not empty.
    fn content(&self) -> BTreeMap<ShardId, ModelGroup> {
        let mut content = self.groups.clone();
        content.retain(|_, group| {
            group.next = 0;
            *group != ModelGroup::default()
        });
        content
    }
}

/// Waits for the result of a request.
fn result_of(submit: impl FnOnce(Done)) -> Result<(), WalFault> {
    let (sender, receiver) = mpsc::channel();
    submit(Box::new(move |result| drop(sender.send(result))));
    receiver.recv().expect("every request is answered")
}

fn payload(number: u64, bytes: usize) -> Bytes {
    number.to_be_bytes().iter().copied().cycle().take(8 + bytes).collect()
}

/// An open log with its model.
struct TestLog {
    disk: SimDisk,
    wal: Wal,
    /// The model after the last acknowledged step.
    acknowledged: Model,
    /// The model after the last submitted step.
    submitted: Model,
    faults: Arc<Mutex<Vec<String>>>,
}

impl TestLog {
    fn open(disk: &SimDisk) -> Result<(Self, Recovery), WalFault> {
        Self::open_with(disk, options())
    }

    fn open_with(disk: &SimDisk, options: WalOptions) -> Result<(Self, Recovery), WalFault> {
        let faults = Arc::<Mutex<Vec<String>>>::default();
        let seen = faults.clone();
        let on_fault = move |fault: &WalFault| seen.lock().unwrap().push(fault.to_string());
        let (wal, recovery) = Wal::open(Arc::new(disk.mount()), options, on_fault)?;
        let acknowledged = Model::default();
        let submitted = Model::default();
        Ok((Self { disk: disk.clone(), wal, acknowledged, submitted, faults }, recovery))
    }

    fn step(&mut self, step: &Step) -> Result<(), WalFault> {
        self.submitted.apply(step, &self.wal)?;
        if !matches!(step, Step::Committed { .. }) {
            self.acknowledged = self.submitted.clone();
        }
        Ok(())
    }

    /// Runs steps until the first that fails.
    fn run(&mut self, script: &[Step]) -> Result<(), WalFault> {
        script.iter().try_for_each(|step| self.step(step))
    }

    /// Whether the model allows this content.
    fn allows(&self, content: &BTreeMap<ShardId, ModelGroup>) -> bool {
        *content == self.acknowledged.content() || *content == self.submitted.content()
    }
}

/// Opens the log and reads its content.
fn content(disk: &SimDisk) -> Result<BTreeMap<ShardId, ModelGroup>, WalFault> {
    let (test, recovery) = TestLog::open(disk)?;
    Ok(read_content(&test.wal, &recovery))
}

fn read_content(wal: &Wal, recovery: &Recovery) -> BTreeMap<ShardId, ModelGroup> {
    let mut content = BTreeMap::new();
    for (id, group) in &recovery.groups {
        let entries: BTreeMap<_, _> = wal.read(*id, 0..u64::MAX).unwrap().into_iter().collect();
        let bounds = entries.keys().next().copied().zip(entries.keys().next_back().copied());
        assert_eq!(bounds, group.entries, "the reported entries can be read");
        let RecoveredGroup { vote, committed, purged, .. } = group.clone();
        content.insert(*id, ModelGroup { vote, committed, purged, next: 0, entries });
    }
    content.retain(|_, group| *group != ModelGroup::default());
    content
}

/// All kinds of steps, many new and reused segments, and one batch that is longer than a segment.
/// The entries of group 4 stay, so they are rewritten again and again.
fn script() -> Vec<Step> {
    let mut script = vec![
        Step::Vote { group: 1, vote: 1 },
        Step::Append { group: 1, count: 3, bytes: 20 },
        Step::Vote { group: 9, vote: 7 },
        Step::Append { group: 2, count: 1, bytes: 0 },
        Step::Append { group: 4, count: 4, bytes: 40 },
        Step::Committed { group: 1, committed: 1 },
    ];
    for round in 0..8 {
        script.extend([
            Step::Append { group: 1, count: 4, bytes: 30 },
            Step::Append { group: 2, count: 1, bytes: 200 },
            Step::Committed { group: 2, committed: round },
            Step::Truncate { group: 1, count: 2 },
            Step::Append { group: 1, count: 2, bytes: 90 },
            Step::Vote { group: 2, vote: round },
            Step::Purge { group: 1, keep: 3 },
        ]);
        if round % 2 == 1 {
            script.push(Step::Purge { group: 2, keep: 1 });
        }
        if round == 2 {
            script.push(Step::Erase);
        }
        if round == 4 {
            script.push(Step::Append { group: 3, count: 2, bytes: 700 });
            script.push(Step::Skip { group: 3, ahead: 10 });
            script.push(Step::Truncate { group: 4, count: 1 });
            script.push(Step::Append { group: 4, count: 1, bytes: 10 });
            script.push(Step::Purge { group: 4, keep: 3 });
        }
    }
    script.push(Step::Committed { group: 1, committed: 99 });
    script.push(Step::Append { group: 3, count: 1, bytes: 10 });
    script
}
