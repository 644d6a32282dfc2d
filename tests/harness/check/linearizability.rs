//! The order of the log explains every answer.
//!
//! Answers carry the index of their log entry, repeated fetches that of the first answer. So there
//! is little to search:
//!
//! - An operation that was sent after the answer to another one has a higher index in the same
//!   shard.
//! - A user moves only to shards with higher ids. Indexes of different shards say nothing about
//!   each other.
//! - In the order of the shards and their indexes, a correct [account](super::account) gives all
//!   answers about a user. A lost key contradicts the next answer about its pool, so drain and read
//!   every pool at the end of a run.
//!
//! Operations of one entry may come in any order. Each answer to a write has its own position, but
//! an attempt whose answer was lost may have come earlier. The position of a fetch that has moved
//! with its user is too late: it names the import. [`explain`] tries what is left, depth first
//! (Wing and Gong, *Testing and verifying concurrent objects*, 1993).

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::{DeviceId, LogIndex, ShardId, UserId};

use super::{Finding, Invariant, account::Account};
use crate::history::{
    Arrivals, History, Operation, Try,
    record::{At, Issue},
};

/// A search that takes more steps has found no order.
const STEPS_MAX: usize = 1_000_000;
/// The search is exponential in the devices that write at the same time. In an account with more
/// than these, it explains each device on its own, and so does not check that a fetch reads all of
/// them at the same moment.
const DEVICES_TOGETHER_MAX: usize = 3;

/// A log entry. The entries about one user are in this order.
type Position = (Option<ShardId>, LogIndex);

/// For each position, the entries that may have been committed there although their answer names a
/// later one.
type Early = BTreeMap<Position, BTreeSet<usize>>;

/// An attempt that was carried out, with its answer. A fetch has one entry for all its retries.
#[derive(Clone, Copy)]
struct Entry<'a> {
    operation: &'a Operation,
    answer: &'a Try,
    position: Position,
    /// Whether it may have been committed before that position.
    may_be_early: bool,
    /// Whether it stands for an earlier attempt of a write than the one that got `answer`.
    is_lost_attempt: bool,
}

/// The highest value that answers have named, as time goes by.
struct Highest<'a, T>(Vec<(At, T, &'a Operation)>);

impl<'a, T: Ord + Copy> Highest<'a, T> {
    fn of(answers: impl Iterator<Item = (At, T, &'a Operation)>) -> Self {
        let mut answers: Vec<_> = answers.collect();
        answers.sort_by_key(|(returned, ..)| *returned);
        answers.dedup_by(|(_, next, _), (_, highest, _)| next <= highest);
        Self(answers)
    }

    fn before(&self, time: At) -> Option<(T, &'a Operation)> {
        let earlier = self.0.partition_point(|(returned, ..)| *returned < time);
        self.0[..earlier].last().map(|&(_, value, operation)| (value, operation))
    }
}

/// What was answered when. An operation that is sent later must come after that.
struct Floors<'a> {
    indexes: BTreeMap<Log<'a>, Highest<'a, LogIndex>>,
    shards: BTreeMap<&'a UserId, Highest<'a, ShardId>>,
}

/// A shard. Without one, an account is a log of its own.
type Log<'a> = Result<ShardId, &'a UserId>;

pub(super) fn check(history: &History) -> Finding {
    let mut finding = Finding::new(Invariant::Linearizability);
    let undecided: BTreeSet<_> =
        history.undecided().map(|operation| operation.call.user()).collect();
    let (arrivals, mut without_index) = (Arrivals::of(history), BTreeSet::new());
    let mut accounts: BTreeMap<&UserId, Vec<Entry<'_>>> = BTreeMap::new();
    for operation in &history.operations {
        let user = operation.call.user();
        match Entry::all_of(operation, history, &arrivals) {
            Some(entries) if entries.is_empty() => {}
            Some(entries) => accounts.entry(user).or_default().extend(entries),
            None => _ = without_index.insert(user),
        }
    }
    let floors = Floors::of(&accounts);
    for entry in accounts.values().flatten().filter(|entry| !entry.is_lost_attempt) {
        floors.check(entry, &mut finding);
    }
    for (users, why) in [
        (&undecided, "operations without an outcome"),
        (&without_index, "answers without a log index"),
    ] {
        if !users.is_empty() {
            finding.not_checked.push(format!("{} accounts have {why}", users.len()));
        }
    }
    accounts.retain(|user, _| !undecided.contains(user) && !without_index.contains(user));
    for (user, entries) in &accounts {
        finding.checked += 1;
        if let Some((operation, why)) = explain_account(entries, &history.removals(user), &floors) {
            finding.violation(format!("the log does not explain {operation}: {why}"));
        }
    }
    finding
}

