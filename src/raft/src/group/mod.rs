//! One Raft group: proposals, elections, leadership and voters.

mod answers;
pub(crate) mod batcher;
pub(crate) mod elections;
pub(crate) mod forwarder;
pub(crate) mod leadership;
pub(crate) mod liveness;
pub(crate) mod raft_group;
pub(crate) mod read_ahead;
pub(crate) mod shard;
pub(crate) mod voters;
