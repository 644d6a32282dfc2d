//! The key store: all keys, sessions and trust decisions of a device, in one SQLite file.
//!
//! Each method is one transaction, which is on disk when the method returns (write-ahead log,
//! `synchronous = FULL`). Tasks and processes may share a file; they take turns. Secrets and pins are
//! sealed under a random data key, which a passphrase or a key kept elsewhere unlocks. An erased secret
//! is overwritten in the file and gone from the log (`secure_delete`, then a checkpoint that truncates the
//! log).
//!
//! Anyone who reads the file learns who the peers are, and how many handshakes there were and when. A file
//! system or a flash translation layer may keep copies of blocks that were overwritten; they hold sealed
//! secrets. A file that is replaced by an older copy of itself opens; see
//! [`Client::discard_prekeys`](crate::Client::discard_prekeys).

pub(crate) mod change;
mod check;
mod device;
pub(crate) mod export;
mod handshake;
mod lock;
mod pin;
mod record;
mod schema;
mod seal;
mod trust;

use std::{
    io,
    path::Path,
    time::{Duration, Instant},
};

use oncekey_types::{DeviceId, UserId, debug_only};
use oncekey_x3dh::Address;
use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, Params, Row, TransactionBehavior};

pub use export::Export;
pub use lock::{Passphrase, StoreKey, Unlock};
pub use record::{KeysErased, MissingPreKey, Peer, Role, Session, SessionId};
pub(crate) use record::{OneTimePreKeyRecord, Started};

use self::seal::Sealer;
pub use crate::machine::DeviceState;

const FILE_NAME: &str = "keystore.sqlite3";
/// How long to wait for another process that holds the file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between attempts where SQLite does not wait by itself.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

/// Why the key store could not do it. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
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

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        Self::Backend(error.into())
    }
}

/// The key store in one SQLite file, or in memory; see the [module](self).
pub struct SqliteKeyStore {
    connection: Mutex<Connection>,
    sealer: Sealer,
    #[cfg(test)]
    pub(crate) crash_at: Mutex<Option<CrashPoint>>,
}

impl SqliteKeyStore {
    /// Opens the store in `folder` with what it was created with, creating both when they are not
    /// there. A passphrase takes a good part of a second.
    pub fn open(folder: impl AsRef<Path>, unlock: &Unlock) -> Result<Self, Error> {
        let folder = folder.as_ref();
        let file = folder.join(FILE_NAME);
        create_private(folder, &file).map_err(|error| Error::Backend(error.into()))?;
        Self::with(Connection::open(file)?, Some(unlock))
    }

    /// A store that is gone when it is dropped.
    pub fn in_memory() -> Result<Self, Error> {
        Self::with(Connection::open_in_memory()?, None)
    }

    /// Locks the store under another passphrase or key. The old one still opens copies of the
    /// file that were made before, and they hold the same identity.
    pub fn change_lock(&self, unlock: &Unlock) -> Result<(), Error> {
        let locked = self.sealer.lock(unlock)?;
        self.write(|db| Ok(db.execute("UPDATE lock SET locked = ?1", [locked])?))?;
        self.empty_log();
        Ok(())
    }

    fn with(mut connection: Connection, unlock: Option<&Unlock>) -> Result<Self, Error> {
        connection.busy_timeout(BUSY_TIMEOUT)?;
        use_write_ahead_log(&connection)?;
        connection.execute_batch(
            "PRAGMA synchronous = FULL;
             PRAGMA foreign_keys = ON;
             PRAGMA temp_store = MEMORY;
             PRAGMA trusted_schema = OFF;",
        )?;
        connection.query_row("PRAGMA secure_delete = ON", [], |_| Ok(()))?;
        let sealer = schema::prepare(&mut connection, unlock)?;
        let store = Self {
            connection: Mutex::new(connection),
            sealer,
            #[cfg(test)]
            crash_at: Mutex::new(None),
        };
        // A crash may have kept it from being emptied.
        store.empty_log();
        Ok(store)
    }

