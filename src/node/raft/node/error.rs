//! The error of starting a node.

use oncekey_types::ShardId;

use crate::{cluster::identity::OpenError, environment::fault::is_disk_full};

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The data folder is in use, or its identity file cannot be read or written.
    #[error("{0}")]
    Identity(String),
    /// The node may not take part with this disk any more.
    #[error("{0}")]
    Excluded(String),
    #[error(
        "cannot open the write-ahead log: {0}; see docs/operate/runbook.md#node-does-not-start"
    )]
    Log(String),
    #[error("cannot open the state: {0}; see docs/operate/runbook.md#node-does-not-start")]
    State(String),
    /// The listener for other nodes cannot be opened.
    #[error("cannot listen for peers on {address}: {source}")]
    Listen { address: std::net::SocketAddr, source: std::io::Error },
    /// The configuration is invalid, or names a data folder that does not fit it or this program.
    #[error("{0}")]
    Config(String),
    #[error(
        "cannot start shard {shard}: {reason}; see docs/operate/runbook.md#node-does-not-start"
    )]
    Shard { shard: ShardId, reason: String },
}

impl From<OpenError> for StartError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Unusable(reason) => Self::Identity(reason),
            OpenError::Mismatch(reason) => Self::Config(reason),
            OpenError::Excluded(advice) => Self::Excluded(advice),
            OpenError::Damaged { .. } => Self::Excluded(error.to_string()),
        }
    }
}

impl StartError {
    /// Whether the disk or its content caused the error, so that restarting the node will not help.
    pub fn is_fault(&self) -> bool {
        match self {
            Self::Excluded(_) => true,
            Self::Log(reason) | Self::State(reason) | Self::Shard { reason, .. } => {
                !is_disk_full(reason)
            }
            Self::Identity(_) | Self::Listen { .. } | Self::Config(_) => false,
        }
    }
}
