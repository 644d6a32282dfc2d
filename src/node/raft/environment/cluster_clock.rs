//! The time of the cluster, which is what a majority of its nodes' wall clocks show.
//!
//! Signatures, tokens and the validity of keys are checked against this time, so a node with a
//! wrong clock treats clients in the same way as the other nodes do. Such a node logs that its
//! clock is wrong, and leads no group while another node can.
//!
//! A node remembers what each clock has shown, lets that advance with its own monotonic clock, and
//! passes it on. So a node that is down still counts, also at a node that starts in its absence.
//!
//! Without a majority, a node has no time. It cannot tell whether its own clock is the wrong one,
//! so it must refuse whatever depends on the time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncekey_types::{NodeId, TimestampMs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::environment::clock::Clock;

/// A clock that differs more from the median counts as wrong.
const TOLERANCE: Duration = Duration::from_secs(10);
/// A node that starts has no time until it has heard from the others, which is not worth a warning.
const WARN_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct ClusterClock {
    own: Clock,
    me: NodeId,
    started: Instant,
    clocks: Mutex<Clocks>,
    /// What the last log line has said.
    logged: Mutex<Verdict>,
}

#[derive(Default)]
struct Clocks {
    members: BTreeSet<NodeId>,
    /// The members that vote in a shard.
    voters: BTreeSet<NodeId>,
    /// The newest reading of each other member, and when this node got it.
    readings: BTreeMap<NodeId, (ClockReading, Instant)>,
}

/// What a node's clock shows, if it has advanced normally since it was read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClockReading {
    pub time: TimestampMs,
    /// How long ago the clock was read, at most.
    pub age: Duration,
}

impl ClockReading {
    fn after(self, elapsed: Duration) -> Self {
        Self { time: self.time.plus(elapsed), age: self.age.saturating_add(elapsed) }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Right,
    Wrong,
    NoMajority,
}

impl ClusterClock {
    /// The clock has no time until it knows the [members](Self::set_members).
    pub(crate) fn new(me: NodeId, own: Clock) -> Self {
        let logged = Mutex::new(Verdict::Right);
        Self { own, me, started: Instant::now(), clocks: Mutex::default(), logged }
    }

    /// The time of this node's clock, or the median if this node's clock is wrong. It is `None`
    /// while no majority agrees.
    pub(crate) fn time(&self) -> Option<TimestampMs> {
        let own = self.own.now();
        let median = self.median(own)?;
        Some(if is_near(own, median) { own } else { median })
    }

    /// The [time](Self::time), or else that of this node's clock.
    pub(crate) fn now(&self) -> TimestampMs {
        self.time().unwrap_or_else(|| self.own.now())
    }

    /// Says whose clocks count, and forgets the readings of all others.
    pub(crate) fn set_members(&self, members: BTreeSet<NodeId>, voters: BTreeSet<NodeId>) {
        let mut clocks = self.clocks.lock();
        clocks.readings.retain(|node, _| members.contains(node));
        clocks.members = members;
        clocks.voters = voters;
    }

    /// Notes a reading of the clock of another member, unless we have a newer one.
    pub(crate) fn note(&self, node: NodeId, reading: ClockReading) {
        let mut clocks = self.clocks.lock();
        let known = clocks.reading(node, Instant::now());
        let is_newer = known.is_none_or(|known| reading.age < known.age);
        if is_newer && node != self.me && clocks.members.contains(&node) {
            clocks.readings.insert(node, (reading, Instant::now()));
        }
    }

    /// What this node knows of the other members' clocks.
    pub(crate) fn readings(&self) -> BTreeMap<NodeId, ClockReading> {
        let clocks = self.clocks.lock();
        let readings = clocks.readings.iter();
        readings.map(|(node, (reading, at))| (*node, reading.after(at.elapsed()))).collect()
    }

    /// Whether a majority agrees, and the clock of `node` is more than [`TOLERANCE`] away from it.
    pub(crate) fn is_wrong(&self, node: NodeId) -> bool {
        let own = self.own.now();
        let reading = self.clocks.lock().reading(node, Instant::now());
        let shown = if node == self.me { Some(own) } else { reading.map(|reading| reading.time) };
        shown.zip(self.median(own)).is_some_and(|(shown, median)| !is_near(shown, median))
    }

    /// The median of the members' clocks, if a majority of them agrees with it. Failing that, only
    /// the voters count, so that learners which are down do not stop the cluster.
    fn median(&self, own: TimestampMs) -> Option<TimestampMs> {
        let clocks = self.clocks.lock();
        let now = Instant::now();
        let shown = |node: &NodeId| match *node {
            node if node == self.me => Some(own),
            node => clocks.reading(node, now).map(|reading| reading.time),
        };

        [&clocks.members, &clocks.voters].into_iter().find_map(|nodes| {
            agreed_median(nodes.iter().filter_map(shown).collect(), nodes.len(), own)
        })
    }

