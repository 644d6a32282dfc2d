//! The tables of a messenger. A step of a messenger changes several of them together with its ratchets, so they are
//! reached through an open transaction, a [`Tx`], and the messenger decides what belongs into one.
//!
//! `contacts` has what is known about users, `sessions` the ratchets, `outgoing` the messages that wait for a receipt,
//! and `incoming` those that have arrived.

mod contacts;
mod incoming;
mod outgoing;
mod sessions;

use oncekey_types::{DeviceId, TimestampMs, UserId};
use oncekey_x3dh::{Address, keys::IdentityPublic};
use rusqlite::Row;
use serde::{Serialize, de::DeserializeOwned};

pub(crate) use contacts::{CheckFailure, Contact, NextAccessKey};
pub(crate) use incoming::{Arrival, ArrivalState, Entry, Held, Owed};
pub(crate) use outgoing::{Delivery, NewMessage, Target};
pub(crate) use sessions::RatchetSession;

use super::{
    KeyStoreError, SqliteKeyStore,
    db::{Db, blob, number, user_of},
    seal::Record,
};
use crate::protocol::{
    Reason,
    packet::{decode, encode},
};

type Result<T> = std::result::Result<T, KeyStoreError>;

const QUEUE: &str = "queue";

/// An open transaction.
#[derive(Clone, Copy)]
pub(crate) struct Tx<'a>(pub(super) Db<'a>);

/// One installation of the application. A device that is reinstalled keeps its number, but is another one.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PeerDevice {
    pub(crate) user: UserId,
    pub(crate) device: DeviceId,
    pub(crate) identity: IdentityPublic,
}

impl PeerDevice {
    pub(crate) fn address(&self) -> Address {
        Address::new(&self.user, self.device)
    }

    /// Reads the columns `user`, `device` and `identity`.
    fn of(row: &Row<'_>) -> Result<Self> {
        let column = |name| row.as_ref().column_index(name);
        let identity = IdentityPublic::from_tagged_bytes(blob(row, column("identity")?, QUEUE)?);
        Ok(Self {
            user: user_of(row, column("user")?, QUEUE)?,
            device: DeviceId(row.get("device")?),
            identity: identity.map_err(|_| KeyStoreError::Damaged { record: QUEUE })?,
        })
    }
}

impl SqliteKeyStore {
    /// Runs `step` in one transaction. Nearly every step that writes replaces a ratchet or erases a text, so the old
    /// versions are then removed from the write-ahead log.
    pub(crate) fn transact<R>(&self, step: impl FnOnce(Tx<'_>) -> Result<R>) -> Result<R> {
        let (result, has_written) = self.write(|db| {
            let before = db.total_changes();
            Ok((step(Tx(db))?, db.total_changes() != before))
        })?;
        if has_written {
            self.truncate_wal();
        }
        Ok(result)
    }
}

impl Tx<'_> {
    fn run(self, sql: &str, parameters: impl rusqlite::Params) -> Result<usize> {
        Ok(self.0.prepare_cached(sql)?.execute(parameters)?)
    }

    fn users(self, sql: &str, parameters: impl rusqlite::Params) -> Result<Vec<UserId>> {
        self.0.rows(sql, parameters, |row| user_of(row, 0, QUEUE))
    }

    fn seal(self, record: Record<'_>, value: &impl Serialize) -> Result<Vec<u8>> {
        self.0.sealer.seal(record, &encode(value))
    }

    fn open<T: DeserializeOwned>(self, record: Record<'_>, sealed: &[u8]) -> Result<T> {
        let bytes = self.0.sealer.open(record, sealed)?;
        decode(&bytes).ok_or(KeyStoreError::Damaged { record: record.name() })
    }
}

fn time(row: &Row<'_>, column: &str) -> Result<TimestampMs> {
    number(QUEUE, row.get(column)?).map(TimestampMs)
}

fn reason(row: &Row<'_>) -> Result<Reason> {
    decode(&row.get::<_, Vec<u8>>("reason")?).ok_or(KeyStoreError::Damaged { record: QUEUE })
}
