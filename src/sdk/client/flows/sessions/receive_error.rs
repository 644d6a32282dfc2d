//! Why a first message is refused.

use oncekey_trust::protocol::Reason;
use oncekey_types::{OneTimePreKeyId, SignedPreKeyId};
use oncekey_x3dh::{
    Failure,
    responder::{MessageRefused, OpenError},
    schedule::AppAdTooLong,
};

use crate::keystore::{KeyStoreError, MissingPreKey};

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
    /// The signed prekey is unknown, or was replaced so long ago that its secret is no longer kept.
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
    /// The key store has neither the one-time prekey's secret nor a record of its use.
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
    /// The key store has neither the one-time KEM prekey's secret nor a record of its use.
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
    /// The sender is not a trusted device of the user that it names. Unless the reason
    /// [is final](Reason::is_final), receive the message again later: when the servers can be
    /// reached, or when the user's [trust event](crate::TrustEvent) is resolved.
    #[error("the sender is not trusted: {0}")]
    Untrusted(Reason),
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
            Self::Untrusted(Reason::Unavailable) => return None,
            Self::Untrusted(_) => Failure::IdentityChanged,
            Self::AppAd(_) | Self::Store(_) => return None,
        })
    }
}
