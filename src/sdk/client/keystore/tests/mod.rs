mod lock;
mod migrations;

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use oncekey_http::SignedEpoch;
use oncekey_types::{
    DeviceId, Epoch, OneTimePreKeyId, PreKeyKind, SignedPreKeyId, TimestampMs, UserId, limits,
};
use oncekey_x3dh::keys::Signature;
use rusqlite::{
    Connection,
    hooks::{AuthContext, Authorization},
    types::Value,
};

use super::{seal::Record, store::FILE_NAME, *};
use crate::protocol::{
    Device, Lifetimes, PendingWrite, PreparedWrite, Refill, Signing, WriteKind, WriteOutcome,
};

impl SqliteKeyStore {
    /// The blob of a secret, as it is in the file.
    pub(crate) fn sealed(&self, table: &str, id: impl rusqlite::ToSql) -> Vec<u8> {
        let sql = format!("SELECT sealed FROM {table} WHERE id = ?1");
        self.connection().unwrap().query_row(&sql, [id], |row| row.get(0)).unwrap()
    }

    /// A user's name, as it is in the file.
    pub(crate) fn hidden_name(&self, user: &str) -> String {
        self.read(|db| Ok(db.hide_name(&UserId::new(user).unwrap()))).unwrap()
    }

    /// Handshakes that are remembered, by signed prekey.
    pub(crate) fn remembered(&self) -> Vec<(u32, u32)> {
        let connection = self.connection().unwrap();
        let sql = "SELECT spk, count(*) FROM handshake GROUP BY spk ORDER BY spk";
        let mut statement = connection.prepare(sql).unwrap();
        let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).unwrap();
        rows.map(Result::unwrap).collect()
    }

    /// Fails if a test wants it to here.
    pub(super) fn crash(&self, point: CrashPoint) -> Result<(), KeyStoreError> {
        let mut spared = self.spared.lock();
        match *self.crash_at.lock() {
            Some(at) if at == point && *spared > 0 => {
                *spared -= 1;
                Ok(())
            }
            Some(at) if at == point => {
                Err(KeyStoreError::Backend(format!("injected at {at:?}").into()))
            }
            _ => Ok(()),
        }
    }

    /// Makes all transactions fail at `point` but for the next `spared` ones, or none.
    pub(crate) fn crash_after(&self, spared: usize, point: Option<CrashPoint>) {
        *self.spared.lock() = spared;
        *self.crash_at.lock() = point;
    }

    /// Whether a message is kept that no device waits for.
    pub(crate) fn keeps_a_finished_message(&self) -> bool {
        let sql = "SELECT 1 FROM message WHERE payload_sealed NOT NULL
             AND number NOT IN (SELECT message FROM delivery WHERE NOT failed)";
        self.connection().unwrap().prepare_cached(sql).unwrap().exists([]).unwrap()
    }

    /// How many identity keys of rows were validated since the last call.
    pub(crate) fn take_validations(&self) -> usize {
        self.read(|db| Ok(db.identity_cache.validations.take())).unwrap()
    }

    /// How many sealed bytes were decrypted since the last call.
    pub(crate) fn take_opened_bytes(&self) -> usize {
        self.read(|db| Ok(db.sealer.opened_bytes.take())).unwrap()
    }

    /// Counts the parts of the statements that SQLite compiles from now on.
    pub(crate) fn count_compilations(&self) -> Arc<AtomicUsize> {
        let count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&count);
        let authorizer = move |_: AuthContext<'_>| {
            counter.fetch_add(1, Ordering::Relaxed);
            Authorization::Allow
        };
        self.connection().unwrap().authorizer(Some(authorizer)).unwrap();
        count
    }

    /// Counts the transactions that take the write lock from now on, even if they write nothing.
    pub(crate) fn count_transactions(&self) -> Arc<AtomicUsize> {
        let count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&count);
        let hook = move || {
            counter.fetch_add(1, Ordering::Relaxed);
            false
        };
        self.connection().unwrap().commit_hook(Some(hook)).unwrap();
        count
    }

    /// Whether SQLite was told to sync the last commit.
    pub(crate) fn was_commit_synced(&self) -> bool {
        let sql = "SELECT synchronous > 1 FROM pragma_synchronous";
        self.connection().unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
    }

    /// Returns a reader that makes checkpoints give up at once, until it is dropped.
    pub(crate) fn block_checkpoints(&self) -> Connection {
        let connection = self.connection().unwrap();
        connection.busy_timeout(std::time::Duration::ZERO).unwrap();

        let reader = Connection::open(connection.path().unwrap()).unwrap();
        reader.execute_batch("BEGIN").unwrap();
        reader.query_row("SELECT count(*) FROM lock", [], |_| Ok(())).unwrap();
        reader
    }

    /// The queues of a messenger that are not empty.
    pub(crate) fn unfinished(&self) -> Vec<&'static str> {
        let mut unfinished = vec![
            "outbox",
            "inbox",
            "held",
            "delivery WHERE NOT failed",
            "arrival WHERE owed NOT NULL",
        ];
        let connection = self.connection().unwrap();
        unfinished.retain(|rows| {
            connection.prepare_cached(&format!("SELECT 1 FROM {rows}")).unwrap().exists([]).unwrap()
        });
        unfinished
    }

    /// Makes SQLite stop after `places` more places, or never.
    pub(crate) fn stop_after(&self, places: Option<usize>) {
        /// Instructions between two places; odd, so that loops are left at different ones.
        const STRIDE: i32 = 7;
        let handler = places.map(|places| {
            let left = Arc::new(AtomicUsize::new(places));
            move || {
                let next = |left: usize| left.checked_sub(1);
                left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next).is_err()
            }
        });
        self.connection().unwrap().progress_handler(STRIDE, handler).unwrap();
    }

    /// Every row of every table.
    pub(crate) fn rows(&self) -> Vec<Vec<Value>> {
        let connection = self.connection().unwrap();
        let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name";
        let mut tables = connection.prepare(sql).unwrap();
        let tables = tables.query_map([], |row| row.get::<_, String>(0)).unwrap();
        let mut rows = Vec::new();
        for table in tables.map(Result::unwrap) {
            let sql = format!("SELECT * FROM {table} ORDER BY 1, 2");
            let mut all = connection.prepare(&sql).unwrap();
            let columns = all.column_count();
            let found = all.query_map([], |row| (0..columns).map(|n| row.get(n)).collect());
            rows.push(vec![Value::Text(table)]);
            rows.extend(found.unwrap().map(Result::unwrap));
        }
        rows
    }

    /// What a thief who can unlock the store finds: every value of every row, and the keys of
    /// sessions.
    pub(crate) fn laid_open(&self) -> Vec<Vec<u8>> {
        let values = self.rows().into_iter().flatten();
        let mut found: Vec<_> = values
            .filter_map(|value| match value {
                Value::Blob(bytes) => Some(bytes),
                Value::Text(text) => Some(text.into_bytes()),
                Value::Null | Value::Integer(_) | Value::Real(_) => None,
            })
            .collect();
        for Session { id, .. } in self.sessions_with_keys().unwrap() {
            let sealed = self.sealed("session", id.0);
            let keys = self.read(|db| db.sealer.open(Record::Session(id), &sealed));
            found.push(keys.unwrap().to_vec());
        }
        found
    }
}

