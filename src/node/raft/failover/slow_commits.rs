//! Notices that a leader's entries keep taking too long.
//!
//! A leader with a thin or lossy link, or with a slow disk, still commits, so no alarm deposes it.
//! But every client of its shards waits for it. The leader cannot tell whether the cause is its
//! own, so it finds out by letting another node lead for a while.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    failover::{stall::Stall, view::View},
    liveness::messages::Fitness,
    replication::{backlog::WorkStatus, types::is_quorum},
};

/// How long a slow leader stays on standby. If it is still slow afterwards, clients notice that for
/// some seconds.
pub(crate) const STANDBY_AFTER_SLOWNESS: Duration = Duration::from_secs(600);
/// An entry is late after this time and four round trips.
const LATE_AFTER: Duration = Duration::from_millis(500);
/// The most lateness that one entry counts for, so that a single stall does not make a leader slow.
const LATE_MAX: Duration = Duration::from_secs(1);
/// A leader is slow when its [`SlowCommits::score`] reaches this.
const SCORE_MAX: Duration = Duration::from_secs(5);

/// Whether this node stands by because it was too slow as the leader of one group.
#[derive(Default)]
pub(super) struct Slowness {
    commits: SlowCommits,
    /// When the node was last found too slow.
    found: Option<Instant>,
}

impl Slowness {
    pub(super) fn is_standing_by(&self, now: Instant) -> bool {
        self.found.is_some_and(|at| now - at < STANDBY_AFTER_SLOWNESS)
    }

    /// Ends the standby if a node with a lower id stands by as well, and returns whether it has.
    /// Two nodes may have gone on standby before either heard of the other.
    pub(super) fn yield_to_other(&mut self, view: &View) -> bool {
        let has_precedence = view.peers.lowest_slow_node().is_some_and(|node| node < view.raft.me);
        let yields = has_precedence && self.is_standing_by(view.now());
        if yields {
            self.found = None;
        }
        yields
    }

    /// Forgets the measurement, on a tick at which this node does not lead.
    pub(super) fn reset(&mut self) {
        self.commits = SlowCommits::default();
    }

    /// Times the entries of this leader. Begins a standby if they are slow and the other voters can
    /// do without this one, and returns whether it has.
    ///
    /// Only one node stands by at a time. Otherwise an overload, which makes all nodes slow, could
    /// leave one of them with every shard.
    pub(super) fn check(&mut self, view: &View) -> bool {
        let View { raft, peers, .. } = view;
        if self.is_standing_by(view.now()) || peers.lowest_slow_node().is_some() {
            self.reset();
            return false;
        }

        let applied = raft.applied.map(|applied| applied.index);
        let round_trip = peers.round_trip_among(raft.voters(), |round_trip| round_trip.least);
        let is_slow = self.commits.is_slow(view.now(), raft.last_log, applied, round_trip);

        let is_fit = |voter| voter != raft.me && peers.fitness(voter) == Some(Fitness::Leader);
        let stands_by = is_slow && is_quorum(is_fit, raft.voter_sets());
        if stands_by {
            self.found = Some(view.now());
        }
        stands_by
    }
}

/// Times one entry after another, from the log until it is applied.
#[derive(Default)]
struct SlowCommits {
    /// The index of the entry that is being timed.
    watched: Option<u64>,
    wait: Stall,
    /// Grows by two seconds for each second in which the watched entry is late, and otherwise
    /// shrinks by one. So it grows if entries are late for more than a third of the time. It stands
    /// still once an entry is later than [`LATE_MAX`].
    score: Duration,
    checked: Option<Instant>,
}

impl SlowCommits {
    /// Takes the indexes of the `last` and of the last `applied` entry, and returns whether the
    /// leader is slow.
    fn is_slow(
        &mut self,
        now: Instant,
        last: Option<u64>,
        applied: Option<u64>,
        round_trip: Duration,
    ) -> bool {
        let is_waiting = applied < self.watched;
        if !is_waiting {
            self.watched = last;
        }

        let waited = self.wait.check(now, WorkStatus { is_waiting, progress: 0 });
        let late_by = waited.saturating_sub(LATE_AFTER + 4 * round_trip);
        let passed = now - self.checked.replace(now).unwrap_or(now);
        if late_by.is_zero() {
            self.score = self.score.saturating_sub(passed);
        } else if late_by <= LATE_MAX {
            // The score is capped, so that a leader which had to go on is not slow for long after.
            self.score = SCORE_MAX.min(self.score + 2 * passed.min(late_by));
        }

        self.score == SCORE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of the entry at which a leader is found slow, if its entries take these times.
    fn slow_at(took_ms: &[u64], round_trip_ms: u64) -> Option<u64> {
        let round_trip = Duration::from_millis(round_trip_ms);
        let mut commits = SlowCommits::default();
        let mut now = Instant::now();
        for (index, took_ms) in (1..).zip(took_ms) {
            for _ in 0..took_ms / 50 {
                if commits.is_slow(now, Some(index), Some(index - 1), round_trip) {
                    return Some(index);
                }
                now += Duration::from_millis(50);
            }
        }
        None
    }

    #[test]
    fn a_leader_is_slow_if_its_entries_keep_being_late() {
        assert_eq!(slow_at(&[2000; 9], 0), Some(4));
        assert_eq!(slow_at(&[1000; 20], 0), Some(13));
        assert_eq!(slow_at(&[4000; 9], 0), Some(4));
    }

    #[test]
    fn neither_distance_nor_a_stall_now_and_then_makes_a_leader_slow() {
        assert_eq!(slow_at(&[1500; 100], 300), None);
        assert_eq!(slow_at(&[60_000], 0), None);
        assert_eq!(slow_at(&[&[2000][..], &[100; 30]].concat().repeat(20), 0), None);
    }
}
