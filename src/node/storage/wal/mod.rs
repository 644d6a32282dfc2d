//! The write-ahead log of a node: entries, votes and committed positions of all its Raft groups.
//!
//! - After a crash or a power cut the log has everything that a [`Done`] has reported as durable,
//!   or it refuses to open with [`WalFault::Damaged`].
//! - Requests of a group are written, and their [`Done`]s called, in the order of submission.
//! - An entry can be read as soon as it is appended, durable or not.
//! - A failed write or sync is never retried: the node is notified first, then every pending and
//!   every later request or read fails with the [`WalFault`].
//!
//! One thread, the committer, writes for all groups, so that one sync serves all pending requests.
//!
//! The log consists of segment files, and the oldest one is reused when it has no live entries. A
//! few old entries of one group could thus pin all later segments. To prevent that, the committer
//! rewrites such entries to the end of the log, as TiKV's raft-engine does.

mod committer;
mod fault;
mod group;
mod index;
mod options;
mod record;
mod recovery;
mod segment;
mod segments;
mod shared;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use oncekey_types::ShardId;
use parking_lot::Mutex;

use self::committer::Committer;
pub use self::fault::{Done, WalFault};
pub use self::group::RecoveredGroup;
use self::index::Index;
pub use self::options::{RECENT_SEGMENTS, SEGMENT_MAX_BYTES, WalOptions};
use self::record::Record;
use self::recovery::Recovered;
use self::shared::{Request, Shared};
pub use self::shared::{WalStats, WalTimes};
use crate::disk::Disk;

/// The content of the log when it was opened.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovery {
    /// Every group that was ever written to.
    pub groups: BTreeMap<ShardId, RecoveredGroup>,
    /// [`WalStats::progress`] before the log was opened.
    pub progress: u64,
}

/// The write-ahead log. Clones share it; dropping the last one shuts the log down.
#[derive(Clone)]
pub struct Wal {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    worker: Worker,
}

/// Where the committer runs.
enum Worker {
    /// On its own thread.
    Thread(Mutex<Option<JoinHandle<()>>>),
    /// On the thread that calls [`Wal::work`].
    Caller(Box<Mutex<Committer>>),
}