fn rng() -> rand_core::UnwrapErr<getrandom::SysRng> {
    rand_core::UnwrapErr(getrandom::SysRng)
}

fn key() -> StoreSecret {
    StoreSecret::Key(StoreKey::from_bytes(&[7; 32]))
}

fn device() -> Device {
    Device::generate(UserId::new("bob").unwrap(), DeviceId(1), None, &mut rng())
}

fn store() -> (SqliteKeyStore, Device) {
    let store = SqliteKeyStore::in_memory().unwrap();
    let device = device();
    store.create(&device).unwrap();
    (store, device)
}

fn replenish(store: &SqliteKeyStore, device: &Device, count: usize) -> PreparedWrite {
    let now = TimestampMs(1);
    let signing = Signing { now, time: now, lifetimes: &Lifetimes::default(), rng: &mut rng() };
    device.replenish(&store.state().unwrap(), Refill::x25519(count), signing).unwrap()
}

#[test]
fn an_empty_store_has_no_device() {
    let store = SqliteKeyStore::in_memory().unwrap();
    assert!(matches!(store.device(), Err(KeyStoreError::NoDevice)));
    assert!(matches!(store.state(), Err(KeyStoreError::NoDevice)));
}

#[cfg(unix)]
#[test]
fn folder_and_files_are_their_owners_alone() {
    use std::os::unix::fs::PermissionsExt as _;
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("a/b");
    let store = SqliteKeyStore::open(&folder, &key()).unwrap();
    store.create(&device()).unwrap();
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&folder), 0o700);
    let mut files = 0;
    for entry in std::fs::read_dir(&folder).unwrap() {
        let path = entry.unwrap().path();
        assert_eq!(mode(&path), 0o600, "{}", path.display());
        files += 1;
    }
    assert!(files >= 2, "the file and its write-ahead log");
}

#[test]
fn a_store_of_another_version_or_program_is_refused() {
    for (pragma, value) in
        [("user_version", schema::MIGRATIONS.version() + 1), ("application_id", 7)]
    {
        let folder = tempfile::tempdir().unwrap();
        SqliteKeyStore::open(folder.path(), &key()).unwrap();
        Connection::open(folder.path().join(FILE_NAME))
            .unwrap()
            .execute_batch(&format!("PRAGMA {pragma} = {value}"))
            .unwrap();
        let error = SqliteKeyStore::open(folder.path(), &key()).unwrap_err();
        assert!(matches!(error, KeyStoreError::Version { .. }), "{pragma}: {error}");
    }
}

