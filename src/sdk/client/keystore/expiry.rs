//! Erases the secrets of old prekeys. Servers can make that happen sooner, but cannot prevent it.
//!
//! * A signed prekey is retained for a while after it was replaced. An expired one counts as
//!   replaced from the moment the device notices the expiry, so a device that was offline can still
//!   read its mailbox.
//! * A one-time prekey is *retired*, which means scheduled for erasure, when it has left the
//!   servers' pool. At the latest, it is retired when the signed prekey that was current at its
//!   creation expires. It is erased together with the last signed prekey that can share a bundle
//!   with it.
//! * An incoming envelope is *held* until its sender is trusted, and may then still need a prekey.
//!   So the retention period is extended, by a month at most, while a held message comes from a
//!   contact or waits for the user to decide about its sender.
//!
//! One wrong reading of the clock erases nothing, because all of this is decided by the
//! [`ConfirmedTime`] (`docs/adr/0029-confirmed-time.md`).

use std::time::Duration;

use oncekey_trust::protocol::{ConfirmedTime, Reason, Time, encoding::encode};
use oncekey_types::{TimestampMs, limits};

use super::{
    KeyStoreError, SqliteKeyStore, clock,
    db::{Db, int, number},
};
use crate::protocol::Lifetimes;

const POOLS: [&str; 2] = ["one_time_prekey", "one_time_kem_prekey"];
/// The longest time for which held messages delay the erasure of a prekey.
const DELAY_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

impl SqliteKeyStore {
    /// Erases the prekeys that are too old or too many. With a signed prekey, it also deletes the
    /// records that served to detect replays of the handshakes with that key.
    pub(crate) fn purge(&self, lifetimes: &Lifetimes) -> Result<(), KeyStoreError> {
        let erased = self.write(|db| {
            let clock = self.clock.lock().state;
            clock::save_probation(db, &clock)?;

            let time = clock.time();
            retire(db, time, lifetimes)?;
            let erased = erase_retired(db, retention_cutoff(db, lifetimes, time.confirmed)?)?;
            Ok(erased + enforce_limits(db)?)
        })?;

        if erased > 0 {
            self.truncate_wal();
        }
        Ok(())
    }

    /// Whether a signed prekey that was `replaced` at that time may still be used.
    pub(crate) fn is_retained(
        &self,
        replaced: TimestampMs,
        lifetimes: &Lifetimes,
    ) -> Result<bool, KeyStoreError> {
        let now = self.time().confirmed;
        let cutoff = self.read(|db| retention_cutoff(db, lifetimes, now))?;
        Ok(!cutoff.has_reached(replaced))
    }
}

/// Returns the cutoff for signed prekeys: a key that was replaced at or before this time is no
/// longer accepted.
fn retention_cutoff(
    db: Db<'_>,
    lifetimes: &Lifetimes,
    now: ConfirmedTime,
) -> Result<ConfirmedTime, KeyStoreError> {
    let sql = "SELECT arrived_ms FROM held WHERE has_payload AND (is_from_contact OR reason = ?1)
         ORDER BY 1 LIMIT 1";
    let arrived =
        db.row(sql, [&*encode(&Reason::Undecided)], |row| number("queue", row.get(0)?))?;
    let held_for = arrived.map(|arrived| now.timestamp().since(TimestampMs(arrived)));

    let delay = held_for.unwrap_or_default().min(DELAY_MAX);
    Ok(now.minus(delay).minus(Duration::from_secs(lifetimes.retain_for_s)))
}

