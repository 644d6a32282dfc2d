//! One shard: how its commands reach the leader and become log entries.

pub(crate) mod batcher;
pub(crate) mod forwarder;
pub(crate) mod handle;
pub(crate) mod outcomes;
pub(crate) mod queue;
pub(crate) mod read_ahead;
pub(crate) mod shortcut;
