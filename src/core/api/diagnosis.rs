//! A report on one user, for support staff. It shows everything that decides whether senders can
//! start a session with the user, but contains no keys.

use oncekey_types::{DeviceId, PreKeyKind, Seq, ShardId, TimestampMs, UnixSeconds, UserId};
use serde::{Deserialize, Deserializer, Serialize};

use crate::later;

/// Reply to `GET` [`DIAGNOSIS`](crate::path::DIAGNOSIS).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Diagnosis {
    pub user: UserId,
    pub shard: ShardId,
    /// The clock of the node that answers.
    pub now: UnixSeconds,
    /// Set if the shard has no quorum: when the replica that answers was last known to be current,
    /// or 0 if it never was.
    pub as_of: Option<TimestampMs>,
    /// What is wrong or worth knowing, the worst first.
    pub findings: Vec<Finding>,
    /// In the order of their ids.
    pub devices: Vec<DiagnosedDevice>,
    /// The version of the device list; none without one.
    pub device_list_seq: Option<Seq>,
    /// When the access key was set; none without one.
    pub access_key_time: Option<TimestampMs>,
    pub limits: UserLimits,
    #[serde(deserialize_with = "log_state")]
    pub tlog: LogState,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Finding {
    #[serde(deserialize_with = "severity")]
    pub severity: FindingSeverity,
    /// A stable name, such as `pool_empty`. `docs/operate/support.md` lists them.
    pub kind: String,
    /// The affected device; none if the finding is about the user or the sender.
    pub device: Option<DeviceId>,
    /// The name of the device, if it has one. `device` is then only a placeholder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_name: Option<String>,
    /// A human-readable description of what is wrong and what to do.
    pub detail: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum FindingSeverity {
    /// Senders cannot start a new session. If the finding names a device, only that device is
    /// affected.
    Error,
    /// New sessions have less forward secrecy, or fail for some senders.
    Warning,
    /// It may explain what a user sees.
    Note,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiagnosedDevice {
    pub device: DeviceId,
    /// The name of the device, if it has one. `device` is then only a placeholder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_name: Option<String>,
    /// Whether the device signs its requests. Otherwise it uses tokens.
    pub signs: bool,
    /// Whether the device's keys are on the user's device list. Also true if the user has no list.
    pub listed: bool,
    /// When the device last registered or uploaded a prekey.
    pub last_active: UnixSeconds,
    /// When the device expires, so that fetches leave it out. None if device expiry is turned off.
    pub expires: Option<UnixSeconds>,
    pub signed_prekey: Option<DiagnosedSignedPreKey>,
    #[serde(deserialize_with = "later::known_pools")]
    pub pools: Vec<DiagnosedPool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiagnosedSignedPreKey {
    pub uploaded: UnixSeconds,
    /// None if it never expires.
    pub expires: Option<UnixSeconds>,
    /// Whether the device has a last-resort KEM prekey.
    pub has_kem_prekey: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiagnosedPool {
    pub kind: PreKeyKind,
    /// The keys that have not expired.
    pub count: u32,
    /// The keys that have expired, and that no fetch has deleted yet.
    pub expired: u32,
    /// The count at or below which the device is asked to upload more.
    pub low_watermark: u32,
    /// How many keys senders with a token can take now, all together.
    pub available: u32,
    /// Like `available`, but for anonymous senders who present the access key.
    pub available_anonymously: u32,
    pub has_last_resort: bool,
    /// When the last-resort prekey of this kind expires; none without one, or if it never does.
    pub last_resort_expires: Option<UnixSeconds>,
}

/// The rate limits of one user. A limit that is turned off is null.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserLimits {
    /// Fetches by all holders of the access key together.
    pub anonymous_senders: Option<Allowance>,
    /// Fetches by the sender in the query, of the device that it has fetched most. If the query
    /// names no sender, this is the limit for a sender who has not fetched recently.
    pub one_sender: Option<Allowance>,
    /// Changes of the device list.
    pub device_lists: Allowance,
}

/// What is left of a rate limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Allowance {
    /// The burst size: how many requests the limit allows at once after a long pause.
    pub capacity: u64,
    /// How many requests it allows now.
    pub left: u64,
    /// The interval at which `left` grows by one, up to `capacity`.
    pub refill_ms: u64,
    /// The time until the limit allows the next request; 0 if it allows one now.
    pub wait_ms: u64,
}

/// What the transparency log says about the user.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LogState {
    /// The cluster has no log.
    Off,
    /// The log agrees with the user's device list, or with its absence.
    Confirmed,
    /// The log does not have the newest change of the device list yet.
    Pending,
    /// The log has no checkpoint yet.
    Unpublished,
    /// Too few witnesses have cosigned the checkpoint in the last day, so clients refuse its
    /// proofs.
    NotCosigned,
    /// The shard of the log does not answer.
    Unavailable,
    /// The user's current device list is not a continuation of the one in the log.
    Contradicted,
    /// A state of a later version.
    #[serde(skip_deserializing)]
    Other,
}

fn severity<'de, D: Deserializer<'de>>(from: D) -> Result<FindingSeverity, D::Error> {
    Ok(later::if_known(from)?.unwrap_or(FindingSeverity::Warning))
}

fn log_state<'de, D: Deserializer<'de>>(from: D) -> Result<LogState, D::Error> {
    Ok(later::if_known(from)?.unwrap_or(LogState::Other))
}

/// Formats a number of seconds in the largest fitting unit, such as `5 min`.
pub fn age(seconds: u64) -> String {
    match seconds {
        ..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}
