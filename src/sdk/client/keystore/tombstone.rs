//! What remains of a forgotten user, so that neither an old envelope nor another device can bring
//! the user back.
//!
//! A tombstone is stored under a keyed hash of the user's name, and the key is a secret of the
//! device. So only somebody who has unlocked the store can test a guess at the name.

use std::collections::BTreeMap;

use hkdf::HkdfExtract;
use oncekey_trust::{
    Forgotten,
    protocol::encoding::{decode, encode},
};
use oncekey_types::{DeviceId, TimestampMs, UserId};
use rusqlite::{Row, params};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::{
    KeyStoreError,
    db::{Db, blob},
    device::device,
    seal::Record,
};
use crate::protocol::packet::{MessageId, Transmission};

type Result<T> = std::result::Result<T, KeyStoreError>;

const TOMBSTONE: &str = "tombstone";

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    name_hash: [u8; 32],
    pub(crate) trust: Forgotten,
    /// The user's most recent messages, each with the highest transmission number that counts as a
    /// replay. That is `u32::MAX` for a decrypted message. For any other, it is the last number
    /// seen, so that a resend is still read.
    pub(super) messages: Vec<(MessageId, u32)>,
    /// For each device, the send time of the newest message that is not in `messages`, by that
    /// device's clock.
    arrived_until: BTreeMap<DeviceId, TimestampMs>,
}

impl Tombstone {
    pub(crate) fn has_message(&self, device: DeviceId, transmission: &Transmission) -> bool {
        let is_older =
            self.arrived_until.get(&device).is_some_and(|until| transmission.sent_at <= *until);
        let is_replay = |&(id, last): &_| transmission.id == id && transmission.number <= last;
        self.messages.iter().any(is_replay) || is_older
    }

    pub(super) fn note_arrived_until(&mut self, device: DeviceId, sent: TimestampMs) {
        let until = self.arrived_until.entry(device).or_default();
        *until = sent.max(*until);
    }
}

pub(super) fn read(db: Db<'_>, user: &UserId) -> Result<Option<Tombstone>> {
    // Most stores have no tombstones, and need not load the key of the hash.
    if db.row("SELECT 1 FROM tombstone LIMIT 1", [], |_| Ok(()))?.is_none() {
        return Ok(None);
    }
    let sql = "SELECT name_hash, sealed FROM tombstone WHERE name_hash = ?1";
    db.row(sql, [name_hash(db, user)?], |row| open(db, row))
}

pub(super) fn read_or_new(db: Db<'_>, user: &UserId) -> Result<Tombstone> {
    let new = Tombstone { name_hash: name_hash(db, user)?, ..Tombstone::default() };
    Ok(read(db, user)?.unwrap_or(new))
}

pub(super) fn all(db: Db<'_>) -> Result<Vec<Tombstone>> {
    db.rows("SELECT name_hash, sealed FROM tombstone", [], |row| open(db, row))
}

pub(super) fn put(db: Db<'_>, tombstone: &Tombstone) -> Result<()> {
    let sealed = db.sealer.seal(Record::Tombstone(tombstone.name_hash), &encode(tombstone))?;
    let sql = "INSERT OR REPLACE INTO tombstone (name_hash, sealed) VALUES (?1, ?2)";
    db.execute(sql, params![tombstone.name_hash, sealed])?;
    Ok(())
}

fn open(db: Db<'_>, row: &Row<'_>) -> Result<Tombstone> {
    let bytes = db.sealer.open(Record::Tombstone(row.get(0)?), blob(row, 1, TOMBSTONE)?)?;
    decode(&bytes).ok_or(KeyStoreError::Damaged { record: TOMBSTONE })
}

fn name_hash(db: Db<'_>, user: &UserId) -> Result<[u8; 32]> {
    let mut kdf = HkdfExtract::<Sha256>::new(Some(b"Oncekey v1 forgotten name"));
    kdf.input_ikm(&*device(db)?.authentication().to_seed());
    kdf.input_ikm(user.as_bytes());
    Ok(kdf.finalize().0.into())
}
