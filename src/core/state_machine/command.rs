//! Commands: the writes of a shard.
//!
//! A [`Batch`] carries everything that applying it needs, time and policy included, so that every
//! replica computes the same result. Keys are opaque bytes here; the server has checked points and
//! signatures.

use oncekey_tlog::{Hash, Listed, label_of, vrf};
use oncekey_types::{
    AccessKeyHash, AnyDeviceId, BackupId, ByteString, CallerId, DeviceId, Epoch, HashRange,
    HashedAccessKey, IdempotencyKey, InstallationId, LogIndex, PreKeyKind, Seq,
    SignalRegistrationId, TimestampMs, UnixSeconds, UserId,
    key::{self, IdentityKey, IdentityKind, OneTimePreKey, SignedPreKey},
};
use serde::{Deserialize, Serialize};

pub use crate::retry::Devices;
use crate::{
    digest,
    origin::{EpochSignature, ShardOrigin},
    retry::{FetchParams, Retry},
    version::ClusterVersion,
};

/// The content of one log entry: commands that are applied together, in order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Batch {
    /// The log time, which drives rate limits and the expiry of idempotency records. It is the time
    /// of the previous batch plus the time elapsed since, as the proposer measures it with its
    /// monotonic clock.
    pub time: TimestampMs,
    /// The proposer's wall clock, for the age and the expiry of prekeys and devices.
    pub wall: TimestampMs,
    /// The proposer's configured limits.
    pub policy: Policy,
    /// The cluster version that the proposer knows. The shard keeps the highest version that it has
    /// seen, because a new leader may know only an older one.
    pub version: ClusterVersion,
    /// At most [`BATCH_COMMANDS_MAX`](oncekey_types::limits::BATCH_COMMANDS_MAX) commands.
    pub commands: Vec<Command>,
}

/// Limits that an operator configures. Every batch carries them, so that all replicas apply the
/// same limits even if their configurations differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Policy {
    /// How long an idempotency record is kept, in milliseconds of log time.
    pub retry_window_ms: u64,
    /// Rate limit per caller and target device. Disabling it also disables the rationing of pools.
    pub per_caller: BucketPolicy,
    /// How long the other devices of a user may object to a new account key, in milliseconds of log
    /// time.
    pub account_key_reset_wait_ms: u64,
    /// How long after its last write a device expires, in milliseconds of wall-clock time. Zero
    /// means that devices never expire.
    pub device_expiry_ms: u64,
}

impl Policy {
    /// Returns the expiry date of a device whose last write was at `last_active`, or `None` if
    /// devices do not expire.
    pub fn device_expires(&self, last_active: UnixSeconds) -> Option<UnixSeconds> {
        let seconds = self.device_expiry_ms.div_ceil(1000);
        (seconds > 0).then(|| UnixSeconds(last_active.0.saturating_add(seconds)))
    }

    /// Whether a device whose last write was at `last_active` has expired by `now`.
    pub fn has_expired(&self, last_active: UnixSeconds, now: UnixSeconds) -> bool {
        self.device_expires(last_active).is_some_and(|expires| expires <= now)
    }
}

/// A token bucket. It starts full, and a fetch takes one token. Anonymous fetches, and those that
/// ask only for KeyPackages, take a fraction of one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BucketPolicy {
    /// Tokens in a full bucket. Zero disables the limit.
    pub capacity: u32,
    /// Milliseconds until one token is refilled. Zero disables the limit.
    pub refill_ms: u64,
}

/// One write to the state machine.
///
/// Variants are encoded by their position, here and in [`Outcome`](crate::outcome::Outcome), so new
/// ones go at the end. A new command needs:
///
/// - a new [`ClusterVersion`], before which no node proposes it;
/// - its effect in `apply/`, including a way to recognize a retry;
/// - its place in the model (`apply/tests/model/`) and among the largest inputs
///   (`apply/tests/largest.rs`);
/// - an operation of the HTTP interface (`handlers/mod.rs` in `oncekey-server`).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// It is boxed, because it would otherwise triple the size of every command.
    PublishKeys(Box<PublishKeys>),
    RemoveDevice(RemoveDevice),
    /// Store the next signed device list of a user.
    PutDeviceList(PutDeviceList),
    /// Hand out bundles, with a one-time prekey of each kind that is asked for.
    Fetch(Fetch),
    /// One step of restoring a new shard from a backup.
    Restore(Restore),
    /// One step of the transparency log. Only the leader of the first shard sends these steps.
    Tlog(TlogStep),
    /// Stop serving a range of users, so that a split can move them. Only the shard's leader
    /// proposes it.
    Release(Release),
    /// Take over users in a split. Only the leader of the shard that has released them sends it.
    Ingest(Box<Ingest>),
    /// Delete all records of the user who has a name now.
    Erase(Erase),
    /// Set or rotate the access key of a user.
    PutAccessKey(PutAccessKey),
    /// Delete used keys and chunks of erased accounts. Only the shard's leader proposes it.
    Sweep(Sweep),
    /// Delete all records of the user who had a name at this time; see [`PublishKeys::time`]. It
    /// needs [`ClusterVersion::SECOND`].
    EraseAt(Erase, TimestampMs),
}

