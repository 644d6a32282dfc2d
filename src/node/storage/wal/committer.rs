//! The committer: the only writer of the log.
//!
//! It does group commit: it writes the queued jobs of all groups as one batch, syncs once, and
//! calls their [`Done`]s in the order of submission. Requests that arrive during a sync share the
//! next batch.
//!
//! A batch is written only after the previous one is synced. So a crash can tear only the last
//! batch, which recovery relies on.
//!
//! Between batches, the committer frees old segments. If a few live entries keep an old segment
//! from being freed, it first copies them to the end of the log.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use oncekey_types::ShardId;

use super::index::Ticket;
use super::record::{BATCH_HEADER_BYTES, BatchHeader, BatchKind, Record, aligned};
use super::segment::{Checkpoint, FileName, SegmentHeader};
use super::segments::Location;
use super::shared::{Job, Request, Shared, Work};
use super::{Done, WalFault, WalOptions};
use crate::disk::{Disk, DiskFile};
use crate::failpoint;

/// Every batch leaves this much space in its segment for the *seal*, the empty batch that ends a
/// segment.
const SEAL_BYTES: u64 = BATCH_HEADER_BYTES as u64;
/// Size of a page on most systems.
const PAGE_BYTES: u64 = 4096;
/// Size of a batch of rewritten entries. A request waits for at most one such batch.
const REWRITE_BYTES: u64 = 1 << 20;
/// How many segments are freed while requests wait.
const FREED_AT_ONCE: usize = 16;

pub(super) struct Committer {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) options: WalOptions,
    pub(super) shared: Arc<Shared>,
    /// The durable state of all groups. It goes into the header of the next segment.
    pub(super) groups: Checkpoint,
    pub(super) active: Active,
    /// Sequence number of the next batch.
    pub(super) sequence: u64,
    pub(super) spares: Spares,
    /// The encoded batch that is being written.
    pub(super) buffer: Vec<u8>,
    /// Whether the last batch was a mark (see [`Self::mark`]), so that an idle log needs no further
    /// one.
    pub(super) marked: bool,
}

/// The segment to which batches are appended.
pub(super) struct Active {
    pub(super) id: u64,
    pub(super) salt: u64,
    pub(super) file: Arc<dyn DiskFile>,
    /// Offset of the next batch.
    pub(super) position: u64,
    /// Length of the file.
    pub(super) allocated: u64,
    /// The length up to which the file may grow.
    pub(super) capacity: u64,
}

/// Unused segment files.
#[derive(Default)]
pub(super) struct Spares {
    pub(super) numbers: VecDeque<u64>,
    pub(super) next: u64,
}

impl Spares {
    pub(super) fn new_name(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        number
    }
}

/// A record to be written. Only a newly appended entry has a `ticket`, which tells the index which
/// append has become durable.
struct Item {
    group: ShardId,
    record: Record,
    ticket: Option<Ticket>,
}

impl Committer {
    /// Runs until the log is closed or fails.
    pub(super) fn run(mut self) {
        self.shared.enter_committer();
        loop {
            let idle_ms = self.options.idle_mark_ms.filter(|_| !self.marked);
            if !self.step(idle_ms.map(Duration::from_millis)) {
                return;
            }
        }
    }

    /// Writes the next batch, or a mark if no request arrives within `idle`. Returns false when the
    /// log is closed or has failed.
    pub(super) fn step(&mut self, idle: Option<Duration>) -> bool {
        let Some(work) = self.shared.next_work(idle) else { return false };
        let Work { jobs, committed, erasing, is_closing } = work;

        // If anything fails, `waiting` collects the callbacks that must be told.
        let mut waiting = Vec::new();
        let mut written = if jobs.is_empty() {
            self.mark(committed)
        } else {
            self.commit(jobs, committed, &mut waiting)
        };

        if !erasing.is_empty() {
            written = written.and_then(|()| self.erase_purged());
            match &written {
                Ok(()) => erasing.into_iter().for_each(|done| done(Ok(()))),
                Err(_) => waiting.extend(erasing),
            }
        }

        match written {
            Ok(()) if !is_closing => return true,
            Ok(()) => self.shared.stop(),
            Err(fault) => self.shared.fail(&fault, waiting),
        }
        false
    }

