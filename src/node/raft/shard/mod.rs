//! One shard: how its commands reach the leader and become log entries.

pub(crate) mod batcher;
pub(crate) mod forwarder;
pub(crate) mod handle;
mod queue;
pub(crate) mod read_ahead;
