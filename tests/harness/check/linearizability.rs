//! The order of the log explains every answer.
//!
//! Answers carry the index of their log entry, repeated fetches that of the first answer. So there is little
//! to search:
//!
//! - An operation that was sent after the answer to another one has a higher index in the same shard.
//! - In the order of the indexes, a correct [account](super::account) gives all answers about a
//!   user. A lost key contradicts the next answer about its pool, so drain and read every pool at
//!   the end of a run.
//!
//! Operations of one entry may come in any order, and the index of a repeated write is too high. [`explain`]
//! tries what is left, depth first (Wing and Gong, *Testing and verifying concurrent objects*, 1993).

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::{DeviceId, LogIndex, UserId};

use super::{Finding, Invariant, account::Account};
use crate::history::{History, Operation, Try, record::At};

/// A search that takes more steps has found no order.
const STEPS_MAX: usize = 1_000_000;
/// The search is exponential in the devices that write at the same time. In an account with more than these, it
/// explains each device on its own, and so does not check that a fetch reads all of them at the same moment.
const DEVICES_TOGETHER_MAX: usize = 3;

/// An operation that was answered.
#[derive(Clone, Copy)]
struct Entry<'a> {
    operation: &'a Operation,
    answer: &'a Try,
    index: LogIndex,
    /// The highest index that was answered before the operation was sent.
    floor: Option<LogIndex>,
}

pub(super) fn check(history: &History) -> Finding {
    let mut finding = Finding::new(Invariant::Linearizability);
    let (mut undecided, mut without_index) = (BTreeSet::new(), BTreeSet::new());
    let mut logs: BTreeMap<_, Vec<Entry<'_>>> = BTreeMap::new();
    for operation in &history.operations {
        let user = operation.call.user();
        if operation.is_undecided() {
            undecided.insert(user);
        }
        let Some(answer) = operation.answer() else { continue };
        let Some(place) = answer.outcome.place() else { continue };
        let Some(index) = place.index else {
            without_index.insert(user);
            continue;
        };
        // Without a shard, an account is a log of its own.
        let log = (place.shard, place.shard.is_none().then_some(user));
        logs.entry(log).or_default().push(Entry { operation, answer, index, floor: None });
    }
    for log in logs.values_mut() {
        check_times(log, &mut finding);
    }
    let mut accounts: BTreeMap<&UserId, Vec<Entry<'_>>> = BTreeMap::new();
    for entry in logs.into_values().flatten() {
        accounts.entry(entry.operation.call.user()).or_default().push(entry);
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
        if let Some((operation, why)) = explain_account(entries, &history.removals(user)) {
            finding.violation(format!("the log does not explain {operation}: {why}"));
        }
    }
    finding
}

/// Fills in the floors. Indexes must grow with time.
fn check_times(log: &mut [Entry<'_>], finding: &mut Finding) {
    log.sort_by_key(|entry| entry.operation.invoked());
    let answered = log.iter().map(|entry| (entry.answer.returned, entry.index, entry.operation));
    let mut answered: Vec<_> = answered.collect();
    answered.sort_by_key(|(returned, ..)| *returned);
    let mut answered = answered.into_iter().peekable();
    let mut highest: Option<(LogIndex, &Operation)> = None;
    for entry in log {
        let invoked: At = entry.operation.invoked();
        while let Some((_, index, operation)) = answered.next_if(|(at, ..)| *at < invoked) {
            if highest.is_none_or(|(highest, _)| highest < index) {
                highest = Some((index, operation));
            }
        }
        let Some((floor, before)) = highest else { continue };
        entry.floor = Some(floor);
        let Entry { operation, index, .. } = entry;
        if *index < floor || (*index == floor && !operation.is_read()) {
            finding.violation(format!(
                "{operation} has log index {index}, and {before}, which was answered before, has {floor}"
            ));
        }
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
) -> Option<(&'a Operation, String)> {
    let account = |only| Account::new(only, removals.clone());
    let devices: BTreeSet<_> = entries.iter().filter_map(|it| it.operation.call.device()).collect();
    if devices.len() <= DEVICES_TOGETHER_MAX {
        return explain(&mut entries.to_vec(), account(None));
    }
    devices.into_iter().find_map(|device| {
        let concerns = |it: &&Entry<'_>| it.operation.call.device().is_none_or(|it| it == device);
        explain(
            &mut entries.iter().filter(concerns).copied().collect::<Vec<_>>(),
            account(Some(device)),
        )
    })
}

/// Looks for an order of the entries of an account in which each gets its answer. Returns the operation at
/// which the longest attempt ended, and why, if there is none.
fn explain<'a>(entries: &mut [Entry<'a>], account: Account<'a>) -> Option<(&'a Operation, String)> {
    entries.sort_by_key(|it| (it.index, it.operation.is_read(), it.operation.invoked()));
    let early = early_writes(entries);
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

/// For each index, the writes that may have been committed there although their answer names a later one.
fn early_writes(entries: &[Entry<'_>]) -> BTreeMap<LogIndex, BTreeSet<usize>> {
    let mut early: BTreeMap<_, BTreeSet<usize>> = BTreeMap::new();
    for (place, write) in entries.iter().enumerate() {
        if write.operation.is_fetch() || write.operation.is_read() {
            continue;
        }
        let before = entries[..place].iter().rev().map(|entry| entry.index);
        for index in before.take_while(|index| Some(*index) > write.floor) {
            if index < write.index {
                early.entry(index).or_default().insert(place);
            }
        }
    }
    early
}

impl<'a> Step<'a> {
    /// Fills in the choices. If there is none, returns the first entry that does not get its answer, and why.
    fn choose(
        &mut self,
        entries: &[Entry<'a>],
        early: &BTreeMap<LogIndex, BTreeSet<usize>>,
    ) -> Option<(usize, String)> {
        let first = entries.get(self.next)?;
        let is_due = |entry: &Entry<'_>| {
            entry.index == first.index && entry.operation.is_read() == first.operation.is_read()
        };
        let due = (self.next..).take_while(|place| entries.get(*place).is_some_and(is_due));
        let early = early.get(&first.index).into_iter().flatten().copied();
        let mut stuck = None;
        for place in due.chain(early).filter(|place| !self.ahead.contains(place)) {
            let Entry { operation, answer, .. } = &entries[place];
            let mut account = self.account.clone();
            match account.apply(&operation.call, &answer.outcome) {
                Ok(true) => self.choices.push((place, account)),
                // What changes nothing can come at once.
                Ok(false) => {
                    self.choices = vec![(place, account)];
                    break;
                }
                Err(why) => stuck = stuck.or(Some((place, why))),
            }
        }
        // Writes come first: a pool has the number of keys that they got as an answer for a short time only.
        self.choices.sort_by_key(|(place, _)| !entries[*place].operation.is_fetch());
        stuck.filter(|_| self.choices.is_empty())
    }
}
