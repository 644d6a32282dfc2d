//! Finds the current keyspace of a shard when the shard is opened.
//!
//! Each Raft snapshot is written to a keyspace of its own, so a crash can leave several. The
//! *header*, which names the last applied log entry, is written after a snapshot's records. So a
//! keyspace with a header is complete.

use std::sync::Arc;

use oncekey_types::ShardId;

use super::engine::{Engine, Keyspace, KeyspaceId};
use super::view::Generation;
use super::{EngineError, key};

/// The keyspaces of a shard after a start.
pub(super) struct Recovered {
    pub(super) current: Arc<Generation>,
    pub(super) header: Option<Vec<u8>>,
    /// A number that is higher than every generation and every value of [`key::INSTALLED`].
    pub(super) next_number: u64,
    /// The keyspaces that cannot be opened, each with the reason.
    pub(super) damaged: Vec<(KeyspaceId, EngineError)>,
}

/// A keyspace with a complete state, which may be the empty one.
struct Candidate {
    id: KeyspaceId,
    keyspace: Arc<dyn Keyspace>,
    header: Option<Vec<u8>>,
    installed: u64,
}

/// Opens the newest complete state of `shard` that can be read, or else an empty one. Deletes older
/// states and unfinished snapshots, but nothing that is damaged.
pub(super) fn recover(engine: &dyn Engine, shard: ShardId) -> Result<Recovered, EngineError> {
    let mut candidates = Vec::new();
    let mut damaged = Vec::new();
    let mut highest = 0;
    for id in engine.keyspaces()?.into_iter().filter(|id| id.shard == shard) {
        highest = highest.max(id.generation);
        match Candidate::open(engine, id) {
            Ok(Some(candidate)) => candidates.push(candidate),
            Ok(None) => engine.delete(id)?,
            Err(error @ EngineError::Damaged(_)) => damaged.push((id, error)),
            Err(error) => return Err(error),
        }
    }

    // The state that was installed last wins, and any state wins over an empty keyspace.
    candidates.sort_by_key(|candidate| (candidate.header.is_some(), candidate.installed));
    let Candidate { id, keyspace, header, installed } = match candidates.pop() {
        Some(newest) => newest,
        None => {
            let id = KeyspaceId { shard, generation: highest + 1 };
            Candidate { id, keyspace: engine.open(id)?, header: None, installed: 0 }
        }
    };

    // Unsynced writes of the last process may be visible here. They must become durable before the
    // older states are deleted, and before the log is purged up to the header.
    keyspace.checkpoint()?;
    for older in candidates {
        drop(older.keyspace);
        engine.delete(older.id)?;
    }

    let next_number = highest.max(id.generation).max(installed) + 1;
    Ok(Recovered { current: Generation::new(id, keyspace), header, next_number, damaged })
}

impl Candidate {
    /// Opens the keyspace `id`. Returns `None` if it has records but no header, which makes it a
    /// snapshot that was never installed.
    fn open(engine: &dyn Engine, id: KeyspaceId) -> Result<Option<Self>, EngineError> {
        let keyspace = engine.open(id)?;
        let header = keyspace.get(key::HEADER)?;
        if header.is_none() && !keyspace.keys(&[], key::END, 1)?.is_empty() {
            return Ok(None);
        }

        let installed = keyspace.get(key::INSTALLED)?.and_then(|bytes| bytes.try_into().ok());
        let installed = installed.map_or(0, u64::from_be_bytes);
        Ok(Some(Self { id, keyspace, header, installed }))
    }
}
