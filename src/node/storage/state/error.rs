//! Why the state cannot be opened, read or written.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::kind::EngineKind;

/// An error of the state. The node must stop, unless the variant says otherwise.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    #[error("cannot access the state in {}: {error}", .path.display())]
    Io { path: PathBuf, error: Arc<io::Error> },
    #[error("{engine} failed while {action}: {message}")]
    Engine { engine: EngineKind, action: &'static str, message: String },
    #[error(
        "the state in {} belongs to the engine {found}, but {configured} is configured: set engine \
         = \"{found}\", or wipe the data directory and let the node join again under a new node id",
        .dir.display()
    )]
    EngineMismatch { dir: PathBuf, found: &'static str, configured: EngineKind },
    /// The view is too old for an engine without snapshots. The caller can open a new one.
    #[error("the view of the state has expired: too much has changed since it was opened")]
    ViewExpired,
    /// See [`ShardStore::read_cached`](super::ShardStore::read_cached).
    #[error("the record is not in memory")]
    NotCached,
    /// The files of one shard do not contain what was written to them. A snapshot can replace its
    /// state.
    #[error("{0}")]
    Damaged(String),
}

impl EngineError {
    pub(super) fn io(path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io { path: path.to_owned(), error: Arc::new(error) }
    }
}
