//! Reasons why a handshake failed, for local telemetry. A peer must not learn them.

use crate::{
    bundle::{BundleError, IdentityError},
    initiator::KeyAgreementError,
    responder::{MessageRefused, OpenError},
};

/// Why a handshake failed. Never send it to the peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.reason())]
pub enum Failure {
    /// The message is malformed or has an invalid key.
    Malformed,
    /// The message is for another device.
    WrongRecipient,
    /// The handshake was accepted before.
    Replay,
    /// The secret of the signed prekey never existed or is deleted.
    SpkUnknown,
    /// The signed prekey of a bundle has expired.
    SpkExpired,
    /// The one-time prekey is unknown.
    OpkMissing,
    /// The one-time prekey was used for another handshake.
    OpkReused,
    /// A signature in a bundle is invalid.
    SignatureInvalid,
    /// The identity key is not the pinned or listed one.
    IdentityChanged,
    /// The message does not authenticate.
    AeadFailed,
    /// The KEM prekey is unknown.
    KemMissing,
    /// The one-time KEM prekey was used for another handshake.
    KemReused,
    /// The handshake is weaker than the signed prekey requires.
    Downgrade,
}

impl Failure {
    /// Returns the reason as a stable name in snake case, for logs and metrics.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::WrongRecipient => "wrong_recipient",
            Self::Replay => "replay",
            Self::SpkUnknown => "spk_unknown",
            Self::SpkExpired => "spk_expired",
            Self::OpkMissing => "opk_missing",
            Self::OpkReused => "opk_reused",
            Self::SignatureInvalid => "signature_invalid",
            Self::IdentityChanged => "identity_changed",
            Self::AeadFailed => "aead_failed",
            Self::KemMissing => "kem_missing",
            Self::KemReused => "kem_reused",
            Self::Downgrade => "downgrade",
        }
    }
}

impl From<MessageRefused> for Failure {
    fn from(error: MessageRefused) -> Self {
        match error {
            MessageRefused::Message(_) => Self::Malformed,
            MessageRefused::WrongRecipient => Self::WrongRecipient,
        }
    }
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::WrongPreKeys => Self::OpkMissing,
            OpenError::Downgrade => Self::Downgrade,
            OpenError::NonContributory(_) => Self::Malformed,
            OpenError::AeadFailed => Self::AeadFailed,
        }
    }
}

impl From<IdentityError> for Failure {
    fn from(error: IdentityError) -> Self {
        match error {
            IdentityError::Kind { .. } => Self::Malformed,
            IdentityError::Changed | IdentityError::NotListed => Self::IdentityChanged,
        }
    }
}

impl From<BundleError> for Failure {
    fn from(error: BundleError) -> Self {
        match error {
            BundleError::SignedPreKeySignature
            | BundleError::OneTimePreKeySignature
            | BundleError::KemPreKeySignature => Self::SignatureInvalid,
            BundleError::KemPreKeyMissing => Self::Downgrade,
            BundleError::Expired { .. } => Self::SpkExpired,
            BundleError::Identity(error) => error.into(),
        }
    }
}

impl From<KeyAgreementError> for Failure {
    fn from(error: KeyAgreementError) -> Self {
        match error {
            KeyAgreementError::IdentityKind { .. } | KeyAgreementError::NonContributory(_) => {
                Self::Malformed
            }
        }
    }
}
