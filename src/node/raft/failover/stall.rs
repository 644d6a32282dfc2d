//! Measures for how long work has waited without progress.

use std::time::Duration;

use tokio::time::Instant;

use crate::replication::backlog::WorkStatus;

/// The most that one check adds to a [`Stall`]. If more time has passed since the previous check,
/// the whole process was paused, which says nothing about the disk or the other nodes.
const GAP_MAX: Duration = Duration::from_millis(100);

/// A stall grows only when it is checked.
#[derive(Default)]
pub(super) struct Stall {
    progress: u64,
    checked: Option<Instant>,
    lasted: Duration,
}

impl Stall {
    /// Takes the current status of the `work`, and returns for how long it has been stalled.
    pub(super) fn check(&mut self, now: Instant, work: WorkStatus) -> Duration {
        let is_stalled = work.is_waiting && work.progress == self.progress;
        self.lasted = match self.checked {
            Some(checked) if is_stalled => self.lasted + GAP_MAX.min(now - checked),
            Some(_) | None => Duration::ZERO,
        };
        self.progress = work.progress;
        self.checked = Some(now);
        self.lasted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waiting_without_progress_counts_and_a_pause_of_the_process_hardly_does() {
        let mut stall = Stall::default();
        let mut now = Instant::now();
        let mut after = |ms, is_waiting, progress| {
            now += Duration::from_millis(ms);
            stall.check(now, WorkStatus { is_waiting, progress }).as_millis()
        };
        assert_eq!(after(50, false, 0), 0);
        assert_eq!(after(50, true, 0), 50);
        assert_eq!(after(60_000, true, 0), 150);
        assert_eq!(after(50, true, 1), 0);
        assert_eq!(after(50, false, 1), 0);
    }
}
