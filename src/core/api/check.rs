//! Checking the integrity of all replicas, on the admin listener.

use oncekey_types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

/// `POST` [`CLUSTER_CHECK`](crate::path::CLUSTER_CHECK): have every node scrub its replicas now.
/// The reply is a [`CheckStatus`] and comes at once. Repeat the request with the same `id` until
/// all nodes have finished.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Check {
    /// A random number that identifies the check. An unknown number starts a check, or joins the
    /// one that is already running.
    pub id: i64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckStatus {
    /// All members, in the order of their ids.
    pub nodes: Vec<NodeCheck>,
}

impl CheckStatus {
    pub fn is_running(&self) -> bool {
        self.nodes.iter().any(|node| node.running)
    }

    /// Whether every node has finished, and has found all its replicas intact.
    pub fn has_passed(&self) -> bool {
        let mut replicas = self.nodes.iter().flat_map(|node| &node.replicas);
        self.nodes.iter().all(|node| !node.running && node.error.is_none())
            && replicas.all(|replica| replica.result == CheckResult::Intact)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeCheck {
    pub node: NodeId,
    /// A human-readable reason why the node has not answered.
    pub error: Option<String>,
    pub running: bool,
    pub bytes_read: u64,
    /// An estimate of `bytes_read` at the end.
    pub bytes_expected: u64,
    /// The replicas that are done.
    pub replicas: Vec<ReplicaCheck>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReplicaCheck {
    /// None for the replica of the membership.
    pub shard: Option<ShardId>,
    pub result: CheckResult,
    /// A human-readable reason why the replica is not intact.
    pub reason: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum CheckResult {
    /// The replica's files and records match their checksums, and a majority of the voters has the
    /// same records.
    Intact,
    /// The replica is damaged, and its node has begun to repair it.
    Damaged,
    /// The check could not determine whether the replica is intact. Results of later versions are
    /// read as this.
    #[serde(other)]
    Inconclusive,
}
