//! Which nodes hold the replicas of a group, as voters or as learners.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};

/// Which nodes hold a shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Placement {
    /// The replicas after the last finished change.
    pub(crate) current: Replicas,
    /// The replicas after the change that is in progress.
    pub(crate) target: Option<Replicas>,
    /// The nodes that an abandoned move was going to add as voters. A move is abandoned when
    /// another one replaces it. Finishing a move clears this set.
    ///
    /// The membership group learns only afterwards that a shard has changed its voters, so an
    /// abandoned move may have taken effect. The shard may then need the votes of these nodes, and
    /// one of them may lead it. But they may just as well have no replica at all.
    pub(crate) possible_voters: BTreeSet<NodeId>,
}

/// The members of a Raft group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Replicas {
    pub(crate) voters: BTreeSet<NodeId>,
    /// Learners get the log, but never vote, lead, or count towards a quorum.
    pub(crate) learners: BTreeSet<NodeId>,
}

/// For each node, the sum of the weights of the shards that it holds, or of those that it leads. A
/// shard's weight is proportional to its range of user hashes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Load(BTreeMap<NodeId, u16>);

impl Load {
    pub(crate) fn add(&mut self, node: NodeId, weight: u16) {
        *self.0.entry(node).or_default() += weight;
    }

    pub(crate) fn of(&self, node: NodeId) -> u16 {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// The load of `node` minus that of `other`.
    pub(crate) fn gap(&self, node: NodeId, other: NodeId) -> i32 {
        i32::from(self.of(node)) - i32::from(self.of(other))
    }
}

impl Replicas {
    pub(crate) fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self { voters: voters.into_iter().collect(), learners: BTreeSet::new() }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

impl Placement {
    /// A placement without a change in progress.
    pub(crate) fn new(current: Replicas) -> Self {
        Self { current, ..Self::default() }
    }

    /// The replicas after the change that is in progress, or the current ones.
    pub(crate) fn wanted(&self) -> &Replicas {
        self.target.as_ref().unwrap_or(&self.current)
    }

    /// Begins a change to the replicas `to`, in place of the one that is in progress.
    pub(crate) fn move_to(&mut self, to: Replicas) {
        let added = &self.wanted().voters - &self.current.voters;
        self.possible_voters.extend(added);
        self.target = Some(to);
    }

    /// Whether the change that is in progress adds or removes a voter.
    pub(crate) fn changes_voters(&self) -> bool {
        self.wanted().voters != self.current.voters
    }

    /// Whether the change that is in progress copies a replica to `node`.
    pub(crate) fn adds(&self, node: NodeId) -> bool {
        self.wanted().contains(node) && !self.current.contains(node)
    }

    /// The nodes to which the change that is in progress copies a replica.
    pub(crate) fn added(&self) -> impl Iterator<Item = NodeId> {
        self.wanted().all().filter(|node| self.adds(*node))
    }

    /// The nodes that have a replica, or are getting one.
    pub(crate) fn holders(&self) -> BTreeSet<NodeId> {
        self.current.all().chain(self.wanted().all()).collect()
    }

    /// Whether `node` has a replica, may have one or will have one.
    pub(crate) fn includes(&self, node: NodeId) -> bool {
        self.current.contains(node)
            || self.wanted().contains(node)
            || self.possible_voters.contains(&node)
    }
}
