//! Recovery: replays the log when it is opened.
//!
//! Recovery finds everything that was acknowledged, or opening fails with [`WalFault::Damaged`].
//! It may also find the last batch although that was not acknowledged, but never only a part of it.
//!
//! **Torn write or damage?** The committer writes a batch only after it has synced the previous
//! one, and acknowledges requests only after the sync of their batch. So a power cut can only tear
//! the last batch, which was not acknowledged: recovery drops it. If a batch with a higher sequence
//! number follows an invalid one, the invalid one was synced and damaged later, so acknowledged
//! data is lost. The log refuses to open then, because a node that has lost a confirmed vote or
//! entry must not vote again under its old id.
//!
//! By that rule, damage to the last batch would look like a torn write. So the log appends a
//! *mark*, a batch without requests, whenever it is idle, shut down or opened. Damage to the last
//! batch goes undetected only until that mark is written.
//!
//! **Missing segments.** A full segment ends with a *seal*, an empty batch that serves as a mark
//! and also shows that a next segment exists. The header of each segment has a *checkpoint*, which
//! says which entries each Raft group had at that point. If recovery does not find all entries that
//! a group should have, an older segment is missing.
//!
//! A log whose whole end is lost, because the newest segment was cut short or is an older copy,
//! looks intact. So the node notes the log's progress in another file, and passes it in
//! [`WalOptions::known_progress`].
//!
//! If the last sync before a restart failed, the last batch may be only in the page cache, where
//! recovery reads it as if it were durable. So recovery writes and syncs that batch again.

use std::sync::Arc;

use oncekey_types::ShardId;

use super::committer::{Active, Spares, begin_segment};
use super::record::{ALIGNMENT, BATCH_HEADER_BYTES, BatchHeader, BatchKind, Record, aligned};
use super::segment::{Checkpoint, FileName, HeaderError, SegmentHeader};
use super::segments::{Location, Segments};
use super::{WalFault, WalOptions};
use crate::disk::{Disk, DiskFile};

/// A higher sequence number indicates corruption: no log writes so many batches.
const SEQUENCE_MAX: u64 = 1 << 63;

/// The result of recovery.
pub(super) struct Recovered {
    pub(super) groups: Checkpoint,
    pub(super) segments: Segments,
    pub(super) active: Active,
    pub(super) sequence: u64,
    pub(super) spares: Spares,
}

/// Replays the log on `disk`, or creates a new one.
pub(super) fn recover(disk: &Arc<dyn Disk>, options: &WalOptions) -> Result<Recovered, WalFault> {
    let (ids, spares) = list(disk, options)?;
    let mut replay = Replay {
        disk,
        groups: Checkpoint::new(),
        segments: Segments::default(),
        spares,
        sequence: 1,
        last: None,
    };

    let active = match ids.as_slice() {
        [] if options.known_progress > 0 => return Err(damaged(1, 0, "all segments are missing")),
        [] => replay.create(options)?,
        ids => replay.run(ids)?,
    };
    if replay.sequence < options.known_progress {
        return Err(damaged(active.id, active.position, "it ends earlier than it did before"));
    }

    replay.rewrite_last()?;
    disk.sync_dir().map_err(|error| WalFault::of("syncing", &"the directory", error))?;

    replay.segments.add(active.id, &active.file);
    let Replay { groups, segments, spares, sequence, .. } = replay;
    Ok(Recovered { groups, segments, active, sequence, spares })
}

/// The ids of the segments, in order, and the spare files. Removes superfluous spare files.
fn list(disk: &Arc<dyn Disk>, options: &WalOptions) -> Result<(Vec<u64>, Spares), WalFault> {
    let mut ids = Vec::new();
    let mut spares = Spares::default();
    let names = disk.list().map_err(|error| WalFault::of("listing", &"the directory", error))?;
    for name in names {
        match FileName::parse(&name) {
            Some(FileName::Segment(id)) => ids.push(id),
            Some(FileName::Spare(number)) => {
                let fault = |error| WalFault::of("opening", &name, error);
                let size = disk.open(&name).and_then(|file| file.size()).map_err(fault)?;
                spares.next = spares.next.max(number.saturating_add(1));
                if size > options.segment_bytes || spares.numbers.len() >= options.spare_segments {
                    disk.remove(&name).map_err(fault)?;
                } else {
                    spares.numbers.push_back(number);
                }
            }
            None => tracing::warn!(file = name, "unknown file in the directory of the log"),
        }
    }

    ids.sort_unstable();
    for pair in ids.windows(2) {
        if pair[0] + 1 != pair[1] {
            return Err(damaged(pair[0] + 1, 0, "the segment is missing"));
        }
    }
    Ok((ids, spares))
}

