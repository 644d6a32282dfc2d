//! Timeouts that count silence, so that a slow link works and a node that hangs is still abandoned within seconds.
//!
//! All requests of a device share one link, so a [`Timer`] looks at all of them:
//!
//! * Bytes that arrive extend the timers by the time that they would take at [`RATE_MIN`]. A node that sends its reply
//!   more slowly than that gains nothing. The bytes of one request also count for the others, which may be queued
//!   behind it.
//! * An upload shows no progress, because socket buffers and proxies take it at once. So it gets the time that it would
//!   take at that rate, unless the [watchdog](super::watchdog) shows that its node hangs.
//! * Once another node has answered the same request, the link cannot be the cause, and the timer gets a fixed end.
//! * A long round trip adds [`slack`](LinkMonitor::slack), because TCP is silent for several round trips after a loss.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, select};
use parking_lot::Mutex;

use super::Endpoint;
use crate::{
    platform::{Instant, sleep_until},
    transport::{AttemptFailure, Call},
};

/// The slowest link that works, in bytes per second. It is 6 kbit/s.
const RATE_MIN: u32 = 768;
/// A request counts as an upload from this size on.
pub(super) const UPLOAD_MIN_BYTES: usize = 1024;
/// The number of bytes that a new connection is credited with, because the transport does not see the bytes of its
/// handshake.
const HANDSHAKE_BYTES: usize = 3 * 1024;
/// The maximum time by which progress can extend a timer. It is enough for 1 MB at 32 kbit/s.
const EXTENSION_MAX: Duration = Duration::from_secs(5 * 60);
/// The factor by which the durations of two similar requests on the same link may differ.
const SPREAD: u32 = 8;
/// The configured timeouts are enough for round trips up to this, including the work of the node.
const FAST_ROUND_TRIP: Duration = Duration::from_millis(400);
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(800);
const SLACK_ROUND_TRIPS: u32 = 16;
const SLACK_MAX: Duration = Duration::from_secs(20);
/// A sample that is this much older than the latest one is dropped, because the device may have changed networks.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(5);

/// The progress of all requests of a transport.
#[derive(Debug, Default)]
pub(super) struct LinkMonitor(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    timers: BTreeMap<u64, Countdown>,
    last_id: u64,
    samples: Vec<Sample>,
}

/// When the connection of a response was ready, so that its handshakes do not count as a round trip.
#[derive(Clone, Copy)]
#[cfg_attr(target_family = "wasm", allow(dead_code, reason = "`fetch` does not tell"))]
pub(super) struct ConnectedAt(pub(super) Instant);

/// The latest round trip to one node.
#[derive(Debug)]
struct Sample {
    node: Endpoint,
    round_trip: Duration,
    taken: Instant,
}

#[derive(Debug)]
struct Countdown {
    subject: Subject,
    limit: Duration,
    started: Instant,
    silent_since: Instant,
    /// The hard deadline, which progress does not extend.
    end: Instant,
}

/// What a timer waits for.
#[derive(Debug)]
pub(super) enum Subject {
    /// A reply that another node may be sending, too.
    Reply(Exchange),
    /// A permit to send, which comes when earlier requests end.
    Permit,
    Other,
}

#[derive(Debug)]
pub(super) struct Exchange {
    node: Endpoint,
    path: String,
    body_bytes: usize,
}

impl Subject {
    pub(super) fn reply(node: &Endpoint, call: &Call) -> Self {
        let path = call.path.clone();
        Self::Reply(Exchange { node: node.clone(), path, body_bytes: call.body.len() })
    }
}

impl LinkMonitor {
    /// Starts a timer that expires after a silence of `limit`.
    pub(super) fn timer(self: &Arc<Self>, subject: Subject, limit: Duration) -> Timer {
        let now = Instant::now();
        let end = now + limit + EXTENSION_MAX;
        let mut state = self.0.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.timers.insert(id, Countdown { subject, limit, started: now, silent_since: now, end });
        Timer { link: Arc::clone(self), id }
    }

    /// Records the arrival of `bytes` in reply to a request that was sent at the time `requested`.
    pub(super) fn note_bytes(&self, bytes: usize, requested: Instant) {
        self.0.lock().note_bytes(bytes, requested);
    }

    pub(super) fn note_connection(&self, requested: Instant) {
        self.note_bytes(HANDSHAKE_BYTES, requested);
    }

    pub(super) fn note_round_trip(&self, node: &Endpoint, round_trip: Duration) {
        let taken = Instant::now();
        let samples = &mut self.0.lock().samples;
        samples.retain(|sample| sample.node != *node);
        // Keep the newest sample of another node however old it is. Otherwise one slow reply alone would make the link
        // look slow.
        let newest_of_others = samples.pop();
        samples.retain(|sample| taken - sample.taken < SAMPLE_LIFETIME);
        if let Some(sample) = newest_of_others {
            samples.push(sample);
        }
        samples.push(Sample { node: node.clone(), round_trip, taken });
    }

    /// The time that this link adds to every timeout. It is zero on a fast one.
    pub(super) fn slack(&self) -> Duration {
        self.0.lock().slack()
    }

