//! Regular work: keeps the write-ahead log short and notices groups that have stopped.
//!
//! openraft purges the log of a busy shard by the number of entries. A shard with few writes would
//! keep old segments forever. So when the log has more than [`SEGMENTS_MAX`] segments, the groups
//! in the oldest one make their state durable and purge.
//!
//! The log says who fetched whose keys, so entries older than the retry window are erased as well; see
//! [`Retention`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use oncekey_storage::wal::Wal;
use oncekey_types::ShardId;
use openraft::async_runtime::WatchReceiver;
use tokio::{
    task::JoinHandle,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use crate::{
    cluster::identity::Identity,
    environment::{
        Blocking,
        fault::{Fault, FaultSink},
    },
    group::raft_group::Group,
    membership::groups::Groups,
    replication::transfer::SnapshotTransfers,
};

const SEGMENTS_MAX: u64 = 3;
/// While a voter is down, the log is kept for it, so that it need not fetch the whole state. But not longer.
const KEPT_FOR_VOTERS: Duration = Duration::from_secs(24 * 60 * 60);
/// Time for a voter that is back to get what it lacks.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);
const EVERY: Duration = Duration::from_millis(500);
/// Rounds between two writes of the other nodes' log progress.
const PROGRESS_EVERY: u64 = 20;

/// Rounds between two checks of all connections, because certificates expire and are revoked.
const RECHECK_EVERY: u64 = 10;

pub(crate) async fn run(
    identity: Arc<Identity>,
    wal: Wal,
    groups: Arc<Groups>,
    transfers: SnapshotTransfers,
    faults: FaultSink,
    blocking: Blocking,
    retry_window: Duration,
) {
    // An entry is purged after one to two of these.
    let mut retention =
        Retention { every: retry_window / 2, marks: BTreeMap::new(), is_erasing_due: false };
    let mut saving = None;
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for round in 1u64.. {
        ticks.tick().await;
        transfers.drop_idle();
        if round % RECHECK_EVERY == 0 {
            groups.pool.known_members.recheck_connections();
            groups.pool.close_invalid();
        }
        if round % PROGRESS_EVERY == 0 && saving.as_ref().is_none_or(JoinHandle::is_finished) {
            // In the background: on a busy disk, the sync takes longer than the heartbeat timeout.
            let (identity, faults) = (Arc::clone(&identity), faults.clone());
            saving = Some(blocking.spawn(move || {
                if let Err(error) = identity.save_progress() {
                    faults.raise(&Fault::new(format!("cannot write identity.json: {error}")));
                }
            }));
        }
        for group in groups.all() {
            if let Some(why) = group.stopped() {
                faults.raise(&Fault::new(format!("Raft group {} has stopped: {why}", group.id)));
            }
        }
        retention.purge_old(&groups, &wal).await;
        delete_expired(&groups).await;
        if wal.stats().segments <= SEGMENTS_MAX {
            continue;
        }
        for (id, last) in wal.groups_pinning_oldest_segment() {
            if let Some(group) = groups.get(id) {
                purge(group, last).await;
            }
        }
    }
}

/// Purges entries by age.
struct Retention {
    every: Duration,
    /// The last entry of each group at some time. It is purged when that is long enough ago.
    marks: BTreeMap<ShardId, (u64, Instant)>,
    /// Whether purged entries are still on disk.
    is_erasing_due: bool,
}

impl Retention {
    async fn purge_old(&mut self, groups: &Groups, wal: &Wal) {
        let mut is_purging = false;
        for group in groups.all() {
            let applied = group.applied().map_or(0, |applied| applied.index);
            let &mut (last, since) =
                self.marks.entry(group.id).or_insert_with(|| (applied, Instant::now()));
            let age = since.elapsed();
            if age < self.every || age < KEPT_FOR_VOTERS && !all_follow(groups, group) {
                continue;
            }
            if wal.entries(group.id).is_some_and(|(first, _)| first <= last) {
                is_purging = true;
                purge(group, last).await;
            } else {
                self.marks.insert(group.id, (applied, Instant::now()));
            }
        }
        if is_purging {
            self.is_erasing_due = true;
        } else if std::mem::take(&mut self.is_erasing_due) {
            wal.erase_purged(Box::new(|_| ()));
        }
    }
}

/// Whether all other voters of `group` have been there long enough to have its log.
fn all_follow(groups: &Groups, group: &Group) -> bool {
    let others = group.members().voters.into_iter().filter(|voter| *voter != groups.me);
    let mut alive_for = others.map(|voter| groups.liveness.alive_for(voter));
    alive_for.all(|time| time.is_some_and(|time| time >= CATCH_UP_TIME))
}

/// Deletes expired records of the shards that this node leads. In a busy shard, its commands do so.
async fn delete_expired(groups: &Groups) {
    let led = groups.shards.values().filter(|shard| shard.group.leader() == Some(groups.me));
    // The next round tries again.
    let batches = led.map(|shard| async move {
        if shard.has_expired().await {
            let _ = shard.batcher.submit_all(Vec::new(), Vec::new()).await;
        }
    });
    let _ = timeout(EVERY, join_all(batches)).await;
}

/// Purges the log of `group` up to `last` if its state is durable up to there. Otherwise makes it
/// durable, and the next round purges.
async fn purge(group: &Group, last: u64) {
    let durable = group.raft.metrics().borrow_watched().snapshot.map(|log_id| log_id.index);
    // `run` reports groups that have stopped.
    let _ = if durable >= Some(last) {
        group.raft.trigger().purge_log(last).await
    } else {
        group.raft.trigger().snapshot().await
    };
}