impl<'a> Entry<'a> {
    /// The entries of `operation`, or `None` if an answer has no log index.
    fn all_of(
        operation: &'a Operation,
        history: &History,
        arrivals: &Arrivals<'_>,
    ) -> Option<Vec<Self>> {
        let user = operation.call.user();
        let entry = |answer: &'a Try| {
            let position = (answer.shard(), answer.outcome.place()?.index?);
            let may_be_early = operation.is_fetch()
                && arrivals.may_be_import(user, answer)
                && may_have_key(history, user, answer);
            Some(Self { operation, answer, position, may_be_early, is_lost_attempt: false })
        };

        if operation.is_fetch() {
            let first = |answers: Vec<&'a Try>| answers.into_iter().min_by_key(|one| one.returned);
            return operation.executions().into_iter().filter_map(first).map(entry).collect();
        }

        // An answer that has added keys is that of the first attempt to arrive.
        let mut entries: Vec<_> = operation.answers().map(entry).collect::<Option<_>>()?;
        let has_first_attempt = entries.iter().any(|entry| entry.answer.outcome.has_added_keys());
        if !operation.is_read() && !has_first_attempt {
            let first = entries.iter().copied().min_by_key(|entry| entry.position);
            let lost = |first| Self { may_be_early: true, is_lost_attempt: true, ..first };
            entries.extend(first.map(lost));
        }
        Some(entries)
    }
}

/// Whether the fetch may have taken a key. A retry does not show the key of a device that has
/// registered again, or was removed.
fn may_have_key(history: &History, user: &UserId, answer: &Try) -> bool {
    answer.outcome.bundles().iter().any(|bundle| bundle.opk != Issue::Exhausted)
        || !history.removals(user).is_empty()
}

impl<'a> Floors<'a> {
    fn of(accounts: &BTreeMap<&'a UserId, Vec<Entry<'a>>>) -> Self {
        let (mut logs, mut shards) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for (user, entries) in accounts {
            for &Entry { operation, answer, position: (shard, index), .. } in entries {
                logs.entry(shard.ok_or(*user)).or_default().push((
                    answer.returned,
                    index,
                    operation,
                ));
            }
            let answers = entries.iter().flat_map(|&Entry { operation, .. }| {
                operation
                    .answers()
                    .filter_map(move |answer| Some((answer.returned, answer.shard()?, operation)))
            });
            shards.insert(*user, Highest::of(answers));
        }
        let logs = logs.into_iter().map(|(log, answers)| (log, Highest::of(answers.into_iter())));
        Self { indexes: logs.collect(), shards }
    }

    /// The highest index of `shard` that was answered before `operation` was sent.
    fn index(
        &self,
        shard: Option<ShardId>,
        operation: &'a Operation,
    ) -> Option<(LogIndex, &'a Operation)> {
        self.indexes.get(&shard.ok_or(operation.call.user()))?.before(operation.invoked())
    }

    /// The last shard that has answered about the user of `operation` before `time`.
    fn shard(&self, operation: &Operation, time: At) -> Option<(ShardId, &'a Operation)> {
        self.shards.get(operation.call.user())?.before(time)
    }

    /// Indexes must grow with time, and so must the shard of a user.
    fn check(&self, entry: &Entry<'a>, finding: &mut Finding) {
        let Entry { operation, position: (shard, index), .. } = *entry;
        if let Some((floor, before)) = self.index(shard, operation)
            && (index < floor || (index == floor && !operation.is_read()))
        {
            finding.violation(format!(
                "{operation} has log index {index}, and {before}, which was answered before, has {floor}"
            ));
        }
        for answer in operation.answers() {
            if let Some((shard, (floor, before))) =
                answer.shard().zip(self.shard(operation, answer.invoked))
                && shard < floor
            {
                finding.violation(format!(
                    "shard {shard} answered {operation}, although shard {floor} had answered {before}"
                ));
            }
        }
    }

