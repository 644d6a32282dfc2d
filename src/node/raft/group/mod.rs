//! One Raft group: its openraft instance, the driver of its failover, its reads and its voters.

mod campaign;
mod distance;
pub(crate) mod early_commit;
pub(crate) mod error;
pub(crate) mod monitor;
pub(crate) mod raft_group;
pub(crate) mod read_index;
pub(crate) mod replica;
mod rpc;
pub(crate) mod voters;
