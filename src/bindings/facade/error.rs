//! The one error of all calls.

use std::{error::Error as _, fmt::Display};

use oncekey_client::{self as client, Error, KeyStoreError};

use crate::Reason;

/// Why a call has failed. Nothing is lost, and every call can be repeated. `detail` says in English what is wrong.
///
/// What goes wrong with one message or one device is no error, but a `Reason` in a result or in the inbox.
#[derive(Debug, thiserror::Error)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Error), uniffi::export(Display))]
#[error("{detail}")]
#[expect(missing_docs, reason = "the comments of the type and its variants explain the fields")]
pub enum OncekeyError {
    /// An argument is malformed or over its limit, or comes from another messenger. Nothing was changed.
    InvalidArgument { detail: String },
    /// The messenger is closed. A call that was running may or may not have taken effect.
    Closed { detail: String },
    /// The passphrase or key is not the one that the folder or the backup was locked with.
    Locked { detail: String },
    /// Another messenger has the folder open.
    InUse { detail: String },
    /// The folder belongs to another device, or is not empty for a restore.
    DeviceMismatch { detail: String },
    /// The folder cannot be read or written now, as on a full disk. Repeat the call.
    Store { detail: String },
    /// The folder or the backup is damaged, or a later version of this library has written it.
    Damaged { detail: String },
    /// `send` was called with this id before, for another body or other users.
    MessageIdReused { detail: String },
    /// The user has other devices, and this one is not on their list. Show its `pairing_code`.
    NotPaired { detail: String },
    /// The folder is an old copy. Make sure that no other copy is in use, and call `recover`.
    RestoredCopy { detail: String },
    /// Another installation has registered under this device's number.
    DeviceIdTaken { detail: String },
    /// Only the user's first device, or the one that has reset the account key, can add and remove devices.
    NoAccountKey { detail: String },
    /// The user has no device with that number or identity key.
    NoSuchDevice { detail: String },
    /// The application gives no token, or the servers refuse it. Log the user in again.
    Token { detail: String },
    /// The user has reset the account key since the contact code was made, or the servers lie.
    AccountMismatch { detail: String },
    /// The digits are those of neither the current nor the offered safety number. Nothing was changed.
    SafetyNumberMismatch { detail: String },
    /// The trust event was resolved already, or the keys have changed again.
    EventClosed { detail: String },
    /// The call needs a user's keys, and cannot have them for this `reason`.
    KeysUnavailable { detail: String, reason: Reason },
    /// This process was forked while a messenger was open, so it can use none. The parent is not affected.
    Forked { detail: String },
    /// The device has logged out. Empty its outbox and close it.
    LoggedOut { detail: String },
    /// No message was sent with this id, or it is so old that it has been forgotten.
    UnknownMessage { detail: String },
    /// The servers refuse requests because this device's clock is wrong. No message is lost meanwhile.
    ClockSkew { detail: String },
    /// The servers have not answered, so the call may or may not have taken effect. Repeat it later.
    /// `network_error` has the cause, unless it is a timeout.
    Unavailable { detail: String, network_error: Option<NetworkError> },
    /// The servers have refused the request, or contradict each other.
    Refused { detail: String },
}

/// What keeps this device from reaching a node.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "uniffi", derive(uniffi::Enum))]
pub enum NetworkError {
    /// No trusted authority has signed the node's certificate. A firewall or a captive portal may have replaced it.
    UnknownAuthority,
    /// The certificate is for another host.
    WrongHostName,
    /// The certificate has expired or is not valid yet, by this device's clock.
    CertificateExpired,
    /// The TLS handshake has failed for another reason.
    Tls,
    /// Nothing listens on the port.
    ConnectionRefused,
    /// DNS does not know the host, or cannot be reached.
    NameNotResolved,
    /// A web page or a redirect has come in place of a response. The user may have to sign in to the network.
    CaptivePortal,
    /// The proxy cannot be reached, or does not connect to the node.
    Proxy,
    /// The operating system reports another error, such as a missing route.
    Other,
}

#[cfg_attr(feature = "uniffi", uniffi::export)]
impl OncekeyError {
    /// Whether the same call may succeed later, without a change by the application or its user.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Store { .. } | Self::Unavailable { .. } => true,
            Self::KeysUnavailable {
                reason: Reason::AccessKeyRefused | Reason::AccountRejected | Reason::Undecided,
                ..
            } => false,
            Self::KeysUnavailable { reason, .. } => !reason.is_final(),
            _ => false,
        }
    }
}

impl OncekeyError {
    pub(crate) fn invalid(argument: &str, why: impl Display) -> Self {
        Self::InvalidArgument { detail: format!("{argument} is invalid: {why}") }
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