    /// Adapts a `wait` to this link. `wait` must be enough for a new connection and a small request on a fast link.
    pub(super) fn stretch(&self, wait: Duration) -> Duration {
        wait + self.slack() / 2
    }

    /// How long a request may take on this link if a similar one `took` that time.
    pub(super) fn tolerance(&self, took: Duration) -> Duration {
        self.0.lock().tolerance(took)
    }

    pub(super) fn is_slow(&self) -> bool {
        self.0.lock().round_trip() >= SLOW_ROUND_TRIP
    }
}

impl State {
    /// The fastest node counts, so that a single one cannot make the link look slow.
    fn round_trip(&self) -> Duration {
        self.samples.iter().map(|sample| sample.round_trip).min().unwrap_or_default()
    }

    fn slack(&self) -> Duration {
        let excess = self.round_trip().saturating_sub(FAST_ROUND_TRIP);
        excess.saturating_mul(SLACK_ROUND_TRIPS).min(SLACK_MAX)
    }

    fn tolerance(&self, took: Duration) -> Duration {
        took * SPREAD + self.slack()
    }

    fn note_bytes(&mut self, bytes: usize, requested: Instant) {
        let now = Instant::now();
        let earned = transfer_time(bytes);
        for timer in self.timers.values_mut().filter(|timer| timer.may_be_behind(requested, now)) {
            timer.silent_since = now.min(timer.silent_since + earned);
        }
    }

    /// When to check a timer again; none if it has expired.
    fn next_check(&self, id: u64) -> Option<Instant> {
        let now = Instant::now();
        let timer = self.timers.get(&id)?;
        let ahead = self.timers.values().filter(|other| timer.may_be_behind(other.started, now));
        let uploads: Duration = ahead.map(Countdown::upload_time).sum();
        let expiry = timer.end.min(timer.silent_since + timer.limit + self.slack() + uploads);
        if now >= expiry {
            return None;
        }
        // Check again early, because the expiry can move closer when another request is answered.
        Some(expiry.min(now + timer.limit.max(FAST_ROUND_TRIP)))
    }
}

impl Countdown {
    /// Whether this timer's request may be queued behind a request that began at the time `started`. A much younger
    /// request has overtaken it, and does not count. Otherwise a busy client would never abandon a hanging node.
    fn may_be_behind(&self, started: Instant, now: Instant) -> bool {
        matches!(self.subject, Subject::Permit) || (now - started) * SPREAD >= now - self.started
    }

    fn upload_time(&self) -> Duration {
        let Subject::Reply(exchange) = &self.subject else { return Duration::ZERO };
        let units = u32::try_from(exchange.body_bytes / UPLOAD_MIN_BYTES).unwrap_or(u32::MAX);
        // An application that configures a short timeout expects a fast link.
        transfer_time(UPLOAD_MIN_BYTES).min(self.limit / 3) * units
    }

    /// Whether this timer waits for the same request as `other`, but from a different node.
    fn is_same_request_elsewhere(&self, other: &Exchange) -> bool {
        let Subject::Reply(own) = &self.subject else { return false };
        own.node != other.node && own.path == other.path && own.body_bytes == other.body_bytes
    }
}

fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / RATE_MIN
}

/// A timeout that progress on the link pushes back.
pub(super) struct Timer {
    link: Arc<LinkMonitor>,
    id: u64,
}

impl Timer {
    pub(super) async fn expired(&self) {
        let next_check = || self.link.0.lock().next_check(self.id);
        while let Some(check) = next_check() {
            sleep_until(check).await;
        }
    }

    /// Runs `work` until the timer expires.
    pub(super) async fn limit<F: Future>(&self, work: F) -> Result<F::Output, AttemptFailure> {
        match select(pin!(work), pin!(self.expired())).await {
            Either::Left((output, _)) => Ok(output),
            Either::Right(_) => Err(AttemptFailure::Timeout),
        }
    }

    /// Ends the timer of a request that has succeeded.
    pub(super) fn succeed(self) {
        let mut state = self.link.0.lock();
        let Some(Countdown { subject: Subject::Reply(exchange), started, .. }) =
            state.timers.remove(&self.id)
        else {
            return;
        };
        state.note_bytes(exchange.body_bytes, started);
        let overdue = Instant::now() + state.tolerance(started.elapsed());
        for duplicate in
            state.timers.values_mut().filter(|timer| timer.is_same_request_elsewhere(&exchange))
        {
            duplicate.end = duplicate.end.min(overdue + duplicate.limit);
        }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.link.0.lock().timers.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_takes_two_slow_nodes_to_make_a_fast_link_slow() {
        let nodes = ["a:80", "b:80", "c:80"].map(|node| node.parse::<Endpoint>().unwrap());
        let link = LinkMonitor::default();
        for node in &nodes {
            link.note_round_trip(node, Duration::from_millis(50));
        }
        tokio::time::sleep(2 * SAMPLE_LIFETIME).await;
        link.note_round_trip(&nodes[0], Duration::from_secs(2));
        assert_eq!(link.slack(), Duration::ZERO);
        link.note_round_trip(&nodes[1], Duration::from_secs(2));
        assert_eq!(link.slack(), SLACK_MAX);
    }
}
