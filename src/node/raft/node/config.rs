//! The configuration of a node.

use std::collections::BTreeMap;
use std::{net::SocketAddr, path::PathBuf};

use oncekey_state_machine::{ClusterVersion, command::Policy};
use oncekey_storage::state::EngineKind;
use oncekey_types::NodeId;

use crate::{
    cluster::{
        identity,
        member::{Location, Member, Protocols},
    },
    environment::Environment,
    liveness::timing::Timing,
    node::error::StartError,
};

/// The configuration of a node. The server reads it from files, flags and the environment.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The configured id of the node, also called its [place](NodeId::place). If the node's disk is
    /// replaced, it may vote under a new id that is derived from this one.
    pub node: NodeId,
    /// The name of the cluster. Nodes of another cluster are refused.
    pub cluster: String,
    pub data_dir: PathBuf,
    /// Where to listen for other nodes.
    pub peer_listen: SocketAddr,
    /// The addresses at which other nodes and clients reach this node.
    pub me: Member,
    /// The peer addresses of the cluster to join, or of the nodes with which an operator bootstraps
    /// a new one. This node's own address may be among them.
    pub join: Vec<String>,
    /// Whether a node with a valid certificate may join without an operator's approval. This node
    /// applies the setting when it joins, and to other nodes while it leads the membership group.
    pub admits_by_certificate: bool,
    pub location: Location,
    pub engine: EngineKind,
    /// The size of the state engine's cache in bytes.
    pub state_cache_bytes: u64,
    /// The limits that apply to every batch that this node proposes.
    pub policy: Policy,
    /// Settings that must be the same on all nodes, by name. The node only includes them in its
    /// report, so that they can be compared.
    pub shared_settings: BTreeMap<String, String>,
    /// Versions of the peer protocol that the node speaks.
    pub protocols: Protocols,
    /// The highest cluster version that the node supports. Only tests set a value other than
    /// [`ClusterVersion::SUPPORTED`].
    pub supported_version: ClusterVersion,
    /// The timeouts for detecting failed nodes, and the delays before the cluster reacts by itself.
    pub timing: Timing,
    /// The size of a segment of the write-ahead log. On a small disk, the node uses smaller
    /// segments.
    pub wal_segment_bytes: u64,
    /// The number of log entries after which a shard's state is made durable and its log purged.
    pub log_entries_max: u64,
    pub environment: Environment,
}

impl NodeConfig {
    /// Returns whether the data directory has been part of a cluster. It only reads, so it is safe
    /// to call while the node runs.
    ///
    /// # Errors
    ///
    /// Fails if the node would refuse to start on this directory. The message tells the operator
    /// why, and what to do.
    pub fn has_data(&self) -> Result<bool, StartError> {
        if self.data_dir.exists() {
            oncekey_storage::disk::DiskSpace::check_measurable(&self.data_dir)
                .map_err(|error| StartError::Config(error.to_string()))?;
        }
        Ok(identity::has_data(&self.data_dir, &self.cluster, self.node, self.supported_version)?)
    }
}