    /// Logs when this node's clock becomes wrong or the node loses the time, and when that ends.
    pub(crate) fn log_change(&self) {
        let own = self.own.now();
        let median = self.median(own);
        let verdict = match median {
            None if self.started.elapsed() < WARN_AFTER => return,
            None => Verdict::NoMajority,
            Some(median) if is_near(own, median) => Verdict::Right,
            Some(_) => Verdict::Wrong,
        };
        if std::mem::replace(&mut *self.logged.lock(), verdict) == verdict {
            return;
        }

        let ahead_of = |other: TimestampMs| {
            own.to_seconds().0.wrapping_sub(other.to_seconds().0).cast_signed()
        };
        match verdict {
            Verdict::Right => tracing::info!("the clock of this node agrees with the others"),
            Verdict::Wrong => tracing::warn!(
                ahead_s = median.map(ahead_of),
                "the clock of this node is wrong: set it. Meanwhile the node uses the time of the \
                 others, and they lead its shards"
            ),
            Verdict::NoMajority => {
                let readings = self.readings().into_iter();
                let ahead = readings.map(|(node, reading)| (node.0, ahead_of(reading.time)));
                tracing::warn!(
                    ahead_of_nodes_s = ?BTreeMap::from_iter(ahead),
                    "no majority of the nodes' clocks agrees, so this node refuses requests that \
                     need the time: start the nodes that are down, and set the wrong clocks"
                );
            }
        }
    }
}

impl Clocks {
    fn reading(&self, node: NodeId, now: Instant) -> Option<ClockReading> {
        let (reading, at) = self.readings.get(&node)?;
        Some(reading.after(now.saturating_duration_since(*at)))
    }
}

/// The median of `times`, if more than half of all `clocks` are near it. Of two middle values, it
/// is the one that is nearer to our `own` clock.
fn agreed_median(
    mut times: Vec<TimestampMs>,
    clocks: usize,
    own: TimestampMs,
) -> Option<TimestampMs> {
    times.sort_unstable();
    let low = *times.get(times.len().checked_sub(1)? / 2)?;
    let high = *times.get(times.len() / 2)?;

    let median = if own.since(low) < high.since(own) { low } else { high };
    let agreeing = times.iter().filter(|time| is_near(**time, median)).count();
    (2 * agreeing > clocks).then_some(median)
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

    /// The clock of node 1 among so many `members`, of which the first are `voters`.
    fn clock_among(members: u64, voters: u64) -> (ClusterClock, Arc<AtomicU64>) {
        let shown = Arc::new(AtomicU64::new(100 * HOUR));
        let own = Arc::clone(&shown);
        let own = Clock::new(move || TimestampMs(own.load(Ordering::Relaxed)));
        let clock = ClusterClock::new(NodeId(1), own);
        assert_eq!(clock.time(), None, "it does not know whether it is alone");

        let nodes = |count| (1..=count).map(NodeId).collect();
        clock.set_members(nodes(members), nodes(voters));
        (clock, shown)
    }

    fn read_now(time: u64) -> ClockReading {
        ClockReading { time: TimestampMs(time), age: Duration::ZERO }
    }

    #[tokio::test(start_paused = true)]
    async fn the_median_counts_if_a_majority_agrees_with_it() {
        let (clock, shown) = clock_among(3, 3);
        clock.note(NodeId(3), read_now(90 * HOUR));
        assert_eq!(clock.time(), None);
        assert!(!clock.is_wrong(NodeId(1)) && !clock.is_wrong(NodeId(3)));

        clock.note(NodeId(2), read_now(100 * HOUR + 50));
        assert_eq!(clock.time(), Some(TimestampMs(100 * HOUR)));
        assert_eq!([1, 2, 3].map(|node| clock.is_wrong(NodeId(node))), [false, false, true]);

        tokio::time::advance(Duration::from_secs(3600)).await;
        clock.note(NodeId(3), read_now(101 * HOUR));
        for wrong in [0, 108 * HOUR, u64::MAX] {
            shown.store(wrong, Ordering::Relaxed);
            assert!(clock.is_wrong(NodeId(1)), "{wrong}");
        }
        assert_eq!(clock.time(), Some(TimestampMs(101 * HOUR + 50)), "the other clocks go on");
        shown.store(101 * HOUR + 9_000, Ordering::Relaxed);
        assert_eq!(clock.time(), Some(TimestampMs(101 * HOUR + 9_000)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_majority_of_all_clocks_or_of_the_voters_is_enough() {
        assert!(clock_among(1, 0).0.time().is_some());
        assert!(clock_among(2, 1).0.time().is_some());

        for (voters, has_time) in [(3, true), (5, false)] {
            let (clock, _) = clock_among(5, voters);
            clock.note(NodeId(2), read_now(100 * HOUR));
            assert_eq!(clock.time().is_some(), has_time, "{voters} voters");
        }

        let (clock, _) = clock_among(3, 1);
        [2, 3].into_iter().for_each(|node| clock.note(NodeId(node), read_now(92 * HOUR)));
        assert_eq!(clock.time(), Some(TimestampMs(92 * HOUR)), "learners outvote a wrong voter");
    }

    #[tokio::test(start_paused = true)]
    async fn what_another_node_remembers_does_not_replace_a_newer_reading() {
        let (clock, _) = clock_among(3, 3);
        clock.note(NodeId(2), read_now(100 * HOUR));
        tokio::time::advance(Duration::from_secs(2)).await;

        let remembered =
            |age_s| ClockReading { age: Duration::from_secs(age_s), ..read_now(90 * HOUR) };
        clock.note(NodeId(2), remembered(3));
        assert!(clock.time().is_some());
        clock.note(NodeId(2), remembered(1));
        assert_eq!(clock.time(), None);
    }
}
