//! The error type of all calls.

use std::{error::Error as _, fmt::Display};

use oncekey_client::{self as client, Error, KeyStoreError};

use crate::Reason;

/// Why a call failed. No data is lost, and every call can be repeated. The error's message explains
/// the problem in English.
///
/// A problem with a single message or device is not an error. It is reported as a `Reason` in a
/// result or in the inbox.
#[derive(Debug, thiserror::Error)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Error), uniffi::export(Display))]
#[error("{detail}")]
#[expect(missing_docs, reason = "the comments of the type and its variants explain the fields")]
pub enum OncekeyError {
    /// An argument is malformed, exceeds its limit, or comes from another messenger. Nothing was
    /// changed.
    InvalidArgument { detail: String },
    /// The messenger is closed. A call that was running may or may not have taken effect.
    Closed { detail: String },
    /// The passphrase or key is not the one that the folder or the backup was encrypted with.
    Locked { detail: String },
    /// Another messenger has the folder open.
    InUse { detail: String },
    /// The folder belongs to another device, or `restore` was given a folder that is not empty.
    DeviceMismatch { detail: String },
    /// The folder cannot be read or written at the moment, for example because the disk is full.
    /// Repeat the call. If that fails too, close the messenger and open it again.
    Store { detail: String },
    /// The folder or the backup is damaged, or was not written by a release of this library.
    Damaged { detail: String },
    /// A later version of this library has written the folder or the backup. Keep it, and update
    /// the application.
    NewerVersion { detail: String },
    /// `send` was called with this id before, with another body or other recipients.
    MessageIdReused { detail: String },
    /// The user has other devices, and this one is not on their device list. Show its
    /// `pairing_code`.
    NotPaired { detail: String },
    /// The folder was restored from an old copy. Make sure that no other copy is in use, and call
    /// `recover`.
    RestoredCopy { detail: String },
    /// Another installation has registered with this device id.
    DeviceIdTaken { detail: String },
    /// Only the user's first device, or the one that has reset the account key, can add and remove
    /// devices.
    NoAccountKey { detail: String },
    /// The user has no device with that id.
    NoSuchDevice { detail: String },
    /// The token is missing or malformed, or the servers refused it. Log the user in again. If the
    /// function for tokens throws, the error is `Unavailable` instead.
    Token { detail: String },
    /// The contact code belongs to another user than the one who was named. Nothing was changed.
    ContactCodeMismatch { detail: String },
    /// The user has reset the account key since the contact code was made, or the servers show a
    /// false key.
    AccountMismatch { detail: String },
    /// The digits match neither the current nor the offered safety number. Nothing was changed.
    SafetyNumberMismatch { detail: String },
    /// The trust event is already resolved, or the keys have changed again.
    EventClosed { detail: String },
    /// The call needs a user's keys, and `reason` says why they are not available.
    KeysUnavailable { detail: String, reason: Reason },
    /// This process was forked while a messenger was open, so it cannot use messengers. The parent
    /// is not affected. It never occurs in TypeScript.
    Forked { detail: String },
    /// The device has logged out. Empty its outbox and close it.
    LoggedOut { detail: String },
    /// No message was sent with this id, or the message is so old that its record was deleted.
    UnknownMessage { detail: String },
    /// The servers refuse requests because this device's clock is wrong. No message is lost in the
    /// meantime.
    ClockSkew { detail: String },
    /// The servers did not respond, so the call may or may not have taken effect. Repeat it later.
    /// `network_error` has the cause, unless it is a timeout.
    Unavailable { detail: String, network_error: Option<NetworkError> },
    /// The servers refused the request, or contradict each other.
    Refused { detail: String },
}

/// Why this device cannot reach a node.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum NetworkError {
    /// The node's certificate is not signed by a trusted authority. A firewall or a captive portal
    /// may have replaced it.
    UnknownAuthority,
    /// The certificate is for another host.
    WrongHostName,
    /// The certificate has expired or is not valid yet, by this device's clock.
    CertificateExpired,
    /// The TLS handshake failed for another reason.
    Tls,
    /// Nothing listens on the port.
    ConnectionRefused,
    /// DNS does not know the host, or cannot be reached.
    NameNotResolved,
    /// The response was a web page or a redirect. The user may have to sign in to the network.
    CaptivePortal,
    /// The proxy cannot be reached, or does not connect to the node.
    Proxy,
    /// The operating system reports another error, such as a missing route.
    Other,
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl OncekeyError {
    /// Whether repeating the call later may succeed, without any action by the application or its
    /// user.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Store { .. } | Self::Unavailable { .. } => true,
            Self::KeysUnavailable {
                reason: Reason::AccessKeyRefused | Reason::Undecided, ..
            } => false,
            Self::KeysUnavailable { reason, .. } => !reason.is_final(),
            _ => false,
        }
    }
}

