//! Why a client refuses a proof or its checkpoint.

use crate::{NoQuorum, NoteError};

/// Why a proof is invalid. This does not mean that the user has no device list.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProofError {
    #[error(transparent)]
    Note(#[from] NoteError),
    #[error(transparent)]
    NoQuorum(#[from] NoQuorum),
    #[error(
        "the proof is from the log {found}, expected {expected}; a client follows a restored cluster to its new log \
         only if it has the operator's key"
    )]
    LogMismatch { found: String, expected: String },
    #[error("invalid proof: {0}")]
    Invalid(&'static str),
}
