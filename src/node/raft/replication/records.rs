//! Adapts the state engine to the state machine of `oncekey-state-machine`.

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
