//! The shards of a random history, and the leaders that split and sweep them.

use std::collections::VecDeque;

use oncekey_types::{HashRange, UserHash};

use super::{super::replicas::Replicas, *};
use crate::{
    BundleMode, Kind,
    apply::apply_within,
    hash_in,
    outcome::Refusal,
    query::QueryResult,
    split::{self, PART_BYTES},
    state::Record,
    sweep::{self, Sweeper},
};

const SHARDS_MAX: usize = 4;

pub(super) struct Cluster {
    shards: Vec<Shard>,
    /// All shards share one sequence of indexes, so that the model can predict them.
    pub(super) index: u64,
    /// The version of the entries that the leaders propose by themselves.
    pub(super) version: ClusterVersion,
    bounds: Bounds,
    split: Option<Split>,
    /// The commands of splits and sweeps so far, each with its shard.
    sent: Vec<(usize, Command)>,
}

#[derive(Default)]
struct Shard {
    replicas: Replicas,
    idempotency_index: IdempotencyIndex,
    /// The latest timestamp in its log.
    time: u64,
    /// The parts of a sweep that its leader has yet to propose.
    sweep: VecDeque<Sweep>,
}

/// A running split. Its target is the last shard.
struct Split {
    source: usize,
    range: HashRange,
    /// The parts that the leader has yet to send, and the time of its view.
    export: (VecDeque<Ingest>, u64),
}

/// Users have changed their owner.
pub(super) struct Adoption {
    pub(super) range: HashRange,
    pub(super) index: LogIndex,
    /// The source's time in the view that they came from.
    pub(super) exported: u64,
    /// The target's time.
    pub(super) adopted: u64,
}

