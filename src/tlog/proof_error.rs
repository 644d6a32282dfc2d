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
        "the proof is of the log {found}, expected {expected}; only with the operator's key does a client follow a \
         restored cluster to its new log"
    )]
    OtherLog { found: String, expected: String },
    #[error("invalid proof: {0}")]
    Wrong(&'static str),
}
