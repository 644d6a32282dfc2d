//! The file's schema, its version, and the migrations from older versions.
//!
//! To change a released table, sealed record or export, edit `schema.sql` and the code, and append
//! a [`Migration`] to [`MIGRATIONS`]. That raises the version, which stores and exports share.

use std::cell::Cell;

use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

use super::{
    KeyStoreError,
    cache::{IdentityCache, TrustCache},
    db::Db,
    lock::StoreSecret,
    reseal,
    seal::{Plaintext, Sealer},
};

/// The oldest version that can be opened.
const FIRST_VERSION: u8 = 11;
/// The steps from the first version to the current one. Never change or remove a released step.
pub(super) const MIGRATIONS: Migrations<'static> =
    Migrations(&[Migration { store: to_version_12, export: Ok }]);
/// "OncK", which no other program's databases have. It must never change.
const APPLICATION_ID: i64 = 0x4f6e_634b;

/// The step from one version to the next.
#[derive(Clone, Copy)]
pub(super) struct Migration {
    /// Changes the tables of an unlocked store. `SealedColumn::rewrite` converts sealed records.
    /// Foreign keys are only checked after the last step, so that a table can be rebuilt without
    /// deleting the rows that refer to it.
    pub(super) store: fn(Db<'_>) -> Result<(), KeyStoreError>,
    /// Converts the decrypted contents of an export.
    pub(super) export: fn(Plaintext) -> Result<Plaintext, KeyStoreError>,
}

#[derive(Clone, Copy)]
pub(super) struct Migrations<'a>(pub(super) &'a [Migration]);

impl<'a> Migrations<'a> {
    /// The version after the last step.
    pub(super) fn version(self) -> u8 {
        self.0.iter().fold(FIRST_VERSION, |version, _| version + 1)
    }

    /// The steps that a store or an export of the version `found` needs.
    pub(super) fn since(self, found: i64) -> Result<&'a [Migration], KeyStoreError> {
        let done = usize::try_from(found - i64::from(FIRST_VERSION)).ok();
        done.and_then(|done| self.0.get(done..)).ok_or(self.unsupported(found))
    }

    fn unsupported(self, found: i64) -> KeyStoreError {
        KeyStoreError::Version { found, supported: self.version().into() }
    }
}

/// Hides who the peers are, and notes which lists deliveries depend on.
fn to_version_12(db: Db<'_>) -> Result<(), KeyStoreError> {
    // What waits for a new account key must still be withdrawn by a receipt of the old one.
    db.execute_batch(
        "ALTER TABLE delivery ADD receipt_list INTEGER;
         ALTER TABLE delivery ADD added_by INTEGER;
         UPDATE delivery SET added_by = 1 WHERE predates_key AND first_sent_ms IS NULL;",
    )?;
    reseal::hide_again(db, None, &db.sealer.hider)
}

/// The data key of a file, with the stored key and the version that the file had when it was
/// unlocked.
pub(super) struct Unlocked {
    pub(super) sealer: Sealer,
    /// The data key as it is stored; none in a store that lives in memory.
    pub(super) locked: Option<Vec<u8>>,
    version: u8,
    trust_cache: TrustCache,
    identity_cache: IdentityCache,
    has_erased: Cell<bool>,
}

impl Unlocked {
    fn new(sealer: Sealer, locked: Option<Vec<u8>>, version: u8) -> Self {
        Self {
            sealer,
            locked,
            version,
            trust_cache: TrustCache::default(),
            identity_cache: IdentityCache::default(),
            has_erased: Cell::default(),
        }
    }

    fn unchecked_db<'a>(&'a self, connection: &'a Connection) -> Db<'a> {
        let Self { sealer, trust_cache, identity_cache, has_erased, .. } = self;
        Db { connection, sealer, trust_cache, identity_cache, has_erased }
    }

