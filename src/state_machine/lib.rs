//! The deterministic state machine of one shard.
//!
//! [`apply()`] takes a [`Batch`](command::Batch) of commands, the content of one log entry, and
//! returns one [`Outcome`](outcome::Outcome) for each command and the [`Changes`](state::Changes)
//! to commit. [`query::answer`] reads. [`snapshot`] encodes a whole state, or the part of it that
//! belongs in a backup; [`codec`] encodes everything else.
//!
//! The crate does no I/O. The same log gives the same outcomes and the same records on every
//! replica, a one-time prekey is handed out at most once, and a refused command changes nothing.
//!
//! Signatures and curve points are not checked here: the server does that before it proposes.

mod apply;
pub mod codec;
pub mod command;
mod digest;
mod fault;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod origin;
pub mod outcome;
pub mod query;
mod record;
pub mod snapshot;
pub mod state;

pub use apply::{Applied, IdempotencyIndex, Observation, apply, apply_next};
pub use fault::ApplyFault;
pub use origin::{EpochSignature, ShardOrigin};
pub use record::{
    CorruptRecord, Kind,
    backup::{BackupTotals, owner_of},
};
