//! Erases data so that no byte of it stays in the files.

use super::{Durability, KeyStoreError, SqliteKeyStore};

impl SqliteKeyStore {
    /// Drops all tables, and with them the data key. This handle fails with [`KeyStoreError::Erased`] from then on, and the
    /// next one finds a new store.
    pub(crate) fn erase(&self) -> Result<(), KeyStoreError> {
        let mut connection = self.connection()?;
        let transaction = Durability::Synced.begin(&mut connection)?;
        // A table refers only to earlier ones, so this order violates no foreign key.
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

    /// Rebuilds the file. SQLite overwrites a deleted row, but not the copies that it has left in the unused parts of
    /// pages when it moved the row.
    pub(crate) fn vacuum(&self) -> Result<(), KeyStoreError> {
        self.connection()?.execute_batch("VACUUM")?;
        self.truncate_wal();
        Ok(())
    }
}
