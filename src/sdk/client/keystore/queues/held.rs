//! Stores *held* envelopes: incoming ones whose sender can be neither trusted nor refused yet.
//!
//! A held envelope is *due* when it is time to examine it again. That may take a *lookup*, which
//! asks the servers for the sender's device list.
//!
//! Anybody can send such envelopes, so their total size is bounded and the oldest are evicted. An
//! honest sender then gets no receipt, and retransmits. Envelopes from the devices of contacts have
//! a separate budget, which an attacker cannot use by forging a sender's name.

use oncekey_trust::{
    Traffic,
    protocol::{Reason, encoding::encode},
};
use oncekey_types::{TimestampMs, UserId};
use rusqlite::{Row, params};

use super::{Result, Tx, reason, time, traffic};
use crate::keystore::db::int;

const CONTACTS_BYTES_MAX: i64 = 32 << 20;
const OTHERS_BYTES_MAX: i64 = 3 << 20;
/// The maximum number of envelopes from non-contacts under one sender name. All of a user's
/// envelopes are decrypted again when the user's trust record changes, so this bounds the work that
/// one envelope can cause.
const OTHERS_PER_NAME_MAX: i64 = 100;

#[derive(Clone, Copy, PartialEq)]
pub(crate) struct HeldId(i64);

pub(crate) struct Held {
    pub(crate) number: HeldId,
    pub(crate) envelope: Vec<u8>,
    pub(crate) traffic: Traffic,
    pub(crate) reason: Reason,
    pub(crate) arrived: TimestampMs,
}

pub(crate) struct NewHeld<'a> {
    pub(crate) user: &'a UserId,
    pub(crate) envelope: &'a [u8],
    pub(crate) traffic: Traffic,
    /// The sender is a device of this device's own user, or of one of that user's contacts.
    pub(crate) is_from_contact: bool,
    pub(crate) has_access_key: bool,
    /// Whether this envelope causes a lookup of the user.
    pub(crate) needs_lookup: bool,
}