    /// Runs `read` in a transaction, so that all it reads is of the same moment.
    fn read<R>(&self, read: impl FnOnce(Db<'_>) -> Result<R, Error>) -> Result<R, Error> {
        let connection = self.connection.lock();
        let transaction = connection.unchecked_transaction()?;
        read(Db { connection: &transaction, sealer: &self.sealer })
    }

    /// Runs `write` in a transaction that takes the write lock at once. An error undoes it.
    fn write<R>(&self, write: impl FnOnce(Db<'_>) -> Result<R, Error>) -> Result<R, Error> {
        let mut connection = self.connection.lock();
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let result = write(Db { connection: &transaction, sealer: &self.sealer })?;
        #[cfg(test)]
        self.crash(CrashPoint::BeforeCommit)?;
        transaction.commit()?;
        #[cfg(test)]
        self.crash(CrashPoint::AfterCommit)?;
        Ok(result)
    }

    /// Empties the write-ahead log, which may hold older versions of erased secrets. The transaction that
    /// erased them is not undone if this fails; the next checkpoint or start tries again.
    fn empty_log(&self) {
        // The row says whether another process kept the log busy; its next checkpoint will do.
        let emptied =
            self.connection.lock().query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()));
        if let Err(error) = emptied {
            tracing::warn!(%error, "the write-ahead log of the key store was not emptied");
        }
    }
}

debug_only!(SqliteKeyStore {});

/// A connection in a transaction, with what seals its blobs.
#[derive(Clone, Copy)]
struct Db<'a> {
    connection: &'a Connection,
    sealer: &'a Sealer,
}

impl std::ops::Deref for Db<'_> {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.connection
    }
}

impl Db<'_> {
    /// Every row of a query.
    fn rows<T>(
        &self,
        sql: &str,
        parameters: impl Params,
        read: impl FnMut(&Row<'_>) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        self.prepare_cached(sql)?.query_and_then(parameters, read)?.collect()
    }

    /// The only row of a query, if there is one.
    fn row<T>(
        &self,
        sql: &str,
        parameters: impl Params,
        read: impl FnMut(&Row<'_>) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        Ok(self.rows(sql, parameters, read)?.pop())
    }
}

/// Switches a new file to a write-ahead log, and waits for others that do the same.
///
/// The switch reads the file and then writes it. If two connections have read it, each would wait for the other's
/// read lock, so SQLite fails one of them at once, whatever its busy timeout. That one must start again.
fn use_write_ahead_log(connection: &Connection) -> rusqlite::Result<()> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        // Answers with a row ("wal" or, in memory, "memory"), unlike the other settings.
        match connection.query_row("PRAGMA journal_mode = WAL", [], |_| Ok(())) {
            Err(error)
                if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
                    && Instant::now() < deadline =>
            {
                std::thread::sleep(BUSY_PAUSE);
            }
            result => return result,
        }
    }
}

/// Creates folder and file for their owner only. SQLite gives its other files the file's mode.
///
/// A process that closes any descriptor of a file loses all its POSIX locks on that file, also those of SQLite,
/// which keep other processes from changing it at the same time (sqlite.org/howtocorrupt.html, section 2.2). So
/// this opens only a file that it creates, and closes it before another thread can give it to SQLite.
fn create_private(folder: &Path, file: &Path) -> io::Result<()> {
    static CREATING: Mutex<()> = Mutex::new(());
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true);
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
        options.mode(0o600);
        builder.mode(0o700);
    }
    builder.create(folder)?;
    let creating = CREATING.lock();
    match options.open(file) {
        Ok(created) => drop(created),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    drop(creating);
    // A file whose name is lost with the power holds nothing.
    #[cfg(unix)]
    std::fs::File::open(folder)?.sync_all()?;
    Ok(())
}

/// A number as SQLite keeps it; every limit is far below its 63 bits.
fn int(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// A number that was stored by [`int`] or as an id.
fn number<T: TryFrom<i64>>(record: &'static str, stored: i64) -> Result<T, Error> {
    T::try_from(stored).map_err(|_| Error::Damaged { record })
}

/// A blob of a row, borrowed so that no copy of a secret is left behind.
fn blob<'a>(row: &'a Row<'_>, column: usize, record: &'static str) -> Result<&'a [u8], Error> {
    row.get_ref(column)?.as_blob().map_err(|_| Error::Damaged { record })
}

/// The same of a column that may be null.
fn blob_or_null<'a>(
    row: &'a Row<'_>,
    column: usize,
    record: &'static str,
) -> Result<Option<&'a [u8]>, Error> {
    row.get_ref(column)?.as_blob_or_null().map_err(|_| Error::Damaged { record })
}

fn address_of(user: &[u8], device: u32) -> Result<Address, Error> {
    Address::from_bytes(user, DeviceId(device)).map_err(|_| Error::Damaged { record: "address" })
}

fn user_of(row: &Row<'_>, column: usize, record: &'static str) -> Result<UserId, Error> {
    UserId::new(row.get::<_, String>(column)?).map_err(|_| Error::Damaged { record })
}

/// Where tests make a write fail.
#[cfg(test)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CrashPoint {
    BeforeCommit,
    AfterCommit,
}

#[cfg(test)]
mod tests;