/// The state of the log, as far as its segments have been replayed.
struct Replay<'a> {
    disk: &'a Arc<dyn Disk>,
    groups: Checkpoint,
    segments: Segments,
    spares: Spares,
    /// Sequence number of the next batch.
    sequence: u64,
    /// The last complete batch.
    last: Option<BatchLocation>,
}

struct BatchLocation {
    segment: u64,
    position: usize,
    bytes: usize,
}

/// A segment with its content.
struct Loaded {
    id: u64,
    file: Arc<dyn DiskFile>,
    content: Vec<u8>,
}

impl Loaded {
    /// The header, and the position of the first batch.
    fn header(&self) -> Result<(SegmentHeader, usize), WalFault> {
        SegmentHeader::decode(&self.content, self.id).map_err(|error| match error {
            HeaderError::Damaged => damaged(self.id, 0, "the header is invalid"),
            HeaderError::Version(found) => WalFault::Format { segment: self.id, found },
        })
    }
}

impl Replay<'_> {
    /// Creates the first segment of a new log.
    fn create(&mut self, options: &WalOptions) -> Result<Active, WalFault> {
        let header = SegmentHeader {
            segment: 1,
            first_sequence: self.sequence,
            capacity: 0,
            salt: rand::random(),
            checkpoint: Checkpoint::new(),
        };
        let (active, _) = begin_segment(self.disk, options, &mut self.spares, header, 0)?;
        Ok(active)
    }

    /// Replays the segments and returns the active one.
    fn run(&mut self, ids: &[u64]) -> Result<Active, WalFault> {
        let mut open: Option<Active> = None;
        for &id in ids {
            let loaded = self.load(id)?;
            if let Some(active) = &open {
                // The previous segment has no seal. That is valid only after a crash between
                // creating this segment and sealing the previous one. Then this segment is the
                // newest, and has no batches.
                let (header, start) = loaded.header()?;
                let has_batches = has_later_batch(&loaded.content, start, header.salt, 0);
                if Some(&id) != ids.last() || has_batches {
                    return Err(damaged(active.id, active.position, "the segment has no seal"));
                }
                self.release(id)?;
                break;
            }
            open = self.replay_segment(loaded)?;
        }

        // If the oldest segments are lost, some entries that the first header counts were not
        // found.
        let found = |group| self.segments.locations(group, 0).count() as u64;
        if self.groups.iter().any(|(group, state)| found(*group) != state.entry_count()) {
            let oldest = ids.first().copied().unwrap_or_default();
            return Err(damaged(oldest.saturating_sub(1), 0, "the segment is missing"));
        }

        // If the newest segments are lost, the last remaining one has a seal.
        let newest = ids.last().copied().unwrap_or_default();
        open.ok_or_else(|| damaged(newest + 1, 0, "the segment is missing"))
    }

    fn load(&self, id: u64) -> Result<Loaded, WalFault> {
        let name = FileName::Segment(id).to_string();
        let fault = |error| WalFault::of("reading", &name, error);
        let file = self.disk.open(&name).map_err(fault)?;
        let size = file.size().map_err(fault)?;

        let size = usize::try_from(size)
            .ok()
            .filter(|_| u32::try_from(size).is_ok())
            .ok_or_else(|| damaged(id, 0, "the file is too long"))?;

        let mut content = vec![0; size];
        file.read_exact_at(&mut content, 0).map_err(fault)?;
        Ok(Loaded { id, file, content })
    }

    /// Replays one segment. If it has no seal, returns it as the active segment.
    fn replay_segment(&mut self, loaded: Loaded) -> Result<Option<Active>, WalFault> {
        let (header, mut position) = loaded.header()?;
        let Loaded { id, file, content } = loaded;
        self.apply_header(&header)?;
        self.segments.add(id, &file);

        while let Some(batch) = Batch::decode(&content, position, &header, self.sequence) {
            for (group, record, location) in batch.records {
                let applied = self.groups.entry(group).or_default().apply(&record);
                applied.map_err(|what| damaged(id, u64::from(location.offset), what))?;
                self.segments.apply(group, &record, location);
            }

            self.last = Some(BatchLocation { segment: id, position, bytes: batch.bytes });
            self.sequence += 1;
            position += batch.bytes;
            if batch.kind == BatchKind::Seal {
                return Ok(None);
            }
        }

        // The batch at `position` is invalid. That is the end of the log, unless a later batch
        // proves that it was once synced.
        if has_later_batch(&content, position, header.salt, self.sequence) {
            return Err(damaged(id, position as u64, "a batch before the last one is invalid"));
        }
        Ok(Some(Active {
            id,
            salt: header.salt,
            file,
            position: position as u64,
            allocated: content.len() as u64,
            capacity: header.capacity,
        }))
    }

    /// Restores the state from the header of the oldest segment. The header of each later segment
    /// must match the state that has been replayed up to it.
    fn apply_header(&mut self, header: &SegmentHeader) -> Result<(), WalFault> {
        if header.first_sequence >= SEQUENCE_MAX {
            return Err(damaged(header.segment, 0, "the sequence number is too high"));
        }

        if self.segments.is_empty() {
            self.sequence = header.first_sequence;
            self.groups = header.checkpoint.clone();
        } else if header.first_sequence != self.sequence || header.checkpoint != self.groups {
            return Err(damaged(
                header.segment,
                0,
                "the checkpoint does not match the previous segments",
            ));
        }
        Ok(())
    }

    /// Turns a segment without batches into a spare file.
    fn release(&mut self, id: u64) -> Result<(), WalFault> {
        let number = self.spares.new_name();
        let name = FileName::Segment(id).to_string();
        self.disk
            .rename(&name, &FileName::Spare(number).to_string())
            .map_err(|error| WalFault::of("freeing", &name, error))?;
        self.spares.numbers.push_back(number);
        Ok(())
    }

    /// Writes and syncs the last batch again, because it may be only in the page cache.
    fn rewrite_last(&self) -> Result<(), WalFault> {
        let Some(BatchLocation { segment, position, bytes }) = self.last else { return Ok(()) };
        let Some(file) = self.segments.file(segment) else { return Ok(()) };

        let fault = |error| WalFault::of("rewriting", &FileName::Segment(segment), error);
        let mut batch = vec![0; bytes];
        file.read_exact_at(&mut batch, position as u64).map_err(fault)?;
        file.write_all_at(&batch, position as u64).map_err(fault)?;
        file.sync_data().map_err(fault)?;
        Ok(())
    }
}

