//! Regular work: [purges](crate::upkeep::purge) the log, deletes what is outdated, and notices
//! groups that have stopped.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use oncekey_state_machine::split;
use oncekey_storage::state::ShardStore;
use oncekey_types::{ShardId, Split};
use parking_lot::Mutex;
use tokio::{
    task::JoinHandle,
    time::{sleep_until, timeout},
};

use crate::{
    environment::{
        Blocking,
        fault::{Fault, FaultSink},
    },
    membership::groups::Groups,
    replication::{integrity::Integrity, outgoing::SnapshotTransfers},
    shard::queue::Origin,
    transport::pool::PeerPool,
    upkeep::purge::Purger,
};

const EVERY: Duration = Duration::from_millis(500);
/// How often the known log positions of all nodes are saved. A crash loses the positions that were
/// learned since the last save.
const SAVE_PROGRESS_EVERY: Duration = Duration::from_millis(500);

/// All connections are checked again once in this many rounds, because certificates expire and are
/// revoked.
const RECHECK_EVERY: u64 = 10;

/// Does a round of maintenance twice a second, until the node stops.
pub(crate) async fn run(
    mut purger: Purger,
    groups: Arc<Groups>,
    transfers: SnapshotTransfers,
    faults: FaultSink,
    blocking: Blocking,
) {
    let mut deleting = None;
    let moved_users = Arc::default();
    let mut ticks = groups.pool.ticks.every(EVERY);

    for round in 1u64.. {
        ticks.tick().await;
        transfers.close_idle_or_costly(groups.disk.space());
        if round % RECHECK_EVERY == 0 {
            groups.pool.known_members.recheck_connections();
            groups.pool.close_invalid();
        }

        // Pick up failures in the background threads of the state engine, and in openraft.
        for group in groups.all() {
            if let Some(error) = group.store.background_error() {
                // If this is a fault, `report` has already raised it, which stops the node.
                let _ = group.integrity.report(&error);
            }
            if let Some(why) = group.stopped() {
                faults.raise(&Fault::new(format!("Raft group {} has stopped: {why}", group.id)));
            }
        }

        purger.step().await;
        delete_expired(&groups).await;
        if deleting.as_ref().is_none_or(JoinHandle::is_finished) {
            deleting = delete_outdated(&groups, &moved_users, &blocking);
        }
    }
}

/// Regularly saves how far the log of each node has come, so that a node that restarts from an old
/// copy of its disk is recognized. This is a task of its own, so that no other work can delay it.
pub(crate) async fn save_progress(pool: Arc<PeerPool>, blocking: Blocking) {
    loop {
        sleep_until(pool.ticks.next(SAVE_PROGRESS_EVERY)).await;
        let identity = Arc::clone(&pool.identity);
        if let Ok(Err(error)) = blocking.run(move || identity.save_progress()).await {
            pool.fault(&Fault::new(format!("cannot write identity.json: {error}")));
        }
    }
}

/// Starts to delete unused data: states that snapshots have replaced, and the records of users who
/// have moved to another shard.
///
/// The records of moved users are kept until their split has finished. Then the engine can drop
/// whole tables, which frees the disk at once. Returns `None` if there is nothing to delete.
fn delete_outdated(
    groups: &Groups,
    moved_users: &Arc<MovedUsers>,
    blocking: &Blocking,
) -> Option<JoinHandle<()>> {
    let replaced: Vec<_> =
        groups.all().filter(|group| group.store.has_outdated()).cloned().collect();

    // A user's records may be deleted only when both this replica and the membership group know
    // that the user has moved. Users move from the lowest hash up. The replica knows it for the
    // hashes below `kept_from`, and the membership group for those below the shard's range in
    // `map`, so the lower bound applies.
    let map = groups.membership.state().finished_map();
    let split = map.shards().filter_map(|id| {
        let group = groups.get(id).filter(|group| !group.integrity.forbids_deleting())?;
        let generation = group.store.generation();
        let below = groups.metas.ownership(id)?.kept_from.min(map.range(id).start);
        let deletion = Deletion { generation, below };
        moved_users.is_due(id, deletion).then(|| (Arc::clone(group), deletion))
    });
    let split: Vec<_> = split.collect();

    if replaced.is_empty() && split.is_empty() {
        return None;
    }

    let moved_users = Arc::clone(moved_users);
    Some(blocking.spawn(move || {
        for group in replaced {
            let _ = group.integrity.observe(group.store.delete_outdated());
        }
        for (group, deletion) in split {
            moved_users.delete(&group.store, &group.integrity, deletion);
        }
    }))
}

