//! The metrics of a node's HTTP server. [`handlers::metrics`](crate::handlers::metrics) exports
//! them.
//!
//! Counting requests takes no lock. No user, device or caller is ever a label.

use std::{
    array,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use oncekey_api::{Code, event::Event, report::Reason};
use oncekey_raft::metrics::{Counter, Histogram};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::rate_limit::RateLimit;

pub(crate) struct Metrics {
    /// One entry for each operation of the API, and a last one for all other requests.
    pub(crate) operations: Vec<OperationMetrics>,
    pub(crate) in_flight: AtomicU64,
    pub(crate) client_failures: Arc<ClientFailures>,
    /// The rate limits, which count what they refuse.
    pub(crate) limits: Vec<Arc<RateLimit>>,
    pub(crate) closed: Arc<ClosedConnections>,
    pub(crate) fetches: Fetches,
    /// Bundles served without a quorum.
    pub(crate) bundles_unavailable: Counter,
    /// Signatures of uploads that were checked.
    pub(crate) signatures: Counter,
    /// Authenticated writes that have a time: publishes, removals and access keys.
    pub(crate) timed_writes: Counter,
    /// Publishes of which a later write had superseded a part.
    pub(crate) superseded_publishes: Counter,
    /// Unsigned writes whose time is more than a few minutes behind.
    pub(crate) old_writes: Counter,
    /// What devices report, in the order of [`Reason::ALL`].
    reported: [Counter; Reason::ALL.len()],
    /// When this node last logged that a device reports a rollback.
    pub(crate) rollback_logged: Mutex<Option<Instant>>,
    /// Events sent to devices, in the order of [`Event::NAMES`].
    pub(crate) events: [Counter; Event::NAMES.len()],
}

pub(crate) struct OperationMetrics {
    pub(crate) name: &'static str,
    pub(crate) ok: Counter,
    /// The error responses by code, in the order of [`Code::ALL`].
    pub(crate) problems: [Counter; Code::ALL.len()],
    pub(crate) duration: Histogram,
}

/// The connections that the node has closed, by reason.
#[derive(Default)]
pub(crate) struct ClosedConnections {
    /// The address had too many connections, event streams or unfinished uploads.
    pub(crate) address: Counter,
    /// The PROXY header or the TLS handshake failed or timed out.
    pub(crate) handshake: Counter,
    /// The client did not read its responses.
    pub(crate) not_reading: Counter,
    /// Closed while idle to make room for a new connection, because the node was at its connection
    /// limit.
    pub(crate) idle: Counter,
}

/// The fetches that this node has answered, by result. A request counts once for each user.
#[derive(Default)]
pub(crate) struct Fetches {
    pub(crate) fresh: Counter,
    /// Retries that got their original answer.
    pub(crate) repeated: Counter,
    /// Answered without a quorum, so without one-time prekeys.
    pub(crate) unavailable: Counter,
    pub(crate) refused: Counter,
}

impl Metrics {
    /// The counter of what devices report with this `reason`.
    pub(crate) fn reported(&self, reason: Reason) -> &Counter {
        &self.reported[reason as usize]
    }

    pub(crate) fn new(
        operations: impl Iterator<Item = &'static str>,
        limits: Vec<Arc<RateLimit>>,
    ) -> Self {
        let metrics = |name| OperationMetrics {
            name,
            ok: Counter::default(),
            problems: array::from_fn(|_| Counter::default()),
            duration: Histogram::of_durations(),
        };

        Self {
            operations: operations.chain(["other"]).map(metrics).collect(),
            in_flight: AtomicU64::new(0),
            client_failures: Arc::default(),
            limits,
            closed: Arc::default(),
            fetches: Fetches::default(),
            bundles_unavailable: Counter::default(),
            signatures: Counter::default(),
            timed_writes: Counter::default(),
            superseded_publishes: Counter::default(),
            old_writes: Counter::default(),
            reported: Default::default(),
            rollback_logged: Mutex::default(),
            events: Default::default(),
        }
    }

    /// Counts a request as in flight until the returned guard is dropped. That also happens if the
    /// client disconnects.
    pub(crate) fn in_flight(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight(self)
    }

    /// Counts a response. `operation` is an index into the table of operations. `code` is the error
    /// code, or `None` for a success.
    pub(crate) fn replied(&self, operation: Option<usize>, code: Option<Code>, took: Duration) {
        let operation = operation.and_then(|position| self.operations.get(position));
        let Some(operation) = operation.or(self.operations.last()) else { return };

        let problem = code.and_then(|code| operation.problems.get(position(code)?));
        problem.unwrap_or(&operation.ok).increment();
        operation.duration.record_duration(took);
    }

    /// Returns how many responses of all operations had an error code that `is_counted`.
    pub(crate) fn problems(&self, is_counted: impl Fn(Code) -> bool) -> u64 {
        let operations = self.operations.iter();
        let all = operations.flat_map(|operation| Code::ALL.iter().zip(&operation.problems));
        all.filter(|(code, _)| is_counted(**code)).map(|(_, count)| count.total()).sum()
    }

    /// Returns the failed requests and the bundles served without a quorum since the previous call,
    /// or `None` if there were none. `seen` holds the totals of the previous call, and is updated.
    pub(crate) fn new_failures(&self, seen: &mut FailureTotals) -> Option<NewFailures> {
        let without_quorum = ("bundles_without_quorum", &self.bundles_unavailable);
        let mut count = 0;
        let mut kinds = Vec::new();
        for (name, counter) in self.client_failures.by_code().chain([without_quorum]) {
            let total = counter.total();
            let previous = seen.insert(name, total).unwrap_or(0);
            let new = total - previous;
            if new > 0 {
                count += new;
                kinds.push(format!("{new} {name}"));
            }
        }

        (count > 0).then(|| NewFailures { count, by_kind: kinds.join(", ") })
    }

    pub(crate) fn event_sent(&self, event: &Event) {
        let names = Event::NAMES.iter().zip(&self.events);
        for (_, count) in names.filter(|(name, _)| **name == event.name()) {
            count.increment();
        }
    }
}

/// The number of failures of each kind.
pub(crate) type FailureTotals = BTreeMap<&'static str, u64>;

pub(crate) struct NewFailures {
    pub(crate) count: u64,
    /// Such as "3 no_quorum, 1 timeout".
    pub(crate) by_kind: String,
}

pub(crate) struct InFlight<'a>(&'a Metrics);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What has become of the spans of traced requests.
#[derive(Debug, Default)]
pub(crate) struct SpanCounts {
    /// Taken by the collector.
    pub(crate) sent: Counter,
    /// The queue was full, or the collector did not take them.
    pub(crate) dropped: Counter,
}

/// Client requests that failed with a 5xx status, in the order of [`Code::ALL`].
pub(crate) struct ClientFailures([Counter; Code::ALL.len()]);

impl Default for ClientFailures {
    fn default() -> Self {
        Self(array::from_fn(|_| Counter::default()))
    }
}

impl ClientFailures {
    /// Counts an error response if its status is 5xx.
    pub(crate) fn count(&self, code: Code) {
        if !is_server_error(code) {
            return;
        }
        if let Some(counter) = position(code).and_then(|position| self.0.get(position)) {
            counter.increment();
        }
    }

    /// Returns the counter of each 5xx code. Codes that never occurred are included, because
    /// Prometheus misses the first increase of a new series.
    pub(crate) fn by_code(&self) -> impl Iterator<Item = (&'static str, &Counter)> {
        let all = Code::ALL.iter().zip(&self.0);
        all.filter(|(code, _)| is_server_error(**code))
            .map(|(code, counter)| (code.as_str(), counter))
    }
}

fn is_server_error(code: Code) -> bool {
    code.status() >= 500
}

fn position(code: Code) -> Option<usize> {
    Code::ALL.iter().position(|known| *known == code)
}
