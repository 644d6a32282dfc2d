//! Stores and exports of older versions, with steps that only these tests have.

use std::panic::catch_unwind;

use tempfile::TempDir;

use super::*;
use crate::keystore::{
    db::Db,
    schema::{Migration, Migrations},
    seal::Plaintext,
};

/// The second step needs the first, which rebuilds a table that another one refers to.
const STEPS: [Migration; 2] = [
    Migration { store: rebuild_table, export: append::<1> },
    Migration { store: convert_records, export: append::<2> },
];

fn rebuild_table(db: Db<'_>) -> Result<(), KeyStoreError> {
    Ok(db.execute_batch(
        "CREATE TABLE rebuilt (id INTEGER PRIMARY KEY, new_sealed BLOB);
         INSERT INTO rebuilt SELECT * FROM parent;
         DROP TABLE parent;
         ALTER TABLE rebuilt RENAME TO parent;",
    )?)
}

fn convert_records(db: Db<'_>) -> Result<(), KeyStoreError> {
    let column = reseal::column("parent", "new_sealed", |_, reseal| reseal(Record::Inbox(1)));
    column.rewrite(db, db.sealer, append::<2>)
}

fn append<const FIELD: u8>(mut contents: Plaintext) -> Result<Plaintext, KeyStoreError> {
    contents.push(FIELD);
    Ok(contents)
}

fn open(folder: &TempDir, steps: &[Migration]) -> Result<SqliteKeyStore, KeyStoreError> {
    let connection = Connection::open(folder.path().join(FILE_NAME))?;
    SqliteKeyStore::with(connection, Some(&key()), Migrations(steps))
}

fn first_version() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let filled = open(&folder, &[]).unwrap().write(|db| {
        db.execute_batch(
            "CREATE TABLE parent (id INTEGER PRIMARY KEY, sealed BLOB);
             CREATE TABLE child (name TEXT, id INTEGER REFERENCES parent ON DELETE CASCADE);",
        )?;
        db.execute("INSERT INTO parent VALUES (1, ?1)", [db.sealer.seal(Record::Inbox(1), &[0])?])?;
        Ok(db.execute("INSERT INTO child VALUES ('kept', 1)", [])?)
    });
    filled.unwrap();
    folder
}

fn assert_migrates(folder: &TempDir) {
    let record = open(folder, &STEPS).unwrap().read(|db| {
        let sql = "SELECT new_sealed FROM parent JOIN child USING (id)";
        let sealed: Vec<u8> = db.query_row(sql, [], |row| row.get(0))?;
        db.sealer.open(Record::Inbox(1), &sealed)
    });
    assert_eq!(**record.unwrap(), [0, 2]);
}

#[test]
fn a_store_gets_each_missing_step_once_and_older_libraries_stop_using_it() {
    for done in 0..STEPS.len() {
        let folder = first_version();
        let older = open(&folder, &STEPS[..done]).unwrap();
        assert_migrates(&folder);
        assert_migrates(&folder);
        assert!(matches!(older.create(&device()), Err(KeyStoreError::Version { .. })));
        assert!(matches!(open(&folder, &STEPS[..done]), Err(KeyStoreError::Version { .. })));
    }
}

#[test]
fn a_crash_at_any_step_of_a_migration_leaves_the_old_version() {
    /// Copies the files as a killed process leaves them, with the changes so far on disk.
    fn crash(db: Db<'_>) -> Result<(), KeyStoreError> {
        db.cache_flush()?;
        let copy = tempfile::tempdir().unwrap();
        for suffix in ["", "-wal"] {
            let target = copy.path().join(format!("{FILE_NAME}{suffix}"));
            std::fs::copy(format!("{}{suffix}", db.path().unwrap()), target).unwrap();
        }
        std::panic::resume_unwind(Box::new(copy))
    }
    for done in 0..=STEPS.len() {
        let folder = first_version();
        let before = open(&folder, &[]).unwrap().rows();
        let mut steps = STEPS.to_vec();
        steps.insert(done, Migration { store: crash, export: Ok });
        let crashed = catch_unwind(|| open(&folder, &steps)).unwrap_err();
        let crashed = crashed.downcast::<TempDir>().unwrap();
        assert_eq!(open(&crashed, &[]).unwrap().rows(), before);
        assert_migrates(&crashed);
    }
}

#[test]
fn old_rows_are_erased_even_if_the_process_ends_right_after_a_migration() {
    let folder = first_version();
    let file = folder.path().join(FILE_NAME);
    let has_name =
        || String::from_utf8_lossy(&std::fs::read(&file).unwrap()).contains("bartholomew");

    let mut connection = Connection::open(&file).unwrap();
    let leave_copy = "PRAGMA secure_delete = OFF; PRAGMA foreign_keys = OFF;
         INSERT INTO child VALUES ('a copy of bartholomew', 1);
         DELETE FROM child WHERE name != 'kept';";
    connection.execute_batch(leave_copy).unwrap();
    schema::prepare(&mut connection, Some(&key()), Migrations(&STEPS)).unwrap();
    drop(connection);
    assert!(has_name());

    assert_migrates(&folder);
    assert!(!has_name());
}

#[test]
fn a_migration_that_breaks_a_foreign_key_is_undone() {
    let folder = first_version();
    let step = Migration { store: |db| Ok(db.execute_batch("DELETE FROM parent")?), export: Ok };
    assert!(matches!(open(&folder, &[step]), Err(KeyStoreError::Damaged { .. })));
    assert_migrates(&folder);
}

#[test]
fn an_export_gets_the_steps_after_its_authenticated_version() {
    let export = |done| export_file::seal(&[0], &key(), Migrations(&STEPS[..done])).unwrap();
    let import = |bytes: &[u8]| export_file::open(bytes, &key(), Migrations(&STEPS));
    assert_eq!(**import(&export(0)).unwrap(), [0, 1, 2]);
    assert_eq!(**import(&export(1)).unwrap(), [0, 2]);
    let mut newest = export(2);
    let by_older_library = export_file::open(&newest, &key(), Migrations(&[]));
    assert!(matches!(by_older_library, Err(KeyStoreError::Version { .. })));
    newest["Oncekey export".len()] -= 1;
    assert!(matches!(import(&newest), Err(KeyStoreError::Locked)));
}

#[test]
#[ignore = "slow: encrypts 17 MiB without optimization"]
fn a_very_large_export_opens() {
    let (store, _) = store();
    let mut contents = store.export().unwrap().encode().unwrap().to_vec();
    // The contents end with JSON, which may be followed by spaces.
    contents.extend(vec![b' '; 17 << 20]);
    let bytes = export_file::seal(&contents, &key(), schema::MIGRATIONS).unwrap();
    Export::from_bytes(&bytes, &key()).unwrap();
}
