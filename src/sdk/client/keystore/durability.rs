//! How durable a commit is, and how the file releases free space.
//!
//! Besides the fsyncs that [`Durability`] lists, SQLite syncs the header of the write-ahead log in
//! the first commit after each checkpoint. Without that, a power loss could bring back a part of
//! the old log, and corrupt the file.

use std::fs::File;

use rusqlite::{Connection, Transaction, TransactionBehavior, ffi::SQLITE_IOERR_FSYNC};

use super::KeyStoreError;

/// The file shrinks when at least a quarter of it, and at least this many 4 KiB pages, are free.
const FREE_PAGES_MIN: u32 = 64;

/// The guarantee that a writing transaction gives when it returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Durability {
    /// The write survives a crash of the process, and reaches the disk with the next fsync. This is
    /// for work that can safely be repeated if a power loss undoes it.
    Unsynced,
    /// The write is on disk, which takes one fsync.
    Synced,
    /// The write is on disk, and the data that it replaced is gone from the files, as a ratchet's
    /// forward secrecy requires. The [`checkpoint`] takes two fsyncs. The first is that of the log,
    /// so the commit needs none of its own.
    Checkpointed,
}

impl Durability {
    /// Begins a transaction that takes the write lock at once.
    pub(super) fn begin(self, connection: &mut Connection) -> rusqlite::Result<Transaction<'_>> {
        // WebAssembly has a rollback journal, which a missing sync could corrupt.
        let is_synced = self == Self::Synced || cfg!(target_family = "wasm");
        connection.pragma_update(None, "synchronous", if is_synced { "FULL" } else { "NORMAL" })?;
        connection.transaction_with_behavior(TransactionBehavior::Immediate)
    }
}

/// Lets a new file shrink later. SQLite accepts this only before the first page is written.
pub(super) fn allow_shrinking(connection: &Connection) -> rusqlite::Result<()> {
    if pages(connection, "page_count")? == 0 {
        connection.pragma_update(None, "auto_vacuum", "INCREMENTAL")?;
    }
    Ok(())
}

pub(super) fn should_shrink(connection: &Connection) -> rusqlite::Result<bool> {
    let free = pages(connection, "freelist_count")?;
    Ok(free >= FREE_PAGES_MIN && free >= pages(connection, "page_count")? / 4)
}

/// Syncs the write-ahead log, moves it into the file, and shrinks both.
///
/// It fails only if the commits in the log may not be on disk. If a full disk or another process
/// prevents the rest, the next checkpoint or start tries again.
pub(super) fn checkpoint(connection: &Connection) -> Result<(), KeyStoreError> {
    // Checkpoint before shrinking, so that erased pages are overwritten before the file system gets
    // them back.
    truncate_log(connection)?;

    match shrink(connection) {
        Ok(true) => return truncate_log(connection),
        Ok(false) => {}
        Err(error) if is_failed_sync(&error) => return Err(error.into()),
        Err(error) => tracing::warn!(?error, "the key store has not released its free space"),
    }
    Ok(())
}

/// Whether `error` is a failed fsync. It must not be retried, because a second fsync could succeed
/// although the data is lost.
pub(super) fn is_failed_sync(error: &rusqlite::Error) -> bool {
    error.sqlite_extended_error_code() == Some(SQLITE_IOERR_FSYNC)
}

fn truncate_log(connection: &Connection) -> Result<(), KeyStoreError> {
    let is_busy = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0));
    match is_busy {
        Ok(false) => return Ok(()),
        Err(error) if is_failed_sync(&error) => return Err(error.into()),
        _ => tracing::warn!(?is_busy, "the write-ahead log of the key store was not emptied"),
    }

    // SQLite may have stopped before it synced the log. It holds no POSIX lock on that file, so
    // closing this descriptor releases none.
    let path = format!("{}-wal", connection.path().unwrap_or_default());
    let synced = File::options().write(true).open(path).and_then(|log| log.sync_all());
    synced.map_err(|error| KeyStoreError::Backend(error.into()))
}

/// Releases the free pages if there are many, and returns whether it has done so.
fn shrink(connection: &Connection) -> rusqlite::Result<bool> {
    let is_due = should_shrink(connection)?;
    if is_due {
        connection.pragma_query(None, "incremental_vacuum", |_| Ok(()))?;
    }
    Ok(is_due)
}

fn pages(connection: &Connection, pragma: &str) -> rusqlite::Result<u32> {
    connection.prepare_cached(&format!("PRAGMA {pragma}"))?.query_row([], |row| row.get(0))
}
