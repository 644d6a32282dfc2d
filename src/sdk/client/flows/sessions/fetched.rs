//! The options, results and errors of a fetch.

use oncekey_api::{Problem, bundle::OneTimePreKeyStatus};
use oncekey_http::{Attempts, CallError, ResponseRoute};
use oncekey_trust::protocol::{BundleMalformed, Reason};
use oncekey_types::{
    DeviceId, IdempotencyKey, InstallationId, OneTimePreKeyId, TimestampMs, UserId, limits,
};
use oncekey_x3dh::{Failure, bundle::BundleError};

use super::CheckedBundle;
use crate::{flows::ListError, keystore::KeyStoreError};

/// Narrows or repeats a [fetch](crate::handshake::Client::fetch). The default is a new fetch for
/// all devices of the user.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FetchOptions {
    /// Fetches only the bundles of these devices, given in any order. `None` means all devices.
    pub devices: Option<Vec<DeviceId>>,
    /// Refuses the bundle of each device that has no one-time prekey to give. If no device has one,
    /// the servers refuse the whole fetch.
    pub require_opk: bool,
    /// To retry a fetch whose outcome is unknown, pass its idempotency key, and you get the same
    /// prekeys again. With `None`, a new key is generated. A key that you choose need only be
    /// unique on this device, because it is hashed with a secret of the device before it is sent.
    pub idempotency_key: Option<IdempotencyKey>,
}

impl FetchOptions {
    /// The devices in the order of their bundles: ascending, and each once.
    pub(super) fn sorted_devices(&self) -> Option<Vec<DeviceId>> {
        let mut devices = self.devices.clone()?;
        devices.sort_unstable();
        devices.dedup();
        Some(devices)
    }
}

/// The options of [`fetch_many`](crate::handshake::Client::fetch_many). The default is a new fetch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FetchManyOptions {
    /// Like [`FetchOptions::require_opk`], for each of the users.
    pub require_opk: bool,
    /// Like [`FetchOptions::idempotency_key`]: set it to retry a fetch whose outcome is unknown.
    pub idempotency_key: Option<IdempotencyKey>,
}

/// The bundles of one user's devices, each accepted or refused.
#[derive(Debug)]
pub struct Fetched {
    /// The idempotency key of this fetch. For ten minutes, repeating the fetch with it on this
    /// device returns the same one-time prekeys.
    pub idempotency_key: IdempotencyKey,
    /// One verdict for each device, in the order of their ids.
    pub bundles: Vec<DeviceBundle>,
    /// The devices that were requested, or are on the user's signed list, but for which the server
    /// returned no bundle. Such a device is not registered yet, has expired, was removed since the
    /// first attempt, or is being hidden by the server.
    pub hidden: Vec<DeviceId>,
    /// Since when the [transparency log](crate::Config::tlog_policy) has not confirmed the user's
    /// device list; none if it is confirmed.
    pub unconfirmed_since: Option<TimestampMs>,
    /// Whether the server has replayed its answer to an earlier attempt.
    pub repeated: bool,
    /// Set if the node had no quorum: the time as of which its data is current. Then no bundle has
    /// a one-time prekey.
    pub as_of: Option<TimestampMs>,
    /// The shard and the log entry that served the fetch.
    pub route: ResponseRoute,
    /// The nodes that were asked for the bundles, in order.
    pub attempts: Attempts,
}

/// What was fetched for one user of several.
#[derive(Debug)]
pub struct UserFetched {
    /// One of the users that the fetch has named.
    pub user: UserId,
    /// The user's bundles. An error here does not affect the other users.
    pub outcome: Result<Fetched, FetchError>,
}

/// What was fetched for one device.
#[derive(Debug)]
pub struct DeviceBundle {
    /// The device id, which is unique among the devices of the user.
    pub device: DeviceId,
    /// The number of its installation. A new one means that the device was removed or reinstalled.
    pub installation: InstallationId,
    /// Whether the server has handed out a one-time prekey, and if not, why.
    pub one_time_prekey_status: OneTimePreKeyStatus,
    /// The one-time prekey that the server handed out, if any.
    pub one_time_prekey: Option<OneTimePreKeyId>,
    /// The bundle, ready for a handshake, or why it must not be used.
    pub bundle: Result<CheckedBundle, BundleRefused>,
}

