//! What a user's account remembers of registrations that were removed or replaced, so that neither an old request nor
//! an old key comes back. No fetch needs it, so it has a record of its own.

use oncekey_types::{DeviceId, PreKeyKind, Seq, UserId, limits::REMOVED_DEVICES_MAX};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind, device::Device, used_ids::UsedIds};
use crate::digest::{self, InstallationTag, KeyTag, OwnerTag};

pub(crate) struct FormerDevicesKey<'a>(pub(crate) &'a UserId);

/// All lists have their oldest entry first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FormerDevices {
    /// The last `seq` of each installation. A registration without a higher one is a late duplicate.
    seqs: Vec<(InstallationTag, Seq)>,
    ids: Vec<(OwnerTag, UsedIds)>,
    /// Their device ids, under which the hashes of published keys stay.
    pub(crate) devices: Vec<DeviceId>,
    /// Their identity keys, which can never be used with this name again if the user is erased.
    pub(crate) identities: Vec<KeyTag>,
}

impl FormerDevices {
    /// Whether a registration with this device id may have ended. A full list may have lost it.
    pub(crate) fn may_have(&self, device: DeviceId) -> bool {
        self.devices.contains(&device) || self.devices.len() >= REMOVED_DEVICES_MAX
    }

    pub(crate) fn last_seq(&self, installation: InstallationTag) -> Option<Seq> {
        self.seqs.iter().find(|(tag, _)| *tag == installation).map(|(_, seq)| *seq)
    }

    pub(crate) fn ids(&self, owner: OwnerTag, kind: PreKeyKind) -> Option<&UsedIds> {
        self.ids.iter().find(|(tag, ids)| *tag == owner && ids.kind == kind).map(|(_, ids)| ids)
    }

    /// Remembers a registration that ends. Returns the device id that is forgotten to make room.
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
        self.identities.drain(..self.identities.len().saturating_sub(REMOVED_DEVICES_MAX));
        self.seqs.drain(..self.seqs.len().saturating_sub(REMOVED_DEVICES_MAX));
        self.ids.drain(..self.ids.len().saturating_sub(2 * REMOVED_DEVICES_MAX));

        self.devices.retain(|earlier| *earlier != device);
        self.devices.push(device);
        (self.devices.len() > REMOVED_DEVICES_MAX).then(|| self.devices.remove(0))
    }

    /// Notes that the hashes of some keys with their ids may be missing, as after a restore.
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
