//! Why a *write* has failed, which is a request that changes this device's keys on the servers.

use oncekey_http::CallError;

use crate::{flows::ListError, keystore::KeyStoreError, protocol::PrepareError};

/// Why a change of this device's keys, or of its user's device list, has not been completed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The request could not be built, and nothing was sent.
    #[error(transparent)]
    Plan(#[from] PrepareError),
    /// The servers have refused the write, or have not answered. An unanswered write stays stored,
    /// and is sent again before the next one.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The device list of this device's user could not be read or replaced.
    #[error(transparent)]
    DeviceList(#[from] ListError),
    /// Only a device with the account key can change the device list.
    #[error("this device does not have the account key")]
    NoAccountKey,
    /// A user's list can have only that user's devices.
    #[error("the pairing code belongs to a device of another user")]
    UserMismatch,
    /// The write, or its outcome, could not be stored.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
    /// Another installation, with another identity key, has registered under this device's id.
    /// Publishing would overwrite that installation's keys, so
    /// [remove](crate::handshake::Client::remove_device) it first if that is what the user wants,
    /// or register under another device id.
    #[error("another installation has registered under this device id")]
    Replaced,
    /// The server has accepted writes that the key store does not know, or hands out one-time
    /// prekeys that it does not know: the store is an old copy, or another copy of it is in use.
    /// [Discard](crate::handshake::Client::discard_prekeys) its prekeys, then publish.
    #[error("the key store is older than what the server has")]
    KeyStoreRolledBack,
    /// The servers were restored from a backup that is older than this device's registration.
    /// [Publish](crate::handshake::Client::publish) again, as
    /// [`maintain`](crate::handshake::Client::maintain) does by itself.
    #[error("the servers were restored from a backup that does not have this device")]
    Forgotten,
    /// The servers contradict what they have acknowledged. For example, they still lack keys that
    /// the device has just uploaded again after a rollback.
    #[error("the servers contradict a write that they have acknowledged; try again later")]
    Contradicted,
    /// Only a node without a quorum has answered, and the write must not rest on stale data.
    #[error("no node with a quorum has answered; try again later")]
    NoQuorum,
    /// Each attempt has conflicted with a concurrent write of another process or device.
    #[error("the server refused the write as out of date {attempts} times")]
    OutOfDate {
        /// How often the write was attempted:
        /// [`WRITE_ATTEMPTS_MAX`](oncekey_types::limits::WRITE_ATTEMPTS_MAX).
        attempts: usize,
    },
}

impl WriteError {
    /// Whether the same write may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Call(error) => error.is_retryable(),
            Self::DeviceList(error) => error.is_retryable(),
            Self::Store(error) => matches!(error, KeyStoreError::Stale),
            Self::OutOfDate { .. } | Self::Forgotten | Self::Contradicted | Self::NoQuorum => true,
            Self::Plan(_)
            | Self::NoAccountKey
            | Self::UserMismatch
            | Self::Replaced
            | Self::KeyStoreRolledBack => false,
        }
    }
}
