//! Importing devices from another prekey server, on the admin listener. `docs/operate/import.md` is
//! the guide.

use oncekey_types::{
    AnyDeviceId, ByteString, Epoch, SignalRegistrationId, UserId,
    key::{DeviceList, IdentityKey},
};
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
    pub device: AnyDeviceId,
    /// The device's own registration id of libsignal, which comes back in its bundles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<SignalRegistrationId>,
    pub identity_key: IdentityKey,
    /// None if the device only has KeyPackages, or opaque keys without one.
    pub signed_prekey: Option<SignedPreKey>,
    /// The device's one-time and last-resort prekeys, with at most one entry for each kind.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub pools: Vec<PoolKeys>,
    /// The key that signs the device's requests, if it signs them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication_key: Option<ByteString>,
    /// The identity key's signature over `authentication_key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication_signature: Option<ByteString>,
    /// The user's device list, which must be the same for all devices of the user. Only a device
    /// with an `authentication_key` has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_list: Option<DeviceList>,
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

/// Reply to the dry run of a [`Device`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Importable {
    /// Whether an earlier request has imported the device with these keys.
    pub repeated: bool,
    /// Opaque bytes, with which `oncekey import --dry-run` finds conflicts between devices.
    #[serde(default)]
    pub footprint: ByteString,
}
