//! Counts work for the disk, so that a disk that hangs can be noticed from outside.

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

    /// Whether work is waiting, and how much has been finished.
    pub(crate) fn read(&self) -> (bool, u64) {
        let finished = self.finished.load(Ordering::Relaxed);
        (self.begun.load(Ordering::Relaxed) > finished, finished)
    }
}