impl Command {
    /// The user whose records the command reads or writes; `None` for a restore, a split, a sweep
    /// and the transparency log.
    pub fn user(&self) -> Option<&UserId> {
        match self {
            Self::RemoveDevice(command) => Some(&command.user),
            Self::PutDeviceList(command) => Some(&command.user),
            Self::Fetch(command) => Some(&command.user),
            Self::Erase(command) | Self::EraseAt(command, _) => Some(&command.user),
            Self::PutAccessKey(command) => Some(&command.user),
            Self::PublishKeys(command) => Some(&command.user),
            Self::Restore(_)
            | Self::Tlog(_)
            | Self::Release(_)
            | Self::Ingest(_)
            | Self::Sweep(_) => None,
        }
    }

    /// Whether the command may bring new devices or one-time prekeys into the cluster.
    pub fn adds_keys(&self) -> bool {
        match self {
            Self::PublishKeys(publish) => {
                publish.can_install()
                    || publish.pools.iter().any(|pool| !pool.one_time_prekeys.is_empty())
            }
            Self::Restore(restore) => matches!(restore.step, RestoreStep::Put(_)),
            _ => false,
        }
    }

    /// The hashes of the users who may leave or enter the shard with this command.
    pub fn moving_users(&self) -> Option<HashRange> {
        match self {
            Self::Release(Release { adopted, to }) => Some(HashRange { start: *adopted, end: *to }),
            Self::Ingest(ingest) => ingest.adopt.map(|_| ingest.range),
            _ => None,
        }
    }
}

/// What a device publishes about itself when it registers, and what every bundle of it contains.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeviceInfo {
    pub identity_key: IdentityKey,
    /// `None` if the device registered without one.
    pub registration_id: Option<SignalRegistrationId>,
    /// None for devices that only have KeyPackages, and for some with opaque keys.
    pub signed_prekey: Option<SignedPreKey>,
    /// At most one prekey of each kind, for fetches that get no one-time prekey of that kind.
    pub last_resort: Vec<LastResort>,
}

impl DeviceInfo {
    /// Returns the last-resort prekey of this `kind`, even if it has expired.
    pub fn last_resort(&self, kind: PreKeyKind) -> Option<LastResort> {
        let signed_prekey = self.signed_prekey.as_ref().filter(|_| kind.is_kem());
        if let Some(prekey) = signed_prekey.and_then(SignedPreKey::last_resort) {
            // It has no expiry of its own: a sender needs it even to verify an expired signed
            // prekey.
            return Some(LastResort { kind, prekey, expires: UnixSeconds(u64::MAX) });
        }
        self.last_resort.iter().find(|stored| stored.kind == kind).cloned()
    }
}

/// A reusable prekey, which senders fall back on when they get no one-time prekey of its kind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastResort {
    pub kind: PreKeyKind,
    pub prekey: OneTimePreKey,
    pub expires: UnixSeconds,
}

/// A signed device list, with the fields that link it to the previous list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeviceList {
    /// The list as it was signed, at most
    /// [`DEVICE_LIST_MAX_BYTES`](oncekey_types::limits::DEVICE_LIST_MAX_BYTES) long. The user's
    /// first list fixes the account key.
    pub signed: key::DeviceList,
    /// Position in the chain of lists, starting at 1.
    pub seq: Seq,
    /// Hash of the previous list; zeros for the first.
    #[serde(with = "oncekey_types::octets")]
    pub prev_hash: [u8; 32],
    #[serde(with = "oncekey_types::octets")]
    pub hash: [u8; 32],
    /// At most [`DEVICES_PER_USER_MAX`](oncekey_types::limits::DEVICES_PER_USER_MAX).
    pub devices: Vec<ListedDevice>,
}

