//! Purges the logs of all groups. openraft would not wait for followers that catch up, so it purges nothing by itself.
//!
//! There are three reasons to purge:
//!
//! - A group has written a checkpoint, which it does after a configured number of entries.
//! - A shard with few writes would keep old segments forever. So when the log has more than [`SEGMENTS_MAX`]
//!   segments, the groups in the oldest one make their state durable and purge.
//! - The log says who fetched whose keys, so entries older than the retry window are erased.
//!
//! None of them takes entries from a [follower that catches up](crate::replication::catch_up), until the log
//! reaches its limit. The limit is on the whole write-ahead log, because one old entry keeps all later segments.
//!
//! The log of a damaged or disputed replica is kept up to the same limit, because its repair replays it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use oncekey_storage::wal::Wal;
use oncekey_types::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::{
    environment::throttle::Throttle,
    group::raft_group::Group,
    membership::groups::Groups,
    node::{config::NodeConfig, reports::Reporter},
    replication::{catch_up::FollowerProgress, outgoing::SnapshotTransfers},
};

const SEGMENTS_MAX: u64 = 3;
/// The limit of the log while it is kept for a follower: 8 GiB by default.
const KEPT_SEGMENTS_MAX: u64 = 128;
/// How long old entries are kept for a voter that is down or a replica that catches up. After that they are erased
/// anyway, because they say who fetched whose keys.
const KEPT_FOR_VOTERS: Duration = Duration::from_secs(24 * 60 * 60);
/// Time for a voter that is back to get what it lacks.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);

pub(crate) struct Purger {
    groups: Arc<Groups>,
    wal: Wal,
    reporter: Arc<Reporter>,
    /// Entries before a checkpoint that remain for followers that were down for a moment.
    entries_kept: u64,
    /// An entry is purged when its age is between this and twice this.
    age_max: Duration,
    /// For each group, an applied index and the time at which it was noted. The log is purged up to that index once the
    /// mark is old enough.
    marks: BTreeMap<ShardId, (u64, Instant)>,
    /// Whether purged entries are still on disk.
    is_erasing_due: bool,
    info_logs: Throttle,
    warnings: Throttle,
}

impl Purger {
    pub(crate) fn new(
        config: &NodeConfig,
        groups: Arc<Groups>,
        wal: Wal,
        reporter: Arc<Reporter>,
    ) -> Self {
        Self {
            groups,
            wal,
            reporter,
            entries_kept: config.log_entries_max / 2,
            age_max: Duration::from_millis(config.policy.retry_window_ms) / 2,
            marks: BTreeMap::new(),
            is_erasing_due: false,
            info_logs: Throttle::default(),
            warnings: Throttle::default(),
        }
    }

    pub(crate) async fn step(&mut self, transfers: &SnapshotTransfers) {
        self.observe_followers(transfers);
        self.purge_checkpointed().await;
        self.purge_old().await;
        self.purge_oldest_segment().await;
    }

