//! The hashes of the prekeys that were published under one device id (ADR 19). The record outlasts
//! the removal of the device.

use std::collections::BTreeMap;

use ahash::HashSet;
use oncekey_types::{DeviceId, OneTimePreKeyId, PreKeyKind, TimestampMs, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind};
use crate::digest::KeyTag;

pub(crate) struct PublishedKeysKey<'a>(pub(crate) &'a UserId, pub(crate) DeviceId);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PublishedKeys {
    /// The keys of each pool after its last upload. Fetches take keys from the front of a pool, and
    /// do not change this record. So if a pool has `n` keys left, they are the last `n` of this
    /// list.
    pub(crate) pools: BTreeMap<PreKeyKind, Vec<PooledKey>>,
    /// The keys that the device has sent most recently, oldest first.
    recent: Vec<KeyTag>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PooledKey {
    pub(crate) id: OneTimePreKeyId,
    pub(crate) tag: KeyTag,
    /// The time of the publish that has added it.
    pub(crate) time: TimestampMs,
}

impl PublishedKeys {
    /// All hashes, with the most recent last. Some occur twice.
    pub(crate) fn tags(&self) -> impl Iterator<Item = KeyTag> {
        let pooled = self.pools.values().flatten().map(|key| key.tag);
        pooled.chain(self.recent.iter().copied())
    }

    /// Makes `tags` the most recent keys, and forgets the oldest beyond `limit`.
    pub(crate) fn refresh(&mut self, tags: impl IntoIterator<Item = KeyTag>, limit: usize) {
        let mut seen = HashSet::default();
        let newest: Vec<_> = tags.into_iter().filter(|tag| seen.insert(*tag)).collect();
        self.recent.retain(|tag| !seen.contains(tag));
        self.recent.extend(newest);
        self.recent.drain(..self.recent.len().saturating_sub(limit));
    }
}

impl BincodeValue for PublishedKeys {
    const KIND: Kind = Kind::PublishedKeys;
}

impl Key for PublishedKeysKey<'_> {
    type Value = PublishedKeys;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.user(self.0);
        bytes.device(self.1);
    }
}
