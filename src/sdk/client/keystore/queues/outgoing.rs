//! Stores outgoing messages, and tracks their delivery to each recipient device.
//!
//! A delivery is *open* until its receipt arrives or it fails, and *due* when it is time to send
//! it. A *notice* is a message without a payload (`Traffic::Control`). A *held* envelope is an
//! incoming one whose sender is not yet trusted.
//!
//! In the queries below, `+user` keeps SQLite from using an index on `user`, because the lookup by
//! message is more selective.

use std::time::Duration;

use oncekey_trust::{
    Traffic,
    protocol::{ConfirmedTime, PeerDevice, Reason, encoding::encode},
};
use oncekey_types::{DeviceId, Seq, TimestampMs, UserId};
use rusqlite::{Row, params};

use super::{QUEUE, Result, Tx, peer, reason, time, time_or_null, traffic};
use crate::{
    keystore::{
        KeyStoreError, SessionId,
        db::{Db, blob, int},
        seal::Record,
    },
    protocol::packet::{MessageId, Payload},
};

const SELECT: &str =
    "SELECT delivery.*, id, NOT is_notice AS has_payload, app_id, sent_ms, created_ms,
         created_ms + lifetime_ms AS expires_ms
     FROM delivery JOIN message ON message = message.number";

/// The cap on a message's lifetime, which amounts to millions of years. SQLite adds a timestamp to
/// the lifetime, and the sum must not overflow.
const LIFETIME_MAX_MS: i64 = i64::MAX / 2;

/// A message to store.
pub(crate) struct NewMessage<'a> {
    pub(crate) id: MessageId,
    /// None for a notice.
    pub(crate) payload: Option<&'a Payload>,
    /// A hash of the arguments of `send`.
    pub(crate) digest: Option<[u8; 32]>,
    pub(crate) to: &'a [UserId],
    pub(crate) lifetime: Option<Duration>,
}

/// Where a delivery goes.
#[derive(Clone, PartialEq)]
pub(crate) enum Target {
    /// To all devices of the user, when they are known.
    User(UserId),
    Device(Box<PeerDevice>),
}

/// One message on its way to one device, or to a user whose devices are not known yet. It exists
/// until the receipt arrives.
pub(crate) struct Delivery {
    pub(super) row_id: i64,
    pub(super) message_row_id: i64,
    pub(crate) id: MessageId,
    pub(crate) traffic: Traffic,
    /// The id that the application passed to `send`. It is `None` for notices, and for messages
    /// that only synchronize the user's own devices.
    pub(crate) app_id: Option<String>,
    /// The send time that the recipient sees. It may be wrong, so no age is measured from it.
    pub(crate) sent_at: TimestampMs,
    pub(crate) created: TimestampMs,
    pub(crate) target: Target,
    pub(crate) transmissions: u32,
    /// How many transmissions the device could not decrypt.
    pub(crate) decryption_failures: u32,
    /// The session in which the message was last transmitted. It is cleared when the recipient
    /// reports that it could not decrypt that transmission.
    pub(crate) session: Option<SessionId>,
    pub(crate) first_sent: Option<TimestampMs>,
    /// The end of the lifetime that the application has given the message.
    pub(crate) expires: Option<TimestampMs>,
    /// Why the delivery is postponed or has failed.
    pub(crate) reason: Option<Reason>,
    pub(crate) has_failed: bool,
    /// A device of the user has confirmed the message.
    pub(crate) is_confirmed_by_user: bool,
    /// The user's account key has changed since the message was written.
    pub(crate) predates_account_key: bool,
    /// The outbox number of the last envelope, while that envelope may still be in the device's
    /// mailbox.
    pub(super) in_flight_envelope: Option<i64>,
}

impl Delivery {
    /// Whether its last envelope may still be in the device's mailbox.
    pub(crate) fn is_in_flight(&self) -> bool {
        self.in_flight_envelope.is_some()
    }
}

impl Target {
    pub(crate) fn user(&self) -> &UserId {
        match self {
            Self::User(user) => user,
            Self::Device(peer) => &peer.user,
        }
    }

    pub(crate) fn peer(&self) -> Option<&PeerDevice> {
        match self {
            Self::User(_) => None,
            Self::Device(peer) => Some(peer),
        }
    }

    pub(crate) fn device(&self) -> Option<DeviceId> {
        self.peer().map(|peer| peer.device)
    }
}

