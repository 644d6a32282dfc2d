//! What a messenger says about the keys of users, and what its user decides about them.

use std::time::SystemTime;

use oncekey_client::{self as client, DeviceId};

use crate::{OncekeyError, redacted::redacted, tickets::Tickets, time::time};

/// Why a user's account key is trusted, from the weakest reason to the strongest.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Verification {
    /// Trust on first use: only one of several nodes has answered, or the transparency log has given no proof.
    Unverified,
    /// Two nodes have shown the key, each from its own replica; or the only node that is configured has.
    Confirmed,
    /// A cosigned proof of the transparency log has the key.
    Logged,
    /// A contact code, a compared safety number or a pairing has proved the key, whatever the servers say.
    Verified,
}

/// What this device has stored about a user.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct ContactInfo {
    /// The user's name.
    pub user: String,
    /// Absent if no account key of the user is known.
    pub verification: Option<Verification>,
    /// Whether the user's messages are refused, until `unblock`.
    pub is_blocked: bool,
}

/// The safety numbers for a user. There are two while the servers show another account key than the one in use.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct SafetyNumbers {
    /// The number of the account key that is in use.
    pub current: SafetyNumber,
    /// The number of the other key.
    pub offered: Option<SafetyNumber>,
}

/// A change of a user's keys.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct TrustEvent {
    /// The user whose keys have changed; it may be the own one.
    pub user: String,
    /// What has changed.
    pub kind: TrustEventKind,
    /// Whether messages wait for `resolve`.
    pub needs_decision: bool,
    /// The event in English, for the user.
    pub line: String,
    /// An opaque handle, valid until the messenger is closed.
    pub ticket: String,
}

redacted!(TrustEvent, ContactInfo { verification });

/// What a trust event is about, and what a decision does.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum TrustEventKind {
    /// The user has signed another list of devices. Rejecting refuses the added ones.
    DevicesChanged {
        /// Devices that are new or reinstalled.
        added: Vec<u32>,
        /// Devices that get nothing more, and are no longer trusted.
        removed: Vec<u32>,
    },
    /// The user has reset the account key, or somebody is intercepting. Accepting replaces all devices of the user.
    AccountChanged {
        /// The safety number after accepting. Accept only if the other user sees the same.
        safety_number: Option<SafetyNumber>,
    },
    /// Another device is about to take over the own account. To object, call `remove_device`; a decision changes nothing.
    AccountKeyReset {
        /// The number of that device.
        device: u32,
        /// The time from which it may do so.
        at: SystemTime,
    },
    /// The servers have shown keys that contradict what this device knows. A decision changes nothing.
    Contradiction,
    /// The transparency log has not confirmed the user's keys for a day. A decision changes nothing.
    Unconfirmed,
    /// A device has replaced its session: it was restored, or somebody has its keys. Rejecting refuses the device.
    SessionReplaced {
        /// The number of that device.
        device: u32,
    },
    /// The servers refuse the access key of an unverified contact, whose messages may be forged. Compare safety
    /// numbers.
    AccessKeyRefused,
    /// A contact code, a pairing or a decision on another of your devices has replaced the user's account key.
    AccountReplaced,
    /// The user's account was erased, all its devices have logged out, or its access key has been refused for a day.
    Unreachable,
    /// One of your devices was removed, so its decisions about the user no longer hold.
    DecisionsRevoked {
        /// Whether that device had verified the user.
        was_verified: bool,
        /// Whether that device had blocked the user.
        was_blocked: bool,
    },
}

/// The user's decision about a trust event.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Decision {
    /// The new keys take the place of the pinned ones.
    Accept,
    /// The pinned keys stay, and the new ones stay refused.
    Reject,
}

/// What two users compare. If both see the same, nobody is between them.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct SafetyNumber {
    /// 60 digits, which are the same for both users.
    pub digits: String,
    /// The content of this user's QR code, which differs from the other's.
    pub code: Vec<u8>,
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl SafetyNumber {
    /// Whether the other user's QR code matches this number. It fails with `InvalidArgument` if the code is no safety
    /// number, which does not mean that the keys differ.
    pub fn matches_code(&self, scanned: Vec<u8>) -> Result<bool, OncekeyError> {
        client::SafetyNumber::from_code(&self.code)
            .and_then(move |own| own.matches_code(&scanned))
            .map_err(|error| OncekeyError::InvalidArgument { detail: error.to_string() })
    }
}

impl TrustEvent {
    pub(crate) fn new(event: &client::TrustEvent, tickets: &Tickets) -> Self {
        use client::TrustEventKind as Kind;
        let numbers = |devices: &[DeviceId]| devices.iter().map(|device| device.0).collect();
        let kind = match &event.kind {
            Kind::DevicesChanged { added, removed, .. } => {
                TrustEventKind::DevicesChanged { added: numbers(added), removed: numbers(removed) }
            }
            Kind::AccountChanged { safety_number } => {
                TrustEventKind::AccountChanged { safety_number: safety_number.map(Into::into) }
            }
            Kind::AccountKeyReset { device, at } => {
                TrustEventKind::AccountKeyReset { device: device.0, at: time(*at) }
            }
            Kind::Unconfirmed => TrustEventKind::Unconfirmed,
            Kind::SessionReplaced { device, .. } => {
                TrustEventKind::SessionReplaced { device: device.0 }
            }
            Kind::Unreachable => TrustEventKind::Unreachable,
            Kind::AccountReplaced => TrustEventKind::AccountReplaced,
            Kind::AccessKeyRefused => TrustEventKind::AccessKeyRefused,
            &Kind::DecisionsRevoked { was_verified, was_blocked } => {
                TrustEventKind::DecisionsRevoked { was_verified, was_blocked }
            }
            _ => TrustEventKind::Contradiction,
        };
        Self {
            user: event.user.as_str().to_owned(),
            kind,
            needs_decision: event.needs_decision(),
            line: event.to_string(),
            ticket: tickets.issue_for(event),
        }
    }
}

impl From<client::SafetyNumber> for SafetyNumber {
    fn from(number: client::SafetyNumber) -> Self {
        Self { digits: number.to_string(), code: number.to_code().into() }
    }
}

impl From<Decision> for client::TrustDecision {
    fn from(decision: Decision) -> Self {
        match decision {
            Decision::Accept => Self::Accept,
            Decision::Reject => Self::Reject,
        }
    }
}

impl From<client::Verification> for Verification {
    fn from(level: client::Verification) -> Self {
        match level {
            client::Verification::Unverified => Self::Unverified,
            client::Verification::Confirmed => Self::Confirmed,
            client::Verification::Logged => Self::Logged,
            client::Verification::Verified => Self::Verified,
        }
    }
}

impl From<client::ContactInfo> for ContactInfo {
    fn from(contact: client::ContactInfo) -> Self {
        Self {
            user: contact.user.as_str().to_owned(),
            verification: contact.verification.map(Into::into),
            is_blocked: contact.is_blocked,
        }
    }
}

impl From<client::SafetyNumbers> for SafetyNumbers {
    fn from(numbers: client::SafetyNumbers) -> Self {
        Self { current: numbers.current.into(), offered: numbers.offered.map(Into::into) }
    }
}
