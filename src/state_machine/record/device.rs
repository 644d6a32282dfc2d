//! A device: its keys, except one-time prekeys, and its last writes, to recognise retries.

use oncekey_types::{ByteString, DeviceId, RegistrationId, TimestampMs, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, CorruptRecord, Key, KeyReader, KeyWriter, Kind, first_fields};
use crate::{
    command::{DeviceInfo, WriteTag},
    outcome::{Outcome, PoolState},
};

pub(crate) struct DeviceKey<'a>(pub(crate) &'a UserId, pub(crate) DeviceId);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Device {
    /// Needed for each fetch, which decodes only this first field.
    pub(crate) info: DeviceInfo,
    /// Its first registration since it was last removed.
    pub(crate) first_registration: RegistrationId,
    pub(crate) authentication_key: ByteString,
    pub(crate) authentication_signature: ByteString,
    /// When the signed prekey was accepted, by a leader's wall clock.
    pub(crate) signed_prekey_accepted: TimestampMs,
    pub(crate) registration_tag: WriteTag,
    pub(crate) registration_answer: PoolState,
    /// Answer to the write with the current signed prekey.
    pub(crate) signed_prekey_answer: PoolState,
    /// The last write with one-time prekeys.
    pub(crate) upload: Option<Upload>,
    /// Tag of the last write of any kind.
    pub(crate) last_tag: WriteTag,
    /// Outcome of the last write.
    pub(crate) last_outcome: Outcome,
}

impl Device {
    /// Decodes only the field `info` of an encoded device.
    pub(crate) fn info_of(bytes: &[u8]) -> Result<DeviceInfo, CorruptRecord> {
        first_fields::<Self, _>(bytes)
    }
}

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
