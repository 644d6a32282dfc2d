//! The state that the callers of the log share with the *committer*, which writes their requests to
//! disk: the queue, the index and the statistics.
//!
//! Every [`Done`] is called exactly once. After a fault the log refuses all requests; the node is
//! notified of the fault before any caller.

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use bytes::Bytes;
use oncekey_types::{ShardId, limits};
use parking_lot::{Condvar, Mutex};

use super::index::{Index, Ticket};
use super::record::{RECORD_HEADER_BYTES, Record};
use super::segment::FileName;
use super::segments::Segments;
use super::{Done, WalFault};
use crate::metrics::Histogram;
use crate::threshold::Threshold;

/// Size of a batch. The last job may exceed it, because jobs are not split.
static BATCH_BYTES: Threshold = Threshold::new("log batch bytes", 8 << 20).lowered_to(512);

pub(super) enum Request {
    Append {
        first_index: u64,
        entries: Vec<Bytes>,
    },
    /// A record other than an entry.
    Record(Record),
}

/// An accepted request.
pub(super) struct Job {
    pub(super) group: ShardId,
    pub(super) request: Request,
    /// The ticket by which the index recognizes this append. Other requests have none.
    pub(super) ticket: Option<Ticket>,
    pub(super) done: Option<Done>,
    bytes: usize,
}

/// The next work for the committer.
pub(super) struct Work {
    /// Empty when the log was idle for a while, or closes.
    pub(super) jobs: Vec<Job>,
    /// The committed positions to save.
    pub(super) committed: BTreeMap<ShardId, Bytes>,
    /// Callers that wait for purged entries to be erased, which happens after the jobs are written.
    pub(super) erasing: Vec<Done>,
    /// Whether the log closes after this work.
    pub(super) is_closing: bool,
}

pub(super) struct Shared {
    pub(super) times: WalTimes,
    pub(super) state: Mutex<State>,
    /// The committer waits on this for work.
    work: Condvar,
    /// Callers wait on this for room in the queue.
    room: Condvar,
    /// The capacity of the queue.
    queue_bytes: usize,
    on_fault: Box<dyn Fn(&WalFault) + Send + Sync>,
    /// Called when there is work, if the committer has no thread.
    wake: Option<Box<dyn Fn() + Send + Sync>>,
    committer: OnceLock<ThreadId>,
}

pub(super) struct State {
    pub(super) index: Index,
    pub(super) segments: Segments,
    pub(super) stats: WalStats,
    queue: VecDeque<Job>,
    queued_bytes: usize,
    committed: BTreeMap<ShardId, Bytes>,
    erasing: Vec<Done>,
    closing: bool,
    /// Why the log has stopped.
    stopped: Option<WalFault>,
}

