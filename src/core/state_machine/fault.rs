//! The error for a failure of one replica, as opposed to a refused command.

use crate::{record::CorruptRecord, state::ReadFault};

/// Why this node cannot apply a batch or answer a query. Its replica must not be used any more.
///
/// A fault never becomes an [`Outcome`](crate::outcome::Outcome), because the other replicas may
/// apply the same entry successfully. Each variant is about this node's own disk or memory. No
/// command can cause a fault: whatever is wrong with a command is a
/// [`Refusal`](crate::outcome::Refusal).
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
    /// This is a bug. Going on could hand out a key twice, because its position would be reused.
    #[error("a pool with the positions {head}..{tail} cannot end at {end}")]
    PoolOutOfBounds { head: u64, tail: u64, end: u64 },
}
