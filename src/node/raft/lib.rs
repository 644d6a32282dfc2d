//! Replicates the shards of a cluster with Raft, so that no one-time prekey is handed out twice,
//! whatever fails.
//!
//! A server starts one [`Node`] and gives it commands and queries. The node finds the leader, has
//! the command committed and returns its outcome. `oncekey-state-machine` defines what commands
//! mean, and `oncekey-storage` keeps logs and records on disk. The Raft protocol itself is
//! openraft's, which no other crate uses.
//!
//! A [`Committed`] outcome is durable on a quorum, and no later leader contradicts it. After
//! [`SubmitError::NoQuorum`] the outcome is unknown: the command may still be applied, and sending
//! it again is safe. A local [`Fault`], such as a failed sync, stops the node before it can damage
//! its state.
//!
//! # Groups
//!
//! Users are hashed to shards, and each shard is a Raft group. One more group, the *membership
//! group*, decides which nodes belong to the cluster and which of them hold which shard. Every node
//! runs every group. On a node that is neither a voter nor a learner of a group, that group has no
//! data and only keeps track of its leader. So any node can take any request.
//!
//! # A fetch
//!
//! 1. [`Node::fetch`] (`requests/commands.rs`) looks up the user's shard and its leader
//!    (`requests/routing.rs`). It repeats the following steps when either changes, until it has an
//!    outcome or reaches its deadline. That is safe, because commands are idempotent.
//! 2. If another node leads, `shard/forwarder.rs` sends it the command, in one frame with others
//!    that are ready. `transport/` carries the frame, and `node/service.rs` receives it there.
//! 3. On the leader, `shard/batcher.rs` puts the waiting commands into one log entry, adds the time
//!    and the limits that apply, and proposes the entry to openraft. An entry costs far more than a
//!    command in it, so the throughput comes from this step.
//! 4. openraft appends the entry to the write-ahead log through `replication/log_store.rs`, and
//!    sends it to the followers through `replication/network.rs`. A follower checks it in
//!    `group/rpc.rs`, and replies when it is on disk.
//! 5. When a quorum has the entry, `replication/applier.rs` applies it on the group's own thread.
//!    Only now is a key taken from its pool. Each caller gets its outcome back along the same way.
//!
//! If the leader is distant, that takes two round trips: one to the leader, and one from there to a
//! follower. But among three voters, the leader and the forwarding node are a quorum themselves. So
//! the leader announces that it has synced the entry, and that node commits it, applies it and
//! answers, all after one round trip. `group/early_commit.rs` has the argument, and
//! `shard/shortcut.rs` takes the first of the two answers.
//!
//! An upload ([`Node::write`]) takes the same path, except in step 2. Its command is forwarded in a
//! frame of its own, on a separate connection for writes, so that no fetch waits behind it on a
//! slow link.
//!
//! # Reads
//!
//! [`Node::query`] is linearizable. The leader has a quorum confirm that it still leads, and
//! returns the last entry that it has committed or announced (Raft's ReadIndex, in
//! `group/read_index.rs`). With three voters, a follower's request is itself that confirmation. The
//! node that got the query waits until its own replica has applied that index, and answers from
//! there. If it has no replica, or the replica lags, the leader answers
//! (`requests/follower_read.rs`). [`Node::query_local`] and [`Node::query_any_replica`] read one
//! replica without a quorum, and the result says how stale it may be.
//!
//! # Elections
//!
//! openraft's timers are off, because they are fixed when a group starts and cannot follow the
//! distance between nodes. Instead each node pings each other one, and the reply lists the groups
//! that it leads (`liveness/pings.rs`, ADR 8). When a leader is silent for longer than [`Timing`]
//! and its measured round trip allow, the other voters campaign in turn, each after a pre-vote
//! (`failover/elections.rs`). Time decides only who leads, never what is safe: nothing relies on a
//! lease. All these decisions are made by a state machine without I/O in `failover/`, which
//! `group/monitor.rs` drives.
//!
//! A node does its regular work, such as pings, heartbeats and comparing checksums, at the same
//! instants for all groups and all peers (`environment/ticks.rs`).
//!
//! A busy node must not look like a lost one. So pings and votes have a connection of their own,
//! and the threads of the async runtime do not wait for the state engine: a query moves to a
//! blocking thread when a record is not in memory.
//!
//! Many failures are less clean than a crash. A leader whose disk hangs, that nobody can connect
//! to, or whose entries do not get through raises a [`GroupAlarm`] and stops reporting that it
//! leads, so the others elect a new leader (`failover/alarms.rs`). If only the link between two
//! nodes is cut, a third one relays their connections (`transport/routes.rs`, ADR 16). A link that
//! loses only large packets counts as cut, because greetings and some pings are padded
//! (`transport/wire.rs`). A full disk stops uploads only if the quorum needs it
//! (`requests/quota.rs`).
//!
//! # Snapshots
//!
//! The state on disk is its own snapshot, so building a snapshot only makes a checkpoint. After
//! that, `upkeep/purge.rs` purges the log, but keeps the entries that some member of the group may
//! still lack. A follower that needs purged entries pulls the leader's state in pieces
//! (`replication/transfer.rs`), and then replaces its own state in one step
//! (`repair/snapshots.rs`).
//!
//! # Damage
//!
//! Raft makes the logs equal, but cannot tell whether a bad disk or a bug has changed a replica's
//! state. So each replica keeps a checksum of its records, and compares it with those of the voters
//! twice a second (`replication/comparison.rs`). Twice a day it verifies that its records still add
//! up to that checksum (`repair/scrub.rs`). A replica that is outvoted or cannot read its records
//! stops serving (`replication/integrity.rs`), and replaces its state by a snapshot while it goes
//! on voting and appending (`repair/snapshots.rs`, ADR 24).
//!
//! # Members
//!
//! An operator forms a cluster once (`membership/bootstrap.rs`), and further nodes ask to join
//! (`membership/join.rs`). The membership group only records decisions (`cluster/state.rs`, ADR
//! 14). Its leader plans the next move of a replica, with voters in the voting regions and learners
//! in the others (`membership/plan.rs`, ADR 17 and 25). `membership/rebalancer.rs` asks the shard
//! to carry that move out through its own log (`group/voters.rs`). Replacing the replicas of dead
//! nodes (`membership/health.rs`) comes before other moves. Shards serve requests even while the
//! membership group has no quorum.
//!
//! Raft is only safe if no voter forgets its votes or its log. So nodes remember each other's
//! disks, and refuse a known id on an empty disk or on an old copy (`cluster/identity.rs`, ADRs 6
//! and 10). Such a node joins again under a new id.
//!
//! The membership group also stores the cluster version, which leaders put into each entry so that
//! all replicas apply it by the same rules. The version rises only when no member can be downgraded
//! to a release that lacks it (`cluster/version.rs`, `membership/upgrade.rs`, ADR 26).
//!
//! # Splits
//!
//! A cluster begins with one shard. When it has more nodes than a shard has replicas, the leader of
//! the membership group adds an empty shard (`split/growth.rs`), and every node starts its group
//! (`node/group_builder.rs`). The leader of the old shard then hands half of its users over, in
//! short rounds (`split/rounds.rs`, ADR 18). A request for a user who is being moved waits for the
//! new owner. Afterwards `upkeep/maintenance.rs` deletes the old records.
//!
//! # Folders
//!
//! Each folder imports only from those listed before it. Paths on this page are relative to this
//! crate.
//!
//! | folder | what it holds |
//! |---|---|
//! | `environment` | network, disks, threads and clock, which the simulator replaces |
//! | `cluster` | who this node is, who belongs to its cluster, and which nodes hold which shard |
//! | `transport` | connections and frames between nodes |
//! | `replication` | openraft's log, state machine and network, and snapshots |
//! | `liveness` | pings, and what they show of the other nodes |
//! | `failover` | when a node campaigns, votes and steps down, and where requests go; no I/O |
//! | `group` | one Raft group: its openraft instance, the driver of its failover, reads and voters |
//! | `repair` | finding damage in a replica, and fetching a snapshot |
//! | `shard` | one shard: queueing, forwarding and batching its commands |
//! | `membership` | forming a cluster, joining it, and moving replicas between its nodes |
//! | `requests` | the commands, reads and backups of clients, and their routing |
//! | `status` | what a node shows of itself and of its cluster |
//! | `split` | deciding on splits, and moving their users |
//! | `upkeep` | purging logs, deleting what is outdated, and scheduling scrubs |
//! | `node` | starting a node, its public methods, and its answers to other nodes |
//!
//! The ADRs are in `docs/adr`.
//!
//! # What is left out
//!
//! - Shards do not merge, and the rebalancer counts them without looking at their size or their
//!   load.
//! - No command spans shards. A request for several users is one command for each.
//! - Raft is not Byzantine fault tolerant. Nodes trust authenticated members, so a compromised
//!   node is a compromised cluster (ADR 27).
//! - A group that has lost most of its voters permanently cannot be forced to go on, because it
//!   might hand out keys again. The operator restores a backup into a new cluster instead (ADR 13).