impl Shared {
    pub(super) fn new(
        index: Index,
        segments: Segments,
        queue_bytes: usize,
        on_fault: Box<dyn Fn(&WalFault) + Send + Sync>,
        wake: Option<Box<dyn Fn() + Send + Sync>>,
    ) -> Self {
        let state = State {
            index,
            segments,
            stats: WalStats::default(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            committed: BTreeMap::new(),
            erasing: Vec::new(),
            closing: false,
            stopped: None,
        };
        Self {
            times: WalTimes { write: Histogram::of_durations(), sync: Histogram::of_durations() },
            state: Mutex::new(state),
            work: Condvar::new(),
            room: Condvar::new(),
            queue_bytes,
            on_fault,
            wake,
            committer: OnceLock::new(),
        }
    }

    /// Makes the calling thread the committer, which never waits for the queue.
    pub(super) fn enter_committer(&self) {
        let _ = self.committer.set(std::thread::current().id());
    }

    pub(super) fn is_committer(&self) -> bool {
        self.committer.get() == Some(&std::thread::current().id())
    }

    /// Queues a request, waiting while the queue is full, or refuses it.
    pub(super) fn submit(&self, group: ShardId, request: Request, done: Option<Done>) {
        let bytes = request.bytes();
        let mut state = self.state.lock();

        // An empty queue takes a request of any size. The committer never waits, because only it
        // can make room.
        while state.is_open()
            && state.queued_bytes + bytes > self.queue_bytes
            && !state.queue.is_empty()
            && !self.is_committer()
        {
            self.room.wait(&mut state);
        }

        match state.accept(group, &request) {
            Ok(ticket) => {
                state.queued_bytes += bytes;
                state.queue.push_back(Job { group, request, ticket, done, bytes });
                if state.queue.len() == 1 {
                    self.wake();
                }
            }
            Err(fault) => {
                drop(state);
                if let Some(done) = done {
                    done(Err(fault));
                }
            }
        }
    }

    fn wake(&self) {
        self.work.notify_one();
        if let Some(wake) = &self.wake {
            wake();
        }
    }

    /// Reads the durable entry at `index` from its segment, and verifies it.
    pub(super) fn read_durable(
        &self,
        group: ShardId,
        index: u64,
    ) -> Result<Option<Bytes>, WalFault> {
        let locate = || self.state.lock().segments.find(group, index);
        while let Some((location, file)) = locate() {
            let segment = location.segment;
            let offset = u64::from(location.offset);
            let mut bytes = vec![0; usize::try_from(location.bytes).unwrap_or(usize::MAX)];
            let read = file.read_exact_at(&mut bytes, offset);
            read.map_err(|error| WalFault::of("reading", &FileName::Segment(segment), error))?;

            if let Some((found_group, record, _)) = Record::decode(&bytes, segment, offset)
                && let Record::Entry { index: found, payload }
                | Record::Rewrite { index: found, payload } = record
                && (found_group, found) == (group, index)
            {
                return Ok(Some(payload));
            }

            // The file was read without the lock, so the entry may have been purged or rewritten
            // meanwhile, and its segment reused. It is damaged only if it should still be at this
            // location.
            if locate().is_some_and(|(now, _)| now == location) {
                let what = "an entry does not match its checksum";
                return Err(WalFault::Damaged { segment, offset, what });
            }
        }
        Ok(None)
    }

    /// Stores a committed position for the next batch that drains the queue.
    pub(super) fn save_committed(&self, group: ShardId, committed: Bytes) {
        let mut state = self.state.lock();
        if state.is_open() && committed.len() <= limits::GROUP_STATE_MAX_BYTES {
            state.committed.insert(group, committed);
        }
    }

    /// Waits for the next work. If nothing arrives within `idle`, the work has no jobs. Returns
    /// `None` if the log has stopped.
    pub(super) fn next_work(&self, idle: Option<Duration>) -> Option<Work> {
        let deadline = idle.map(|idle| Instant::now() + idle);
        let mut state = self.state.lock();
        loop {
            if state.stopped.is_some() {
                return None;
            }

            let is_closing = state.closing && state.queue.is_empty();
            let is_idle = deadline.is_some_and(|deadline| deadline <= Instant::now());
            let is_due = is_closing || !state.erasing.is_empty() || is_idle;
            if !state.queue.is_empty() || is_due {
                let jobs = state.take_batch();
                self.room.notify_all();

                // Both wait until the queue is drained. A committed position may name any entry
                // that was submitted before it, and erasing must cover all earlier purges.
                let mut committed = BTreeMap::new();
                let mut erasing = Vec::new();
                if state.queue.is_empty() {
                    committed = std::mem::take(&mut state.committed);
                    erasing = std::mem::take(&mut state.erasing);
                }
                return Some(Work { jobs, committed, erasing, is_closing });
            }

            match deadline {
                None => self.work.wait(&mut state),
                Some(deadline) => {
                    self.work.wait_until(&mut state, deadline);
                }
            }
        }
    }

    /// Erases purged entries after the queued requests.
    pub(super) fn erase_purged(&self, done: Done) {
        let mut state = self.state.lock();
        if state.is_open() {
            state.erasing.push(done);
            self.wake();
        } else {
            let fault = state.stopped.clone().unwrap_or(WalFault::Closed);
            drop(state);
            done(Err(fault));
        }
    }

    /// Refuses new requests; queued ones are still written.
    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.wake();
        self.room.notify_all();
    }

