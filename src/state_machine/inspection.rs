//! What a shard reports about a user for support staff: everything that decides what a fetch would get, but no keys.

use oncekey_types::{CallerId, DeviceId, Epoch, PreKeyKind, TimestampMs, UnixSeconds, UserId};
use serde::{Deserialize, Serialize};

use crate::{
    command::{ListVersion, Policy},
    outcome::AccountKeyReset,
};

/// Asks for an [`Inspection`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inspect {
    pub user: UserId,
    /// The caller whose rate limit should be reported.
    pub sender: Option<CallerId>,
    /// As in a [`Batch`](crate::command::Batch).
    pub wall: TimestampMs,
    pub policy: Policy,
    /// The current log time. The node that has the replica sets it, because the state has only the time of its last
    /// entry, and rate limits also recover while a shard is idle.
    pub log_time: TimestampMs,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inspection {
    /// None if the name has had no user, or none since its last erasure.
    pub account: Option<InspectedAccount>,
    /// Whether the name was ever erased.
    pub was_erased: bool,
    pub epoch: Epoch,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InspectedAccount {
    /// In the order of their ids.
    pub devices: Vec<InspectedDevice>,
    /// The device list, as the transparency log should have it.
    pub list: ListVersion,
    /// The device ids on the device list, whether these devices are registered or not.
    pub listed_devices: Vec<DeviceId>,
    pub account_key_reset: Option<AccountKeyReset>,
    pub access_key_version: Option<u64>,
    /// Fetches by all callers together. This and the next two are `None` if the policy has no such limit.
    pub all_callers: Option<Allowance>,
    /// Fetches by all holders of the access key together.
    pub anonymous_callers: Option<Allowance>,
    /// Fetches by the [`sender`](Inspect::sender), or without one by a caller who has not fetched.
    pub sender: Option<Allowance>,
    /// Changes of the device list.
    pub device_lists: Allowance,
}

/// What is left of a rate limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Allowance {
    /// The burst size: how many requests the limit allows at once after a long pause.
    pub capacity: u64,
    /// How many requests it allows now.
    pub left: u64,
    /// The time in which it regains one request.
    pub refill_ms: u64,
    /// The time until it allows a request; zero if it does now.
    pub wait_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InspectedDevice {
    pub device: DeviceId,
    /// Whether the device signs its requests. Otherwise it uses tokens.
    pub signs: bool,
    /// Whether the device list has its keys, or the user has no list.
    pub is_listed: bool,
    pub last_active: UnixSeconds,
    pub signed_prekey: Option<InspectedSignedPreKey>,
    /// One for each kind of which it has a pool or a last-resort prekey, and for X25519 if it has a signed prekey.
    pub pools: Vec<InspectedPool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InspectedSignedPreKey {
    pub accepted: TimestampMs,
    pub expires: Option<UnixSeconds>,
    /// Whether a last-resort KEM prekey came with it.
    pub has_kem_prekey: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InspectedPool {
    pub kind: PreKeyKind,
    /// The keys that have not expired.
    pub count: u32,
    /// The keys that have expired, and that no fetch has deleted yet.
    pub expired: u32,
    /// The count right after the last upload.
    pub filled: u32,
    /// How many keys identified callers can take now, as far as this pool and its device decide that.
    pub available: u32,
    /// The same for holders of the access key.
    pub available_anonymously: u32,
    /// When the last-resort prekey of this kind expires; `None` without one.
    pub last_resort_expires: Option<UnixSeconds>,
}
