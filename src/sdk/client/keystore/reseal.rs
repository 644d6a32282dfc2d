//! Decrypts the stored secrets and *seals* (encrypts) them again. That happens when the store's
//! data key changes, and when a migration converts their contents. The same goes for hidden values.

use oncekey_types::{OneTimePreKeyId, SignedPreKeyId, TimestampMs};
use oncekey_x3dh::Address;
use rusqlite::{
    Row, params_from_iter,
    types::{FromSql, Value, ValueRef},
};

use super::{
    KeyStoreError, SessionId,
    db::{Db, address_of, blob, number},
    hide::Hider,
    seal::{Plaintext, Record, Sealer},
};
use crate::protocol::packet::MessageId;

const KEY: &str = "key of a row";

/// Every sealed column of the schema. One that is missing here would be unreadable after a change
/// of the data key.
pub(super) const SEALED_COLUMNS: &[SealedColumn] = &[
    column("device", "identity_sealed", |row, reseal| reseal(Record::Identity(&address(row)?))),
    column("device", "authentication_sealed", |row, reseal| {
        reseal(Record::Authentication(&address(row)?))
    }),
    column("device", "account_sealed", |row, reseal| reseal(Record::Account(&address(row)?))),
    column("device", "next_account_sealed", |_, reseal| reseal(Record::NextAccount)),
    column("pending_write", "sealed", |row, reseal| {
        reseal(Record::PendingWrite(TimestampMs(number(KEY, row.get("time_ms")?)?)))
    }),
    column("signed_prekey", "sealed", |row, reseal| {
        reseal(Record::SignedPreKey(SignedPreKeyId(row.get("id")?)))
    }),
    column("one_time_prekey", "sealed", |row, reseal| {
        reseal(Record::OneTimePreKey(OneTimePreKeyId(row.get("id")?)))
    }),
    column("one_time_kem_prekey", "sealed", |row, reseal| {
        reseal(Record::OneTimeKemPreKey(OneTimePreKeyId(row.get("id")?)))
    }),
    column("session", "sealed", |row, reseal| reseal(Record::Session(SessionId(row.get("id")?)))),
    column("session", "ratchet_sealed", |row, reseal| {
        reseal(Record::Ratchet(SessionId(row.get("id")?)))
    }),
    column("trust", "sealed", |row, reseal| reseal(Record::Trust(&row.text("user")?))),
    column("tombstone", "sealed", |row, reseal| reseal(Record::Tombstone(row.get("name_hash")?))),
    column("conversation", "sealed", |row, reseal| {
        reseal(Record::Conversation(&row.text("user")?))
    }),
    column("own_state", "sealed", |_, reseal| reseal(Record::OwnState)),
    column("message", "payload_sealed", |row, reseal| {
        reseal(Record::Payload(MessageId(row.get("id")?)))
    }),
    column("message", "digest_sealed", |row, reseal| {
        reseal(Record::Digest(&String::from_utf8_lossy(&row.text("app_id")?)))
    }),
    column("inbox", "sealed", |row, reseal| reseal(Record::Inbox(row.get("number")?))),
];

/// The tables and columns with hidden values, and whether these are in base64url.
pub(super) const HIDDEN_COLUMNS: &[(&str, &str, bool)] = &[
    ("session", "peer_user", true),
    ("session", "peer_identity", false),
    // It has the names of both sides.
    ("session", "first_message", false),
    ("trust", "user", true),
    ("conversation", "user", true),
    // An application may build its ids from names.
    ("message", "app_id", true),
    ("delivery", "user", true),
    ("delivery", "identity", false),
    ("silent_device", "user", true),
    ("silent_device", "identity", false),
    ("outbox", "user", true),
    ("outbox", "identity", false),
    // Its hints confirm a guess at the recipient.
    ("outbox", "envelope", false),
    ("arrival", "user", true),
    ("arrival", "identity", false),
    ("held", "user", true),
];

/// A row, with the means to read the hidden values that identify it.
pub(super) struct StoredRow<'a>(&'a Row<'a>, Db<'a>);

