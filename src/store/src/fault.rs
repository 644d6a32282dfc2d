//! Local faults.

use crate::{codec::EncodeError, record::CorruptRecord, state::ReadFault};

/// Why this node cannot apply a batch or answer a query. The node must stop.
///
/// A fault never becomes an [`Outcome`](crate::outcome::Outcome), because other replicas may not
/// have it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyFault {
    #[error(transparent)]
    Read(#[from] ReadFault),
    #[error(transparent)]
    Corrupt(#[from] CorruptRecord),
    #[error("a record cannot be encoded")]
    Encode(#[from] EncodeError),
    #[error(
        "the in-memory index of idempotency records does not match the state; a restart rebuilds it"
    )]
    StaleRequestIndex,
}