impl<'a> Tx<'a> {
    /// Stores a message with a delivery to each user, which is due at once.
    pub(crate) fn add_message(self, new: &NewMessage<'_>, now: TimestampMs) -> Result<()> {
        let payload =
            new.payload.map(|payload| self.seal(Record::Payload(new.id), payload)).transpose()?;
        let app_id = new
            .payload
            .and_then(|payload| payload.content.as_ref())
            .map(|content| content.id.as_str());
        let digest =
            app_id.zip(new.digest).map(|(id, digest)| self.seal(Record::Digest(id), &digest));
        let lifetime_ms = new.lifetime.map(|lifetime| {
            let millis = i64::try_from(lifetime.as_millis()).unwrap_or(i64::MAX);
            millis.min(LIFETIME_MAX_MS)
        });

        self.run(
            "INSERT INTO message (id, is_notice, payload_sealed, app_id, digest_sealed, sent_ms, created_ms, lifetime_ms)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?6, ?7)",
            params![new.id.0, payload.is_none(), payload, app_id.map(|id| self.hide_app_id(id)), digest.transpose()?, int(now.0), lifetime_ms],
        )?;

        let message = self.0.last_insert_rowid();
        for user in new.to {
            let sql = "INSERT INTO delivery (message, user, due_ms) VALUES (?1, ?2, ?3)";
            self.run(sql, params![message, self.0.hide_name(user), int(now.0)])?;
        }
        self.erase_if_done(message)
    }

    /// Deletes the open deliveries of notices to `user`, and with them their entries of the outbox.
    pub(crate) fn delete_notices(self, user: &UserId) -> Result<()> {
        let sql = "DELETE FROM delivery WHERE user = ?1 AND NOT failed
             AND (SELECT is_notice FROM message WHERE message.number = delivery.message)";
        self.run(sql, [self.0.hide_name(user)]).map(drop)
    }

    /// Returns the hash of the arguments with which `send` was first called for this id.
    pub(crate) fn digest(self, app_id: &str) -> Result<Option<[u8; 32]>> {
        let sql = "SELECT digest_sealed FROM message WHERE app_id = ?1";
        self.0.row(sql, [self.hide_app_id(app_id)], |row| {
            self.open(Record::Digest(app_id), blob(row, 0, QUEUE)?)
        })
    }

    pub(crate) fn payload(self, delivery: &Delivery) -> Result<Payload> {
        let sql = "SELECT payload_sealed FROM message WHERE number = ?1";
        let read = |row: &Row<'_>| self.open(Record::Payload(delivery.id), blob(row, 0, QUEUE)?);
        self.0
            .row(sql, [delivery.message_row_id], read)?
            .ok_or(KeyStoreError::Damaged { record: QUEUE })
    }

    /// The deliveries of a message that are postponed or have failed.
    pub(crate) fn postponed_or_failed(self, app_id: &str) -> Result<Vec<(Target, Reason)>> {
        let sql = format!("{SELECT} WHERE app_id = ?1 AND reason NOT NULL ORDER BY device");
        let mut all = self.0.rows(&sql, [self.hide_app_id(app_id)], |row| {
            Ok((target(self.0, row)?, reason(row)?))
        })?;
        all.sort_by(|(one, _), (two, _)| one.user().cmp(two.user()));
        Ok(all)
    }

    /// Whether the application has taken an envelope of this message from the outbox. `None` if
    /// there is no such message.
    pub(crate) fn is_sent(self, app_id: &str) -> Result<Option<bool>> {
        self.0.row(
            "SELECT is_sent FROM message WHERE app_id = ?1",
            [self.hide_app_id(app_id)],
            |row| Ok(row.get(0)?),
        )
    }

    /// The deliveries of a message that have no receipt, including failed ones. Deliveries to
    /// forgotten users are left out.
    pub(crate) fn deliveries_of(self, app_id: &str) -> Result<Vec<Delivery>> {
        let sql = format!("{SELECT} WHERE app_id = ?1 AND user != '' ORDER BY device");
        let mut all = self.0.rows(&sql, [self.hide_app_id(app_id)], |row| delivery(self.0, row))?;
        all.sort_by(|one, two| one.target.user().cmp(two.target.user()));
        Ok(all)
    }

    /// Whether `forget_user` erased a recipient before any of that user's devices had confirmed the
    /// message. Such a recipient leaves a failed delivery with an empty `user`.
    pub(crate) fn has_forgotten_recipient(self, app_id: &str) -> Result<bool> {
        let sql = format!("{SELECT} WHERE app_id = ?1 AND +user = '' LIMIT 1");
        Ok(self.0.row(&sql, [self.hide_app_id(app_id)], |_| Ok(()))?.is_some())
    }

