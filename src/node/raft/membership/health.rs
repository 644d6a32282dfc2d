//! Judges the health of nodes, which decides whether they may get replicas and whether their
//! replicas are rebuilt elsewhere.
//!
//! Every node judges this from its own pings, and nothing of it is replicated. Only the judgement
//! of the membership group's leader moves replicas. A wrong judgement causes a needless copy, but
//! is never unsafe, because voters change only through the group's own log. See ADR 25.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncekey_types::NodeId;

use crate::{
    liveness::timing::Timing,
    membership::{groups::Groups, usage::DiskUsage},
};

/// How far a node can be relied on. The variants are ordered from best to worst. A node is
/// unavailable while it does not answer, or while its disk hangs or is too full for more entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Health {
    #[default]
    Up,
    /// The node responds, but was lost not long ago. It gets a replica only if no other node can.
    Suspect,
    /// It has been unavailable for [`Timing::lost_after`], and gets no replica.
    Lost,
    /// It has been unavailable for [`Timing::repair_after_ms`], and its replicas are rebuilt.
    Dead,
    /// It has been unavailable for [`Timing::long_repair_after`].
    LongDead,
}

impl Health {
    fn after(unavailable_for: Duration, timing: Timing) -> Self {
        match unavailable_for {
            _ if unavailable_for >= timing.long_repair_after() => Self::LongDead,
            _ if unavailable_for >= timing.repair_after() => Self::Dead,
            _ if unavailable_for >= timing.lost_after() => Self::Lost,
            _ => Self::Up,
        }
    }
}

/// The health of all members at one moment. A node that is not listed is up.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ClusterHealth {
    pub(crate) nodes: BTreeMap<NodeId, Health>,
    pub(crate) usage: DiskUsage,
}

impl ClusterHealth {
    pub(crate) fn observe(groups: &Groups, usage: DiskUsage) -> Self {
        let peers = groups.liveness.peers();
        let health = |node| match Health::after(peers.unavailable_for(node), peers.timing) {
            Health::Up if peers.is_suspect(node) => (node, Health::Suspect),
            health => (node, health),
        };
        let nodes = groups.pool.others().into_keys().map(health).collect();
        let voters = groups.membership.group.members().voters;
        Self { nodes, usage }.with_grace(&groups.membership.state().paused, &voters)
    }

    /// Downgrades dead nodes to lost ones if their absence has another explanation, so that their
    /// replicas are not rebuilt yet.
    ///
    /// There are two such explanations:
    ///
    /// - The node is `paused`, so an operator is working on it.
    /// - Half or more of the membership group's `voters` are unavailable or have only just
    ///   returned. Then either the observing node was cut off or the whole cluster was down, and
    ///   the nodes that are still missing get time to return as well.
    fn with_grace(mut self, paused: &BTreeSet<NodeId>, voters: &BTreeSet<NodeId>) -> Self {
        let steady = voters.iter().filter(|voter| self.of(**voter) == Health::Up).count();
        let follows_outage = 2 * steady <= voters.len();
        for (node, health) in &mut self.nodes {
            if follows_outage || paused.contains(node) {
                *health = Health::Lost.min(*health);
            }
        }
        self
    }

    /// Returns the health as it will be once the suspect nodes have stayed up for long enough.
    pub(crate) fn without_suspects(&self) -> Self {
        let mut health = self.clone();
        health.nodes.retain(|_, health| *health != Health::Suspect);
        health
    }

    /// Returns the health as if only the dead nodes were down, and all disks had room.
    pub(crate) fn only_dead(&self) -> Self {
        let mut nodes = self.nodes.clone();
        nodes.retain(|_, health| *health >= Health::Dead);
        Self { nodes, usage: DiskUsage::default() }
    }

    pub(crate) fn of(&self, node: NodeId) -> Health {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// Whether `node` is lost or dead.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.of(node) >= Health::Lost
    }
}

#[cfg(test)]
mod tests {
    use super::{Health::*, *};

    fn excused(nodes: [Health; 3], paused: &[u64]) -> Vec<Health> {
        let nodes: BTreeMap<_, _> = (1..).map(NodeId).zip(nodes).collect();
        let voters = nodes.keys().copied().collect();
        let paused = paused.iter().copied().map(NodeId).collect();
        let health = ClusterHealth { nodes, usage: DiskUsage::default() };
        health.with_grace(&paused, &voters).nodes.into_values().collect()
    }

    #[test]
    fn by_default_a_node_is_dead_after_five_minutes() {
        let after = |seconds| Health::after(Duration::from_secs(seconds), Timing::default());
        let expected = [Up, Lost, Lost, Dead, Dead, LongDead];
        assert_eq!([14, 15, 299, 300, 1799, 1800].map(after), expected);
    }

    #[test]
    fn no_node_is_dead_while_it_is_paused_or_just_after_an_outage() {
        assert_eq!(excused([Up, Up, Dead], &[1]), [Up, Up, Dead]);
        assert_eq!(excused([Up, Up, LongDead], &[3]), [Up, Up, Lost]);
        assert_eq!(excused([Up, Suspect, Dead], &[]), [Up, Suspect, Lost]);
    }
}
