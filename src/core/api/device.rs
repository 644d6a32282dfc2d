//! The requests with which a device of Oncekey's client library registers, uploads prekeys and
//! reads its status. Devices that use libsignal or MLS use [`keys`](crate::keys).
//!
//! Every write of prekeys carries the device's sequence number, `seq`. A retry with the same bytes
//! and the same `seq` gets the original response.
//!
//! A removal has no body, and neither has its reply. A device that removes itself puts its `seq`
//! into the query ([`path::remove_device`](crate::path::remove_device)). A device that removes
//! another one names that device's registration instead
//! ([`path::remove_other_device`](crate::path::remove_other_device)).

use oncekey_types::{
    AccessKeyHash, ByteString, DeviceId, Epoch, HashedAccessKey, OneTimePreKeyId, PreKeyKind,
    RegistrationId, Seq, SignedPreKeyId, TimestampMs,
    key::{DeviceList, IdentityKey, OneTimePreKey, SignedPreKey},
};
use serde::{Deserialize, Serialize};

/// `PUT` [`DEVICE`](crate::path::DEVICE).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Register {
    pub seq: Seq,
    /// The device's current registration, which this one is to replace; absent when the device is
    /// not registered. The request is refused if this is not the current registration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<RegistrationId>,
    pub identity_key: IdentityKey,
    /// The key that will sign the device's requests.
    #[cfg_attr(feature = "openapi", schema(value_type = oncekey_types::openapi::PublicKey))]
    pub authentication_key: ByteString,
    /// The identity key's signature over the authentication key.
    #[cfg_attr(feature = "openapi", schema(value_type = oncekey_types::openapi::Signature))]
    pub authentication_signature: ByteString,
    pub signed_prekey: SignedPreKey,
    /// The first one-time prekeys for X25519, up to
    /// [`UPLOAD_MAX`](oncekey_types::limits::UPLOAD_MAX).
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(max_items = 200))]
    pub one_time_prekeys: Vec<OneTimePreKey>,
    /// The next device list, when the user has an account key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_list: Option<DeviceList>,
    /// The cluster's epoch, as the device knows it. If the cluster is in another epoch, it refuses
    /// the write, and the device must generate new prekeys.
    #[serde(default, skip_serializing_if = "Epoch::is_first")]
    pub epoch: Epoch,
}

/// Reply to [`Register`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Registered {
    /// Changes when the device registers again.
    pub registration: RegistrationId,
    /// The pool after the write.
    pub pool: Pool,
}

/// `PUT` [`SIGNED_PREKEY`](crate::path::SIGNED_PREKEY). The reply is a [`Pool`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ReplaceSignedPreKey {
    pub seq: Seq,
    pub signed_prekey: SignedPreKey,
    /// The cluster's epoch, as the device knows it. If the cluster is in another epoch, it refuses
    /// the write, and the device must generate new prekeys.
    #[serde(default, skip_serializing_if = "Epoch::is_first")]
    pub epoch: Epoch,
}

/// `POST` [`ONE_TIME_PREKEYS`](crate::path::ONE_TIME_PREKEYS). The reply is a [`Pool`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AddOneTimePreKeys {
    pub seq: Seq,
    #[serde(default)]
    pub kind: PreKeyKind,
    /// Whether the keys replace all those in the pool of this kind. The last-resort prekey stays.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// At most [`UPLOAD_MAX`](oncekey_types::limits::UPLOAD_MAX), in the order in which they are to
    /// be handed out. It may be empty only with `replace`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(max_items = 200))]
    pub one_time_prekeys: Vec<OneTimePreKey>,
    /// The cluster's epoch, as the device knows it. If the cluster is in another epoch, it refuses
    /// the write, and the device must generate new prekeys.
    #[serde(default, skip_serializing_if = "Epoch::is_first")]
    pub epoch: Epoch,
}

/// `PUT` [`ACCESS_KEY`](crate::path::ACCESS_KEY). The same version and hash may be sent again. The
/// reply has no body.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutAccessKey {
    /// The version of the new access key. It must be higher than the stored version, by at
    /// most 65536. A user without an access key has the version 0.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 9_007_199_254_740_991_u64))]
    pub version: u64,
    pub hash: AccessKeyHash,
}

/// A device's pool of one-time prekeys of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Pool {
    pub kind: PreKeyKind,
    /// One-time prekeys that wait to be handed out.
    pub count: u32,
    /// At or below this count the device should upload more. It is higher for a larger pool.
    pub low_watermark: u32,
    pub signed_prekey: Option<SignedPreKeyId>,
    /// The highest id of this kind that this registration has used; none before the first.
    pub highest_accepted: Option<OneTimePreKeyId>,
}

/// Reply to `GET` [`PREKEYS`](crate::path::PREKEYS), about the pool that the query parameter `kind`
/// names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Status {
    pub registration: RegistrationId,
    /// The sequence number of the last accepted write.
    pub seq: Seq,
    /// The cluster's epoch. If it is higher than the device knows, the cluster was restored from a
    /// backup: it has none of the device's one-time prekeys, and may have an older signed prekey.
    pub epoch: Epoch,
    pub pool: Pool,
    /// Time since the current signed prekey was accepted, by the server's clock.
    pub signed_prekey_age_ms: u64,
    /// Ids in the pool as closed ranges, oldest first; only for `x25519`.
    pub ids: Vec<(OneTimePreKeyId, OneTimePreKeyId)>,
    /// SHA-256 over the signed prekey and the pool, to compare with the device's own.
    pub digest: ByteString,
    /// The device that is about to replace the user's account key, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account_key_reset: Option<AccountKeyReset>,
    /// The user's access key, if one is set. After a restore it may be an older one; put the
    /// current key again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<HashedAccessKey>,
    /// The sequence number of the user's device list, or 0 before the first. It is absent if a
    /// reset of the account has deleted the list, so that no device mistakes this for data loss and
    /// uploads the old list again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_list_seq: Option<Seq>,
}

/// A pending reset of the user's account key by one device. Until the time `at`, another device on
/// the device list can prevent the reset by removing that device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccountKeyReset {
    pub device: DeviceId,
    /// The registration to remove in order to prevent the reset.
    pub registration: RegistrationId,
    /// The time from which the device may replace the account key.
    pub at: TimestampMs,
}
