//! The file's schema, and its version.

use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

use super::{KeyStoreError, lock::Unlock, seal::Sealer};

/// Version of the schema and of what it holds. Any change of them needs another.
pub(super) const VERSION: i64 = 4;
/// "OncK", which no other program's databases have. Stable, never reuse.
const APPLICATION_ID: i64 = 0x4f6e_634b;

/// Unlocks the data key, and creates the schema in an empty file. Without an `unlock` the data key is
/// not stored.
pub(super) fn prepare(
    connection: &mut Connection,
    unlock: Option<&Unlock>,
) -> Result<Sealer, KeyStoreError> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let pragma = |name: &str| {
        transaction.query_row(&format!("PRAGMA {name}"), [], |row| row.get::<_, i64>(0))
    };
    match (pragma("application_id")?, pragma("user_version")?) {
        (APPLICATION_ID, VERSION) => {
            drop(transaction);
            stored_sealer(connection, unlock)
        }
        (0, 0) => {
            let sealer = create(&transaction, unlock)?;
            transaction.commit()?;
            Ok(sealer)
        }
        (_, found) => Err(KeyStoreError::Version { found, supported: VERSION }),
    }
}

/// Makes the tables, and stores the data key when there is something to store it under.
fn create(connection: &Connection, unlock: Option<&Unlock>) -> Result<Sealer, KeyStoreError> {
    let sealer = Sealer::generate();
    connection.execute_batch(include_str!("schema.sql"))?;
    if let Some(unlock) = unlock {
        let locked = sealer.lock(unlock)?;
        connection.execute("INSERT INTO lock (only, locked) VALUES (1, ?1)", [locked])?;
    }
    connection.execute_batch(&format!(
        "PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {VERSION};"
    ))?;
    Ok(sealer)
}

fn stored_sealer(
    connection: &Connection,
    unlock: Option<&Unlock>,
) -> Result<Sealer, KeyStoreError> {
    let locked = connection
        .query_row("SELECT locked FROM lock", [], |row| row.get::<_, Vec<u8>>(0))
        .optional()?;
    match (unlock, locked) {
        (Some(unlock), Some(locked)) => Sealer::unlock(unlock, &locked),
        _ => Err(KeyStoreError::Locked),
    }
}
