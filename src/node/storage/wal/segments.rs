//! The segment files in use, and the location of every entry in them. Only durable records are
//! tracked, so a segment that has no entries here is not needed after a crash either.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use oncekey_types::ShardId;

use super::options::RECENT_SEGMENTS;
use super::record::Record;
use crate::disk::DiskFile;
use crate::threshold::Threshold;

/// An [`Extent`] has at most this many entries, so that splitting or rewriting one is quick.
static EXTENT_ENTRIES_MAX: Threshold = Threshold::new("log extent entries", 256).lowered_to(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Location {
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

#[derive(Default)]
pub(super) struct Segments {
    by_id: BTreeMap<u64, Segment>,
    /// The key is the group, and the index of the extent's first entry.
    extents: BTreeMap<(ShardId, u64), Extent>,
}

struct Segment {
    file: Arc<dyn DiskFile>,
    /// The length of the file, once a later segment has begun.
    final_length: OnceCell<u64>,
    /// The size of all its records.
    written_bytes: u64,
    /// The size of its entries that are not purged, truncated or rewritten.
    live_bytes: u64,
}

impl Segment {
    /// Zero while the disk does not answer.
    fn final_length(&self) -> u64 {
        if let Some(length) = self.final_length.get() {
            return *length;
        }
        self.file.size().map_or(0, |length| *self.final_length.get_or_init(|| length))
    }
}

/// Consecutive entries of one group in one segment. Each entry takes eight bytes of memory.
struct Extent {
    segment: u64,
    /// The byte range of each entry in the file. There is at least one entry.
    records: Vec<Range<u32>>,
}

impl Extent {
    fn len(&self) -> u64 {
        self.records.len() as u64
    }

    /// The locations of its entries, without the first `skipped` ones.
    fn locations(&self, skipped: u64) -> impl Iterator<Item = Location> {
        let records = self.records.iter().skip(usize::try_from(skipped).unwrap_or(usize::MAX));
        records.map(|record| Location {
            segment: self.segment,
            offset: record.start,
            bytes: record.end - record.start,
        })
    }
}

impl Segments {
    /// Adds a segment if it is new.
    pub(super) fn add(&mut self, id: u64, file: &Arc<dyn DiskFile>) {
        let segment = || Segment {
            file: file.clone(),
            final_length: OnceCell::new(),
            written_bytes: 0,
            live_bytes: 0,
        };
        self.by_id.entry(id).or_insert_with(segment);
    }

    pub(super) fn file(&self, id: u64) -> Option<Arc<dyn DiskFile>> {
        self.by_id.get(&id).map(|segment| segment.file.clone())
    }

    /// The lengths of the files, newest first. Only the newest one grows, so a long log takes no
    /// more system calls than a short one.
    pub(super) fn sizes(&self) -> Vec<u64> {
        let mut segments = self.by_id.values().rev();
        let newest = segments.next().map(|segment| segment.file.size().unwrap_or(0));
        newest.into_iter().chain(segments.map(Segment::final_length)).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn find(&self, group: ShardId, index: u64) -> Option<(Location, Arc<dyn DiskFile>)> {
        let ((_, first), extent) = self.extents.range((group, 0)..=(group, index)).next_back()?;
        let location = extent.locations(index - first).next()?;
        Some((location, self.file(location.segment)?))
    }

    /// The locations of the group's entries, starting at the index `from`.
    pub(super) fn locations(&self, group: ShardId, from: u64) -> impl Iterator<Item = Location> {
        let holder = self.extents.range((group, 0)..=(group, from)).next_back();
        let start = holder.map_or((group, from), |(key, _)| *key);
        let extents = self.extents.range(start..=(group, u64::MAX));
        extents.flat_map(move |((_, first), extent)| extent.locations(from.saturating_sub(*first)))
    }

    /// Applies a durable record.
    pub(super) fn apply(&mut self, group: ShardId, record: &Record, location: Location) {
        if let Some(segment) = self.by_id.get_mut(&location.segment) {
            segment.written_bytes += u64::from(location.bytes);
        }

        match *record {
            Record::Entry { index, .. } => self.insert(group, index, location),
            Record::Rewrite { index, .. } => {
                self.remove(group, index..index + 1);
                self.insert(group, index, location);
            }
            Record::Truncate { from } => self.remove(group, from..u64::MAX),
            Record::Purge { upto, .. } => self.remove(group, 0..upto.saturating_add(1)),
            Record::Vote(_) | Record::Committed(_) => {}
        }
    }

    fn insert(&mut self, group: ShardId, index: u64, location: Location) {
        let Location { segment, offset, bytes } = location;
        if let Some(segment) = self.by_id.get_mut(&segment) {
            segment.live_bytes += u64::from(bytes);
        }

        let record = offset..offset + bytes;
        if let Some((first, extent)) = self.extent_before(group, index)
            && first + extent.len() == index
            && extent.segment == segment
            && extent.records.len() < EXTENT_ENTRIES_MAX.get()
        {
            extent.records.push(record);
        } else {
            self.extents.insert((group, index), Extent { segment, records: vec![record] });
        }
    }

    fn remove(&mut self, group: ShardId, entries: Range<u64>) {
        self.split(group, entries.start);
        self.split(group, entries.end);

        let keys = (group, entries.start)..(group, entries.end);
        while let Some((&key, extent)) = self.extents.range(keys.clone()).next() {
            let bytes: u64 = extent.locations(0).map(|location| u64::from(location.bytes)).sum();
            if let Some(segment) = self.by_id.get_mut(&extent.segment) {
                segment.live_bytes -= bytes;
            }
            self.extents.remove(&key);
        }
    }

    /// Makes the entry `index`, if it exists, the first one of an extent.
    fn split(&mut self, group: ShardId, index: u64) {
        if let Some((first, extent)) = self.extent_before(group, index)
            && let Ok(kept) = usize::try_from(index - first)
            && kept < extent.records.len()
        {
            let rest = Extent { segment: extent.segment, records: extent.records.split_off(kept) };
            self.extents.insert((group, index), rest);
        }
    }

    /// The last extent that begins before the entry `index`, and where it begins.
    fn extent_before(&mut self, group: ShardId, index: u64) -> Option<(u64, &mut Extent)> {
        let ((_, first), extent) =
            self.extents.range_mut((group, 0)..(group, index)).next_back()?;
        Some((*first, extent))
    }

    /// See [`Wal::entries_before`](super::Wal::entries_before).
    pub(super) fn entries_before(&self, newest: u64) -> BTreeMap<ShardId, u64> {
        let active = self.by_id.last_key_value().map_or(0, |(id, _)| *id);
        let mut last_entries = BTreeMap::new();
        for ((group, first), extent) in &self.extents {
            if active - extent.segment >= newest {
                last_entries.insert(*group, first + extent.len() - 1);
            }
        }
        last_entries
    }

    /// The next entries to rewrite, which are in the oldest segment.
    ///
    /// Rewriting is due if, for some `n`, the `n` oldest segments together are more than half
    /// garbage. So it always frees more than it writes, and the old segments never keep more
    /// garbage than live entries. The [`RECENT_SEGMENTS`] do not count.
    pub(super) fn next_to_rewrite(&self) -> Option<(ShardId, Range<u64>)> {
        let mut old = self.by_id.values().take(self.by_id.len().saturating_sub(RECENT_SEGMENTS));
        let mut written_bytes = 0;
        let mut live_bytes = 0;
        while written_bytes <= 2 * live_bytes {
            let segment = old.next()?;
            written_bytes += segment.written_bytes;
            live_bytes += segment.live_bytes;
        }

        let (oldest, _) = self.by_id.first_key_value()?;
        let (&(group, first), extent) =
            self.extents.iter().find(|(_, extent)| extent.segment == *oldest)?;
        Some((group, first..first + extent.len()))
    }

    /// Removes the oldest segment, if it has no entries and is not the only one.
    pub(super) fn pop_unneeded(&mut self) -> Option<(u64, Arc<dyn DiskFile>)> {
        let (_, oldest) = self.by_id.first_key_value()?;
        if oldest.live_bytes > 0 || self.by_id.len() == 1 {
            return None;
        }
        self.by_id.pop_first().map(|(id, segment)| (id, segment.file))
    }
}
