//! Importing devices from another prekey server, on the admin listener. `docs/build/migration.md` is the guide.

use oncekey_types::{
    DeviceId, Epoch, PreKeyKind, SignalRegistrationId, UserId,
    key::{IdentityKey, OneTimePreKey, SignedPreKey},
};
use serde::{Deserialize, Serialize};

/// `POST` [`IMPORT`](crate::path::IMPORT) or [`IMPORT_DRY_RUN`](crate::path::IMPORT_DRY_RUN), and a line of the file
/// of `oncekey import`: a device with all its keys. It may be sent again at any time, to any node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ImportDevice))]
#[serde(deny_unknown_fields)]
pub struct Device {
    pub user: UserId,
    pub device: DeviceId,
    /// The device's own registration id of libsignal, which comes back in its bundles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<SignalRegistrationId>,
    pub identity_key: IdentityKey,
    /// None if the device only has KeyPackages.
    pub signed_prekey: Option<SignedPreKey>,
    /// At most one of each kind.
    #[serde(default)]
    pub pools: Vec<Pool>,
    /// The cluster's epoch. A cluster that was restored from a backup does not know which keys were imported and handed
    /// out after that backup, so it refuses what was exported for an earlier epoch.
    #[serde(default, skip_serializing_if = "Epoch::is_first")]
    pub epoch: Epoch,
}

/// The one-time prekeys of one kind that the other server has not handed out.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ImportPool))]
#[serde(deny_unknown_fields)]
pub struct Pool {
    pub kind: PreKeyKind,
    /// At most [`POOL_MAX`](oncekey_types::limits::POOL_MAX), in the order in which they are to be handed out.
    #[serde(default)]
    pub one_time_prekeys: Vec<OneTimePreKey>,
    /// The last-resort KeyPackage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<OneTimePreKey>,
}

/// Reply to a [`Device`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Imported {
    /// Whether an earlier request has imported the device with these keys, so that this one has changed nothing.
    pub repeated: bool,
}
