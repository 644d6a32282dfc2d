//! Stores one-time KEM prekeys. For prekeys of any kind, it also estimates how many the servers
//! have left, and explains why one is missing from the store.
//!
//! A one-time KEM prekey serves one handshake, which erases its secret. Its row stays, so that a
//! used key can be told from an unknown one.

use oncekey_trust::protocol::wire;
use oncekey_types::OneTimePreKeyId;
use oncekey_x3dh::{
    keys::{KemPreKeyId, KemPreKeyKind, KemPreKeyPair},
    message::InitialMessage,
    responder::Commit,
};
use rusqlite::{Row, params};

use super::{
    KeyStoreError, MissingPreKey, SqliteKeyStore,
    db::{Db, blob_or_null},
    seal::Record,
};

/// What a device knows of one of its one-time KEM prekeys.
pub(crate) enum KemPreKeyRecord {
    Held(Box<KemPreKeyPair>),
    /// It has served a handshake and its secret is erased.
    Used,
    Gone(MissingPreKey),
}

/// Upper bounds for the number of one-time prekeys left on the servers, as inferred from a first
/// message.
#[derive(Clone, Copy)]
pub(crate) struct PreKeysLeft {
    pub(crate) x25519: u32,
    pub(crate) kem: u32,
}

impl SqliteKeyStore {
    /// Infers from a first message how many one-time prekeys the servers can have left. They hand
    /// out the oldest key first, so only keys newer than those in `message` remain. If the message
    /// lacks a key of one kind, that pool counts as empty.
    pub(crate) fn prekeys_left_after(
        &self,
        message: &InitialMessage,
    ) -> Result<PreKeysLeft, KeyStoreError> {
        let x25519 = message.one_time_prekey_id().map(|id| id.0);
        let kem = message.kem_prekey_id().and_then(wire::one_time_kem_id).map(|id| id.0);
        let sql = "SELECT (SELECT count(sealed) FROM one_time_prekey WHERE id > ?1),
                          (SELECT count(sealed) FROM one_time_kem_prekey WHERE id > ?2)";
        let left = |row: &Row<'_>| Ok(PreKeysLeft { x25519: row.get(0)?, kem: row.get(1)? });
        self.read(|db| Ok(db.query_row(sql, [x25519, kem], left)?))
    }

    /// The one-time KEM prekey that has this `id` on the servers.
    pub(crate) fn one_time_kem_prekey(
        &self,
        id: OneTimePreKeyId,
    ) -> Result<KemPreKeyRecord, KeyStoreError> {
        let record = Record::OneTimeKemPreKey(id);
        let sql = "SELECT sealed FROM one_time_kem_prekey WHERE id = ?1";
        self.read(|db| {
            let seed = db.row(sql, [id.0], |row| {
                let sealed = blob_or_null(row, 0, record.name())?;
                sealed.map(|sealed| db.sealer.open_array::<64>(record, sealed)).transpose()
            })?;

            // The outer `Option` is the row, and the inner one is its secret.
            Ok(match seed {
                Some(Some(seed)) => {
                    let id = KemPreKeyId::one_time(id);
                    let pair = KemPreKeyPair::from_seed(id, KemPreKeyKind::OneTime, &seed);
                    KemPreKeyRecord::Held(Box::new(pair))
                }
                Some(None) => KemPreKeyRecord::Used,
                None => KemPreKeyRecord::Gone(why_gone(db, "opk", id.0)?),
            })
        })
    }
}

pub(super) fn insert_kem_prekeys(
    db: Db<'_>,
    pairs: &[(OneTimePreKeyId, KemPreKeyPair)],
    expires_s: Option<i64>,
) -> Result<(), KeyStoreError> {
    for (id, pair) in pairs {
        let sealed = db.sealer.seal(Record::OneTimeKemPreKey(*id), &*pair.to_seed())?;
        let sql = "INSERT INTO one_time_kem_prekey (id, sealed, expires_s) VALUES (?1, ?2, ?3)";
        db.execute(sql, params![id.0, sealed, expires_s])?;
    }
    Ok(())
}

/// Erases the secret of the one-time KEM prekey of a handshake, if it has one. Fails with
/// [`KeyStoreError::Stale`] if another task has erased it since the message was opened.
pub(super) fn erase_kem_prekey(db: Db<'_>, commit: &Commit) -> Result<(), KeyStoreError> {
    let Some(id) = commit.one_time_kem_prekey_id().and_then(wire::one_time_kem_id) else {
        return Ok(());
    };

    let sql = "UPDATE one_time_kem_prekey SET sealed = NULL WHERE id = ?1 AND sealed IS NOT NULL";
    let erased = db.execute(sql, [id.0])?;
    if erased == 0 {
        return Err(KeyStoreError::Stale);
    }
    Ok(())
}

/// Explains why a prekey has no row. `kind` is `spk` or `opk`, the suffix of the columns in the
/// table `device`.
pub(super) fn why_gone(db: Db<'_>, kind: &str, id: u32) -> Result<MissingPreKey, KeyStoreError> {
    let sql = format!("SELECT discarded_{kind}, highest_{kind} FROM device");
    let read = |row: &Row<'_>| Ok((row.get::<_, u32>(0)?, row.get::<_, u32>(1)?));
    let (discarded, highest) = db.row(&sql, [], read)?.ok_or(KeyStoreError::NoDevice)?;

    Ok(if id > highest || id == 0 {
        MissingPreKey::NeverMade
    } else if id <= discarded {
        MissingPreKey::Discarded
    } else {
        MissingPreKey::Forgotten
    })
}
