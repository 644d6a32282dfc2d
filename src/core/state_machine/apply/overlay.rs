//! The state with the uncommitted changes of the current batch.
//!
//! The changes are ordered by when each record was first written, so every replica produces them in
//! the same order. There is no rollback: a command must not write before it is accepted.

use ahash::RandomState;
use indexmap::IndexMap;

use crate::{
    ApplyFault,
    record::{CorruptRecord, Key, Value},
    state::{Changes, StateRead},
};

pub(super) struct Overlay<'a, S> {
    base: &'a S,
    /// `None` for a deleted record.
    changes: IndexMap<Vec<u8>, Option<Vec<u8>>, RandomState>,
    /// A reusable buffer for encoding keys and values.
    scratch: Vec<u8>,
    /// Number of writes and deletions, to check that a refused command made none.
    writes: u64,
}

impl<'a, S: StateRead> Overlay<'a, S> {
    /// Creates an overlay over `base`, and allocates room for changes to this many `records`.
    pub(super) fn new(base: &'a S, records: usize) -> Self {
        Self {
            base,
            changes: IndexMap::with_capacity_and_hasher(records, RandomState::new()),
            scratch: Vec::with_capacity(4096),
            writes: 0,
        }
    }

    pub(super) fn writes(&self) -> u64 {
        self.writes
    }

    /// The value of the record under `key`, if it exists.
    pub(super) fn read<K: Key>(&mut self, key: &K) -> Result<Option<K::Value>, ApplyFault> {
        self.read_with(key, K::Value::from_bytes)
    }

    /// Like [`read`](Self::read), for callers that `decode` only a part of the value.
    pub(super) fn read_with<T>(
        &mut self,
        key: &impl Key,
        decode: impl FnOnce(&[u8]) -> Result<T, CorruptRecord>,
    ) -> Result<Option<T>, ApplyFault> {
        self.encode_key(key);
        let decoded = match self.changes.get(&self.scratch) {
            Some(changed) => changed.as_deref().map(decode),
            None => self.base.get_with(&self.scratch, decode)?,
        };
        Ok(decoded.transpose()?)
    }

    pub(super) fn write<K: Key>(&mut self, key: &K, value: &K::Value) {
        self.scratch.clear();
        value.append_to(&mut self.scratch);
        self.change(key, Some(self.scratch.clone()));
    }

    /// Writes an already encoded record, which the caller must have validated.
    pub(super) fn write_raw(&mut self, key: &[u8], value: &[u8]) {
        self.changes.insert(key.to_vec(), Some(value.to_vec()));
        self.writes += 1;
    }

    pub(super) fn delete(&mut self, key: &impl Key) {
        self.change(key, None);
    }

    pub(super) fn delete_raw(&mut self, key: Vec<u8>) {
        self.changes.insert(key, None);
        self.writes += 1;
    }

    pub(super) fn into_changes(self) -> Changes {
        Changes(self.changes.into_iter().collect())
    }

    fn change(&mut self, key: &impl Key, value: Option<Vec<u8>>) {
        self.encode_key(key);
        self.changes.insert(self.scratch.clone(), value);
        self.writes += 1;
    }

    fn encode_key(&mut self, key: &impl Key) {
        self.scratch.clear();
        key.append_to(&mut self.scratch);
    }
}
