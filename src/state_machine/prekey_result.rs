//! What a fetch gets from one pool.

use oncekey_types::key::OneTimePreKey;
use serde::{Deserialize, Serialize};

/// A one-time prekey of a bundle, or the reason why there is none.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OneTimePreKeyResult<K = OneTimePreKey> {
    /// This key; it is never handed out again.
    Issued(K),
    /// The pool is empty, or the device is not on the user's device list.
    Exhausted,
    /// A rate limit of the caller or the target is reached; no key was popped.
    Withheld,
}
