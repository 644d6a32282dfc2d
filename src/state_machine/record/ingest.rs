//! The state of an ingest that has several parts; see `apply::split`.

use oncekey_types::{ByteString, LogIndex, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind};
use crate::retry::Retry;

/// The ingest that is not complete yet; a part of the meta record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct IngestProgress {
    /// The index of the source's state that its parts are from.
    pub(crate) index: LogIndex,
    /// The number of parts that have arrived. Each has a [`PendingIngest`].
    pub(crate) parts: u64,
    /// The [offset](crate::command::Ingest::offset) of the next part.
    pub(crate) offset: u64,
}

/// The number of a part.
pub(crate) struct PendingIngestKey(pub(crate) u64);

/// The work that is deferred until the last part has arrived. Nothing may enter the shard's two queues before the shard
/// owns its users.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PendingIngest {
    pub(crate) retries: Vec<Retry>,
    pub(crate) queued_for_tlog: Vec<UserId>,
    /// The keys of its prekey chunks and receipts, which are deleted if a later export replaces
    /// this one. They may expire between the two, and then nothing would refer to them.
    pub(crate) expiring: Vec<ByteString>,
}

impl BincodeValue for PendingIngest {
    const KIND: Kind = Kind::PendingIngest;
}

impl Key for PendingIngestKey {
    type Value = PendingIngest;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.number(self.0);
    }
}
