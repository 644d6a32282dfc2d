//! The outbox: the queue of envelopes for the application to send.
//!
//! An entry is either a *delivery*, which is one message for one device, or a *reply*, which has
//! receipts or resend requests. A delivery is queued without an envelope and is encrypted later, so
//! a long outbox stores each message once, and not once per device.

use oncekey_trust::protocol::{PeerDevice, SessionId};
use oncekey_types::{TimestampMs, UserId};
use rusqlite::params;

use super::{Delivery, QUEUE, Result, Tx, peer};
use crate::keystore::db::int;

#[derive(Clone, Copy, Debug)]
pub(crate) struct OutboxId(pub(crate) i64);

/// An entry of the outbox.
pub(crate) struct Queued {
    pub(crate) number: OutboxId,
    pub(crate) to: PeerDevice,
    /// None for a reply.
    pub(crate) delivery: Option<Delivery>,
    /// None until the delivery is encrypted.
    pub(crate) envelope: Option<Vec<u8>>,
    /// Whether it was queued by [`Tx::queue_removal_notice`].
    pub(crate) is_removal_notice: bool,
}

impl Tx<'_> {
    /// The users who have a due delivery, have one of the first `entries` entries of the outbox, or
    /// are owed a reply.
    pub(crate) fn users_to_serve(self, now: TimestampMs, entries: usize) -> Result<Vec<UserId>> {
        let sql = "SELECT user FROM delivery INDEXED BY delivery_due WHERE due_ms <= ?1
             UNION SELECT user FROM (SELECT user FROM outbox ORDER BY number LIMIT ?2)
             UNION SELECT user FROM arrival WHERE owed NOT NULL";
        let mut users = self.users(sql, [int(now.0), int(entries as u64)])?;
        users.sort();
        Ok(users)
    }

    /// Appends a delivery to the outbox. It is not due again while it waits there.
    pub(crate) fn enqueue(self, delivery: &Delivery) -> Result<()> {
        let sql = "UPDATE delivery SET due_ms = NULL, reason = NULL, in_flight = NULL, is_suspended = 0 WHERE number = ?1";
        self.run(sql, [delivery.row_id])?;

        let sql = "INSERT INTO outbox (delivery, user, device, identity)
             SELECT number, user, device, identity FROM delivery WHERE number = ?1";
        self.run(sql, [delivery.row_id]).map(drop)
    }

    pub(crate) fn queue_reply(self, to: &PeerDevice, envelope: &[u8]) -> Result<()> {
        let sql = "INSERT INTO outbox (user, device, identity, envelope) VALUES (?1, ?2, ?3, ?4)";
        let key = self.0.hide_key(&to.identity);
        self.run(
            sql,
            params![
                self.0.hide_name(&to.user),
                to.device.0,
                key,
                self.0.sealer.hider.hide(envelope)
            ],
        )
        .map(drop)
    }

    /// Queues the notice that one of this user's devices was removed, for a device that is sent
    /// nothing else.
    pub(crate) fn queue_removal_notice(self, to: &PeerDevice, envelope: &[u8]) -> Result<()> {
        self.queue_reply(to, envelope)?;
        let sql = "UPDATE outbox SET is_removal = 1 WHERE number = ?1";
        self.run(sql, [self.0.last_insert_rowid()]).map(drop)
    }

    /// The entry that follows the one with the number `after`, or the first.
    pub(crate) fn next_queued(self, after: Option<OutboxId>) -> Result<Option<Queued>> {
        let sql = "SELECT * FROM outbox WHERE number > ?1 ORDER BY number LIMIT 1";
        self.0.row(sql, [after.map_or(0, |number| number.0)], |row| {
            let delivery = match row.get("delivery")? {
                Some(number) => self.delivery_by_number(number)?,
                None => None,
            };
            let to = match delivery.as_ref().and_then(|delivery| delivery.target.peer()) {
                Some(peer) => peer.clone(),
                None => peer(self.0, row)?,
            };

            Ok(Queued {
                number: OutboxId(row.get("number")?),
                to,
                delivery,
                // A damaged envelope counts as missing. An error would stop all other messages.
                envelope: self.0.reveal(row, "envelope", QUEUE).ok().flatten(),
                is_removal_notice: row.get("is_removal")?,
            })
        })
    }

    /// Stores the envelope of a delivery that is in the outbox, and counts it as a transmission.
    pub(crate) fn add_transmission(
        self,
        delivery: &Delivery,
        session: Option<SessionId>,
        envelope: &[u8],
        now: TimestampMs,
    ) -> Result<()> {
        let sql = "UPDATE delivery
             SET transmissions = transmissions + 1, session = ?2, first_sent_ms = coalesce(first_sent_ms, ?3)
             WHERE number = ?1";
        self.run(sql, params![delivery.row_id, session.map(|id| id.0), int(now.0)])?;

        let sql = "UPDATE message SET is_sent = 1 WHERE number = ?1 AND NOT is_sent";
        self.run(sql, [delivery.message_row_id])?;

        let sql = "UPDATE outbox SET envelope = ?2 WHERE delivery = ?1";
        self.run(sql, params![delivery.row_id, self.0.sealer.hider.hide(envelope)]).map(drop)
    }

    /// Removes an entry from the outbox, and returns its delivery if it has one. The caller must
    /// then reschedule or end that delivery.
    pub(crate) fn dequeue(self, OutboxId(number): OutboxId) -> Result<Option<Delivery>> {
        let sql = "DELETE FROM outbox WHERE number = ?1 RETURNING delivery";
        let delivery = self.0.row(sql, [number], |row| Ok(row.get::<_, Option<i64>>(0)?))?;
        delivery.flatten().map_or(Ok(None), |number| self.delivery_by_number(number))
    }

    /// Records that the `envelope` of a delivery is in flight, and that its receipt is expected by
    /// the time `due`.
    pub(crate) fn await_receipt(
        self,
        delivery: &Delivery,
        envelope: OutboxId,
        due: TimestampMs,
    ) -> Result<()> {
        let sql = "UPDATE delivery SET in_flight = ?2, due_ms = ?3 WHERE number = ?1";
        self.run(sql, [delivery.row_id, envelope.0, int(due.0)]).map(drop)
    }

    /// Marks as lost the unconfirmed envelopes to `peer` that were sent before the envelope of
    /// `answered`. The peer has replied to that later envelope, so we assume that the earlier ones
    /// are no longer waiting in its mailbox.
    pub(crate) fn mark_overtaken(self, peer: &PeerDevice, answered: &Delivery) -> Result<()> {
        let sql = "UPDATE delivery SET in_flight = NULL WHERE user = ?1 AND identity = ?2 AND in_flight < ?3";
        let identity = self.0.hide_key(&peer.identity);
        self.run(sql, params![self.0.hide_name(&peer.user), identity, answered.in_flight_envelope])
            .map(drop)
    }
}
