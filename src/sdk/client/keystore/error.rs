//! The errors of the key store.

use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase};

/// Why a key store or an export could not be opened, read or changed. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyStoreError {
    /// The store is new. [Create](crate::handshake::Client::create) or
    /// [import](crate::handshake::Client::import) a device.
    #[error("the key store holds no device")]
    NoDevice,
    /// A store holds one device. [Open](crate::handshake::Client::open) it, or use another folder.
    #[error("the key store already holds a device")]
    DeviceExists,
    /// Another task or process has changed the device's state in between. Load it again.
    #[error("the state of the device has changed in the meantime")]
    Stale,
    /// Another version of this library, or another program, has written the store or the export.
    #[error(
        "the key store has version {found}, but this library reads {supported}; open it with the \
         version that wrote it"
    )]
    Version {
        /// The version of the format in the file.
        found: i64,
        /// The newest version that this library reads.
        supported: i64,
    },
    /// The package for Node.js wraps its key store in a format of its own.
    #[error(
        "the folder was created by the package for Node.js; move the device with `backup` and `restore`"
    )]
    PlatformMismatch,
    /// A record cannot be decrypted or parsed.
    #[error("a record of the key store is damaged: {record}")]
    Damaged {
        /// The kind of record, such as `session`; never its content.
        record: &'static str,
    },
    /// The passphrase or key is not the one that the store, or the export, was locked with; or
    /// the lock is damaged, which looks the same.
    #[error("wrong passphrase or key")]
    Locked,
    /// The data key was replaced through another handle on the same file.
    #[error("the passphrase or key of the key store has changed; open it again with the new one")]
    SecretChanged,
    /// The device has [logged out](crate::Messenger::log_out).
    #[error("the key store was erased; open it again for a new device")]
    Erased,
    /// A passphrase must have 1 to 1,024 bytes.
    #[error("a passphrase must have 1 to 1,024 bytes, not {bytes}")]
    Passphrase {
        /// The length of the passphrase in UTF-8.
        bytes: usize,
    },
    /// SQLite or the file system failed. After a failed fsync, every write fails with this error
    /// until the store is opened again.
    #[error("the key store failed")]
    Backend(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The store was open when this process was forked. It stays with the parent.
    #[error(
        "the key store was opened before this process was forked; fork first, and then open it"
    )]
    Forked,
    /// The async runtime has stopped before the transaction could start.
    #[error("the runtime is shutting down")]
    ShuttingDown,
}

impl From<rusqlite::Error> for KeyStoreError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(DatabaseCorrupt | NotADatabase) => Self::Damaged { record: "page of SQLite" },
            _ => Self::Backend(error.into()),
        }
    }
}
