//! The time of the cluster: the median of its nodes' wall clocks.
//!
//! Signatures, tokens and the validity of keys are checked against this time, so a node with a
//! wrong clock treats clients in the same way as the other nodes do. Such a node logs that its
//! clock is wrong, and leads no group while another node can.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use oncekey_types::{NodeId, TimestampMs};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::environment::clock::Clock;

/// A clock that differs more from the median counts as wrong.
const TOLERANCE: Duration = Duration::from_secs(10);

pub(crate) struct ClusterClock {
    own: Clock,
    /// What each node's clock showed, and when. Each clock is assumed to have advanced normally
    /// since.
    readings: Mutex<BTreeMap<NodeId, Reading>>,
    me: NodeId,
    /// Whether this node's clock was wrong according to the last log line.
    was_wrong: AtomicBool,
}

#[derive(Clone, Copy)]
struct Reading {
    time: TimestampMs,
    at: Instant,
}

impl Reading {
    fn now(self) -> TimestampMs {
        self.time.plus(self.at.elapsed())
    }
}

impl ClusterClock {
    pub(crate) fn new(me: NodeId, own: Clock) -> Self {
        Self { own, readings: Mutex::default(), me, was_wrong: AtomicBool::new(false) }
    }

    /// The time of this node's clock, or the median if this node's clock is wrong.
    pub(crate) fn now(&self) -> TimestampMs {
        let own = self.own.now();
        let median = self.median();
        if is_near(own, median) { own } else { median }
    }

    /// Notes what the clock of another node shows.
    pub(crate) fn note(&self, node: NodeId, time: TimestampMs) {
        self.readings.lock().insert(node, Reading { time, at: Instant::now() });
    }

    /// Whether the clock of `node` is more than [`TOLERANCE`] away from the median.
    pub(crate) fn is_wrong(&self, node: NodeId) -> bool {
        let time = if node == self.me {
            Some(self.own.now())
        } else {
            self.readings.lock().get(&node).map(|reading| reading.now())
        };
        time.is_some_and(|time| !is_near(time, self.median()))
    }

    /// The median of all clocks. With an even number of clocks, it is that one of the two middle
    /// values which is nearer to this node's clock.
    fn median(&self) -> TimestampMs {
        let own = self.own.now();
        let mut times: Vec<_> =
            self.readings.lock().values().map(|reading| reading.now()).collect();
        times.push(own);
        times.sort_unstable();

        let low = times[(times.len() - 1) / 2];
        let high = times[times.len() / 2];
        own.clamp(low, high)
    }

    /// Forgets the readings of all nodes but the `members`.
    pub(crate) fn retain(&self, members: impl Fn(NodeId) -> bool) {
        self.readings.lock().retain(|node, _| members(*node));
    }

    /// Logs when this node's clock becomes wrong, and when it is right again.
    pub(crate) fn log_change(&self) {
        let own = self.own.now();
        let median = self.median();
        let is_wrong = !is_near(own, median);

        let was_wrong = self.was_wrong.swap(is_wrong, Ordering::Relaxed);
        if is_wrong && !was_wrong {
            let ahead_s = own.to_seconds().0.wrapping_sub(median.to_seconds().0).cast_signed();
            tracing::warn!(
                ahead_s,
                "the clock of this node is wrong: set it. Meanwhile the node uses the time of the \
                 others, and they lead its shards"
            );
        } else if was_wrong && !is_wrong {
            tracing::info!("the clock of this node is right again");
        }
    }
}

fn is_near(one: TimestampMs, other: TimestampMs) -> bool {
    one.since(other).max(other.since(one)) <= TOLERANCE
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use super::*;

    const HOUR: u64 = 60 * 60 * 1000;

    #[tokio::test(start_paused = true)]
    async fn the_median_of_all_clocks_counts() {
        let shown = Arc::new(AtomicU64::new(100 * HOUR));
        let own = Arc::clone(&shown);
        let own = Clock::new(move || TimestampMs(own.load(Ordering::Relaxed)));
        let clock = ClusterClock::new(NodeId(1), own);
        assert_eq!(clock.now(), TimestampMs(100 * HOUR), "it is alone");
        clock.note(NodeId(2), TimestampMs(100 * HOUR + 50));
        clock.note(NodeId(3), TimestampMs(90 * HOUR));
        assert!(
            !clock.is_wrong(NodeId(1)) && !clock.is_wrong(NodeId(2)) && clock.is_wrong(NodeId(3))
        );
        for wrong in [0, 108 * HOUR, u64::MAX] {
            shown.store(wrong, Ordering::Relaxed);
            assert!(clock.is_wrong(NodeId(1)), "{wrong}");
        }
        clock.note(NodeId(3), TimestampMs(100 * HOUR));
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert_eq!(clock.now(), TimestampMs(101 * HOUR + 50), "the clocks of the others go on");
        shown.store(101 * HOUR + 9_000, Ordering::Relaxed);
        assert_eq!(clock.now(), TimestampMs(101 * HOUR + 9_000));
    }
}
