//! Taking a cluster's backup, and filling a new cluster from one, on the admin listener.
//!
//! A backup is read by ranges of the users' hashes, which are the numbers below 2^32. Each reply to
//! [`BACKUP_USERS`](crate::path::BACKUP_USERS) has the users below the given hash, from one that the node chooses and
//! names in the header [`BACKUP_FROM`](crate::header::BACKUP_FROM). Begin at 2^32, and ask again with each such hash,
//! at any node, until it is 0.
//!
//! The reply is a stream of frames, each a `u32` length, big-endian, and a chunk of that many bytes. The last chunk
//! carries a digest over the others, so a truncated stream is detected. Without a quorum,
//! [`BACKUP_REPLICA`](crate::path::BACKUP_REPLICA) gives the same from one of the [`Plan::replicas`] of a node.
//!
//! A restore is a `POST` of [`RESTORE`](crate::path::RESTORE), then of every chunk to
//! [`RESTORE_RECORDS`](crate::path::RESTORE_RECORDS), then of any [`Erasures`], and then of
//! [`RESTORE_END`](crate::path::RESTORE_END). Each may be sent again, to any node.

use oncekey_types::{BackupId, ByteString, Epoch, RegistrationId, UserId};
use serde::{Deserialize, Serialize};

use crate::{cluster::Member, version::ClusterVersion};

/// Reply to `GET` [`BACKUP`](crate::path::BACKUP): what a backup needs to know about the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Plan {
    pub cluster: String,
    /// A random id, which distinguishes clusters of the same name.
    pub cluster_id: String,
    pub epoch: Epoch,
    /// No record that was read before this reply is of a higher cluster version.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, maximum = 4_294_967_295_u64))]
    pub cluster_version: ClusterVersion,
    /// What the answering node has on its own disk.
    pub replicas: Vec<Replica>,
    /// The members, as the answering node knows them. A cluster that is made from the backup has
    /// its own.
    pub members: Vec<Member>,
}

/// A node's copy of the users whose hashes are at least `from` and below `to`. It may be old.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = BackupReplica))]
pub struct Replica {
    pub from: u64,
    pub to: u64,
    /// Of two replicas that have the same user, the one with the greater value is newer. The first number counts first.
    pub recency: [u64; 2],
}

/// `POST` [`BACKUP`](crate::path::BACKUP): a backup is complete. The nodes keep the time of the
/// last one as a metric. The reply has no body.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Completed {
    pub backup: BackupId,
}

/// `POST` [`RESTORE`](crate::path::RESTORE): a new cluster is to be filled from a backup. The reply
/// is a [`Restored`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Restore {
    pub backup: BackupId,
    /// The cluster version of the backup. A cluster with a lower one refuses the restore.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = u64, maximum = 4_294_967_295_u64))]
    pub cluster_version: ClusterVersion,
    /// The new epoch of the cluster, which must be higher than that of every earlier cluster. With 0, nothing changes,
    /// and the reply has the epoch in which this restore has begun, or 0. Ask this way first, so that no other epoch is
    /// ever signed.
    pub epoch: Epoch,
    /// The operator's signature over the epoch; see
    /// [`epoch_statement`](crate::operator::epoch_statement). Without one, devices that know the
    /// operator's key do not use the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<oncekey_types::openapi::Signature>))]
    pub signature: Option<ByteString>,
}

/// The record of an erasure, which the operator keeps for a restore: a line of the file of `oncekey restore --erasures`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Erasure {
    pub user: UserId,
    /// The header `Oncekey-Next-Registration` of the reply to the erasure. The erased owners of the name had only lower
    /// registration ids, and later owners have none of these.
    pub next_registration: RegistrationId,
}

/// `POST` [`RESTORE_ERASURES`](crate::path::RESTORE_ERASURES): names to erase after all records are loaded. The sender
/// leaves out those whose next owner is in the backup. The reply has no body.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Erasures {
    /// At most 64.
    pub erasures: Vec<Erasure>,
}

impl Erasures {
    /// The maximum number of erasures in one request.
    pub const MAX: usize = 64;
}

/// The result of a step of a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Restored {
    /// The epoch of the cluster. A restore that was interrupted and resumed keeps the epoch of its first attempt. It
    /// goes into the paths of the steps that follow.
    pub epoch: Epoch,
    /// Whether the restore is complete, so that the cluster serves.
    pub is_done: bool,
}
