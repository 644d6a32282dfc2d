//! Stores the [trust records](TrustRecord), one for each user. Only the pure function
//! [`oncekey_trust::apply`] changes a record, and [`apply`] updates the sessions and the queues to
//! match in the same transaction.
//!
//! **Only devices on the pinned device list are trusted.** The transaction that pins a list retires
//! the sessions with all devices that are not on it, so that they can only decrypt. If the list is
//! that of this device's own user, the same transaction also withdraws the trust that the removed
//! devices have passed on for contacts' account keys.

use oncekey_trust::{
    BackgroundCheck, Context, DeviceKey, EventFilter, Evidence, Outcome, TrustEvent, TrustRecord,
    protocol::PinnedDeviceList,
};
use oncekey_types::{DeviceId, Epoch, TimestampMs, UserId};
use rusqlite::{Params, params};

use super::{
    KeyStoreError, SqliteKeyStore,
    db::{Db, blob, int},
    new_devices::extend_deliveries,
    queues::Tx,
    seal::Record,
    tombstone,
};
use crate::protocol::Device;

type Result<T> = std::result::Result<T, KeyStoreError>;

const TRUST: &str = "trust record";

/// Erases every secret with which a session could continue. Its row stays, so that a replay of its
/// handshake is recognized.
pub(super) const END_SESSION: &str =
    "UPDATE session SET ended = 1, peer_confirmed = 0, sealed = NULL,
     ratchet_sealed = NULL, first_message = NULL, skipped_s = NULL";
pub(super) const WITH_PEER: &str =
    "peer_user = CAST(?1 AS BLOB) AND peer_device = ?2 AND peer_identity = ?3";

impl SqliteKeyStore {
    pub(crate) fn trust(&self, user: &UserId) -> Result<TrustRecord> {
        self.read(|db| read(db, user))
    }

    pub(crate) fn apply(
        &self,
        me: &Device,
        user: &UserId,
        evidence: Evidence<'_>,
        now: TimestampMs,
    ) -> Result<Outcome> {
        let outcome = self.write(|db| apply(db, me, user, evidence, now))?;
        if !outcome.ended_sessions.is_empty() || !outcome.retired_sessions.is_empty() {
            self.truncate_wal();
        }
        Ok(outcome)
    }

    #[cfg(test)]
    pub(crate) fn pinned_device_list(&self, user: &UserId) -> Result<Option<PinnedDeviceList>> {
        Ok(self.trust(user)?.list().cloned())
    }

    /// Pins a device list that this device has uploaded for its own user. Fails with
    /// [`KeyStoreError::Stale`] if a later list is pinned.
    pub(crate) fn pin_own_device_list(
        &self,
        user: &UserId,
        list: &PinnedDeviceList,
        epoch: Epoch,
        now: TimestampMs,
    ) -> Result<()> {
        let evidence = Evidence::OwnListPublished(list, epoch);
        let outcome = self.apply(&self.device()?, user, evidence, now)?;
        outcome.verdict.map_err(|_| KeyStoreError::Stale)
    }

    /// The events of all users, in the order in which they were noticed.
    pub(crate) fn trust_events(&self, filter: EventFilter) -> Result<Vec<TrustEvent>> {
        let condition = match filter {
            EventFilter::New => "has_new_events",
            EventFilter::Open => "has_open_events",
        };
        let records = self.read(|db| select(db, condition, []))?;
        let mut events = Vec::from_iter(records.iter().flat_map(|record| record.events(filter)));
        events.sort_by_key(|event| event.noticed);
        Ok(events)
    }

    /// The users whose device lists the transparency log has not confirmed, the least recently
    /// checked first.
    pub(crate) fn users_awaiting_log(&self, limit: u32) -> Result<Vec<UserId>> {
        let sql =
            "SELECT user FROM trust WHERE log_checked_ms NOT NULL ORDER BY log_checked_ms LIMIT ?1";
        self.read(|db| db.rows(sql, [limit], |row| db.reveal_name(row, 0, TRUST)))
    }
}

pub(super) fn read(db: Db<'_>, user: &UserId) -> Result<TrustRecord> {
    if let Some(stored) = select(db, "user = ?1", [db.hide_name(user)])?.pop() {
        return Ok(stored);
    }
    Ok(match tombstone::read(db, user)? {
        Some(tombstone) => tombstone.trust.record(user.clone()),
        None => TrustRecord::new(user.clone()),
    })
}

pub(super) fn select(
    db: Db<'_>,
    condition: &str,
    parameters: impl Params,
) -> Result<Vec<TrustRecord>> {
    let sql = format!("SELECT user, sealed FROM trust WHERE {condition}");
    let mut records = db.rows(&sql, parameters, |row| {
        let user = db.reveal_name(row, 0, TRUST)?;
        let sealed = blob(row, 1, TRUST)?;
        if let Some(record) = db.trust_cache.get(&user, sealed) {
            return Ok(record);
        }

        let json = db.sealer.open(Record::Trust(user.as_bytes()), sealed)?;
        let record =
            serde_json::from_slice(&json).map_err(|_| KeyStoreError::Damaged { record: TRUST })?;
        db.trust_cache.insert(user, sealed, &record);
        Ok(record)
    })?;
    records.sort_by(|one, two| one.user().cmp(two.user()));
    Ok(records)
}

