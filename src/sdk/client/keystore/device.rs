//! Stores the device's long-term keys, its counters, and its pending write.
//!
//! A *write* is a request that changes the device's state on the servers, such as an upload of
//! prekeys. It is *staged*, which means stored with its new secrets, before it is sent. It is then
//! *pending* until its outcome is recorded, and at most one write can be pending. In the columns,
//! `spk` stands for signed prekey and `opk` for one-time prekey.

use oncekey_http::SignedEpoch;
use oncekey_trust::protocol::CLOCK_TOLERANCE;
use oncekey_types::{
    DeviceId, Epoch, OneTimePreKeyId, PreKeyKind, SignedPreKeyId, TimestampMs, UserId, limits,
};
use oncekey_x3dh::{
    Address,
    keys::{AccountKeyPair, AuthenticationKeyPair, IdentityKeyPair, Signature},
};
use rusqlite::params;
use zeroize::Zeroizing;

use super::{
    KeyStoreError, SqliteKeyStore,
    db::{Db, blob, blob_or_null, int, number},
    prekeys::insert_kem_prekeys,
    seal::Record,
};
use crate::protocol::{
    Device, DeviceState, HeldSignedPreKey, PendingWrite, PreparedWrite, Progress, WriteKind,
    WriteOutcome,
};

const DEVICE: &str = "device";
const PENDING: &str = "pending write";

/// How many prekey ids a restored store skips at least, which is more than a phone uses in its
/// life.
const SKIPPED_IDS_MIN: u32 = 1 << 16;

fn signed_epoch(db: Db<'_>) -> Result<Option<SignedEpoch>, KeyStoreError> {
    let sql = "SELECT epoch_signature FROM device WHERE epoch_signature IS NOT NULL";
    db.row(sql, [], |row| {
        let damaged = || KeyStoreError::Damaged { record: DEVICE };
        let (epoch, signature) = blob(row, 0, DEVICE)?.split_first_chunk().ok_or_else(damaged)?;
        let signature = Signature::from_bytes(signature.try_into().map_err(|_| damaged())?);
        Ok(SignedEpoch { epoch: Epoch(u64::from_be_bytes(*epoch)), signature })
    })
}

impl SqliteKeyStore {
    /// Stores a new device, unless there is one.
    pub(crate) fn create(&self, device: &Device) -> Result<(), KeyStoreError> {
        self.write(|db| create(db, device))
    }

    pub(crate) fn device(&self) -> Result<Device, KeyStoreError> {
        self.read(device)
    }

    /// Counters and the pending write.
    pub(crate) fn state(&self) -> Result<DeviceState, KeyStoreError> {
        self.read(state)
    }

    /// What this store knows about the device's state on the servers. A prekey that was used in a
    /// handshake counts as *issued* (handed out), even if the servers have not reported that.
    pub(crate) fn progress(&self) -> Result<Progress, KeyStoreError> {
        let sql = "SELECT epoch, acknowledged_ms,
                 max(issued_opk, (SELECT coalesce(max(id), 0) FROM one_time_prekey WHERE sealed IS NULL)),
                 (SELECT coalesce(max(id), 0) FROM one_time_kem_prekey WHERE sealed IS NULL),
                 expired_opk,
                 iif(EXISTS (SELECT 1 FROM pending_write), 0, highest_opk)
             FROM device";

        let progress = self.read(|db| {
            db.row(sql, [], |row| {
                Ok(Progress {
                    epoch: Epoch(number(DEVICE, row.get(0)?)?),
                    acknowledged: TimestampMs(number(DEVICE, row.get(1)?)?),
                    issued: OneTimePreKeyId(row.get(2)?),
                    issued_kem: OneTimePreKeyId(row.get(3)?),
                    expired: OneTimePreKeyId(row.get(4)?),
                    published: OneTimePreKeyId(row.get(5)?),
                })
            })
        })?;
        progress.ok_or(KeyStoreError::NoDevice)
    }

