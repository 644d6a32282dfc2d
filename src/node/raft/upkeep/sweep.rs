//! Runs the [sweeps](oncekey_state_machine::sweep) of the shards that this node leads, which delete
//! the used keys of erased accounts.

use std::{sync::Arc, time::Duration};

use oncekey_state_machine::{command::Command, outcome::Outcome, sweep::Sweeper};
use tokio::time::{sleep_until, timeout};

use crate::{
    environment::fault::BoxError,
    membership::groups::Groups,
    replication::records::Records,
    shard::{handle::Shard, queue::Origin},
};

/// A sweep flushes its shard's memtable, so it collects the erasures of this period.
const EVERY: Duration = Duration::from_secs(10);
/// A leader without a quorum may never learn the outcome of a command. It must not keep its view
/// open for that long, nor hold up the other shards.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Sweeps one shard after the other, until the node stops.
pub(crate) async fn run(groups: Arc<Groups>) {
    loop {
        sleep_until(groups.pool.ticks.next(EVERY)).await;

        let shards: Vec<_> = groups.shards.iter().cloned().collect();
        for shard in shards {
            let is_leader = shard.group.raft_leader() == Some(groups.me);
            if is_leader
                && shard.is_sweep_due().await
                && let Err(error) = sweep(&shard).await
            {
                // If this is a fault, `report` has already raised it, which stops the node.
                let _ = shard.group.integrity.report(&*error);
            }
        }
    }
}

/// Sweeps `shard`. If a command fails, the next round or the next leader begins again.
async fn sweep(shard: &Shard) -> Result<(), BoxError> {
    let group = &shard.group;
    let store = group.store.clone();
    let open = move || -> Result<_, BoxError> {
        let view = store.view()?;
        Ok(Sweeper::of(&Records(&view))?.map(|sweeper| (view, sweeper)))
    };
    let Some((mut view, mut sweeper)) = group.blocking.run(open).await?? else { return Ok(()) };

    loop {
        let read = move || (sweeper.next(&Records(&view)), view, sweeper);
        let next;
        (next, view, sweeper) = group.blocking.run(read).await?;
        let Some(next) = next? else { return Ok(()) };

        let applied =
            timeout(COMMAND_TIMEOUT, shard.batcher.submit(Command::Sweep(next), Origin::default()));
        if !matches!(applied.await, Ok(Ok((Outcome::Swept, _)))) {
            return Ok(());
        }
    }
}
