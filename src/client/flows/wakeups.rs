//! Limits how often events of the servers wake a device, because an event repeats for as long as its cause lasts.

use std::time::Duration;

use crate::platform::Instant;

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// The pause after a wakeup doubles each time, until the events stop for a while.
#[derive(Default)]
pub(super) struct Wakeups {
    last: Option<Instant>,
    pause: Duration,
}

impl Wakeups {
    pub(super) fn pause_left(&self) -> Duration {
        self.last.map_or(Duration::ZERO, |last| self.pause.saturating_sub(last.elapsed()))
    }

    pub(super) fn count(&mut self) {
        let was_quiet = self.last.is_none_or(|last| last.elapsed() >= self.pause + PAUSE_MAX);
        self.pause = if was_quiet { PAUSE_MIN } else { PAUSE_MAX.min(self.pause * 2) };
        self.last = Some(Instant::now());
    }
}
