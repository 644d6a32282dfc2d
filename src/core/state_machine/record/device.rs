//! The record of a device. It holds the device's identity key, its signed and last-resort prekeys,
//! the prekey ids that it has used, and its last writes, by which retries are recognized. One-time
//! prekeys are in `pool`.

use oncekey_types::{ByteString, DeviceId, PreKeyKind, RegistrationId, TimestampMs, UserId};
use serde::{Deserialize, Serialize};

use super::{
    BincodeValue, CorruptRecord, Key, KeyReader, KeyWriter, Kind, first_fields, used_ids::UsedIds,
};
use crate::{
    command::{DeviceInfo, PublishKeys, WriteTag},
    outcome::{Outcome, PoolState, Registered},
};

pub(crate) struct DeviceKey<'a>(pub(crate) &'a UserId, pub(crate) DeviceId);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Device {
    /// The keys that go into every bundle. This field must stay first, because a fetch decodes
    /// nothing else.
    pub(crate) info: DeviceInfo,
    /// The device's first registration since it was last removed.
    pub(crate) first_registration: RegistrationId,
    /// A history for each kind of prekey that this registration has uploaded.
    pub(crate) histories: Vec<History>,
    /// Whether the device uses Oncekey's native protocol. Otherwise it publishes libsignal or MLS
    /// keys.
    pub(crate) is_native: bool,
    /// Empty if the device does not sign its requests.
    pub(crate) authentication_key: ByteString,
    pub(crate) authentication_signature: ByteString,
    /// When the signed prekey was accepted, by a leader's wall clock.
    pub(crate) signed_prekey_accepted: TimestampMs,
    /// The write that registered the device.
    pub(crate) registration_tag: WriteTag,
    /// The response to that registration, kept for retries.
    pub(crate) registration_answer: PoolState,
    /// The response to the write that uploaded the current signed prekey, kept for retries.
    pub(crate) signed_prekey_answer: PoolState,
    /// The last write with one-time prekeys.
    pub(crate) upload: Option<Upload>,
    /// The sequence number and digest of the last write of any kind.
    pub(crate) last_tag: WriteTag,
    /// Outcome of the last write.
    pub(crate) last_outcome: Outcome,
    /// A device with native prekeys has only `registered`, by a leader's wall clock.
    pub(crate) times: WriteTimes,
}

/// The times of an installation's publishes, by their callers' clocks (see `apply::order`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WriteTimes {
    /// The publish that began the installation, or zero if the device id has had no earlier one.
    pub(crate) reinstalled: TimestampMs,
    /// The latest publish that has registered the device, or would have after a removal.
    pub(crate) registered: TimestampMs,
    /// The latest publish that had a signed prekey.
    pub(crate) signed_prekey: TimestampMs,
    /// The latest publish of all.
    pub(crate) latest: TimestampMs,
}

impl Device {
    /// The record of a new `registration`, without an authentication key and one-time prekeys.
    pub(crate) fn new(
        info: DeviceInfo,
        registration: RegistrationId,
        tag: WriteTag,
        now: TimestampMs,
    ) -> Self {
        let kind = PreKeyKind::X25519;
        let pool =
            PoolState { kind, count: 0, filled: 0, signed_prekey: None, highest_accepted: None };

        Self {
            info,
            first_registration: registration,
            histories: Vec::new(),
            is_native: false,
            authentication_key: ByteString(Vec::new()),
            authentication_signature: ByteString(Vec::new()),
            signed_prekey_accepted: now,
            registration_tag: tag,
            registration_answer: pool,
            signed_prekey_answer: pool,
            upload: None,
            last_tag: tag,
            last_outcome: Outcome::Registered(Registered { registration, pool }),
            times: WriteTimes::default(),
        }
    }

    /// Whether `publish` has another identity key, authentication key or Signal registration id.
    pub(crate) fn is_other_installation(&self, publish: &PublishKeys) -> bool {
        let registration_ids = publish.registration_id.zip(self.info.registration_id);
        publish.identity_key != self.info.identity_key
            || publish.authentication().is_some_and(|new| new.key != self.authentication_key)
            || registration_ids.is_some_and(|(new, old)| new != old)
    }

    /// Decodes only the field `info` of an encoded device.
    pub(crate) fn info_of(bytes: &[u8]) -> Result<DeviceInfo, CorruptRecord> {
        first_fields::<Self, _>(bytes)
    }

    pub(crate) fn history(&self, kind: PreKeyKind) -> Option<&History> {
        self.histories.iter().find(|history| history.ids.kind == kind)
    }

    /// Returns the history of this `kind`, and creates it if necessary. `next_key` is the number of
    /// keys that the user has uploaded so far.
    pub(crate) fn history_mut(&mut self, kind: PreKeyKind, next_key: u64) -> &mut History {
        let found = self.histories.iter().position(|history| history.ids.kind == kind);
        let position = found.unwrap_or(self.histories.len());
        if found.is_none() {
            self.histories.push(History {
                ids: UsedIds::new(kind, next_key),
                filled: 0,
                uploads: 0,
                replaced_at: TimestampMs(0),
                last_resort_at: TimestampMs(0),
            });
        }
        &mut self.histories[position]
    }
}

/// The history of a registration's uploads of one kind. Fetches do not need it, so it is not stored
/// in the account with the pool's cursor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct History {
    pub(crate) ids: UsedIds,
    /// The count of the pool right after the last upload to it.
    pub(crate) filled: u32,
    /// The number of uploads to the pool, which wraps around.
    pub(crate) uploads: u32,
    /// The time of the latest publish that has replaced the pool.
    pub(crate) replaced_at: TimestampMs,
    /// The time of the latest publish that had a last-resort prekey of this kind.
    pub(crate) last_resort_at: TimestampMs,
}

/// The digest of an upload and the response to it, kept for retries.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Upload {
    #[serde(with = "oncekey_types::octets")]
    pub(crate) digest: [u8; 32],
    pub(crate) answer: PoolState,
}

impl BincodeValue for Device {
    const KIND: Kind = Kind::Device;
}

impl Key for DeviceKey<'_> {
    type Value = Device;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.user(self.0);
        bytes.device(self.1);
    }
}

pub(super) fn read_key(key: &mut KeyReader<'_>) -> Option<()> {
    key.user()?;
    key.device().map(drop)
}