/// Starts the retention period of the prekeys that senders should no longer get.
fn retire(db: Db<'_>, time: Time, lifetimes: &Lifetimes) -> Result<(), KeyStoreError> {
    let confirmed_s = int(time.confirmed.timestamp().to_seconds().0);

    // If a stored key expires later than a key created right now would, the clock was ahead when
    // that key was created. Cap its expiry.
    let latest = time.now.plus(Duration::from_secs(lifetimes.valid_for_s));
    for table in POOLS.into_iter().chain(["signed_prekey"]) {
        let sql = format!("UPDATE {table} SET expires_s = ?1 WHERE expires_s > ?1");
        db.execute(&sql, [int(latest.to_seconds().0)])?;
    }

    // An expired signed prekey counts as replaced from now on. For the one-time prekeys, remember
    // the highest id that has expired.
    db.execute(
        "UPDATE signed_prekey SET replaced_ms = ?1 WHERE replaced_ms IS NULL AND expires_s <= ?2",
        [int(time.now.0), confirmed_s],
    )?;
    for table in POOLS {
        let sql = format!("SELECT max(id) FROM {table} WHERE sealed NOT NULL AND expires_s <= ?1");
        note_expired(db, db.query_row(&sql, [confirmed_s], |row| row.get(0))?)?;
    }

    // For each one-time prekey that was handed out or has expired, record the last signed prekey
    // that can share a bundle with it. KEM prekeys retire only by expiry, because the key store
    // does not track which of them were handed out.
    for (table, newest) in [
        ("one_time_prekey", "max(issued_opk, expired_opk)"),
        ("one_time_kem_prekey", "expired_opk"),
    ] {
        // Maintenance rotates the signed prekey before it replaces a pool, so the next signed
        // prekey can share a bundle with these keys, too.
        let sql = format!(
            "UPDATE {table} SET last_spk = (SELECT highest_spk + 1 FROM device)
             WHERE sealed NOT NULL AND last_spk IS NULL AND id <= (SELECT {newest} FROM device)"
        );
        db.execute(&sql, [])?;
    }
    Ok(())
}

fn note_expired(db: Db<'_>, newest: Option<u32>) -> Result<(), KeyStoreError> {
    db.execute("UPDATE device SET expired_opk = ?1 WHERE expired_opk < ?1", [newest])?;
    Ok(())
}

/// Erases the prekeys whose retention period is over, and returns how many there were.
fn erase_retired(db: Db<'_>, retention_cutoff: ConfirmedTime) -> Result<usize, KeyStoreError> {
    let retention_cutoff = retention_cutoff.timestamp();

    // Once its signed prekey is erased, a handshake can no longer be replayed, and need not be
    // remembered.
    db.execute(
        "DELETE FROM handshake WHERE spk IN (SELECT id FROM signed_prekey WHERE replaced_ms <= ?1)",
        [int(retention_cutoff.0)],
    )?;
    let mut erased = db.execute(
        "UPDATE signed_prekey SET sealed = NULL WHERE replaced_ms <= ?1 AND sealed IS NOT NULL",
        [int(retention_cutoff.0)],
    )?;

    // A one-time prekey is useless once all signed prekeys that could share its bundle are erased.
    let sql = "SELECT min(id) FROM signed_prekey WHERE sealed NOT NULL";
    let oldest_held: Option<u32> = db.query_row(sql, [], |row| row.get(0))?;
    for table in POOLS {
        let sql = format!("DELETE FROM {table} WHERE sealed NOT NULL AND last_spk < ?1");
        erased += db.execute(&sql, [oldest_held.unwrap_or(u32::MAX)])?;
    }
    Ok(erased)
}

/// Deletes the oldest secrets and tombstones that are over the limits, and returns how many. A
/// *tombstone* is the row of a prekey whose secret, the column `sealed`, has been erased.
fn enforce_limits(db: Db<'_>) -> Result<usize, KeyStoreError> {
    let trim = |table: &str, kind: &str, limit: u32| {
        let sql = format!(
            "DELETE FROM {table} WHERE {kind} AND id <= (
                 SELECT id FROM {table} WHERE {kind} ORDER BY id DESC LIMIT 1 OFFSET ?1)
             RETURNING id"
        );
        db.rows(&sql, [limit], |row| Ok(row.get::<_, u32>(0)?))
    };

    let mut deleted = trim("signed_prekey", "sealed IS NULL", limits::SPK_TOMBSTONES_MAX)?.len();
    for table in POOLS {
        deleted += trim(table, "sealed IS NULL", limits::TOMBSTONES_MAX)?.len();
        let erased = trim(table, "sealed NOT NULL", limits::SECRETS_HELD_MAX)?;
        deleted += erased.len();
        // The secrets of an upload count against the limit even if the servers refused that upload.
        // So we may just have erased older secrets whose public keys the servers still hand out.
        // Mark these keys as expired, so that maintenance replaces the servers' pool.
        note_expired(db, erased.into_iter().max())?;
    }
    Ok(deleted)
}
