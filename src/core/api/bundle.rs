//! Fetching bundles.
//!
//! A fetch is idempotent: with the same header `Idempotency-Key`, the same fetch gets the same
//! one-time prekeys, if it is retried within ten minutes.
//!
//! [`OneTimePreKeyStatus::Unavailable`] means that no quorum answered in time, and that the
//! request has allowed a stale reply. The fetch may still have taken effect: a retry with the same
//! key gets its one-time prekeys.

use std::ops::Not;

use oncekey_types::{
    AnyDeviceId, DeviceId, InstallationId, LogIndex, PreKeyKind, Seq, ShardId,
    SignalRegistrationId, TimestampMs, UserId, key::IdentityKey,
};
use serde::{Deserialize, Deserializer, Serialize};

pub use crate::prekey_status::OneTimePreKeyStatus;
use crate::{
    Problem,
    keys::null_as_default,
    later,
    prekey::{PreKey, SignedPreKey},
};

/// `POST` [`USER_BUNDLES`](crate::path::USER_BUNDLES).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Fetch {
    /// The devices to fetch, in any order. If absent, all of the user's devices are fetched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 32))]
    pub devices: Option<Vec<AnyDeviceId>>,
    /// The kinds of one-time prekeys to fetch. Each device gives one prekey of each kind. The
    /// default is `x25519` alone.
    #[serde(default = "x25519_only", deserialize_with = "kinds")]
    #[cfg_attr(feature = "openapi", schema(nullable, max_items = 8))]
    pub kinds: Vec<PreKeyKind>,
    /// If true, keys are taken only from devices that can give a one-time prekey of every requested
    /// kind. The bundles of the other devices have no one-time prekeys, and if no device qualifies,
    /// the request fails.
    ///
    /// A retry of a successful fetch never fails for this reason. If both `x25519` and
    /// `ml-kem-1024` are requested, `ml-kem-1024` is not required, because the last-resort KEM
    /// prekey can replace it.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub require_opk: bool,
    /// If true, a device in `devices` that is not registered does not fail the fetch. The reply
    /// lists it in `unknown_devices`, and has the bundles of the others.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Not::not")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub skip_unknown_devices: bool,
}

fn x25519_only() -> Vec<PreKeyKind> {
    vec![PreKeyKind::X25519]
}

fn kinds<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PreKeyKind>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_else(x25519_only))
}

impl Default for Fetch {
    /// One-time prekeys for X25519, from all devices.
    fn default() -> Self {
        Self {
            devices: None,
            kinds: x25519_only(),
            require_opk: false,
            skip_unknown_devices: false,
        }
    }
}

/// Reply to [`Fetch`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Fetched {
    pub user: UserId,
    /// The sequence number of the user's device list; none if the user has no account key.
    pub device_list_seq: Option<Seq>,
    /// One bundle for each device that has not expired, in the order of the device ids.
    pub bundles: Vec<Bundle>,
    /// With `skip_unknown_devices`, the requested devices that are not registered or have expired.
    /// A stale reply lists none, because a replica may not know a new device yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown_devices: Vec<AnyDeviceId>,
    /// Whether this fetch was a retry. A retry gets the same one-time prekeys as before, with the
    /// current signed prekeys. It leaves out devices that were removed since, so `bundles` may be
    /// empty.
    pub repeated: bool,
    /// Set only if the request has `allow=stale`, and no quorum was reachable or the cluster is
    /// fenced. It is the time at which the replica was last known to be up to date, or 0 if its
    /// node has not heard from a leader since it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<TimestampMs>,
}