impl DeviceList {
    /// Whether a device is *listed*, which means that the list has both of its keys under its
    /// device id. All rules use this definition. Matching the id alone would prove nothing, and
    /// neither would matching one key, because another device can claim that key as its own.
    pub(crate) fn has(
        &self,
        device: AnyDeviceId,
        identity_key: &IdentityKey,
        authentication_key: &ByteString,
    ) -> bool {
        self.devices.iter().any(|listed| {
            listed.device == device
                && listed.identity_key == *identity_key
                && listed.authentication_key == *authentication_key
        })
    }
}

/// A device on a device list, with its keys in the same format as in a registration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedDevice {
    pub device: AnyDeviceId,
    pub identity_key: IdentityKey,
    pub authentication_key: ByteString,
}

/// What the server has verified about the sender of a request. The state machine decides what that
/// allows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Credentials {
    /// The device that signed the request.
    pub signer: Option<Signer>,
    pub token: Token,
}

impl Credentials {
    /// The credentials of an operator, or of anybody at a node without authentication.
    pub const OPERATOR: Self = Self { signer: None, token: Token::Operator };
}

/// A device of the user, and the authentication key that has signed a request in its name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Signer {
    pub device: AnyDeviceId,
    pub key: ByteString,
}

/// The valid token that came with a request. The variants are persisted: never reorder or reuse
/// them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Token {
    Missing,
    /// A token of the user.
    User,
    /// A token of the user, with which the account system approves an account key reset.
    AccountKeyReset,
    Operator,
    /// The API key of the application's backend.
    Backend,
    /// A token of the user that names this device.
    Device(AnyDeviceId),
}

/// Atomically publishes keys of a device, and registers it if necessary. Used keys are skipped.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PublishKeys {
    pub user: UserId,
    pub device: AnyDeviceId,
    /// When the caller took the request. It orders the device's writes, and a retry has the same.
    /// That of an import is zero, so every other write is later.
    pub time: TimestampMs,
    /// If it is set, the command is refused in any other epoch.
    pub epoch: Option<Epoch>,
    pub mode: PublishMode,
    /// The key with which the server has verified the prekeys.
    pub identity_key: IdentityKey,
    /// An id that differs from the stored one begins a new *installation*, which drops all earlier
    /// prekeys of the device.
    pub registration_id: Option<SignalRegistrationId>,
    /// In Oncekey's format it has its KEM prekey. The last-resort prekeys of other formats come
    /// with their pools.
    pub signed_prekey: Option<SignedPreKey>,
    /// The uploads, at most one for each kind of prekey.
    pub pools: Vec<PoolUpload>,
    /// `None` if a backend key or a token alone has authenticated the request.
    pub signed: Option<SignedPublish>,
}

/// The additional fields of a publish that a device has signed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SignedPublish {
    pub by: Credentials,
    /// The device's authentication key, which a new installation must send. A key that differs from
    /// the stored one begins a new installation.
    pub authentication: Option<AuthenticationKey>,
    /// The user's next device list.
    pub device_list: Option<DeviceList>,
    /// Whether to refuse a registration if the same installation was removed before.
    pub unless_removed: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AuthenticationKey {
    pub key: ByteString,
    /// The signature of the identity key over `key`.
    pub signature: ByteString,
}

impl PublishKeys {
    pub(crate) fn authentication(&self) -> Option<&AuthenticationKey> {
        self.signed.as_ref()?.authentication.as_ref()
    }

    pub(crate) fn device_list(&self) -> Option<&DeviceList> {
        self.signed.as_ref()?.device_list.as_ref()
    }

    /// Whether it has the mode and the keys that a new installation needs.
    pub(crate) fn can_install(&self) -> bool {
        let is_opaque = self.identity_key.kind == IdentityKind::Opaque;
        let is_enough = |pool: &PoolUpload| {
            (is_opaque || pool.kind.is_key_package()) && pool.prekeys().next().is_some()
        };
        let is_reachable = self.signed_prekey.is_some() || self.pools.iter().any(is_enough);
        let can_authenticate = self.signed.is_none() || self.authentication().is_some();
        is_reachable && can_authenticate && self.mode != PublishMode::Update
    }

