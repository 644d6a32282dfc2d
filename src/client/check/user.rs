//! A user who has passed the [check](super::check), and which keys are that user's.

use oncekey_types::{DeviceId, TimestampMs, UserId, key::IdentityKey};
use oncekey_x3dh::{Address, keys::IdentityPublic};

use crate::protocol::{PinnedDeviceList, wire};

/// A user whose devices and device list have passed the check. That does not make each of their keys trusted: ask
/// [`recipient`](Self::recipient) or [`sender`](Self::sender) about a key.
pub(crate) struct CheckedUser {
    pub(super) user: UserId,
    pub(super) list: Option<PinnedDeviceList>,
    pub(super) registered: RegisteredDevices,
    /// The list does not rest on the word of one node: its account key was known, is in the log, or two nodes show it.
    pub(super) is_list_backed: bool,
    /// This device has the user's account key, so it knows that there is a list.
    pub(super) must_have_list: bool,
    /// No log is configured, or a proof shows that it has no other account key of the user.
    pub(super) is_allowed_by_log: bool,
    pub(super) unconfirmed_since: Option<TimestampMs>,
}

/// What is known about the user's registered devices.
pub(super) enum RegisteredDevices {
    /// No node has answered now. These keys were verified earlier.
    Earlier(Vec<(DeviceId, IdentityPublic)>),
    NodeClaim {
        devices: Vec<(DeviceId, IdentityKey)>,
        is_agreed: bool,
        is_current: bool,
    },
}

/// Whether an identity key is that of a device.
#[derive(Clone)]
pub(crate) enum KeyStatus {
    Vouched(Box<Vouched>),
    /// Nobody can vouch for it now.
    Unknown,
    /// The servers have no such device, or another key for it.
    NotRegistered,
}

/// The permission to mark sessions with this key as verified.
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

    /// Whether a device with this number is listed or registered.
    pub(crate) fn has(&self, device: DeviceId) -> bool {
        let is_registered = match &self.registered {
            RegisteredDevices::Earlier(devices) => devices.iter().any(|it| it.0 == device),
            RegisteredDevices::NodeClaim { devices, .. } => devices.iter().any(|it| it.0 == device),
        };
        is_registered
            || self.list.iter().flat_map(PinnedDeviceList::devices).any(|it| it.device == device)
    }

    /// The listed devices that are registered, and whether a quorum stands behind that. None unless two nodes agree.
    pub(crate) fn registered(&self) -> Option<(Vec<DeviceId>, bool)> {
        let RegisteredDevices::NodeClaim { devices, is_agreed: true, is_current } =
            &self.registered
        else {
            return None;
        };
        let listed = self.list.iter().flat_map(PinnedDeviceList::devices);
        let registered =
            listed.filter(|it| devices.contains(&(it.device, wire::identity(&it.identity))));
        Some((registered.map(|it| it.device).collect(), *is_current))
    }

    /// The standing of the key in a bundle. The device list decides, and without one the servers.
    pub(crate) fn recipient(&self, device: DeviceId, identity: &IdentityPublic) -> KeyStatus {
        let is_backed = match (&self.list, &self.registered) {
            (Some(_), _) => self.is_list_backed,
            (None, _) if self.must_have_list => return KeyStatus::NotRegistered,
            (None, RegisteredDevices::Earlier(verified)) => verified.contains(&(device, *identity)),
            (None, RegisteredDevices::NodeClaim { devices, is_agreed, .. }) => {
                if !devices.contains(&(device, wire::identity(identity))) {
                    return KeyStatus::NotRegistered;
                }
                *is_agreed
            }
        };
        let peer = Address::new(&self.user, device);
        let is_listed = self.list.as_ref().is_none_or(|list| list.list().lists(&peer, identity));
        match is_backed && is_listed && self.is_allowed_by_log {
            true => KeyStatus::Vouched(Box::new(Vouched { peer, identity: *identity })),
            false => KeyStatus::Unknown,
        }
    }

    /// The standing of the key in a first message. A removed device can still send, so two nodes with a quorum must
    /// also show that it is registered.
    pub(crate) fn sender(&self, device: DeviceId, identity: &IdentityPublic) -> KeyStatus {
        let RegisteredDevices::NodeClaim { devices, is_agreed: true, is_current: true } =
            &self.registered
        else {
            return KeyStatus::Unknown;
        };
        match devices.contains(&(device, wire::identity(identity))) {
            true => self.recipient(device, identity),
            false => KeyStatus::NotRegistered,
        }
    }
}

impl RegisteredDevices {
    pub(super) fn is_agreed(&self) -> bool {
        matches!(self, Self::NodeClaim { is_agreed: true, .. })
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
