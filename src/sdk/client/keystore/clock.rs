//! Keeps the state of the [`Clock`], and corrects the timestamps that were written while it was
//! wrong.
//!
//! The state lives in memory, and is saved with each transaction that writes anyway. So it costs no
//! extra fsync, and is never older than a stored timestamp.

use std::time::Duration;

use oncekey_http::runtime::Instant;
use oncekey_trust::protocol::{
    Clock, Correction, Reading, SessionId, Time,
    encoding::{decode, encode},
};
use oncekey_types::TimestampMs;
use rusqlite::params;

use super::{
    KeyStoreError,
    db::{Db, blob, int},
    ratchet,
};

/// The tables and columns with a timestamp from which an age is measured.
const STAMPS: &[(&str, &str)] = &[
    ("signed_prekey", "replaced_ms"),
    ("session", "created_ms"),
    ("session", "retired_ms"),
    ("message", "created_ms"),
    ("delivery", "first_sent_ms"),
    ("arrival", "arrived_ms"),
    ("held", "arrived_ms"),
    ("silent_device", "since_ms"),
];
/// The tables and columns that say when something is tried again.
const DUE_TIMES: &[(&str, &str)] =
    &[("delivery", "due_ms"), ("held", "due_ms"), ("silent_device", "next_probe_ms")];
/// How much running time may pass before `save_probation` saves the clock. A restart loses the
/// running time that was not saved.
const UNSAVED_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The clock of an open key store.
#[derive(Clone, Copy, Default)]
pub(super) struct StoredClock {
    pub(super) state: Clock,
    last_read: Option<Instant>,
}

impl StoredClock {
    pub(super) fn load(db: Db<'_>) -> Result<Self, KeyStoreError> {
        let state =
            db.row("SELECT state FROM clock", [], |row| Ok(decode(blob(row, 0, "clock")?)))?;
        // A damaged state is replaced by one that has confirmed nothing.
        Ok(Self { state: state.flatten().unwrap_or_default(), last_read: None })
    }

    pub(super) fn advance(&mut self, device: TimestampMs, servers: Option<TimestampMs>) -> Time {
        let read = Instant::now();
        let elapsed = self.last_read.map_or(Duration::ZERO, |last| read - last);
        self.last_read = Some(read);
        self.state.advance(Reading { device, servers, elapsed });
        self.state.time()
    }
}

pub(super) fn save(db: Db<'_>, state: &Clock) -> Result<(), KeyStoreError> {
    let sql = "INSERT OR REPLACE INTO clock (only, state) VALUES (1, ?1)";
    db.prepare_cached(sql)?.execute([&*encode(state)])?;
    Ok(())
}

/// Saves the clock once per day of running time, even if nothing else is written.
///
/// A clock that has jumped ahead is on *probation*: unless the servers confirm the new time, the
/// clock is trusted only after the client has run for long enough. Suppose that each restart reset
/// this running time. By never confirming the time, the servers could then keep a client that
/// restarts often on probation forever, and that client would never erase old secrets.
pub(super) fn save_probation(db: Db<'_>, state: &Clock) -> Result<(), KeyStoreError> {
    let saved = StoredClock::load(db)?.state;
    if state.running_time().abs_diff(saved.running_time()) >= UNSAVED_MAX {
        save(db, state)?;
    }
    Ok(())
}

/// Repairs the timestamps that were written while the clock was wrong. Those later than
/// `correction.after` are set to the current time, and all scheduled work becomes due.
pub(super) fn correct(db: Db<'_>, correction: Correction) -> Result<(), KeyStoreError> {
    let now = int(correction.now.0);

    // A message expires at `created_ms + lifetime_ms`, and `created_ms` is set to the current time
    // below. First reduce the lifetime to what is left of it, or the message would get its whole
    // lifetime a second time.
    db.execute(
        "UPDATE message SET lifetime_ms = max(0, created_ms + lifetime_ms - iif(created_ms > ?1, ?3, ?1))
         WHERE lifetime_ms NOT NULL AND created_ms > ?2",
        [now, int(correction.after.0), int(correction.highest.0)],
    )?;

    for (table, column) in STAMPS {
        let sql = format!("UPDATE {table} SET {column} = ?1 WHERE {column} > ?2");
        db.execute(&sql, [now, int(correction.after.0)])?;
    }
    for (table, column) in DUE_TIMES {
        db.execute(&format!("UPDATE {table} SET {column} = ?1 WHERE {column} > ?1"), [now])?;
    }
    correct_skipped_keys(db, correction)
}

fn correct_skipped_keys(db: Db<'_>, correction: Correction) -> Result<(), KeyStoreError> {
    let sql = "SELECT id, ratchet_sealed FROM session WHERE ratchet_sealed NOT NULL AND skipped_s NOT NULL";
    let rows = db.rows(sql, [], |row| Ok((SessionId(row.get(0)?), row.get::<_, Vec<u8>>(1)?)))?;
    for (id, sealed) in rows {
        // A damaged session must not fail every transaction.
        let Ok((binding, mut ratchet)) = ratchet::open(db, id, &sealed) else { continue };
        ratchet.correct_skipped(correction.after.to_seconds(), correction.now.to_seconds());

        let sealed = ratchet::seal(db, id, &binding, &ratchet)?;
        let oldest = ratchet.oldest_skipped().map(|time| int(time.0));
        let sql = "UPDATE session SET ratchet_sealed = ?2, skipped_s = ?3 WHERE id = ?1";
        db.execute(sql, params![id.0, sealed, oldest])?;
    }
    Ok(())
}
