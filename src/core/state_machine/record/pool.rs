//! A device's pools of one-time prekeys. There is one pool for each kind of key.
//!
//! A pool is a queue in which each key has a position. The keys are stored in *chunks*, records
//! with a few consecutive keys. The head and tail of the queue are a `Cursor` in the user's
//! account.
//!
//! Taking a key advances the cursor and leaves the chunk unchanged. So the key is still there for
//! retries, and an idempotency record needs to store only its position. A chunk is deleted together
//! with the idempotency record of the fetch that took its last key.

use std::ops::Range;

use oncekey_types::{
    InstallationId, OneTimePreKeyId, PreKeyKind, TimestampMs, UnixSeconds, UserId,
    key::OneTimePreKey,
};
use serde::{Deserialize, Serialize};

use super::{CorruptRecord, Key, KeyReader, KeyWriter, Kind, Value, corrupt, first_fields};
use crate::{
    codec::value,
    digest::{self, UserTag},
    state::KeyRange,
};

const CHUNK_KEYS_MAX: usize = 8;

/// Returns the number of keys in a full chunk. Large keys have a chunk each, because a fetch reads
/// a whole chunk to get one key.
pub(crate) fn chunk_keys(kind: PreKeyKind) -> u64 {
    match kind {
        PreKeyKind::X25519 => CHUNK_KEYS_MAX as u64,
        PreKeyKind::MlKem1024 | PreKeyKind::KeyPackage(_) => 1,
    }
}

/// The head and tail of one of a device's pools. It is stored in the account.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Cursor {
    pub(crate) kind: PreKeyKind,
    /// Position of the next key to be handed out.
    pub(crate) head: u64,
    /// Position of the next key to be uploaded.
    pub(crate) tail: u64,
    /// Whether the pool has ever had a key, even before a restore.
    pub(crate) has_had_keys: bool,
    /// Set if the last upload that added keys has asked for rationing.
    pub(crate) rationing: Option<Rationing>,
}

/// The state of a rationed pool, which each upload of new keys resets (see `apply::limit`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Rationing {
    /// The log time at which the bucket that limits fetches from this pool is full again.
    pub(crate) full_at: TimestampMs,
    /// How many of the last keys go only to identified callers.
    pub(crate) reserved: u32,
}

impl Cursor {
    pub(crate) fn empty(kind: PreKeyKind) -> Self {
        Self { kind, head: 0, tail: 0, has_had_keys: false, rationing: None }
    }

    /// Returns the number of keys that wait in the pool.
    pub(crate) fn count(&self) -> u32 {
        debug_assert!(self.head <= self.tail, "the head has passed the tail: {self:?}");
        u32::try_from(self.tail.saturating_sub(self.head)).unwrap_or(u32::MAX)
    }

    /// Returns the numbers of the pool's chunks, except full chunks whose keys have all been handed
    /// out.
    pub(crate) fn chunks(&self) -> Range<u64> {
        let size = chunk_keys(self.kind);
        self.head / size..self.tail.div_ceil(size)
    }
}

pub(crate) struct PreKeyChunkKey {
    /// A hash of the user's name. The chunks that expire with an idempotency record must be found
    /// from that record, which has this hash but not the name.
    pub(crate) user: UserTag,
    pub(crate) installation: InstallationId,
    pub(crate) kind: PreKeyKind,
    pub(crate) number: u64,
}

impl PreKeyChunkKey {
    /// The chunk with the key at this position of a pool.
    pub(crate) fn at(
        user: &UserId,
        installation: InstallationId,
        kind: PreKeyKind,
        position: u64,
    ) -> Self {
        Self { user: digest::user(user), installation, kind, number: position / chunk_keys(kind) }
    }

    /// The keys of all chunks of a `user` whose installation is at most `last`.
    pub(crate) fn up_to(user: UserTag, last: InstallationId) -> KeyRange {
        let start = [&[Kind::PreKeyChunk as u8][..], &user.0].concat();
        let end = [&start[..], &last.0.saturating_add(1).to_be_bytes()].concat();
        start..end
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PreKeyChunk {
    /// When the chunk's key expires. Kinds of keys that expire have one key per chunk.
    pub(crate) expires: Option<UnixSeconds>,
    /// One or more one-time prekeys, oldest first.
    pub(crate) keys: Vec<OneTimePreKey>,
}

impl PreKeyChunk {
    /// When the key of an encoded chunk expires. Copies no key.
    pub(crate) fn expires_of(bytes: &[u8]) -> Result<UnixSeconds, CorruptRecord> {
        let expires: Option<_> = first_fields::<Self, _>(bytes)?;
        Ok(expires.unwrap_or(UnixSeconds(u64::MAX)))
    }

    /// The key at this offset of an encoded chunk. Copies no other key.
    pub(crate) fn key_at(bytes: &[u8], offset: u64) -> Result<OneTimePreKey, CorruptRecord> {
        type Keys<'a> = Vec<(OneTimePreKeyId, &'a [u8], &'a [u8])>;
        let (_, keys): (Option<UnixSeconds>, Keys<'_>) = first_fields::<Self, _>(bytes)?;

        let key = usize::try_from(offset).ok().and_then(|offset| keys.get(offset));
        let &(id, key, signature) =
            key.ok_or_else(|| corrupt(Self::KIND, "value", "has too few keys"))?;
        Ok(OneTimePreKey { id, key: key.to_vec().into(), signature: signature.to_vec().into() })
    }
}

impl Value for PreKeyChunk {
    const KIND: Kind = Kind::PreKeyChunk;

    fn append_to(&self, bytes: &mut Vec<u8>) {
        value::encode(self, bytes);
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, CorruptRecord> {
        let corrupt = |reason: String| corrupt(Kind::PreKeyChunk, "value", reason);
        let chunk: Self = value::decode(bytes).map_err(|error| corrupt(error.to_string()))?;

        let keys = &chunk.keys;
        if keys.is_empty() || keys.len() > CHUNK_KEYS_MAX {
            return Err(corrupt(format!("has {} keys", keys.len())));
        }
        Ok(chunk)
    }
}

impl Key for PreKeyChunkKey {
    type Value = PreKeyChunk;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.raw(&self.user.0);
        bytes.raw(&self.installation.0.to_be_bytes());
        bytes.kind(self.kind);
        bytes.number(self.number);
    }
}

pub(super) fn read_chunk_key(key: &mut KeyReader<'_>) -> Option<()> {
    key.take(size_of::<UserTag>())?;
    key.take(4)?;
    key.kind()?;
    key.number().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::to_bytes;

    #[test]
    fn a_chunk_without_keys_or_with_too_many_is_corrupt() {
        let is_valid =
            |keys| PreKeyChunk::from_bytes(&to_bytes(&PreKeyChunk { expires: None, keys })).is_ok();
        assert!(is_valid(OneTimePreKey::samples(1, [2, 1])));
        assert!(!is_valid(Vec::new()) && !is_valid(OneTimePreKey::samples(1, 0..9)));
    }
}
