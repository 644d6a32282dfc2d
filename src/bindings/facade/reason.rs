//! Why a message has not gone from one device to another.

use oncekey_client as client;

/// Declares the enum, and its conversions from and to the client's, whose variants have the same names.
macro_rules! with_conversions {
    ($(#[$attribute:meta])* pub enum Reason { $($(#[doc = $doc:literal])* $name:ident,)* }) => {
        $(#[$attribute])*
        pub enum Reason {
            $($(#[doc = $doc])* $name,)*
        }

        impl From<client::Reason> for Reason {
            fn from(reason: client::Reason) -> Self {
                match reason {
                    $(client::Reason::$name => Self::$name,)*
                    _ => Self::NewerVersion,
                }
            }
        }

        impl From<Reason> for client::Reason {
            fn from(reason: Reason) -> Self {
                match reason {
                    $(Reason::$name => Self::$name,)*
                }
            }
        }
    };
}

with_conversions! {
    /// Why a message is waiting, was not delivered, or cannot be read.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    #[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
    pub enum Reason {
        /// The key servers cannot be reached, or refuse requests for now.
        Unavailable,
        /// The servers contradict the pinned keys or the transparency log.
        Unconfirmed,
        /// A `TrustEvent` about the user is waiting for a decision.
        Undecided,
        /// The device is on its user's device list but has no usable prekeys: it has been offline for months, or has
        /// none of the one-time prekeys that the preset requires.
        NoKeys,
        /// The user has rotated the access key or no longer exists. The new key may be in the mailbox; if it does not
        /// arrive, get a new contact code or call `allow_identified_lookup`.
        AccessKeyRefused,
        /// This device was just paired, or another device of its user has rotated the access key, and it is waiting for
        /// a message from that device. If none arrives, pair this device again. If the other device is lost, call
        /// `rotate_access_key`.
        AwaitingOwnDevice,
        /// The servers do not know the user, or the user has no signed device list, which a messenger needs.
        UnknownUser,
        /// The device is not on its user's device list: it was removed or reinstalled, or never was the user's.
        NotListed,
        /// This user has rejected the other device.
        Rejected,
        /// The user's account key was rejected. Messages wait until a key is accepted or verified.
        AccountRejected,
        /// The user is blocked.
        Blocked,
        /// The envelope contains no message, and comes from a user whom this user has never written to.
        UnknownSender,
        /// No receipt has arrived for 30 days, or for 7 days if the session has ended. The message may still have been
        /// delivered.
        NoReceipt,
        /// The message could not be decrypted, and asking the sender to resend it has not helped so far.
        Undecryptable,
        /// The bytes are truncated or modified, or are not an envelope at all.
        Damaged,
        /// The message claims to be from a later version of this library. The claim is not authenticated.
        NewerVersion,
        /// The mailbox has delivered the message to the wrong address.
        DeviceMismatch,
        /// The message was sealed for an earlier installation under this address.
        InstallationMismatch,
        /// The message is so old that this device no longer knows whether it has shown it.
        TooLate,
        /// The message's lifetime has ended.
        Expired,
        /// The application has cancelled the message.
        Cancelled,
        /// The device has logged out.
        LoggedOut,
        /// The device is on its user's device list, but the servers have no keys for it: it was just paired, or has
        /// logged out.
        NotRegistered,
        /// The user has logged out of all devices, or the account was erased.
        NoDevices,
        /// The message has expired by this device's clock, and waits until that is confirmed.
        ExpiryUnconfirmed,
    }
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl Reason {
    /// Whether retrying cannot help. Otherwise the messenger keeps trying for 30 days.
    pub fn is_final(&self) -> bool {
        client::Reason::from(*self).is_final()
    }

    /// The reason in English, for the user.
    pub fn describe(&self) -> String {
        client::Reason::from(*self).to_string()
    }
}
