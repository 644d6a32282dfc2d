//! The index of a pool: what a publish or a count must know about each waiting key. It spares them
//! from reading the keys themselves, which can take megabytes.

use oncekey_types::{AnyDeviceId, OneTimePreKeyId, PreKeyKind, TimestampMs, UnixSeconds, UserId};
use serde::{Deserialize, Serialize};

use super::{
    BincodeValue, CorruptRecord, Key, KeyReader, KeyWriter, Kind, corrupt, device, pool::Cursor,
};
use crate::digest::PreKeyTag;

pub(crate) struct PoolIndexKey<'a>(
    pub(crate) &'a UserId,
    pub(crate) AnyDeviceId,
    pub(crate) PreKeyKind,
);

/// The keys of a pool in its order, as they were after its last publish. Some keys that had been
/// handed out by then may precede them. Fetches do not change this record.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PoolIndex(pub(crate) Vec<PooledKey>);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PooledKey {
    pub(crate) id: OneTimePreKeyId,
    pub(crate) tag: PreKeyTag,
    /// The time of the latest publish that has brought it.
    pub(crate) time: TimestampMs,
    pub(crate) expires: Option<UnixSeconds>,
}

impl PooledKey {
    pub(crate) fn has_expired(&self, now: UnixSeconds) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

impl PoolIndex {
    /// Takes out the keys that still wait in the pool with this `cursor`, and leaves those that are
    /// gone. Keys leave a pool only at its front, so the waiting ones are the last of the index.
    pub(crate) fn take_waiting(
        &mut self,
        cursor: &Cursor,
    ) -> Result<Vec<PooledKey>, CorruptRecord> {
        let gone = self.0.len().checked_sub(cursor.count() as usize);
        let gone = gone.ok_or_else(|| corrupt(Kind::PoolIndex, "value", "has too few keys"))?;
        Ok(self.0.split_off(gone))
    }
}

impl BincodeValue for PoolIndex {
    const KIND: Kind = Kind::PoolIndex;
}

impl Key for PoolIndexKey<'_> {
    type Value = PoolIndex;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.user(self.0);
        bytes.device(self.1);
        bytes.kind(self.2);
    }
}

pub(super) fn read_key(key: &mut KeyReader<'_>) -> Option<()> {
    device::read_key(key)?;
    key.kind().map(drop)
}