mod cluster;
pub mod environment;
mod failover;
#[cfg(feature = "test-util")]
pub mod fuzzing;
mod group;
mod liveness;
mod membership;
mod node;
mod repair;
mod replication;
mod requests;
mod shard;
mod split;
mod status;
mod transport;
mod upkeep;

pub use cluster::{
    exclusion::Exclusion,
    fence::FenceState,
    member::{Location, Member, Protocols},
    not_a_member::NotAMember,
    state::{ClusterRefusal, MemberState, MembershipChange},
    version::{NodeVersions, VersionRefusal, VersionState},
};
pub use environment::cluster_clock::ClockReading;
pub use environment::{Environment, fault::Fault, trace};
pub use failover::alarm::GroupAlarm;
pub use group::voters::ChangeError;
pub use liveness::{peer_table::PeerPath, timing::Timing};
pub use membership::usage::CopyProgress;
pub use node::{config::NodeConfig, error::StartError, running::Node};
#[cfg(feature = "failpoints")]
pub use oncekey_storage::failpoint;
pub use oncekey_storage::{
    disk::DiskSpace,
    metrics,
    state::{EngineKind, StateTimes},
    threshold::Threshold,
    wal::{WalStats, WalTimes},
};
pub use repair::scrub::ScrubResult;
#[cfg(feature = "test-util")]
pub use replication::applier::Corruption;
pub use replication::{
    metas::EpochStatus,
    metrics::{KINDS, NodeMetrics, POOL_SIZES, ShardMetrics},
    watchers::Watch,
};
pub use requests::{
    backup::{Backup, LocalReplica},
    commands::Committed,
    error::{BackupError, SubmitError},
    local_read::LocalRead,
    queries::LinearizableRead,
};
pub use split::growth::{RunningSplit, SplitStatus};
pub use status::{
    count::UserCount,
    node_status::{MemberStatus, MembershipStatus, NodeStatus, PlacementStatus, ShardStatus},
    reports::{
        GroupAlarmReport, NodeHealth, NodeReport, RepairReport, ServerAlarm, ShardReport, Totals,
    },
};
pub use upkeep::scrubber::CheckProgress;