    /// Stops the log after everything is written.
    pub(super) fn stop(&self) {
        self.state.lock().stopped = Some(WalFault::Closed);
    }

    /// Stops the log after a fault. Notifies the node, then the callers: first `waiting`, then the
    /// queue.
    pub(super) fn fail(&self, fault: &WalFault, waiting: Vec<Done>) {
        (self.on_fault)(fault);

        let (queue, erasing) = {
            let mut state = self.state.lock();
            state.stopped = Some(fault.clone());
            state.queued_bytes = 0;
            (std::mem::take(&mut state.queue), std::mem::take(&mut state.erasing))
        };
        self.room.notify_all();

        let queued = queue.into_iter().filter_map(|job| job.done);
        for done in waiting.into_iter().chain(queued).chain(erasing) {
            done(Err(fault.clone()));
        }
    }
}

impl State {
    fn is_open(&self) -> bool {
        !self.closing && self.stopped.is_none()
    }

    /// Whether nobody waits for the committer to write a request or to close the log.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && !self.closing
    }

    /// Fails if a fault has stopped the log.
    pub(super) fn check(&self) -> Result<(), WalFault> {
        match &self.stopped {
            None | Some(WalFault::Closed) => Ok(()),
            Some(fault) => Err(fault.clone()),
        }
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    fn take_batch(&mut self) -> Vec<Job> {
        let mut bytes = 0;
        let mut jobs = Vec::new();
        while bytes < BATCH_BYTES.get() {
            let Some(job) = self.queue.pop_front() else { break };
            bytes += job.bytes;
            jobs.push(job);
        }
        self.queued_bytes -= bytes;
        jobs
    }

    /// Checks a request and applies it to the index, so that readers see it before it is written.
    fn accept(&mut self, group: ShardId, request: &Request) -> Result<Option<Ticket>, WalFault> {
        if let Some(fault) = &self.stopped {
            return Err(fault.clone());
        }
        if self.closing {
            return Err(WalFault::Closed);
        }
        request.check_size().map_err(WalFault::Refused)?;

        match request {
            Request::Append { first_index, entries } => {
                let ticket = self.index.append(group, *first_index, entries);
                ticket.map(Some).map_err(WalFault::Refused)
            }
            Request::Record(record) => {
                self.index.apply(group, record);
                Ok(None)
            }
        }
    }
}

impl Request {
    fn bytes(&self) -> usize {
        match self {
            Self::Append { entries, .. } => {
                entries.iter().map(|entry| RECORD_HEADER_BYTES + entry.len()).sum()
            }
            Self::Record(record) => record.encoded_bytes(),
        }
    }

    fn check_size(&self) -> Result<(), &'static str> {
        const RECORD_MAX_BYTES: usize = RECORD_HEADER_BYTES + limits::GROUP_STATE_MAX_BYTES;
        match self {
            Self::Append { entries, .. } if entries.is_empty() => Err("an append without entries"),
            Self::Append { entries, .. }
                if entries.iter().any(|entry| entry.len() > limits::WAL_RECORD_MAX_BYTES) =>
            {
                Err("an entry is too long")
            }
            Self::Append { .. } if self.bytes() > limits::WAL_APPEND_MAX_BYTES => {
                Err("the entries of an append are too long")
            }
            Self::Record(record) if record.encoded_bytes() > RECORD_MAX_BYTES => {
                Err("a vote or purge marker is too long")
            }
            Self::Append { .. } | Self::Record(_) => Ok(()),
        }
    }
}

/// What the log reports for metrics and status.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalStats {
    /// Segment files in use.
    pub segments: u64,
    /// How many segments the disk lets the log keep open. Each one in use is open.
    pub open_segments_max: u64,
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
    /// Size of the requests that wait for the committer.
    pub queued_bytes: u64,
    /// Size of the payloads in memory, including unwritten ones.
    pub cached_bytes: u64,
}

/// Latencies of the disk in microseconds.
#[derive(Debug)]
pub struct WalTimes {
    pub write: Histogram,
    pub sync: Histogram,
}