/// Why the bundle of one device must not be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BundleRefused {
    /// The bundle cannot be parsed.
    #[error(transparent)]
    Malformed(#[from] BundleMalformed),
    /// The device is not trusted. For example, it is not on its user's signed list, or the user has
    /// no such list.
    #[error(transparent)]
    Untrusted(Reason),
    /// [`FetchOptions::require_opk`] or [`Config::require_opk`](crate::Config::require_opk) is set.
    #[error("the bundle has no one-time prekey, which is required")]
    NoOneTimePreKey,
    /// [`Config::require_post_quantum`](crate::Config::require_post_quantum) is set.
    #[error("the bundle has no KEM prekey, so the handshake would not be post-quantum")]
    NotPostQuantum,
    /// A signature is invalid, or the signed prekey has expired.
    #[error(transparent)]
    Invalid(BundleError),
}

impl BundleRefused {
    /// The reason, for telemetry.
    pub(crate) fn failure(&self) -> Failure {
        match self {
            Self::Malformed(_) => Failure::Malformed,
            Self::Untrusted(_) => Failure::IdentityChanged,
            // The caller counts this only if none of the user's bundles has a one-time prekey. An
            // honest server would have refused that fetch, so its reply is malformed.
            Self::NoOneTimePreKey => Failure::Malformed,
            Self::NotPostQuantum => Failure::Downgrade,
            Self::Invalid(error) => (*error).into(),
        }
    }
}

/// Why a fetch has returned no bundles of a user at all.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// The servers have refused the fetch or not answered. Fetch again with the same
    /// `idempotency_key` to get the one-time prekeys that they may have handed out.
    #[error("{error}")]
    Call {
        /// The key to put into [`FetchOptions::idempotency_key`] for the retry.
        idempotency_key: IdempotencyKey,
        /// Says whether the servers may have handed out one-time prekeys.
        error: CallError,
    },
    /// The server has refused the fetch for this user. The other users in the same request are not
    /// affected.
    #[error("{problem}")]
    Refused {
        /// The key of the whole fetch.
        idempotency_key: IdempotencyKey,
        /// The server's reason, such as an unknown user or a rate limit.
        problem: Problem,
    },
    /// [`fetch_many`](crate::handshake::Client::fetch_many) was given no users or too many. Nothing
    /// was sent.
    #[error("a fetch must name 1 to {limit} users, not {users}",
        limit = limits::USERS_PER_FETCH_MAX)]
    Users {
        /// How many different users were named.
        users: usize,
    },
    /// This is a retry, and all devices that the first attempt returned have been removed since.
    #[error(
        "the user's devices were removed after the first attempt; fetch with a new idempotency key"
    )]
    DevicesRemoved,
    /// The reply is about a user or devices that were not requested.
    #[error("the reply does not match the request")]
    ReplyMismatch,
    /// The user's device list could not be read or was refused. If the error is retryable,
    /// fetch again with the same `idempotency_key`.
    #[error("{error}")]
    DeviceList {
        /// The key to put into [`FetchOptions::idempotency_key`] for the retry.
        idempotency_key: IdempotencyKey,
        /// Why the list could not be read or was refused.
        error: ListError,
    },
    /// The pinned keys could not be read from the key store, or could not be written.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
}

impl FetchError {
    /// Whether the same fetch, with the same idempotency key, may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Call { error, .. } => error.is_retryable(),
            Self::DeviceList { error, .. } => error.is_retryable(),
            Self::Refused { problem, .. } => problem.code.is_retryable(),
            Self::Users { .. } | Self::DevicesRemoved | Self::ReplyMismatch | Self::Store(_) => {
                false
            }
        }
    }
}
