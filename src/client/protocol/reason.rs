//! Why a message waits, was not delivered, or cannot be read.

use std::time::Duration;

use serde::{Deserialize, Serialize};

const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = HOUR.saturating_mul(24);

/// Why a message waits, was not delivered, or cannot be read. `Display` gives a sentence for the user.
// The key store keeps the positions of the variants, so add new ones at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reason {
    /// The key servers cannot be reached, or refuse requests for now.
    #[error("the key servers are not responding")]
    Unavailable,
    /// The servers contradict the pinned keys or the transparency log, or
    /// [`Config::require_log_proof`](crate::Config::require_log_proof) is not met yet.
    #[error("the user's keys could not be confirmed")]
    Unconfirmed,
    /// A [`TrustEvent`](crate::TrustEvent) about the user waits for a decision.
    #[error("a change of the user's keys is waiting for your decision")]
    Undecided,
    /// The device is on its user's list but has no usable prekeys: it has been silent for months, or
    /// has none of the one-time prekeys that [`Config::require_opk`](crate::Config::require_opk) requires.
    #[error("the device has no usable keys on the servers")]
    NoKeys,
    /// The user has rotated the access key or no longer exists. The new key may be in the mailbox; if it does not come,
    /// get a new contact code or call [`allow_identified_lookup`](crate::Messenger::allow_identified_lookup).
    #[error("the servers refuse the user's access key")]
    AccessKeyRefused,
    /// This device was just paired, or another device of its user has rotated the access key. It waits for that
    /// device's message. If none comes, pair this device again; if the other one is lost, call [`rotate_access_key`](crate::Messenger::rotate_access_key).
    #[error(
        "this device is waiting for the contacts and the access key from another of your devices"
    )]
    AwaitingOwnDevice,
    /// The servers know no such user, or the user has no signed device list and so does not use a messenger.
    #[error("there is no such user, or the user has no keys yet")]
    UnknownUser,
    /// The device is not on its user's device list: it was removed or reinstalled, or never was the user's.
    #[error("the device is not on its user's list of devices")]
    NotListed,
    /// This device's user has rejected the other device.
    #[error("you have rejected the device")]
    Rejected,
    /// No receipt has come for 30 days, or for 7 if the session has ended. The message may have arrived nevertheless,
    /// or may still be in the mailbox.
    #[error("the device has not confirmed the message")]
    NoReceipt,
    /// The message could not be decrypted, and resend requests have not helped so far.
    #[error("the message could not be decrypted")]
    Undecryptable,
    /// The bytes are truncated or corrupted, or are not a message at all.
    #[error("the message is damaged")]
    Damaged,
    /// The message claims a format of a later version of this library. Anybody can make that claim.
    #[error("the message is damaged, or needs a newer version of the application")]
    NewerVersion,
    /// The mailbox has delivered the message to the wrong address.
    #[error("the message is for another device")]
    DeviceMismatch,
    /// The message was sealed for an earlier installation under this address.
    #[error("the message is for an earlier installation on this device")]
    InstallationMismatch,
    /// The message is so old that this device no longer knows whether it has shown it.
    #[error("the message has arrived too late")]
    TooLate,
    /// The account key that the servers show for the user was rejected. A contact code ends that, and so does
    /// [`set_account_trust`](crate::Messenger::set_account_trust).
    #[error("you have rejected the user's keys; scan the user's code or compare safety numbers")]
    AccountRejected,
    /// The user is [blocked](crate::Messenger::block).
    #[error("you have blocked the user")]
    Blocked,
    /// The envelope has no message, and its sender is not a contact.
    #[error("the sender is not a contact")]
    UnknownSender,
    /// The device has [logged out](crate::Messenger::log_out). It stays on the list until its user removes it.
    #[error("the device has logged out")]
    LoggedOut,
    /// The device is on its user's list, but unlike the user's other devices it is not registered. It was just paired, or
    /// has logged out without telling this one.
    #[error("the device is not registered: it is new, or has logged out")]
    NotRegistered,
    /// The user was known, and no device of the user is registered any more.
    #[error("the user has logged out of all devices, or the account was erased")]
    NoDevices,
    /// The [lifetime](crate::Messenger::send_with_lifetime) of the message has ended.
    #[error("the message has expired")]
    Expired,
    /// The application has [cancelled](crate::Messenger::cancel) the message.
    #[error("you have cancelled the message")]
    Cancelled,
    /// By this device's clock, the message is too old to be sent. That clock may be wrong, so the message is given up only
    /// when the servers or the passing of time confirm it.
    #[error("the message has expired by this device's clock, and waits until that is confirmed")]
    ExpiryUnconfirmed,
}

impl Reason {
    /// Whether the application gets a report for each message that a device misses for this reason. A logout is not a
    /// delivery failure, because the user reads it on another device.
    pub(crate) fn is_reported(self) -> bool {
        !matches!(self, Self::LoggedOut | Self::NotRegistered)
    }

    /// The longest pause between the attempts of a message that has `waited` for this reason. Each costs a lookup, and
    /// a recipient that has been unreachable for a day is unlikely to return soon.
    pub(crate) fn longest_pause(self, waited: Duration) -> Duration {
        let is_gone =
            matches!(self, Self::NotRegistered | Self::NoDevices | Self::AccessKeyRefused);
        if is_gone && waited >= DAY { DAY } else { HOUR }
    }

    /// Whether the failure is permanent. Otherwise a messenger keeps trying for 30 days.
    pub fn is_final(self) -> bool {
        !matches!(
            self,
            Self::Unavailable
                | Self::Unconfirmed
                | Self::Undecided
                | Self::AccountRejected
                | Self::NoKeys
                | Self::NotRegistered
                | Self::NoDevices
                | Self::AccessKeyRefused
                | Self::AwaitingOwnDevice
                | Self::ExpiryUnconfirmed
        )
    }
}
