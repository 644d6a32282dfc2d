//! Why a first message is refused.

use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use oncekey_x3dh::{
    Failure,
    responder::{MessageRefused, OpenError},
    schedule::AppAdTooLong,
};

use crate::{
    keystore::{KeyStoreError, MissingPreKey},
    protocol::IdentityChanged,
};

/// Why a first message was refused. The peer does not learn of it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// The bytes are not a message for this device.
    #[error(transparent)]
    Message(#[from] MessageRefused),
    /// The associated data is over 65,535 bytes.
    #[error(transparent)]
    AppAd(#[from] AppAdTooLong),
    /// The signed prekey is neither current nor retained.
    #[error("signed prekey {id} {why}")]
    UnknownSignedPreKey {
        /// The signed prekey that the message names.
        id: SignedPreKeyId,
        /// What has become of its secret.
        why: MissingPreKey,
    },
    /// The one-time prekey has served another handshake: it was handed out twice.
    #[error("one-time prekey {id} has been used")]
    OneTimePreKeyAlreadyUsed {
        /// The one-time prekey that the message names.
        id: OneTimePreKeyId,
    },
    /// The one-time prekey is not held and has served no handshake.
    #[error("one-time prekey {id} {why}")]
    UnknownOneTimePreKey {
        /// The one-time prekey that the message names.
        id: OneTimePreKeyId,
        /// What has become of its secret.
        why: MissingPreKey,
    },
    /// The one-time KEM prekey has served another handshake: it was handed out twice.
    #[error("one-time KEM prekey {id} has been used")]
    KemPreKeyAlreadyUsed {
        /// The one-time KEM prekey that the message names, by its id on the servers.
        id: OneTimePreKeyId,
    },
    /// The one-time KEM prekey is not held and has served no handshake.
    #[error("one-time KEM prekey {id} {why}")]
    UnknownKemPreKey {
        /// The one-time KEM prekey that the message names, by its id on the servers.
        id: OneTimePreKeyId,
        /// What has become of its secret.
        why: MissingPreKey,
    },
    /// The message cannot be decrypted. The one-time prekey is kept.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The sender's identity key differs from the pinned one, and the servers confirm the new one.
    /// [Resolve](crate::handshake::Client::resolve) the event and try again.
    #[error(transparent)]
    IdentityChanged(Box<IdentityChanged>),
    /// The servers have no such device, or another identity key for it: somebody else sent the message,
    /// or the device was removed or has not registered yet.
    #[error("the sender's identity key is not registered for the name that it claims")]
    SenderNotRegistered,
    /// The sender's identity key differs from the pinned one, and no server has confirmed the change.
    /// [Receive](crate::handshake::Client::receive) the message again when the servers can be reached.
    #[error(
        "the sender's identity key differs from the pinned one, and no server confirmed the change"
    )]
    SenderNotConfirmed,
    /// The sender's device is new in its user's list, and the local user has not accepted it yet.
    /// [Resolve](crate::handshake::Client::resolve) the event and try again.
    #[error("the sender's device is new, and the user has not accepted it yet")]
    NotAccepted,
    /// The pinned device list of the sender's user does not have the device with this identity key.
    #[error("the sender's device is not in the user's signed device list")]
    IdentityNotListed,
    /// The identity key is not an Ed25519 key.
    #[error("the sender's identity key is of a kind that is not supported")]
    IdentityKind,
    /// The prekeys could not be read, or the session could not be stored.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

impl ReceiveError {
    /// The reason, for telemetry; none when it says nothing about the handshake.
    pub(crate) fn failure(&self) -> Option<Failure> {
        Some(match self {
            Self::Message(error) => (*error).into(),
            Self::UnknownSignedPreKey { .. } => Failure::SpkUnknown,
            Self::OneTimePreKeyAlreadyUsed { .. } => Failure::OpkReused,
            Self::UnknownOneTimePreKey { .. } => Failure::OpkMissing,
            Self::KemPreKeyAlreadyUsed { .. } => Failure::KemReused,
            Self::UnknownKemPreKey { .. } => Failure::KemMissing,
            Self::Open(error) => (*error).into(),
            Self::IdentityChanged(_)
            | Self::IdentityNotListed
            | Self::NotAccepted
            | Self::SenderNotRegistered
            | Self::SenderNotConfirmed => Failure::IdentityChanged,
            Self::IdentityKind => Failure::Malformed,
            Self::AppAd(_) | Self::Store(_) => return None,
        })
    }
}