    /// Records the servers' report that the one-time prekeys up to `id` have left the pool. An id
    /// higher than any that this device has created must be false, and is ignored. Otherwise a
    /// server could make all future keys of the device look as if they had been handed out.
    pub(crate) fn note_issued(&self, id: OneTimePreKeyId) -> Result<(), KeyStoreError> {
        let sql = "UPDATE device SET issued_opk = ?1 WHERE issued_opk < ?1 AND ?1 <= highest_opk";
        self.write(|db| Ok(db.execute(sql, [id.0])?)).map(drop)
    }

    /// Stores that the servers have removed the device that was `registered` at this time, unless
    /// it has registered again by now.
    pub(crate) fn note_removed(&self, registered: TimestampMs) -> Result<(), KeyStoreError> {
        let sql = "UPDATE device SET registered_ms = NULL WHERE registered_ms = ?1";
        self.write(|db| Ok(db.execute(sql, [int(registered.0)])?)).map(drop)
    }

    /// Stores a write and its new secrets before the write is sent. Fails with
    /// [`KeyStoreError::Stale`] if the state has changed since the write was built.
    pub(crate) fn stage(&self, staged: &PreparedWrite) -> Result<(), KeyStoreError> {
        let write = &staged.write;
        let last_opk = staged.one_time_prekeys.last().map_or(0, |pair| pair.id().0);
        let last_kem = staged.one_time_kem_prekeys.last().map_or(0, |(id, _)| id.0);

        self.write(|db| {
            let current = state(db)?;
            if current != staged.after || current.pending.is_some() {
                return Err(KeyStoreError::Stale);
            }

            db.execute(
                "UPDATE device
                 SET highest_spk = max(highest_spk, ?1), highest_opk = max(highest_opk, ?2)",
                [write.signed_prekey.map_or(0, |id| id.0), last_opk.max(last_kem)],
            )?;

            let spk = write.signed_prekey.map(|id| id.0);
            insert_pending_write(db, write)?;
            if let Some(held) = &staged.signed_prekey {
                db.execute(
                    "INSERT INTO signed_prekey (id, sealed, created_s, expires_s)
                     VALUES (?1, ?2, ?3, ?4)",
                    params![
                        spk,
                        seal_signed_prekey(db, held)?,
                        int(held.created.0),
                        int(held.expires.0)
                    ],
                )?;
            }

            // The one-time prekeys expire with the signed prekey: the new one if this write has
            // one, and otherwise the current one.
            let sql = "SELECT expires_s FROM signed_prekey, device WHERE id = coalesce(?1, current_spk)";
            let expires_s: Option<i64> = db.row(sql, [spk], |row| Ok(row.get(0)?))?;
            let sql = "INSERT INTO one_time_prekey (id, sealed, public, expires_s) VALUES (?1, ?2, ?3, ?4)";
            let mut insert = db.prepare_cached(sql)?;
            for pair in &staged.one_time_prekeys {
                let sealed =
                    db.sealer.seal(Record::OneTimePreKey(pair.id()), &*pair.to_secret())?;
                insert.execute(params![pair.id().0, sealed, pair.public().as_bytes(), expires_s])?;
            }
            insert_kem_prekeys(db, &staged.one_time_kem_prekeys, expires_s)
        })
    }

    /// Records the outcome of the pending write. Does nothing if a different write is pending.
    pub(crate) fn record_outcome(
        &self,
        write: &PendingWrite,
        outcome: &WriteOutcome,
        now: TimestampMs,
    ) -> Result<(), KeyStoreError> {
        self.write(|db| {
            let sql = "DELETE FROM pending_write WHERE time_ms = ?1";
            let deleted = db.execute(sql, [int(write.time.0)])?;
            if deleted == 0 {
                return Ok(());
            }

            match *outcome {
                WriteOutcome::Accepted => acknowledge(db, write, now),
                WriteOutcome::Refused => note_write(db, write, now),
                WriteOutcome::StaysRemoved => Ok(()),
            }
        })
    }

