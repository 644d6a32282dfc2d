//! Replies to commands and queries.
//!
//! A [`Refusal`] is replicated like any other outcome. A local fault is not an outcome but an error
//! of [`apply()`](crate::apply()), and stops the replica.

use std::ops::Range;

use oncekey_tlog::{Agreement, Hash, Proof};
use oncekey_types::{
    AccessKeyHash, AnyDeviceId, ByteString, Epoch, HashRange, HashedAccessKey, InstallationId,
    LogIndex, OneTimePreKeyId, PreKeyKind, Seq, SignalRegistrationId, SignedPreKeyId, TimestampMs,
    UnixSeconds, UserId, key::IdentityKey, limits::UPLOAD_MAX, plural,
};
use serde::{Deserialize, Serialize};

pub use crate::retry::OneTimePreKeyResult;
use crate::{
    command::{DeviceInfo, DeviceList, ListVersion},
    origin::{EpochSignature, ShardOrigin},
    ownership::Ownership,
};

/// The result of one command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    Published(Published),
    DeviceRemoved,
    DeviceListPut {
        /// Its position in the chain.
        seq: Seq,
        /// Set if the list has a new account key to which the user's other devices may still
        /// object. The list takes effect when it is put again after this time; until then, the
        /// previous list stays.
        valid_from: Option<TimestampMs>,
    },
    /// Bundles were handed out, now or by an earlier attempt of the same request.
    Fetched(Fetched),
    /// Nothing changed.
    Refused(Refusal),
    /// A step of a restore is done.
    Restored(Restored),
    /// A step of the transparency log is done.
    TlogAdvanced,
    /// A step of a split is done. The value says which users the shard owns now.
    SplitAdvanced(Ownership),
    /// The user was erased, now or earlier.
    Erased {
        /// All installation ids of the erased user are below this one. A later user with the same
        /// name gets only ids at or above it.
        next_installation: InstallationId,
    },
    /// The access key was stored, now or earlier.
    AccessKeyPut,
    /// A part of a sweep is done.
    Swept,
}

/// The result of a publish.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Published {
    /// The number of one-time prekeys that were new.
    pub added: u32,
    /// The number of one-time prekeys that were skipped because they wait in a pool, or may have
    /// been handed out, here or before a restore or an import.
    pub skipped: u32,
    /// The parts that were not applied, because a later write has decided them. Only the first
    /// cluster version leaves parts out.
    pub superseded: Vec<Superseded>,
    /// All pools of the device.
    pub pools: Vec<PoolSummary>,
    /// Whether this is an import that was applied before. The other fields are then empty.
    pub repeated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Superseded {
    pub part: PublishPart,
    /// The time of the later write.
    pub by: TimestampMs,
}

/// A part of a publish. Pools and keys are named by their positions in it, from 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PublishPart {
    SignedPreKey,
    LastResort {
        pool: usize,
    },
    /// All one-time prekeys of a pool, and its replacement if the publish asks for that.
    OneTimePreKeys {
        pool: usize,
    },
    OneTimePreKey {
        pool: usize,
        position: usize,
    },
}

/// The users that a shard owns, and how the shard was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardMeta {
    pub ownership: Ownership,
    /// The target of a split inherits the origin when it adopts its first users.
    pub origin: ShardOrigin,
    /// Whether this shard, or one that it was split from, has ever had a registration, an erasure
    /// or an entry for the transparency log. A backup can be restored only into an unused shard.
    pub is_used: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Restored {
    /// The epoch that the first step of the restore has set.
    pub epoch: Epoch,
    /// The operator's signature over that epoch.
    pub signature: Option<EpochSignature>,
    /// Whether the restore is complete and the shard serves requests.
    pub is_done: bool,
}

