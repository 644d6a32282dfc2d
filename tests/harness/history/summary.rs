//! How much happened in a history.

use std::{collections::BTreeMap, fmt};

use oncekey_types::ShardId;
use serde::{Deserialize, Serialize};

use super::{
    History, Operation, Try,
    record::{At, Event, KILL, MESSAGE_SHOWN, Outcome, POWER_CUT, START},
};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    pub fetches_answered: u64,
    /// Those that got a one-time prekey. Only they can show a key twice.
    pub fetches_with_key: u64,
    /// Those that took more than one attempt.
    pub fetches_retried: u64,
    /// Answers to fetches that were given without a quorum.
    pub answers_without_quorum: u64,
    /// Leaders killed, or cut off from power, with fetches in flight.
    pub leaders_killed_in_flight: u64,
    /// Longest time in which no fetch was answered.
    pub longest_gap_ms: u64,
    pub events: BTreeMap<String, u64>,
}

impl Summary {
    pub fn add(&mut self, other: &Self) {
        self.fetches_answered += other.fetches_answered;
        self.fetches_with_key += other.fetches_with_key;
        self.fetches_retried += other.fetches_retried;
        self.answers_without_quorum += other.answers_without_quorum;
        self.leaders_killed_in_flight += other.leaders_killed_in_flight;
        self.longest_gap_ms = self.longest_gap_ms.max(other.longest_gap_ms);
        for (kind, times) in &other.events {
            *self.events.entry(kind.clone()).or_default() += times;
        }
    }

    /// How many events of this `kind` have happened.
    pub fn count(&self, kind: &str) -> u64 {
        self.events.get(kind).copied().unwrap_or_default()
    }

    /// The figures that a line of progress has room for.
    pub fn in_brief(&self) -> String {
        let Self { fetches_answered, leaders_killed_in_flight, .. } = self;
        let messages = self.count(MESSAGE_SHOWN);
        format!(
            "{fetches_answered} fetches, {leaders_killed_in_flight} leaders killed during fetches, \
             {messages} messages delivered"
        )
    }

    /// The figures with their names, apart from the events.
    pub fn rows(&self) -> [(&'static str, u64); 6] {
        [
            ("fetches answered", self.fetches_answered),
            ("of them with a one-time prekey", self.fetches_with_key),
            ("of them after a retry", self.fetches_retried),
            ("answers without a quorum", self.answers_without_quorum),
            ("leaders killed with fetches in flight", self.leaders_killed_in_flight),
            ("longest time without an answer, ms", self.longest_gap_ms),
        ]
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.rows();
        let rows = rows.iter().map(|(name, value)| (*name, value));
        let events = self.events.iter().map(|(kind, times)| (kind.as_str(), times));
        rows.chain(events).try_for_each(|(name, value)| writeln!(f, "{value:>10} {name}"))
    }
}

impl History {
    pub fn summary(&self) -> Summary {
        let mut summary = Summary {
            leaders_killed_in_flight: self.leaders_killed_in_flight(),
            longest_gap_ms: self.longest_gap_ms(),
            ..Summary::default()
        };
        for fetch in self.fetches() {
            let sent: u32 = fetch.tries.iter().map(|call| call.attempts).sum();
            let is_answered = fetch.answer().is_some();
            summary.fetches_answered += u64::from(is_answered);
            let has_key = fetch.answers().any(|answer| answer.outcome.issued().next().is_some());
            summary.fetches_with_key += u64::from(has_key);
            summary.fetches_retried += u64::from(is_answered && sent > 1);
            let is_alone = |call: &&Try| matches!(call.outcome, Outcome::Unavailable { .. });
            summary.answers_without_quorum += fetch.tries.iter().filter(is_alone).count() as u64;
        }
        for event in &self.events {
            *summary.events.entry(event.kind.clone()).or_default() += 1;
        }
        summary
    }

    /// Between the first fetch that was sent and the last that was answered.
    fn longest_gap_ms(&self) -> u64 {
        let start = self.fetches().map(Operation::invoked).min();
        let answered = self.fetches().map(Operation::returned).filter(|at| *at != At::NEVER);
        let mut times: Vec<_> = answered.chain(start).collect();
        times.sort_unstable();
        let gap = times.windows(2).map(|pair| pair[1].0 - pair[0].0).max();
        gap.unwrap_or_default() / 1_000_000
    }

    /// A leader is known from the last answer before it was killed.
    fn leaders_killed_in_flight(&self) -> u64 {
        let mut begun: Vec<_> = self.fetches().map(Operation::invoked).collect();
        let mut ended: Vec<_> = self.fetches().map(Operation::returned).collect();
        begun.sort_unstable();
        ended.sort_unstable();
        let is_any_in_flight =
            |t: At| begun.partition_point(|at| *at < t) > ended.partition_point(|at| *at <= t);
        let answers = self.fetches().flat_map(Operation::answers);
        let mut answers: Vec<(At, Option<ShardId>, Option<&String>)> = answers
            .filter_map(|call| {
                let place = call.outcome.place()?;
                Some((call.returned, place.shard, place.leader.as_ref()))
            })
            .collect();
        answers.sort_unstable();
        let mut answers = answers.into_iter().peekable();
        let (mut leaders, mut addresses, mut killed) = (BTreeMap::new(), BTreeMap::new(), 0);
        for Event { at_ns, kind, node, note } in &self.events {
            while let Some((_, shard, leader)) = answers.next_if(|(at, ..)| at < at_ns) {
                leaders.insert(shard, leader);
            }
            if kind == START {
                addresses.insert(*node, note);
            } else if kind == KILL || kind == POWER_CUT {
                let address = addresses.get(node).copied();
                let leads = address.is_some() && leaders.values().any(|leader| *leader == address);
                killed += u64::from(leads && is_any_in_flight(*at_ns));
            }
        }
        killed
    }
}
