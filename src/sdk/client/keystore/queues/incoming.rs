//! Records which messages have arrived, and stores the inbox.
//!
//! The inbox holds what the application has yet to acknowledge: decrypted messages, and *reports*
//! of events, such as a failed delivery or an unreadable envelope.

use oncekey_trust::protocol::{ConfirmedTime, Fingerprint, PeerDevice, Reason};
use oncekey_types::{DeviceId, TimestampMs, UserId};
use rusqlite::{Row, params};
use serde::{Deserialize, Serialize};

use super::{QUEUE, Result, Tx, peer, time};
use crate::{
    keystore::{
        SessionId,
        db::{Db, blob, int},
        seal::Record,
    },
    protocol::packet::{Content, MessageId, Transmission},
};

/// The maximum number of *capped* reports in the inbox. These are the reports that anybody can
/// cause, by forging an envelope or replaying an old one.
const CAPPED_REPORTS_MAX: u32 = 100;
/// The maximum number of [`Arrival`] records that are old enough to delete, but are kept because
/// their senders have dated the messages in the future (see `forget_arrivals`).
const POSTDATED_MAX: u32 = 10_000;

/// The record that a message from a trusted device has arrived. It serves to recognize duplicates,
/// and to remember the reply that the sender is owed.
pub(crate) struct Arrival {
    pub(crate) from: PeerDevice,
    /// The latest transmission of this message that has arrived.
    pub(crate) transmission: Transmission,
    pub(crate) state: ArrivalState,
    pub(crate) owed: Option<Owed>,
    /// The session in which the message was decrypted.
    pub(crate) session: Option<SessionId>,
    pub(crate) arrived: TimestampMs,
}

/// What has become of a message. The numbers are stored, and must never be reused.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ArrivalState {
    Decrypted = 0,
    ResendRequested = 1,
    /// The message was not shown, and needs no further report: it was reported as undecryptable, or
    /// had expired.
    Reported = 2,
}

/// The reply that this device owes the sender of a message. The numbers are stable and must never
/// be reused.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Owed {
    Receipt = 1,
    ResendRequest = 2,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct InboxId(pub(crate) i64);

/// An item of the inbox as it is stored. Add new variants at the end.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) enum Entry {
    Message {
        from: UserId,
        device: DeviceId,
        identity: Fingerprint,
        to: Vec<UserId>,
        transmission: Transmission,
        content: Content,
        /// The sender was checked against a cached device list that had expired. Only version
        /// 0.1.0 has set this.
        was_list_expired: bool,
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
    Delivered {
        id: String,
        user: UserId,
    },
    SilentDevice {
        user: UserId,
        device: DeviceId,
    },
    /// A message that could not be decrypted, and whose resend was requested. The entry is removed
    /// if the message arrives.
    Missing {
        user: UserId,
        device: DeviceId,
        id: MessageId,
    },
    /// A message from a device that its user no longer had when it was decrypted.
    FormerDeviceMessage {
        from: UserId,
        device: DeviceId,
        to: Vec<UserId>,
        transmission: Transmission,
        content: Content,
    },
}

impl Arrival {
    /// The report that this message could not be decrypted.
    pub(crate) fn report(&self) -> Entry {
        let PeerDevice { user, device, .. } = self.from.clone();
        Entry::Missing { user, device, id: self.transmission.id }
    }
}

