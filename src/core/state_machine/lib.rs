//! The state machine of one shard: the devices of its users, their pools of one-time prekeys, and
//! the rules for changing them.
//!
//! Raft gives every replica the same log, and this crate turns that log into the same records and
//! the same outcomes on each of them. It is where *at most once* is decided: taking a key is a step
//! in the log, so no two fetches can take the same one.
//!
//! # Interface
//!
//! [`apply()`] takes the state and a [`Batch`](command::Batch) of commands, the content of one log
//! entry. It returns one [`Outcome`](outcome::Outcome) for each command, and the
//! [`Changes`](state::Changes) that the caller must commit atomically. A node calls [`apply_next`],
//! which does the same but keeps an index in memory between entries. [`query::answer`] serves
//! reads. [`snapshot`] encodes a whole state, or the part of it that belongs in a backup,
//! [`backup`] reads the latter, and [`codec`] encodes entries. [`split`] explains how users move to
//! another shard, and a [`Checksum`] shows whether replicas are intact and equal.
//!
//! The state is a map from bytes to bytes, behind [`StateRead`](state::StateRead). `record/mod.rs`
//! lists its records, and `apply/mod.rs` lists the rules that commands follow.
//!
//! # A fetch
//!
//! 1. `apply/mod.rs` advances the log time to that of the batch, and runs the commands in order.
//!    They write to an overlay (`apply/overlay.rs`), so each sees what those before it did.
//! 2. `apply/fetch.rs` first looks for an earlier attempt with the same caller and idempotency key
//!    (`apply/idempotency.rs`). A retry gets the keys of that attempt and takes no others. An
//!    anonymous fetch needs the user's current access key, even if it is a retry
//!    (`apply/access_key.rs`).
//! 3. Otherwise it reads the user's account, and moves the cursor of each requested pool by one
//!    key. The keys themselves are in chunks that a fetch does not rewrite (`record/pool.rs`), so a
//!    large pool makes a fetch no slower.
//! 4. `apply/limit.rs` charges the rate limits. A caller that is over its limit for a device gets
//!    that bundle without one-time prekeys, and the cursors stay where they were.
//! 5. The positions of the keys go into the idempotency record of the batch, and the bundles into
//!    the outcome.
//!
//! # A publish
//!
//! 1. `apply/rights.rs` decides whether the sender may write for the device.
//! 2. `apply/order.rs` compares the time at which the caller took the request with those of earlier
//!    writes, and refuses a late attempt that would undo a later one.
//! 3. `apply/used_keys.rs` looks up the hash of each key. The known ones are skipped, which is why
//!    a key that was handed out cannot come back.
//! 4. `apply/publish.rs` registers the device if necessary (`apply/devices.rs`), rotates its signed
//!    and last-resort prekeys, and adds the new keys to its pools (`apply/pool.rs`).
//!
//! # Design
//!
//! **It does no I/O and reads no clock.** The leader puts the time and its limits into each batch,
//! so replicas agree even if their clocks and configurations differ. For the same reason, tests can
//! compare long random histories with a simple model (`apply/tests/model.rs`).
//!
//! **A refusal is an outcome, and a fault is not.** Whatever is wrong with a command is a
//! [`Refusal`](outcome::Refusal), the same on every replica. A refused command changes nothing,
//! except that a fetch deletes the expired keys at the front of its pools. An [`ApplyFault`] is
//! about this node's own disk or memory, and stops only this replica. No command can cause one,
//! because it would stop every replica at the same entry, again after each restart.
//!
//! **Every command may arrive twice,** because nodes and clients retry when they get no response.
//! So every command is idempotent.
//!
//! **Rights are decided here** (`apply/rights.rs`). The server may have read a stale replica, so it
//! only passes on which key has signed. What that key may do follows from the state that the
//! command is applied to.
//!
//! # What is left out
//!
//! - Signatures, tokens and curve points are not checked here. The server does that once, before it
//!   proposes, which spares every replica the work.
//! - Nothing is made durable here, and nothing knows of Raft. `oncekey-raft` connects this crate to
//!   a log and to `oncekey-storage`.
//! - A shard knows only its own range of users, and nothing of other shards. Shards do not merge.
//! - An account outlasts its devices. Even its erasure leaves a record, so that its ids never
//!   repeat (`apply/erase.rs`).
//! - Idempotency records expire. A fetch that is repeated later counts as a new one, and takes
//!   another key.

mod apply;
pub mod backup;
mod backup_size;
mod checksum;
pub mod codec;
pub mod command;
mod digest;
mod fault;
#[cfg(any(test, feature = "test-util"))]
pub mod fuzzing;
pub mod inspection;
mod origin;
pub mod outcome;
mod ownership;
pub mod query;
mod record;
mod retry;
pub mod snapshot;
pub mod split;
pub mod state;
pub mod sweep;
mod version;

pub use apply::{
    Applied, BundleMode, IdempotencyIndex, SignedPreKeyAge, apply, apply_next,
    import::{DryRunAccount, Footprint},
};
pub use backup_size::file_start;
pub use checksum::{Checksum, VerifiedScan};
pub use fault::ApplyFault;
pub use origin::{EpochSignature, ShardOrigin};
pub use ownership::Ownership;
pub use record::{
    CorruptRecord, Kind,
    backup::{BACKUP_KINDS, BackupTotals},
    count::NetCount,
    scan::hash_in,
};
pub use version::ClusterVersion;
