//! Why a message has not gone from one device to another.

use oncekey_client as client;

/// Declares the enum, and its conversions from and to the client's, whose variants have the same names.
macro_rules! reasons {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// Why a message waits, was not delivered, or cannot be read.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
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

reasons! {
    /// The key servers cannot be reached, or refuse requests for now.
    Unavailable,
    /// The servers contradict each other, the pinned keys or the transparency log.
    Unconfirmed,
    /// A `TrustEvent` about the user waits for a decision.
    Undecided,
    /// The device is on its user's list but has no usable prekeys: it has been silent for months, or
    /// has none of the one-time prekeys that the preset demands.
    NoKeys,
    /// The user has rotated the access key or no longer exists. The new key may be in the mailbox; if it does not come,
    /// get a new contact code or call `allow_identified_lookup`.
    AccessKeyRefused,
    /// This device was just paired, or another device of its user has rotated the access key. It waits for that
    /// device's message. If none comes, pair this device again; if the other one is lost, call `rotate_access_key`.
    AwaitingOwnDevice,
    /// The servers know no such user, or the user has no signed device list and so no messenger.
    UnknownUser,
    /// The device is not on its user's device list: it was removed or reinstalled, or never was the user's.
    NotListed,
    /// The user of this device has rejected the other one.
    Rejected,
    /// The user's account key was rejected. Messages wait until a key is accepted or verified.
    AccountRejected,
    /// The user is blocked.
    Blocked,
    /// The envelope has no message, and comes from a user whom this one has never written to.
    UnknownSender,
    /// No receipt has come for 30 days, or for 7 if the session has ended. The message may have arrived nevertheless.
    NoReceipt,
    /// The message could not be decrypted, and asking for it again has not helped so far.
    Undecryptable,
    /// The bytes are cut off or changed, or are no message at all.
    Damaged,
    /// The message claims a format of a later version of this library. Anybody can make that claim.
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
    /// The device is on its user's list, but the servers have no keys of it: it was just paired, or has logged out.
    NotRegistered,
    /// The user has logged out of all devices, or the account was erased.
    NoDevices,
    /// The message has expired by this device's clock, and waits until that is confirmed.
    ExpiryUnconfirmed,
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl Reason {
    /// Whether trying again cannot help. Otherwise a messenger keeps trying for 30 days.
    pub fn is_final(&self) -> bool {
        client::Reason::from(*self).is_final()
    }

    /// The reason in English, for the user.
    pub fn describe(&self) -> String {
        client::Reason::from(*self).to_string()
    }
}
