//! The devices that a user no longer has.
//!
//! A message can wait in a mailbox for weeks, and its sender may leave meanwhile. So a record
//! remembers the devices that have left its pinned list, and what a device has said when it logged
//! out. Neither is trust: it only lets the messenger name the author of a late message.

use oncekey_types::{DeviceId, Seq, TimestampMs};
use oncekey_x3dh::keys::IdentityPublic;
use serde::{Deserialize, Serialize};

use crate::protocol::{Fingerprint, encoding};

/// The most messages that a logout names.
pub const LOGOUT_MESSAGES_MAX: usize = 512;

/// A hash of a message's id, time and content.
pub type MessageDigest = [u8; 16];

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

/// A listed device's announcement that it has logged out.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Logout {
    pub(crate) arrived: TimestampMs,
    /// The messages that it had sent to this device without getting a receipt. A thief could log a
    /// device out, so that nobody removes it, and then go on writing with its keys. He can choose
    /// a message's time, but he cannot add the message to this list.
    pub(crate) messages: Vec<MessageDigest>,
}
