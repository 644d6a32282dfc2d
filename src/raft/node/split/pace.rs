//! How fast the parts of a split are sent, and how large its rounds are.
//!
//! Too few parts in flight leave a long link idle. Too many wait in buffers and in the target's log, in front of the
//! fetches of other users. So the pace follows the rate at which the target commits parts, as that of TCP BBR follows
//! acknowledgements: slightly more is kept in flight than the measured rate needs, which probes for more bandwidth.
//!
//! The [window of a snapshot](crate::replication::window) would not do, because it needs a steady flow. Each round of
//! a split begins on an idle link, where a whole window at once would fill the buffers. So parts are spread over time.

use std::{collections::VecDeque, time::Duration};

use oncekey_state_machine::split::PART_BYTES;
use tokio::time::Instant;

/// The size of the first part, and the minimum size of any part.
const PART_MIN_BYTES: usize = 32 << 10;
/// The time that a part should take, besides round trips. Nothing overtakes it in a log.
const PART_TIME: Duration = Duration::from_millis(25);
/// How much the parts may delay other entries. A quarter of a part's own time is added, for the jitter of long links.
const DELAY_MAX: Duration = Duration::from_millis(50);
/// The size of a round on one network, where a larger one would save little.
const ROUND_NEAR_BYTES: usize = 576 << 10;
/// A round cannot shrink once it is released. If the link then falls to a megabyte a second, its users are still served
/// within five seconds.
const ROUND_MAX_BYTES: usize = 4 << 20;
/// The most time that the bytes of a round should take. With its round trips, it still fits in the timeout of a fetch.
const ROUND_TIME_MAX: Duration = Duration::from_millis(500);
/// A round waits for its release, for the comparison of checksums, and for the commit of its last part.
const ROUND_TRIPS: u32 = 3;
const SECOND: Duration = Duration::from_secs(1);

pub(super) struct Pace {
    /// The bytes that the target commits in a second, as far as is known.
    rate: usize,
    /// The time from reading a part to its reply, when no other part is before it.
    base_latency: Duration,
    /// Until a part is late, the rate triples with each round trip. A new leader may find a large round released.
    is_starting: bool,
    /// Oldest first.
    in_flight: VecDeque<Sent>,
}

/// A part without a reply.
struct Sent {
    at: Instant,
    bytes: usize,
    /// The bytes that were in flight before it.
    bytes_ahead: usize,
    /// The rate that was assumed then.
    rate: usize,
}

impl Default for Pace {
    fn default() -> Self {
        Self { rate: 0, base_latency: SECOND, is_starting: true, in_flight: VecDeque::new() }
    }
}

impl Pace {
    /// The size of the next round between voters that are a `round_trip` apart. Its bytes take as long as its round
    /// trips, so it uses half of the bandwidth at any distance.
    pub(super) fn round_bytes(&self, round_trip: Duration) -> usize {
        let far = self.bytes_in(ROUND_TIME_MAX.min(ROUND_TRIPS * round_trip));
        // A round that did not fill the window could not show that the link is faster.
        let near = self.bytes_in(ROUND_TIME_MAX).max(self.window()).min(ROUND_NEAR_BYTES);
        far.max(near).clamp(PART_MIN_BYTES, ROUND_MAX_BYTES)
    }

    pub(super) fn part_bytes(&self) -> usize {
        self.bytes_in(PART_TIME).clamp(PART_MIN_BYTES, PART_BYTES)
    }

    /// How long the next part must wait from `now` on. None if it must wait for a reply.
    pub(super) fn pause(&self, now: Instant) -> Option<Duration> {
        let Some(last) = self.in_flight.back() else { return Some(Duration::ZERO) };
        let window = self.window();
        if self.bytes_in_flight() >= window {
            return None;
        }
        let interval = self.base_latency.mul_f64(last.bytes as f64 / window as f64);
        Some(interval.saturating_sub(now - last.at))
    }

    pub(super) fn note_sent(&mut self, bytes: usize, at: Instant) {
        let bytes_ahead = self.bytes_in_flight();
        self.in_flight.push_back(Sent { at, bytes, bytes_ahead, rate: self.rate });
    }

    /// Notes that the target has committed the oldest part in flight.
    pub(super) fn note_committed(&mut self, now: Instant) {
        let Some(part) = self.in_flight.pop_front() else { return };
        let took = now - part.at;
        let target_latency = self.target_latency();
        if took > target_latency {
            self.rate = scale(part.rate, target_latency, took);
            // A part that is so late has met an outage, which says nothing about the bandwidth after it.
            self.is_starting = took > 4 * target_latency;
        }
        // The small last part of a round is committed sooner than a whole part would be.
        if part.bytes_ahead > 0 && part.bytes < PART_MIN_BYTES {
            return;
        }
        // A part with few others before it shows less than the link can do, so this never lowers the rate.
        self.rate = self.rate.max(scale(part.bytes_ahead + part.bytes, SECOND, took));
        self.base_latency = if part.bytes_ahead == 0 { took } else { self.base_latency.min(took) };
    }

