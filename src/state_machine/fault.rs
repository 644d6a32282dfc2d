//! Local faults.

use crate::{record::CorruptRecord, state::ReadFault};

/// Why this node cannot apply a batch or answer a query. Its replica must not be used any more.
///
/// A fault never becomes an [`Outcome`](crate::outcome::Outcome), because other replicas may not
/// have it. Nor does a command cause one: each variant is about this node's own disk or memory, and all that
/// can be wrong with a command is a [`Refusal`](crate::outcome::Refusal).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyFault {
    #[error(transparent)]
    Read(#[from] ReadFault),
    #[error(transparent)]
    Corrupt(#[from] CorruptRecord),
    #[error("the records do not match their checksum")]
    ChecksumMismatch,
    #[error("the in-memory index of idempotency records does not match the state")]
    StaleIdempotencyIndex,
}
