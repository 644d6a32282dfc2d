//! Converts the times of the client library.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use oncekey_client::TimestampMs;

/// The start of the year 9999, the last that Python has.
const LATEST_MS: u64 = 253_370_764_800_000;

/// A sender chooses its timestamps. One that a language cannot represent would make every call of `inbox` fail.
pub(crate) fn time(at: TimestampMs) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(at.0.min(LATEST_MS))
}
