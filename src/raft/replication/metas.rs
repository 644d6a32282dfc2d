//! What this node's replicas say about their shards, for tasks that must not wait for the disk. The epoch of the
//! cluster follows from it.

use std::collections::BTreeMap;

use oncekey_state_machine::{EpochSignature, Ownership, ShardOrigin, outcome::ShardMeta};
use oncekey_types::{Epoch, ShardId};
use parking_lot::RwLock;

/// The origins and the ranges of those shards whose state this node has.
#[derive(Default)]
pub(crate) struct ShardMetas {
    known: RwLock<Known>,
}

#[derive(Default)]
struct Known {
    shards: BTreeMap<ShardId, (ShardOrigin, Ownership)>,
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

impl ShardMetas {
    /// `meta` is none for a replica that was discarded.
    pub(crate) fn record(&self, shard: ShardId, meta: Option<ShardMeta>) {
        let mut known = self.known.write();
        known.shards.remove(&shard);
        // The target of a split does not know the epoch before it has users.
        let meta = meta.filter(|meta| !meta.ownership.owned.is_empty());
        known.shards.extend(meta.map(|meta| (shard, (meta.origin, meta.ownership))));
        let origins = || known.shards.values().map(|(origin, _)| *origin);
        let newest = origins().max_by_key(|origin| origin.epoch());
        known.status = EpochStatus {
            epoch: newest.map(ShardOrigin::epoch),
            signature: newest.and_then(ShardOrigin::epoch_signature),
            is_being_restored: origins().any(ShardOrigin::is_being_restored),
        };
    }

    pub(crate) fn status(&self) -> EpochStatus {
        self.known.read().status
    }

    /// None if this node has no replica of `shard`, or one without users.
    pub(crate) fn ownership(&self, shard: ShardId) -> Option<Ownership> {
        self.known.read().shards.get(&shard).map(|(_, ownership)| *ownership)
    }
}