    /// Writes a *mark*: a batch without requests, which carries only the groups' `committed`
    /// positions. A mark on disk proves that the batch before it was synced. So if recovery finds
    /// an invalid batch before a mark, that batch was damaged later, and not torn by a crash.
    pub(super) fn mark(&mut self, committed: BTreeMap<ShardId, Bytes>) -> Result<(), WalFault> {
        if self.marked && committed.is_empty() {
            return Ok(());
        }
        let items: Vec<_> = committed_items(committed).collect();
        self.write(BatchKind::Mark, &items)
    }

    /// Writes `jobs` as one batch, and acknowledges them once it is durable. After a fault,
    /// `waiting` holds the callbacks that have not been called.
    fn commit(
        &mut self,
        jobs: Vec<Job>,
        committed: BTreeMap<ShardId, Bytes>,
        waiting: &mut Vec<Done>,
    ) -> Result<(), WalFault> {
        let mut items = Vec::with_capacity(jobs.len() + committed.len());
        waiting.reserve(jobs.len());
        for job in jobs {
            push_items(job.group, job.request, job.ticket, &mut items);
            waiting.extend(job.done);
        }
        items.extend(committed_items(committed));

        failpoint::BEFORE_LOG_WRITE.reach();
        self.write(BatchKind::Data, &items)?;
        failpoint::BEFORE_LOG_ACK.reach();

        // Acknowledge in order. If a callback panics, the remaining ones must still learn that the
        // log has stopped.
        let mut callbacks = std::mem::take(waiting).into_iter();
        while let Some(done) = callbacks.next() {
            let called = catch_unwind(AssertUnwindSafe(|| done(Ok(()))));
            if called.is_err() {
                waiting.extend(callbacks);
                return Err(WalFault::Panicked);
            }
        }

        self.compact()
    }

    /// Writes and syncs one batch, then updates the index.
    fn write(&mut self, kind: BatchKind, items: &[Item]) -> Result<(), WalFault> {
        let body: usize = items.iter().map(|item| item.record.encoded_bytes()).sum();
        let length = aligned(BATCH_HEADER_BYTES + body) as u64;
        if self.active.position + length + SEAL_BYTES > self.active.capacity {
            self.roll(length)?;
        }

        let locations = self.encode(kind, items, body);
        self.write_buffer(length)?;
        self.sync_buffer()?;

        // The records are durable now, so they count for segment headers and can be read from the
        // file.
        for item in items {
            let applied = self.groups.entry(item.group).or_default().apply(&item.record);
            debug_assert_eq!(applied, Ok(()), "the index accepted an invalid record");
        }
        self.publish(items, &locations);
        self.marked = kind != BatchKind::Data;
        Ok(())
    }

    /// Encodes a batch into the buffer, and returns where each record will be in the active
    /// segment. `body` is the encoded size of all `items`.
    fn encode(&mut self, kind: BatchKind, items: &[Item], body: usize) -> Vec<Location> {
        let header = BatchHeader {
            salt: self.active.salt,
            sequence: self.sequence,
            body_bytes: to_u32(body),
            records: to_u32(items.len()),
            kind,
        };
        self.buffer.clear();
        self.buffer.extend_from_slice(&header.encode());

        let mut locations = Vec::with_capacity(items.len());
        for item in items {
            let start = self.buffer.len();
            item.record.encode(item.group, self.active.id, self.active.position, &mut self.buffer);
            let offset = u32::try_from(self.active.position).unwrap_or(u32::MAX) + to_u32(start);
            let bytes = to_u32(self.buffer.len() - start);
            locations.push(Location { segment: self.active.id, offset, bytes });
        }
        locations
    }

    /// Writes the buffer at the current position. If the file must grow, appends zeros in advance,
    /// so that the next syncs allocate no blocks.
    fn write_buffer(&mut self, length: u64) -> Result<(), WalFault> {
        let end = self.active.position + length;
        let mut allocated = self.active.allocated;
        if end > allocated {
            // The file must reach `end`, even if the capacity in its header is wrong.
            allocated = (end + self.options.preallocate_bytes).min(self.active.capacity).max(end);
        }

        // Pad with zeros, up to the new length of the file or else to a page boundary. A partial
        // write to an uncached page would make the kernel read that page first.
        let page_end = end.next_multiple_of(PAGE_BYTES).min(allocated);
        let written = if allocated > self.active.allocated { allocated } else { page_end };
        self.buffer.resize(to_usize(written - self.active.position), 0);

        let start = Instant::now();
        self.active
            .file
            .write_all_at(&self.buffer, self.active.position)
            .map_err(|error| WalFault::of("writing", &FileName::Segment(self.active.id), error))?;
        self.shared.times.write.record_since(start);

        self.active.allocated = allocated;
        self.active.position = end;
        self.sequence += 1;
        // One huge batch must not keep its memory for ever.
        self.buffer.shrink_to(16 << 20);
        Ok(())
    }

