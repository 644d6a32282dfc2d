//! The errors of the key store.

/// Why the key store could not do it. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyStoreError {
    #[error("the key store holds no device")]
    NoDevice,
    #[error("the key store already holds a device")]
    DeviceExists,
    /// Another task or process has changed the device's state in between. Load it again.
    #[error("the state of the device has changed in the meantime")]
    Stale,
    #[error("the key store has version {found}, this library reads {supported}")]
    Version { found: i64, supported: i64 },
    #[error("a record of the key store is damaged: {record}")]
    Damaged { record: &'static str },
    /// The passphrase or key is not the one that the store, or the export, was locked with; or
    /// the lock is damaged, which looks the same.
    #[error("wrong passphrase or key")]
    Locked,
    #[error("a passphrase of {bytes} bytes is outside the limits")]
    Passphrase { bytes: usize },
    /// SQLite or the file system failed.
    #[error("the key store failed")]
    Backend(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the runtime shuts down")]
    ShuttingDown,
}

impl From<rusqlite::Error> for KeyStoreError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Backend(error.into())
    }
}