    /// Sets the epoch of the cluster for which new keys are made.
    pub(crate) fn enter_epoch(&self, epoch: Epoch) -> Result<(), KeyStoreError> {
        let sql = "UPDATE device SET epoch = ?1, acknowledged_ms = 0";
        self.write(|db| Ok(db.execute(sql, [int(epoch.0)])?)).map(drop)
    }

    /// The newest epoch that the operator has signed, as far as this device has seen.
    pub(crate) fn signed_epoch(&self) -> Result<Option<SignedEpoch>, KeyStoreError> {
        self.read(signed_epoch)
    }

    /// Stores `signed` if it is newer than the stored epoch. The device may not have made keys for
    /// that epoch yet.
    pub(crate) fn save_signed_epoch(&self, signed: &SignedEpoch) -> Result<(), KeyStoreError> {
        let is_newer =
            |stored: Option<SignedEpoch>| stored.is_none_or(|stored| stored.epoch < signed.epoch);
        // Check in a read transaction first, so that the usual case does not take the write lock.
        if !is_newer(self.signed_epoch()?) {
            return Ok(());
        }

        let bytes = [&signed.epoch.0.to_be_bytes()[..], signed.signature.as_bytes()].concat();
        self.write(|db| {
            if is_newer(signed_epoch(db)?) {
                db.execute("UPDATE device SET epoch_signature = ?1", [&bytes])?;
            }
            Ok(())
        })
    }

    /// Deletes every prekey, the records that detect replayed handshakes, the keys and ratchets of
    /// sessions, the pending write and the registration. The pinned keys of contacts are kept.
    ///
    /// Use this if the store is an old copy. Such a copy has forgotten which keys were used, so
    /// none of them may be used again to decrypt or to send.
    pub(crate) fn discard_prekeys(&self) -> Result<(), KeyStoreError> {
        self.write(discard_prekeys)?;
        self.truncate_wal();
        Ok(())
    }

    /// Counts the one-time prekeys that the servers report in `ranges`, but that this store neither
    /// holds nor has used. A used key does not count as missing: a sender may have fetched and used
    /// it between the servers' reply and this check.
    pub(crate) fn missing_secrets(
        &self,
        kind: PreKeyKind,
        ranges: &[(OneTimePreKeyId, OneTimePreKeyId)],
    ) -> Result<u64, KeyStoreError> {
        self.read(|db| {
            let table = if kind.is_kem() { "one_time_kem_prekey" } else { "one_time_prekey" };
            let sql = format!("SELECT count(*) FROM {table} WHERE id BETWEEN ?1 AND ?2");
            let mut count = db.prepare_cached(&sql)?;
            let mut missing = 0u64;
            for (first, last) in ranges {
                let known: i64 = count.query_row(params![first.0, last.0], |row| row.get(0))?;
                let ids = (u64::from(last.0) + 1).saturating_sub(u64::from(first.0));
                missing = missing.saturating_add(ids.saturating_sub(number(DEVICE, known)?));
            }
            Ok(missing)
        })
    }
}

pub(super) fn create(db: Db<'_>, device: &Device) -> Result<(), KeyStoreError> {
    if db.query_row("SELECT count(*) FROM device", [], |row| row.get::<_, i64>(0))? > 0 {
        return Err(KeyStoreError::DeviceExists);
    }

    let identity = device.identity().to_seed().ok_or(KeyStoreError::Damaged { record: DEVICE })?;
    let me = device.address();
    let account = match device.account() {
        Some(account) => Some(db.sealer.seal(Record::Account(me), &*account.to_seed())?),
        None => None,
    };

    db.execute(
        "INSERT INTO device
             (only, user, device, identity_sealed, authentication_sealed, account_sealed)
         VALUES (1, ?1, ?2, ?3, ?4, ?5)",
        params![
            device.user().as_str(),
            me.device().0,
            db.sealer.seal(Record::Identity(me), &*identity)?,
            db.sealer.seal(Record::Authentication(me), &*device.authentication().to_seed())?,
            account,
        ],
    )?;
    Ok(())
}

