//! What a shard reports about a user for support staff: everything that decides what a fetch would
//! get, but no keys.

use oncekey_types::{
    AnyDeviceId, CallerId, Epoch, PreKeyKind, TimestampMs, UnixSeconds, UserId, key::IdentityKind,
};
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
    /// The wall clock of the node that asks, which decides what has expired.
    pub wall: TimestampMs,
    pub policy: Policy,
    /// The current log time. The node that has the replica sets it, because the state has only the
    /// time of its last entry, and rate limits also recover while a shard is idle.
    pub log_time: TimestampMs,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inspection {
    /// `None` if nobody has registered under the name, or nobody since it was last erased.
    pub account: Option<InspectedAccount>,
    /// Whether the name was ever erased.
    pub was_erased: bool,
    pub epoch: Epoch,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InspectedAccount {
    /// The registered devices, in the order of their ids.
    pub devices: Vec<InspectedDevice>,
    /// The device list, as the transparency log should have it.
    pub list: ListVersion,
    /// The device ids on the device list, whether these devices are registered or not.
    pub listed_devices: Vec<AnyDeviceId>,
    pub account_key_reset: Option<AccountKeyReset>,
    pub access_key_time: Option<TimestampMs>,
    /// The limit on fetches by all holders of the access key together, unless it is disabled.
    pub anonymous_callers: Option<Allowance>,
    /// The limit on fetches by the [`sender`](Inspect::sender), unless it is disabled. It is that
    /// of the device that the sender has fetched most. If no sender was named, this is the limit of
    /// a caller who has never fetched.
    pub sender: Option<Allowance>,
    /// The limit on changes of the device list.
    pub device_lists: Allowance,
}

/// What is left of a rate limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Allowance {
    /// The burst size: how many requests the limit allows at once after a long pause.
    pub capacity: u64,
    /// How many requests it allows now.
    pub left: u64,
    /// The milliseconds in which the limit regains one request.
    pub refill_ms: u64,
    /// The milliseconds until the limit allows a request, or zero if it does now.
    pub wait_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InspectedDevice {
    pub device: AnyDeviceId,
    pub identity_kind: IdentityKind,
    /// Whether the device signs its requests. Otherwise it uses tokens.
    pub signs: bool,
    /// Whether the device list has its keys, or the user has no list.
    pub is_listed: bool,
    pub last_active: UnixSeconds,
    pub signed_prekey: Option<InspectedSignedPreKey>,
    /// An entry for each kind of which the device has a pool or a last-resort prekey. X25519 is
    /// also included if the device has a signed prekey.
    pub pools: Vec<InspectedPool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InspectedSignedPreKey {
    pub accepted: TimestampMs,
    pub expires: Option<UnixSeconds>,
    /// Whether the device has a last-resort KEM prekey.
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
    /// How many keys the pool would give to identified callers now. The rate limits of the callers
    /// are not taken into account.
    pub available: u32,
    /// How many keys the pool would give to anonymous callers now.
    pub available_anonymously: u32,
    /// When the last-resort prekey of this kind expires; `None` without one.
    pub last_resort_expires: Option<UnixSeconds>,
}
