//! Why a call of a messenger has failed.

use oncekey_api::Code;
use oncekey_types::TextError;

use crate::{
    flows::{ListError, SafetyNumberError, WriteError},
    keystore::KeyStoreError,
    protocol::{ContactCodeError, PairingCodeError, Reason},
    transport::{AttemptFailure, CallError},
};

/// Why a call of a [`Messenger`](crate::Messenger) has failed. Nothing is lost, and every call can be repeated.
///
/// What goes wrong with one message or one device is no error, but a [`Reason`] in a result or in the inbox.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The key store cannot be opened or written: the passphrase is wrong, or the disk is full.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
    /// Two messengers on one folder would each show and send every message.
    #[error("another messenger has the folder open; close it first")]
    InUse,
    /// The folder was created for another user or device number.
    #[error("the folder belongs to another device; give its address or another folder")]
    OtherDevice,
    /// A user's name has 1 to 255 bytes, and is neither `.` nor `..`.
    #[error("the name of a user is invalid: {0}")]
    Name(#[from] TextError),
    /// An argument is empty or over its limit. Nothing was stored.
    #[error("{what} must have {least} to {most} bytes, not {bytes}")]
    Size {
        /// The argument, in words.
        what: &'static str,
        /// Its size.
        bytes: usize,
        /// The smallest size that is allowed.
        least: usize,
        /// The largest size that is allowed.
        most: usize,
    },
    /// Too many users are to be shut out at once. Nothing was changed.
    #[error("at most {most} users can be shut out at once; replace the access key several times")]
    TooManyUsers {
        /// How many are allowed.
        most: usize,
    },
    /// [`send`](crate::Messenger::send) was called with this id before, for another text or other users.
    #[error("the id belongs to another message; give each message an id of its own")]
    IdUsed,
    /// The user has other devices, and this one is not on their list: it is new, or was removed.
    #[error(
        "this device is not on its user's list; pair it with the first device or, if that is lost, start over with a new number"
    )]
    NotPaired,
    /// The servers know writes or prekeys that the folder does not. Servers that offer a used prekey again look the same.
    /// Make sure that no other copy is in use, and call [`recover`](crate::Messenger::recover).
    #[error(
        "the folder is an old copy, or another copy of it is in use; recover it if no other is"
    )]
    RestoredCopy,
    /// Another installation has registered under this device's number.
    #[error("another installation has this device's number; pair this one, or use another number")]
    NumberTaken,
    /// Only the user's first device, or the one that has [started over](crate::Messenger::start_over), signs the list.
    #[error("this device does not have the account key; use the user's first device")]
    NoAccountKey,
    /// The text is no pairing code.
    #[error(transparent)]
    PairingCode(#[from] PairingCodeError),
    /// The text is no contact code.
    #[error(transparent)]
    ContactCode(#[from] ContactCodeError),
    /// The pairing code is that of another user's device.
    #[error("the pairing code is of another user's device")]
    OtherUser,
    /// A device can neither remove nor replace itself, because its user would lose the account key.
    #[error("that is the number of this device, which can neither remove nor replace itself")]
    OwnNumber,
    /// The device is neither listed nor registered: its number is wrong, or it was removed before.
    #[error("the user has no device with that number")]
    NoSuchDevice,
    /// The application's source gives no token, or the servers refuse it. Log the user in again.
    #[error("{0}")]
    Token(Box<dyn std::error::Error + Send + Sync>),
    /// The user has started over since the code was made, or the servers lie.
    #[error("the servers show another account key than the contact code; ask for a new code")]
    OtherAccount,
    /// The question was answered already, or the keys have changed again.
    #[error("the question is no longer open; read the inbox again")]
    QuestionClosed,
    /// The call needs a user's keys, and cannot have them.
    #[error(transparent)]
    Keys(Reason),
    /// The servers have not answered, have refused the request, or contradict each other.
    #[error("{error}")]
    Servers {
        /// Whether the same call may succeed later.
        is_retryable: bool,
        /// What has happened, for a log.
        error: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl Error {
    /// Whether the same call may succeed later, without a change by the application or its user.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Servers { is_retryable, .. } => *is_retryable,
            // A text can wait for the next access key, but an old contact code never works again.
            Self::Keys(Reason::AccessKeyRefused) => false,
            Self::Keys(reason) => !reason.is_final(),
            Self::Store(error) => matches!(error, KeyStoreError::Stale | KeyStoreError::Backend(_)),
            _ => false,
        }
    }

    pub(super) fn of_write(error: WriteError) -> Self {
        match error {
            WriteError::Store(error) => Self::Store(error),
            WriteError::DeviceList(error) => Self::of_list(error),
            WriteError::Call(error) => Self::of_call(error),
            WriteError::NoAccountKey => Self::NoAccountKey,
            WriteError::OtherUser => Self::OtherUser,
            WriteError::Replaced => Self::NumberTaken,
            WriteError::KeyStoreRolledBack => Self::RestoredCopy,
            error => Self::Servers { is_retryable: error.is_retryable(), error: error.into() },
        }
    }

    pub(super) fn of_list(error: ListError) -> Self {
        match error {
            ListError::Store(error) => Self::Store(error),
            ListError::Call(error) => Self::of_call(error),
            error => Self::Servers { is_retryable: error.is_retryable(), error: error.into() },
        }
    }

    pub(super) fn of_call(error: CallError) -> Self {
        let last = error.attempts().last().and_then(|attempt| attempt.failure.as_ref());
        match error.refusal().map(|problem| problem.code) {
            Some(
                Code::TokenMissing | Code::TokenInvalid | Code::TokenExpired | Code::OtherUser,
            ) => Self::Token(error.into()),
            None if matches!(last, Some(AttemptFailure::NoToken(_))) => Self::Token(error.into()),
            Some(Code::AccessKeyInvalid) => Self::Keys(Reason::AccessKeyRefused),
            _ => Self::Servers { is_retryable: error.is_retryable(), error: error.into() },
        }
    }

    pub(super) fn of_safety_number(error: SafetyNumberError) -> Self {
        match error {
            SafetyNumberError::OwnAccount => Self::NotPaired,
            SafetyNumberError::OtherAccount => Self::Keys(Reason::UnknownUser),
            SafetyNumberError::Store(error) => Self::Store(error),
        }
    }
}
