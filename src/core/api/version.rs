//! The cluster version on the admin listener. It says which commands and rules of the state machine
//! are in effect.

pub use oncekey_state_machine::ClusterVersion;
use oncekey_types::NodeId;
use serde::{Deserialize, Serialize};

/// The cluster version, and the progress of an upgrade.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VersionStatus {
    /// The version that is in effect.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, maximum = 4_294_967_295_u64))]
    pub active: ClusterVersion,
    /// The version that was last [finalized](Finalize). It becomes active when every member has
    /// confirmed it.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, maximum = 4_294_967_295_u64))]
    pub target: ClusterVersion,
    /// The highest version that any member's binary supports.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, maximum = 4_294_967_295_u64))]
    pub available: ClusterVersion,
    /// The members that have not confirmed the target. If all have, this lists the members whose
    /// binaries do not support the available version.
    pub held_back_by: Vec<NodeId>,
    /// A human-readable summary, with what to do next.
    pub summary: String,
}

/// `POST` [`CLUSTER_FINALIZE`](crate::path::CLUSTER_FINALIZE): raise the cluster version, which
/// cannot be undone. It is refused unless the binaries of all members support it. The reply has no
/// body and comes when the target is committed; [`VersionStatus`] shows when it is active.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Finalize {
    /// The version to activate. If the cluster has already reached it, the request has no effect.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, maximum = 4_294_967_295_u64))]
    pub version: ClusterVersion,
}
