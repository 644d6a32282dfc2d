//! Why a message waits, was not delivered, or cannot be read.

use std::time::Duration;

use serde::{Deserialize, Serialize};

const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = HOUR.saturating_mul(24);

/// Why a message waits, was not delivered, or cannot be read. `Display` gives a sentence for the
/// user, which also says what to do unless the reason is [final](Self::is_final).
// The key store keeps the positions of the variants, so add new ones at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reason {
    /// The key servers cannot be reached, or refuse requests for now. This is also the reason if
    /// the message has expired by this device's clock, and the servers have yet to confirm the
    /// time.
    #[error("the key servers are not responding; check the connection, and sync later")]
    Unavailable,
    /// The servers contradict the pinned keys or the transparency log, or
    /// `Config::require_log_proof` is not met yet.
    #[error(
        "the user's keys could not be confirmed; if that lasts, scan the user's contact code, or \
         ask the user to reset the account key"
    )]
    Unconfirmed,
    /// The user's account key has changed, and is undecided or rejected. `resolve`,
    /// `set_account_trust`, `mark_verified` and `add_contact` can end that.
    #[error(
        "a change of the user's keys is waiting for your decision; accept the keys, compare safety \
         numbers, or scan the user's contact code"
    )]
    Undecided,
    /// The servers have no usable keys of the device, or of any device of a known user. The device
    /// may be newly paired, logged out, offline for months, or out of the one-time prekeys that
    /// `Config::require_opk` requires.
    #[error("the recipient has no usable keys on the servers, and must log in or come online")]
    NoKeys,
    /// The user has rotated the access key or no longer exists, and `Config::token_fallback` is
    /// off. Messages in both directions wait. The new key may be in the mailbox; if it does not
    /// come, get a new contact code or call `allow_identified_lookup`.
    #[error(
        "the servers refuse the user's access key; get a new contact code, or allow an identified \
         lookup"
    )]
    AccessKeyRefused,
    /// This device was just paired. It waits until another device of its user has sent it the proof
    /// of the account key, and the contacts.
    #[error(
        "this device is waiting for the contacts from another of your devices; sync your first \
         device, or pair this one again"
    )]
    AwaitingOwnDevice,
    /// The servers know no such user, or the user has no signed device list.
    #[error("there is no such user, or the user has no keys yet")]
    UnknownUser,
    /// The device was removed or reinstalled, has logged out, or is on no list that is known here.
    #[error("the device is not on its user's list of devices")]
    NotListed,
    /// The user is blocked (`Messenger::block`).
    #[error("you have blocked the user")]
    Blocked,
    /// The lifetime of the message has ended before it was read, or before its receipt came. A
    /// message that was sent may have arrived nevertheless.
    #[error("the message has expired")]
    Expired,
    /// The application has cancelled (`Messenger::cancel`) the message.
    #[error("you have cancelled the message")]
    Cancelled,
    /// The message could not be decrypted, and resend requests have not helped so far.
    #[error("the message could not be decrypted")]
    Undecryptable,
    /// The bytes are corrupted or no message at all, or were sealed for another device or for an
    /// earlier installation on this one.
    #[error("the message is damaged, or is for another device")]
    Damaged,
    /// The message claims a format of a later version of this library. Anybody can make that claim.
    #[error("the message is damaged, or needs a newer version of the application")]
    NewerVersion,
    /// The servers no longer have the account of a known user: it was erased, or an operator has
    /// removed all its devices. Whoever registers the name next does not get the message.
    #[error("the recipient's account no longer exists")]
    AccountGone,
    /// The user's account key has changed since the message was written, and
    /// `Config::carry_over_messages` is off, or the new key does not continue the old account. Send
    /// it again, with a new id, if the holder of the new key may read it.
    #[error("the recipient's keys have changed since the message was written")]
    AccountChanged,
}

impl Reason {
    /// The longest pause between attempts to send a message that has `waited` for this reason. Each
    /// attempt costs a lookup, and a recipient that has been gone for a day is unlikely to return
    /// soon.
    #[doc(hidden)]
    pub fn longest_pause(self, waited: Duration) -> Duration {
        let is_gone = matches!(self, Self::NoKeys | Self::AccessKeyRefused);
        if is_gone && waited >= DAY { DAY } else { HOUR }
    }

    /// Whether the failure is permanent. Otherwise a messenger keeps trying for 30 days.
    pub fn is_final(self) -> bool {
        !matches!(
            self,
            Self::Unavailable
                | Self::Unconfirmed
                | Self::Undecided
                | Self::NoKeys
                | Self::AccessKeyRefused
                | Self::AwaitingOwnDevice
        )
    }
}