impl Wal {
    /// Opens the log on `disk`, or creates it. `on_fault` is called at most once, on the committer
    /// thread, before any request fails.
    ///
    /// # Errors
    ///
    /// - [`WalFault::Damaged`] if acknowledged data is damaged or missing.
    /// - [`WalFault::Format`] if a segment has another format version.
    /// - [`WalFault::DiskFull`] or [`WalFault::Io`] if the disk fails.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: WalOptions,
        on_fault: impl Fn(&WalFault) + Send + Sync + 'static,
    ) -> Result<(Self, Recovery), WalFault> {
        let (committer, recovery) = recover(disk, options, Box::new(on_fault), None)?;
        let shared = committer.shared.clone();

        let thread = std::thread::Builder::new()
            .name("wal".to_owned())
            .spawn(move || committer.run())
            .map_err(|error| WalFault::of("starting the thread of", &"the log", error))?;
        let worker = Worker::Thread(Mutex::new(Some(thread)));
        Ok((Self { inner: Arc::new(Inner { shared, worker }) }, recovery))
    }

    /// Opens the log without a thread, for a simulation. It calls `wake` when there is something to
    /// write, and writes when [`work`](Self::work) is called on the same thread.
    ///
    /// # Errors
    ///
    /// The same as for [`open`](Self::open).
    pub fn open_without_thread(
        disk: Arc<dyn Disk>,
        options: WalOptions,
        on_fault: impl Fn(&WalFault) + Send + Sync + 'static,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Result<(Self, Recovery), WalFault> {
        let (committer, recovery) =
            recover(disk, options, Box::new(on_fault), Some(Box::new(wake)))?;
        let shared = committer.shared.clone();
        shared.enter_committer();
        let worker = Worker::Caller(Box::new(Mutex::new(committer)));
        Ok((Self { inner: Arc::new(Inner { shared, worker }) }, recovery))
    }

    /// Writes one batch of queued requests. If there are none, it writes a *mark*, which proves
    /// that the previous batch was synced. Returns false if the log has stopped or has its own
    /// thread.
    #[must_use]
    pub fn work(&self) -> bool {
        match &self.inner.worker {
            Worker::Thread(_) => false,
            Worker::Caller(committer) => committer.lock().step(Some(Duration::ZERO)),
        }
    }

    /// Appends `entries`, starting at `first_index`, which must follow the group's last entry or
    /// purge. The first entry of a new group may have any index.
    ///
    /// The entries can be read at once, and `done` is called when they are durable. The call blocks
    /// while the queue is full, except on the committer thread.
    pub fn append(&self, group: ShardId, first_index: u64, entries: Vec<Bytes>, done: Done) {
        let request = Request::Append { first_index, entries };
        self.inner.shared.submit(group, request, Some(done));
    }

    /// Replaces the group's vote, and calls `done` when that is durable.
    pub fn save_vote(&self, group: ShardId, vote: Bytes, done: Done) {
        self.inner.shared.submit(group, Request::Record(Record::Vote(vote)), Some(done));
    }

    /// Saves the group's committed position with a later batch, and never before a request that was
    /// submitted earlier. It forces no sync, so a crash may lose it. A position that is longer than
    /// [`GROUP_STATE_MAX_BYTES`](oncekey_types::limits::GROUP_STATE_MAX_BYTES) is ignored.
    pub fn save_committed(&self, group: ShardId, committed: Bytes) {
        self.inner.shared.save_committed(group, committed);
    }

    /// Deletes the group's entries starting at `from_index`. They disappear for readers
    /// immediately.
    pub fn truncate(&self, group: ShardId, from_index: u64, done: Option<Done>) {
        let record = Record::Truncate { from: from_index };
        self.inner.shared.submit(group, Request::Record(record), done);
    }

    /// Deletes the group's entries up to and including `upto_index` and stores the opaque `marker`,
    /// which recovery returns. After a snapshot `upto_index` may be beyond the last entry. The
    /// entries disappear for readers immediately. A purge below an earlier one has no effect.
    pub fn purge(&self, group: ShardId, upto_index: u64, marker: Bytes, done: Option<Done>) {
        let record = Record::Purge { upto: upto_index, marker };
        self.inner.shared.submit(group, Request::Record(record), done);
    }

    /// Starts a new segment and deletes the files that have no live entries, so that no purged data
    /// remains on disk. Use it when purged entries must not stay on disk until their segment is
    /// full.
    pub fn erase_purged(&self, done: Done) {
        self.inner.shared.erase_purged(done);
    }

    /// Returns the entries that exist in `range`, in order, each with its index. Blocks if they are
    /// not in memory.
    ///
    /// # Errors
    ///
    /// [`WalFault::Damaged`] if an entry does not match its checksum, [`WalFault::Io`] if it cannot
    /// be read, or the fault that has stopped the log.
    pub fn read(&self, group: ShardId, range: Range<u64>) -> Result<Vec<(u64, Bytes)>, WalFault> {
        self.read_up_to(group, range, usize::MAX)
    }

    /// Like [`read`](Self::read), but returns at most `max_bytes` of payloads, and at least one
    /// entry if there is one.
    ///
    /// # Errors
    ///
    /// The same as for [`read`](Self::read).
    pub fn read_up_to(
        &self,
        group: ShardId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Bytes)>, WalFault> {
        let existing = {
            let state = self.inner.shared.state.lock();
            // A failed log refuses truncations and appends, so its entries may not be those that
            // the caller expects.
            state.check()?;
            state.index.entries(group)
        };

        let mut entries = Vec::new();
        let mut left = max_bytes;
        for index in range.start.max(existing.start)..range.end.min(existing.end) {
            let Some(payload) = self.read_one(group, index)? else {
                break;
            };
            if payload.len() > left && !entries.is_empty() {
                break;
            }
            left = left.saturating_sub(payload.len());
            entries.push((index, payload));
        }
        Ok(entries)
    }

    /// Indexes of the group's first and last entry, durable or not.
    pub fn entries(&self, group: ShardId) -> Option<(u64, u64)> {
        let entries = self.inner.shared.state.lock().index.entries(group);
        (!entries.is_empty()).then(|| (entries.start, entries.end - 1))
    }

    /// Whether an entry can be read without the disk.
    pub fn is_in_memory(&self, group: ShardId, index: u64) -> bool {
        self.inner.shared.state.lock().index.payload(group, index).is_some()
    }

    /// Whether the group's durable entries in `range` take more than `limit_bytes`.
    pub fn is_larger(&self, group: ShardId, range: Range<u64>, limit_bytes: u64) -> bool {
        let state = self.inner.shared.state.lock();
        let mut bytes = 0;
        state.segments.locations(group, range.start).zip(range).any(|(location, _)| {
            bytes += u64::from(location.bytes);
            bytes > limit_bytes
        })
    }

    /// For each group, the index of its last entry that is not in one of the `newest` segments.
    /// Purging every group up to that index frees all older segments.
    pub fn entries_before(&self, newest: u64) -> BTreeMap<ShardId, u64> {
        self.inner.shared.state.lock().segments.entries_before(newest)
    }

    pub fn stats(&self) -> WalStats {
        let state = self.inner.shared.state.lock();
        let sizes = state.segments.sizes();
        WalStats {
            segments: sizes.len() as u64,
            bytes: sizes.iter().sum(),
            kept_bytes: sizes.iter().skip(RECENT_SEGMENTS).sum(),
            entries: state.index.entry_count(),
            queued_bytes: state.queued_bytes() as u64,
            cached_bytes: state.index.cached_bytes() as u64,
            ..state.stats
        }
    }

    pub fn times(&self) -> &WalTimes {
        &self.inner.shared.times
    }

    /// [`WalStats::progress`].
    pub fn progress(&self) -> u64 {
        self.inner.shared.state.lock().stats.progress
    }

    /// Writes all queued requests and stops the committer. Later requests fail with
    /// [`WalFault::Closed`]; reading still works.
    pub fn shutdown(&self) {
        self.inner.shutdown();
    }

    /// One entry, from memory or from its segment.
    fn read_one(&self, group: ShardId, index: u64) -> Result<Option<Bytes>, WalFault> {
        {
            let state = self.inner.shared.state.lock();
            if let Some(payload) = state.index.payload(group, index) {
                return Ok(Some(payload.clone()));
            }
            // An entry whose truncation or purge is only queued is still on disk, but must not be
            // returned.
            if !state.index.entries(group).contains(&index) {
                return Ok(None);
            }
        }
        self.inner.shared.read_durable(group, index)
    }
}

