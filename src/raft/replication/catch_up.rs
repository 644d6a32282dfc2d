//! Which followers of a group are catching up, so that their leader keeps its log for them.
//!
//! A follower that needs longer for a snapshot than the leader keeps its log would need another one, and so on for
//! ever. So the log is kept for every follower that makes progress, however slowly. If a follower stops responding, the
//! log is kept for as long again as it had been catching up. So a short outage does not waste a long transfer, and no
//! log is kept for a node that was up to date when it went down. `node::purge` limits what this may cost.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use oncekey_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::replication::types::LogId;

/// Time without progress after which a follower no longer counts as catching up. It includes installing a snapshot,
/// of which the leader sees nothing.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(120);

/// What the leader sees of a follower.
#[derive(Clone, Copy)]
pub(crate) struct FollowerProgress {
    /// The last entry that it is known to have.
    pub(crate) matched: Option<u64>,
    /// Whether it responds, or has a snapshot open.
    pub(crate) is_alive: bool,
    /// Whether it has pulled a piece of a snapshot since it was last seen.
    pub(crate) has_pulled: bool,
}

#[derive(Default)]
pub(crate) struct CatchUp {
    known: Mutex<BTreeMap<NodeId, Follower>>,
    /// The first entry that openraft was not asked to purge.
    first_kept: AtomicU64,
}

struct Follower {
    matched: Option<u64>,
    /// The last entry of the snapshot that it is fetching or has fetched.
    snapshot: Option<u64>,
    /// The last entry that the leader had applied when it last looked. A follower that has it now is up to date.
    goal: Option<u64>,
    behind_since: Instant,
    alive_at: Instant,
    progress_at: Instant,
}

impl CatchUp {
    /// Records the progress of the followers in `seen`, and forgets all other nodes. `applied` is the leader's last
    /// applied index.
    pub(crate) fn observe(&self, seen: &BTreeMap<NodeId, FollowerProgress>, applied: Option<u64>) {
        let mut known = self.known.lock();
        let now = Instant::now();
        for (node, seen) in seen.iter().filter(|(_, seen)| seen.is_alive) {
            let follower = known.entry(*node).or_insert(Follower {
                matched: None,
                snapshot: None,
                goal: None,
                behind_since: now,
                alive_at: now,
                progress_at: now,
            });
            let is_up_to_date = seen.matched >= follower.goal;
            if is_up_to_date {
                follower.behind_since = now;
            }
            if is_up_to_date || seen.has_pulled || seen.matched > follower.matched {
                follower.progress_at = now;
            }
            follower.matched = seen.matched;
            follower.goal = applied;
            follower.alive_at = now;
        }
        known.retain(|node, follower| {
            let Follower { alive_at, behind_since, .. } = *follower;
            seen.contains_key(node) && now - alive_at <= alive_at - behind_since
        });
    }

    /// Notes that `node` fetches a snapshot up to `last`, so that it needs only later entries.
    pub(crate) fn note_snapshot(&self, node: NodeId, last: Option<LogId>) {
        if let Some(follower) = self.known.lock().get_mut(&node) {
            follower.snapshot = last.map(|last| last.index);
        }
    }

    /// The follower that needs the oldest entries, and the last entry that it does not need.
    pub(crate) fn slowest(&self) -> Option<(NodeId, Option<u64>)> {
        let known = self.known.lock();
        let moving =
            known.iter().filter(|(_, follower)| follower.progress_at.elapsed() < STALLED_AFTER);
        moving
            .map(|(node, follower)| (*node, follower.matched.max(follower.snapshot)))
            .min_by_key(|(_, has)| *has)
    }

    pub(crate) fn has_progressed_since(&self, node: NodeId, since: Instant) -> bool {
        self.known.lock().get(&node).is_some_and(|follower| follower.progress_at >= since)
    }

    pub(crate) fn note_purge(&self, last: u64) {
        self.first_kept.fetch_max(last + 1, Ordering::Relaxed);
    }

    /// False if entries after `last` are purged, or will be as soon as nobody sends them.
    pub(crate) fn is_kept_after(&self, last: Option<LogId>) -> bool {
        last.map_or(0, |last| last.index + 1) >= self.first_kept.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const NODE: NodeId = NodeId(2);

    const PULLING: FollowerProgress =
        FollowerProgress { matched: Some(0), is_alive: true, has_pulled: true };
    const IDLE: FollowerProgress = FollowerProgress { has_pulled: false, ..PULLING };
    const DOWN: FollowerProgress = FollowerProgress { is_alive: false, ..IDLE };

    /// A leader that applies an entry each second.
    #[derive(Default)]
    struct Leader {
        catch_up: CatchUp,
        applied: u64,
    }

    impl Leader {
        /// Whether the log is kept for a follower with the first entry, after it was `seen` so for `seconds`.
        async fn keeps(&mut self, seconds: u64, seen: FollowerProgress) -> bool {
            for _ in 0..seconds {
                advance(Duration::from_secs(1)).await;
                self.applied += 1;
                self.catch_up.observe(&[(NODE, seen)].into(), Some(self.applied));
            }
            self.catch_up.slowest() == Some((NODE, Some(0)))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_is_kept_for_as_long_as_a_follower_makes_progress() {
        let mut leader = Leader::default();
        assert!(leader.keeps(3600, PULLING).await);
        assert!(leader.keeps(60, DOWN).await, "an outage does not waste the transfer");
        assert!(leader.keeps(1, PULLING).await);
        assert!(!leader.keeps(STALLED_AFTER.as_secs(), IDLE).await);
        assert!(leader.keeps(1, PULLING).await);
        leader.catch_up.observe(&BTreeMap::new(), None);
        assert_eq!(leader.catch_up.slowest(), None, "it is no longer a member");
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_is_not_kept_for_a_follower_that_went_down() {
        let mut leader = Leader::default();
        assert!(leader.keeps(1, IDLE).await);
        assert!(!leader.keeps(1, DOWN).await);
    }
}
