//! Counts the jobs that have begun and finished on a disk, so that the monitor can notice when the
//! disk hangs.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    begun: AtomicU64,
    finished: AtomicU64,
}

impl Backlog {
    pub(crate) fn begin(&self) {
        self.begun.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn finish(&self) {
        self.finished.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn status(&self) -> WorkStatus {
        let finished = self.finished.load(Ordering::Relaxed);
        let is_waiting = self.begun.load(Ordering::Relaxed) > finished;
        WorkStatus { is_waiting, progress: finished }
    }
}

/// The state of a queue of work at one moment.
#[derive(Clone, Copy)]
pub(crate) struct WorkStatus {
    pub(crate) is_waiting: bool,
    /// Changes whenever some work is finished.
    pub(crate) progress: u64,
}
