//! Opens the file, and runs transactions on it.

use std::{path::Path, time::Duration};

use oncekey_trust::protocol::Time;
use oncekey_types::{TimestampMs, debug_only};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rusqlite::{Connection, ErrorCode, config::DbConfig};

use super::{
    KeyStoreError, StoreSecret,
    clock::{self, StoredClock},
    db::Db,
    durability::{self, Durability},
    reseal::{self, SEALED_COLUMNS},
    schema::{self, MIGRATIONS, Migrations, Unlocked},
    seal::Sealer,
};
use crate::platform::{Process, create_private};

pub(super) const FILE_NAME: &str = "keystore.sqlite3";
/// The package for Node.js keeps its keys in this subfolder. Creating a store next to it would give
/// the device a second identity.
const STORE_OF_NODE_JS: &str = "keystore";
/// How long to wait for another process that holds the file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between attempts where SQLite does not wait by itself.
const BUSY_PAUSE: Duration = Duration::from_millis(5);
/// Enough for all statements of a conversation, so that none is compiled twice.
const STATEMENTS_CACHED: usize = 128;

/// The key store: all keys, sessions and trust decisions of a device, in one SQLite file.
///
/// Each method is one transaction, which is on disk when the method returns (write-ahead log,
/// `synchronous = FULL`). Tasks and processes may share a file; they take turns. Secrets and pins
/// are sealed under a random data key, which a passphrase or a key kept elsewhere unlocks. An
/// erased secret is overwritten in the file and gone from the log (`secure_delete`, then a
/// checkpoint that truncates the log).
///
/// The names and keys of peers are encrypted too. Anyone who reads the file learns this device's
/// address, how many peers it has, and when it has exchanged handshakes and messages with each.
/// Erased secrets can survive in encrypted form: a file system or a flash translation layer may
/// keep copies of overwritten blocks, and in rare cases SQLite leaves a copy of a row that it has
/// moved. The store cannot tell by itself that its file was replaced by an older copy; see
/// [`Client::discard_prekeys`](crate::handshake::Client::discard_prekeys).
pub struct SqliteKeyStore {
    /// None once the store is closed.
    connection: Mutex<Option<Connection>>,
    opener: Process,
    /// Lock this only while holding the lock of `connection`.
    unlocked: Mutex<Unlocked>,
    pub(super) clock: Mutex<StoredClock>,
    /// Whether an fsync has failed, so that a commit may be visible but not on disk.
    has_sync_failed: Mutex<bool>,
    #[cfg(test)]
    pub(crate) crash_at: Mutex<Option<CrashPoint>>,
    /// How many transactions pass `crash_at` before one fails.
    #[cfg(test)]
    pub(super) spared: Mutex<usize>,
    /// The durability of each transaction that has written something.
    #[cfg(test)]
    pub(crate) commits: Mutex<Vec<Durability>>,
}

impl SqliteKeyStore {
    /// Opens the store in `folder` with the `secret` that it was created with. Creates the folder
    /// and the store if they do not exist. A passphrase takes a good part of a second.
    ///
    /// # Errors
    ///
    /// * [`KeyStoreError::Locked`] if `secret` is wrong.
    /// * [`KeyStoreError::Version`] if this library cannot read the file's version.
    /// * [`KeyStoreError::PlatformMismatch`] if the package for Node.js has created the folder.
    /// * [`KeyStoreError::Damaged`] or [`KeyStoreError::Backend`] if the file is corrupt or cannot
    ///   be accessed.
    pub fn open(folder: impl AsRef<Path>, secret: &StoreSecret) -> Result<Self, KeyStoreError> {
        let folder = folder.as_ref();
        if folder.join(STORE_OF_NODE_JS).is_dir() {
            return Err(KeyStoreError::PlatformMismatch);
        }

        let file = folder.join(FILE_NAME);
        create_private(folder, &file).map_err(|error| KeyStoreError::Backend(error.into()))?;
        Self::with(Connection::open(file)?, Some(secret), MIGRATIONS)
    }

