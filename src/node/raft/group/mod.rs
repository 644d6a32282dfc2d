//! One Raft group: proposals, elections, leadership and voters.

pub(crate) mod alarm;
pub(crate) mod batcher;
mod compare;
mod elections;
pub(crate) mod forwarder;
pub(crate) mod leadership;
pub(crate) mod liveness;
pub(crate) mod monitor;
pub(crate) mod pings;
mod queue;
pub(crate) mod raft_group;
pub(crate) mod read_ahead;
pub(crate) mod replica;
mod round_trip;
mod rpc;
pub(crate) mod scrub;
pub(crate) mod shard;
mod slow_commits;
mod snapshots;
pub(crate) mod voters;
