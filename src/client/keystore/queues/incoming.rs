//! Messages that have arrived, envelopes that are held, and the inbox.

use oncekey_types::{DeviceId, TimestampMs, UserId};
use rusqlite::{Row, params};
use serde::{Deserialize, Serialize};

use super::{PeerDevice, QUEUE, Result, Tx, reason, time};
use crate::{
    keystore::{
        SessionId,
        db::{blob, int, user_of},
        seal::Record,
    },
    protocol::{
        Reason,
        packet::{MessageId, Text, Transmission, encode},
    },
};

/// Most reports in the inbox that anybody can cause, by forging an envelope or replaying an old one.
const CAPPED_REPORTS_MAX: u32 = 100;

/// A message from a trusted device.
pub(crate) struct Arrival {
    pub(crate) from: PeerDevice,
    /// The latest one that has arrived.
    pub(crate) transmission: Transmission,
    pub(crate) state: ArrivalState,
    pub(crate) owed: Option<Owed>,
    /// The session in which it was read.
    pub(crate) session: Option<SessionId>,
    pub(crate) arrived: TimestampMs,
}

/// The numbers are stable, never reuse.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ArrivalState {
    Read = 0,
    AskedAgain = 1,
    Reported = 2,
}

/// The reply that this device owes the sender of a message. The numbers are stable, never reuse.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Owed {
    Receipt = 1,
    Repair = 2,
}

/// An envelope whose sender can be neither trusted nor refused yet.
pub(crate) struct Held {
    pub(crate) number: i64,
    pub(crate) envelope: Vec<u8>,
    pub(crate) reason: Reason,
    pub(crate) arrived: TimestampMs,
}

/// An item of the inbox as it is stored. Add new variants at the end.
#[derive(Serialize, Deserialize)]
pub(crate) enum Entry {
    Message {
        from: UserId,
        device: DeviceId,
        identity: [u8; 32],
        to: Vec<UserId>,
        transmission: Transmission,
        text: Text,
    },
    Unreadable {
        from: Option<(UserId, DeviceId)>,
        reason: Reason,
    },
    Undelivered {
        id: String,
        user: UserId,
        device: Option<DeviceId>,
        reason: Reason,
    },
}

