//! The error of a request that only the leader of a group can answer.

use oncekey_state_machine::codec::TooLarge;
use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::transport::link::CallError;

/// Why a request to the leader of a group has no result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum LeaderError {
    /// The receiving node does not lead the group, or lost leadership in the meantime. It may know
    /// the leader.
    NotLeader { leader: Option<NodeId> },
    /// The queue of commands is full. Nothing was proposed.
    Overloaded,
    /// The leader has stopped or did not respond. The request may have been carried out.
    Unknown,
    /// The command does not fit into an entry. Nothing was proposed.
    TooLarge,
}

impl From<CallError> for LeaderError {
    fn from(_: CallError) -> Self {
        Self::Unknown
    }
}

impl From<TooLarge> for LeaderError {
    fn from(_: TooLarge) -> Self {
        Self::TooLarge
    }
}
