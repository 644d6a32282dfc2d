//! A consistent view of a shard.
//!
//! A view never blocks a writer for longer than one read. If the engine has no snapshots, a flush
//! stores the old values for each view before it replaces them. A view expires when they exceed
//! [`REPLACED_MAX_BYTES`].

use std::collections::BTreeMap;
use std::sync::Arc;

use oncekey_types::ShardId;
use parking_lot::RwLock;

use super::engine::{ChangeRef, Engine, Reader};
use super::key::{self, Generation};
use super::{EngineError, Record};

/// Maximum size of the replaced values of one view.
const REPLACED_MAX_BYTES: usize = 64 << 20;
/// Approximate memory of a replaced value besides its key and the value itself.
const REPLACED_OVERHEAD_BYTES: usize = 96;

/// A consistent, read-only view of a shard. Reading can fail with [`EngineError::ViewExpired`], or
/// any error of the engine.
pub struct ShardView {
    id: ShardId,
    generation: Generation,
    source: Box<dyn Reader + Send + Sync>,
}

impl ShardView {
    pub(super) fn new(
        engine: &Arc<dyn Engine>,
        views: &Arc<Views>,
        id: ShardId,
        generation: Generation,
    ) -> Self {
        let source = engine.snapshot().unwrap_or_else(|| Box::new(views.open(engine.clone())));
        Self { id, generation, source }
    }

    pub fn header(&self) -> Result<Option<Vec<u8>>, EngineError> {
        self.source.get(&key::header(self.id))
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.source.get(&key::record(self.id, self.generation, key))
    }

    /// The first `limit` records with `from <= key` and, if given, `key < to`.
    pub fn range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Record>, EngineError> {
        let (id, generation) = (self.id, self.generation);
        let from = key::record(id, generation, from);
        let to = to.map_or_else(|| key::end(id, generation), |to| key::record(id, generation, to));
        if from >= to {
            return Ok(Vec::new());
        }
        let records = self.source.range(&from, &to, limit)?;
        Ok(records.into_iter().map(|(key, value)| (key::strip(key), value)).collect())
    }
}

/// The open views of a shard whose engine has no snapshots.
#[derive(Default)]
pub(super) struct Views {
    /// By number. Write-locked while the engine is written, read-locked while a view reads.
    open: RwLock<BTreeMap<u64, Replaced>>,
}

impl Views {
    pub(super) fn is_empty(&self) -> bool {
        self.open.read().is_empty()
    }

    /// Applies `changes` to `engine` without changing any view.
    pub(super) fn apply(
        &self,
        engine: &dyn Engine,
        changes: &mut dyn Iterator<Item = ChangeRef<'_>>,
    ) -> Result<(), EngineError> {
        let mut open = self.open.write();
        if open.is_empty() {
            return engine.apply(changes);
        }
        let changes: Vec<_> = changes.collect();
        for replaced in open.values_mut() {
            for (key, _) in &changes {
                replaced.keep(engine, key)?;
            }
        }
        engine.apply(&mut changes.into_iter())
    }

    fn open(self: &Arc<Self>, engine: Arc<dyn Engine>) -> LiveView {
        let mut open = self.open.write();
        let number = open.last_key_value().map_or(0, |(last, _)| last + 1);
        open.insert(number, Replaced::default());
        LiveView { engine, views: self.clone(), number }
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
    fn keep(&mut self, engine: &dyn Engine, key: &[u8]) -> Result<(), EngineError> {
        if self.is_expired() || self.values.contains_key(key) {
            return Ok(());
        }
        let value = engine.get(key)?;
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
    engine: Arc<dyn Engine>,
    views: Arc<Views>,
    number: u64,
}

impl LiveView {
    fn read<T>(
        &self,
        read: impl FnOnce(&Replaced) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        match self.views.open.read().get(&self.number) {
            Some(replaced) if !replaced.is_expired() => read(replaced),
            _ => Err(EngineError::ViewExpired),
        }
    }
}

impl Reader for LiveView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.read(|replaced| match replaced.values.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.engine.get(key),
        })
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, EngineError> {
        self.read(|replaced| {
            let mut from = from.to_vec();
            loop {
                let current = self.engine.range(&from, to, limit)?;
                // The start of the next read, if the engine has more records.
                let next = current.last().filter(|_| current.len() == limit);
                let next = next.map(|(last, _)| [last.as_slice(), &[0]].concat());
                let end = next.as_deref().unwrap_or(to).to_vec();
                let mut records: BTreeMap<_, _> =
                    current.into_iter().map(|(key, value)| (key, Some(value))).collect();
                let old = replaced.values.range(from..end);
                records.extend(old.map(|(key, value)| (key.clone(), value.clone())));
                let records = records.into_iter().filter_map(|(key, value)| Some((key, value?)));
                let records: Vec<Record> = records.take(limit).collect();
                match next {
                    // All of these records are newer than the view.
                    Some(next) if records.is_empty() => from = next,
                    _ => return Ok(records),
                }
            }
        })
    }
}

impl Drop for LiveView {
    fn drop(&mut self) {
        self.views.open.write().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::super::MemoryState;
    use super::*;

    #[test]
    fn a_view_expires_after_too_many_changes_and_frees_its_memory() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryState::new().mount());
        let views = Arc::new(Views::default());
        let value = vec![7; 1 << 20];
        let keys = || (0..64u8).map(|key| vec![key]);
        let write = |value: &[u8]| {
            views.apply(&*engine, &mut keys().map(|key| (key, Some(value)))).unwrap();
        };
        write(&value);
        let view = views.open(engine.clone());
        assert_eq!(view.get(&[63]).unwrap().as_ref(), Some(&value));
        write(&[]);
        assert!(matches!(view.get(&[63]), Err(EngineError::ViewExpired)));
        assert!(matches!(view.range(&[], &[64], 1), Err(EngineError::ViewExpired)));
        assert!(views.open.read().values().all(|replaced| replaced.values.is_empty()));
        let new = views.open(engine.clone());
        assert_eq!(new.range(&[], &[64], 99).unwrap().len(), 64);
        drop((view, new));
        assert!(views.is_empty());
    }
}
