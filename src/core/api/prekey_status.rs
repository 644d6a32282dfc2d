//! The status of a one-time prekey. It appears in bundles, and also in error responses (HTTP
//! problem details).

use serde::{Deserialize, Serialize};

/// Why a bundle has a one-time prekey or has none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum OneTimePreKeyStatus {
    Issued,
    /// The device's pool of this kind is empty, or no sender could use its keys: the device is not
    /// on the user's device list, or its signed prekey has expired.
    Exhausted,
    /// The caller's rate limit was reached, or the pool is rationed; or the device lacks another
    /// kind that the fetch requires; or this is a retry, and the device has a new installation
    /// since the first attempt.
    Withheld,
    /// No quorum was reachable, so the fetch may or may not have taken effect; see
    /// [`bundle`](crate::bundle).
    Unavailable,
}