/// A complete batch.
struct Batch {
    kind: BatchKind,
    bytes: usize,
    records: Vec<(ShardId, Record, Location)>,
}

impl Batch {
    /// The batch at `position`; `None` if it is invalid or has another sequence number.
    fn decode(
        content: &[u8],
        position: usize,
        segment_header: &SegmentHeader,
        sequence: u64,
    ) -> Option<Self> {
        let SegmentHeader { segment, salt, .. } = *segment_header;
        let header = BatchHeader::decode(content.get(position..)?, salt)?;
        let body_bytes = usize::try_from(header.body_bytes).ok()?;
        let bytes = aligned(BATCH_HEADER_BYTES + body_bytes);
        let body = content.get(position + BATCH_HEADER_BYTES..)?.get(..body_bytes)?;
        // The padding must be within the file, too.
        content.get(position..position + bytes)?;

        let mut records = Vec::new();
        let mut at = 0;
        while at < body.len() {
            let offset = position + BATCH_HEADER_BYTES + at;
            let (group, record, length) = Record::decode(&body[at..], segment, offset as u64)?;
            let location = Location {
                segment,
                offset: u32::try_from(offset).ok()?,
                bytes: u32::try_from(length).ok()?,
            };
            records.push((group, record, location));
            at += length;
        }

        let complete =
            header.sequence == sequence && records.len() == usize::try_from(header.records).ok()?;
        complete.then_some(Self { kind: header.kind, bytes, records })
    }
}

/// Whether a batch with this `salt` and a sequence number above `sequence` starts at `from` or
/// later.
fn has_later_batch(content: &[u8], from: usize, salt: u64, sequence: u64) -> bool {
    (from..content.len()).step_by(ALIGNMENT).any(|at| {
        BatchHeader::decode(&content[at..], salt).is_some_and(|header| header.sequence > sequence)
    })
}

fn damaged(segment: u64, offset: u64, what: &'static str) -> WalFault {
    WalFault::Damaged { segment, offset, what }
}