    /// Syncs the writes of [`Self::write_buffer`].
    fn sync_buffer(&self) -> Result<(), WalFault> {
        failpoint::BEFORE_LOG_SYNC.reach();
        let name = FileName::Segment(self.active.id);
        let start = Instant::now();
        self.active.file.sync_data().map_err(|error| WalFault::of("syncing", &name, error))?;

        self.shared.times.sync.record_since(start);
        self.shared.state.lock().stats.syncs += 1;
        Ok(())
    }

    /// Tells readers where the durable `items` are, and allows their payloads to be evicted from
    /// memory.
    fn publish(&self, items: &[Item], locations: &[Location]) {
        let mut state = self.shared.state.lock();
        for (item, location) in items.iter().zip(locations) {
            state.segments.apply(item.group, &item.record, *location);
            if let Record::Entry { index, .. } = &item.record
                && let Some(ticket) = item.ticket
            {
                state.index.written(item.group, *index, ticket);
            }
        }

        state.stats.progress = self.sequence;
        state.stats.batches += 1;
        state.stats.records += items.len() as u64;
    }

    /// Creates the next segment, with space for a batch of `length` bytes, and then seals the
    /// current one. In this order, a seal proves that the next segment exists.
    fn roll(&mut self, length: u64) -> Result<(), WalFault> {
        let header = SegmentHeader {
            segment: self.active.id + 1,
            // The seal of the current segment takes the number `self.sequence`.
            first_sequence: self.sequence + 1,
            capacity: 0,
            salt: rand::random(),
            checkpoint: self.groups.clone(),
        };
        let (next, syncs) =
            begin_segment(&self.disk, &self.options, &mut self.spares, header, length)?;
        self.shared.state.lock().stats.syncs += syncs;

        self.encode(BatchKind::Seal, &[], 0);
        self.write_buffer(SEAL_BYTES)?;
        self.sync_buffer()?;

        self.shared.state.lock().segments.add(next.id, &next.file);
        self.active = next;
        Ok(())
    }

    /// Frees old segments. If a few live entries pin segments that are mostly garbage, it rewrites
    /// those entries to the end of the log. While requests are waiting, it rewrites only one batch.
    fn compact(&mut self) -> Result<(), WalFault> {
        self.recycle()?;
        loop {
            let Some((group, entries)) = self.shared.state.lock().segments.next_to_rewrite() else {
                return Ok(());
            };

            self.rewrite(group, entries)?;
            self.recycle()?;
            if !self.shared.state.lock().is_idle() {
                return Ok(());
            }
        }
    }

    /// Copies one batch of `entries` to the end of the log.
    ///
    /// It copies what is on disk, even if a truncation of these entries is already queued, because
    /// a crash could still lose that truncation.
    fn rewrite(&mut self, group: ShardId, entries: Range<u64>) -> Result<(), WalFault> {
        let mut items = Vec::new();
        let mut bytes = 0;
        for index in entries {
            let Some(payload) = self.shared.read_durable(group, index)? else { break };
            bytes += payload.len() as u64;
            items.push(Item { group, record: Record::Rewrite { index, payload }, ticket: None });
            if bytes >= REWRITE_BYTES.min(self.options.segment_bytes / 8) {
                break;
            }
        }
        self.write(BatchKind::Data, &items)
    }

