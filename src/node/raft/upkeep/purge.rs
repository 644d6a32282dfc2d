//! Purges the logs of all groups. openraft's own purging is off, because it would not keep entries
//! for members that are down.
//!
//! **An intact replica's log is purged only up to its last checkpoint,** which is the last time
//! that its state was synced to disk. After a crash, the later entries rebuild the state.
//!
//! **A replica keeps every entry that some member may lack,** so that a member that returns needs
//! only what it missed, and not a snapshot. Followers keep these entries too, because any of them
//! may lead by then. A replica that is damaged, or whose checksum other replicas dispute, keeps all
//! entries, because its repair replays them.
//!
//! Each step purges three kinds of entries:
//!
//! 1. Entries that nobody needs, once they are well before a checkpoint or in an old segment.
//! 2. Old entries, for privacy: they show who fetched whose keys. An entry is purged within the
//!    time for which clients may retry a request (`retry_window_ms`), or within two days if a
//!    member still lacks it.
//! 3. Entries that are still needed, oldest first, when the write-ahead log reaches its limit or
//!    the disk needs the space. So no group can pin the log that all groups share.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use oncekey_storage::{
    disk::DiskSpace,
    threshold::Threshold,
    wal::{RECENT_SEGMENTS, Wal, WalStats},
};
use oncekey_types::ShardId;
use tokio::time::Instant;

use crate::{
    environment::throttle::Throttle, group::raft_group::Group, membership::groups::Groups,
};

/// The number of segments in the log while no entries are kept for other members.
const SEGMENTS: u64 = RECENT_SEGMENTS as u64;
/// The most segments that the log of a small state may have: 8 GiB at the default segment size.
const KEPT_SEGMENTS_MAX: u64 = 128;
/// Even on a full disk, the log may keep one segment for this many bytes of state. At the default
/// segment size, that is a 64th of the state.
const STATE_BYTES_PER_SEGMENT: u64 = 4 << 30;
/// The most entries that the log may have. Their locations take about 90 MB of memory.
static KEPT_ENTRIES_MAX: Threshold =
    Threshold::new("kept log entries", 10_000_000).lowered_to(1000);
/// An entry that another member lacks is purged when its age is between this and twice this.
const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) struct Purger {
    groups: Arc<Groups>,
    wal: Wal,
    /// The number of entries that stay before a checkpoint, so that a repair can use a slightly
    /// older state.
    entries_kept: u64,
    /// An entry that nobody needs is purged when its age is between this and twice this.
    age_max: Duration,
    /// For each group, a *mark*: an applied index and the time at which we noted it. All entries up
    /// to that index are at least as old as the mark, so they are purged once the mark is old
    /// enough.
    marks: BTreeMap<ShardId, (u64, Instant)>,
    /// Whether purged entries are still on disk.
    is_erasing_due: bool,
    warnings: Throttle,
}

impl Purger {
    /// A group makes a checkpoint after `log_entries_max` entries.
    pub(crate) fn new(
        groups: Arc<Groups>,
        wal: Wal,
        log_entries_max: u64,
        retry_window: Duration,
    ) -> Self {
        Self {
            groups,
            wal,
            entries_kept: log_entries_max / 2,
            age_max: retry_window / 2,
            marks: BTreeMap::new(),
            is_erasing_due: false,
            warnings: Throttle::default(),
        }
    }

    pub(crate) async fn step(&mut self) {
        let log = self.wal.stats();
        self.purge_unneeded().await;
        self.purge_old(&log).await;
        self.purge_beyond_limit(&log).await;
    }

    /// Purges the entries that nobody needs, if they are well before a checkpoint or in an old
    /// segment.
    async fn purge_unneeded(&self) {
        let in_old_segments = self.wal.entries_before(SEGMENTS);
        for group in self.groups.all() {
            // `None` means "no entry" here, and orders before every index.
            let checkpointed = durable(group).and_then(|last| last.checked_sub(self.entries_kept));
            let due = checkpointed.max(in_old_segments.get(&group.id).copied());
            purge(group, due.min(last_unneeded(group))).await;
        }
    }

    /// Purges entries because of their age, and then has the log erase them from the disk.
    async fn purge_old(&mut self, log: &WalStats) {
        let mut is_purging = false;
        for group in self.groups.all() {
            let applied = group.applied().map_or(0, |applied| applied.index);
            let &mut (last, since) =
                self.marks.entry(group.id).or_insert_with(|| (applied, Instant::now()));
            let age_max = if last_unneeded(group) < Some(last) { KEPT_FOR } else { self.age_max };
            if group.integrity.forbids_deleting() || since.elapsed() < age_max {
                continue;
            }

            // Purging may take several steps. Set the next mark only when all entries up to this
            // mark are gone.
            if self.wal.entries(group.id).is_some_and(|(first, _)| first <= last) {
                is_purging = true;
                purge(group, Some(last)).await;
            } else {
                self.marks.insert(group.id, (applied, Instant::now()));
            }
        }

        // Erasing begins a new segment, which would only bring a long log closer to its limit.
        let is_short = log.segments <= 2 * SEGMENTS;
        if is_purging {
            self.is_erasing_due = true;
        } else if self.is_erasing_due && is_short {
            self.is_erasing_due = false;
            self.wal.erase_purged(Box::new(|_| ()));
        }
    }

