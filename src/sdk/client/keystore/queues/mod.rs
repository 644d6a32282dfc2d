//! The tables of a messenger. One step of a messenger changes several tables together with its
//! ratchets. So the tables are accessed through an open transaction, a [`Tx`], and the messenger
//! decides what each transaction contains.
//!
//! - `state` stores what is known about users.
//! - `sessions` stores the ratchets.
//! - `outgoing` stores the messages that wait for a receipt, and `outbox` their envelopes.
//! - `silence` tracks the devices that do not answer.
//! - `incoming` records the messages that have arrived.
//! - `held` stores the envelopes whose senders are not yet trusted.
//! - `forget` removes a user from all of these tables.

mod forget;
mod held;
mod incoming;
mod outbox;
mod outgoing;
mod sessions;
mod silence;
mod state;

pub(crate) use held::{Held, HeldId, NewHeld};
pub(crate) use incoming::{Arrival, ArrivalState, Entry, InboxId, Owed};
use oncekey_trust::{
    Traffic,
    protocol::{
        PeerDevice, Reason,
        encoding::{decode, encode},
    },
};
use oncekey_types::{DeviceId, TimestampMs, UserId};
pub(crate) use outbox::{OutboxId, Queued};
pub(crate) use outgoing::{Delivery, NewMessage, Target};
use rusqlite::Row;
use serde::{Serialize, de::DeserializeOwned};
pub(crate) use sessions::RatchetSession;
pub(crate) use silence::Silence;
pub(crate) use state::{Conversation, OwnAccessKey, OwnState, PlannedFetch};

use super::{
    Durability, KeyStoreError, SqliteKeyStore,
    db::{Db, number},
    seal::Record,
};

type Result<T> = std::result::Result<T, KeyStoreError>;

/// The name of these tables in a [`KeyStoreError::Damaged`].
const QUEUE: &str = "queue";

/// An open transaction.
#[derive(Clone, Copy)]
pub(crate) struct Tx<'a>(pub(super) Db<'a>);

impl SqliteKeyStore {
    /// Runs `step` in one transaction.
    pub(crate) fn transact<R>(
        &self,
        durability: Durability,
        step: impl FnOnce(Tx<'_>) -> Result<R>,
    ) -> Result<R> {
        self.write_with(durability, |db| step(Tx(db)))
    }
}

impl Tx<'_> {
    fn run(self, sql: &str, parameters: impl rusqlite::Params) -> Result<usize> {
        Ok(self.0.prepare_cached(sql)?.execute(parameters)?)
    }

    fn users(self, sql: &str, parameters: impl rusqlite::Params) -> Result<Vec<UserId>> {
        self.0.rows(sql, parameters, |row| self.0.reveal_name(row, 0, QUEUE))
    }

    fn hide_app_id(self, app_id: &str) -> String {
        self.0.sealer.hider.hide_as_text(app_id.as_bytes())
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

fn time_or_null(row: &Row<'_>, column: &str) -> Result<Option<TimestampMs>> {
    row.get::<_, Option<i64>>(column)?.map(|_| time(row, column)).transpose()
}

fn traffic(row: &Row<'_>) -> Result<Traffic> {
    Ok(if row.get("has_payload")? { Traffic::Payload } else { Traffic::Control })
}

/// Reads the columns `user`, `device` and `identity`.
fn peer(db: Db<'_>, row: &Row<'_>) -> Result<PeerDevice> {
    Ok(PeerDevice {
        user: db.reveal_name(row, "user", QUEUE)?,
        device: DeviceId(row.get("device")?),
        identity: db.reveal_key(row, "identity", QUEUE)?,
    })
}
