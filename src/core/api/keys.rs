//! Publishing and counting the keys of a device that uses libsignal or MLS.
//!
//! The caller keeps no state. A publish is atomic, skips the keys that the cluster already knows,
//! and is ordered among the device's other writes by its `time`.

use oncekey_types::{
    ByteString, HashedAccessKey, OneTimePreKeyId, PreKeyKind, SignalRegistrationId, SignedPreKeyId,
    TimestampMs, key::IdentityKey,
};
use serde::{Deserialize, Deserializer, Serialize};

/// The keys that a device publishes. Whatever is absent or `null` stays as it is.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PublishKeys {
    /// When you took the request, in Unix milliseconds. Send the same time in every retry. A write
    /// never undoes one with a later time. It may be up to a minute ahead of the servers' clocks,
    /// and up to seven days behind.
    pub time: TimestampMs,
    /// The device's identity key. A new device must send it, together with a signed prekey or a
    /// KeyPackage. If it is absent, the stored identity key must have signed the prekeys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_key: Option<IdentityKey>,
    /// Allows `identity_key` to differ from the stored one. If it does, the device's old prekeys
    /// are deleted.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub replace_identity_key: bool,
    /// The registration id of libsignal, which comes back in bundles. If it differs from the stored
    /// one, the app was installed again, and the device's old prekeys are deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<SignalRegistrationId>,
    /// The signed prekey of libsignal. It replaces the previous one, and never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey: Option<PreKey>,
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
    /// previous last-resort prekey. The kind `x25519` has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<PreKey>,
    /// Deletes the pool's one-time prekeys that are not in this request.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub replace: bool,
}

/// A signed, one-time or last-resort prekey, as libsignal or the MLS library serializes it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PreKey {
    /// The id under which the device stores the private key. A KeyPackage needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<OneTimePreKeyId>))]
    pub id: Option<u32>,
    /// The public key with its type byte, or a KeyPackage.
    pub key: ByteString,
    /// The identity key's signature over `key`. KeyPackages and one-time prekeys of the kind
    /// `x25519` have none.
    #[serde(default, deserialize_with = "null_as_default")]
    #[cfg_attr(feature = "openapi", schema(nullable))]
    pub signature: ByteString,
}

/// What a publish has done. If its first attempt was applied, a retry skips all its keys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Published {
    /// The number of one-time prekeys that were new.
    pub added: u32,
    /// The number of one-time prekeys that were left out, because the cluster has or had them.
    pub skipped: u32,
    /// The parts of the request that were left out, because a later write has decided them.
    pub superseded: Vec<Superseded>,
    /// All pools of the device.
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
    pub identity_key: IdentityKey,
    /// The registration id of libsignal, as in the device's bundles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registration_id: Option<SignalRegistrationId>,
    /// The id of the signed prekey. A device that uses MLS has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey: Option<SignedPreKeyId>,
    /// The time since the signed prekey was published, by the server's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_prekey_age_ms: Option<u64>,
    /// The device's pools. A kind that is not listed has no keys.
    pub pools: Vec<PoolCount>,
    /// The user's access key, if one is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<HashedAccessKey>,
}

/// How full a device's pool of one kind is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PoolCount {
    pub kind: PreKeyKind,
    /// The number of one-time prekeys that wait to be handed out.
    pub count: u32,
    /// At or below this count the device should publish more.
    pub low_watermark: u32,
    /// The id of the last-resort prekey, if there is one. A KeyPackage without an id has 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<OneTimePreKeyId>,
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
