//! A user as anyone may see it. Reading it uses no prekeys; those come in a [`bundle`](crate::bundle).

use oncekey_tlog::Proof;
use oncekey_types::{
    ByteString, DeviceId, RegistrationId, Seq, TimestampMs, UserId,
    key::{DeviceList, IdentityKey},
};
use serde::{Deserialize, Serialize};

/// Reply to `GET` [`USER`](crate::path::USER).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct User {
    pub user: UserId,
    /// Its devices, in the order of their ids.
    pub devices: Vec<Device>,
    pub device_list: Option<DeviceList>,
    /// Age of the data when no quorum was within reach: the time at which the answering node was
    /// last known to be current; 0 when it has not heard from a leader since it started.
    /// None when the data is current.
    pub as_of: Option<TimestampMs>,
    /// What the transparency log says about the device list. None if the cluster has no log, before its first
    /// checkpoint, without a quorum of the user's shard or of the first one, and until the log knows that an account
    /// key was replaced or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tlog: Option<Proof>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Device {
    pub device: DeviceId,
    pub registration: RegistrationId,
    pub identity_key: IdentityKey,
    /// The key that signs its requests.
    #[cfg_attr(feature = "openapi", schema(value_type = oncekey_types::openapi::PublicKey))]
    pub authentication_key: ByteString,
    /// The identity key's signature over the authentication key.
    #[cfg_attr(feature = "openapi", schema(value_type = oncekey_types::openapi::Signature))]
    pub authentication_signature: ByteString,
}

/// Reply to `PUT` [`DEVICE_LIST`](crate::path::DEVICE_LIST), whose body is a [`DeviceList`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeviceListPut {
    /// Position of the list in its chain.
    pub seq: Seq,
    /// Set when the list has a new account key to which the user's other devices may still object: put it
    /// again at this time. Until then, the old list stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_from: Option<TimestampMs>,
}
