//! The epochs of this node's shards, from which it derives the epoch of the cluster.

use std::collections::BTreeMap;

use oncekey_state_machine::{EpochSignature, ShardOrigin};
use oncekey_types::{Epoch, ShardId};
use parking_lot::RwLock;

/// The origins of those shards whose state this node has.
#[derive(Default)]
pub(crate) struct ShardOrigins {
    known: RwLock<Known>,
}

#[derive(Default)]
struct Known {
    shards: BTreeMap<ShardId, ShardOrigin>,
    status: EpochStatus,
}

/// The epoch of a cluster, as one of its nodes knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EpochStatus {
    /// The highest epoch of the node's shards; none while it has no state.
    pub epoch: Option<Epoch>,
    /// The operator's signature of that epoch, if the cluster was restored with one.
    pub signature: Option<EpochSignature>,
    /// Whether a shard is being restored from a backup and answers no requests.
    pub is_being_restored: bool,
}

impl ShardOrigins {
    /// `origin` is none for a replica that was discarded.
    pub(crate) fn record(&self, shard: ShardId, origin: Option<ShardOrigin>) {
        let mut known = self.known.write();
        known.shards.remove(&shard);
        known.shards.extend(origin.map(|origin| (shard, origin)));
        let newest = known.shards.values().copied().max_by_key(|origin| origin.epoch());
        known.status = EpochStatus {
            epoch: newest.map(ShardOrigin::epoch),
            signature: newest.and_then(ShardOrigin::epoch_signature),
            is_being_restored: known.shards.values().any(|origin| origin.is_being_restored()),
        };
    }

    pub(crate) fn status(&self) -> EpochStatus {
        self.known.read().status
    }
}
