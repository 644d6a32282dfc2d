//! The *log time* of a shard: the clock by which rate limits and idempotency records expire.
//!
//! It advances with the monotonic clocks of the nodes, and stands still while none of them runs. So
//! a wall clock that is wrong or jumps has no influence on it.

use oncekey_types::TimestampMs;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A log time, and when this node learned it from an entry or the leader.
#[derive(Default)]
pub(crate) struct LogClock(Mutex<Option<(TimestampMs, Instant)>>);

impl LogClock {
    /// Notes that the log time is at least `time`.
    pub(crate) fn observe(&self, time: TimestampMs) {
        let mut known = self.0.lock();
        if known.is_none_or(|known| extrapolate(known) < time) {
            *known = Some((time, Instant::now()));
        }
    }

    /// The log time now. May be a little behind that of the leader, never ahead.
    pub(crate) fn now(&self) -> TimestampMs {
        self.0.lock().map(extrapolate).unwrap_or_default()
    }
}

/// The log time now, given that it was `time` at the instant `at`.
fn extrapolate((time, at): (TimestampMs, Instant)) -> TimestampMs {
    time.plus(at.elapsed())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn log_time_goes_on_from_the_last_entry_and_follows_the_fastest() {
        let clock = LogClock::default();
        assert_eq!(clock.now(), TimestampMs(0));
        clock.observe(TimestampMs(5_000));
        advance(Duration::from_secs(60)).await;
        assert_eq!(clock.now(), TimestampMs(65_000));
        clock.observe(TimestampMs(64_000));
        assert_eq!(clock.now(), TimestampMs(65_000), "an entry that arrived late");
        clock.observe(TimestampMs(66_000));
        assert_eq!(clock.now(), TimestampMs(66_000));
    }
}
