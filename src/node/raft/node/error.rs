//! Errors of starting a node and of requests.

use oncekey_types::{NodeId, ShardId};

use crate::{cluster::identity::OpenError, environment::fault::Fault};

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
            Self::Excluded(_) | Self::Log(_) | Self::State(_) | Self::Shard { .. } => true,
            Self::Identity(_) | Self::Listen { .. } | Self::Config(_) => false,
        }
    }
}

/// Why a command or a query has no result. If the state machine refuses a command, that is an
/// outcome and not an error.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubmitError {
    /// The outcome is unknown, usually because no leader with a quorum answered in time. The
    /// command may have been applied, or may still be. Sending it again is safe.
    #[error("no quorum of shard {0} answered in time")]
    NoQuorum(ShardId),
    /// The shard's queue is full. The command was not proposed.
    #[error("too many commands are waiting for shard {0}")]
    Overloaded(ShardId),
    /// The command adds keys, and the named voter, which the shard's quorum needs, has an almost
    /// full disk. The command was not proposed.
    #[error("new keys are refused until there is more space on the disk of node {0}")]
    DiskFull(NodeId),
    /// The command exceeds the size limit of a log entry. It was not proposed.
    #[error("the request does not fit into a log entry; send its content in smaller parts")]
    TooLarge,
    /// A local fault, which stops the node.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The node is stopping. Nothing was proposed.
    #[error("the node is shutting down")]
    ShuttingDown,
}

impl SubmitError {
    /// Whether the same command may succeed later, or on another node.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoQuorum(_) | Self::Overloaded(_) | Self::DiskFull(_) | Self::ShuttingDown => {
                true
            }
            Self::TooLarge | Self::Fault(_) => false,
        }
    }
}

/// Why a backup did not begin, or was interrupted. It may succeed later, or on another node.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    #[error("the node has no replica of these users")]
    NoReplica,
    #[error("the node's replica of these users did not catch up in time")]
    Behind,
    #[error("a split has just moved these users")]
    Moved,
    #[error("the cluster is being restored")]
    BeingRestored,
    #[error("the node's replica of these users cannot be read: {0}")]
    Unreadable(String),
    #[error("no majority confirms the node's replica of these users: {0}")]
    Unconfirmed(String),
    #[error("the users cannot be read from node {0}: {1}")]
    Peer(NodeId, String),
    /// The shard's leader did not respond.
    #[error(transparent)]
    Unanswered(#[from] SubmitError),
}
