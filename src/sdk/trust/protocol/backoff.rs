//! Exponential backoff.

use std::time::Duration;

use oncekey_types::TimestampMs;

const PAUSE_MIN: Duration = Duration::from_secs(2);

/// Returns when to retry an operation whose first failure was at `since`. Each pause is half of the
/// time that has passed since then, so the pauses grow exponentially without a counter of attempts.
pub fn retry_at(since: TimestampMs, now: TimestampMs, longest: Duration) -> TimestampMs {
    now.plus((now.since(since) / 2).clamp(PAUSE_MIN, longest))
}