impl Cluster {
    pub(super) fn new(bounds: Bounds, index: u64) -> Self {
        let version = ClusterVersion::FIRST;
        Self {
            shards: vec![Shard::default()],
            index,
            version,
            bounds,
            split: None,
            sent: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.shards.len()
    }

    /// None while the user is on the way.
    pub(super) fn owner(&self, user: &UserId) -> Option<usize> {
        let hash = UserHash::of(user);
        self.shards.iter().position(|shard| shard.owned().contains(hash))
    }

    pub(super) fn states(&self) -> impl Iterator<Item = &MemoryState> {
        self.shards.iter().map(|shard| &shard.replicas.leader)
    }

    /// Sends a batch to all shards, and returns the outcomes from the owners. The other shards must
    /// refuse.
    ///
    /// A target without users gets no batch. Its clock stays at zero, so it must take the time from
    /// the source.
    pub(super) fn serve(&mut self, batch: &Batch) -> Vec<Option<Outcome>> {
        self.index += 1;
        let owners: Vec<_> =
            batch.commands.iter().map(|command| self.owner(command.user()?)).collect();
        let mut served = vec![None; owners.len()];
        for (number, shard) in self.shards.iter_mut().enumerate() {
            let owned = shard.owned();
            let time = if owned.is_empty() { TimestampMs(0) } else { batch.time };
            let outcomes = shard.apply(self.index, &Batch { time, ..batch.clone() }, &self.bounds);
            assert_eq!(outcomes.len(), served.len());
            for ((outcome, owner), served) in outcomes.into_iter().zip(&owners).zip(&mut served) {
                if *owner == Some(number) {
                    *served = Some(outcome);
                } else {
                    assert_eq!(outcome, Outcome::Refused(Refusal::NotOwner { owned }));
                }
            }
        }
        served
    }

    /// Checks that `batch` would have the same effect if each write came twice in a row.
    pub(super) fn check_retries(&self, batch: &Batch) {
        let twice = |command: &Command| {
            let times = if matches!(command, Command::Fetch(_)) { 1 } else { 2 };
            vec![command.clone(); times]
        };
        let commands = batch.commands.iter().flat_map(twice).collect();
        let doubled = Batch { commands, ..batch.clone() };

        for state in self.states() {
            let [once, twice] = [batch, &doubled].map(|batch| self.records_after(state, batch));
            assert!(once == twice, "a retry has an effect in {batch:?}");
        }
    }

    /// The records of users after `batch`. Chunks are left out, because a longer batch deletes more
    /// of the expired ones. The indexes of the pools stand for them.
    fn records_after(&self, state: &MemoryState, batch: &Batch) -> Vec<Record> {
        let index = &mut IdempotencyIndex::of(state).unwrap();
        let applied =
            apply_within(state, LogIndex(1), batch, &self.bounds, index, BundleMode::SKIP);
        let mut state = state.clone();
        state.commit(applied.unwrap().changes);

        let is_compared = |key| hash_in(key).is_some() && Kind::of(key) != Some(Kind::PreKeyChunk);
        let records = state.records().filter(|(key, _)| is_compared(key));
        records.map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
    }

    /// The leader of each shard proposes so many `parts` of its sweep, which it begins if
    /// necessary. Returns whether a sweep was left unfinished.
    pub(super) fn sweep(&mut self, parts: usize) -> bool {
        for number in 0..self.len() {
            let shard = &mut self.shards[number];
            if shard.sweep.is_empty() {
                shard.sweep = parts_of_sweep(&shard.replicas.leader);
            }

            for _ in 0..parts {
                let Some(part) = self.shards[number].sweep.pop_front() else { break };
                let command = Command::Sweep(part);
                assert_eq!(self.apply(number, 0, vec![command.clone()]), [Outcome::Swept]);
                self.sent.push((number, command));
            }
        }
        self.shards.iter().any(|shard| !shard.sweep.is_empty())
    }

    /// Asks all shards, and returns the answer of the owner. The other shards must refuse.
    pub(super) fn answer(&self, query: &Query) -> Option<QueryResult> {
        let owner = self.owner(query.user()?);
        for (_, other) in
            self.shards.iter().enumerate().filter(|(number, _)| owner != Some(*number))
        {
            assert_eq!(other.replicas.answer(query), QueryResult::NotOwner(other.owned()));
        }
        Some(self.shards[owner?].replicas.answer(query))
    }

    /// Each shard continues from a snapshot.
    pub(super) fn restart(&mut self) {
        for Shard { replicas, idempotency_index, .. } in &mut self.shards {
            replicas.check_snapshot();
            replicas.digest();
            *idempotency_index = IdempotencyIndex::of(&replicas.leader).unwrap();
        }
    }

    fn apply(&mut self, shard: usize, time: u64, commands: Vec<Command>) -> Vec<Outcome> {
        self.index += 1;
        let policy = Policy { retry_window_ms: SPLIT_RETRY_WINDOW_MS, ..Policy::default() };
        let batch = Batch {
            time: TimestampMs(time),
            wall: TimestampMs(0),
            policy,
            version: self.version,
            commands,
        };
        self.shards[shard].apply(self.index, &batch, &self.bounds)
    }

    /// Begins to split the shard of `user` just above that user, unless a split is running or there
    /// are enough shards.
    pub(super) fn begin_split(&mut self, user: &UserId) {
        let may_begin = self.split.is_none() && self.len() < SHARDS_MAX;
        let Some(source) = self.owner(user).filter(|_| may_begin) else { return };
        // Each target gets fewer hashes above the user than the last one, so that it can be split
        // again.
        let end = u64::from(UserHash::of(user).0) + (SHARDS_MAX - self.len()) as u64;
        let range = HashRange { end, ..self.shards[source].owned() };
        self.shards.push(Shard { replicas: Replicas::of_new_target(range), ..Shard::default() });
        self.split = Some(Split { source, range, export: Default::default() });
    }

    pub(super) fn is_splitting(&self) -> bool {
        self.split.is_some()
    }

    /// Takes the next step of the running split at the log time `now`. A new round takes so many
    /// `users`.
    pub(super) fn advance(
        &mut self,
        now: u64,
        users: usize,
        part_bytes: usize,
    ) -> Option<Adoption> {
        let mut split = self.split.take()?;
        let source = split.source;
        let range = split.range;
        let target = self.len() - 1;
        if let Some(part) = split.export.0.pop_front() {
            let range = part.range;
            let exported = split.export.1;
            let is_last = part.adopt.is_some();
            self.send(target, Command::Ingest(part.into()));
            self.split = Some(split);
            let target = &mut self.shards[target];
            target.time = target.time.max(if is_last { exported } else { 0 });
            let index = LogIndex(self.index);
            let adopted = target.time;
            return is_last.then_some(Adoption { range, index, exported, adopted });
        }
        let adopted = self.shards[target].owned().end.max(range.start);
        let rest = HashRange { start: adopted, ..range };
        let state = &self.shards[source].replicas.leader;
        let to = split::end_of_round(state, rest, users, 8 * part_bytes).unwrap();
        self.send(source, Command::Release(Release { adopted, to }));
        // Retries that have expired move too until they are deleted, and the model does not know
        // when that is.
        self.apply(source, now, Vec::new());
        let parts = self.shards[source].replicas.export(LogIndex(self.index), part_bytes);
        self.split = (!parts.is_empty()).then(|| Split { export: (parts.into(), now), ..split });
        None
    }

    fn send(&mut self, shard: usize, command: Command) {
        let outcomes = self.apply(shard, 0, vec![command.clone()]);
        assert!(matches!(outcomes[..], [Outcome::SplitAdvanced(_)]), "{outcomes:?}");
        self.sent.push((shard, command));
    }

    /// The shards get new leaders, which know nothing of the last export or sweep.
    pub(super) fn crash(&mut self) {
        self.shards.iter_mut().for_each(|shard| shard.sweep.clear());
        self.split.iter_mut().for_each(|split| split.export.0.clear());
    }

    /// A command of a split or a sweep arrives again, and changes nothing.
    pub(super) fn send_again(&mut self, back: usize) {
        let Some((shard, command)) = self.sent.iter().nth_back(back).cloned() else { return };
        // Any batch deletes the expired retries that earlier ones have left.
        self.apply(shard, 0, Vec::new());
        let before = self.shards[shard].replicas.digest();
        self.apply(shard, 0, vec![command]);
        assert_eq!(self.shards[shard].replicas.digest(), before, "a duplicate has an effect");
    }

    /// Walks the hashes as a backup does; none if it would have to wait for users who are on the
    /// way.
    pub(super) fn backup(&self) -> Option<Vec<Record>> {
        let mut start = 0;
        let mut records = Vec::new();
        while let Ok(hash) = start.try_into() {
            let shard = self.shards.iter().find(|shard| shard.owned().contains(UserHash(hash)))?;
            records.extend(shard.replicas.backup(HashRange { start, ..shard.owned() }));
            start = shard.owned().end;
        }
        Some(records)
    }

    /// Restores a backup into a new cluster, which has split at these `users` before.
    pub(super) fn restore(&mut self, records: &[Record], epoch: Epoch, users: &[UserId]) {
        *self = Self { version: self.version, ..Self::new(self.bounds, self.index) };
        for user in users {
            self.begin_split(user);
            while self.is_splitting() {
                self.advance(0, 1, PART_BYTES);
            }
        }
        for shard in 0..self.len() {
            let owned = self.shards[shard].owned();
            let is_here = |key: &[u8]| hash_in(key).is_none_or(|hash| owned.contains(hash));
            let here = records.iter().filter(|(key, _)| is_here(key)).cloned();
            let put = RestoreStep::Put(here.map(|(key, value)| RawRecord { key, value }).collect());
            // Each step is idempotent.
            for step in [RestoreStep::Begin(None), put.clone(), put, RestoreStep::End] {
                let restored =
                    Restored { epoch, signature: None, is_done: step == RestoreStep::End };
                let restore = Command::Restore(Restore { backup: BackupId([7; 16]), epoch, step });
                assert_eq!(self.apply(shard, 0, vec![restore]), [Outcome::Restored(restored)]);

                let is_due = sweep::is_due(&self.shards[shard].replicas.leader).unwrap();
                assert!(restored.is_done || !is_due, "a sweep would miss records that come later");
            }
        }
    }
}

impl Shard {
    fn owned(&self) -> HashRange {
        self.replicas.ownership().owned
    }

    fn apply(&mut self, index: u64, batch: &Batch, bounds: &Bounds) -> Vec<Outcome> {
        self.time = self.time.max(batch.time.0);
        self.replicas.apply(LogIndex(index), batch, bounds, &mut self.idempotency_index).outcomes
    }
}

/// The commands of a sweep of `state`. They are cut into smaller ones, so that other things can
/// happen in between although a history has few keys.
fn parts_of_sweep(state: &MemoryState) -> VecDeque<Sweep> {
    let mut sweeper = Sweeper::of(state).unwrap();
    let mut parts = VecDeque::new();
    for Sweep { keys, completes } in std::iter::from_fn(|| sweeper.as_mut()?.next(state).unwrap()) {
        parts.extend(keys.chunks(3).map(|keys| Sweep { keys: keys.to_vec(), completes: 0 }));
        parts.push_back(Sweep { keys: Vec::new(), completes });
    }
    parts
}