    fn observe_followers(&self, transfers: &SnapshotTransfers) {
        let groups = &self.groups;
        let transfers = transfers.take_progress();
        for group in groups.all() {
            let metrics = group.raft_metrics();
            let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != groups.me);
            let seen = others.map(|(node, matched)| {
                let transfer = transfers.get(&(group.id, *node));
                let seen = FollowerProgress {
                    matched: matched.map(|matched| matched.index),
                    is_alive: transfer.is_some() || groups.liveness.is_alive(*node),
                    has_pulled: transfer == Some(&true),
                };
                (*node, seen)
            });
            let applied = metrics.last_applied.map(|applied| applied.index);
            group.catch_up.observe(&seen.collect(), applied);
        }
    }

    async fn purge_checkpointed(&self) {
        for group in self.groups.all().filter(|group| !group.integrity.forbids_deleting()) {
            let last = durable(group).and_then(|durable| durable.checked_sub(self.entries_kept));
            let Some(last) = last else { continue };
            let Some((node, has)) = waiting_for(group, last) else {
                purge(group, last).await;
                continue;
            };
            if self.info_logs.is_due() {
                let shard = group.name();
                let log_bytes = self.wal.stats().bytes;
                tracing::info!(%shard, node = node.0, log_bytes, "keeping the log for a replica that is catching up");
            }
            if let Some(has) = has {
                purge(group, has).await;
            }
        }
    }

    async fn purge_old(&mut self) {
        let mut is_purging = false;
        for group in self.groups.all() {
            let applied = group.applied().map_or(0, |applied| applied.index);
            let &mut (last, since) =
                self.marks.entry(group.id).or_insert_with(|| (applied, Instant::now()));
            let age = since.elapsed();
            let is_needed = !all_follow(&self.groups, group) || waiting_for(group, last).is_some();
            let is_kept_for_followers = is_needed && age < KEPT_FOR_VOTERS;
            if group.integrity.forbids_deleting() || age < self.age_max || is_kept_for_followers {
                continue;
            }
            if self.wal.entries(group.id).is_some_and(|(first, _)| first <= last) {
                is_purging = true;
                purge(group, last).await;
            } else {
                self.marks.insert(group.id, (applied, Instant::now()));
            }
        }
        if is_purging {
            self.is_erasing_due = true;
        } else if self.is_erasing_due {
            self.is_erasing_due = false;
            self.wal.erase_purged(Box::new(|_| ()));
        }
    }

    async fn purge_oldest_segment(&self) {
        let log = self.wal.stats();
        if log.segments <= SEGMENTS_MAX {
            return;
        }
        // The log may take half of the space that would be free without it.
        let is_full = log.segments > KEPT_SEGMENTS_MAX
            || self.reporter.disk_space().is_some_and(|space| log.bytes > space.free);
        for (id, last) in self.wal.groups_pinning_oldest_segment() {
            let Some(group) = self.groups.get(id) else { continue };
            if group.integrity.forbids_deleting() && !is_full {
                continue;
            }
            let Some((node, _)) = waiting_for(group, last) else {
                purge(group, last).await;
                continue;
            };
            if !is_full {
                continue;
            }
            if self.warnings.is_due() {
                tracing::warn!(
                    shard = %group.name(),
                    node = node.0,
                    log_bytes = log.bytes,
                    "the log has reached its limit, so a replica that is catching up starts again with a new \
                     snapshot: give it a faster link or disk, free space on this node, or raise \
                     storage.wal_segment_bytes"
                );
            }
            purge(group, last).await;
        }
    }
}

/// The slowest follower that needs some of the entries up to `last`, and the last entry that it does not need.
fn waiting_for(group: &Group, last: u64) -> Option<(NodeId, Option<u64>)> {
    group.catch_up.slowest().filter(|(_, has)| *has < Some(last))
}

/// Whether all other voters of `group` have been there long enough to have its log.
fn all_follow(groups: &Groups, group: &Group) -> bool {
    let others = group.members().voters.into_iter().filter(|voter| *voter != groups.me);
    let mut alive_for = others.map(|voter| groups.liveness.alive_for(voter));
    alive_for.all(|time| time.is_some_and(|time| time >= CATCH_UP_TIME))
}

/// The last entry of the last checkpoint.
fn durable(group: &Group) -> Option<u64> {
    group.raft.metrics().borrow_watched().snapshot.map(|log_id| log_id.index)
}

/// Purges the log of `group` up to `last` if its state is durable up to there. Otherwise makes it
/// durable, and the next round purges.
async fn purge(group: &Group, last: u64) {
    if group.log.purged().is_some_and(|purged| purged.index >= last) {
        return;
    }
    // `maintenance` reports groups that have stopped.
    let _ = if durable(group) >= Some(last) {
        group.catch_up.note_purge(last);
        group.raft.trigger().purge_log(last).await
    } else {
        group.raft.trigger().snapshot().await
    };
}
