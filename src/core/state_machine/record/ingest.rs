//! The progress of an *ingest*, in which the target of a split receives users from the source
//! shard. An ingest can span several log entries, called parts (see `apply::split`).

use oncekey_types::{ByteString, LogIndex, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind};
use crate::retry::Retry;

/// The progress of an unfinished ingest. It is stored in the meta record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct IngestProgress {
    /// The log index at which the source's state was exported. All parts must come from that state.
    pub(crate) index: LogIndex,
    /// The number of parts that have arrived. Each has a [`PendingIngest`].
    pub(crate) parts: u64,
    /// The [offset](crate::command::Ingest::offset) of the next part.
    pub(crate) offset: u64,
}

/// The number of a part.
pub(crate) struct PendingIngestKey(pub(crate) u64);

/// The work of one part that is deferred until the last part has arrived. Nothing about a user may
/// enter the idempotency queue or the transparency log's queue before the shard owns that user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PendingIngest {
    pub(crate) retries: Vec<Retry>,
    pub(crate) queued_for_tlog: Vec<UserId>,
    /// The storage keys of the part's prekey chunks. If the source starts again with a newer
    /// export, we delete these records. They may have expired in the source in the meantime, so
    /// that the newer export lacks them, and then nothing else would ever delete them here.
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
