//! Raises the number of replicas. That cannot be undone, so it is refused unless it helps.

use std::collections::BTreeMap;

use oncekey_types::NodeId;

use super::{ClusterRefusal, ClusterResult, ClusterState};

impl ClusterState {
    pub(super) fn raise_replicas(&mut self, replicas: u16) -> ClusterResult {
        let before = self.cluster.as_ref().ok_or(ClusterRefusal::NotFormed)?.replicas;
        if replicas < before {
            return Err(ClusterRefusal::FewerReplicas(before));
        }
        if replicas > before && replicas.is_multiple_of(2) {
            return Err(ClusterRefusal::EvenReplicas(replicas));
        }

        // Node ids with the same `place` share a certificate, and only one of them may vote in a
        // group.
        let nodes = self.voters_possible(1, NodeId::place);
        if nodes < replicas.into() {
            return Err(ClusterRefusal::TooManyReplicas { nodes, replicas });
        }

        let depends_on_one_region = self.concentrates(replicas, |node| self.region(node));
        let depends_on_one_zone = self.concentrates(replicas, |node| self.location(node));
        if depends_on_one_region || depends_on_one_zone {
            return Err(ClusterRefusal::ConcentratedReplicas(replicas));
        }

        self.cluster.as_mut().ok_or(ClusterRefusal::NotFormed)?.replicas = replicas;
        self.drop_needless_splits();
        Ok(())
    }

    /// Whether a shard can survive the loss of any one failure domain now, but could not with this
    /// many `replicas`. `domain` maps a node to its region or zone.
    fn concentrates<D: Ord>(&self, replicas: u16, domain: impl Fn(NodeId) -> D) -> bool {
        // A group survives the loss of any domain if it can be placed with only a minority of its
        // voters in each.
        let survives =
            |voters: usize| self.voters_possible(voters.saturating_sub(1) / 2, &domain) >= voters;
        survives(self.replicas().into()) && !survives(replicas.into())
    }

    /// How many voters the voting regions can hold, with at most `limit` in each `domain`.
    fn voters_possible<D: Ord>(&self, limit: usize, domain: impl Fn(NodeId) -> D) -> usize {
        let mut counts = BTreeMap::<D, usize>::new();
        for node in self.active().filter(|node| !self.is_outside(*node)) {
            *counts.entry(domain(node)).or_default() += 1;
        }
        counts.into_values().map(|count| count.min(limit)).sum()
    }
}