/// Returns the number of keys at or below which a device is asked to refill a pool that had
/// `filled` keys after its last upload. The result is never below the `configured` watermark.
///
/// A rationed pool withholds keys when less than a quarter is left (`apply/limit.rs`), so the
/// device is asked to refill at half. A large pool counts as low earlier: as soon as it has lost as
/// many keys as one upload can add.
pub fn low_watermark(filled: u32, configured: u32) -> u32 {
    let upload = u32::try_from(UPLOAD_MAX).unwrap_or(u32::MAX);
    configured.max(filled / 2).max(filled.saturating_sub(upload))
}

/// Result of a fetch: one bundle per device, in the order of the device ids.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fetched {
    /// The log index at which the keys were taken. A retry gets the index of its first attempt, or
    /// that of the split if the user has moved since.
    pub index: LogIndex,
    /// Whether this is the stored answer to a retry.
    pub repeated: bool,
    /// Version of the device list; `None` when the user has no account key.
    pub device_list_seq: Option<Seq>,
    pub bundles: Vec<Bundle>,
}

/// The keys that a sender needs to start a session with one device.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bundle {
    pub device: AnyDeviceId,
    pub installation: InstallationId,
    pub info: DeviceInfo,
    /// The result for each requested kind, in the order of the request.
    pub one_time_prekeys: Vec<(PreKeyKind, OneTimePreKeyResult)>,
    /// How many keys are left in the device's pools now. It leaves out the kinds of which the
    /// device publishes no one-time prekeys.
    pub keys_left: Vec<(PreKeyKind, u32)>,
    /// Whether the device has published nothing for two weeks, as after its app was uninstalled.
    pub is_abandoned: bool,
}

impl Bundle {
    /// How many keys of this `kind` are left, or `None` if the device publishes none.
    pub fn keys_left(&self, kind: PreKeyKind) -> Option<u32> {
        self.keys_left.iter().find(|(other, _)| *other == kind).map(|(_, left)| *left)
    }
}

