//! What a messenger reports about the keys of users, and what its user decides about them.

use std::time::SystemTime;

use oncekey_client::{self as client, DeviceId};

use crate::{OncekeyError, redacted::redacted, tickets::Tickets, time::time};

/// Why a user's account key is trusted, from the weakest reason to the strongest.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Verification {
    /// The key comes from the servers, and is pinned: only a later change of it is detected.
    TrustedOnFirstUse,
    /// A cosigned proof shows that the key is in the transparency log.
    Logged,
    /// The key was verified independently of the servers, by a contact code, a safety number or a
    /// pairing.
    Verified,
}

/// Whether the requests about a user show the servers who is asking.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Lookups {
    /// Requests carry the user's access key, and no token.
    Anonymous,
    /// Requests carry the token, because this device has no access key of the user.
    Identified,
    /// The servers have refused or rate limited the access key, so this device has used its token.
    /// This lasts until an access key works again.
    FellBack,
}

/// What this device has stored about a user.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct ContactInfo {
    /// The user's name.
    pub user: String,
    /// Absent if no account key of the user is known.
    pub verification: Option<Verification>,
    /// Whether the transparency log disputes the account key, or the servers have withheld its
    /// proof. It is also true until this device has first looked the key up. It is never true for a
    /// verified key.
    pub is_unconfirmed: bool,
    /// Whether messages to and from the user are blocked, until `unblock`.
    pub is_blocked: bool,
    /// Whether an account key of the user was rejected, on any of this user's devices. No message
    /// passes until `set_account_trust` accepts a key.
    pub is_rejected: bool,
    /// Whether the servers learn that this device asks about the user.
    pub lookups: Lookups,
}

/// The safety numbers for a user. There are two while the servers show an account key that differs
/// from the one in use.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct SafetyNumbers {
    /// The number of the account key that is in use.
    pub current: SafetyNumber,
    /// The number of the other key, which the servers show.
    pub offered: Option<SafetyNumber>,
}

/// A change of a user's keys.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record), uniffi::export(Debug, Display))]
pub struct TrustEvent {
    /// The user whose keys have changed. It may be this user.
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

/// What a trust event is about. Only `AccountChanged` needs a decision.
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum TrustEventKind {
    /// The user has signed a new device list, or a device has logged out.
    DevicesChanged {
        /// Devices that are new or reinstalled.
        added: Vec<u32>,
        /// Devices that get no more messages, and are no longer trusted.
        removed: Vec<u32>,
    },
    /// The user has reset the account key, or an attacker is intercepting. Accepting replaces all
    /// devices of the user.
    AccountChanged {
        /// The safety number after accepting. Accept only if the other user sees the same number.
        safety_number: Option<SafetyNumber>,
    },
    /// Another device is about to reset this user's account key. To object, call `remove_device`.
    AccountKeyReset {
        /// The id of that device.
        device: u32,
        /// The time from which the device can complete the reset.
        at: SystemTime,
    },
    /// The servers have shown keys that contradict what this device knows, or the transparency log
    /// has not confirmed the user's keys for a day.
    Contradiction,
    /// A device has replaced its session: it was restored, or an attacker has its keys.
    SessionReplaced {
        /// The id of that device.
        device: u32,
    },
    /// A contact code, a pairing or another of your devices has replaced the account key that is
    /// pinned for the user, or the device on which you had accepted or verified that key was
    /// removed.
    TrustRevised,
}

/// The user's decision about a trust event.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum Decision {
    /// The new keys replace the pinned ones.
    Accept,
    /// The new keys are refused, and messages wait until a key is accepted or verified.
    Reject,
}

/// The number that two users compare. If both see the same one, there is no man in the middle.
#[cfg_attr(feature = "uniffi", derive(uniffi::Record))]
pub struct SafetyNumber {
    /// 60 digits, which are the same for both users.
    pub digits: String,
    /// The content of this user's QR code. The other user's code is different.
    pub code: Vec<u8>,
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl SafetyNumber {
    /// Whether the QR code that was `scanned` from the other user's screen matches the safety
    /// number. Fails with `InvalidArgument` if the code is not a safety number, which does not mean
    /// that the keys differ.
    pub fn matches_code(&self, scanned: Vec<u8>) -> Result<bool, OncekeyError> {
        client::SafetyNumber::from_code(&self.code)
            .and_then(move |number| number.matches_code(&scanned))
            .map_err(|error| OncekeyError::InvalidArgument { detail: error.to_string() })
    }
}

impl TrustEvent {
    pub(crate) fn new(event: &client::TrustEvent, tickets: &Tickets) -> Self {
        use client::TrustEventKind as Kind;
        let ids = |devices: &[DeviceId]| devices.iter().map(|device| device.0).collect();

        let kind = match &event.kind {
            Kind::DevicesChanged { added, removed } => {
                TrustEventKind::DevicesChanged { added: ids(added), removed: ids(removed) }
            }
            Kind::AccountChanged { safety_number } => {
                TrustEventKind::AccountChanged { safety_number: safety_number.map(Into::into) }
            }
            Kind::AccountKeyReset { device, at } => {
                TrustEventKind::AccountKeyReset { device: device.0, at: time(*at) }
            }
            Kind::SessionReplaced { device } => {
                TrustEventKind::SessionReplaced { device: device.0 }
            }
            Kind::TrustRevised => TrustEventKind::TrustRevised,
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
            client::Verification::TrustedOnFirstUse => Self::TrustedOnFirstUse,
            client::Verification::Logged => Self::Logged,
            client::Verification::Verified => Self::Verified,
        }
    }
}

impl From<client::Lookups> for Lookups {
    fn from(lookups: client::Lookups) -> Self {
        match lookups {
            client::Lookups::Anonymous => Self::Anonymous,
            client::Lookups::Identified => Self::Identified,
            client::Lookups::FellBack => Self::FellBack,
        }
    }
}

impl From<client::ContactInfo> for ContactInfo {
    fn from(contact: client::ContactInfo) -> Self {
        Self {
            user: contact.user.as_str().to_owned(),
            verification: contact.verification.map(Into::into),
            is_unconfirmed: contact.is_unconfirmed,
            is_blocked: contact.is_blocked,
            is_rejected: contact.is_rejected,
            lookups: contact.lookups.into(),
        }
    }
}

impl From<client::SafetyNumbers> for SafetyNumbers {
    fn from(numbers: client::SafetyNumbers) -> Self {
        Self { current: numbers.current.into(), offered: numbers.offered.map(Into::into) }
    }
}