impl Tx<'_> {
    pub(crate) fn arrival(self, from: &PeerDevice, id: MessageId) -> Result<Option<Arrival>> {
        let sql = "SELECT * FROM arrival WHERE user = ?1 AND identity = ?2 AND id = ?3";
        self.0.row(
            sql,
            params![self.0.hide_name(&from.user), self.0.hide_key(&from.identity), id.0],
            |row| arrival(self.0, row),
        )
    }

    pub(crate) fn put_arrival(self, arrival: &Arrival) -> Result<()> {
        let sql = "INSERT OR REPLACE INTO arrival
                 (user, device, identity, id, transmission, state, owed, session, sent_ms, arrived_ms, unsettled_ms)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)";

        let values = params![
            self.0.hide_name(&arrival.from.user),
            arrival.from.device.0,
            self.0.hide_key(&arrival.from.identity),
            arrival.transmission.id.0,
            arrival.transmission.number,
            arrival.state as u8,
            arrival.owed.map(|owed| owed as u8),
            arrival.session.map(|id| id.0),
            int(arrival.transmission.sent_at.0),
            int(arrival.arrived.0),
            (arrival.state == ArrivalState::Decrypted)
                .then_some(int(arrival.transmission.sent_at.0))
        ];
        self.run(sql, values).map(drop)
    }

    /// The messages of `user` that are owed a reply, by device and then by age.
    pub(crate) fn owed_replies(self, user: &UserId) -> Result<Vec<Arrival>> {
        let sql = "SELECT * FROM arrival INDEXED BY arrival_owed WHERE user = ?1 AND owed NOT NULL
             ORDER BY identity, sent_ms";
        self.0.rows(sql, [self.0.hide_name(user)], |row| arrival(self.0, row))
    }

    pub(crate) fn clear_owed_replies(self, user: &UserId) -> Result<()> {
        let sql = "UPDATE arrival INDEXED BY arrival_owed SET owed = NULL WHERE user = ?1 AND owed NOT NULL";
        self.run(sql, [self.0.hide_name(user)]).map(drop)
    }

    /// The newest messages from `peer` whose receipts the peer may not have received yet.
    pub(crate) fn unsettled(self, peer: &PeerDevice, limit: usize) -> Result<Vec<MessageId>> {
        let sql =
            "SELECT id FROM arrival WHERE user = ?1 AND identity = ?2 AND unsettled_ms NOT NULL
             ORDER BY unsettled_ms DESC LIMIT ?3";
        let values = params![
            self.0.hide_name(&peer.user),
            self.0.hide_key(&peer.identity),
            int(limit as u64)
        ];
        self.0.rows(sql, values, |row| Ok(MessageId(row.get(0)?)))
    }

    /// Stops repeating the receipts for the messages that `peer` sent before `time`.
    pub(crate) fn settle_receipts(self, peer: &PeerDevice, time: TimestampMs) -> Result<()> {
        let sql = "UPDATE arrival INDEXED BY arrival_unsettled SET unsettled_ms = NULL
             WHERE user = ?1 AND identity = ?2 AND unsettled_ms < ?3";
        self.run(
            sql,
            params![self.0.hide_name(&peer.user), self.0.hide_key(&peer.identity), int(time.0)],
        )
        .map(drop)
    }

    /// The messages that are still missing although a resend was requested before `time`.
    pub(crate) fn missing_since(self, time: ConfirmedTime) -> Result<Vec<Arrival>> {
        let sql = "SELECT * FROM arrival WHERE state = 1 AND arrived_ms < ?1";
        self.0.rows(sql, [int(time.timestamp().0)], |row| arrival(self.0, row))
    }

    /// Deletes the records of messages from before `time`. For each device, the latest send time
    /// among the deleted records is kept, so that a late duplicate is refused instead of shown
    /// again.
    ///
    /// If the sender's clock was ahead, the record is kept until its send time is before `time`,
    /// too. Keeping that future time as the cutoff would refuse everything that the device sends
    /// after its clock is corrected.
    pub(crate) fn forget_arrivals(self, time: ConfirmedTime) -> Result<()> {
        let time = int(time.timestamp().0);
        let old = "FROM arrival WHERE state IN (0, 2) AND arrived_ms < ?1";

        let sql = format!("SELECT *, max(sent_ms) {old} AND sent_ms < ?1 GROUP BY user, device");
        for Arrival { from, transmission, .. } in
            self.0.rows(&sql, [time], |row| arrival(self.0, row))?
        {
            self.update_conversation(&from.user, |conversation| {
                let until = conversation.forgotten_until.entry(from.device).or_default();
                *until = transmission.sent_at.max(*until);
            })?;
        }
        self.run(&format!("DELETE {old} AND sent_ms < ?1"), [time])?;

        // The old records that remain are dated in the future. Keep only the newest
        // `POSTDATED_MAX`.
        let newest_in_excess = format!("SELECT arrived_ms {old} ORDER BY 1 DESC LIMIT 1 OFFSET ?2");
        let sql = format!("DELETE {old} AND arrived_ms <= ({newest_in_excess})");
        self.run(&sql, params![time, POSTDATED_MAX]).map(drop)
    }

    pub(crate) fn add_to_inbox(self, entry: &Entry) -> Result<()> {
        self.run("INSERT INTO inbox (is_capped, sealed) VALUES (0, x'')", [])?;
        self.fill_new_entry(entry)
    }

    /// Adds a report that anybody can cause. Returns false, and adds nothing, if the inbox has too
    /// many such reports.
    pub(crate) fn add_capped_to_inbox(self, entry: &Entry) -> Result<bool> {
        let sql = "INSERT INTO inbox (is_capped, sealed) SELECT 1, x''
             WHERE (SELECT count(*) FROM inbox WHERE is_capped) < ?1";
        let has_room = self.run(sql, [CAPPED_REPORTS_MAX])? > 0;
        if has_room {
            self.fill_new_entry(entry)?;
        }
        Ok(has_room)
    }

    /// Writes `entry` into the row that was just inserted. This takes a second statement because
    /// the encryption authenticates the row's number, which is known only after the insert.
    fn fill_new_entry(self, entry: &Entry) -> Result<()> {
        let number = self.0.last_insert_rowid();
        let sealed = self.seal(Record::Inbox(number), entry)?;
        self.run("UPDATE inbox SET sealed = ?2 WHERE number = ?1", params![number, sealed])
            .map(drop)
    }

    /// The entry of the inbox that follows the number `after`. No entry has the number 0.
    pub(crate) fn next_in_inbox(self, after: InboxId) -> Result<Option<(InboxId, Entry)>> {
        let sql = "SELECT number, sealed FROM inbox WHERE number > ?1 ORDER BY number LIMIT 1";
        self.0.row(sql, [after.0], |row| {
            let number = row.get(0)?;
            // Report a damaged entry as unreadable. An error would hide all other items, and the
            // application could never acknowledge the damaged one.
            let entry =
                blob(row, 1, QUEUE).and_then(|sealed| self.open(Record::Inbox(number), sealed));
            Ok((
                InboxId(number),
                entry.unwrap_or(Entry::Unreadable { from: None, reason: Reason::Damaged }),
            ))
        })
    }

    /// Whether the entry only says that a message was delivered.
    pub(crate) fn is_delivery_report(self, InboxId(number): InboxId) -> Result<bool> {
        let entry = self.next_in_inbox(InboxId(number.saturating_sub(1)))?;
        Ok(matches!(entry, Some((InboxId(found), Entry::Delivered { .. })) if found == number))
    }

    pub(crate) fn remove_from_inbox(self, InboxId(number): InboxId) -> Result<()> {
        self.run("DELETE FROM inbox WHERE number = ?1", [number]).map(drop)
    }

    /// Removes `report` if it is still in the inbox. Any peer can trigger this, so to limit the
    /// work, only entries of the same length are decrypted.
    pub(crate) fn retract_report(self, report: &Entry) -> Result<()> {
        let length = int(self.seal(Record::Inbox(0), report)?.len() as u64);
        let sql = "SELECT number FROM inbox WHERE length(sealed) = ?1";
        for number in self.0.rows(sql, [length], |row| Ok(row.get::<_, i64>(0)?))? {
            let found = self.next_in_inbox(InboxId(number - 1))?;
            if found.is_some_and(|(_, entry)| entry == *report) {
                self.remove_from_inbox(InboxId(number))?;
            }
        }
        Ok(())
    }

    pub(super) fn remove_all_from_inbox(self, is_obsolete: impl Fn(&Entry) -> bool) -> Result<()> {
        let mut after = InboxId(0);
        while let Some((number, entry)) = self.next_in_inbox(after)? {
            after = number;
            if is_obsolete(&entry) {
                self.remove_from_inbox(number)?;
            }
        }
        Ok(())
    }
}

fn arrival(db: Db<'_>, row: &Row<'_>) -> Result<Arrival> {
    Ok(Arrival {
        from: peer(db, row)?,
        transmission: Transmission {
            id: MessageId(row.get("id")?),
            number: row.get("transmission")?,
            sent_at: time(row, "sent_ms")?,
        },
        state: match row.get::<_, u8>("state")? {
            0 => ArrivalState::Decrypted,
            1 => ArrivalState::ResendRequested,
            _ => ArrivalState::Reported,
        },
        owed: row
            .get::<_, Option<u8>>("owed")?
            .map(|owed| if owed == 1 { Owed::Receipt } else { Owed::ResendRequest }),
        session: row.get::<_, Option<[u8; 32]>>("session")?.map(SessionId),
        arrived: time(row, "arrived_ms")?,
    })
}
