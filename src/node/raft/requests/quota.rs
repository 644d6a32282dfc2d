//! Keeps disks from filling up, as etcd's space quota does.
//!
//! Each disk has a reserve of free space that uploads must not use up, and each reply to a ping
//! says whether the sender is down to that reserve. So the node that receives an upload can refuse
//! it before it is forwarded or proposed. A node that is not healthy leaves that to the leader,
//! which refuses the upload as it does under overload. Unlike etcd's alarm, this condition is
//! neither stored nor replicated, and the refusals end as soon as there is space again.
//!
//! One full disk must be no worse than a dead node. So an upload is refused only if the shard's
//! quorum depends on a full voter. Otherwise that voter goes on using its reserve. When half of the
//! reserve is gone, the voter takes no more entries ([`Groups::is_out_of_space`]). It catches up
//! when it has space again, or its replicas are rebuilt elsewhere like those of a dead node.

use std::{sync::Arc, time::Duration};

use oncekey_state_machine::command::Command;
use oncekey_types::{NodeId, ShardId};
use tokio::time::sleep_until;

use crate::{membership::groups::Groups, requests::error::SubmitError};

const RECLAIM_EVERY: Duration = Duration::from_millis(500);
/// A rough upper bound for the memtables of all shards together.
const UNFLUSHED_MAX_BYTES: u64 = 64 << 20;

/// Refuses a `command` that adds keys while `shard` needs a voter that has no room for them.
pub(crate) fn check(groups: &Groups, shard: ShardId, command: &Command) -> Result<(), SubmitError> {
    if !command.adds_keys() {
        return Ok(());
    }

    let cluster = groups.membership.state();
    let Some(placement) = cluster.shards.get(&shard) else { return Ok(()) };
    let voters = &placement.current.voters;

    let is_own_disk_full = groups.disk.is_in_reserve();
    let is_full = |voter: &&NodeId| match **voter {
        voter if voter == groups.me => is_own_disk_full,
        voter => groups.liveness.peers().is_in_reserve(voter),
    };
    let Some(full) = voters.iter().find(is_full) else { return Ok(()) };

    let can_store = |voter: &&NodeId| match **voter {
        voter if voter == groups.me => !is_own_disk_full && groups.fitness().is_healthy(),
        voter => groups.liveness.peers().can_store(voter),
    };
    if 2 * voters.iter().filter(can_store).count() > voters.len() {
        return Ok(());
    }
    Err(SubmitError::DiskFull(*full))
}

/// Flushes all groups frequently while disk space is short, for two reasons. Uploaded keys take no
/// space in the state engine until they are flushed, so without a flush we would go on accepting
/// more than fits. And an idle shard would otherwise not free the space of its deleted keys.
pub(crate) async fn reclaim(groups: Arc<Groups>) {
    loop {
        sleep_until(groups.pool.ticks.next(RECLAIM_EVERY)).await;
        let space = groups.disk.space();
        if space.free >= space.headroom() + UNFLUSHED_MAX_BYTES {
            continue;
        }

        let intact = groups.all().filter(|group| !group.integrity.is_damaged());
        let intact: Vec<_> = intact.cloned().collect();
        for group in intact {
            let blocking = group.blocking.clone();
            // `observe` handles an error: it starts a repair or stops the node.
            let _ = blocking.run(move || group.integrity.observe(group.store.reclaim())).await;
        }
    }
}

/// Waits until the free space on this node's disk is down to the reserve.
pub(crate) async fn reserve_reached(groups: &Groups) {
    while !groups.disk.is_in_reserve() {
        sleep_until(groups.pool.ticks.next(RECLAIM_EVERY)).await;
    }
}
