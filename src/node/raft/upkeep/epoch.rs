//! Finds out the cluster's epoch on a node that has no replica with users. The epoch increases with
//! each restore from a backup, and is unrelated to the Raft term.
//!
//! A node with replicas reads the epoch from them. A node without replicas needs the epoch too,
//! because every response carries it. And with `cluster.starts_from = "backup"`, the node serves
//! nobody until it knows that the restore is over. Such a node asks the first shard. That shard
//! owns the users with the highest hashes, who are restored last, so when it has finished, all
//! shards have.

use std::{sync::Arc, time::Duration};

use oncekey_state_machine::ShardOrigin;
use tokio::time::{Instant, sleep_until};

use crate::{membership::groups::Groups, requests::routing};

const CHECK_EVERY: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls the first shard for its [`ShardOrigin`], which says whether the shard is new or restored,
/// and in which epoch. Polling pauses while this node has a replica, and once the origin cannot
/// change any more. Runs until the node stops.
pub(crate) async fn poll_epoch(groups: Arc<Groups>) {
    // Whether the origin that was read last cannot change any more.
    let mut is_final = false;
    loop {
        sleep_until(groups.pool.ticks.next(CHECK_EVERY)).await;

        let first = groups.shards.first();
        let is_known = is_final && !groups.metas.status().is_being_restored;
        if is_known {
            continue;
        }
        let has_local_replica = groups.metas.has_any();
        if has_local_replica {
            continue;
        }
        let has_leader = first.group.routing_leader().is_some();
        if !has_leader {
            continue;
        }

        let read = routing::read_meta(&groups, first, Instant::now() + READ_TIMEOUT).await;
        let Ok(meta) = read else { continue };
        groups.metas.record_remote(meta.origin);
        is_final = match meta.origin {
            // A restore can begin only in a shard that has never been used.
            ShardOrigin::New => meta.is_used,
            ShardOrigin::BeingRestored { .. } => false,
            ShardOrigin::Restored { .. } => true,
        };
    }
}
