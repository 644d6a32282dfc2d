//! What a user's account remembers of registrations that were removed or replaced, so that neither an old request nor
//! an old key comes back. No fetch needs it, so it has a record of its own.

use oncekey_types::{DeviceId, PreKeyKind, Seq, UserId, limits::REMOVED_DEVICES_MAX};
use serde::{Deserialize, Serialize};

use super::{
    BincodeValue, Key, KeyWriter, Kind, account::Authentication, device::Device, used_ids::UsedIds,
};
use crate::digest::{self, InstallationTag, KeyTag, OwnerTag};

/// The maximum number of used ids of one kind that are remembered after a registration has ended, if the device uses
/// tokens. Signal's apps use ids below 2^24, so an attacker with a stolen token cannot use up more than half of them.
const TOKEN_DEVICE_IDS_MAX: u64 = 1 << 23;
/// The highest `seq` that is remembered for such a device. Microseconds since 1970 are below it, and JavaScript can
/// still represent the numbers that follow it.
const TOKEN_DEVICE_SEQ_MAX: Seq = Seq(1 << 52);

pub(crate) struct FormerDevicesKey<'a>(pub(crate) &'a UserId);

/// All lists have their oldest entry first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FormerDevices {
    /// The last `seq` of each installation. A registration without a higher one is a late duplicate.
    seqs: Vec<(InstallationTag, Seq)>,
    ids: Vec<(OwnerTag, UsedIds)>,
    /// A bit for each device id, modulo 128. Unlike the lists, it never loses a device.
    device_ids: u128,
    /// Their identity keys, which can never be used with this name again if the user is erased.
    pub(crate) identities: Vec<KeyTag>,
}

impl FormerDevices {
    /// Whether a registration with this device id may have ended. The answer is exact for libsignal's device ids.
    pub(crate) fn may_have(&self, device: DeviceId) -> bool {
        self.device_ids & bit(device) != 0
    }

    pub(crate) fn last_seq(&self, installation: InstallationTag) -> Option<Seq> {
        self.seqs.iter().find(|(tag, _)| *tag == installation).map(|(_, seq)| *seq)
    }

    pub(crate) fn ids(&self, owner: OwnerTag, kind: PreKeyKind) -> Option<&UsedIds> {
        self.ids.iter().find(|(tag, ids)| *tag == owner && ids.kind == kind).map(|(_, ids)| ids)
    }

    /// Remembers a registration that ends.
    ///
    /// With a stolen token, a thief can write under the keys of a device that uses tokens, and use up its ids and
    /// sequence numbers. So an implausibly high `seq` or number of ids is not remembered. Then only the hashes of used
    /// keys protect against reuse.
    pub(crate) fn remember(&mut self, device: DeviceId, record: &Device) {
        self.device_ids |= bit(device);
        let signs = Authentication::of(&record.authentication_key) == Authentication::Signatures;
        let installation = record.installation;
        let seq = record.last_tag.seq;
        if signs || seq <= TOKEN_DEVICE_SEQ_MAX {
            let seq = self.last_seq(installation).map_or(seq, |last| last.max(seq));
            self.seqs.retain(|(tag, _)| *tag != installation);
            self.seqs.push((installation, seq));
        }
        let owner = digest::owner(device, &record.info.identity_key);
        for history in &record.histories {
            let mut ids = history.ids.clone();
            if let Some(earlier) = self.ids(owner, ids.kind) {
                ids.merge(earlier);
            }
            if signs || ids.count() <= TOKEN_DEVICE_IDS_MAX {
                self.ids.retain(|(tag, earlier)| (*tag, earlier.kind) != (owner, ids.kind));
                self.ids.push((owner, ids));
            }
        }
        let identity = digest::key(&record.info.identity_key.key.0);
        self.identities.retain(|earlier| *earlier != identity);
        self.identities.push(identity);
        self.identities.drain(..self.identities.len().saturating_sub(REMOVED_DEVICES_MAX));
        self.seqs.drain(..self.seqs.len().saturating_sub(REMOVED_DEVICES_MAX));
        self.ids.drain(..self.ids.len().saturating_sub(2 * REMOVED_DEVICES_MAX));
    }

    /// Notes that the hashes of some keys with their ids may be missing, as after a restore.
    pub(crate) fn forget_keys(&mut self) {
        self.ids.iter_mut().for_each(|(_, ids)| ids.first_key = None);
    }
}

fn bit(device: DeviceId) -> u128 {
    1 << (device.0 % u128::BITS)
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
