//! What is remembered of a user's registrations that were removed or replaced, so that replayed
//! requests and reused keys are still refused. Fetches do not need this data, so it is stored apart
//! from the account.

use oncekey_types::{DeviceId, PreKeyKind, Seq, UserId, limits::REMOVED_DEVICES_MAX};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind, device::Device, used_ids::UsedIds};
use crate::digest::{self, InstallationTag, KeyTag, OwnerTag};

pub(crate) struct FormerDevicesKey<'a>(pub(crate) &'a UserId);

/// All lists have their oldest entry first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FormerDevices {
    /// The last `seq` of each installation, which is a device id with its identity key and
    /// authentication key. If the installation registers again without a higher `seq`, the request
    /// is a late duplicate.
    seqs: Vec<(InstallationTag, Seq)>,
    /// The prekey ids that were used, for each pair of device id and identity key, and each kind.
    ids: Vec<(OwnerTag, UsedIds)>,
    /// The ids of the former devices. The hashes of their published keys remain stored under these
    /// ids.
    pub(crate) devices: Vec<DeviceId>,
    /// Short hashes of the former devices' identity keys. If the user is erased, these keys are
    /// barred from registering under the same name.
    pub(crate) identities: Vec<KeyTag>,
}

impl FormerDevices {
    /// Whether the user may have had a device with this id. A full list may have dropped the id, so
    /// the answer is then always yes.
    pub(crate) fn may_have(&self, device: DeviceId) -> bool {
        self.devices.contains(&device) || self.devices.len() >= REMOVED_DEVICES_MAX
    }

    pub(crate) fn last_seq(&self, installation: InstallationTag) -> Option<Seq> {
        self.seqs.iter().find(|(tag, _)| *tag == installation).map(|(_, seq)| *seq)
    }

    pub(crate) fn ids(&self, owner: OwnerTag, kind: PreKeyKind) -> Option<&UsedIds> {
        self.ids.iter().find(|(tag, ids)| *tag == owner && ids.kind == kind).map(|(_, ids)| ids)
    }

    /// Remembers a registration that is being removed or replaced. If the oldest device id is
    /// dropped to make room, returns that id.
    pub(crate) fn remember(&mut self, device: DeviceId, record: &Device) -> Option<DeviceId> {
        let identity_key = &record.info.identity_key;
        let installation = digest::installation(device, identity_key, &record.authentication_key);
        let seq = record.last_tag.seq;
        let seq = self.last_seq(installation).map_or(seq, |last| last.max(seq));
        self.seqs.retain(|(tag, _)| *tag != installation);
        self.seqs.push((installation, seq));

        let owner = digest::owner(device, identity_key);
        for history in &record.histories {
            let mut ids = history.ids.clone();
            if let Some(earlier) = self.ids(owner, ids.kind) {
                ids.merge(earlier);
            }
            self.ids.retain(|(tag, earlier)| (*tag, earlier.kind) != (owner, ids.kind));
            self.ids.push((owner, ids));
        }

        let identity = digest::key(&identity_key.key.0);
        self.identities.retain(|earlier| *earlier != identity);
        self.identities.push(identity);

        // Drop the oldest entries beyond the limits.
        self.identities.drain(..self.identities.len().saturating_sub(REMOVED_DEVICES_MAX));
        self.seqs.drain(..self.seqs.len().saturating_sub(REMOVED_DEVICES_MAX));
        self.ids.drain(..self.ids.len().saturating_sub(2 * REMOVED_DEVICES_MAX));

        self.devices.retain(|earlier| *earlier != device);
        self.devices.push(device);
        (self.devices.len() > REMOVED_DEVICES_MAX).then(|| self.devices.remove(0))
    }

    /// Notes that the stored hashes may not cover all keys of the former devices, as after a
    /// restore. From then on, their prekey ids cannot be used again.
    pub(crate) fn forget_keys(&mut self) {
        self.ids.iter_mut().for_each(|(_, ids)| ids.first_key = None);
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