/// Why a command was refused. It changed nothing.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    #[error("the user has no registered device")]
    UnknownUser,
    #[error("device {device} is not registered")]
    UnknownDevice { device: AnyDeviceId },
    #[error("the user already has the maximum of {limit} devices; remove one first")]
    TooManyDevices { limit: u32 },
    /// A number is too far above the last one. The limit keeps a single write from using up all the
    /// remaining numbers.
    #[error("the sequence number or epoch {given} is too far ahead; use at most {highest}")]
    NumberTooHigh { given: u64, highest: u64 },
    #[error("the {kind} pool has {}; {given} more would exceed the limit of {limit}; send fewer, or `replace` the pool", plural(.count, "one-time prekey"))]
    PoolFull { kind: PreKeyKind, count: u32, given: u32, limit: u32 },
    #[error("the device already has the maximum of {limit} kinds of one-time prekeys")]
    TooManyKinds { limit: u32 },
    #[error(
        "a fetch of one KeyPackage per cipher suite from each of the user's devices would return {bytes} bytes, over \
         the limit of {limit}; use smaller credentials or fewer cipher suites, or remove a device"
    )]
    KeyPackagesTooLarge { bytes: u64, limit: u64 },
    #[error("{what} is empty, too long, or not in ascending order")]
    Malformed { what: Malformed },
    #[error("the user has changed the device list too often; try again in ten minutes")]
    TooManyDeviceLists,
    /// The device list does not continue the chain.
    #[error(
        "the device list has seq {given}, expected {expected}; read the current list and build on it"
    )]
    DeviceListOutOfOrder { given: Seq, expected: Seq },
    /// The device list's previous hash is not the hash of the stored list.
    #[error(
        "the device list does not contain the hash of the previous list; read the current list and build on it"
    )]
    DeviceListBrokenChain,
    #[error(
        "the device list is not signed by the user's account key; to reset that key, sign the \
         request with a registered device and send a token with the scope \
         oncekey:reset-account-key; if this device has already done so, another device has \
         objected or the approval has ended"
    )]
    AccountKeyMismatch,
    #[error("the idempotency key was used for a different request; use a new key for each request")]
    IdempotencyKeyReused,
    #[error("no one-time prekey of kind {kind} is available for device {device}")]
    OneTimePreKeyRequired { device: AnyDeviceId, kind: PreKeyKind, withheld: bool },
    /// The keys were made for another epoch, before the cluster was restored from a backup.
    #[error(
        "the write is for epoch {given}, but the cluster is in epoch {current}; generate new prekeys for that epoch"
    )]
    EpochMismatch { given: Epoch, current: Epoch },
    /// Another leader has advanced the transparency log.
    #[error("the step is stale: the transparency log has advanced since it was read")]
    TlogMoved,
    #[error(
        "the transparency log has entries that were made with another secret; tlog.key_file must be the same on all \
         nodes and must never change"
    )]
    TlogSecretMismatch,
    #[error("the cluster is being restored from a backup; retry when the restore is complete")]
    BeingRestored,
    /// The shard was used before, or is restored from another backup.
    #[error("the cluster is not new: only an unused cluster can be restored")]
    NotNew,
    /// A later step of a restore came before the first.
    #[error("no restore has started; begin one before sending its other steps")]
    NoRestore,
    #[error(
        "the devices of this user sign their requests, so a token or a backend key is not enough; \
         sign the request with a device, or ask an operator"
    )]
    AccountSigns,
    #[error(
        "the devices of this user do not sign their requests; publish their keys without a \
         signature, or remove all devices and register with a token that has the scope \
         oncekey:reset-account-key"
    )]
    AccountUsesTokens,
    #[error("the request is not signed with the device's current authentication key")]
    SignerMismatch,
    #[error(
        "a registration can change the identity key or the authentication key of a device, but not both; \
         remove the device and register it again"
    )]
    BothKeysChanged,
    #[error("this request needs the user's token in addition to the device's signature")]
    TokenRequired,
    #[error(
        "the request with the user's first device list must be signed by the user's oldest device"
    )]
    FirstListByNewerDevice,
    #[error(
        "this device may not remove that device: a listed device may remove only devices that are not on the user's \
         device list or are resetting the account key; without a device list, only the oldest device may remove \
         others, and it needs a token; an operator can remove any device"
    )]
    RemovalNotAllowed,
    /// The user belongs to another shard, or is on the way there. Nodes forward the request to the
    /// new owner, so clients never see it.
    #[error("the user belongs to another shard")]
    NotOwner { owned: HashRange },
    /// The step of a split is out of date: it is a late duplicate, or another leader has advanced
    /// the split.
    #[error("the step is stale: the split has advanced since it was read")]
    SplitMoved,
    #[error("all requested devices have expired because they were inactive for too long")]
    DevicesExpired,
    #[error("the user's device with this id was removed and cannot be imported again")]
    ImportOfFormerDevice,
    #[error(
        "the identity key or the account key belongs to an erased user who had this name; register with new keys"
    )]
    KeyOfErasedUser,
    #[error("a user with this name was erased and cannot be imported again")]
    ImportOfErasedUser,
    /// The message does not reveal whether the user exists.
    #[error(
        "the access key is wrong or the user does not exist; ask the user for the current key, or send a token instead"
    )]
    WrongAccessKey,
    #[error(
        "only a device on the user's device list may set the access key; add this device to the list first"
    )]
    DeviceNotListed,
    #[error(
        "the device has another identity key; if the user has registered again, send the new \
         `identity_key` with `replace_identity_key`, which drops all prekeys; drop a refill"
    )]
    IdentityKeyChanged,
    #[error(
        "a new identity key, authentication key or `registration_id` drops all prekeys; send it with \
         `identity_key`, a signed prekey or a KeyPackage, and `authentication_key` if the device signs"
    )]
    IncompleteInstallation,
    #[error(
        "the device is already registered, or was imported with other keys; it keeps the keys that it has"
    )]
    ImportOfExistingDevice,
    /// The publish is from an installation that has ended, and does not ask to bring it back.
    #[error(
        "this installation of the device was removed or replaced, so drop a refill and log the app \
         out; only if the user has registered again, send `replace_identity_key`, or sign the publish \
         without `unless_removed`"
    )]
    DeviceWasRemoved { last_write: TimestampMs },
    /// The write is from before an `event` that it must not undo. It would pass with the time
    /// `earliest`.
    #[error(
        "{event}, so this write's time {time} is too early; if it is new, send it again with the \
         time {earliest}; drop it if it was delayed, or an attempt has ended without an answer"
    )]
    StaleWrite { time: TimestampMs, earliest: TimestampMs, event: LaterEvent },
    #[error(
        "the key was published as a one-time prekey, so it cannot become a signed or last-resort \
         prekey; generate a new key"
    )]
    OneTimePreKeyReused { part: PublishPart },
    /// An app has one private key for each id, so one of the two keys could no longer decrypt.
    #[error("a one-time prekey has the id {id} of the last-resort prekey; give it another id")]
    IdOfLastResort { part: PublishPart, id: OneTimePreKeyId },
    /// An erasure has the idempotency key of an earlier one, which has returned this id.
    #[error(
        "this idempotency key has erased an earlier owner of the name, and the present owner stays; \
         to erase the present owner, use a new key"
    )]
    ErasureOfEarlierOwner { next_installation: InstallationId },
    #[error(
        "this may be the retry of an erasure of an earlier owner of the name, because the cluster \
         was restored or the name was erased many times; send `erasure_time`, the Unix time in \
         milliseconds at which you took the request"
    )]
    ErasureNeedsTime,
    /// A fetch names several devices that are not registered.
    #[error("{} of these devices are not registered", .devices.len())]
    UnknownDevices { devices: Vec<AnyDeviceId> },
}