    /// Whether it imports a device that has no prekeys. An export has no one-time prekeys, and
    /// only libsignal's devices must have others.
    pub(crate) fn imports_bare_device(&self) -> bool {
        let has_prekeys = self.pools.iter().any(|pool| pool.prekeys().next().is_some());
        let can_authenticate = self.signed.is_none() || self.authentication().is_some();
        matches!(self.mode, PublishMode::Import { .. })
            && self.identity_key.kind != IdentityKind::Curve25519
            && can_authenticate
            && !has_prekeys
    }

    /// Whether it may bring back an installation that has ended. A signed publish says so with its
    /// authentication key, which a refill does not have.
    pub(crate) fn may_return(&self) -> bool {
        self.mode == PublishMode::ReplaceIdentity || self.signed.is_some()
    }

    /// Whether it would register an unknown device, for which a signature alone is not enough.
    pub(crate) fn can_register(&self) -> bool {
        let has_token = self.signed.as_ref().is_none_or(|signed| signed.by.token != Token::Missing);
        self.can_install() && has_token
    }
}

/// What a publish may do besides changing the prekeys of a registered device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PublishMode {
    /// It may do nothing else.
    Update,
    /// It may register the device, or begin a new installation with the same identity key.
    Register,
    /// It may also begin a new installation with another identity key, or bring back one that has
    /// ended.
    ReplaceIdentity,
    /// It may only register a device that the cluster has never had.
    Import {
        /// SHA-256 of the imported keys, by which a repeated import is recognized.
        #[serde(with = "oncekey_types::octets")]
        digest: [u8; 32],
    },
}

/// The prekeys of one kind in a publish.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PoolUpload {
    pub kind: PreKeyKind,
    /// Whether to drop the keys in the pool that are not in this upload.
    pub replace: bool,
    /// Whether the pool hands out its last keys slowly, until the next upload that adds keys.
    pub rationed: bool,
    /// At most [`POOL_MAX`](oncekey_types::limits::POOL_MAX) keys.
    pub one_time_prekeys: Vec<OneTimePreKey>,
    /// When each of them expires; empty if they do not.
    pub expires: Vec<UnixSeconds>,
    pub last_resort: Option<LastResort>,
}

impl PoolUpload {
    /// The one-time prekeys and the last-resort prekey.
    pub(crate) fn prekeys(&self) -> impl Iterator<Item = &OneTimePreKey> {
        let last_resort = self.last_resort.iter().map(|last_resort| &last_resort.prekey);
        self.one_time_prekeys.iter().chain(last_resort)
    }
}

/// Removes the device that had this id at a given time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemoveDevice {
    pub user: UserId,
    pub device: AnyDeviceId,
    /// See [`PublishKeys::time`].
    pub time: TimestampMs,
    pub by: Credentials,
}

/// Deletes all records of a user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Erase {
    pub user: UserId,
    /// A second erasure of this name with the same key counts as a retry. So it does not erase a
    /// new user who has registered under the name in the meantime. It is random if the caller has
    /// sent none.
    pub idempotency_key: IdempotencyKey,
    /// Only an operator may erase a user whose devices sign their requests.
    pub by: Token,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PutDeviceList {
    pub user: UserId,
    pub list: DeviceList,
    pub by: Credentials,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PutAccessKey {
    pub user: UserId,
    pub device: AnyDeviceId,
    pub key: HashedAccessKey,
    pub by: Credentials,
}

/// One part of a [sweep](crate::sweep).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sweep {
    /// The keys of the records to delete.
    pub keys: Vec<ByteString>,
    /// In the last part, the number of accounts that had been marked when the sweep began. In the
    /// other parts it is zero.
    pub completes: u64,
}

/// Who fetches, for rate limits and idempotency.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Caller {
    Identified(CallerId),
    /// A caller who has presented an access key with this hash. All anonymous callers of one user
    /// count as a single caller.
    Anonymous(AccessKeyHash),
    /// The application's backend. Unless it names a user, it is exempt from the per-caller limit.
    Backend(Option<OnBehalfOf>),
}

/// The user for whom a backend fetches.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OnBehalfOf {
    pub user: CallerId,
    /// The calling device, which then has a rate limit of its own.
    pub device: Option<AnyDeviceId>,
}