    /// Returns one open delivery for each message to `user` of which the application has not yet
    /// taken any envelope from the outbox.
    pub(crate) fn never_sent(self, user: &UserId) -> Result<Vec<Delivery>> {
        let sql =
            format!("{SELECT} WHERE user = ?1 AND NOT failed AND NOT is_sent GROUP BY message");
        self.0.rows(&sql, [self.0.hide_name(user)], |row| delivery(self.0, row))
    }

    /// The deliveries to `user` that are due, the oldest message first. They are read one by one,
    /// because any number can have piled up.
    pub(crate) fn due(
        self,
        user: &UserId,
        now: TimestampMs,
    ) -> Result<impl Iterator<Item = Result<Delivery>> + use<'a>> {
        let sql =
            "SELECT number FROM delivery WHERE user = ?1 AND due_ms <= ?2 ORDER BY message, device";
        let numbers =
            self.0.rows(sql, params![self.0.hide_name(user), int(now.0)], |row| Ok(row.get(0)?))?;
        Ok(numbers
            .into_iter()
            .filter_map(move |number| self.delivery_by_number(number).transpose()))
    }

    pub(super) fn delivery_by_number(self, number: i64) -> Result<Option<Delivery>> {
        self.0.row(&format!("{SELECT} WHERE delivery.number = ?1"), [number], |row| {
            delivery(self.0, row)
        })
    }

    /// Whether the message of `delivery` may still reach a device of its user.
    pub(crate) fn is_open_for_user(self, delivery: &Delivery) -> Result<bool> {
        let sql = "SELECT 1 FROM delivery WHERE message = ?1 AND +user = ?2 AND NOT failed LIMIT 1";
        let values = params![delivery.message_row_id, self.0.hide_name(delivery.target.user())];
        Ok(self.0.row(sql, values, |_| Ok(()))?.is_some())
    }

    /// Whether any due delivery to `user` was postponed because keys were missing.
    pub(crate) fn awaits_keys(self, user: &UserId, now: TimestampMs) -> Result<bool> {
        let sql = "SELECT 1 FROM delivery WHERE user = ?1 AND due_ms <= ?2 AND reason = ?3 LIMIT 1";
        let values = params![self.0.hide_name(user), int(now.0), *encode(&Reason::NoKeys)];
        Ok(self.0.row(sql, values, |_| Ok(()))?.is_some())
    }

    /// The delivery of a message to `peer`, even if it has failed.
    pub(crate) fn delivery(self, id: MessageId, peer: &PeerDevice) -> Result<Option<Delivery>> {
        let sql = format!("{SELECT} WHERE id = ?1 AND +user = ?2 AND identity = ?3");
        let values = params![id.0, self.0.hide_name(&peer.user), self.0.hide_key(&peer.identity)];
        self.0.row(&sql, values, |row| delivery(self.0, row))
    }

    /// The deliveries of these messages to `peer`: each once, and the oldest message first.
    pub(crate) fn deliveries_to(
        self,
        peer: &PeerDevice,
        ids: impl Iterator<Item = MessageId>,
    ) -> Result<Vec<Delivery>> {
        let mut deliveries = Vec::new();
        for id in ids {
            if let Some(delivery) = self.delivery(id, peer)? {
                deliveries.push(delivery);
            }
        }

        deliveries.sort_by_key(|delivery| delivery.message_row_id);
        deliveries.dedup_by_key(|delivery| delivery.message_row_id);
        Ok(deliveries)
    }

    /// The send time of the oldest message that still has an open delivery to `peer`.
    pub(crate) fn oldest_unconfirmed(self, peer: &PeerDevice) -> Result<Option<TimestampMs>> {
        let sql = "SELECT sent_ms FROM message WHERE number = (
             SELECT min(message) FROM delivery WHERE user = ?1 AND identity = ?2 AND NOT failed)";
        self.0.row(
            sql,
            params![self.0.hide_name(&peer.user), self.0.hide_key(&peer.identity)],
            |row| time(row, "sent_ms"),
        )
    }

    /// The creation time of the oldest message to `target` that is postponed for the reason `why`.
    pub(crate) fn oldest_waiting(
        self,
        target: &Target,
        why: Reason,
    ) -> Result<Option<TimestampMs>> {
        let sql = "SELECT created_ms FROM message WHERE number = (
             SELECT min(message) FROM delivery WHERE user = ?1 AND identity IS ?2 AND NOT failed AND reason = ?3)";
        let identity = target.peer().map(|peer| self.0.hide_key(&peer.identity));
        let values = params![self.0.hide_name(target.user()), identity, *encode(&why)];
        self.0.row(sql, values, |row| time(row, "created_ms"))
    }

    /// Replaces a delivery to a user by one to each of the `devices`.
    pub(crate) fn fan_out(self, delivery: &Delivery, devices: &[PeerDevice]) -> Result<()> {
        let sql = "INSERT INTO delivery (message, user, device, identity, due_ms, predates_key)
             SELECT message, user, ?2, ?3, due_ms, predates_key FROM delivery WHERE number = ?1";
        for peer in devices {
            self.run(
                sql,
                params![delivery.row_id, peer.device.0, self.0.hide_key(&peer.identity)],
            )?;
        }
        self.complete(delivery)
    }

    pub(crate) fn postpone(
        self,
        delivery: &Delivery,
        why: Reason,
        until: TimestampMs,
    ) -> Result<()> {
        let sql = "UPDATE delivery SET reason = ?2, due_ms = ?3 WHERE number = ?1";
        self.run(sql, params![delivery.row_id, *encode(&why), int(until.0)]).map(drop)
    }

    /// Keeps a delivery from being retransmitted `until` that time, or until its device is heard
    /// from.
    pub(crate) fn suspend(self, delivery: &Delivery, until: TimestampMs) -> Result<()> {
        let sql =
            "UPDATE delivery SET is_suspended = 1, reason = NULL, due_ms = ?2 WHERE number = ?1";
        self.run(sql, [delivery.row_id, int(until.0)]).map(drop)
    }

    /// Makes the postponed deliveries to `user`, or to everybody, due now.
    pub(crate) fn wake(self, user: Option<&UserId>, now: TimestampMs) -> Result<()> {
        // Without a user, `?1 IS NULL` matches every row and keeps the number of parameters the
        // same.
        let whose = if user.is_some() { "user = ?1" } else { "?1 IS NULL" };
        let sql = format!(
            "UPDATE delivery SET due_ms = ?2 WHERE {whose} AND reason NOT NULL AND due_ms > ?2"
        );
        self.run(&sql, params![user.map(|user| self.0.hide_name(user)), int(now.0)]).map(drop)
    }

    /// Records that the recipient could not decrypt a delivery, and schedules a retransmission. A
    /// delivery that is already marked as failed is not scheduled again.
    pub(crate) fn schedule_retransmission(
        self,
        delivery: &Delivery,
        now: TimestampMs,
    ) -> Result<()> {
        self.run("DELETE FROM outbox WHERE delivery = ?1", [delivery.row_id])?;
        let sql = "UPDATE delivery
             SET repairs = repairs + 1, session = NULL, in_flight = NULL, due_ms = iif(failed, NULL, ?2)
             WHERE number = ?1";
        self.run(sql, params![delivery.row_id, int(now.0)]).map(drop)
    }

    /// Records the first receipt of a recipient, which names this `list`, in all deliveries of the
    /// message to that user. Deletes those to the devices that later lists have added.
    pub(crate) fn mark_confirmed_by_user(self, delivery: &Delivery, list: Seq) -> Result<()> {
        let siblings = "message = ?1 AND +user = ?2";
        let message = delivery.message_row_id;
        let user = self.0.hide_name(delivery.target.user());

        let sql =
            format!("DELETE FROM delivery WHERE {siblings} AND added_by > ?3 AND number != ?4");
        self.run(&sql, params![message, user, int(list.0), delivery.row_id])?;
        self.run(
            &format!("UPDATE delivery SET user_has_it = 1 WHERE {siblings}"),
            params![message, user],
        )?;
        self.limit_to_list(delivery, list)
    }

    /// Keeps the message of `delivery` from the devices that its user adds after this `list`.
    pub(crate) fn limit_to_list(self, delivery: &Delivery, list: Seq) -> Result<()> {
        let sql = "UPDATE delivery SET receipt_list = min(coalesce(receipt_list, ?3), ?3)
             WHERE message = ?1 AND +user = ?2";
        let user = self.0.hide_name(delivery.target.user());
        self.run(sql, params![delivery.message_row_id, user, int(list.0)]).map(drop)
    }

    /// Whether the message of `delivery` is on its way to a device that its user has added after
    /// this `list`.
    pub(crate) fn has_devices_after(self, delivery: &Delivery, list: Seq) -> Result<bool> {
        let sql =
            "SELECT 1 FROM delivery WHERE message = ?1 AND +user = ?2 AND added_by > ?3 LIMIT 1";
        let values =
            params![delivery.message_row_id, self.0.hide_name(delivery.target.user()), int(list.0)];
        Ok(self.0.row(sql, values, |_| Ok(()))?.is_some())
    }

    /// Deletes a delivery, and erases the message's payload if it has no other open delivery.
    pub(crate) fn complete(self, delivery: &Delivery) -> Result<()> {
        self.run("DELETE FROM delivery WHERE number = ?1", [delivery.row_id])?;
        self.erase_if_done(delivery.message_row_id)
    }

    /// Marks a delivery as failed. Its row stays, so that the application can query the failure and
    /// a late receipt still finds the delivery.
    pub(crate) fn fail(self, delivery: &Delivery, why: Reason) -> Result<()> {
        self.run("DELETE FROM outbox WHERE delivery = ?1", [delivery.row_id])?;
        let sql = "UPDATE delivery SET failed = 1, reason = ?2, due_ms = NULL WHERE number = ?1";
        self.run(sql, params![delivery.row_id, *encode(&why)])?;
        self.erase_if_done(delivery.message_row_id)
    }

    /// Erases the payload of a message if none of its deliveries is open.
    pub(super) fn erase_if_done(self, message: i64) -> Result<()> {
        let sql = "UPDATE message SET payload_sealed = NULL WHERE number = ?1
             AND NOT EXISTS (SELECT 1 FROM delivery WHERE message = ?1 AND NOT failed)";
        let erased = self.run(sql, [message])?;
        if erased > 0 {
            self.0.has_erased.set(true);
        }
        Ok(())
    }

    /// The earliest time later than `after` at which a delivery or a held envelope is due.
    pub(crate) fn next_due(self, after: TimestampMs) -> Result<Option<TimestampMs>> {
        let sql = "SELECT due_ms FROM delivery WHERE due_ms > ?1
             UNION ALL SELECT due_ms FROM held WHERE due_ms > ?1 ORDER BY 1 LIMIT 1";
        self.0.row(sql, [int(after.0)], |row| time(row, "due_ms"))
    }

    /// Deletes the messages from before `time` that have no open delivery.
    pub(crate) fn forget_messages(self, time: ConfirmedTime) -> Result<()> {
        let sql = "DELETE FROM message WHERE created_ms < ?1
             AND NOT EXISTS (SELECT 1 FROM delivery WHERE message = message.number AND NOT failed)";
        self.run(sql, [int(time.timestamp().0)]).map(drop)
    }
}

