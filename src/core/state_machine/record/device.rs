//! The record of a device. It holds the device's identity key, its signed and last-resort prekeys,
//! and the times of its writes. One-time prekeys are in `pool`.

use oncekey_types::{AnyDeviceId, ByteString, InstallationId, PreKeyKind, TimestampMs, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, CorruptRecord, Key, KeyReader, KeyWriter, Kind, first_fields};
use crate::{
    codec::appended,
    command::{DeviceInfo, PublishKeys},
    digest::{self, InstallationTag},
};

pub(crate) struct DeviceKey<'a>(pub(crate) &'a UserId, pub(crate) AnyDeviceId);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Device {
    /// The keys that go into every bundle. This field must stay first, because a fetch decodes
    /// nothing else.
    pub(crate) info: DeviceInfo,
    /// The device's first installation since it was last removed.
    pub(crate) first_installation: InstallationId,
    /// A history for each kind of prekey that this installation has uploaded.
    pub(crate) histories: Vec<History>,
    /// Empty if the device does not sign its requests.
    pub(crate) authentication_key: ByteString,
    pub(crate) authentication_signature: ByteString,
    /// When the signed prekey was accepted, by a leader's wall clock.
    pub(crate) signed_prekey_accepted: TimestampMs,
    /// The digest of the import that has registered the device, if one has.
    pub(crate) import: Option<[u8; 32]>,
    pub(crate) times: WriteTimes,
    /// Set if another cluster may have handed out keys of this installation that we do not know.
    /// It needs the second cluster version.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub(crate) first_uploads: Option<FirstUploads>,
}

/// The time of the first upload to each pool that has had one (see `apply::first_upload`).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FirstUploads(Vec<(PreKeyKind, TimestampMs)>);

impl FirstUploads {
    /// Returns the time of the first upload of this `kind`, which is `time` if there was none.
    pub(crate) fn time_or(&mut self, kind: PreKeyKind, time: TimestampMs) -> TimestampMs {
        if let Some((_, first)) = self.0.iter().find(|(other, _)| *other == kind) {
            return *first;
        }
        self.0.push((kind, time));
        time
    }
}

/// The times of an installation's publishes, by their callers' clocks (see `apply::order`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WriteTimes {
    /// The device's first publish since it was last removed. A new installation keeps this time.
    pub(crate) first: TimestampMs,
    /// The publish that began the installation, or just after the last write of the installation
    /// that it has replaced, whichever is later. It is zero if the device id has had no earlier
    /// one.
    pub(crate) reinstalled: TimestampMs,
    /// The latest publish that has registered the device, or would have after a removal.
    pub(crate) registered: TimestampMs,
    /// The latest publish that had a signed prekey.
    pub(crate) signed_prekey: TimestampMs,
    /// The latest publish of all.
    pub(crate) latest: TimestampMs,
}

impl WriteTimes {
    /// When the installation began.
    pub(crate) fn began(&self) -> TimestampMs {
        self.first.max(self.reinstalled)
    }

    /// The earliest time that follows every write of this installation and of earlier ones.
    pub(crate) fn next(&self) -> TimestampMs {
        self.latest.max(self.reinstalled).next()
    }
}

impl Device {
    pub(crate) fn signs(&self) -> bool {
        !self.authentication_key.0.is_empty()
    }

    /// Whether `publish` has another identity key, authentication key or Signal registration id.
    pub(crate) fn is_other_installation(&self, publish: &PublishKeys) -> bool {
        let registration_ids = publish.registration_id.zip(self.info.registration_id);
        publish.identity_key != self.info.identity_key
            || publish.authentication().is_some_and(|new| new.key != self.authentication_key)
            || registration_ids.is_some_and(|(new, old)| new != old)
    }

    /// Whether `publish` has the identity key or the authentication key of this device.
    pub(crate) fn shares_a_key(&self, publish: &PublishKeys) -> bool {
        publish.identity_key == self.info.identity_key
            || publish.authentication().is_some_and(|new| new.key == self.authentication_key)
    }

    /// The tag by which the installation is recognized after it has ended. One that signs is known
    /// by its keys alone.
    pub(crate) fn installation_tag(&self, device: AnyDeviceId) -> InstallationTag {
        let DeviceInfo { identity_key, registration_id, .. } = &self.info;
        let registration_id = registration_id.filter(|_| !self.signs());
        digest::installation(device, identity_key, &self.authentication_key, registration_id)
    }

    /// Decodes only the field `info` of an encoded device.
    pub(crate) fn info_of(bytes: &[u8]) -> Result<DeviceInfo, CorruptRecord> {
        first_fields::<Self, _>(bytes)
    }

    pub(crate) fn history(&self, kind: PreKeyKind) -> Option<&History> {
        self.histories.iter().find(|history| history.kind == kind)
    }

    /// Returns the history of this `kind`, and creates it if necessary.
    pub(crate) fn history_mut(&mut self, kind: PreKeyKind) -> &mut History {
        let found = self.histories.iter().position(|history| history.kind == kind);
        let position = found.unwrap_or(self.histories.len());
        if found.is_none() {
            self.histories.push(History { kind, ..History::default() });
        }
        &mut self.histories[position]
    }
}

/// The history of an installation's uploads of one kind. Fetches do not need it, so it is not
/// stored in the account with the pool's cursor.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    pub(crate) kind: PreKeyKind,
    /// The count of the pool right after the last upload to it.
    pub(crate) filled: u32,
    /// The number of uploads to the pool, which wraps around.
    pub(crate) uploads: u32,
    /// Earlier publishes add no keys to the pool, because it was replaced at this time, or the app
    /// has or may have overwritten one of their keys.
    pub(crate) replaced_at: TimestampMs,
    /// The time of the latest publish that had a last-resort prekey of this kind.
    pub(crate) last_resort_at: TimestampMs,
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
