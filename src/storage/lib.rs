//! The write-ahead log and the state engines of a node.
//!
//! Votes, log ids, entries and records are opaque bytes here; the Raft layer and the state machine
//! define their formats.

pub mod disk;
pub mod failpoint;
pub mod metrics;
mod sim_disks;
pub mod state;
pub mod wal;

pub use sim_disks::SimDisks;