impl Tx<'_> {
    /// Holds an envelope, unless it is held already, and returns its number. It is due at once.
    pub(crate) fn hold(self, new: &NewHeld<'_>, now: TimestampMs) -> Result<HeldId> {
        let sql = "UPDATE held SET due_ms = ?3 WHERE user = ?1 AND envelope = ?2 RETURNING number";
        let same = params![self.0.hide_name(new.user), new.envelope, int(now.0)];
        if let Some(number) = self.0.row(sql, same, |row| Ok(HeldId(row.get(0)?)))? {
            return Ok(number);
        }

        let sql = "INSERT INTO held
                 (user, has_payload, is_from_contact, has_untried_key, needs_lookup, reason, arrived_ms, due_ms, envelope)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?7, ?8)";
        let values = params![
            self.0.hide_name(new.user),
            new.traffic == Traffic::Payload,
            new.is_from_contact,
            new.has_access_key,
            new.needs_lookup,
            *encode(&Reason::Unavailable),
            int(now.0),
            new.envelope
        ];
        self.run(sql, values)?;
        Ok(HeldId(self.0.last_insert_rowid()))
    }

    /// The next envelope to evict to make room for `new`, which is held under `number`. `None` if
    /// all limits are met.
    pub(crate) fn held_in_excess(self, new: &NewHeld<'_>, number: HeldId) -> Result<Option<Held>> {
        // First enforce the limit on envelopes under one sender name.
        let sql = "SELECT * FROM held WHERE number = (
             SELECT min(number) FROM held WHERE user = ?1 AND NOT is_from_contact HAVING count(*) > ?2)";
        if let Some(oldest) =
            self.0.row(sql, params![self.0.hide_name(new.user), OTHERS_PER_NAME_MAX], held)?
        {
            return Ok(Some(oldest));
        }

        // Then enforce the budget of bytes. Envelopes that cause no lookup are evicted first.
        let budget = if new.is_from_contact { CONTACTS_BYTES_MAX } else { OTHERS_BYTES_MAX };
        let sql = "SELECT * FROM held WHERE number = (
             SELECT number FROM held WHERE is_from_contact = ?1 AND number != ?2
                 AND (SELECT sum(length(envelope)) FROM held WHERE is_from_contact = ?1) > ?3
             ORDER BY needs_lookup, number LIMIT 1)";
        self.0.row(sql, params![new.is_from_contact, number.0, budget], held)
    }

    pub(crate) fn hold_until(self, number: HeldId, why: Reason, time: TimestampMs) -> Result<()> {
        let sql = "UPDATE held SET reason = ?2, due_ms = ?3 WHERE number = ?1";
        self.run(sql, params![number.0, *encode(&why), int(time.0)]).map(drop)
    }

    /// Makes the envelopes from `user` due now.
    pub(crate) fn wake_held(self, user: &UserId, now: TimestampMs) -> Result<()> {
        let sql = "UPDATE held SET due_ms = ?2 WHERE user = ?1 AND due_ms > ?2";
        self.run(sql, params![self.0.hide_name(user), int(now.0)]).map(drop)
    }

    /// Deletes a held envelope. Returns false if another task has already done so.
    pub(crate) fn release(self, number: HeldId) -> Result<bool> {
        Ok(self.run("DELETE FROM held WHERE number = ?1", [number.0])? > 0)
    }

    pub(crate) fn holds_payload(self, user: &UserId) -> Result<bool> {
        let sql = "SELECT 1 FROM held WHERE user = ?1 AND has_payload LIMIT 1";
        Ok(self.0.row(sql, [self.0.hide_name(user)], |_| Ok(()))?.is_some())
    }

    /// Returns the numbers of the due envelopes that claim to be from `user`, the oldest first. The
    /// caller loads them one by one, because together they can exceed the memory of a phone's
    /// notification extension.
    pub(crate) fn held_due(self, user: &UserId, now: TimestampMs) -> Result<Vec<HeldId>> {
        let sql = "SELECT number FROM held WHERE user = ?1 AND due_ms <= ?2 ORDER BY number";
        self.0.rows(sql, params![self.0.hide_name(user), int(now.0)], |row| Ok(HeldId(row.get(0)?)))
    }

    /// Returns `None` if another task has released the envelope.
    pub(crate) fn held(self, number: HeldId) -> Result<Option<Held>> {
        self.0.row("SELECT * FROM held WHERE number = ?1", [number.0], held)
    }

    /// The newest envelopes from `user` that carry an access key for the lookup, unless the servers
    /// have already refused that key.
    pub(crate) fn held_with_untried_key(self, user: &UserId, limit: u32) -> Result<Vec<Held>> {
        let sql =
            "SELECT * FROM held WHERE user = ?1 AND has_untried_key ORDER BY number DESC LIMIT ?2";
        self.0.rows(sql, params![self.0.hide_name(user), limit], held)
    }

    /// Records that the servers refused an envelope's access key.
    pub(crate) fn mark_key_refused(self, number: HeldId) -> Result<()> {
        self.run("UPDATE held SET has_untried_key = 0 WHERE number = ?1", [number.0]).map(drop)
    }

    /// Records that the servers refused an envelope's access key, and that there is no other
    /// credential to try. From then on, the envelope causes a lookup only if it is from a contact.
    pub(crate) fn give_up_key(self, number: HeldId) -> Result<()> {
        let sql = "UPDATE held SET has_untried_key = 0, needs_lookup = needs_lookup AND is_from_contact WHERE number = ?1";
        self.run(sql, [number.0]).map(drop)
    }

    /// The users who have a due envelope, contacts first.
    pub(crate) fn users_with_held_due(self, now: TimestampMs, limit: u32) -> Result<Vec<UserId>> {
        let sql = "SELECT user FROM held WHERE due_ms <= ?1 GROUP BY user
             ORDER BY max(is_from_contact) DESC, min(due_ms) LIMIT ?2";
        self.users(sql, params![int(now.0), limit])
    }

    /// Whether a held envelope causes a lookup of `user`.
    pub(crate) fn held_needs_lookup(self, user: &UserId) -> Result<bool> {
        let sql = "SELECT 1 FROM held WHERE user = ?1 AND needs_lookup LIMIT 1";
        Ok(self.0.row(sql, [self.0.hide_name(user)], |_| Ok(()))?.is_some())
    }
}

fn held(row: &Row<'_>) -> Result<Held> {
    Ok(Held {
        number: HeldId(row.get("number")?),
        envelope: row.get("envelope")?,
        traffic: traffic(row)?,
        reason: reason(row)?,
        arrived: time(row, "arrived_ms")?,
    })
}
