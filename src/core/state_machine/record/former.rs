//! What is remembered of a user's installations that were removed or replaced. Fetches do not need
//! this data, so it is stored apart from the account.

use oncekey_types::{AnyDeviceId, ByteString, TimestampMs, UserId, limits::REMOVED_DEVICES_MAX};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind, device::Device};
use crate::{
    command::PublishKeys,
    digest::{self, InstallationTag, KeyTag},
};

pub(crate) struct FormerDevicesKey<'a>(pub(crate) &'a UserId);

/// The last [`REMOVED_DEVICES_MAX`] installations that have ended, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FormerDevices(Vec<FormerDevice>);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct FormerDevice {
    device: AnyDeviceId,
    installation: InstallationTag,
    /// A short hash of its identity key.
    identity: KeyTag,
    last_write: TimestampMs,
}

impl FormerDevices {
    /// Whether the user may have had a device with this id. A full list may have dropped the id, so
    /// the answer is then always yes.
    pub(crate) fn may_have(&self, device: AnyDeviceId) -> bool {
        self.0.iter().any(|former| former.device == device) || self.0.len() >= REMOVED_DEVICES_MAX
    }

    /// The time of the last write of an `installation`, if it has ended.
    pub(crate) fn last_write(&self, installation: InstallationTag) -> Option<TimestampMs> {
        let former = self.0.iter().find(|former| former.installation == installation)?;
        Some(former.last_write)
    }

    /// The time of the last write of the installation with this `identity` key that has ended last.
    pub(crate) fn last_write_with(&self, identity: KeyTag) -> Option<TimestampMs> {
        Some(self.0.iter().rfind(|former| former.identity == identity)?.last_write)
    }

    /// The time of the last write of any of them.
    pub(crate) fn latest_write(&self) -> TimestampMs {
        self.0.iter().map(|former| former.last_write).max().unwrap_or_default()
    }

    /// The time of the last write of the installation that has made the unsigned `publish`, if it
    /// has ended. A registration id tells installations apart only if both have one.
    pub(crate) fn last_write_of_author(&self, publish: &PublishKeys) -> Option<TimestampMs> {
        let PublishKeys { device, ref identity_key, registration_id, .. } = *publish;
        let identity = digest::key(&identity_key.key.0);
        let tag = |id| digest::installation(device, identity_key, &ByteString::default(), id);
        let tags = registration_id.map(|id| [tag(Some(id)), tag(None)]);

        let is_author = |former: &&FormerDevice| match tags {
            Some(tags) => tags.contains(&former.installation),
            None => former.device == device && former.identity == identity,
        };
        Some(self.0.iter().rfind(is_author)?.last_write)
    }

    /// Short hashes of the former identity keys. If the user is erased, these keys are barred from
    /// registering under the same name.
    pub(crate) fn identities(&self) -> impl Iterator<Item = KeyTag> {
        self.0.iter().map(|former| former.identity)
    }

    /// Remembers an installation that is being removed or replaced.
    pub(crate) fn remember(
        &mut self,
        device: AnyDeviceId,
        record: &Device,
        installation: InstallationTag,
    ) {
        let identity = digest::key(&record.info.identity_key.key.0);
        let last_write = record.times.latest;

        self.0.retain(|former| former.installation != installation);
        self.0.push(FormerDevice { device, installation, identity, last_write });
        self.0.drain(..self.0.len().saturating_sub(REMOVED_DEVICES_MAX));
    }
}

impl BincodeValue for FormerDevices {
    const KIND: Kind = Kind::FormerDevices;
}

impl Key for FormerDevicesKey<'_> {
    type Value = FormerDevices;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.user(self.0);
    }
}
