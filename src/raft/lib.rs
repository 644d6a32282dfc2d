//! Consensus: one Raft group per shard, on openraft.
//!
//! A [`Committed`] outcome is durable on a quorum, and no later leader contradicts it. A local
//! fault stops the node before it can damage its state. A node whose disk was lost cannot vote
//! under its old id. `oncekey-state-machine` defines what commands mean.
//!
//! This is the only crate that uses openraft. Its folders, from bottom to top; each imports only
//! those above it in this list:
//!
//! - `environment`: network, disks, threads and clock.
//! - `cluster`: who this node is, who belongs to its cluster, and which nodes hold which shard.
//! - `transport`: connections and frames between nodes.
//! - `replication`: what openraft writes, reads and sends.
//! - `group`: one Raft group: proposals, elections, leadership, voters.
//! - `membership`: forming a cluster, joining it, and moving replicas between its nodes.
//! - `node`: starting, answering clients and other nodes, status. Start reading at [`Node`].

mod cluster;
pub mod environment;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod group;
#[cfg(test)]
mod import_order;
mod membership;
mod node;
mod replication;
mod transport;

pub use cluster::{
    exclusion::Exclusion,
    member::{Location, Member, Protocols},
    not_a_member::NotAMember,
    state::{ClusterRefusal, MemberState},
};
pub use environment::{Environment, fault::Fault, trace};
pub use group::{
    liveness::{Path, Timing},
    trouble::Trouble,
    voters::ChangeError,
};
pub use node::{
    backup::{BackupError, ShardBackup},
    config::NodeConfig,
    error::{StartError, SubmitError},
    local_read::LocalRead,
    reports::{NodeHealth, NodeReport, ServerTroubles, ShardReport, Totals, TroubleReport},
    requests::{Committed, Read},
    running::Node,
    status::{MemberStatus, NodeStatus, PlacementStatus, ShardStatus},
};
#[cfg(feature = "failpoints")]
pub use oncekey_storage::failpoint;
pub use oncekey_storage::{
    disk::DiskSpace,
    metrics,
    state::{EngineKind, StateTimes},
    wal::{WalStats, WalTimes},
};
pub use replication::{
    metrics::{KINDS, NodeMetrics, POOL_SIZES, ShardMetrics},
    origins::EpochStatus,
    watchers::Watch,
};
