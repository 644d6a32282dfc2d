//! The metadata of this node's replicas, cached for tasks that must not wait for the disk.
//!
//! It includes each shard's *origin*, which says whether the shard is new or was restored from a
//! backup. From the origins the node derives the cluster's *epoch*, which increases with each
//! restore.

use std::{collections::BTreeMap, iter};

use oncekey_state_machine::{EpochSignature, NetCount, Ownership, ShardOrigin, outcome::ShardMeta};
use oncekey_types::{BackupId, Epoch, ShardId};
use parking_lot::RwLock;

/// The origins and the ranges of those shards whose state this node has.
#[derive(Default)]
pub(crate) struct ShardMetas {
    known: RwLock<Known>,
}

#[derive(Default)]
struct Known {
    shards: BTreeMap<ShardId, (ShardOrigin, Ownership)>,
    counts: BTreeMap<ShardId, NetCount>,
    status: EpochStatus,
}

/// The epoch of a cluster, as one of its nodes knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EpochStatus {
    /// The highest epoch that the node has seen since it started, if any.
    pub epoch: Option<Epoch>,
    /// The operator's signature of that epoch, if the cluster was restored with one.
    pub signature: Option<EpochSignature>,
    /// The backup from which the cluster was restored.
    pub backup: Option<BackupId>,
    /// Whether a shard is being restored from a backup and answers no requests.
    pub is_being_restored: bool,
}

impl EpochStatus {
    /// Updates the status from the `origins` of shards.
    ///
    /// The epoch never decreases, even when the node's last replica moves away, or while a new
    /// replica applies entries from before a restore.
    fn update(&mut self, origins: &(impl Iterator<Item = ShardOrigin> + Clone)) {
        let Some(newest) = origins.clone().max_by_key(|origin| origin.epoch()) else { return };
        if self.epoch < Some(newest.epoch()) {
            self.epoch = Some(newest.epoch());
            self.signature = newest.epoch_signature();
            self.backup = newest.backup();
        }
        self.is_being_restored = origins.clone().any(ShardOrigin::is_being_restored);
    }
}

impl ShardMetas {
    /// Caches the metadata of `shard`. `meta` is `None` if this node has no state of it.
    pub(crate) fn record(&self, shard: ShardId, meta: Option<ShardMeta>) {
        let mut known = self.known.write();
        known.shards.remove(&shard);
        // The target of a split does not know the epoch before it has users.
        if let Some(meta) = meta
            && !meta.ownership.owned.is_empty()
        {
            known.shards.insert(shard, (meta.origin, meta.ownership));
        }

        let Known { shards, status, .. } = &mut *known;
        status.update(&shards.values().map(|(origin, _)| *origin));
    }

    /// Caches the counts of `shard`. `count` is `None` if this node has no state of it.
    pub(crate) fn record_count(&self, shard: ShardId, count: Option<NetCount>) {
        let mut known = self.known.write();
        match count {
            Some(count) => known.counts.insert(shard, count),
            None => known.counts.remove(&shard),
        };
    }

    /// None if this node has no state of `shard`.
    pub(crate) fn count(&self, shard: ShardId) -> Option<NetCount> {
        self.known.read().counts.get(&shard).copied()
    }

    /// Notes the origin of a shard that was read from another node. It is ignored if this node has
    /// a replica with users, whose own origin is used instead.
    pub(crate) fn record_remote(&self, origin: ShardOrigin) {
        let mut known = self.known.write();
        if known.shards.is_empty() {
            known.status.update(&iter::once(origin));
        }
    }

    /// Whether this node has a replica with users.
    pub(crate) fn has_any(&self) -> bool {
        !self.known.read().shards.is_empty()
    }

    pub(crate) fn status(&self) -> EpochStatus {
        self.known.read().status
    }

    /// None if this node has no replica of `shard`, or one without users.
    pub(crate) fn ownership(&self, shard: ShardId) -> Option<Ownership> {
        self.known.read().shards.get(&shard).map(|(_, ownership)| *ownership)
    }
}