/// The keys that a sender needs to start a session with one device.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Bundle {
    pub device: DeviceId,
    /// The name of the device, if it has one. `device` is then only a placeholder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_name: Option<String>,
    /// A number that the servers raise with each new installation of the device.
    pub installation: InstallationId,
    /// The registration id for libsignal. Every device of libsignal has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<SignalRegistrationId>,
    #[serde(deserialize_with = "later::identity_key")]
    pub identity_key: IdentityKey,
    /// The device's current signed prekey. Devices of MLS and of Olm have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey: Option<SignedPreKey>,
    /// One entry for each requested kind: first `x25519`, then `ml-kem-1024`, then the kinds
    /// `mls-N` in ascending order of N.
    pub one_time_prekeys: Vec<BundledPreKey>,
}

/// A one-time prekey of a bundle, or the last-resort prekey that replaces it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BundledPreKey {
    pub kind: PreKeyKind,
    #[serde(deserialize_with = "status")]
    pub status: OneTimePreKeyStatus,
    /// A prekey that nobody else gets, if the status is [`Issued`](OneTimePreKeyStatus::Issued).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prekey: Option<PreKey>,
    /// With any other status, the device's last-resort prekey of this kind, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<PreKey>,
    /// How many one-time prekeys of this kind the device has left. Only a backend gets it, so that
    /// it can wake the device, and only if a quorum has answered. It may include KeyPackages that
    /// have expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
}

/// Reads an unknown status as `Withheld`, because a later version can only add reasons why there is
/// no one-time prekey.
fn status<'de, D: Deserializer<'de>>(from: D) -> Result<OneTimePreKeyStatus, D::Error> {
    Ok(later::if_known(from)?.unwrap_or(OneTimePreKeyStatus::Withheld))
}

impl Bundle {
    /// The one-time prekey of this `kind` that was issued.
    pub fn issued(&self, kind: PreKeyKind) -> Option<&PreKey> {
        let is_issued = |bundled: &&BundledPreKey| {
            bundled.kind == kind && bundled.status == OneTimePreKeyStatus::Issued
        };
        self.one_time_prekeys.iter().find(is_issued)?.prekey.as_ref()
    }

    /// The last-resort prekey of this `kind`, which a bundle has only if none was issued.
    pub fn last_resort(&self, kind: PreKeyKind) -> Option<&PreKey> {
        self.one_time_prekeys.iter().find(|bundled| bundled.kind == kind)?.last_resort.as_ref()
    }
}

/// `POST` [`BUNDLES`](crate::path::BUNDLES): fetch the bundles of several users. The request is not
/// atomic: each user's fetch is committed separately, and has its own outcome.
///
/// The idempotency key applies to each user separately. So a retry may name only some of the users,
/// or ask for one of them with a [`Fetch`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct FetchMany {
    /// 1 to [`USERS_PER_FETCH_MAX`](oncekey_types::limits::USERS_PER_FETCH_MAX) users, each once.
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 64))]
    pub users: Vec<UserFetch>,
    /// As in [`Fetch`].
    #[serde(default = "x25519_only", deserialize_with = "kinds")]
    #[cfg_attr(feature = "openapi", schema(nullable, max_items = 8))]
    pub kinds: Vec<PreKeyKind>,
    /// As in [`Fetch`], for each user separately.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub require_opk: bool,
    /// As in [`Fetch`].
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Not::not")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub skip_unknown_devices: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UserFetch {
    pub user: UserId,
    /// As in [`Fetch`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 32))]
    pub devices: Option<Vec<AnyDeviceId>>,
}

/// Reply to [`FetchMany`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FetchedMany {
    /// One result for each user, in the order of the request.
    pub results: Vec<UserResult>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserResult {
    pub user: UserId,
    /// Where the result comes from. The reply to a single fetch has this in its headers.
    pub route: Route,
    #[serde(flatten)]
    pub outcome: UserOutcome,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum UserOutcome {
    Fetched(Fetched),
    Problem(Problem),
}

/// The shard and the log entry that produced a result.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Route {
    pub shard: ShardId,
    /// Public address of the shard's leader, if the leader is known and in the same region as the
    /// responding node.
    pub leader: Option<String>,
    /// Log index of the commit, when there was one.
    pub index: Option<LogIndex>,
}
