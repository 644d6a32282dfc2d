//! Tracks which other nodes refuse this node.
//!
//! Nodes recognize each other's disks by their *incarnation*, a random number that each new data
//! folder gets (ADR 6). We stop at once in three cases:
//!
//! - Our own replica of the membership says that we were removed.
//! - A member whose incarnation we know says that we were removed, or that we run on an old copy of
//!   our disk.
//! - Such a member has recorded a different incarnation for our node id, and a second node refuses
//!   us too.
//!
//! A refusal from a node whose incarnation we do not know counts for less. That node may belong to
//! another cluster of the same name, for example because it was started on a disk from before a
//! restore. Then each side refuses the other, and we can only assume that the side with more nodes
//! is the real cluster. So such refusals take effect only while more nodes refuse us than serve us,
//! and `membership::join` stops this node if that lasts.

use std::{collections::BTreeMap, time::Duration};

use oncekey_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{cluster::exclusion::Exclusion, environment::throttle::Throttle};

/// How long a refusal counts. A member that still refuses this node repeats its refusal within this
/// time.
const KEPT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Refusals {
    by: Mutex<BTreeMap<NodeId, (Exclusion, Instant)>>,
    warnings: Throttle,
}

impl Refusals {
    /// Notes that `node` refuses this one.
    pub(crate) fn record(&self, node: NodeId, why: Exclusion) {
        self.by.lock().insert(node, (why, Instant::now()));
        if self.warnings.is_due() {
            let by = self.recent();
            tracing::warn!(?by, "other nodes refuse this node");
        }
    }

    /// Notes that `node` serves this one.
    pub(crate) fn withdraw(&self, node: NodeId) {
        self.by.lock().remove(&node);
    }

    /// The refusals that still count.
    pub(crate) fn recent(&self) -> BTreeMap<NodeId, Exclusion> {
        let mut by = self.by.lock();
        by.retain(|_, (_, at)| at.elapsed() < KEPT);
        by.iter().map(|(node, (why, _))| (*node, *why)).collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_counts_until_its_node_serves_or_is_silent() {
        let refusals = Refusals::default();
        for node in [1, 1, 2].map(NodeId) {
            refusals.record(node, Exclusion::Removed);
        }
        assert_eq!(refusals.recent().len(), 2);
        refusals.withdraw(NodeId(1));
        assert_eq!(refusals.recent(), BTreeMap::from([(NodeId(2), Exclusion::Removed)]));
        advance(KEPT).await;
        assert!(refusals.recent().is_empty());
    }
}