/// What has happened after the time of a write, and so refuses it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum LaterEvent {
    #[error("the cluster was restored from a backup")]
    Restore,
    #[error("the device was removed, or its user was erased")]
    Removal,
    #[error("the device has registered")]
    Installation,
    #[error("the user has another access key")]
    AccessKey,
    #[error("the device has published other prekeys")]
    PreKeys,
    #[error("every device of the name has registered, perhaps for a new owner")]
    Owner,
}

/// The part of a command that is malformed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Malformed {
    OneTimePreKeys,
    Key,
    DeviceList,
    Devices,
    Kinds,
    /// A record that is damaged or does not belong in a backup or an ingest, or too many records at
    /// once.
    Records,
}

impl core::fmt::Display for Malformed {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::OneTimePreKeys => "the list of one-time prekeys",
            Self::Key => "a key or signature",
            Self::DeviceList => "the device list",
            Self::Devices => "the list of devices",
            Self::Kinds => "the list of kinds of one-time prekeys",
            Self::Records => "the list of records",
        })
    }
}

/// A pending reset: a device has been approved to replace its user's account key after a waiting
/// period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccountKeyReset {
    pub device: AnyDeviceId,
    /// The approval is for this installation, and ends with it.
    pub installation: InstallationId,
    /// The log time from which the device may replace the key.
    pub at: TimestampMs,
    /// The same moment as wall-clock time.
    pub date: TimestampMs,
}