    /// A store that is gone when it is dropped.
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::Backend`] if SQLite cannot create the database.
    pub fn in_memory() -> Result<Self, KeyStoreError> {
        Self::with(Connection::open_in_memory()?, None, MIGRATIONS)
    }

    /// Locks the store under another passphrase or key, and encrypts everything under a new data
    /// key. So whoever can open an earlier copy of the file cannot open later ones. Other handles
    /// on the file fail with [`KeyStoreError::SecretChanged`] from then on.
    ///
    /// # Errors
    ///
    /// [`KeyStoreError::Damaged`] if a record cannot be decrypted, or [`KeyStoreError::Backend`] if
    /// the file cannot be written. The old secret then stays valid.
    pub fn change_secret(&self, secret: &StoreSecret) -> Result<(), KeyStoreError> {
        let sealer = Sealer::generate();
        let locked = sealer.lock(secret)?;
        self.replace_data_key(sealer, locked)?;
        self.truncate_wal();
        Ok(())
    }

    /// Fails in the child of a `fork`. Call it before waiting for a lock or a thread, because the
    /// child would wait forever.
    pub(crate) fn check_process(&self) -> Result<(), KeyStoreError> {
        if self.opener.is_current() { Ok(()) } else { Err(KeyStoreError::Forked) }
    }

    /// Waits for a running transaction, and releases all locks on the files, even if other tasks
    /// still have the store.
    pub(crate) fn close(&self) {
        *self.connection.lock() = None;
    }

    pub(super) fn connection(&self) -> Result<MappedMutexGuard<'_, Connection>, KeyStoreError> {
        self.check_process()?;
        MutexGuard::try_map(self.connection.lock(), Option::as_mut)
            .map_err(|_| KeyStoreError::ShuttingDown)
    }

    fn replace_data_key(&self, sealer: Sealer, locked: Vec<u8>) -> Result<(), KeyStoreError> {
        let mut connection = self.connection()?;
        let mut unlocked = self.unlocked.lock();
        let transaction = Durability::Synced.begin(&mut connection)?;
        let db = unlocked.db(&transaction)?;

        for column in SEALED_COLUMNS {
            column.rewrite(db, &sealer, Ok)?;
        }
        reseal::hide_again(db, Some(&db.sealer.hider), &sealer.hider)?;
        db.execute("INSERT OR REPLACE INTO lock (only, locked) VALUES (1, ?1)", [&locked])?;
        #[cfg(test)]
        self.crash(CrashPoint::BeforeCommit)?;
        transaction.commit()?;

        unlocked.sealer = sealer;
        unlocked.locked = Some(locked);
        Ok(())
    }

    /// Configures a new connection, then creates or migrates the schema and unlocks the data key.
    pub(super) fn with(
        mut connection: Connection,
        secret: Option<&StoreSecret>,
        migrations: Migrations<'_>,
    ) -> Result<Self, KeyStoreError> {
        connection.busy_timeout(BUSY_TIMEOUT)?;
        // On Apple's systems, a plain fsync leaves the data in the cache of the drive. Other
        // systems ignore this.
        connection.execute_batch("PRAGMA fullfsync = ON")?;
        connection.set_prepared_statement_cache_capacity(STATEMENTS_CACHED);
        // Otherwise SQLite compiles some cached statements again for each new value of a parameter.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        use_write_ahead_log(&connection)?;
        connection.execute_batch(
            "PRAGMA synchronous = FULL;
             PRAGMA foreign_keys = OFF;
             PRAGMA temp_store = MEMORY;
             PRAGMA trusted_schema = OFF;",
        )?;
        connection.query_row("PRAGMA secure_delete = ON", [], |_| Ok(()))?;

        // Foreign keys stay off during migrations, which may rebuild tables.
        let unlocked = schema::prepare(&mut connection, secret, migrations)?;
        connection.execute_batch("PRAGMA foreign_keys = ON")?;
        if let Err(error) = schema::vacuum_if_migrated(&connection) {
            tracing::warn!(%error, "the key store has old rows in unused space until it is next opened");
        }

        let store = Self {
            connection: Mutex::new(Some(connection)),
            opener: Process::current(),
            unlocked: Mutex::new(unlocked),
            clock: Mutex::default(),
            has_sync_failed: Mutex::new(false),
            #[cfg(test)]
            crash_at: Mutex::new(None),
            #[cfg(test)]
            spared: Mutex::new(0),
            #[cfg(test)]
            commits: Mutex::default(),
        };
        *store.clock.lock() = store.read(StoredClock::load)?;

        // After a crash, the write-ahead log may still hold erased secrets, or an unsynced commit.
        durability::checkpoint(&*store.connection()?)?;
        Ok(store)
    }

    /// Reads the device's clock, and compares it with the time of the `servers`. It does not wait
    /// for the disk.
    pub(crate) fn read_clock(
        &self,
        device: impl FnOnce() -> TimestampMs,
        servers: Option<TimestampMs>,
    ) -> Time {
        // The lock comes first, so that the readings of concurrent tasks stay in order.
        let mut clock = self.clock.lock();
        clock.advance(device(), servers)
    }

    /// The time as of the last [reading](Self::read_clock).
    pub(crate) fn time(&self) -> Time {
        self.clock.lock().state.time()
    }

    /// Runs `read` in a transaction, so that it sees a consistent snapshot.
    pub(super) fn read<R>(
        &self,
        read: impl FnOnce(Db<'_>) -> Result<R, KeyStoreError>,
    ) -> Result<R, KeyStoreError> {
        let connection = self.connection()?;
        let transaction = connection.unchecked_transaction()?;
        read(self.unlocked.lock().db(&transaction)?)
    }

    /// Runs `write` in a transaction that takes the write lock at once. An error undoes it.
    pub(super) fn write<R>(
        &self,
        write: impl FnOnce(Db<'_>) -> Result<R, KeyStoreError>,
    ) -> Result<R, KeyStoreError> {
        self.write_with(Durability::Synced, write)
    }

    /// Like [`write`](Self::write), with at least the given `durability`. The transaction also
    /// applies a pending correction of the clock, and saves the clock if anything was written.
    pub(super) fn write_with<R>(
        &self,
        mut durability: Durability,
        write: impl FnOnce(Db<'_>) -> Result<R, KeyStoreError>,
    ) -> Result<R, KeyStoreError> {
        let mut connection = self.connection()?;
        // A repeated call would find its work done, and could return an envelope whose ratchet is
        // not on disk. A second fsync on this connection would prove nothing.
        if *self.has_sync_failed.lock() {
            return Err(KeyStoreError::Backend("an fsync has failed; open the store again".into()));
        }

        let transaction = durability.begin(&mut connection)?;
        let unlocked = self.unlocked.lock();
        let db = unlocked.db(&transaction)?;
        let changes_before = db.total_changes();

        // If the clock has turned out to be wrong, repair the stored timestamps before `write`
        // reads them.
        let correction = self.clock.lock().state.pending_correction();
        if let Some(correction) = correction {
            clock::correct(db, correction)?;
        }

        let result = write(db)?;
        let has_written = db.total_changes() != changes_before;
        if has_written {
            let has_erased = db.has_erased.take();
            if has_erased || durability::should_shrink(&db)? {
                durability = Durability::Checkpointed;
            }

            // Change only a copy of the clock here. If the commit fails, the correction must stay
            // pending.
            let mut state = self.clock.lock().state;
            state.finish_correction(correction);
            clock::save(db, &state)?;
        }

        #[cfg(test)]
        self.crash(CrashPoint::BeforeCommit)?;
        let committed = transaction.commit();
        if committed.as_ref().is_err_and(durability::is_failed_sync) {
            *self.has_sync_failed.lock() = true;
        }
        committed?;

        self.clock.lock().state.finish_correction(correction);
        #[cfg(test)]
        self.crash(CrashPoint::AfterCommit)?;
        #[cfg(test)]
        if has_written {
            self.commits.lock().push(durability);
        }

        if has_written && durability == Durability::Checkpointed {
            self.checkpoint(&connection)?;
        }
        Ok(result)
    }

    /// Runs a [checkpoint](durability::checkpoint). If it fails, the store refuses further writes.
    fn checkpoint(&self, connection: &Connection) -> Result<(), KeyStoreError> {
        durability::checkpoint(connection).inspect_err(|_| *self.has_sync_failed.lock() = true)
    }

    /// Calls `seen` on the thread of each statement.
    #[cfg(test)]
    pub(crate) fn watch(&self, mut seen: impl FnMut() + Send + 'static) {
        let handler = move || {
            seen();
            false
        };
        self.connection().unwrap().progress_handler(1, Some(handler)).unwrap();
    }

    /// Makes the disk seem full when the file has this many pages.
    #[cfg(test)]
    pub(crate) fn limit_pages(&self, pages: u32) {
        self.connection().unwrap().pragma_update(None, "max_page_count", pages).unwrap();
    }

    /// Drops all tables, and with them the data key. This handle fails with
    /// [`KeyStoreError::Erased`] from then on, and opening the file again creates a new store.
    pub(crate) fn erase(&self) -> Result<(), KeyStoreError> {
        let mut connection = self.connection()?;
        let transaction = Durability::Synced.begin(&mut connection)?;

        // Drop the newest table first. A table refers only to earlier tables, so this order
        // violates no foreign key.
        let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'
             ORDER BY rowid DESC";
        let tables: Vec<String> =
            transaction.prepare(sql)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
        for table in tables {
            transaction.execute(&format!("DROP TABLE {table}"), [])?;
        }

        transaction.execute_batch("PRAGMA application_id = 0; PRAGMA user_version = 0")?;
        Ok(transaction.commit()?)
    }

    /// Rebuilds the file. SQLite overwrites a deleted row, but not the copies that it has left in
    /// the unused parts of pages when it moved the row.
    pub(crate) fn vacuum(&self) -> Result<(), KeyStoreError> {
        self.connection()?.execute_batch("VACUUM")?;
        self.truncate_wal();
        Ok(())
    }

    /// Empties the write-ahead log, which may hold older versions of erased secrets.
    pub(super) fn truncate_wal(&self) {
        let Ok(connection) = self.connection() else { return };
        if let Err(error) = self.checkpoint(&connection) {
            tracing::warn!(?error, "the write-ahead log of the key store was not emptied");
        }
    }
}

impl Drop for SqliteKeyStore {
    fn drop(&mut self) {
        // In the child of a fork, closing could delete the write-ahead log
        // (sqlite.org/howtocorrupt.html).
        if !self.opener.is_current() {
            std::mem::forget(self.connection.get_mut().take());
        }
    }
}

debug_only!(SqliteKeyStore {});

/// Switches a new file to a write-ahead log, and waits for others that do the same.
///
/// The switch reads the file and then writes it. If two connections have read it, each would wait
/// for the other's read lock, so SQLite fails one of them at once, whatever its busy timeout. That
/// connection must try again.
///
/// In WebAssembly, SQLite has no shared memory for this log and keeps its rollback journal, which
/// each commit deletes.
fn use_write_ahead_log(connection: &Connection) -> rusqlite::Result<()> {
    let mut waited = Duration::ZERO;
    loop {
        // Answers with a row ("wal" or, in memory, "memory"), unlike the other settings.
        let switch = |()| connection.query_row("PRAGMA journal_mode = WAL", [], |_| Ok(()));
        match durability::allow_shrinking(connection).and_then(switch) {
            Err(error)
                if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
                    && waited < BUSY_TIMEOUT =>
            {
                std::thread::sleep(BUSY_PAUSE);
                waited += BUSY_PAUSE;
            }
            result => return result,
        }
    }
}

/// The points at which tests make a write fail.
#[cfg(test)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CrashPoint {
    BeforeCommit,
    AfterCommit,
}
