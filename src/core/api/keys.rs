//! Publishing and counting the keys of a device.
//!
//! The caller keeps no state. A publish is atomic, skips the keys that the cluster already knows,
//! and is ordered among the device's other writes by its `time`.

use std::ops::Not;

use oncekey_types::{
    ByteString, DeviceId, Epoch, HashedAccessKey, OneTimePreKeyId, PreKeyKind, Seq,
    SignalRegistrationId, SignedPreKeyId, TimestampMs, UnixSeconds,
    key::{DeviceList, IdentityKey},
};
use serde::{Deserialize, Deserializer, Serialize};

use crate::prekey;

/// The item of a count's query `list=…` that asks for the ids in each pool.
pub const LIST_IDS: &str = "ids";
/// The item of that query that asks for the signed and last-resort prekeys.
pub const LIST_REUSABLE_KEYS: &str = "reusable_keys";

/// The keys that a device publishes. Whatever is absent or `null` stays as it is.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PublishKeys {
    /// When you took the request, in Unix milliseconds. Send the same time in every retry. A write
    /// that would undo a later one gets `stale_write`. The time may be up to a minute ahead of the
    /// servers' clocks, and up to seven days behind.
    pub time: TimestampMs,
    /// The cluster's epoch when the keys were made, from the header `Oncekey-Epoch`. If it is set,
    /// a cluster in any other epoch refuses the request. A restored cluster takes it as a promise
    /// that the keys were sent to no earlier one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<Epoch>,
    /// The device's identity key. Send it with every publish, so that the keys reach no other
    /// installation. A new device needs it, together with a signed prekey, a KeyPackage or any
    /// opaque prekey. If it is absent, the prekeys are checked against the stored identity key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_key: Option<IdentityKey>,
    /// Allows `identity_key` to differ from the stored one. If it does, the device's old prekeys
    /// are deleted. It also lets an installation come back that was removed or replaced, so set it
    /// only in a registration.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Not::not")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub replace_identity_key: bool,
    /// The registration id of libsignal, which comes back in bundles. If it differs from the stored
    /// one, the app was installed again, and the device's old prekeys are deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<SignalRegistrationId>,
    /// The signed prekey, which replaces the previous one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey: Option<SignedPreKey>,
    /// The one-time and last-resort prekeys, with at most one entry for each kind.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable, max_items = 8))]
    pub pools: Vec<PoolKeys>,
    /// The key that signs the device's requests. It is needed only in a signed request that
    /// registers the device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication_key: Option<ByteString>,
    /// The identity key's signature over `authentication_key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication_signature: Option<ByteString>,
    /// The user's next device list, which is stored together with the keys. Only a signed request
    /// can have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_list: Option<DeviceList>,
    /// Refuses to register the device if it was removed before, with the same keys. A device that
    /// finds itself unknown learns in this way whether it was removed, or lost in a rollback. Only
    /// a signed request can set it.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Not::not")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub unless_removed: bool,
}

/// A signed prekey, as its device publishes it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = SignedPreKeyUpload))]
#[serde(deny_unknown_fields)]
pub struct SignedPreKey {
    /// The id under which the device stores the private key.
    pub id: SignedPreKeyId,
    /// The public key. In libsignal's format it begins with a type byte.
    pub key: ByteString,
    /// The identity key's signature. Only an opaque key may have none.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub signature: ByteString,
    /// The creation time in Unix seconds, as it was signed. Only Oncekey's format has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<UnixSeconds>,
    /// The expiry time in Unix seconds, as it was signed. Only Oncekey's format has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<UnixSeconds>,
}

/// The one-time prekeys and the last-resort prekey of one kind.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PoolKeys {
    pub kind: PreKeyKind,
    /// The one-time prekeys to add. They are handed out in this order, after those that are already
    /// in the pool.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable, max_items = 1000))]
    pub one_time_prekeys: Vec<PreKey>,
    /// The last-resort prekey, which senders use when they get no one-time prekey. It replaces the
    /// previous last-resort prekey. The kind `x25519` has one only if it is opaque.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<PreKey>,
    /// Deletes the pool's one-time prekeys that are not in this request.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Not::not")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub replace: bool,
    /// Hands out the last quarter of the pool slowly, so that an attacker cannot empty it while the
    /// device is offline. Set it only if the device refills at `low_watermark`. It holds until the
    /// next publish that adds keys to this pool.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Not::not")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub rationed: bool,
}