impl Inner {
    fn shutdown(&self) {
        self.shared.close();
        match &self.worker {
            Worker::Thread(thread) => {
                let thread = thread.lock().take();
                if let Some(thread) = thread
                    && !self.shared.is_committer()
                {
                    // The thread catches panics of callbacks.
                    let _ = thread.join();
                }
            }
            Worker::Caller(committer) => {
                // The committer is already locked if the last handle is dropped inside a `Done`.
                // Then `work` finishes the shutdown.
                if let Some(mut committer) = committer.try_lock() {
                    while committer.step(Some(Duration::ZERO)) {}
                }
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shutdown();
    }
}

/// Recovers the log and creates its committer.
fn recover(
    disk: Arc<dyn Disk>,
    mut options: WalOptions,
    on_fault: Box<dyn Fn(&WalFault) + Send + Sync>,
    wake: Option<Box<dyn Fn() + Send + Sync>>,
) -> Result<(Committer, Recovery), WalFault> {
    options.segment_bytes = options.segment_bytes.min(SEGMENT_MAX_BYTES);
    let Recovered { groups, segments, active, sequence, spares } =
        recovery::recover(&disk, &options)?;
    let index = Index::new(groups.clone(), options.cache_bytes);
    let recovery = Recovery {
        groups: groups.iter().map(|(id, state)| (*id, state.recovered())).collect(),
        progress: sequence,
    };

    let shared = Arc::new(Shared::new(index, segments, options.queue_bytes, on_fault, wake));
    shared.state.lock().stats.open_segments_max = disk.open_files_max();
    let mut committer = Committer {
        disk,
        options,
        shared,
        groups,
        active,
        sequence,
        spares,
        buffer: Vec::new(),
        marked: false,
    };

    // Write a *mark*, a batch without requests. It overwrites a torn batch, if there is one, and
    // proves that the last complete batch is durable now.
    committer.mark(BTreeMap::new())?;
    committer.recycle()?;
    Ok((committer, recovery))
}