fn target(db: Db<'_>, row: &Row<'_>) -> Result<Target> {
    Ok(match row.get::<_, Option<u32>>("device")? {
        Some(_) => Target::Device(Box::new(peer(db, row)?)),
        None => Target::User(db.reveal_name(row, "user", QUEUE)?),
    })
}

fn delivery(db: Db<'_>, row: &Row<'_>) -> Result<Delivery> {
    let app_id = row.get_ref("app_id")?.as_str().ok().map(|_| db.reveal_text(row, "app_id", QUEUE));
    Ok(Delivery {
        row_id: row.get("number")?,
        message_row_id: row.get("message")?,
        id: MessageId(row.get("id")?),
        traffic: traffic(row)?,
        app_id: app_id.transpose()?.map(|id| String::from_utf8_lossy(&id).into_owned()),
        sent_at: time(row, "sent_ms")?,
        created: time(row, "created_ms")?,
        target: target(db, row)?,
        transmissions: row.get("transmissions")?,
        first_sent: time_or_null(row, "first_sent_ms")?,
        decryption_failures: row.get("repairs")?,
        expires: time_or_null(row, "expires_ms")?,
        reason: row.get::<_, Option<Vec<u8>>>("reason")?.map(|_| reason(row)).transpose()?,
        has_failed: row.get("failed")?,
        is_confirmed_by_user: row.get("user_has_it")?,
        predates_account_key: row.get("predates_key")?,
        in_flight_envelope: row.get("in_flight")?,
        session: row.get::<_, Option<[u8; 32]>>("session")?.map(SessionId),
    })
}
