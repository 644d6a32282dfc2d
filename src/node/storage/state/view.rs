//! A consistent view of a shard.
//!
//! A view never blocks a writer for longer than one read. It uses a snapshot of the engine, if the
//! engine supports snapshots. Otherwise it is a *live view*, which reads the current records:
//! before a flush replaces a value, it saves the old value for each live view. A live view expires
//! when its saved values exceed [`REPLACED_MAX_BYTES`].

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::RwLock;

use super::cache::RecordCache;
use super::engine::{ChangeRef, FileCheck, Keyspace, KeyspaceId, Reader};
use super::{EngineError, Record, key};

/// Maximum size of the replaced values of one view.
const REPLACED_MAX_BYTES: usize = 64 << 20;
/// Approximate memory of a replaced value besides its key and the value itself.
const REPLACED_OVERHEAD_BYTES: usize = 96;

/// A consistent, read-only view of a shard.
///
/// # Errors
///
/// Every read can fail like one of a [`ShardStore`](super::ShardStore). On an engine without
/// snapshots, it can also fail with [`EngineError::ViewExpired`].
pub struct ShardView {
    source: Box<dyn Reader>,
    /// Keeps the keyspace from being deleted when a Raft snapshot is installed in its place.
    generation: Arc<Generation>,
    cache: Arc<RecordCache>,
}

impl ShardView {
    pub(super) fn new(generation: Arc<Generation>, cache: Arc<RecordCache>) -> Self {
        let snapshot = generation.keyspace.snapshot();
        let source = snapshot.unwrap_or_else(|| Box::new(generation.live_view()));
        Self { source, generation, cache }
    }

    pub fn header(&self) -> Result<Option<Vec<u8>>, EngineError> {
        self.source.get(key::HEADER)
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.source.get(&key::record(key))
    }

    /// A check for each table of the shard, which must run before the view is dropped. They also
    /// find the damage that reading all records would miss: in filters, in replaced values, and in
    /// blocks that are cached.
    pub fn file_checks(&self) -> Vec<FileCheck> {
        Arc::clone(&self.generation.keyspace).file_checks()
    }

    /// Makes sure that the cache has nothing else for `key` than the `value` that a scrub has read.
    pub fn confirm_cached(&self, key: &[u8], value: &[u8]) {
        self.cache.confirm(self.generation.id, key, value);
    }

    /// The first records with `from <= key` and, if given, `key < to`, up to `limit`. On an engine
    /// without snapshots there may be fewer although more follow, so only an empty result means the
    /// end.
    pub fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Record>, EngineError> {
        let from = key::record(from);
        let to = to.map_or_else(|| key::END.to_vec(), key::record);
        if from >= to {
            return Ok(Vec::new());
        }

        let records = self.source.range(&from, &to, limit)?;
        Ok(records.into_iter().map(|(key, value)| (key::strip(key), value)).collect())
    }
}

/// An open keyspace of a shard.
pub(super) struct Generation {
    pub(super) id: KeyspaceId,
    pub(super) keyspace: Arc<dyn Keyspace>,
    /// The views, if the engine has no snapshots. Write-locked while the keyspace is written, and
    /// read-locked while a view reads. The references are weak, so that an async thread can drop a
    /// view without waiting for a write.
    live_views: RwLock<Vec<Weak<RwLock<Replaced>>>>,
}

impl Generation {
    pub(super) fn new(id: KeyspaceId, keyspace: Arc<dyn Keyspace>) -> Arc<Self> {
        Arc::new(Self { id, keyspace, live_views: RwLock::default() })
    }

    pub(super) fn has_live_views(&self) -> bool {
        self.live_views.read().iter().any(|view| view.strong_count() > 0)
    }

    /// Applies `changes` without changing any view.
    pub(super) fn apply(
        &self,
        changes: &mut dyn Iterator<Item = ChangeRef<'_>>,
    ) -> Result<(), EngineError> {
        let mut views = self.live_views.write();
        views.retain(|view| view.strong_count() > 0);
        if views.is_empty() {
            return self.keyspace.apply(changes);
        }

        let changes: Vec<_> = changes.collect();
        for replaced in views.iter().filter_map(Weak::upgrade) {
            let mut replaced = replaced.write();
            for (key, _) in &changes {
                replaced.keep(&*self.keyspace, key)?;
            }
        }
        self.keyspace.apply(&mut changes.into_iter())
    }

