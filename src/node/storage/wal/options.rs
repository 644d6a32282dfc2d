//! The settings of the log.

use crate::threshold::Threshold;

#[derive(Clone, Debug)]
pub struct WalOptions {
    /// Length of a segment file, at most [`SEGMENT_MAX_BYTES`]. A larger batch gets a longer
    /// segment.
    pub segment_bytes: u64,
    /// How many bytes of zeros are written in advance when a file grows, so that most syncs
    /// allocate no blocks.
    pub preallocate_bytes: u64,
    /// Number of unused segment files that are kept for reuse.
    pub spare_segments: usize,
    /// Cache size for payloads of recent entries.
    pub cache_bytes: usize,
    /// The maximum size of the queue. When it is full, callers wait for the committer.
    pub queue_bytes: usize,
    /// Idle time after which the log writes a mark: an empty batch that proves that the last batch
    /// was synced. With `None` it does so only when it is opened or shut down.
    pub idle_mark_ms: Option<u64>,
    /// A [`progress`](super::WalStats::progress) that the log is known to have reached. If recovery
    /// finds less, data was lost, and the log refuses to open.
    pub known_progress: u64,
}

/// Maximum of [`WalOptions::segment_bytes`].
pub const SEGMENT_MAX_BYTES: u64 = 1 << 30;
/// The number of newest segments whose entries are never rewritten, because they are usually purged
/// soon anyway.
pub const RECENT_SEGMENTS: usize = 3;

static PREALLOCATE_BYTES: Threshold =
    Threshold::new("log preallocation bytes", 1 << 20).lowered_to(64);
static CACHE_BYTES: Threshold = Threshold::new("log cache bytes", 32 << 20).lowered_to(2 << 10);

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            preallocate_bytes: PREALLOCATE_BYTES.get() as u64,
            spare_segments: 2,
            cache_bytes: CACHE_BYTES.get(),
            queue_bytes: 64 << 20,
            idle_mark_ms: Some(50),
            known_progress: 0,
        }
    }
}
