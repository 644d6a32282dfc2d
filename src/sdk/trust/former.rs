//! The devices that a user no longer has.
//!
//! A message can wait in a mailbox for weeks, and its sender may leave meanwhile. The signed list
//! names such devices, but one from version 0.1.0 does not. So a record also remembers the devices
//! that have left its pinned list. That is no trust: it only names the author of a late message.

use oncekey_types::{DeviceId, Seq, TimestampMs};
use oncekey_x3dh::keys::IdentityPublic;
use serde::{Deserialize, Serialize};

use crate::protocol::{Fingerprint, encoding};

/// A device that was on a pinned list, and is not on the current one.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct FormerDevice {
    pub(crate) device: DeviceId,
    #[serde(with = "encoding")]
    pub(crate) identity: IdentityPublic,
    pub(crate) departure: Departure,
    /// When this device noticed the departure.
    pub(crate) noticed: TimestampMs,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Departure {
    /// The list with this `seq` lacks the device, and has the same account key.
    Removed(Seq),
    /// Another account key has come into use. Its list is not pinned yet, and may have the device.
    AwaitsList,
    /// The list with this `seq`, of another account key, lacks the device.
    KeyReplaced(Seq),
}

impl FormerDevice {
    pub(crate) fn is(&self, device: DeviceId, key: Fingerprint) -> bool {
        self.device == device && Fingerprint::of(&self.identity) == key
    }
}

/// A listed device's announcement that it has logged out. It stops messages to that device, and
/// makes the holder of the account key name the device as departed.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Logout {
    pub(crate) arrived: TimestampMs,
}