    fn live_view(self: &Arc<Self>) -> LiveView {
        let mut views = self.live_views.write();
        views.retain(|view| view.strong_count() > 0);
        let replaced = Arc::default();
        views.push(Arc::downgrade(&replaced));
        LiveView { generation: Arc::clone(self), replaced }
    }
}

/// The values that were replaced since a view was opened, by key; `None` where there was no record.
#[derive(Default)]
struct Replaced {
    values: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    bytes: usize,
}

impl Replaced {
    /// Stores the value of `key` before it is replaced for the first time.
    fn keep(&mut self, keyspace: &dyn Keyspace, key: &[u8]) -> Result<(), EngineError> {
        if self.is_expired() || self.values.contains_key(key) {
            return Ok(());
        }

        let value = keyspace.get(key)?;
        self.bytes += REPLACED_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Vec::len);
        self.values.insert(key.to_vec(), value);
        if self.is_expired() {
            self.values.clear();
        }
        Ok(())
    }

    fn is_expired(&self) -> bool {
        self.bytes > REPLACED_MAX_BYTES
    }
}

/// Reads the engine, but uses the old values of records that were replaced.
struct LiveView {
    generation: Arc<Generation>,
    replaced: Arc<RwLock<Replaced>>,
}

impl LiveView {
    fn read<T>(
        &self,
        read: impl FnOnce(&Replaced) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let _no_writer = self.generation.live_views.read();
        let replaced = self.replaced.read();
        if replaced.is_expired() {
            return Err(EngineError::ViewExpired);
        }
        read(&replaced)
    }
}

impl Reader for LiveView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.read(|replaced| match replaced.values.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.generation.keyspace.get(key),
        })
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        self.read(|replaced| {
            let mut from = from.to_vec();
            loop {
                let current = self.generation.keyspace.range(&from, to, limit)?;
                // The start of the next read, if the engine has more records.
                let next = current.last().filter(|_| current.len() == limit);
                let next = next.map(|(last, _)| [last.as_slice(), &[0]].concat());
                let end = next.as_deref().unwrap_or(to).to_vec();

                // Undo the changes that were made to this part of the range since the view was
                // opened.
                let mut records: BTreeMap<_, _> =
                    current.into_iter().map(|(key, value)| (key, Some(value))).collect();
                let old = replaced.values.range(from..end);
                records.extend(old.map(|(key, value)| (key.clone(), value.clone())));
                let records = records.into_iter().filter_map(|(key, value)| Some((key, value?)));
                let records: Vec<Record> = records.take(limit).collect();

                match next {
                    // Every record in this part is newer than the view. An empty result would mean
                    // the end, so read on.
                    Some(next) if records.is_empty() => from = next,
                    _ => return Ok(records),
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Engine as _, MemoryState};
    use super::*;

    #[test]
    fn a_view_expires_after_too_many_changes_and_frees_its_memory() {
        let id = KeyspaceId { shard: oncekey_types::ShardId(0), generation: 1 };
        let generation = Generation::new(id, MemoryState::new().mount().open(id).unwrap());
        let value = vec![7; 1 << 20];
        let keys = || (0..64u8).map(|key| vec![key]);
        let write = |value: &[u8]| {
            generation.apply(&mut keys().map(|key| (key, Some(value)))).unwrap();
        };
        write(&value);
        let view = generation.live_view();
        assert_eq!(view.get(&[63]).unwrap().as_ref(), Some(&value));
        write(&[]);
        assert!(matches!(view.get(&[63]), Err(EngineError::ViewExpired)));
        assert!(matches!(view.range(&[], &[64], 1), Err(EngineError::ViewExpired)));
        assert!(view.replaced.read().values.is_empty());
        let new = generation.live_view();
        assert_eq!(new.range(&[], &[64], 99).unwrap().len(), 64);
        // Dropping a view must not wait for a write.
        let writing = generation.live_views.write();
        drop((view, new));
        drop(writing);
        assert!(!generation.has_live_views());
    }
}