    /// Gives access to an open transaction. Fails if another handle has migrated the file or
    /// replaced its data key, because anything that this handle wrote would then be unreadable.
    pub(super) fn db<'a>(&'a self, connection: &'a Connection) -> Result<Db<'a>, KeyStoreError> {
        let found = pragma(connection, "user_version")?;
        if found == 0 {
            return Err(KeyStoreError::Erased);
        }
        let supported = i64::from(self.version);
        if found != supported {
            return Err(KeyStoreError::Version { found, supported });
        }
        if locked_data_key(connection)? != self.locked {
            return Err(KeyStoreError::SecretChanged);
        }
        Ok(self.unchecked_db(connection))
    }
}

/// Unlocks the data key and migrates the file, or creates the schema in an empty one. Without a
/// `secret`, the data key is not stored.
pub(super) fn prepare(
    connection: &mut Connection,
    secret: Option<&StoreSecret>,
    migrations: Migrations<'_>,
) -> Result<Unlocked, KeyStoreError> {
    let version = migrations.version();
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;

    let found = pragma(&transaction, "user_version")?;
    let steps = match pragma(&transaction, "application_id")? {
        APPLICATION_ID => migrations.since(found)?,
        0 if found == 0 => {
            let unlocked = create(&transaction, secret, version)?;
            transaction.commit()?;
            return Ok(unlocked);
        }
        _ => return Err(migrations.unsupported(found)),
    };

    let secret = secret.ok_or(KeyStoreError::Locked)?;
    let locked = locked_data_key(&transaction)?.ok_or(KeyStoreError::Locked)?;

    // Deriving a key from a passphrase is slow, so keep the write lock meanwhile only if there is
    // something to migrate.
    let migration = if steps.is_empty() {
        drop(transaction);
        None
    } else {
        Some(transaction)
    };
    let sealer = Sealer::unlock(secret, &locked)?;
    let unlocked = Unlocked::new(sealer, Some(locked), version);

    if let Some(transaction) = migration {
        migrate(unlocked.unchecked_db(&transaction), steps, version)?;
        transaction.commit()?;
    }
    Ok(unlocked)
}

fn migrate(db: Db<'_>, steps: &[Migration], version: u8) -> Result<(), KeyStoreError> {
    for step in steps {
        (step.store)(db)?;
    }
    if db.prepare("PRAGMA foreign_key_check")?.exists([])? {
        return Err(KeyStoreError::Damaged { record: "foreign key" });
    }
    db.execute_batch("CREATE TABLE IF NOT EXISTS needs_vacuum (unused INTEGER)")?;
    Ok(db.pragma_update(None, "user_version", version)?)
}

/// Rebuilds a file that was migrated, because unused parts of its pages still have old rows. The
/// table that asks for this outlasts a crash.
pub(super) fn vacuum_if_migrated(connection: &Connection) -> rusqlite::Result<()> {
    if connection.prepare("SELECT 1 FROM sqlite_schema WHERE name = 'needs_vacuum'")?.exists([])? {
        connection.execute_batch("VACUUM; DROP TABLE IF EXISTS needs_vacuum")?;
    }
    Ok(())
}

/// Creates the tables. If there is a `secret`, also stores the data key, encrypted under it.
fn create(
    connection: &Connection,
    secret: Option<&StoreSecret>,
    version: u8,
) -> Result<Unlocked, KeyStoreError> {
    let sealer = Sealer::generate();
    connection.execute_batch(include_str!("schema.sql"))?;
    let locked = secret.map(|secret| sealer.lock(secret)).transpose()?;
    if let Some(locked) = &locked {
        connection.execute("INSERT INTO lock (only, locked) VALUES (1, ?1)", [locked])?;
    }

    connection.pragma_update(None, "application_id", APPLICATION_ID)?;
    connection.pragma_update(None, "user_version", version)?;
    Ok(Unlocked::new(sealer, locked, version))
}

fn pragma(connection: &Connection, name: &str) -> rusqlite::Result<i64> {
    connection.prepare_cached(&format!("PRAGMA {name}"))?.query_row([], |row| row.get(0))
}

fn locked_data_key(connection: &Connection) -> rusqlite::Result<Option<Vec<u8>>> {
    connection.prepare_cached("SELECT locked FROM lock")?.query_row([], |row| row.get(0)).optional()
}