#[test]
fn the_settings_that_durability_rests_on_are_in_force() {
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteKeyStore::open(folder.path(), &key()).unwrap();
    let connection = store.connection().unwrap();
    let pragma = |name: &str| -> String {
        connection
            .query_row(&format!("PRAGMA {name}"), [], |row| row.get::<_, rusqlite::types::Value>(0))
            .map(|value| format!("{value:?}"))
            .unwrap()
    };
    assert_eq!(pragma("journal_mode"), "Text(\"wal\")");
    assert_eq!(pragma("synchronous"), "Integer(2)");
    assert_eq!(pragma("secure_delete"), "Integer(1)");
    assert_eq!(pragma("foreign_keys"), "Integer(1)");
}

#[test]
fn no_write_is_staged_from_an_old_state_or_while_another_is_pending() {
    let (store, device) = store();
    let first = replenish(&store, &device, 2);
    let second = replenish(&store, &device, 3);
    store.stage(&first).unwrap();
    for refused in [second, replenish(&store, &device, 2)] {
        assert!(matches!(store.stage(&refused), Err(KeyStoreError::Stale)));
    }
    let state = store.state().unwrap();
    assert_eq!(state.pending, Some(first.write));
    assert_eq!(state.highest_one_time_prekey, OneTimePreKeyId(2));
}

#[test]
fn settling_another_write_changes_nothing() {
    let (store, device) = store();
    let staged = replenish(&store, &device, 2);
    store.stage(&staged).unwrap();
    let other = PendingWrite {
        time: TimestampMs(9),
        kind: WriteKind::Rotate,
        signed_prekey: Some(SignedPreKeyId(9)),
        body: Vec::new(),
    };
    let before = store.state().unwrap();
    store.record_outcome(&other, &WriteOutcome::Accepted, TimestampMs(1)).unwrap();
    assert_eq!(store.state().unwrap(), before);
}

#[test]
fn discarding_prekeys_skips_ids_but_never_the_last_ones() {
    let (store, _) = store();
    let discard = || {
        store.discard_prekeys().unwrap();
        let state = store.state().unwrap();
        [state.highest_signed_prekey.0, state.highest_one_time_prekey.0]
    };
    assert!(discard().iter().all(|id| *id >= 1 << 16));

    let high = limits::PREKEY_ID_MAX - 10_000;
    let sql = "UPDATE device SET highest_spk = ?1, highest_opk = ?1";
    store.connection().unwrap().execute(sql, [high]).unwrap();
    assert_eq!(discard(), [high; 2]);
}

#[test]
fn the_signed_epoch_never_goes_back() {
    let (store, _) = store();
    let signed = |epoch| SignedEpoch { epoch, signature: Signature::from_bytes([9; 64]) };
    assert_eq!(store.signed_epoch().unwrap(), None);
    for epoch in [Epoch(7), Epoch(3)] {
        store.save_signed_epoch(&signed(epoch)).unwrap();
        store.enter_epoch(epoch).unwrap();
        assert_eq!(store.state().unwrap().epoch, epoch);
        assert_eq!(store.signed_epoch().unwrap(), Some(signed(Epoch(7))));
    }
}

#[test]
fn over_the_limits_the_oldest_go_first() {
    let (store, _) = store();
    let held = limits::SECRETS_HELD_MAX;
    let used = limits::TOMBSTONES_MAX;
    let insert = "
        WITH RECURSIVE ids (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < ?2)
        INSERT INTO one_time_prekey (id, sealed, public)
        SELECT id, CASE WHEN id > ?1 THEN x'00' END, x'00' FROM ids";
    store.connection().unwrap().execute(insert, [used + 3, used + 3 + held + 4]).unwrap();
    store.purge(&Default::default()).unwrap();
    let kept = "SELECT min(id), max(id) FROM one_time_prekey GROUP BY sealed IS NULL ORDER BY 1";
    let kept: Vec<(u32, u32)> =
        store.read(|db| db.rows(kept, [], |row| Ok((row.get(0)?, row.get(1)?)))).unwrap();
    assert_eq!(kept, [(4, used + 3), (used + 3 + 5, used + 3 + held + 4)]);
}

#[test]
fn missing_secrets_are_counted_over_ranges() {
    let (store, device) = store();
    store.stage(&replenish(&store, &device, 5)).unwrap();
    let range = |first, last| (OneTimePreKeyId(first), OneTimePreKeyId(last));
    let missing = |ranges: &[_]| store.missing_secrets(PreKeyKind::X25519, ranges).unwrap();
    assert_eq!(missing(&[]), 0);
    assert_eq!(missing(&[range(1, 5)]), 0);
    assert_eq!(missing(&[range(2, 3), range(5, 8)]), 3);
    assert_eq!(missing(&[range(0, u32::MAX)]), (1 << 32) - 5);
    assert_eq!(missing(&[range(9, 2)]), 0, "not a range");
}
