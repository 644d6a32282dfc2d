//! Importing devices from another prekey server, on the admin listener. `docs/operate/import.md` is
//! the guide.

use oncekey_types::{DeviceId, Epoch, SignalRegistrationId, UserId, key::IdentityKey};
use serde::{Deserialize, Serialize};

use crate::keys::{PoolKeys, SignedPreKey, null_as_default};

/// `POST` [`IMPORT`](crate::path::IMPORT) or [`IMPORT_DRY_RUN`](crate::path::IMPORT_DRY_RUN): a
/// device with all its keys. The request may be sent again at any time, to any node. The file for
/// `oncekey import` has one such device in each line.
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
    /// The device's one-time and last-resort prekeys, with at most one entry for each kind.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub pools: Vec<PoolKeys>,
    /// The cluster's epoch. A cluster that was restored from a backup does not know which keys were
    /// imported and handed out after that backup, so it refuses what was exported for an earlier
    /// epoch.
    #[serde(default, skip_serializing_if = "Epoch::is_first")]
    pub epoch: Epoch,
}

/// Reply to a [`Device`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Imported {
    /// Whether an earlier request has imported the device with these keys, so that this one has
    /// changed nothing.
    pub repeated: bool,
}
