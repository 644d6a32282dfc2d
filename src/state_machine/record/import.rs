//! The state of an import that has several parts; see `apply::split`.

use oncekey_types::{ByteString, LogIndex, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind};
use crate::retry::Retry;

/// The import that is not complete yet; a part of the meta record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ImportProgress {
    /// The index of the source's state that its parts are from.
    pub(crate) index: LogIndex,
    /// The number of parts that have arrived. Each has a [`PendingImport`].
    pub(crate) parts: u64,
    /// The [offset](crate::command::Import::offset) of the next part.
    pub(crate) offset: u64,
}

/// The number of a part.
pub(crate) struct PendingImportKey(pub(crate) u64);

/// What a part leaves to do. Nothing may enter the shard's two queues before the shard owns its users.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PendingImport {
    pub(crate) retries: Vec<Retry>,
    pub(crate) queued_for_tlog: Vec<UserId>,
    /// The keys of its chunks of one-time prekeys, which are deleted if a later export replaces this one. A chunk may
    /// expire with a retry between the two, and then nothing would refer to it.
    pub(crate) chunks: Vec<ByteString>,
}

impl BincodeValue for PendingImport {
    const KIND: Kind = Kind::PendingImport;
}

impl Key for PendingImportKey {
    type Value = PendingImport;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.number(self.0);
    }
}
