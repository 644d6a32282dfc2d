//! Why the state cannot be opened, read or written.

use std::io;
use std::path::PathBuf;

use super::key::FORMAT_VERSION;
use super::kind::EngineKind;

/// An error of the state. Except for [`ViewExpired`](Self::ViewExpired) and
/// [`NotCached`](Self::NotCached), the node must stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    #[error("cannot access the state in {}: {source}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{engine} failed while {action}: {message}")]
    Engine { engine: EngineKind, action: &'static str, message: String },
    #[error(
        "the state in {} belongs to the engine {found}, but {configured} is configured: set engine \
         = \"{found}\", or wipe the data directory and let the node join again under a new node id",
        .dir.display()
    )]
    OtherEngine { dir: PathBuf, found: &'static str, configured: EngineKind },
    #[error("the state has format {0}, this build supports format {FORMAT_VERSION}")]
    Format(u32),
    #[error("an earlier flush of the state failed")]
    FlushFailed,
    /// The view is too old for an engine without snapshots. The caller can open a new one.
    #[error("the view of the state has expired: too much has changed since it was opened")]
    ViewExpired,
    /// See [`ShardStore::read_cached`](super::ShardStore::read_cached).
    #[error("the record is not in memory")]
    NotCached,
    #[error("the state is damaged: {0}")]
    Damaged(&'static str),
}