    /// Finds the earlier positions of the `entries` of one account, which must be in order.
    fn early(&self, entries: &[Entry<'a>]) -> Early {
        let mut early = Early::new();
        for (place, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.may_be_early) {
            let Entry { operation, position: named, .. } = *entry;
            let first_shard = self.shard(operation, operation.invoked()).map(|(shard, _)| shard);
            let is_possible = |&(shard, index): &Position| {
                shard >= first_shard
                    && self.index(shard, operation).is_none_or(|(floor, _)| index > floor)
            };
            let before = entries[..place].iter().rev().map(|entry| entry.position);
            for position in before.take_while(is_possible).filter(|position| *position < named) {
                early.entry(position).or_default().insert(place);
            }
        }
        early
    }
}

/// A state of the search: all entries before `next` and those in `ahead` are carried out.
#[derive(Default)]
struct Step<'a> {
    next: usize,
    ahead: BTreeSet<usize>,
    account: Account<'a>,
    /// What may come next and was not tried yet, with the account afterwards.
    choices: Vec<(usize, Account<'a>)>,
}

fn explain_account<'a>(
    entries: &[Entry<'a>],
    removals: &BTreeSet<DeviceId>,
    floors: &Floors<'a>,
) -> Option<(&'a Operation, String)> {
    let account = |only| Account::new(only, removals.clone());
    let devices: BTreeSet<_> =
        entries.iter().filter_map(|entry| entry.operation.call.device()).collect();
    if devices.len() <= DEVICES_TOGETHER_MAX {
        return explain(&mut entries.to_vec(), account(None), floors);
    }
    devices.into_iter().find_map(|device| {
        let concerns =
            |entry: &&Entry<'_>| entry.operation.call.device().is_none_or(|id| id == device);
        explain(
            &mut entries.iter().filter(concerns).copied().collect::<Vec<_>>(),
            account(Some(device)),
            floors,
        )
    })
}

/// Looks for an order of the entries of an account in which each gets its answer. Returns the
/// operation at which the longest attempt ended, and why, if there is none.
fn explain<'a>(
    entries: &mut [Entry<'a>],
    account: Account<'a>,
    floors: &Floors<'a>,
) -> Option<(&'a Operation, String)> {
    entries.sort_by_key(|entry| {
        (entry.position, entry.operation.is_read(), entry.operation.invoked())
    });
    let early = floors.early(entries);
    let mut seen = BTreeSet::new();
    let mut first = Step { account, ..Step::default() };
    let mut longest = first.choose(entries, &early).map(|stuck| (0, stuck));
    let mut path = vec![first];
    while let Some(step) = path.last_mut() {
        if step.next == entries.len() {
            return None;
        }
        let Some((place, account)) = step.choices.pop() else {
            path.pop();
            continue;
        };
        let mut after =
            Step { next: step.next, ahead: step.ahead.clone(), account, choices: Vec::new() };
        after.ahead.insert(place);
        while after.ahead.remove(&after.next) {
            after.next += 1;
        }
        // The account depends on what was carried out, not on the order.
        if seen.len() < STEPS_MAX && seen.insert((after.next, after.ahead.clone())) {
            let stuck = after.choose(entries, &early);
            longest = longest.max(stuck.map(|stuck| (after.next + after.ahead.len(), stuck)));
            path.push(after);
        }
    }
    let (_, (place, why)) =
        longest.unwrap_or_else(|| (0, (0, "no order was found in time".to_owned())));
    Some((entries[place].operation, why))
}

impl<'a> Step<'a> {
    /// Fills in the choices. If there is none, returns the first entry that does not get its
    /// answer, and why.
    fn choose(&mut self, entries: &[Entry<'a>], early: &Early) -> Option<(usize, String)> {
        let first = entries.get(self.next)?;
        let is_due = |entry: &Entry<'_>| {
            entry.position == first.position
                && entry.operation.is_read() == first.operation.is_read()
        };
        let due = (self.next..).take_while(|place| entries.get(*place).is_some_and(is_due));
        let early = early.get(&first.position).into_iter().flatten().copied();
        let mut stuck = None;
        for place in due.chain(early).filter(|place| !self.ahead.contains(place)) {
            let Entry { operation, answer, is_lost_attempt, .. } = entries[place];
            let mut account = self.account.clone();
            let outcome = (!is_lost_attempt).then_some(&answer.outcome);
            match account.apply(&operation.call, outcome) {
                Ok(true) => self.choices.push((place, account)),
                // A lost attempt that changes nothing now could change something later.
                Ok(false) if is_lost_attempt && entries[place].position > first.position => {}
                // What changes nothing can come at once.
                Ok(false) => {
                    self.choices = vec![(place, account)];
                    break;
                }
                Err(why) => stuck = stuck.or(Some((place, why))),
            }
        }
        // Writes come first: a pool has the number of keys that they got as an answer for a short
        // time only.
        self.choices.sort_by_key(|(place, _)| !entries[*place].operation.is_fetch());
        stuck.filter(|_| self.choices.is_empty())
    }
}