impl OncekeyError {
    pub(crate) fn invalid(argument: &str, problem: impl Display) -> Self {
        Self::InvalidArgument { detail: format!("{argument} is invalid: {problem}") }
    }

    pub(crate) fn closed() -> Self {
        Self::Closed { detail: "the messenger is closed; open it again".to_owned() }
    }
}

impl From<Error> for OncekeyError {
    fn from(error: Error) -> Self {
        let detail = error.to_string();
        let network_error = error.network_error().map(NetworkError::from);

        match error {
            Error::Store(error) => error.into(),
            Error::InvalidUserId(_)
            | Error::InvalidSize { .. }
            | Error::PairingCode(_)
            | Error::ContactCode(_)
            | Error::UserMismatch
            | Error::OwnUser
            | Error::OwnDevice => Self::InvalidArgument { detail },
            Error::InUse => Self::InUse { detail },
            Error::DeviceMismatch => Self::DeviceMismatch { detail },
            Error::MessageIdReused => Self::MessageIdReused { detail },
            Error::NotPaired => Self::NotPaired { detail },
            Error::RestoredCopy => Self::RestoredCopy { detail },
            Error::DeviceIdTaken => Self::DeviceIdTaken { detail },
            Error::NoAccountKey => Self::NoAccountKey { detail },
            Error::NoSuchDevice => Self::NoSuchDevice { detail },
            Error::ContactCodeMismatch => Self::ContactCodeMismatch { detail },
            Error::AccountMismatch => Self::AccountMismatch { detail },
            Error::SafetyNumberMismatch => Self::SafetyNumberMismatch { detail },
            Error::EventClosed => Self::EventClosed { detail },
            Error::Forked => Self::Forked { detail },
            Error::LoggedOut => Self::LoggedOut { detail },
            Error::UnknownMessage => Self::UnknownMessage { detail },
            Error::ClockSkew => Self::ClockSkew { detail },
            Error::Token(_) => Self::Token { detail },
            Error::KeysUnavailable(reason) => {
                Self::KeysUnavailable { detail, reason: reason.into() }
            }
            Error::Servers { is_retryable: true, .. } => {
                Self::Unavailable { detail, network_error }
            }
            _ => Self::Refused { detail },
        }
    }
}

impl From<KeyStoreError> for OncekeyError {
    fn from(error: KeyStoreError) -> Self {
        let detail = match error.source() {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        };

        match error {
            KeyStoreError::Locked | KeyStoreError::SecretChanged => Self::Locked { detail },
            KeyStoreError::Passphrase { .. } | KeyStoreError::PlatformMismatch => {
                Self::InvalidArgument { detail }
            }
            KeyStoreError::DeviceExists => Self::DeviceMismatch { detail },
            KeyStoreError::Stale | KeyStoreError::Backend(_) => Self::Store { detail },
            KeyStoreError::ShuttingDown => Self::closed(),
            KeyStoreError::Version { found, supported } if found > supported => {
                Self::NewerVersion { detail }
            }
            _ => Self::Damaged { detail },
        }
    }
}

impl From<&client::NetworkError> for NetworkError {
    fn from(error: &client::NetworkError) -> Self {
        match error {
            client::NetworkError::UnknownAuthority => Self::UnknownAuthority,
            client::NetworkError::WrongHostName => Self::WrongHostName,
            client::NetworkError::CertificateExpired => Self::CertificateExpired,
            client::NetworkError::Tls(_) => Self::Tls,
            client::NetworkError::ConnectionRefused => Self::ConnectionRefused,
            client::NetworkError::NameNotResolved => Self::NameNotResolved,
            client::NetworkError::CaptivePortal => Self::CaptivePortal,
            client::NetworkError::Proxy(_) => Self::Proxy,
            _ => Self::Other,
        }
    }
}
