//! What a shard remembers of a fetch, so that its retries get the same keys.

use oncekey_types::{DeviceId, PreKeyKind, RegistrationId, UserId};
use serde::{Deserialize, Serialize};

use crate::{
    digest::{IdempotencyTag, UserTag},
    prekey_result::OneTimePreKeyResult,
};

/// A fetch that can still be retried, on its way to another shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Retry {
    pub(crate) user: UserId,
    pub(crate) tag: IdempotencyTag,
    pub(crate) params: FetchParams,
    pub(crate) issued: Vec<Issued>,
}

/// What a fetch took from the pools of one device. The rest of the bundle is in the device's record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Issued {
    pub(crate) device: DeviceId,
    pub(crate) registration: RegistrationId,
    /// The result for each requested kind. An issued key is given by its position in its pool.
    pub(crate) one_time_prekeys: Vec<(PreKeyKind, OneTimePreKeyResult<u64>)>,
}

impl Issued {
    pub(crate) fn has_key(&self) -> bool {
        let mut results = self.one_time_prekeys.iter();
        results.any(|(_, result)| matches!(result, OneTimePreKeyResult::Issued(_)))
    }
}

/// A fetch without its caller and idempotency key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct FetchParams {
    pub(crate) user: UserTag,
    pub(crate) devices: Option<Vec<DeviceId>>,
    pub(crate) kinds: Vec<PreKeyKind>,
    pub(crate) require_one_time_prekey: bool,
}