/// Deletes the records of users who have moved to another shard, and remembers the last deletion in
/// each shard.
#[derive(Default)]
struct MovedUsers(Mutex<BTreeMap<ShardId, Deletion>>);

/// A deletion of all users whose hash is less than `below`. Installing a snapshot starts a new
/// `generation` of the state, and a snapshot from before the split brings the deleted records back.
/// So the deletion is repeated for each generation.
#[derive(Clone, Copy)]
struct Deletion {
    generation: u64,
    below: u64,
}

impl MovedUsers {
    /// Whether `deletion` covers users that have not been deleted from this generation yet.
    fn is_due(&self, shard: ShardId, deletion: Deletion) -> bool {
        let deleted_below = match self.0.lock().get(&shard) {
            Some(last) if last.generation == deletion.generation => last.below,
            _ => Split::creating(shard).map_or(0, |split| split.range.start),
        };
        deletion.below > deleted_below
    }

    fn delete(&self, store: &ShardStore, integrity: &Integrity, deletion: Deletion) {
        // Check again, because this deletion may have waited a long time behind others. Meanwhile a
        // repair may have installed a snapshot from before the split, and replaying the log on top
        // of that snapshot needs these records.
        if integrity.forbids_deleting() || store.generation() != deletion.generation {
            return;
        }

        let deleted = store.delete_unused(&split::adopted_keys(deletion.below));
        if let Ok(true) = integrity.observe(deleted) {
            self.0.lock().insert(store.id(), deletion);
        }
    }
}

/// Deletes the expired idempotency records of the shards that this node leads. A shard deletes them
/// whenever it applies an entry. An idle shard applies none, so we propose an empty entry if
/// expired records are left.
async fn delete_expired(groups: &Groups) {
    let led = groups.shards.iter().filter(|shard| shard.group.raft_leader() == Some(groups.me));
    // Failures and timeouts are ignored, because the next round tries again.
    let batches = led.map(|shard| async move {
        if shard.has_expired().await {
            let _ = shard.batcher.submit_all(Vec::new(), Origin::default()).await;
        }
    });
    let _ = timeout(EVERY, join_all(batches)).await;
}

#[cfg(test)]
mod tests {
    use oncekey_storage::state::{MemoryState, StateEngine};

    use super::*;

    #[test]
    fn moved_users_are_deleted_once_from_each_generation_but_not_during_a_repair() {
        let engine = StateEngine::in_memory(&MemoryState::new(), 1 << 20);
        let store = engine.shard(ShardId::FIRST).unwrap();
        let below = 1 << 31;
        let key = split::adopted_keys(below).remove(0).start;
        store.commit(&[(key.clone(), Some(vec![1]))], b"header").unwrap();
        let has_record = || store.view().unwrap().get(&key).unwrap().is_some();
        let integrity = Integrity::new(ShardId::FIRST, FaultSink::default());
        let moved_users = MovedUsers::default();
        let deletion = || Deletion { generation: store.generation(), below };

        integrity.mark_damaged("a test has damaged it");
        moved_users.delete(&store, &integrity, deletion());
        assert!(has_record());
        integrity.mark_replaced();
        moved_users.delete(&store, &integrity, deletion());
        assert!(!has_record());
        assert!(!moved_users.is_due(store.id(), deletion()));

        store.stage().unwrap().install(b"header").unwrap();
        assert!(moved_users.is_due(store.id(), deletion()));
    }
}