    /// Whether the oldest part in flight was sent before an earlier one was committed.
    pub(super) fn may_have_overtaken(&self) -> bool {
        self.in_flight.front().is_some_and(|part| part.bytes_ahead > 0)
    }

    /// Notes that nobody waits for the parts in flight any more.
    pub(super) fn abandon_parts(&mut self) {
        self.in_flight.clear();
    }

    /// A part that takes longer is late.
    fn target_latency(&self) -> Duration {
        self.base_latency + self.base_latency / 4 + DELAY_MAX
    }

    /// The bytes that may be in flight.
    fn window(&self) -> usize {
        let time = if self.is_starting {
            self.target_latency().max(3 * self.base_latency)
        } else {
            self.target_latency()
        };
        self.bytes_in(time).min(ROUND_MAX_BYTES)
    }

    fn bytes_in_flight(&self) -> usize {
        self.in_flight.iter().map(|part| part.bytes).sum()
    }

    fn bytes_in(&self, time: Duration) -> usize {
        scale(self.rate, time, SECOND)
    }
}

/// The bytes that pass in `time`, if this many `bytes` pass in `period`.
fn scale(bytes: usize, time: Duration, period: Duration) -> usize {
    let scaled = bytes as u128 * time.as_micros() / period.as_micros().max(1);
    usize::try_from(scaled).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link that buffers everything.
    struct Link {
        rate: u32,
        round_trip: Duration,
    }

    /// What happened while the bytes of a round were sent.
    #[derive(Debug)]
    struct Round {
        took: Duration,
        /// The longest time that a fetch would have waited in the buffer.
        delay: Duration,
    }

    impl Link {
        fn new(rate: u32, round_trip_ms: u64) -> Self {
            Self { rate, round_trip: Duration::from_millis(round_trip_ms) }
        }

        fn send(&self, pace: &mut Pace, mut bytes: usize) -> Round {
            let began = Instant::now();
            let mut now = began;
            let mut idle_at = began;
            let mut delay = Duration::ZERO;
            let mut replies = VecDeque::new();
            while bytes > 0 || !replies.is_empty() {
                let due = pace.pause(now).filter(|_| bytes > 0).map(|pause| now + pause);
                if let Some(due) = due.filter(|due| replies.front().is_none_or(|at| due < at)) {
                    let part = pace.part_bytes().min(bytes);
                    now = due;
                    bytes -= part;
                    idle_at = idle_at.max(now) + Duration::from_secs(part as u64) / self.rate;
                    delay = delay.max(idle_at - now);
                    pace.note_sent(part, now);
                    replies.push_back(idle_at + self.round_trip);
                } else {
                    now = replies.pop_front().unwrap();
                    pace.note_committed(now);
                }
            }
            Round { took: now - began, delay }
        }

        /// Sends so many `rounds`, and returns the size of the last one, and what happened in it.
        fn settle(&self, pace: &mut Pace, rounds: usize) -> (usize, Round) {
            let round = |_| {
                let bytes = pace.round_bytes(self.round_trip);
                (bytes, self.send(pace, bytes))
            };
            (0..rounds).map(round).collect::<Vec<_>>().pop().unwrap()
        }
    }

    #[test]
    fn a_distant_round_takes_as_long_as_its_round_trips_and_delays_fetches_little() {
        for (rate, round_trip_ms) in
            [(20_000_000, 60), (10_000_000, 80), (10_000_000, 150), (2_000_000, 150)]
        {
            let link = Link::new(rate, round_trip_ms);
            let (bytes, round) = link.settle(&mut Pace::default(), 12);
            let sending = Duration::from_secs(bytes as u64) / rate;
            let seen = format!("{rate} B/s, {round_trip_ms} ms: {bytes} bytes, {round:?}");
            assert!(sending >= link.round_trip * 5 / 2, "{seen}");
            assert!(round.took <= link.round_trip * 9 / 2, "{seen}");
            assert!(round.delay <= Duration::from_millis(160), "{seen}");
        }
    }

    #[test]
    fn rounds_stay_small_on_one_network_and_shrink_when_it_becomes_slow() {
        let mut pace = Pace::default();
        assert_eq!(Link::new(100_000_000, 1).settle(&mut pace, 12).0, ROUND_NEAR_BYTES);
        let (_, round) = Link::new(500_000, 1).settle(&mut pace, 4);
        assert!(round.took <= ROUND_TIME_MAX * 5 / 4, "{round:?}");
        assert!(round.delay <= Duration::from_millis(250), "{round:?}");
    }

    #[test]
    fn a_new_leader_sends_the_largest_round_in_a_few_round_trips() {
        let link = Link::new(40_000_000, 150);
        let round = link.send(&mut Pace::default(), ROUND_MAX_BYTES);
        assert!(round.took <= 12 * link.round_trip, "{round:?}");
    }
}