/// Asks for a bundle from each of a user's devices, and takes one-time prekeys for these bundles.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fetch {
    pub user: UserId,
    pub devices: Devices,
    /// The requested kinds of one-time prekeys, in ascending order. Each device gives at most one
    /// key of each kind.
    pub kinds: Vec<PreKeyKind>,
    pub caller: Caller,
    /// The idempotency key, unique within the caller.
    pub idempotency_key: IdempotencyKey,
    /// Whether the request was for several users. Such a request becomes one command for each user,
    /// and all these commands have the same idempotency key.
    pub is_one_of_many: bool,
    /// Take keys only from devices that can give one of each kind, and refuse the request if no
    /// device can. If X25519 is requested too, a one-time KEM prekey is not required.
    pub require_one_time_prekey: bool,
}

impl Fetch {
    pub(crate) fn params(&self) -> FetchParams {
        FetchParams {
            user: digest::user(&self.user),
            devices: self.devices.clone(),
            kinds: self.kinds.clone(),
            require_one_time_prekey: self.require_one_time_prekey,
        }
    }

    /// Whether the caller would reject a bundle that has no one-time prekey of this `kind`.
    ///
    /// A one-time KEM prekey is optional if an X25519 key is requested too. KEM prekeys are large,
    /// so their pool is often the smaller one and runs out first. The last-resort KEM prekey then
    /// stands in, so that the device stays reachable.
    pub(crate) fn requires(&self, kind: PreKeyKind) -> bool {
        let is_optional = kind.is_kem() && self.kinds.contains(&PreKeyKind::X25519);
        self.require_one_time_prekey && !is_optional
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Restore {
    pub backup: BackupId,
    /// The epoch of the new cluster.
    pub epoch: Epoch,
    pub step: RestoreStep,
}

/// A step of a restore. Every step is idempotent. The variants are persisted: never reorder or
/// reuse them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Starts the restore of an unused shard, with the operator's signature over the epoch.
    Begin(Option<EpochSignature>),
    /// Records of the backup, at most
    /// [`RESTORE_PUT_MAX_BYTES`](oncekey_types::limits::RESTORE_PUT_MAX_BYTES) in total.
    Put(Vec<RawRecord>),
    /// Completes the restore and opens the shard.
    End,
    /// Erases the user who has this name in the backup. This step must come after all `Put` steps.
    Erase {
        user: UserId,
        /// The lowest installation id that the next owner of the name may get.
        next_installation: InstallationId,
    },
    /// Removes a device that the backup has. This step must come after all `Put` steps, and needs
    /// [`ClusterVersion::SECOND`].
    Remove { user: UserId, device: AnyDeviceId },
}

impl RestoreStep {
    /// The user whom the step names.
    pub fn user(&self) -> Option<&UserId> {
        match self {
            Self::Erase { user, .. } | Self::Remove { user, .. } => Some(user),
            Self::Begin(_) | Self::Put(_) | Self::End => None,
        }
    }
}

/// A record from a backup or from another shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RawRecord {
    #[serde(with = "oncekey_types::octets")]
    pub key: Vec<u8>,
    #[serde(with = "oncekey_types::octets")]
    pub value: Vec<u8>,
}

/// The step of a split in which the source shard *releases* users, which means that it stops
/// serving them. [`split`](crate::split) explains the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    /// The target has adopted the users with hashes below this one. A stale value is harmless.
    pub adopted: u64,
    /// If the target has adopted all users that were released so far, release those below this
    /// hash.
    pub to: u64,
}

/// The target's step in a split: one part of the records of the users whom the source has released.
/// An [`Export`](crate::split::Export) makes the parts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ingest {
    /// The hashes of the users. The range must begin where the target's own range ends.
    pub range: HashRange,
    /// The log index at which the source's state was exported. It is the same in all parts.
    pub index: LogIndex,
    /// The number of records and retries before this part. Two leaders may cut the same state into
    /// parts of different sizes, so the number of a part would not say what it contains.
    pub offset: u64,
    pub records: Vec<RawRecord>,
    /// Fetches that took keys and can still be retried, oldest first.
    pub retries: Vec<Retry>,
    /// The users whose device list the transparency log may lack.
    pub queued_for_tlog: Vec<UserId>,
    /// Set in the last part, with which the target adopts the users.
    pub adopt: Option<Inherited>,
}

impl Ingest {
    /// The offset of the next part.
    pub(crate) fn end_offset(&self) -> u64 {
        self.offset.saturating_add((self.records.len() + self.retries.len()) as u64)
    }
}

