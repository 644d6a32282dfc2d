//! The public data of a user. Reading it consumes no prekeys; those come in a
//! [`bundle`](crate::bundle).

use std::ops::Not;

use oncekey_tlog::Proof;
use oncekey_types::{
    ByteString, DeviceId, InstallationId, Seq, SignalRegistrationId, TimestampMs, UnixSeconds,
    UserId,
    key::{DeviceList, IdentityKey},
};
use serde::{Deserialize, Serialize};

use crate::{
    Problem,
    keys::{PoolCount, null_as_default},
    later,
};

/// A query that makes an erasure fail if the name has never had a user, which catches typing
/// errors. Without it, an unused name is erased too, so that no later import can create a user with
/// that name.
pub const REFUSE_UNKNOWN: &str = "unknown=refuse";

/// The query parameter with the Unix time in milliseconds at which the caller took an erasure.
pub const ERASURE_TIME: &str = "erasure_time";

/// Reply to `GET` [`USER`](crate::path::USER).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct User {
    pub user: UserId,
    /// The user's devices, in the order of their ids.
    pub devices: Vec<Device>,
    pub device_list: Option<DeviceList>,
    /// Set only if the request has `allow=stale` and no quorum was reachable, so that the reply may
    /// be stale. It is the time at which
    /// the replica was last known to be up to date, or 0 if its node has not heard from a leader
    /// since it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<TimestampMs>,
    /// What the transparency log says about the device list. None in these cases: the cluster has
    /// no log or no checkpoint yet; the user's shard or the first shard has no quorum; or the
    /// account key was replaced or removed, and the log does not have that change yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tlog: Option<Proof>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Device {
    pub device: DeviceId,
    /// The name of the device, if it has one. `device` is then only a placeholder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_name: Option<String>,
    /// A number that the servers raise with each new installation of the device.
    pub installation: InstallationId,
    /// The registration id for libsignal, as in its bundles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<SignalRegistrationId>,
    /// When the device last registered or uploaded a prekey.
    pub last_active: UnixSeconds,
    /// When the device expires unless it uploads a prekey. Fetches leave out expired devices. None
    /// if device expiry is turned off.
    pub expires: Option<UnixSeconds>,
    #[serde(deserialize_with = "later::identity_key")]
    pub identity_key: IdentityKey,
    /// The key that signs the device's requests, if it signs them.
    #[serde(default, skip_serializing_if = "ByteString::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = oncekey_types::openapi::PublicKey))]
    pub authentication_key: ByteString,
    /// The identity key's signature over the authentication key.
    #[serde(default, skip_serializing_if = "ByteString::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = oncekey_types::openapi::Signature))]
    pub authentication_signature: ByteString,
    /// The device's pools, if the request has asked for `counts`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pools: Option<Vec<PoolCount>>,
}

/// `POST` [`USERS`](crate::path::USERS): read the devices of several users. Each user is read
/// separately, and has its own outcome.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReadUsers {
    /// 1 to [`USERS_PER_FETCH_MAX`](oncekey_types::limits::USERS_PER_FETCH_MAX) users, each once.
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 64))]
    pub users: Vec<UserId>,
    /// If true, each device comes with the counts of its `pools`. Only a backend may ask for them.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Not::not")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub counts: bool,
}

/// Reply to [`ReadUsers`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Users {
    /// One result for each user, in the order of the request.
    pub results: Vec<ReadResult>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReadResult {
    pub user: UserId,
    #[serde(flatten)]
    pub outcome: ReadOutcome,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ReadOutcome {
    Found(Box<User>),
    Problem(Problem),
}

/// Reply to `PUT` [`DEVICE_LIST`](crate::path::DEVICE_LIST), whose body is a [`DeviceList`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeviceListPut {
    /// Position of the list in its chain.
    pub seq: Seq,
    /// Set if the list has a new account key, and the user's other devices can still prevent that
    /// reset. The old list stays in effect, and the device must send the new one again at this
    /// time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_from: Option<TimestampMs>,
}
