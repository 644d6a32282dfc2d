//! Why a node may not take part in its cluster any more, and what an operator should do.

use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};

/// Why the cluster refuses a node. Variants are serialized by position and by name, so never
/// reorder or rename them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exclusion {
    /// The node had another disk before.
    DiskMismatch,
    /// The node was removed from the cluster.
    Removed,
    /// The node's disk was restored from an old copy.
    DiskRolledBack,
}

impl Exclusion {
    pub(crate) fn advice(self, node: NodeId) -> String {
        let advice = match self {
            Self::DiskMismatch => format!(
                "node {node} was a member with another disk. If that disk still exists, mount it. If it is \
                 lost, the node must not vote under its old id: give it an empty disk and a new node id, \
                 and replace node {node} with it"
            ),
            Self::Removed => format!(
                "node {node} was removed from the cluster; to join again, its machine needs an empty disk \
                 and a new node id"
            ),
            Self::DiskRolledBack => format!(
                "the disk of node {node} was rolled back, for example by restoring an old copy; such a \
                 node must not vote under its old id: give it an empty disk and a new node id, and \
                 replace node {node} with it"
            ),
        };
        format!("{advice}. With cluster.admission = \"certificate\", an empty disk is enough")
    }
}
