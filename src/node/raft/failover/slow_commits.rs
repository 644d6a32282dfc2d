//! Notices that a leader's entries keep taking too long.
//!
//! A leader with a thin or lossy link, or with a slow disk, still commits, so no alarm deposes it.
//! But every client of its shards waits for it. The leader cannot tell whether the cause is its
//! own, so it finds out by letting another node lead for a while.

use std::time::Duration;

use tokio::time::Instant;

use crate::{failover::alarm::Stall, replication::backlog::WorkStatus};

/// How long a slow leader stays on standby. If it is still slow afterwards, clients notice that for
/// some seconds.
pub(crate) const STANDBY_AFTER_SLOWNESS: Duration = Duration::from_secs(600);
/// An entry is late after this time and four round trips.
const LATE_AFTER: Duration = Duration::from_millis(500);
/// The most lateness that one entry counts for, so that a single stall does not make a leader slow.
const LATE_MAX: Duration = Duration::from_secs(1);
/// A leader is slow when its [`SlowCommits::score`] reaches this.
const SCORE_MAX: Duration = Duration::from_secs(5);

/// Times one entry after another, from the log until it is applied.
pub(crate) struct SlowCommits {
    /// The index of the entry that is being timed.
    watched: Option<u64>,
    wait: Stall,
    /// Grows by two seconds for each second in which the watched entry is late, and otherwise
    /// shrinks by one. So it grows if entries are late for more than a third of the time. It stands
    /// still once an entry is later than [`LATE_MAX`].
    score: Duration,
    checked: Instant,
}

impl SlowCommits {
    pub(crate) fn new() -> Self {
        let checked = Instant::now();
        Self { watched: None, wait: Stall::default(), score: Duration::ZERO, checked }
    }

    /// Takes the indexes of the `last` and of the last `applied` entry, and returns whether the
    /// leader is slow.
    pub(crate) fn is_slow(
        &mut self,
        last: Option<u64>,
        applied: Option<u64>,
        round_trip: Duration,
    ) -> bool {
        let is_waiting = applied < self.watched;
        if !is_waiting {
            self.watched = last;
        }

        let waited = self.wait.check(WorkStatus { is_waiting, progress: 0 });
        let late_by = waited.saturating_sub(LATE_AFTER + 4 * round_trip);
        let passed = std::mem::replace(&mut self.checked, Instant::now()).elapsed();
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
    use tokio::time::advance;

    use super::*;

    /// The number of the entry at which a leader is found slow, if its entries take these times.
    async fn slow_at(took_ms: &[u64], round_trip_ms: u64) -> Option<u64> {
        let round_trip = Duration::from_millis(round_trip_ms);
        let mut commits = SlowCommits::new();
        for (index, took_ms) in (1..).zip(took_ms) {
            for _ in 0..took_ms / 50 {
                if commits.is_slow(Some(index), Some(index - 1), round_trip) {
                    return Some(index);
                }
                advance(Duration::from_millis(50)).await;
            }
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_is_slow_if_its_entries_keep_being_late() {
        assert_eq!(slow_at(&[2000; 9], 0).await, Some(4));
        assert_eq!(slow_at(&[1000; 20], 0).await, Some(13));
        assert_eq!(slow_at(&[4000; 9], 0).await, Some(4));
    }

    #[tokio::test(start_paused = true)]
    async fn neither_distance_nor_a_stall_now_and_then_makes_a_leader_slow() {
        assert_eq!(slow_at(&[1500; 100], 300).await, None);
        assert_eq!(slow_at(&[60_000], 0).await, None);
        assert_eq!(slow_at(&[&[2000][..], &[100; 30]].concat().repeat(20), 0).await, None);
    }
}
