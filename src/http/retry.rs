//! The retry policy. [`next_step`] is pure, and decides which nodes a call tries next, when, and
//! with which timeouts.

use std::{collections::BTreeSet, time::Duration};

use oncekey_api::Code;
use oncekey_types::limits;

use crate::{Attempt, AttemptFailure, AttemptVerdict, Endpoint, HttpConfig, TokenError};

/// After an answer without a quorum, a call tries other nodes with this timeout. It applies once to
/// connecting and once to the reply, and is enough to reach another continent.
const QUORUM_SEARCH: Duration = Duration::from_millis(400);
/// How long a call retries while no node accepts a connection. It is enough for a node to restart.
const RECONNECT_FOR: Duration = Duration::from_secs(3);
/// When an attempt races all nodes, there is no other node to fail over to. Connecting may then
/// take this many times the `attempt_timeout`.
const CONNECT_TIMEOUTS: u32 = 3;
/// No attempt begins in the last twentieth of a call's time. Even a healthy node could not answer,
/// and the outcome of the call would become unknown.
const DEADLINE_PARTS: u32 = 20;

/// A call waits for a rate limit of this length even if it has other credentials. Those would
/// identify the caller, and honest nodes ask for such pauses whenever a device writes to a group.
const SHORT_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The input of the policy: the state of a call that has no answer with a quorum yet.
pub(crate) struct Situation<'a> {
    /// The attempts so far. Any that has no failure was answered without a quorum.
    pub(crate) attempts: &'a [Attempt],
    /// All nodes, the preferred one first.
    pub(crate) nodes: Vec<Candidate<'a>>,
    pub(crate) rounds: Rounds,
    pub(crate) has_fallback: bool,
    /// The part of the deadline that is used up.
    pub(crate) spent: Duration,
    pub(crate) since_last_attempt: Duration,
    /// The time until the device's retry budget allows a retry.
    pub(crate) budget_wait: Duration,
    /// Chooses the jitter of the backoff.
    pub(crate) random: u32,
}

pub(crate) struct Candidate<'a> {
    pub(crate) endpoint: &'a Endpoint,
    /// What is left of the node's `Retry-After`.
    pub(crate) pause: Duration,
}

/// How often a call may ask each node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rounds {
    One,
    UntilDeadline,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Step {
    Ask(Plan),
    /// Decide again after this time.
    Wait(Duration),
    Stop,
}

/// One request, which goes to the first of the `nodes` that has a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Plan {
    pub(crate) nodes: Vec<Endpoint>,
    pub(crate) connect_timeout: Duration,
    pub(crate) reply_timeout: Duration,
}

/// Decides whether a call makes another attempt now, waits, or ends.
pub(crate) fn next_step(config: &HttpConfig, call: &Situation<'_>) -> Step {
    let history = History::of(call.attempts);
    let left = config.deadline.saturating_sub(call.spent);
    let usable = left.saturating_sub(config.deadline / DEADLINE_PARTS);

    // Stop if no retry can help, or the caller would rather try its other credentials.
    let is_exhausted = usable.is_zero() || call.attempts.len() >= limits::ATTEMPTS_MAX;
    if is_exhausted || history.failures().any(is_final) {
        return Step::Stop;
    }
    let is_rate_limited = history.failures().any(AttemptFailure::is_rate_limit);
    let has_long_pause = call.nodes.iter().any(|node| node.pause > SHORT_PAUSE_MAX);
    if call.has_fallback && is_rate_limited && has_long_pause {
        return Step::Stop;
    }

    // A node has answered without a quorum. That answer is usable, so try others only briefly.
    if let Some(searched) = history.time_since_answer() {
        let may_search = config.prefer_quorum && searched < QUORUM_SEARCH;
        return if may_search { search_quorum(call, &history) } else { Step::Stop };
    }

    // If no node can be reached at all, fail early instead of using up the deadline.
    if call.spent >= RECONNECT_FOR && history.has_reached_none(&call.nodes) {
        return Step::Stop;
    }

    let mut nodes = Vec::from_iter(&call.nodes);
    nodes.retain(|node| !history.is_misconfigured(node));
    nodes.retain(|node| call.rounds == Rounds::UntilDeadline || history.tries(node) == 0);

    // Keep the nodes that may be asked now, or wait for the first that may. The backoff applies
    // only to a node that was tried before, so a failover needs no pause.
    let backoff = config.backoff.pause(history.0.len().saturating_sub(1), call.random);
    let backoff = backoff.saturating_sub(call.since_last_attempt);
    let budget_wait = if call.attempts.is_empty() { Duration::ZERO } else { call.budget_wait };
    let wait_for = |node: &Candidate<'_>| match history.tries(node) {
        0 => node.pause.max(budget_wait),
        _ => node.pause.max(budget_wait).max(backoff),
    };
    match nodes.iter().map(|node| wait_for(node)).min() {
        Some(Duration::ZERO) => nodes.retain(|node| wait_for(node).is_zero()),
        Some(wait) if wait < usable => return Step::Wait(wait),
        _ => return Step::Stop,
    }

    // Go round the nodes: prefer those that this call has tried least.
    let fewest_tries = nodes.iter().map(|node| history.tries(node)).min();
    nodes.retain(|node| Some(history.tries(node)) == fewest_tries);

    // If there were as many timeouts as there are nodes, the round trip may be longer than the
    // timeout, so double it. An attempt that no other can follow gets all the remaining time.
    let timeouts = history.failures().filter(|failure| **failure == AttemptFailure::Timeout);
    let reply_factor = if timeouts.count() >= call.nodes.len() { 2 } else { 1 };
    let is_last = call.rounds == Rounds::One && call.nodes.len() == 1;
    let reply_timeout = if is_last { left } else { config.attempt_timeout * reply_factor };
    let connect_factor = if nodes.len() == call.nodes.len() { CONNECT_TIMEOUTS } else { 1 };

    Step::Ask(Plan {
        nodes: nodes.iter().map(|node| node.endpoint.clone()).collect(),
        connect_timeout: left.min(config.attempt_timeout * connect_factor),
        reply_timeout: left.min(reply_timeout),
    })
}

