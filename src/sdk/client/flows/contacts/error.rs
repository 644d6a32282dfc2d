//! Why a lookup fails.

use oncekey_http::{AttemptFailure, CallError};
use oncekey_trust::{Refusal, Unconfirmed, protocol::DeviceListRefused};

use crate::keystore::KeyStoreError;

/// Why a user's device list could not be read, or must not be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListError {
    /// The list is invalid, or conflicts with the pinned one. If that needs the user's attention,
    /// there is a [trust event](crate::handshake::Client::trust_events).
    #[error(transparent)]
    Refused(#[from] DeviceListRefused),
    /// [`require_log_proof`](crate::Config::require_log_proof) is set and the proof is missing, or
    /// the transparency log contradicts the keys.
    #[error("the user's keys are refused until they are confirmed: {0}")]
    Unconfirmed(Unconfirmed),
    /// No access key of the user is valid, and [`token_fallback`](crate::Config::token_fallback)
    /// is off.
    #[error("no valid access key of the user is known")]
    NoAccessKey,
    /// No node has answered, or the servers do not know the user.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The pinned keys could not be read from the key store, or could not be written.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

impl ListError {
    /// Whether a retry may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Call(error) => error.is_retryable(),
            Self::Refused(DeviceListRefused::Behind { .. }) | Self::Unconfirmed(_) => true,
            Self::Store(error) => matches!(error, KeyStoreError::Stale),
            Self::Refused(_) | Self::NoAccessKey => false,
        }
    }

    /// Whether the servers are unreachable or behind, so that the pinned list is the best
    /// information there is. A malformed answer is not an outage.
    pub(in crate::flows) fn is_outage(&self) -> bool {
        match self {
            Self::Call(error) => {
                let mut failures =
                    error.attempts().iter().filter_map(|attempt| attempt.failure.as_ref());
                let is_malformed = |failure: &AttemptFailure| {
                    matches!(
                        failure,
                        AttemptFailure::ReplyMalformed | AttemptFailure::ReplyTooLarge
                    )
                };
                error.is_retryable() && !failures.any(is_malformed)
            }
            Self::Refused(refused) => matches!(refused, DeviceListRefused::Behind { .. }),
            Self::Unconfirmed(_) | Self::NoAccessKey | Self::Store(_) => false,
        }
    }
}

impl From<Refusal> for ListError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::List(refused) => Self::Refused(refused),
            Refusal::Unconfirmed(why) => Self::Unconfirmed(why),
            Refusal::Stale => Self::Store(KeyStoreError::Stale),
        }
    }
}
