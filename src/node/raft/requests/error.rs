//! Errors of requests.

use oncekey_types::{NodeId, ShardId};

use crate::environment::fault::Fault;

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
    /// An operator has fenced the cluster. The command was not proposed.
    #[error("an operator has stopped the writes of this cluster, which is being replaced")]
    Fenced,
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
            Self::NoQuorum(_)
            | Self::Overloaded(_)
            | Self::DiskFull(_)
            | Self::Fenced
            | Self::ShuttingDown => true,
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
