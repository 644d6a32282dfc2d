//! Our types for openraft.

use std::{collections::BTreeSet, fmt, ops::Range};

use bytes::Bytes;
use oncekey_state_machine::outcome::Outcome;
use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::cluster::{member::Member, state::ClusterResult};

/// An encoded [`Batch`](oncekey_state_machine::command::Batch), or a command of the membership,
/// with the claims on its outcomes. These exist only in the memory of the leader that proposes it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Bytes", into = "Bytes")]
pub(crate) struct Proposal(pub(crate) Bytes, pub(crate) Vec<Claim>);

impl From<Bytes> for Proposal {
    fn from(bytes: Bytes) -> Self {
        Self(bytes, Vec::new())
    }
}

impl From<Proposal> for Bytes {
    fn from(proposal: Proposal) -> Self {
        proposal.0
    }
}

/// Identifies commands that a node has forwarded together, once. It is random, so that no other
/// node and no earlier process has used it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Ticket([u8; 16]);

impl Ticket {
    pub(crate) fn random() -> Self {
        Self(rand::random())
    }
}

/// The positions that the commands with a `ticket` have in their entry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) ticket: Ticket,
    pub(crate) commands: Range<usize>,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The result of an entry.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) enum EntryResult {
    /// The entry has no commands, or this replica has skipped it and does not know their outcomes.
    #[default]
    Nothing,
    /// The outcomes of a batch in the order of its commands, and when this node began and finished
    /// applying it.
    Outcomes(Vec<Outcome>, #[serde(skip)] Option<(Instant, Instant)>),
    /// Whether the membership group has accepted a command.
    Decided(ClusterResult),
}

impl fmt::Display for EntryResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing => f.write_str("nothing"),
            Self::Outcomes(outcomes, _) => write!(f, "{} outcomes", outcomes.len()),
            Self::Decided(Ok(())) => f.write_str("decided"),
            Self::Decided(Err(refusal)) => write!(f, "refused: {refusal}"),
        }
    }
}

impl fmt::Debug for EntryResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

openraft::declare_raft_types!(
    pub(crate) TypeConfig:
        D = Proposal,
        R = EntryResult,
        NodeId = NodeId,
        Node = Member,
);

pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// Whether the voters that pass `test` are a majority in each set of `voter_sets`.
pub(crate) fn is_quorum(test: impl Fn(NodeId) -> bool, voter_sets: &[BTreeSet<NodeId>]) -> bool {
    voter_sets
        .iter()
        .all(|voters| 2 * voters.iter().filter(|voter| test(**voter)).count() > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_more_than_half_before_and_after_a_change() {
        let set = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let of = |nodes: &[u64], quorums: &[_]| is_quorum(|node| nodes.contains(&node.0), quorums);
        assert!(of(&[1], &[set(&[1])]));
        assert!(!of(&[1], &[set(&[1, 2])]));
        assert!(of(&[1, 3], &[set(&[1, 2, 3])]));
        assert!(!of(&[1, 4], &[set(&[1, 2, 3])]));
        let change = [set(&[1, 2, 3]), set(&[3, 4, 5])];
        assert!(!of(&[1, 2], &change));
        assert!(!of(&[3, 4], &change));
        assert!(of(&[1, 3, 4], &change));
    }
}