/// Plans the search for an answer with a quorum, among the nodes that have not been asked yet. A
/// single endpoint may be a load balancer with other nodes behind it, so it is asked once more.
fn search_quorum(call: &Situation<'_>, history: &History<'_>) -> Step {
    let is_worth_asking = |node: &&Candidate<'_>| match call.nodes.len() {
        1 => history.since_answer().count() == 1,
        _ => history.tries(node) == 0,
    };
    let nodes = call.nodes.iter().filter(|node| node.pause.is_zero()).filter(is_worth_asking);
    let nodes = Vec::from_iter(nodes.map(|node| node.endpoint.clone()));

    if nodes.is_empty() {
        return Step::Stop;
    }
    Step::Ask(Plan { nodes, connect_timeout: QUORUM_SEARCH, reply_timeout: QUORUM_SEARCH })
}

/// Whether `failure` ends the call, because it would be the same with every other node.
fn is_final(failure: &AttemptFailure) -> bool {
    failure.verdict() == AttemptVerdict::Refused
        || failure.is_out_of_space()
        || matches!(failure, AttemptFailure::NoToken(_))
}

/// Whether an immediate retry, with a new connection or a new token, may cure `failure`.
fn deserves_second_chance(failure: &AttemptFailure) -> bool {
    match failure {
        AttemptFailure::Lost => true,
        AttemptFailure::NoToken(error) => *error != TokenError::Timeout,
        AttemptFailure::Problem(problem) => problem.code == Code::TokenExpired,
        _ => false,
    }
}

/// The attempts that count for the policy. The first failure of each kind that [deserves a second
/// chance](deserves_second_chance) is left out, so that it neither ends the call nor causes a
/// backoff.
struct History<'a>(Vec<&'a Attempt>);

impl<'a> History<'a> {
    fn of(attempts: &'a [Attempt]) -> Self {
        let mut excused = BTreeSet::new();
        let counts = |attempt: &&Attempt| match &attempt.failure {
            Some(failure) if deserves_second_chance(failure) => !excused.insert(failure.kind()),
            _ => true,
        };
        Self(attempts.iter().filter(counts).collect())
    }

    fn failures(&self) -> impl Iterator<Item = &AttemptFailure> {
        self.0.iter().filter_map(|attempt| attempt.failure.as_ref())
    }

    /// The first attempt that was answered without a quorum, and all later ones.
    fn since_answer(&self) -> impl Iterator<Item = &Attempt> {
        self.0.iter().copied().skip_while(|attempt| attempt.failure.is_some())
    }

    fn time_since_answer(&self) -> Option<Duration> {
        let mut attempts = self.since_answer();
        attempts.next()?;
        Some(attempts.map(|attempt| attempt.took).sum())
    }

    fn tries(&self, node: &Candidate<'_>) -> usize {
        self.0.iter().filter(|attempt| attempt.endpoint == node.endpoint.to_string()).count()
    }

    fn has_reached_none(&self, nodes: &[Candidate<'_>]) -> bool {
        use AttemptFailure::{Network, Unreachable};
        nodes.iter().all(|node| self.tries(node) > 0)
            && self.failures().all(|failure| matches!(failure, Network(_) | Unreachable(_)))
    }

    /// Whether the node has failed for a reason that lasts, such as a wrong certificate.
    fn is_misconfigured(&self, node: &Candidate<'_>) -> bool {
        let last = self.0.iter().rfind(|attempt| attempt.endpoint == node.endpoint.to_string());
        let failure = last.and_then(|attempt| attempt.failure.as_ref());
        matches!(failure, Some(AttemptFailure::Network(error)) if !error.is_transient())
    }
}

#[cfg(test)]
mod tests;
