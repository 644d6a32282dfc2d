//! Why a message has not gone from one device to another.

use oncekey_client as client;

/// Declares the enum `Reason`, with conversions from and to `client::Reason`, whose variants have
/// the same names.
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
        /// The key servers cannot be reached, or refuse requests for now. This is also the reason
        /// if the message has expired by this device's clock, and the servers have yet to confirm
        /// the time.
        Unavailable,
        /// The servers contradict the pinned keys or the transparency log, or have not given the
        /// proof that the options require.
        Unconfirmed,
        /// The user's account key has changed or was rejected. Messages wait until a key is
        /// accepted or verified.
        Undecided,
        /// The servers have no usable keys of the user or device. It was just paired, has logged
        /// out, has been offline for months, or has none of the one-time prekeys that the options
        /// require.
        NoKeys,
        /// The servers refuse the user's access key, and the option `token_fallback` is off. The
        /// new key may be in the mailbox; if it does not arrive, get a new contact code or call
        /// `allow_identified_lookup`.
        AccessKeyRefused,
        /// This device was just paired, and is waiting for a message from its user's first device.
        /// If none arrives, pair this device again.
        AwaitingOwnDevice,
        /// The servers do not know the user, or the user has no signed device list.
        UnknownUser,
        /// The device is not one of its user's current devices: it was removed or reinstalled, has
        /// logged out, or is not known to be the user's.
        NotListed,
        /// The user is blocked.
        Blocked,
        /// The message is too old: its lifetime has ended, no receipt has arrived in time, or it
        /// has arrived too late to be shown. A message without a receipt may still have been
        /// delivered.
        Expired,
        /// The application has cancelled the message.
        Cancelled,
        /// The message could not be decrypted, and asking the sender to resend it has not helped so
        /// far.
        Undecryptable,
        /// The bytes are truncated or modified, or were sealed for another device or an earlier
        /// installation.
        Damaged,
        /// The message claims to be from a later version of this library. The claim is not
        /// authenticated.
        NewerVersion,
        /// The user's account was erased. The next owner of the name does not get the message.
        AccountGone,
        /// The user's account key has changed since the message was written, and the option
        /// `carry_over_messages` is off or the new key does not continue the old account. Send it
        /// again, with a new id, if the holder of the new key may read it.
        AccountChanged,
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
