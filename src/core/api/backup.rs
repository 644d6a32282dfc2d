//! Taking a cluster's backup, and filling a new cluster from one, on the admin listener.
//!
//! A backup is read in ranges of user hashes, from the highest down. Hashes are numbers below 2^32.
//! A request to [`BACKUP_USERS`](crate::path::BACKUP_USERS) names the end of a range. The node
//! chooses its start, and returns that in the header [`BACKUP_FROM`](crate::header::BACKUP_FROM).
//! Begin with the end 2^32, and use each start as the end of the next request, to any node, until
//! the start is 0.
//!
//! The reply is a stream of frames, each a `u32` length, big-endian, and a chunk of that many
//! bytes. The last chunk carries a digest over the others, so a truncated stream is detected.
//! Without a quorum, [`BACKUP_REPLICA`](crate::path::BACKUP_REPLICA) gives the same from one of the
//! [`Plan::replicas`] of a node.
//!
//! A restore begins with a `POST` to [`RESTORE`](crate::path::RESTORE). The client then posts every
//! chunk to [`RESTORE_RECORDS`](crate::path::RESTORE_RECORDS), sends any [`Erasures`] and
//! [`Removals`], and finishes with [`RESTORE_END`](crate::path::RESTORE_END). Each request may be
//! sent again, to any node.

use oncekey_types::{
    AnyDeviceId, BackupId, ByteString, Epoch, InstallationId, NodeId, TimestampMs, UserId,
};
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
    /// An upper bound for the cluster version of all records that were read before this response.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, maximum = 4_294_967_295_u64))]
    pub cluster_version: ClusterVersion,
    /// The replicas on the responding node's own disk.
    pub replicas: Vec<Replica>,
    /// The members, as the answering node knows them. They are for information only, and a restore
    /// does not use them.
    pub members: Vec<Member>,
    /// The time of the cluster, if a majority of its clocks agrees.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<TimestampMs>,
    /// The backup from which the cluster was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<BackupId>,
    /// Whether it was restored without the operator's signature.
    #[serde(default)]
    pub is_drill: bool,
}

/// `POST` [`CLUSTER_FENCE`](crate::path::CLUSTER_FENCE): stop acknowledging writes and handing out
/// one-time prekeys, or do both again. It needs no quorum. The reply is a [`Fenced`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Fence {
    pub fenced: bool,
}

/// Reply to a [`Fence`], which the responding node has stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Fenced {
    /// The members that are not known to have stored it. They do when they reach one that has.
    pub unconfirmed: Vec<NodeId>,
}

/// A node's copy of the users whose hashes are at least `from` and below `to`. It may be stale.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = BackupReplica))]
pub struct Replica {
    pub from: u64,
    pub to: u64,
    /// Of two replicas that have the same user, the one with the greater value is newer. The values
    /// are compared lexicographically.
    pub recency: [u64; 2],
}

/// `POST` [`BACKUP`](crate::path::BACKUP): record that a backup is complete. The nodes export the
/// time of the last backup as a metric. The reply has no body.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Completed {
    pub backup: BackupId,
}

/// `POST` [`RESTORE`](crate::path::RESTORE): begin or resume the restore of a backup into a new
/// cluster. The reply is a [`Restored`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Restore {
    pub backup: BackupId,
    /// The cluster version of the backup. A cluster with a lower one refuses the restore.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, maximum = 4_294_967_295_u64))]
    pub cluster_version: ClusterVersion,
    /// The new epoch of the cluster, which must be higher than that of every earlier cluster.
    ///
    /// Send 0 first. That changes nothing, and the response has the epoch in which this restore has
    /// already begun, or 0 if it has not. A resumed restore can then reuse that epoch instead of
    /// signing a second one.
    pub epoch: Epoch,
    /// The operator's signature over the epoch; see
    /// [`epoch_statement`](crate::operator::epoch_statement). Without one, devices that know the
    /// operator's key do not use the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<oncekey_types::openapi::Signature>))]
    pub signature: Option<ByteString>,
}

/// The record of an erasure, which the operator keeps so that a restore can repeat it. The file for
/// `oncekey restore --erasures` has one record in each line.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Erasure {
    pub user: UserId,
    /// The header `Oncekey-Next-Installation` of the reply to the erasure. All installation ids of
    /// the erased user are below it. A later user with the same name gets only ids at or above it.
    pub next_installation: InstallationId,
}

/// `POST` [`RESTORE_ERASURES`](crate::path::RESTORE_ERASURES): names to erase after all records are
/// loaded. The sender omits a name if the backup already holds a later user with that name. The
/// reply has no body.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Erasures {
    /// At most 64.
    pub erasures: Vec<Erasure>,
}

impl Erasures {
    /// The maximum number of erasures, or of removals, in one request.
    pub const MAX: usize = 64;
}

/// `POST` [`RESTORE_REMOVALS`](crate::path::RESTORE_REMOVALS): devices to remove after all records
/// are loaded. The reply has no body.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Removals {
    /// At most 64.
    pub removals: Vec<DeviceAddress>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DeviceAddress {
    pub user: UserId,
    pub device: AnyDeviceId,
}

/// The result of a step of a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Restored {
    /// The epoch of the cluster. A restore that was interrupted and resumed keeps the epoch of its
    /// first attempt. It goes into the paths of the steps that follow.
    pub epoch: Epoch,
    /// Whether the restore is complete, so that the cluster serves.
    pub is_done: bool,
}
