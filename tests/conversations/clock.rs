//! The wall clock of a run. It follows tokio's paused clock, so that timers and dates jump together.

use std::time::Duration;

use oncekey_types::TimestampMs;
use tokio::time::Instant;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = SECOND.saturating_mul(60);
pub(crate) const HOUR: Duration = MINUTE.saturating_mul(60);
pub(crate) const DAY: Duration = HOUR.saturating_mul(24);

pub(crate) const START: TimestampMs = TimestampMs(1_800_000_000_000);

#[derive(Clone, Copy)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn now(self) -> TimestampMs {
        START.plus(self.0.elapsed())
    }
}
