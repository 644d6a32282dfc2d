//! The segment files in use, and the groups with entries in each. Only durable records are tracked, so a segment that
//! has no entries here is not needed after a crash either.

use std::collections::BTreeMap;
use std::sync::Arc;

use oncekey_types::ShardId;

use super::record::Record;
use crate::disk::DiskFile;

/// The segments, oldest first.
#[derive(Default)]
pub(super) struct Segments {
    by_id: BTreeMap<u64, Segment>,
}

struct Segment {
    file: Arc<dyn DiskFile>,
    /// The first and the last entry of each group in the segment.
    extents: BTreeMap<ShardId, (u64, u64)>,
}

impl Segments {
    /// Adds a segment if it is new.
    pub(super) fn add(&mut self, id: u64, file: &Arc<dyn DiskFile>) {
        let segment = || Segment { file: file.clone(), extents: BTreeMap::new() };
        self.by_id.entry(id).or_insert_with(segment);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Arc<dyn DiskFile>> {
        self.by_id.remove(&id).map(|segment| segment.file)
    }

    pub(super) fn file(&self, id: u64) -> Option<Arc<dyn DiskFile>> {
        self.by_id.get(&id).map(|segment| segment.file.clone())
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &Arc<dyn DiskFile>> {
        self.by_id.values().map(|segment| &segment.file)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Applies a durable record in the segment `id`.
    pub(super) fn apply(&mut self, id: u64, group: ShardId, record: &Record) {
        match record {
            Record::Entry { index, .. } => self.entry(id, group, *index),
            Record::Truncate { from } => self.truncate(group, *from),
            Record::Purge { upto, .. } => self.purge(group, *upto),
            Record::Vote(_) | Record::Committed(_) => {}
        }
    }

    /// Adds an entry. The indexes of a group ascend, except after a [`truncate`](Self::truncate).
    fn entry(&mut self, id: u64, group: ShardId, index: u64) {
        if let Some(segment) = self.by_id.get_mut(&id) {
            segment.extents.entry(group).or_insert((index, index)).1 = index;
        }
    }

    fn truncate(&mut self, group: ShardId, from: u64) {
        for segment in self.by_id.values_mut() {
            match segment.extents.get_mut(&group) {
                Some((first, _)) if *first >= from => {
                    segment.extents.remove(&group);
                }
                // `from` is above `first` here, so it is not 0.
                Some((_, last)) => *last = (*last).min(from - 1),
                None => {}
            }
        }
    }

    fn purge(&mut self, group: ShardId, upto: u64) {
        for segment in self.by_id.values_mut() {
            match segment.extents.get_mut(&group) {
                Some((_, last)) if *last <= upto => {
                    segment.extents.remove(&group);
                }
                Some((first, _)) => *first = (*first).max(upto + 1),
                None => {}
            }
        }
    }

    /// The groups with entries in the oldest segment, each with its last entry there. Empty if it
    /// is the only segment.
    pub(super) fn pinning_oldest(&self) -> Vec<(ShardId, u64)> {
        if self.by_id.len() < 2 {
            return Vec::new();
        }
        let oldest = self.by_id.values().next();
        oldest
            .into_iter()
            .flat_map(|segment| &segment.extents)
            .map(|(group, (_, last))| (*group, *last))
            .collect()
    }

    /// The oldest segment, if it has no entries and is not the only one.
    pub(super) fn unneeded(&self) -> Option<u64> {
        let (id, oldest) = self.by_id.first_key_value()?;
        (self.by_id.len() > 1 && oldest.extents.is_empty()).then_some(*id)
    }
}
