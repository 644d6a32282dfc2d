//! The hashes of the prekeys that a user's devices have uploaded most recently. They keep a public
//! key from being accepted a second time, even under another id.

use oncekey_types::UserId;
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyReader, KeyWriter, Kind};
use crate::digest::KeyTag;

/// How many hashes fit in one record, which we call a chunk.
pub(crate) const CHUNK_TAGS_MAX: usize = 512;
/// How many chunks are kept for a user before the oldest is deleted. The newest chunk can be empty,
/// so only `CHUNKS_MAX - 1` chunks of keys are certain to be recognized.
pub(crate) const CHUNKS_MAX: u64 = 8;

/// The user and the number of the chunk.
pub(crate) struct UsedKeysKey<'a>(pub(crate) &'a UserId, pub(crate) u64);

/// The hashes of some uploaded keys, in the order of their upload.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct UsedKeys(pub(crate) Vec<KeyTag>);

impl BincodeValue for UsedKeys {
    const KIND: Kind = Kind::UsedKeys;
}

impl Key for UsedKeysKey<'_> {
    type Value = UsedKeys;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.user(self.0);
        bytes.number(self.1);
    }
}

pub(super) fn read_key(key: &mut KeyReader<'_>) -> Option<()> {
    key.user()?;
    key.number().map(drop)
}
