//! What the log knows about one group, apart from the payloads of its entries. The committer writes
//! this state into the header of each new segment, and recovery rebuilds it from the records.

use std::ops::Range;

use bytes::Bytes;

use super::record::Record;

/// The state of a group at the time when the log was opened.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecoveredGroup {
    pub vote: Option<Bytes>,
    /// A committed position; may be older than the last one that was saved.
    pub committed: Option<Bytes>,
    /// The last purged index, and the opaque *marker* that the caller has stored with that purge.
    pub purged: Option<(u64, Bytes)>,
    /// Indexes of the first and the last entry, if there are any.
    pub entries: Option<(u64, u64)>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct GroupState {
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
    pub(super) purged: Option<(u64, Bytes)>,
    /// Indexes of the entries. The next entry must have the index `end`; if there are neither
    /// entries nor a purge, it may have any index.
    pub(super) entries: Range<u64>,
}

impl GroupState {
    pub(super) fn entry_count(&self) -> u64 {
        self.entries.end - self.entries.start
    }

    /// Whether the next entry may have this index.
    pub(super) fn accepts(&self, index: u64) -> bool {
        index == self.entries.end || (self.entries.is_empty() && self.purged.is_none())
    }

    /// Applies a record. Returns an error if it does not fit the state.
    pub(super) fn apply(&mut self, record: &Record) -> Result<(), &'static str> {
        match record {
            Record::Entry { index, .. } => self.append(*index, 1)?,
            Record::Rewrite { index, .. } if self.entries.contains(index) => {}
            Record::Rewrite { .. } => return Err("a rewritten entry does not exist"),
            Record::Vote(vote) => self.vote = Some(vote.clone()),
            Record::Committed(committed) => self.committed = Some(committed.clone()),
            Record::Truncate { from } => self.truncate(*from),
            Record::Purge { upto, marker } => self.purge(*upto, marker.clone()),
        }
        Ok(())
    }

    pub(super) fn append(&mut self, first: u64, count: u64) -> Result<(), &'static str> {
        if !self.accepts(first) {
            return Err("an entry does not follow the last one of its group");
        }
        let end = first.checked_add(count).ok_or("an index is too high")?;

        if self.entries.is_empty() {
            self.entries.start = first;
        }
        self.entries.end = end;
        Ok(())
    }

    pub(super) fn truncate(&mut self, from: u64) {
        self.entries.end = self.entries.end.min(from.max(self.entries.start));
    }

    /// Deletes the entries up to and including `upto`. Ignores a purge below an earlier one.
    pub(super) fn purge(&mut self, upto: u64, marker: Bytes) {
        if self.purged.as_ref().is_some_and(|(purged, _)| *purged > upto) {
            return;
        }

        self.purged = Some((upto, marker));
        self.entries.start = self.entries.start.max(upto.saturating_add(1));
        self.entries.end = self.entries.end.max(self.entries.start);
    }

    pub(super) fn recovered(&self) -> RecoveredGroup {
        RecoveredGroup {
            vote: self.vote.clone(),
            committed: self.committed.clone(),
            purged: self.purged.clone(),
            entries: (!self.entries.is_empty()).then(|| (self.entries.start, self.entries.end - 1)),
        }
    }
}
