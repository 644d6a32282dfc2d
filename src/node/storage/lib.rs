//! What a node keeps on disk: one write-ahead log and one state engine, which all its Raft groups
//! share.
//!
//! The log is the source of truth. A node that forgets a vote or an entry that it has acknowledged
//! can help to hand out a key twice, so the [`wal`] either has everything that it has reported as
//! durable, or refuses to open. The [`state`] holds the records that result from applying the log.
//! It may lag behind on disk, because the log can rebuild it.
//!
//! Votes, log ids, entries and records are opaque bytes here. `oncekey-raft` and
//! `oncekey-state-machine` define their formats.
//!
//! # Life of an entry
//!
//! 1. [`Wal::append`](wal::Wal::append) queues the entry (`wal/shared.rs`). It can be read at once,
//!    so Raft sends it to the followers while it is being written.
//! 2. One thread writes all that is queued, for all groups, to the current segment file. It syncs
//!    once, and then notifies each caller that its request is durable (`wal/committer.rs`).
//! 3. When Raft has committed the entry and the state machine has applied it,
//!    [`ShardStore::commit`](state::ShardStore::commit) puts the changed records into the shard's
//!    memtable (`state/memtable.rs`), together with a header that names the entry. A read tries the
//!    memtables, then a cache of records, then the engine (`state/shard.rs`).
//! 4. When the memtable is large enough, a *flush* writes it to the engine in one atomic batch,
//!    without a sync.
//! 5. A *checkpoint* flushes and syncs. Only after that may Raft [purge](wal::Wal::purge) the
//!    entry. A segment is reused when all its entries are purged, or rewritten to a newer one.
//!
//! After a crash, `wal/recovery.rs` reads the segments and drops the last batch if it is torn. The
//! header of each shard says which entry its records reflect, and Raft applies the later ones
//! again.
//!
//! A snapshot is read from a [`ShardView`](state::ShardView), which stays the same while commits go
//! on. The receiver writes it beside its current records ([`Staging`](state::Staging)), and
//! switches to it in one step.
//!
//! After a split, [`ShardStore::delete_unused`](state::ShardStore::delete_unused) deletes the
//! records of the users who have moved to the new shard. Each replica does that on its own,
//! directly in the engine: the deletion goes through neither the Raft log nor the memtable.
//!
//! # Design
//!
//! **The log is our own,** because the libraries that we tried lose acknowledged data without
//! saying so, or are several times slower (ADR 2 in `docs/adr`). All groups share it, so that one
//! sync serves them all.
//!
//! **A failed write or sync is never retried.** After a failed sync, Linux may drop the data and
//! report the next sync as a success. So the log fails every later request, and the node stops.
//!
//! **Commits go to a memtable,** because the log has already made them durable, and many of them
//! change the same few records (ADR 9).
//!
//! **Large values are not in the tables of the engine,** because compactions would copy every
//! prekey again and again (`state/fjall/store.rs`, ADR 30).
//!
//! **The engine is pluggable.** It only needs ordered keys and atomic batches (`state/engine.rs`).
//! The default is called fjall, and is our own code on `lsm-tree`; sled is the alternative (ADR 3).
//! Ours has no journal, so that all it has on disk can be verified (ADR 24).
//!
//! **Tests can cut the power.** The log reaches its files only through [`disk::Disk`], so the same
//! code runs on a simulated disk that loses unsynced writes. [`SimDisks`] adds a simulated engine,
//! for the simulator.
//!
//! [`metrics`], [`failpoint`] and [`threshold`] also serve `oncekey-raft` and the server. They are
//! here because this is the lowest crate that needs them.
//!
//! # What is left out
//!
//! - Damage is only reported. `oncekey-raft` replaces a damaged state by a snapshot, and a node
//!   with a damaged log needs an empty disk and a new id.
//! - Nothing is encrypted; that is left to the file system.
//! - There are no transactions. A shard has one writer, and no commit spans shards.
//! - Nothing is async. Callers must keep blocking calls off the threads of their async runtime.

pub mod disk;
pub mod failpoint;
pub mod metrics;
mod sim_disks;
pub mod state;
pub mod threshold;
pub mod wal;

pub use sim_disks::SimDisks;