    /// Purges entries that are still needed, if the log has more segments than it may.
    async fn purge_beyond_limit(&self, log: &WalStats) {
        let segments_max = segments_max(log, self.groups.disk.space());
        // Purging a group that has few bytes in the log would free little space. Such groups keep
        // their entries, which the log copies from the old segments to the newest one. The
        // threshold ensures that together they take at most a 16th of the log.
        let quiet_bytes = log.bytes / 16 / self.groups.all().count() as u64;

        for (id, last) in self.wal.entries_before(segments_max) {
            let Some(group) = self.groups.get(id) else { continue };
            let last = group.applied().map(|applied| applied.index.min(last));
            if last <= last_unneeded(group) || !self.wal.is_larger(id, 0..u64::MAX, quiet_bytes) {
                continue;
            }

            if self.warnings.is_due() {
                tracing::warn!(
                    shard = %group.name(),
                    log_bytes = log.bytes,
                    "the log has reached its limit, so a replica that is down or catching up needs \
                     a new snapshot; see docs/operate/runbook.md#replica-behind"
                );
            }
            purge(group, last).await;
        }
    }
}

/// How many segments the `log` may have now.
///
/// The log may grow as large as the state. A new replica then catches up if it copies faster than
/// clients write, within [`KEPT_FOR`] and [`KEPT_ENTRIES_MAX`].
///
/// The limit shrinks when the disk needs space, but not to nothing. The way out of a full disk is
/// to copy the replicas to a larger node, which takes hours for a large state. If the log did not
/// have the entries of those hours, the new replica could not catch up, and the copy would restart
/// forever.
fn segments_max(log: &WalStats, disk: DiskSpace) -> u64 {
    let segments_in = |bytes: u64| log.segments.saturating_mul(bytes) / log.bytes.max(1);
    let mut limit = segments_in(disk.state).min(log.open_segments_max).max(KEPT_SEGMENTS_MAX);

    if disk.log_excess() > 0 {
        let fitting = segments_in(log.bytes.saturating_sub(disk.log_excess()));
        let for_a_copy = (disk.state / STATE_BYTES_PER_SEGMENT).min(segments_in(disk.free / 2));
        limit = limit.min(fitting.max(for_a_copy));
    }

    if log.entries > KEPT_ENTRIES_MAX.get() as u64 {
        limit = limit.min(log.segments - 1);
    }
    limit.max(SEGMENTS)
}

/// The last entry that neither another member nor a repair of this replica may need.
fn last_unneeded(group: &Group) -> Option<u64> {
    group.replicated().filter(|_| !group.integrity.forbids_deleting())
}

/// The last entry of the last checkpoint.
fn durable(group: &Group) -> Option<u64> {
    group.raft_view().checkpointed.map(|log_id| log_id.index)
}

/// Purges the log of `group` up to `last`, as far as its state is durable. If more of these entries
/// are applied, it requests a checkpoint, so that the next round can purge them.
async fn purge(group: &Group, last: Option<u64>) {
    let durable = durable(group);
    if durable < last.min(group.applied().map(|applied| applied.index)) {
        group.request_checkpoint().await;
    }

    if let Some(last) = last.min(durable)
        && group.log.purged().is_none_or(|purged| purged.index < last)
    {
        group.request_purge(last).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_gives_back_as_much_as_the_disk_or_the_memory_needs() {
        let log = WalStats { segments: 100, bytes: 100_000, ..WalStats::default() };
        let disk = |excess_bytes: u64| DiskSpace::new(1_000_000_000, 850_000_000 + excess_bytes);
        let limits = [0, 1, 40_000, 500_000].map(|excess| segments_max(&log, disk(excess)));
        assert_eq!(limits, [KEPT_SEGMENTS_MAX, 99, 60, SEGMENTS]);
        assert_eq!(
            segments_max(&WalStats { entries: KEPT_ENTRIES_MAX.get() as u64 + 1, ..log }, disk(0)),
            99
        );
    }

    #[test]
    fn the_log_may_grow_as_large_as_the_state_if_its_files_can_be_open() {
        let limit = |state_gib: u64, open_segments_max| {
            let log =
                WalStats { segments: 16, bytes: 1 << 30, open_segments_max, ..WalStats::default() };
            segments_max(&log, DiskSpace::new(2 << 40, state_gib << 30))
        };
        assert_eq!([1, 100, 1000].map(|state_gib| limit(state_gib, 4096)), [128, 1600, 4096]);
        assert_eq!(limit(100, 64), KEPT_SEGMENTS_MAX);
    }

    #[test]
    fn a_large_full_disk_keeps_enough_of_the_log_for_a_copy_to_finish() {
        let log = WalStats { segments: 32, bytes: 2 << 30, ..WalStats::default() };
        let limit = |state_gib: u64| segments_max(&log, DiskSpace::new(130 << 30, state_gib << 30));
        assert_eq!([120, 126, 129, 130].map(limit), [30, 31, 8, SEGMENTS]);
    }
}