impl StoredRow<'_> {
    fn get<T: FromSql>(&self, column: &str) -> rusqlite::Result<T> {
        self.0.get(column)
    }

    fn text(&self, column: &str) -> Result<Vec<u8>, KeyStoreError> {
        self.1.reveal_text(self.0, column, KEY)
    }
}

type Resealed = Result<Vec<u8>, KeyStoreError>;
/// Calls the callback with the [`Record`] that a row holds. The record cannot be returned, because
/// it borrows its id.
type WithRecord = fn(&StoredRow<'_>, &dyn Fn(Record<'_>) -> Resealed) -> Resealed;

pub(super) struct SealedColumn {
    pub(super) table: &'static str,
    pub(super) name: &'static str,
    with_record: WithRecord,
}

pub(super) const fn column(
    table: &'static str,
    name: &'static str,
    with_record: WithRecord,
) -> SealedColumn {
    SealedColumn { table, name, with_record }
}

impl SealedColumn {
    /// Opens every blob of the column, converts its contents, and seals them with `sealer`.
    pub(super) fn rewrite(
        &self,
        db: Db<'_>,
        sealer: &Sealer,
        convert: fn(Plaintext) -> Result<Plaintext, KeyStoreError>,
    ) -> Result<(), KeyStoreError> {
        let Self { table, name, with_record } = self;
        update(db, table, name, |row| {
            let sealed = with_record(&StoredRow(row, db), &|record| {
                let contents = db.sealer.open(record, blob(row, 0, record.name())?)?;
                sealer.seal(record, &convert(contents)?)
            });
            Ok(Value::Blob(sealed?))
        })
    }
}

/// Hides all values of the hidden columns with `new`. They were hidden with `old`, or not at all.
pub(super) fn hide_again(
    db: Db<'_>,
    old: Option<&Hider>,
    new: &Hider,
) -> Result<(), KeyStoreError> {
    let damaged = || KeyStoreError::Damaged { record: KEY };
    for &(table, column, is_text) in HIDDEN_COLUMNS {
        update(db, table, column, |row| {
            let stored = row.get_ref(0)?;
            let bytes = stored.as_bytes().map_err(|_| damaged())?;
            let reveal = if is_text { Hider::reveal_text } else { Hider::reveal };
            let value = old.map_or(Some(bytes.to_vec()), |old| reveal(old, bytes));
            let value = value.ok_or_else(damaged)?;

            Ok(match stored {
                ValueRef::Text(_) => Value::Text(new.hide_as_text(&value)),
                _ if is_text => Value::Blob(new.hide_as_text(&value).into_bytes()),
                _ => Value::Blob(new.hide(&value)),
            })
        })?;
    }
    Ok(())
}

/// Replaces each value of a column that is neither null nor an empty text. The row that `convert`
/// gets begins with that value.
fn update(
    db: Db<'_>,
    table: &str,
    column: &str,
    convert: impl Fn(&Row<'_>) -> Result<Value, KeyStoreError>,
) -> Result<(), KeyStoreError> {
    let sql = "SELECT name FROM pragma_table_info(?1) WHERE pk > 0";
    let primary_key: Vec<String> = db.rows(sql, [table], |row| Ok(row.get(0)?))?;

    // All rows are read first, because a running query may see a changed row again.
    let sql = format!("SELECT {column}, * FROM {table} WHERE {column} != ''");
    let updates = db.rows(&sql, [], |row| {
        let mut values = vec![convert(row)?];
        for key in &primary_key {
            values.push(row.get(key.as_str())?);
        }
        Ok(values)
    })?;

    let conditions: Vec<_> = primary_key.iter().map(|key| format!("{key} = ?")).collect();
    let sql = format!("UPDATE {table} SET {column} = ? WHERE {}", conditions.join(" AND "));
    let mut update = db.prepare(&sql)?;
    for values in updates {
        update.execute(params_from_iter(values))?;
    }
    Ok(())
}

fn address(row: &StoredRow<'_>) -> Result<Address, KeyStoreError> {
    address_of(row.get::<String>("user")?.as_bytes(), row.get("device")?)
}