/// What the target of a split takes from the source, besides the users.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inherited {
    /// The source's log time, to which the users' rate limits refer.
    pub time: TimestampMs,
    /// The source's cluster version, whose rules the users' records may follow.
    pub version: ClusterVersion,
    pub origin: ShardOrigin,
    /// See [`ShardMeta::is_used`](crate::outcome::ShardMeta::is_used).
    pub is_used: bool,
}

/// A step of the transparency log. The variants are persisted: never reorder or reuse them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TlogStep {
    /// Appends the next entries to the log, which is in the first shard, without publishing them.
    Sequence {
        /// The public key of the VRF that has computed the labels. It must be the same in every
        /// step.
        vrf_key: Hash,
        /// The log's step counter, as it was before the lists were read. If the counter has changed
        /// since, the lists may be outdated, and the step is refused.
        step: u64,
        /// The newest lists of queued users, at most
        /// [`TLOG_BATCH_MAX`](oncekey_types::limits::TLOG_BATCH_MAX).
        lists: Vec<TlogList>,
    },
    /// Publishes the entries that were sequenced last, in the first shard.
    Publish {
        /// The size of the log, including these entries.
        size: u64,
        /// The checkpoint of that size, with the signatures of the log and of witnesses.
        checkpoint: String,
    },
    /// Removes the positions below `end` from the queue of any shard, after their lists were
    /// sequenced.
    Dequeue { end: u64 },
}

impl DeviceList {
    /// The list as the transparency log has it.
    pub(crate) fn listed(&self) -> Listed {
        let account_key = self.signed.account_key.clone();
        Listed { account_key, seq: self.seq, hash: self.hash.into() }
    }
}

/// One version of a user's device list. Having no list is a version, too.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListVersion {
    /// How often the user's account key had been removed or replaced.
    pub resets: u32,
    /// [`Listed::none`] for a user without a list.
    pub listed: Listed,
}

impl ListVersion {
    /// Returns a value that orders the versions: it grows with every change of the user's list.
    pub(crate) fn position(&self) -> (u32, Seq) {
        (self.resets, self.listed.seq)
    }
}

impl Default for ListVersion {
    /// The version of a user who never had a list.
    fn default() -> Self {
        Self { resets: 0, listed: Listed::none() }
    }
}

/// A device list for the transparency log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TlogList {
    /// The user's key in the log's map, which a VRF derives from the name.
    pub label: Hash,
    pub version: ListVersion,
    /// The commitment to the list.
    pub commitment: Hash,
}

impl TlogList {
    /// Computes the label of `user` and the commitment to the list. Both derive from the VRF output
    /// under `key`, so the log does not reveal the name.
    pub fn new(key: &vrf::SecretKey, user: &UserId, version: ListVersion) -> Self {
        let (output, _) = key.prove(user.as_str().as_bytes());
        Self { label: label_of(&output), commitment: version.listed.commitment(&output), version }
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            retry_window_ms: 10 * 60 * 1000,
            per_caller: BucketPolicy { capacity: 6, refill_ms: 10 * 60 * 1000 },
            account_key_reset_wait_ms: 0,
            device_expiry_ms: 0,
        }
    }
}

impl PublishKeys {
    /// Makes the signed registration of a device with made-up keys, for tests and benchmarks. Its
    /// time is 1, its signed prekey has the id 1, and its one-time prekeys have the given `ids`.
    pub fn sample(user: UserId, device: DeviceId, ids: impl IntoIterator<Item = u32>) -> Self {
        let key = ByteString(device.0.to_be_bytes().repeat(8));
        let one_time_prekeys = OneTimePreKey::samples(device.0, ids);
        Self {
            user,
            device: device.into(),
            time: TimestampMs(1),
            epoch: None,
            mode: PublishMode::Register,
            identity_key: IdentityKey { kind: IdentityKind::Ed25519, key: key.clone() },
            registration_id: None,
            signed_prekey: Some(SignedPreKey::sample(1)),
            pools: vec![PoolUpload { one_time_prekeys, ..PoolUpload::default() }],
            signed: Some(SignedPublish {
                by: Credentials::OPERATOR,
                authentication: Some(AuthenticationKey { key, signature: ByteString(vec![2; 64]) }),
                device_list: None,
                unless_removed: false,
            }),
        }
    }
}

impl From<PublishKeys> for Command {
    fn from(publish: PublishKeys) -> Self {
        Self::PublishKeys(publish.into())
    }
}
