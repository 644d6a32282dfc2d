//! How the log reports that a request is durable, or why it is not.

use std::io;
use std::sync::Arc;

use super::segment;

/// Called once when a request is durable or has failed. Runs on the committer thread, or on the
/// caller's when the log refuses the request. Must not block.
pub type Done = Box<dyn FnOnce(Result<(), WalFault>) + Send>;

/// Why the log cannot be opened or read, or a request failed. Except for
/// [`Refused`](Self::Refused), the node must stop.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WalFault {
    #[error("no space left while {action} {file}: free some space, then start the node again")]
    DiskFull { action: &'static str, file: String },
    #[error("the log failed while {action} {file}: {source}")]
    Io { action: &'static str, file: String, source: Arc<io::Error> },
    /// Acknowledged data is damaged or missing. The node must not vote again: it may have lost a
    /// vote or an entry that it has confirmed.
    #[error(
        "the log is damaged in segment {segment:016x} at byte {offset}: {what}; this node must not \
         vote under its old id: replace it"
    )]
    Damaged { segment: u64, offset: u64, what: &'static str },
    #[error(
        "segment {segment:016x} has format {found}, this build supports format {}",
        segment::FORMAT_VERSION
    )]
    Format { segment: u64, found: u32 },
    #[error("the log has been shut down")]
    Closed,
    /// A [`Done`] panicked. The log stops, because the state of the node is unknown.
    #[error("a callback of the log panicked")]
    Panicked,
    /// The request is invalid. The log is unchanged and accepts further requests.
    #[error("the log refused an invalid request: {0}")]
    Refused(&'static str),
}

impl WalFault {
    pub(super) fn of(action: &'static str, file: &impl ToString, source: io::Error) -> Self {
        let file = file.to_string();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::DiskFull { action, file }
            }
            _ => Self::Io { action, file, source: Arc::new(source) },
        }
    }
}
