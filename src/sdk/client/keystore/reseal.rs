//! Decrypts the stored secrets and *seals* (encrypts) them again. That happens when the store's
//! data key changes, and when a migration converts their contents.

use oncekey_types::{OneTimePreKeyId, SignedPreKeyId, TimestampMs};
use oncekey_x3dh::Address;
use rusqlite::{Row, params_from_iter, types::Value};

use super::{
    KeyStoreError, SessionId,
    db::{Db, address_of, blob, number},
    schema::Plaintext,
    seal::{Record, Sealer},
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
    column("trust", "sealed", |row, reseal| reseal(Record::Trust(user(row)?))),
    column("tombstone", "sealed", |row, reseal| reseal(Record::Tombstone(row.get("name_hash")?))),
    column("conversation", "sealed", |row, reseal| reseal(Record::Conversation(user(row)?))),
    column("own_state", "sealed", |_, reseal| reseal(Record::OwnState)),
    column("message", "payload_sealed", |row, reseal| {
        reseal(Record::Payload(MessageId(row.get("id")?)))
    }),
    column("message", "digest_sealed", |row, reseal| {
        reseal(Record::Digest(&row.get::<_, String>("app_id")?))
    }),
    column("inbox", "sealed", |row, reseal| reseal(Record::Inbox(row.get("number")?))),
];

type Resealed = Result<Vec<u8>, KeyStoreError>;
/// Calls the callback with the [`Record`] that a row holds. The record cannot be returned, because
/// it borrows its id.
type WithRecord = fn(&Row<'_>, &dyn Fn(Record<'_>) -> Resealed) -> Resealed;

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
        let sql = "SELECT name FROM pragma_table_info(?1) WHERE pk > 0";
        let primary_key: Vec<String> = db.rows(sql, [table], |row| Ok(row.get(0)?))?;

        let sql = format!("SELECT {name}, * FROM {table} WHERE {name} NOT NULL");
        // All rows are read first, because a running query may see a changed row again.
        let updates = db.rows(&sql, [], |row| {
            let sealed = with_record(row, &|record| {
                let contents = db.sealer.open(record, blob(row, 0, record.name())?)?;
                sealer.seal(record, &convert(contents)?)
            })?;

            let mut values = vec![Value::Blob(sealed)];
            for key in &primary_key {
                values.push(row.get(key.as_str())?);
            }
            Ok(values)
        })?;

        let conditions: Vec<_> = primary_key.iter().map(|key| format!("{key} = ?")).collect();
        let sql = format!("UPDATE {table} SET {name} = ? WHERE {}", conditions.join(" AND "));
        let mut update = db.prepare(&sql)?;
        for values in updates {
            update.execute(params_from_iter(values))?;
        }
        Ok(())
    }
}

fn user<'a>(row: &'a Row<'_>) -> Result<&'a [u8], KeyStoreError> {
    row.get_ref("user")?.as_bytes().map_err(|_| KeyStoreError::Damaged { record: KEY })
}

fn address(row: &Row<'_>) -> Result<Address, KeyStoreError> {
    address_of(user(row)?, row.get("device")?)
}
