//! Finds the erased accounts whose used keys no sweep has deleted yet.

use anyhow::Result;
use oncekey_raft::Node;
use oncekey_state_machine::{Kind, snapshot::records_of};
use tokio::runtime;

use crate::world::World;

/// Counts their marks in all replicas.
pub(crate) fn unswept(world: &World) -> Result<usize> {
    // The reads wait for simulated disks, which needs a clock outside the hosts.
    let runtime =
        runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let nodes = world.members().into_iter().filter_map(|id| world.node(id));
    nodes.map(|node| runtime.block_on(marks(&node))).sum()
}

async fn marks(node: &Node) -> Result<usize> {
    let mut count = 0;
    for replica in Vec::from_iter(node.local_replicas()) {
        let mut hashes = replica.hashes;
        while !hashes.is_empty() {
            let mut backup = node.backup_replica(hashes).await?;
            hashes.end = backup.start();
            while let Some((chunk, rest)) = backup.next_chunk().await? {
                let records = records_of(&chunk)?;
                count +=
                    records.iter().filter(|(key, _)| Kind::of(key) == Some(Kind::Unswept)).count();
                backup = rest;
            }
        }
    }
    Ok(count)
}
