//! Which keys the bare handshake may use for a user. The types enforce the order of the checks: only a transition
//! creates a [`CheckedUser`], only that creates a [`Vouched`], and the key store needs one to confirm a session.

use oncekey_types::{DeviceId, TimestampMs, UserId, key::IdentityKey};
use oncekey_x3dh::{Address, keys::IdentityPublic};

use crate::protocol::{PinnedDeviceList, wire};

/// A user whose devices and device list have passed the check. That does not make each of their keys trusted: ask
/// [`recipient`](Self::recipient) or [`sender`](Self::sender) about a key.
pub(crate) struct CheckedUser {
    pub(super) user: UserId,
    pub(super) list: Option<PinnedDeviceList>,
    pub(super) registered: RegisteredDevices,
    /// The user is verified, or has passed the check against the transparency log if there is one.
    pub(super) is_confirmed: bool,
    /// This device knows an account key of the user, so the user must have a device list.
    pub(super) must_have_list: bool,
    pub(super) unconfirmed_since: Option<TimestampMs>,
}

/// What is known about the user's registered devices.
pub(super) enum RegisteredDevices {
    /// No node has responded this time. These keys were confirmed earlier.
    Earlier(Vec<(DeviceId, IdentityPublic)>),
    Shown {
        devices: Vec<(DeviceId, IdentityKey)>,
        has_quorum: bool,
    },
}

/// Whether an identity key belongs to the device that claims it.
#[derive(Clone)]
pub(crate) enum KeyStatus {
    Vouched(Box<Vouched>),
    /// Nobody can vouch for it now.
    Unknown,
    /// The servers have no such device, or another key for it.
    NotRegistered,
}

/// The permission to mark sessions with this key as confirmed.
#[derive(Clone, Debug)]
pub(crate) struct Vouched {
    peer: Address,
    identity: IdentityPublic,
}

impl CheckedUser {
    pub(crate) fn list(&self) -> Option<&PinnedDeviceList> {
        self.list.as_ref()
    }

    pub(crate) fn unconfirmed_since(&self) -> Option<TimestampMs> {
        self.unconfirmed_since
    }

    /// Whether a device with this id is listed or registered.
    pub(crate) fn has(&self, device: DeviceId) -> bool {
        let is_registered = match &self.registered {
            RegisteredDevices::Earlier(devices) => devices.iter().any(|(id, _)| *id == device),
            RegisteredDevices::Shown { devices, .. } => devices.iter().any(|(id, _)| *id == device),
        };
        is_registered
            || self
                .list
                .iter()
                .flat_map(PinnedDeviceList::devices)
                .any(|listed| listed.device == device)
    }

    /// The status of the key in a bundle. The device list decides, and without one the servers.
    pub(crate) fn recipient(&self, device: DeviceId, identity: &IdentityPublic) -> KeyStatus {
        let is_backed = match (&self.list, &self.registered) {
            (Some(_), _) => true,
            (None, _) if self.must_have_list => return KeyStatus::NotRegistered,
            (None, RegisteredDevices::Earlier(confirmed)) => {
                confirmed.contains(&(device, *identity))
            }
            (None, RegisteredDevices::Shown { devices, has_quorum }) => {
                if !devices.contains(&(device, wire::identity(identity))) {
                    return KeyStatus::NotRegistered;
                }
                *has_quorum
            }
        };
        let peer = Address::new(&self.user, device);
        let is_listed = self.list.as_ref().is_none_or(|list| list.list().lists(&peer, identity));
        if !is_listed {
            return KeyStatus::Unknown;
        }
        if !is_backed || !self.is_confirmed {
            return KeyStatus::Unknown;
        }
        KeyStatus::Vouched(Box::new(Vouched { peer, identity: *identity }))
    }

    /// The status of the key in a first message. A removed device can still send, so a node
    /// with a quorum must also show that it is registered.
    pub(crate) fn sender(&self, device: DeviceId, identity: &IdentityPublic) -> KeyStatus {
        let RegisteredDevices::Shown { devices, has_quorum: true } = &self.registered else {
            return KeyStatus::Unknown;
        };
        if !devices.contains(&(device, wire::identity(identity))) {
            return KeyStatus::NotRegistered;
        }
        self.recipient(device, identity)
    }
}

impl KeyStatus {
    pub(crate) fn vouched(&self) -> Option<&Vouched> {
        match self {
            Self::Vouched(vouched) => Some(vouched),
            Self::Unknown | Self::NotRegistered => None,
        }
    }
}

impl Vouched {
    pub(crate) fn peer(&self) -> &Address {
        &self.peer
    }

    pub(crate) fn identity(&self) -> &IdentityPublic {
        &self.identity
    }
}