pub(super) fn device(db: Db<'_>) -> Result<Device, KeyStoreError> {
    let sql =
        "SELECT user, device, identity_sealed, authentication_sealed, account_sealed FROM device";
    let device = db.row(sql, [], |row| {
        let user = UserId::new(row.get::<_, String>(0)?)
            .map_err(|_| KeyStoreError::Damaged { record: DEVICE })?;
        let me = Address::new(&user, DeviceId(row.get(1)?));
        let seed = |column, record| db.sealer.open_array::<32>(record, blob(row, column, DEVICE)?);
        let account = match blob_or_null(row, 4, DEVICE)? {
            Some(_) => Some(AccountKeyPair::from_seed(&*seed(4, Record::Account(&me))?)),
            None => None,
        };

        Ok(Device::from_keys(
            user,
            me.device(),
            IdentityKeyPair::from_seed(&*seed(2, Record::Identity(&me))?),
            AuthenticationKeyPair::from_seed(&*seed(3, Record::Authentication(&me))?),
            account,
        ))
    })?;
    device.ok_or(KeyStoreError::NoDevice)
}

pub(super) fn state(db: Db<'_>) -> Result<DeviceState, KeyStoreError> {
    let sql = "SELECT registered_ms, last_write_ms, current_spk, highest_spk, highest_opk, epoch FROM device";
    let state = db.row(sql, [], |row| {
        let registered: Option<i64> = row.get(0)?;
        let registered = registered.map(|time| number(DEVICE, time)).transpose()?;
        Ok(DeviceState {
            registered: registered.map(TimestampMs),
            last_write: TimestampMs(number(DEVICE, row.get(1)?)?),
            current: row.get::<_, Option<u32>>(2)?.map(SignedPreKeyId),
            highest_signed_prekey: SignedPreKeyId(row.get(3)?),
            highest_one_time_prekey: OneTimePreKeyId(row.get(4)?),
            epoch: Epoch(number(DEVICE, row.get(5)?)?),
            pending: None,
        })
    })?;
    Ok(DeviceState { pending: pending_write(db)?, ..state.ok_or(KeyStoreError::NoDevice)? })
}

/// Stores the pending write. It has no secrets, but is sealed because the device will sign it: an
/// attacker who can change the file must not be able to choose what is signed.
fn insert_pending_write(db: Db<'_>, write: &PendingWrite) -> Result<(), KeyStoreError> {
    let signed_prekey = write.signed_prekey.map_or(0, |id| id.0);
    let contents = [&[write.kind as u8][..], &signed_prekey.to_be_bytes(), &write.body].concat();
    let sealed = db.sealer.seal(Record::PendingWrite(write.time), &contents)?;
    let sql = "INSERT INTO pending_write (only, time_ms, sealed) VALUES (1, ?1, ?2)";
    db.execute(sql, params![int(write.time.0), sealed])?;
    Ok(())
}

fn pending_write(db: Db<'_>) -> Result<Option<PendingWrite>, KeyStoreError> {
    db.row("SELECT time_ms, sealed FROM pending_write", [], |row| {
        let damaged = || KeyStoreError::Damaged { record: PENDING };
        let time = TimestampMs(number(PENDING, row.get(0)?)?);
        let contents = db.sealer.open(Record::PendingWrite(time), blob(row, 1, PENDING)?)?;

        let (kind, rest) = contents.split_first().ok_or_else(damaged)?;
        let (signed_prekey, body) = rest.split_first_chunk().ok_or_else(damaged)?;
        let signed_prekey = u32::from_be_bytes(*signed_prekey);
        Ok(PendingWrite {
            time,
            kind: WriteKind::from_number(*kind).ok_or_else(damaged)?,
            signed_prekey: (signed_prekey > 0).then_some(SignedPreKeyId(signed_prekey)),
            body: body.to_vec(),
        })
    })
}

