//! What opens a store, who shares it, and what in it cannot be exchanged.

use oncekey_trust::Evidence;

use super::*;
use crate::platform::OtherProcess;

fn passphrase(text: &str) -> StoreSecret {
    StoreSecret::passphrase(text).unwrap()
}

#[test]
fn a_new_data_key_covers_every_sealed_column_of_the_schema() {
    let (store, _) = store();
    let sql = "SELECT tables.name || '.' || columns.name
         FROM sqlite_schema AS tables, pragma_table_info(tables.name) AS columns
         WHERE columns.name LIKE '%sealed' ORDER BY 1";
    let in_schema: Vec<String> = store.read(|db| db.rows(sql, [], |row| Ok(row.get(0)?))).unwrap();
    let mut covered: Vec<_> = reseal::SEALED_COLUMNS
        .iter()
        .map(|column| format!("{}.{}", column.table, column.name))
        .collect();
    covered.sort();
    assert_eq!(covered, in_schema);
}

#[test]
fn another_handle_neither_reads_nor_writes_after_the_secret_has_changed() {
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteKeyStore::open(folder.path(), &key()).unwrap();
    let other = SqliteKeyStore::open(folder.path(), &key()).unwrap();
    store.change_secret(&key()).unwrap();
    assert!(matches!(other.create(&device()), Err(KeyStoreError::SecretChanged)));
    assert!(matches!(other.device(), Err(KeyStoreError::SecretChanged)));
    assert!(matches!(other.change_secret(&key()), Err(KeyStoreError::SecretChanged)));
}

#[test]
#[cfg_attr(not(unix), ignore = "renames an open file")]
fn a_failed_sync_after_a_change_of_the_secret_stops_all_writes() {
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteKeyStore::open(folder.path(), &key()).unwrap();
    let reader = store.block_checkpoints();

    // SQLite still writes to the renamed log, but the key store cannot open it to sync it.
    let log = folder.path().join("keystore.sqlite3-wal");
    let renamed = log.with_extension("renamed");
    std::fs::rename(&log, &renamed).unwrap();
    store.change_secret(&key()).unwrap();
    std::fs::rename(&renamed, &log).unwrap();
    drop(reader);

    assert!(matches!(store.create(&device()), Err(KeyStoreError::Backend(_))));
}

#[test]
fn after_a_change_of_the_secret_the_old_one_no_longer_opens_the_store() {
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteKeyStore::open(folder.path(), &key()).unwrap();
    let device = device();
    store.create(&device).unwrap();
    store.change_secret(&passphrase("correct horse")).unwrap();
    assert!(matches!(SqliteKeyStore::open(folder.path(), &key()), Err(KeyStoreError::Locked)));
    let again = SqliteKeyStore::open(folder.path(), &passphrase("correct horse")).unwrap();
    assert_eq!(again.device().unwrap().identity().public(), device.identity().public());
    assert_eq!(store.device().unwrap().identity().public(), device.identity().public());
}

#[test]
fn secrets_that_are_exchanged_in_the_file_are_damage() {
    let (store, device) = store();
    store.stage(&replenish(&store, &device, 2)).unwrap();
    let peer = |number: u32| UserId::new(number.to_string()).unwrap();
    for number in [1, 2] {
        store.apply(&device, &peer(number), Evidence::MessageShown, TimestampMs(1)).unwrap();
    }
    let swap = |table: &str, column: &str, key: &str| {
        let swap = format!(
            "UPDATE {table} SET {column} = (
                 SELECT other.{column} FROM {table} AS other
                 WHERE other.{key} = 3 - {table}.{key})"
        );
        assert_eq!(store.connection().unwrap().execute(&swap, []).unwrap(), 2, "{table}");
    };
    swap("one_time_prekey", "sealed", "id");
    assert!(matches!(
        store.one_time_prekey(OneTimePreKeyId(1)),
        Err(KeyStoreError::Damaged { .. })
    ));
    swap("trust", "sealed", "rowid");
    assert!(matches!(store.trust(&peer(1)), Err(KeyStoreError::Damaged { .. })));
    store
        .connection()
        .unwrap()
        .execute("UPDATE device SET identity_sealed = authentication_sealed", [])
        .unwrap();
    assert!(matches!(store.device(), Err(KeyStoreError::Damaged { .. })));
}

#[test]
fn a_new_store_that_many_open_at_once_has_one_data_key() {
    let folder = tempfile::tempdir().unwrap();
    let stores: Vec<_> = std::thread::scope(|scope| {
        let open = || SqliteKeyStore::open(folder.path(), &key()).unwrap();
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(open)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let device = device();
    stores[0].create(&device).unwrap();
    for store in &stores {
        assert_eq!(store.device().unwrap().identity().public(), device.identity().public());
    }
}

#[test]
fn a_new_store_that_many_processes_open_at_once_has_one_data_key() {
    OtherProcess::serve_if_asked(|folder| SqliteKeyStore::open(folder, &key())?.device().map(drop));
    let mut others: Vec<_> = (0..4).map(|_| OtherProcess::start()).collect();
    for _ in 0..5 {
        let folder = tempfile::tempdir().unwrap();
        others.iter_mut().for_each(|other| other.ask(folder.path()));
        let store = SqliteKeyStore::open(folder.path(), &key()).unwrap();
        others.iter_mut().for_each(|other| assert_eq!(other.result(), "Err(NoDevice)"));
        store.create(&device()).unwrap();
        others.iter_mut().for_each(|other| other.ask(folder.path()));
        others.iter_mut().for_each(|other| assert_eq!(other.result(), "Ok(())"));
    }
}

#[test]
#[cfg(unix)]
fn a_process_that_opens_a_store_twice_keeps_its_locks() {
    OtherProcess::serve_if_asked(|folder| {
        let file = std::fs::File::options().write(true).open(folder.join(FILE_NAME)).unwrap();
        rustix::fs::fcntl_lock(file, rustix::fs::FlockOperation::NonBlockingLockExclusive).is_ok()
    });
    let mut other = OtherProcess::start();
    let folder = tempfile::tempdir().unwrap();
    let mut is_unlocked = || {
        other.ask(folder.path());
        other.result()
    };
    let stores = [(); 2].map(|()| SqliteKeyStore::open(folder.path(), &key()).unwrap());
    assert_eq!(is_unlocked(), "false");
    drop(stores);
    assert_eq!(is_unlocked(), "true");
}

#[test]
fn commits_flush_the_drive_on_apples_systems() {
    let (store, _) = store();
    let connection = store.connection().unwrap();
    let is_set: bool = connection.pragma_query_value(None, "fullfsync", |row| row.get(0)).unwrap();
    assert!(is_set);
}
