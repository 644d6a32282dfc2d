//! Converts the times of the client library.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use oncekey_client::TimestampMs;

/// The start of the year 9999, which is the last year that Python's `datetime` can represent.
const LATEST_MS: u64 = 253_370_764_800_000;

/// Converts a timestamp, and caps it at `LATEST_MS`. Senders choose the timestamps of their
/// messages, and a single time that the application's language cannot represent would make every
/// call of `inbox` fail.
pub(crate) fn time(at: TimestampMs) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(at.0.min(LATEST_MS))
}
