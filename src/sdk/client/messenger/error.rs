//! Why a call of a messenger has failed.

use oncekey_api::Code;
use oncekey_http::{CallError, NetworkError};
use oncekey_trust::protocol::{ContactCodeError, Reason};
use oncekey_types::TextError;

use crate::{
    flows::{ListError, SafetyNumberError, WriteError},
    keystore::KeyStoreError,
    protocol::PairingCodeError,
};

/// Why a call of a [`Messenger`](crate::Messenger) has failed. Nothing is lost, and the call can be
/// repeated.
///
/// A problem with a single message or device is not an error. It is reported as a [`Reason`], in a
/// result or in the inbox.
///
/// Every call that uses the key store can fail with [`Store`](Self::Store),
/// [`LoggedOut`](Self::LoggedOut) or [`Forked`](Self::Forked). Every call that can fail with
/// [`Servers`](Self::Servers) can also fail with [`Token`](Self::Token) or
/// [`ClockSkew`](Self::ClockSkew). The documentation of each method leaves these errors out.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The key store cannot be opened or written: the passphrase is wrong, or the disk is full.
    /// After a failed fsync, calls keep failing until the messenger is opened again.
    #[error(transparent)]
    Store(KeyStoreError),
    /// The device has [logged out](crate::Messenger::log_out), and its keys are erased.
    #[error(
        "this device has logged out; close the messenger, and open the folder again to create a new device"
    )]
    LoggedOut,
    /// Another messenger has the folder open. Two messengers on one folder would each show and send
    /// every message.
    #[error("another messenger has the folder open; close it first")]
    InUse,
    /// The folder was open when this process was forked. The parent can still use it, but this
    /// process cannot.
    #[error(
        "the messenger was opened before this process was forked; fork first, and then open it"
    )]
    Forked,
    /// The folder was created for another user or device id.
    #[error(
        "the folder belongs to another device; open it with that device's address, or use another folder"
    )]
    DeviceMismatch,
    /// A user's name is invalid. It must be 1 to 255 bytes long, and must not be `.` or `..`.
    #[error("the user's name is invalid: {0}")]
    InvalidUserId(#[from] TextError),
    /// An argument is empty or over its limit. Nothing was stored.
    #[error("{what} must be {min} to {max} bytes long, not {bytes}")]
    InvalidSize {
        /// Which argument it is, such as "the body".
        what: &'static str,
        /// The argument's size, in bytes.
        bytes: usize,
        /// The smallest size that is allowed, in bytes.
        min: usize,
        /// The largest size that is allowed, in bytes.
        max: usize,
    },
    /// [`send`](crate::Messenger::send) was called with this id before, with a different body or
    /// different recipients.
    #[error("the id was already used for another message; give each message its own id")]
    MessageIdReused,
    /// [`send`](crate::Messenger::send) was not called with this id on this device in the last 90
    /// days. Or a recipient who had not confirmed the message was
    /// [forgotten](crate::Messenger::forget), so that the message's outcome is unknown.
    #[error(
        "this device has not sent a message with this id in the last 90 days, or has forgotten its recipient"
    )]
    UnknownMessage,
    /// The user has other devices, and this one is not on their list: it is new, or was removed.
    #[error(
        "this device is not on its user's list; pair it with the first device or, if that one is lost, reset the account key"
    )]
    NotPaired,
    /// The servers have writes or prekeys of this device that the folder does not know, so the
    /// folder is probably an old copy. Servers that offer a used prekey again cause the same error.
    /// Make sure that no other copy is in use, and call [`recover`](crate::Messenger::recover).
    #[error(
        "the folder is an old copy, or another copy of it is in use; if no other copy is in use, recover it"
    )]
    RestoredCopy,
    /// Another installation has registered under this device's id.
    #[error(
        "another installation is registered under this device id; pair this one, use another id, or reset the account key with a token that allows it"
    )]
    DeviceIdTaken,
    /// The call needs the account key. Only the user's first device has it, or the device that has
    /// [reset](crate::Messenger::reset_account_key) it.
    #[error("this device does not have the account key; use the user's first device")]
    NoAccountKey,
    /// The string is not a valid pairing code.
    #[error(transparent)]
    PairingCode(#[from] PairingCodeError),
    /// The string is not a valid contact code.
    #[error(transparent)]
    ContactCode(#[from] ContactCodeError),
    /// The contact code belongs to a different user than the one passed to the call. Nothing was
    /// stored.
    #[error("the contact code belongs to another user; ask this user for their own code")]
    ContactCodeMismatch,
    /// The pairing code belongs to another user's device.
    #[error("the pairing code belongs to another user's device")]
    UserMismatch,
    /// The call names this device. A device cannot remove or replace itself, because its user would
    /// lose the account key.
    #[error("a device cannot remove or replace itself; log out instead")]
    OwnDevice,
    /// The device is neither listed nor registered: its id is wrong, or it was removed before.
    #[error("the user has no such device; list the devices again")]
    NoSuchDevice,
    /// The token is missing or malformed, or the servers refuse it. Log the user in again. A token
    /// source that fails or hangs causes a retryable [`Servers`](Self::Servers) instead.
    #[error("{0}")]
    Token(Box<dyn std::error::Error + Send + Sync>),
    /// The servers refuse the device's requests, because its clock differs from theirs. No message
    /// is lost meanwhile.
    #[error(
        "this device's clock differs too much from the servers' clocks; correct its date and time"
    )]
    ClockSkew,
    /// The user has reset the account key since the code was made, or the servers lie.
    #[error("the account key on the servers does not match the contact code; ask for a new code")]
    AccountMismatch,
    /// The digits do not match a safety number with the user, or the user's keys have changed since
    /// they were shown.
    #[error(
        "the digits do not match the safety number with this user; show the number again and compare it"
    )]
    SafetyNumberMismatch,
    /// The call is only for other users. A device gets its own user's keys by pairing.
    #[error("this call is only for other users, not for this device's own user")]
    OwnUser,
    /// The trust event is already resolved, or the keys have changed again.
    #[error("the trust event is no longer open; read the inbox again")]
    EventClosed,
    /// The call needs a user's keys, which are unavailable for this reason.
    #[error(transparent)]
    KeysUnavailable(Reason),
    /// The servers have not responded, have refused the request, or contradict each other. If they
    /// cannot be reached, [`network_error`](Self::network_error) says why.
    #[error("{error}")]
    Servers {
        /// Whether the same call may succeed later.
        is_retryable: bool,
        /// The underlying error, for logging.
        error: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl From<KeyStoreError> for Error {
    fn from(error: KeyStoreError) -> Self {
        match error {
            KeyStoreError::Forked => Self::Forked,
            KeyStoreError::Erased => Self::LoggedOut,
            error => Self::Store(error),
        }
    }
}

impl Error {
    /// Whether the same call may succeed later, without a change by the application or its user.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Servers { is_retryable, .. } => *is_retryable,
            // Unsent messages keep waiting for these two reasons, so `is_final` is false. But
            // repeating the call helps only after the user has scanned a new code or made a
            // decision.
            Self::KeysUnavailable(Reason::AccessKeyRefused | Reason::Undecided) => false,
            Self::KeysUnavailable(reason) => !reason.is_final(),
            Self::Store(error) => matches!(error, KeyStoreError::Stale | KeyStoreError::Backend(_)),
            _ => false,
        }
    }

    /// Why the device cannot reach the servers, such as an invalid certificate or a captive portal.
    /// `None` for a timeout, and for all errors except [`Servers`](Self::Servers).
    pub fn network_error(&self) -> Option<&NetworkError> {
        let Self::Servers { error, .. } = self else { return None };
        error.downcast_ref::<CallError>()?.network_error()
    }

    pub(super) fn from_write(error: WriteError) -> Self {
        match error {
            WriteError::Store(error) => error.into(),
            WriteError::DeviceList(error) => Self::from_list(error),
            WriteError::Call(error) => Self::from_call(error),
            WriteError::NoAccountKey => Self::NoAccountKey,
            WriteError::UserMismatch => Self::UserMismatch,
            WriteError::Replaced => Self::DeviceIdTaken,
            WriteError::KeyStoreRolledBack => Self::RestoredCopy,
            error => Self::Servers { is_retryable: error.is_retryable(), error: error.into() },
        }
    }

    pub(super) fn from_list(error: ListError) -> Self {
        match error {
            ListError::Store(error) => error.into(),
            ListError::Call(error) => Self::from_call(error),
            error => Self::Servers { is_retryable: error.is_retryable(), error: error.into() },
        }
    }

    pub(super) fn from_call(error: CallError) -> Self {
        match error.refusal().map(|problem| problem.code) {
            Some(
                Code::TokenMissing | Code::TokenInvalid | Code::TokenExpired | Code::UserMismatch,
            ) => Self::Token(error.into()),
            None if error.has_invalid_token() => Self::Token(error.into()),
            Some(Code::RequestSignatureExpired) => Self::ClockSkew,
            _ => Self::Servers { is_retryable: error.is_retryable(), error: error.into() },
        }
    }

    pub(super) fn from_safety_number(error: SafetyNumberError) -> Self {
        match error {
            SafetyNumberError::OwnAccountUnknown => Self::NotPaired,
            SafetyNumberError::PeerAccountUnknown => Self::KeysUnavailable(Reason::UnknownUser),
            SafetyNumberError::Store(error) => error.into(),
        }
    }
}
