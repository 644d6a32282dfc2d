//! Adapts the state engine to the state machine of `oncekey-state-machine`.

use std::cell::RefCell;

use ahash::HashSet;
use oncekey_state_machine::{
    Kind, VerifiedScan,
    state::{ReadFault, Record, StateRead, StateScan},
};
use oncekey_storage::state::{EngineError, ShardReader, ShardStore, ShardView, TINY_KIND};

use crate::{
    environment::fault::BoxError,
    replication::codec::{StateHeader, decode_header},
};

const _: () = assert!(Kind::UsedKey as u8 == TINY_KIND, "the engine must know the used keys");

/// Lets the state machine read from a [`ShardReader`] or a [`ShardView`].
pub(crate) struct Records<'a, R>(pub(crate) &'a R);

impl StateRead for Records<'_, ShardReader<'_>> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault> {
        self.0.get(key).map_err(read_fault)
    }

    fn get_with<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, ReadFault> {
        self.0.get_with(key, read).map_err(read_fault)
    }
}

/// The keys that were looked up in vain since the last commit.
///
/// A publish looks for each of its keys among the used ones, and then stores it there. The checksum
/// needs the old value of every changed record, and would search all tables a second time.
#[derive(Default)]
pub(crate) struct Misses(RefCell<HashSet<Vec<u8>>>);

impl Misses {
    /// Reads from `records`, but never looks twice for one that is missing.
    pub(crate) fn skipped_in(&self, records: impl StateRead) -> impl StateRead {
        SkipMisses { records, misses: self }
    }
}

struct SkipMisses<'a, S> {
    records: S,
    misses: &'a Misses,
}

impl<S: StateRead> StateRead for SkipMisses<'_, S> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault> {
        self.get_with(key, <[u8]>::to_vec)
    }

    fn get_with<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, ReadFault> {
        if self.misses.0.borrow().contains(key) {
            return Ok(None);
        }

        let found = self.records.get_with(key, read)?;
        if found.is_none() {
            self.misses.0.borrow_mut().insert(key.to_vec());
        }
        Ok(found)
    }
}

impl StateRead for Records<'_, ShardView> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault> {
        self.0.get(key).map_err(read_fault)
    }
}

impl StateScan for Records<'_, ShardView> {
    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Record>, ReadFault> {
        self.0.range(from, Some(to), limit).map_err(read_fault)
    }
}

fn read_fault(error: EngineError) -> ReadFault {
    ReadFault(Box::new(error))
}

/// The header of `store`; the default one if there is no state yet.
pub(crate) fn read_header(store: &ShardStore) -> Result<StateHeader, BoxError> {
    Ok(store.header().map(|bytes| decode_header(&bytes)).transpose()?.unwrap_or_default())
}

/// Like [`read_header`], from a `view`. Blocks.
pub(crate) fn view_header(view: &ShardView) -> Result<StateHeader, BoxError> {
    Ok(view.header()?.map(|bytes| decode_header(&bytes)).transpose()?.unwrap_or_default())
}

/// Reads all records of `view`, and fails unless they match the checksum in its header. Blocks.
pub(crate) fn verify(view: &ShardView) -> Result<(), BoxError> {
    match view_header(view)?.checksum_at() {
        Some(expected) => Ok(VerifiedScan::new(expected.checksum).finish(&Records(view))?),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    struct Counted<'a>(&'a Cell<u32>);

    impl StateRead for Counted<'_> {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault> {
            self.0.set(self.0.get() + 1);
            Ok((key == b"stored").then(|| vec![7]))
        }
    }

    #[test]
    fn a_missing_record_is_looked_up_once() {
        let misses = Misses::default();
        let lookups = Cell::new(0);
        for expected in [2, 3] {
            let records = misses.skipped_in(Counted(&lookups));
            assert_eq!(records.get(b"missing").unwrap(), None);
            assert_eq!(records.get(b"stored").unwrap(), Some(vec![7]));
            assert_eq!(lookups.get(), expected);
        }
    }
}
