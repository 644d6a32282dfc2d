//! The members that refuse this node.
//!
//! If more members refuse this node than serve it, it answers no client and does not campaign. It stops only when a
//! quorum refuses it, so that one compromised member cannot stop it.

use std::{collections::BTreeMap, time::Duration};

use oncekey_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{cluster::exclusion::Exclusion, environment::throttle::Throttle};

/// How long a refusal counts. A member that still refuses this node repeats its refusal within this time.
const KEPT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Refusals {
    /// The last refusal from each [place](NodeId::place): one certificate can answer under several ids.
    by: Mutex<BTreeMap<NodeId, (Exclusion, Instant)>>,
    warnings: Throttle,
}

impl Refusals {
    /// Notes that `node` refuses this one.
    pub(crate) fn record(&self, node: NodeId, why: Exclusion) {
        self.by.lock().insert(node.place(), (why, Instant::now()));
        if self.warnings.is_due() {
            let by = self.recent();
            tracing::warn!(?by, "other nodes refuse this node; it stops if most of them do");
        }
    }

    /// Notes that `node` serves this one.
    pub(crate) fn withdraw(&self, node: NodeId) {
        self.by.lock().remove(&node.place());
    }

    /// The refusals that still count, by place.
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
    async fn a_member_refuses_once_whatever_its_id_until_it_serves_or_is_silent() {
        let refusals = Refusals::default();
        for node in [1, 1001, 2001, 2].map(NodeId) {
            refusals.record(node, Exclusion::Removed);
        }
        assert_eq!(refusals.recent().len(), 2);
        refusals.withdraw(NodeId(1001));
        assert_eq!(refusals.recent(), BTreeMap::from([(NodeId(2), Exclusion::Removed)]));
        advance(KEPT).await;
        assert!(refusals.recent().is_empty());
    }
}
