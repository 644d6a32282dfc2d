//! The last prekeys that the devices of a user have uploaded, so that a public key is not
//! accepted again, under whatever id.

use oncekey_types::UserId;
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyReader, KeyWriter, Kind};
use crate::digest::KeyTag;

pub(crate) const CHUNK_TAGS_MAX: usize = 512;
/// Chunks of a user. When there are more, the oldest is deleted. The newest can be empty, so only the keys that
/// fill the others are certain to be recognized.
pub(crate) const CHUNKS_MAX: u64 = 8;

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
