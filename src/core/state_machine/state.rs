//! The storage interface of the state machine.
//!
//! The state machine reads single records through [`StateRead`] and returns its writes as
//! [`Changes`], which the caller must commit in one atomic batch. Snapshots and building
//! an [`IdempotencyIndex`](crate::IdempotencyIndex) need [`StateScan`].

use std::{collections::BTreeMap, ops::Bound};

/// The records of one shard, by key.
pub trait StateRead {
    /// Returns the value of `key`, if there is one.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadFault`] if the storage engine fails.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault>;

    /// Calls `read` with the value of `key`, if there is one. An engine can implement this without
    /// copying the value.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadFault`] if the storage engine fails.
    fn get_with<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, ReadFault> {
        Ok(self.get(key)?.as_deref().map(read))
    }
}

/// The records of one shard, ordered by key.
pub trait StateScan: StateRead {
    /// The first `limit` records with `from <= key < to`, ordered by key.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadFault`] if the storage engine fails.
    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, ReadFault>;
}

/// A key with its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// A range of keys, which includes `start` and excludes `end`.
pub type KeyRange = std::ops::Range<Vec<u8>>;

/// A local failure of the state engine.
#[derive(Debug, thiserror::Error)]
#[error("the state engine failed")]
pub struct ReadFault(#[source] pub Box<dyn std::error::Error + Send + Sync>);

/// Changes to the records of a shard: each is a key with its new value, or with `None` for a
/// deletion. No key occurs twice, and the order is the same on every replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes(pub Vec<(Vec<u8>, Option<Vec<u8>>)>);

/// A state in memory, for tests and tools.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemoryState(BTreeMap<Vec<u8>, Vec<u8>>);

impl MemoryState {
    pub fn commit(&mut self, changes: Changes) {
        for (key, value) in changes.0 {
            match value {
                Some(value) => self.0.insert(key, value),
                None => self.0.remove(&key),
            };
        }
    }

    /// All records, ordered by key.
    pub fn records(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().map(|(key, value)| (key.as_slice(), value.as_slice()))
    }
}

impl FromIterator<Record> for MemoryState {
    fn from_iter<I: IntoIterator<Item = Record>>(records: I) -> Self {
        Self(records.into_iter().collect())
    }
}

impl StateRead for MemoryState {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault> {
        Ok(self.0.get(key).cloned())
    }
}

impl StateScan for MemoryState {
    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, ReadFault> {
        let from_here = self.0.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let records = from_here.take_while(|(key, _)| key.as_slice() < to).take(limit);
        Ok(records.map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}