/// A one-time or last-resort prekey, as the device's library serializes it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = PreKeyUpload))]
#[serde(deny_unknown_fields)]
pub struct PreKey {
    /// The id under which the device stores the private key. KeyPackages and opaque keys need none,
    /// and the last-resort prekey in Oncekey's format has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<OneTimePreKeyId>))]
    pub id: Option<u32>,
    /// The public key, or a KeyPackage. In libsignal's format it begins with a type byte.
    pub key: ByteString,
    /// The identity key's signature. KeyPackages and libsignal's one-time prekeys of the kind
    /// `x25519` have none, and opaque keys need none.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub signature: ByteString,
}

/// What a publish has done. If its first attempt was applied, a retry skips all its keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Published {
    /// The number of one-time prekeys that were new.
    pub added: u32,
    /// The number of one-time prekeys that were left out, because they wait in a pool or may
    /// have been handed out. That includes all new keys of a pool's first upload after a restore or
    /// an import.
    pub skipped: u32,
    /// Empty, unless the cluster still has the cluster version 1. That version leaves out the parts
    /// of a request that a later write has decided, instead of refusing it.
    pub superseded: Vec<Superseded>,
    /// All pools of the device.
    #[serde(deserialize_with = "crate::later::known_pools")]
    pub pools: Vec<PoolCount>,
}

/// A part of a publish that has come too late: a signed or last-resort prekey after a later one,
/// one-time prekeys after a later replacement of their pool, or one after a later key with its id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Superseded {
    /// The part, as a JSON pointer (RFC 6901) into the request.
    pub pointer: String,
    /// The time of the later write. If your request was new, one of the two clocks is wrong.
    pub time: TimestampMs,
}

/// The keys that the cluster has of a device.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyCounts {
    #[serde(deserialize_with = "crate::later::identity_key")]
    pub identity_key: IdentityKey,
    /// The registration id of libsignal, as in the device's bundles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<SignalRegistrationId>,
    /// The id of the signed prekey. Devices of MLS and of Olm have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey_id: Option<SignedPreKeyId>,
    /// The signed prekey itself. Only a count with `?list=reusable_keys` has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey: Option<prekey::SignedPreKey>,
    /// The time since the signed prekey was published, by the server's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey_age_ms: Option<u64>,
    /// The device's pools. A kind that is not listed has no keys.
    #[serde(deserialize_with = "crate::later::known_pools")]
    pub pools: Vec<PoolCount>,
    /// The `time` of the device's latest publish, or 0 if it was only imported.
    pub last_write: TimestampMs,
    /// The user's access key, if one is set. After a restore it may be an older one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<HashedAccessKey>,
    /// The sequence number of the user's device list, or 0 before the first. It is absent if a
    /// reset of the account has deleted the list, so that no device mistakes this for data loss and
    /// uploads the old list again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_list_seq: Option<Seq>,
    /// The device that is about to replace the user's account key, if any. Only a signed request
    /// gets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account_key_reset: Option<AccountKeyReset>,
    /// Set only if the request has `allow=stale` and no quorum was reachable. It is the time at which
    /// the replica was last known to be up to date, or 0 if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<TimestampMs>,
}

impl KeyCounts {
    /// The pool of this `kind`, which is empty if the device has none.
    pub fn pool(&self, kind: PreKeyKind) -> PoolCount {
        PoolCount::among(&self.pools, kind)
    }
}

/// A pending reset of the user's account key by one device. Until the time `at`, another device on
/// the device list can prevent the reset by removing that device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccountKeyReset {
    pub device: DeviceId,
    /// The time from which the device may replace the account key.
    pub at: TimestampMs,
}

/// How full a device's pool of one kind is.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PoolCount {
    pub kind: PreKeyKind,
    /// The number of one-time prekeys that wait to be handed out.
    pub count: u32,
    /// At or below this count the device should publish more.
    pub low_watermark: u32,
    /// The id of the last-resort prekey, if there is one. A key without an id has 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_resort_id: Option<OneTimePreKeyId>,
    /// The last-resort prekey itself. Only a count with `?list=reusable_keys` has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<prekey::PreKey>,
    /// The ids of the waiting keys as inclusive ranges, in the order in which they will be handed
    /// out. Only a count with `?list=ids` has them, and of a device that signs only a signed one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ids: Option<Vec<(OneTimePreKeyId, OneTimePreKeyId)>>,
}

impl PoolCount {
    /// Finds the pool of this `kind` among the `pools` of a reply. One that is not listed is empty.
    pub fn among(pools: &[Self], kind: PreKeyKind) -> Self {
        let found = pools.iter().find(|pool| pool.kind == kind);
        found.cloned().unwrap_or(Self { kind, ..Self::default() })
    }
}

/// Decodes `null` as the default value. Clients in Go send `null` for a nil slice, and those in
/// Java for every field that is not set.
pub(crate) fn null_as_default<'de, D, T>(from: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::deserialize(from).map(Option::unwrap_or_default)
}
