//! Regular work: [purges](crate::node::purge) the log, deletes what is outdated, and notices groups that have
//! stopped.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use oncekey_state_machine::split;
use oncekey_storage::state::EngineError;
use oncekey_types::{ShardId, Split};
use parking_lot::Mutex;
use tokio::{
    task::JoinHandle,
    time::{MissedTickBehavior, interval, timeout},
};

use crate::{
    cluster::identity::Identity,
    environment::{
        Blocking,
        fault::{Fault, FaultSink, chain},
    },
    membership::groups::Groups,
    node::purge::Purger,
    replication::outgoing::SnapshotTransfers,
};

const EVERY: Duration = Duration::from_millis(500);
/// Rounds between two writes of the other nodes' log progress.
const PROGRESS_EVERY: u64 = 20;

/// Rounds between two checks of all connections, because certificates expire and are revoked.
const RECHECK_EVERY: u64 = 10;

pub(crate) async fn run(
    identity: Arc<Identity>,
    mut purger: Purger,
    groups: Arc<Groups>,
    transfers: SnapshotTransfers,
    faults: FaultSink,
    blocking: Blocking,
) {
    let (mut saving, mut deleting) = (None, None);
    let deleted_below = Arc::default();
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
        purger.step(&transfers).await;
        delete_expired(&groups).await;
        if deleting.as_ref().is_none_or(JoinHandle::is_finished) {
            deleting = delete_outdated(&groups, &deleted_below, &blocking, &faults);
        }
    }
}

/// Starts to delete unused data: states that snapshots have replaced, and the records of users who have moved to
/// another shard. For each shard, `deleted_below` is the hash up to which those records are already gone.
///
/// The records are kept until their split has finished. Then the engine can drop whole tables, which frees the disk at
/// once.
fn delete_outdated(
    groups: &Groups,
    deleted_below: &Arc<Mutex<BTreeMap<ShardId, u64>>>,
    blocking: &Blocking,
    faults: &FaultSink,
) -> Option<JoinHandle<()>> {
    let stores = groups.all().map(|group| &group.store).filter(|store| store.has_outdated());
    let replaced: Vec<_> = stores.cloned().collect();
    let map = groups.membership.state().finished_map();
    let split = map.shards().filter_map(|id| {
        let below = groups.metas.ownership(id)?.kept_from.min(map.range(id).start);
        let first = Split::creating(id).map_or(0, |split| split.range.start);
        let is_due = below > deleted_below.lock().get(&id).copied().unwrap_or(first);
        Some((groups.shards.get(id).filter(|_| is_due)?.group.store.clone(), below))
    });
    let split: Vec<_> = split.collect();
    if replaced.is_empty() && split.is_empty() {
        return None;
    }
    let (deleted_below, faults) = (Arc::clone(deleted_below), faults.clone());
    let delete = move || -> Result<(), EngineError> {
        replaced.iter().try_for_each(|store| store.delete_outdated())?;
        for (store, below) in split {
            if store.delete_unused(&split::adopted_keys(below))? {
                deleted_below.lock().insert(store.id(), below);
            }
        }
        Ok(())
    };
    Some(blocking.spawn(move || {
        if let Err(error) = delete() {
            faults.raise(&Fault::new(format!("cannot delete old records: {}", chain(&error))));
        }
    }))
}

/// Deletes expired records of the shards that this node leads. In a busy shard, its commands do so.
async fn delete_expired(groups: &Groups) {
    let led = groups.shards.iter().filter(|shard| shard.group.leader() == Some(groups.me));
    // The next round tries again.
    let batches = led.map(|shard| async move {
        if shard.has_expired().await {
            let _ = shard.batcher.submit_all(Vec::new(), Vec::new()).await;
        }
    });
    let _ = timeout(EVERY, join_all(batches)).await;
}