/// Stores that the servers may have applied `write`.
///
/// The stored time does not go back, or the key store would take its own earlier write for that of
/// another copy. The exception is a time that is far ahead of `now`, which would hide the writes of
/// other copies for that long.
fn note_write(db: Db<'_>, write: &PendingWrite, now: TimestampMs) -> Result<(), KeyStoreError> {
    db.execute(
        "UPDATE device SET last_write_ms = ?1 WHERE last_write_ms > ?2",
        [int(now.0), int(now.plus(CLOCK_TOLERANCE).0)],
    )?;
    db.execute("UPDATE device SET last_write_ms = max(last_write_ms, ?1)", [int(write.time.0)])?;
    Ok(())
}

/// Stores that the servers have accepted `write`. Its signed prekey is current now, and those
/// before it are replaced.
fn acknowledge(db: Db<'_>, write: &PendingWrite, now: TimestampMs) -> Result<(), KeyStoreError> {
    note_write(db, write, now)?;
    let time = [int(write.time.0)];
    match write.kind {
        WriteKind::Register => {
            db.execute("UPDATE device SET acknowledged_ms = ?1, registered_ms = ?1", time)?
        }
        WriteKind::Rotate | WriteKind::Replenish => {
            db.execute("UPDATE device SET acknowledged_ms = ?1", time)?
        }
        WriteKind::Remove => db.execute("UPDATE device SET registered_ms = NULL", [])?,
    };

    if let Some(id) = write.signed_prekey {
        db.execute("UPDATE device SET current_spk = ?1", [id.0])?;
        db.execute(
            "UPDATE signed_prekey SET replaced_ms = ?2 WHERE id < ?1 AND replaced_ms IS NULL",
            params![id.0, int(now.0)],
        )?;
    }
    Ok(())
}

pub(super) fn discard_prekeys(db: Db<'_>) -> Result<(), KeyStoreError> {
    db.execute_batch(
        "DELETE FROM handshake;
         DELETE FROM one_time_prekey;
         DELETE FROM one_time_kem_prekey;
         DELETE FROM signed_prekey;
         DELETE FROM pending_write;
         UPDATE session SET peer_confirmed = 0, ended = 1, sealed = NULL, ratchet_sealed = NULL;",
    )?;

    // Another copy of this store has gone on to make keys. Skip their ids, so that a message for
    // such a key is not taken for one to a new key. The gap is random, because the same copy may be
    // restored twice. It stops before servers that keep claiming an old copy can use up the ids.
    for column in ["highest_spk", "highest_opk"] {
        let sql = format!(
            "UPDATE device SET {column} = {column} + ?1 + abs(random() % ?1) WHERE {column} < ?2"
        );
        db.execute(&sql, [SKIPPED_IDS_MIN, limits::PREKEY_ID_MAX / 2])?;
    }

    let updated = db.execute(
        "UPDATE device
         SET registered_ms = NULL, current_spk = NULL,
             discarded_spk = highest_spk, discarded_opk = highest_opk",
        [],
    )?;
    if updated == 0 {
        return Err(KeyStoreError::NoDevice);
    }
    Ok(())
}

/// The record is the 32 bytes of the curve secret, then the 64 bytes of the KEM seed.
fn seal_signed_prekey(db: Db<'_>, spk: &HeldSignedPreKey) -> Result<Vec<u8>, KeyStoreError> {
    let mut secrets = Zeroizing::new([0; 96]);
    secrets[..32].copy_from_slice(&*spk.pair.to_secret());
    secrets[32..].copy_from_slice(&*spk.kem.to_seed());
    db.sealer.seal(Record::SignedPreKey(spk.pair.id()), &*secrets)
}