    /// Frees the oldest segments that no group needs. A file is renamed durably before it is
    /// reused, because otherwise a crash could leave new content under an old name.
    ///
    /// Each takes a sync, and a long log can end at once. So waiting requests interrupt this, and
    /// it goes on after their batch.
    pub(super) fn recycle(&mut self) -> Result<(), WalFault> {
        for freed in 0.. {
            let mut state = self.shared.state.lock();
            if freed >= FREED_AT_ONCE && !state.is_idle() {
                break;
            }
            let Some((id, file)) = state.segments.pop_unneeded() else { break };
            drop(state);

            let name = FileName::Segment(id);
            let size = file.size().map_err(|error| WalFault::of("reading", &name, error))?;
            let full = self.spares.numbers.len() >= self.options.spare_segments;
            if full || size > self.options.segment_bytes {
                self.disk.remove(&name.to_string())
            } else {
                let number = self.spares.new_name();
                self.spares.numbers.push_back(number);
                self.disk.rename(&name.to_string(), &FileName::Spare(number).to_string())
            }
            .map_err(|error| WalFault::of("freeing", &name, error))?;

            self.disk.sync_dir().map_err(|error| WalFault::of("freeing", &name, error))?;
            self.shared.state.lock().stats.syncs += 1;
        }
        Ok(())
    }

    /// See [`Wal::erase_purged`](super::Wal::erase_purged).
    fn erase_purged(&mut self) -> Result<(), WalFault> {
        // A spare file is an old segment, and still contains purged entries. Remove the spares
        // first, so that the new segment does not reuse one.
        self.remove_spares()?;
        self.roll(0)?;
        self.compact()?;
        self.remove_spares()
    }

    fn remove_spares(&mut self) -> Result<(), WalFault> {
        while let Some(number) = self.spares.numbers.pop_front() {
            let name = FileName::Spare(number);
            let removed = self.disk.remove(&name.to_string());
            removed.map_err(|error| WalFault::of("removing", &name, error))?;
        }
        Ok(())
    }
}

/// Creates a segment with room for a batch of `length` bytes, and fills in the capacity in its
/// `header`. Returns the segment and the number of syncs.
///
/// The header is written and synced to a spare file, which is then renamed. So a file with the name
/// of a segment always has a complete header.
pub(super) fn begin_segment(
    disk: &Arc<dyn Disk>,
    options: &WalOptions,
    spares: &mut Spares,
    mut header: SegmentHeader,
    length: u64,
) -> Result<(Active, u64), WalFault> {
    let name = FileName::Segment(header.segment);
    let fault = |action| move |error| WalFault::of(action, &name, error);

    let header_bytes = header.encode().len() as u64;
    header.capacity = options.segment_bytes.max(header_bytes + length + SEAL_BYTES);
    let mut bytes = header.encode();

    // Reuse a spare file, unless the segment must be longer than usual.
    let spare =
        if header.capacity == options.segment_bytes { spares.numbers.pop_front() } else { None };
    let (spare, file) = match spare {
        Some(number) => {
            let spare = FileName::Spare(number).to_string();
            let file = disk.open(&spare).map_err(fault("opening a spare file for"))?;
            (spare, file)
        }
        None => {
            let spare = FileName::Spare(spares.new_name()).to_string();
            let file = disk.create(&spare).map_err(fault("creating"))?;
            let allocated = (header_bytes + options.preallocate_bytes).min(header.capacity);
            bytes.resize(to_usize(allocated), 0);
            (spare, file)
        }
    };

    file.write_all_at(&bytes, 0).map_err(fault("writing"))?;
    file.sync_data().map_err(fault("syncing"))?;
    let allocated = file.size().map_err(fault("reading"))?;
    disk.rename(&spare, &name.to_string()).map_err(fault("naming"))?;
    disk.sync_dir().map_err(fault("naming"))?;

    let SegmentHeader { segment: id, salt, capacity, .. } = header;
    Ok((Active { id, salt, file, position: header_bytes, allocated, capacity }, 2))
}

fn push_items(group: ShardId, request: Request, ticket: Option<Ticket>, items: &mut Vec<Item>) {
    match request {
        Request::Append { first_index, entries } => {
            for (offset, payload) in (0..).zip(entries) {
                let record = Record::Entry { index: first_index + offset, payload };
                items.push(Item { group, record, ticket });
            }
        }
        Request::Record(record) => items.push(Item { group, record, ticket }),
    }
}

fn committed_items(committed: BTreeMap<ShardId, Bytes>) -> impl Iterator<Item = Item> {
    committed.into_iter().map(|(group, bytes)| Item {
        group,
        record: Record::Committed(bytes),
        ticket: None,
    })
}

/// Converts a length within a batch. It never saturates, because batches are far below 4 GiB.
fn to_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

/// Converts a length within a segment. It never saturates, because segments are below 4 GiB.
fn to_usize(length: u64) -> usize {
    usize::try_from(length).unwrap_or(usize::MAX)
}
