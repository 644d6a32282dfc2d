//! What a fetch has taken from the pools. A shard remembers it, so that retries get the same keys.

use oncekey_types::{AnyDeviceId, InstallationId, PreKeyKind, UserId, key::OneTimePreKey};
use serde::{Deserialize, Serialize};

use crate::digest::{IdempotencyTag, UserTag};

/// A one-time prekey of a bundle, or the reason why there is none. In an idempotency record, `K` is
/// the position of the key in its pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OneTimePreKeyResult<K = OneTimePreKey> {
    /// The fetch has taken this key, and no other fetch will get it.
    Issued(K),
    /// The pool is empty, or no sender could use its keys: the device is not on the user's device
    /// list, or its signed prekey has expired.
    Exhausted,
    /// No key was taken, because a rate limit is reached or the device lacks another kind of key
    /// that the fetch requires. A retry also gets this result if the device has a new installation
    /// since the first attempt.
    Withheld,
}

/// A fetch that can still be retried, in the form in which a split sends it to the user's new
/// shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Retry {
    pub(crate) user: UserId,
    pub(crate) tag: IdempotencyTag,
    pub(crate) params: FetchParams,
    pub(crate) issued: Vec<Issued>,
}

/// What a fetch took from the pools of one device. The rest of the bundle is in the device's
/// record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Issued {
    pub(crate) device: AnyDeviceId,
    pub(crate) installation: InstallationId,
    /// The result for each requested kind. An issued key is given by its position in its pool.
    pub(crate) one_time_prekeys: Vec<(PreKeyKind, OneTimePreKeyResult<u64>)>,
}

impl Issued {
    pub(crate) fn has_key(&self) -> bool {
        let mut results = self.one_time_prekeys.iter();
        results.any(|(_, result)| matches!(result, OneTimePreKeyResult::Issued(_)))
    }

    /// Replaces the result for every kind with `Withheld`.
    pub(crate) fn withhold_keys(&mut self) {
        for (_, result) in &mut self.one_time_prekeys {
            *result = OneTimePreKeyResult::Withheld;
        }
    }
}

/// The devices that a fetch asks for. A list has 1 to
/// [`DEVICES_PER_USER_MAX`](oncekey_types::limits::DEVICES_PER_USER_MAX), in ascending order. The
/// variants are persisted: never reorder or reuse them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Devices {
    All,
    /// The fetch is refused unless all of these are registered.
    Exactly(Vec<AnyDeviceId>),
    /// Those of these that are registered, if any. It needs the second cluster version.
    Among(Vec<AnyDeviceId>),
}

impl Devices {
    /// The devices that are named, or `None` for all.
    pub fn listed(&self) -> Option<&[AnyDeviceId]> {
        match self {
            Self::All => None,
            Self::Exactly(devices) | Self::Among(devices) => Some(devices),
        }
    }

    pub fn includes(&self, device: AnyDeviceId) -> bool {
        self.listed().is_none_or(|listed| listed.binary_search(&device).is_ok())
    }
}

/// What a fetch has asked for. A retry must ask for the same.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct FetchParams {
    pub(crate) user: UserTag,
    pub(crate) devices: Devices,
    pub(crate) kinds: Vec<PreKeyKind>,
    pub(crate) require_one_time_prekey: bool,
}