/// What a device or its backend needs to decide which keys to publish.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeviceSummary {
    pub installation: InstallationId,
    pub identity_key: IdentityKey,
    pub registration_id: Option<SignalRegistrationId>,
    pub access_key: Option<HashedAccessKey>,
    /// A summary for each of the device's pools.
    pub pools: Vec<PoolSummary>,
    pub signed_prekey: Option<SignedPreKeyId>,
    /// The signed and last-resort prekeys themselves, if the query asks for them.
    pub reusable_keys: Option<DeviceInfo>,
    /// When the current signed prekey was accepted, by a leader's wall clock.
    pub signed_prekey_accepted: TimestampMs,
    /// The time of the device's latest publish, by its caller's clock.
    pub last_write: TimestampMs,
    /// Whether the device signs its requests.
    pub signs: bool,
    /// The sequence number of the user's device list. It is 0 if the user has never had a list, and
    /// `None` if a reset has deleted the list.
    pub device_list_seq: Option<Seq>,
    /// The device that is about to replace the user's account key, if any.
    pub account_key_reset: Option<AccountKeyReset>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolSummary {
    pub kind: PreKeyKind,
    pub count: u32,
    /// The count right after the last upload of one-time prekeys.
    pub filled: u32,
    /// The number of uploads to this pool, which wraps around. It reveals an upload even if `count`
    /// and `filled` are the same as before.
    pub uploads: u32,
    pub last_resort: Option<OneTimePreKeyId>,
    /// The ids of the waiting keys as inclusive ranges, in the pool's order, if a query asks for
    /// them.
    pub ids: Option<Vec<(OneTimePreKeyId, OneTimePreKeyId)>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UserView {
    pub user: UserId,
    /// Its devices, in the order of their ids.
    pub devices: Vec<DeviceView>,
    /// Its signed device list, when it has an account key.
    pub device_list: Option<DeviceList>,
    /// How often the user's account key has been removed or replaced.
    pub resets: u32,
    /// The hash of the access key. The server checks anonymous requests against it, and never sends
    /// it to a caller.
    pub access_key: Option<AccessKeyHash>,
}

/// The public data of a device.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeviceView {
    pub device: AnyDeviceId,
    pub installation: InstallationId,
    pub info: DeviceInfo,
    pub authentication_key: ByteString,
    /// Signature of the identity key over the authentication key.
    pub authentication_signature: ByteString,
    /// When its last write was accepted, by a leader's wall clock.
    pub last_active: UnixSeconds,
}

/// The front of a shard's queue for the transparency log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TlogQueued {
    /// The epoch of the shard.
    pub epoch: Epoch,
    /// The queue positions that were read. Some may be empty.
    pub numbers: Range<u64>,
    /// Whether the queue has more positions after these.
    pub has_more: bool,
    /// The users, each with the newest device list.
    pub lists: Vec<(UserId, ListVersion)>,
}

/// What the transparency log says about a user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TlogProof {
    pub proof: Proof,
    /// The [`resets`](ListVersion::resets) of the list in the proof.
    pub resets: u32,
}

impl TlogProof {
    /// Returns the proof if it can be sent together with `user`, or `None` if a client could
    /// mistake the pair for misbehaviour of the server.
    ///
    /// The user and the log can be in different shards, so the proof may be older or newer than the
    /// user's device list. We send the proof only if it is not ahead of the list, and if both have
    /// seen the same number of account key resets.
    ///
    /// Comparing the lists alone is not enough. Suppose that the log has no list of the user yet,
    /// but is about to add one that was read before a reset. The user's new device would first see
    /// no entry, and then an entry that it has not signed. The log never goes back to an older
    /// version, so this cannot happen once the log has the user's last reset.
    pub fn for_user(self, user: &UserView) -> Option<Proof> {
        let list = user.device_list.as_ref().map(DeviceList::listed);
        let agreement = Agreement::between(self.proof.list(), list.as_ref());
        (self.resets == user.resets && agreement != Agreement::Contradiction).then_some(self.proof)
    }
}

/// The next head of the transparency log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TlogHead {
    /// The epoch of the log.
    pub epoch: Epoch,
    /// The step counter, which the next [`Sequence`](crate::command::TlogStep::Sequence) must name.
    pub step: u64,
    /// The public key of the VRF that has computed the labels, or `None` while the log is empty.
    pub vrf_key: Option<Hash>,
    /// Number of entries, published or not.
    pub size: u64,
    pub root: Hash,
    /// The consistency proof (RFC 6962) from the size that was asked for. It is empty if the log
    /// has not grown beyond that size.
    #[serde(with = "oncekey_types::octets")]
    pub proof: Vec<u8>,
}

/// Bundles without one-time prekeys. Reading them does not change the state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeekedBundles {
    /// Version of the device list; none when the user has no account key.
    pub device_list_seq: Option<Seq>,
    pub devices: Vec<DeviceView>,
    /// The hash of the access key. The server checks anonymous fetches against it, and never sends
    /// it to a caller.
    pub access_key: Option<AccessKeyHash>,
}
