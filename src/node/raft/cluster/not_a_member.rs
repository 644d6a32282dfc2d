//! Why a node is not a member of a cluster, and what an operator should do.

use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::cluster::{exclusion::Exclusion, version::VersionRefusal};

/// Why a node is not a member. The messages are for logs and operators.
///
/// The variants are ordered from least to most informative. If members give different reasons, the
/// node shows the greatest.
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, thiserror::Error,
)]
#[non_exhaustive]
pub enum NotAMember {
    /// The node's disk has never been part of a cluster.
    #[error(
        "node {0} belongs to no cluster, and its data directory is empty. To form a new cluster, start \
         its nodes and run `oncekey cluster init` once. If this node should have data, stop it and \
         check that its disk is mounted"
    )]
    NoCluster(NodeId),
    #[error(
        "node {0} has asked to join a cluster. Admit it with `oncekey cluster join {0}`; or with \
         `oncekey cluster replace OLD {0}`, in place of a lost node"
    )]
    Joining(NodeId),
    #[error(
        "node {0} cannot join, because the membership has no leader. If most of its voters are \
         down, start them with their disks. If these are lost, make a new cluster (docs/operate/recovery.md)"
    )]
    NoLeader(NodeId),
    #[error(
        "node {node} has the same certificate as node {member}, which is running or has just \
         stopped. If both run, stop one. If node {member} is lost, node {node} soon replaces it"
    )]
    SameCertificate { node: NodeId, member: NodeId },
    #[error("{0}")]
    Version(VersionRefusal),
    /// More members refuse the node than accept it.
    #[error("other nodes refuse this one, and its log names them. If they are right: {advice}", advice = .1.advice(*.0))]
    Refused(NodeId, Exclusion),
}