/// Applies `evidence` to the trust record of `user`, and carries out all consequences.
pub(super) fn apply(
    db: Db<'_>,
    me: &Device,
    user: &UserId,
    evidence: Evidence<'_>,
    now: TimestampMs,
) -> Result<Outcome> {
    let before = read(db, user)?;
    let sessions = &devices_with_sessions(db, user)?;
    let context = Context { now, me: me.public(), sessions };
    let outcome = oncekey_trust::apply(before.clone(), evidence, &context);
    let record = &outcome.record;

    for key in &outcome.ended_sessions {
        update_sessions(db, &format!("{END_SESSION} WHERE {WITH_PEER} AND NOT ended"), user, key)?;
    }
    for key in &outcome.retired_sessions {
        retire_sessions(db, user, key, now)?;
    }
    if matches!(evidence, Evidence::Response(..)) && outcome.verdict.is_ok() {
        confirm_sessions(db, record)?;
    }

    if *record == before {
        return Ok(outcome);
    }
    put(db, record)?;
    extend_deliveries(db, me, &before, record, now)?;

    // A pairing of this device has begun or ended. While the device was not on its user's list,
    // peers may have ended their sessions with it. Mark the existing sessions, so that the user is
    // not warned when those peers start new ones.
    if record.pairing_secret() != before.pairing_secret() {
        db.execute("UPDATE session SET predates_pairing = 1 WHERE NOT ended", [])?;
    }

    // Retry the messages and envelopes that may have been waiting for this change.
    if record.may_release(&before) {
        Tx(db).wake(Some(user), now)?;
        Tx(db).wake_held(user, now)?;
    }

    // If our own device list has changed, every record must drop what a removed device has vouched
    // for.
    if user == me.user() && record.list().is_some() && record.list() != before.list() {
        let own_devices = Evidence::OwnDevices { before: &before, after: record };
        for contact in db.rows("SELECT user FROM trust", [], |row| db.reveal_name(row, 0, TRUST))? {
            apply(db, me, &contact, own_devices, now)?;
        }
    }
    Ok(outcome)
}

/// Stores a record from a backup.
pub(super) fn import(
    db: Db<'_>,
    me: &Device,
    record: &TrustRecord,
    now: TimestampMs,
) -> Result<()> {
    let context = Context { now, me: me.public(), sessions: &[] };
    put(db, &oncekey_trust::apply(record.clone(), Evidence::Restored, &context).record)
}

/// Whether nothing casts doubt on the user's account key. Only then may a session report its peer's
/// name as confirmed.
pub(crate) fn is_account_confirmed(record: &TrustRecord) -> bool {
    let is_in_doubt = record.is_undecided() || record.is_disputed() || record.is_unconfirmed();
    record.list().is_some() && !is_in_doubt
}

/// Marks the sessions with the user's devices as confirmed, if the servers' latest response shows
/// these devices as both listed and registered.
fn confirm_sessions(db: Db<'_>, record: &TrustRecord) -> Result<()> {
    if record.failure().is_some() {
        return Ok(());
    }

    let sql = format!(
        "UPDATE session SET peer_confirmed = 1 WHERE {WITH_PEER} AND NOT (ended OR peer_confirmed)"
    );
    for listed in record.listed().iter().filter(|listed| record.is_registered(listed.device)) {
        update_sessions(db, &sql, record.user(), &(listed.device, listed.identity))?;
    }
    Ok(())
}

fn put(db: Db<'_>, record: &TrustRecord) -> Result<()> {
    let json = serde_json::to_vec(record).map_err(|_| KeyStoreError::Damaged { record: TRUST })?;
    let sql = "INSERT OR REPLACE INTO trust
             (user, is_known, is_unsynced, has_new_events, has_open_events, log_checked_ms, looked_up_ms, sealed)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";

    let looked_up = match record.background_check() {
        BackgroundCheck::Never => None,
        BackgroundCheck::EachSync => Some(0),
        BackgroundCheck::InTurn { last } => Some(int(last.0).max(1)),
    };
    db.prepare_cached(sql)?.execute(params![
        db.hide_name(record.user()),
        record.is_known(),
        record.is_unsynced(),
        !record.events(EventFilter::New).is_empty(),
        !record.events(EventFilter::Open).is_empty(),
        record.awaits_log().then_some(int(record.log_checked().0)),
        looked_up,
        db.sealer.seal(Record::Trust(record.user().as_bytes()), &json)?
    ])?;
    Ok(())
}

/// Returns the device id and identity key of each device of `user` with which a session has not
/// ended.
fn devices_with_sessions(db: Db<'_>, user: &UserId) -> Result<Vec<DeviceKey>> {
    let sql = "SELECT DISTINCT peer_device, peer_identity FROM session
         WHERE peer_user = CAST(?1 AS BLOB) AND NOT ended ORDER BY 1, 2";
    db.rows(sql, [db.hide_name(user)], |row| {
        Ok((DeviceId(row.get(0)?), db.reveal_key(row, 1, "session")?))
    })
}

/// Retires a messenger's sessions with a former device. The sessions of the handshake-only API have
/// no ratchet and end at once, because the application could still send with their keys.
fn retire_sessions(db: Db<'_>, user: &UserId, key: &DeviceKey, now: TimestampMs) -> Result<()> {
    let sql = format!("{END_SESSION} WHERE {WITH_PEER} AND ratchet_sealed IS NULL AND NOT ended");
    update_sessions(db, &sql, user, key)?;

    let (device, identity) = key;
    let sql =
        format!("UPDATE session SET retired_ms = ?4 WHERE {WITH_PEER} AND retired_ms IS NULL");
    let values = params![db.hide_name(user), device.0, db.hide_key(identity), int(now.0)];
    db.prepare_cached(&sql)?.execute(values)?;
    Ok(())
}

fn update_sessions(
    db: Db<'_>,
    sql: &str,
    user: &UserId,
    (device, identity): &DeviceKey,
) -> Result<()> {
    db.prepare_cached(sql)?.execute(params![
        db.hide_name(user),
        device.0,
        db.hide_key(identity)
    ])?;
    Ok(())
}