impl Tx<'_> {
    pub(crate) fn arrival(self, from: &PeerDevice, id: MessageId) -> Result<Option<Arrival>> {
        let sql = "SELECT * FROM arrival WHERE user = ?1 AND identity = ?2 AND id = ?3";
        self.0.row(sql, params![from.user.as_str(), from.identity.to_tagged_bytes(), id.0], arrival)
    }

    pub(crate) fn put_arrival(self, it: &Arrival) -> Result<()> {
        let sql = "INSERT OR REPLACE INTO arrival
                 (user, device, identity, id, transmission, state, owed, session, sent_ms, arrived_ms)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)";
        let values = params![
            it.from.user.as_str(),
            it.from.device.0,
            it.from.identity.to_tagged_bytes(),
            it.transmission.id.0,
            it.transmission.number,
            it.state as u8,
            it.owed.map(|owed| owed as u8),
            it.session.map(|id| id.0),
            // A sender must not be able to keep its records here for ever.
            int(it.transmission.sent_at.min(it.arrived).0),
            int(it.arrived.0)
        ];
        self.run(sql, values).map(drop)
    }

    /// The messages of `user` that are owed a reply, by device.
    pub(crate) fn owed_replies(self, user: &UserId) -> Result<Vec<Arrival>> {
        let sql = "SELECT * FROM arrival INDEXED BY arrival_owed WHERE user = ?1 AND owed NOT NULL
             ORDER BY identity";
        self.0.rows(sql, [user.as_str()], arrival)
    }

    /// The messages that were asked for again before `time`, and are still missing.
    pub(crate) fn missing_since(self, time: TimestampMs) -> Result<Vec<Arrival>> {
        let sql = "SELECT * FROM arrival WHERE state = 1 AND arrived_ms < ?1";
        self.0.rows(sql, [int(time.0)], arrival)
    }

    /// Deletes the records of messages from before `time`. Each contact remembers up to when they were sent, so that
    /// a late copy is refused instead of shown again.
    pub(crate) fn forget_arrivals(self, time: TimestampMs) -> Result<()> {
        let old = "FROM arrival WHERE state IN (0, 2) AND arrived_ms < ?1";
        let sql = format!("SELECT user, max(sent_ms) AS sent_ms {old} GROUP BY user");
        let read = |row: &Row<'_>| Ok((user_of(row, 0, QUEUE)?, super::time(row, "sent_ms")?));
        for (user, sent) in self.0.rows(&sql, [int(time.0)], read)? {
            self.update_contact(&user, |it| {
                it.forgotten_until = it.forgotten_until.max(Some(sent))
            })?;
        }
        self.run(&format!("DELETE {old}"), [int(time.0)]).map(drop)
    }

    /// Holds an envelope, unless it is held already, and returns its number.
    pub(crate) fn hold(self, user: &UserId, envelope: &[u8], now: TimestampMs) -> Result<i64> {
        let sql = "SELECT number FROM held WHERE user = ?1 AND envelope = ?2";
        if let Some(number) =
            self.0.row(sql, params![user.as_str(), envelope], |row| Ok(row.get(0)?))?
        {
            self.run("UPDATE held SET due_ms = ?2 WHERE number = ?1", params![number, int(now.0)])?;
            return Ok(number);
        }
        let sql = "INSERT INTO held (user, envelope, reason, arrived_ms, due_ms) VALUES (?1, ?2, ?3, ?4, ?4)";
        self.run(sql, params![user.as_str(), envelope, *encode(&Reason::Unavailable), int(now.0)])?;
        Ok(self.0.last_insert_rowid())
    }

    pub(crate) fn hold_until(self, number: i64, why: Reason, time: TimestampMs) -> Result<()> {
        let sql = "UPDATE held SET reason = ?2, due_ms = ?3 WHERE number = ?1";
        self.run(sql, params![number, *encode(&why), int(time.0)]).map(drop)
    }

    /// False if another task has released the envelope already.
    pub(crate) fn release(self, number: i64) -> Result<bool> {
        Ok(self.run("DELETE FROM held WHERE number = ?1", [number])? > 0)
    }

    /// Makes the held envelopes of `user` due now.
    pub(crate) fn wake_held(self, user: &UserId, now: TimestampMs) -> Result<()> {
        let sql = "UPDATE held SET due_ms = ?2 WHERE user = ?1 AND due_ms > ?2";
        self.run(sql, params![user.as_str(), int(now.0)]).map(drop)
    }

    /// The held envelopes that claim to be from `user` and are due, the oldest first.
    pub(crate) fn held_due(self, user: &UserId, now: TimestampMs) -> Result<Vec<Held>> {
        let sql = "SELECT * FROM held WHERE user = ?1 AND due_ms <= ?2 ORDER BY number";
        self.0.rows(sql, params![user.as_str(), int(now.0)], held)
    }

    pub(crate) fn newest_held(self, user: &UserId) -> Result<Option<Held>> {
        let sql = "SELECT * FROM held WHERE user = ?1 ORDER BY number DESC LIMIT 1";
        self.0.row(sql, [user.as_str()], held)
    }

    /// The envelope that has to make room for number `new` if more than `most` are held: the oldest, and one of an unknown
    /// user before any other.
    pub(crate) fn held_in_excess(self, most: u32, new: i64) -> Result<Option<Held>> {
        let sql = "SELECT * FROM held WHERE number = (
             SELECT number FROM held WHERE (SELECT count(*) FROM held) > ?1 AND number != ?2
             ORDER BY user IN (SELECT user FROM device_list_pin), number LIMIT 1)";
        self.0.row(sql, params![most, new], held)
    }

    pub(crate) fn users_with_held_due(self, now: TimestampMs) -> Result<Vec<UserId>> {
        self.users("SELECT DISTINCT user FROM held WHERE due_ms <= ?1", [int(now.0)])
    }

    pub(crate) fn add_to_inbox(self, entry: &Entry) -> Result<()> {
        let is_capped = matches!(
            entry,
            Entry::Unreadable { from: None, .. }
                | Entry::Unreadable { reason: Reason::TooLate, .. }
        );
        let sql = "INSERT INTO inbox (is_capped, sealed) SELECT ?1, x''
             WHERE NOT ?1 OR (SELECT count(*) FROM inbox WHERE is_capped) < ?2";
        if self.run(sql, params![is_capped, CAPPED_REPORTS_MAX])? > 0 {
            let number = self.0.last_insert_rowid();
            let sealed = self.seal(Record::Inbox(number), entry)?;
            self.run("UPDATE inbox SET sealed = ?2 WHERE number = ?1", params![number, sealed])?;
        }
        Ok(())
    }

    pub(crate) fn inbox(self) -> Result<Vec<(i64, Entry)>> {
        self.0.rows("SELECT number, sealed FROM inbox ORDER BY number", [], |row| {
            let number = row.get(0)?;
            // An error would hide all other items, and the application could never confirm this one.
            let entry = blob(row, 1, QUEUE).and_then(|it| self.open(Record::Inbox(number), it));
            Ok((number, entry.unwrap_or(Entry::Unreadable { from: None, reason: Reason::Damaged })))
        })
    }

    pub(crate) fn remove_from_inbox(self, number: i64) -> Result<()> {
        self.run("DELETE FROM inbox WHERE number = ?1", [number]).map(drop)
    }
}

fn arrival(row: &Row<'_>) -> Result<Arrival> {
    Ok(Arrival {
        from: PeerDevice::of(row)?,
        transmission: Transmission {
            id: MessageId(row.get("id")?),
            number: row.get("transmission")?,
            sent_at: time(row, "sent_ms")?,
        },
        state: match row.get::<_, u8>("state")? {
            0 => ArrivalState::Read,
            1 => ArrivalState::AskedAgain,
            _ => ArrivalState::Reported,
        },
        owed: row
            .get::<_, Option<u8>>("owed")?
            .map(|it| if it == 1 { Owed::Receipt } else { Owed::Repair }),
        session: row.get::<_, Option<[u8; 32]>>("session")?.map(SessionId),
        arrived: time(row, "arrived_ms")?,
    })
}

fn held(row: &Row<'_>) -> Result<Held> {
    Ok(Held {
        number: row.get("number")?,
        envelope: row.get("envelope")?,
        reason: reason(row)?,
        arrived: time(row, "arrived_ms")?,
    })
}
