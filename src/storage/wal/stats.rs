//! What the log reports for metrics and status.

use crate::metrics::Histogram;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalStats {
    /// Segment files in use.
    pub segments: u64,
    /// Size of these files; does not include spare files.
    pub bytes: u64,
    /// The part of `bytes` that is older than the [recent segments](super::RECENT_SEGMENTS).
    pub kept_bytes: u64,
    /// The number of entries of all groups.
    pub entries: u64,
    /// Number of durable batches since the log was created. Grows with every write, across
    /// restarts.
    pub progress: u64,
    /// Batches written since the log was opened.
    pub batches: u64,
    /// Syncs of a file or directory since the log was opened.
    pub syncs: u64,
    /// Records written since the log was opened.
    pub records: u64,
    pub queued_bytes: u64,
    pub cached_bytes: u64,
}

/// Latencies of the disk in microseconds.
#[derive(Debug)]
pub struct WalTimes {
    pub write: Histogram,
    pub sync: Histogram,
}
