//! The records of a shard.
//!
//! A key is the prefix byte of its kind followed by its parts: names as `u8 length ‖ bytes`,
//! numbers big-endian. No key is a prefix of another one.
//!
//! | prefix | kind | key | value |
//! |---|---|---|---|
//! | 0x01 | meta | – | log time, queue of idempotency records, origin |
//! | 0x02 | account | user | devices with the cursors of their pools, next registration id, removed devices, position of the device list, rate limits |
//! | 0x03 | device list | user | the signed device list |
//! | 0x04 | device | user, device | registration, keys, last writes |
//! | 0x05 | prekey chunk | user, registration, kind, number | up to eight one-time prekeys of the pool |
//! | 0x06 | idempotency | number | which one-time prekeys the fetches of a batch took |
//! | 0x07 | used keys | user, number | hashes of uploaded one-time prekeys |
//! | 0x08 | tlog queue | number | users whose device list the transparency log may lack |
//! | 0x09 | tlog | – | its size, next entries and checkpoint |
//! | 0x0a | tlog entry | index | an entry |
//! | 0x0b | tlog tree | level, index | the hash of a complete subtree |
//! | 0x0c | tlog map | depth, prefix | a branch of the map |
//! | 0x0d | tlog listed | label | what the map commits to |
//! | 0x0e | caller overflow | user | the callers' token buckets that do not fit in the account |

pub(crate) mod account;
pub(crate) mod backup;
pub(crate) mod callers;
pub(crate) mod device;
pub(crate) mod idempotency;
pub(crate) mod meta;
pub(crate) mod pool;
pub(crate) mod tlog;
pub(crate) mod used_keys;

use core::fmt;

use oncekey_tlog::{Entry, Hash, Listed, map::Branch};
use oncekey_types::{DeviceId, PreKeyKind, UserId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    codec::{DecodeError, value},
    command::DeviceList,
};

/// Start (inclusive) and end (exclusive) of all keys.
pub(crate) const KEY_RANGE: (&[u8], &[u8]) = (&[0x01], &[0x0f]);

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the state has a corrupt {kind} record: its {part} {reason}")]
pub struct CorruptRecord {
    pub kind: Kind,
    /// The corrupt part: `key`, `value` or a field.
    pub part: &'static str,
    /// What is wrong with that part.
    pub reason: String,
}

/// Kind of a record: the first byte of its key. Stable, never reuse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Kind {
    /// Data about the whole shard.
    Meta = 0x01,
    Account = 0x02,
    DeviceList = 0x03,
    Device = 0x04,
    /// Some one-time prekeys of one of a device's pools.
    PreKeyChunk = 0x05,
    Idempotency = 0x06,
    /// Hashes of a user's last one-time prekeys.
    UsedKeys = 0x07,
    TlogQueue = 0x08,
    Tlog = 0x09,
    TlogEntry = 0x0a,
    TlogTree = 0x0b,
    TlogMap = 0x0c,
    TlogListed = 0x0d,
    /// Token buckets of a user's callers that do not fit in the account.
    CallerOverflow = 0x0e,
}

impl Kind {
    pub(crate) const ALL: [Self; 14] = [
        Self::Meta,
        Self::Account,
        Self::DeviceList,
        Self::Device,
        Self::PreKeyChunk,
        Self::Idempotency,
        Self::UsedKeys,
        Self::TlogQueue,
        Self::Tlog,
        Self::TlogEntry,
        Self::TlogTree,
        Self::TlogMap,
        Self::TlogListed,
        Self::CallerOverflow,
    ];

    /// The kind of the record under `key`; `None` when it is unknown.
    pub fn of(key: &[u8]) -> Option<Self> {
        let prefix = *key.first()?;
        Self::ALL.into_iter().find(|kind| *kind as u8 == prefix)
    }

    /// Checks that a record from another node or a backup is well-formed.
    pub(crate) fn check(self, key: &[u8], value: &[u8]) -> Result<(), CorruptRecord> {
        match self {
            Self::Meta => check::<meta::Meta>(key, value, |_| Some(())),
            Self::Account => check::<account::Account>(key, value, |key| key.user().map(drop)),
            Self::DeviceList => check::<DeviceList>(key, value, |key| key.user().map(drop)),
            Self::Device => check::<device::Device>(key, value, device::read_key),
            Self::PreKeyChunk => check::<pool::PreKeyChunk>(key, value, pool::read_chunk_key),
            Self::Idempotency => {
                check::<idempotency::IdempotencyRecord>(key, value, |key| key.number())
            }
            Self::UsedKeys => check::<used_keys::UsedKeys>(key, value, used_keys::read_key),
            Self::TlogQueue => check::<UserId>(key, value, |key| key.number()),
            Self::Tlog => check::<tlog::Tlog>(key, value, |_| Some(())),
            Self::TlogEntry => check::<Entry>(key, value, |key| key.number()),
            Self::TlogTree => check::<Hash>(key, value, tlog::read_subtree),
            Self::TlogMap => check::<Branch>(key, value, tlog::read_place),
            Self::TlogListed => check::<Listed>(key, value, tlog::read_label),
            Self::CallerOverflow => {
                check::<callers::CallerOverflow>(key, value, |key| key.user().map(drop))
            }
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Meta => "meta",
            Self::Account => "account",
            Self::DeviceList => "device list",
            Self::Device => "device",
            Self::PreKeyChunk => "prekey chunk",
            Self::Idempotency => "idempotency",
            Self::UsedKeys => "used keys",
            Self::TlogQueue => "tlog queue",
            Self::Tlog => "tlog",
            Self::TlogEntry => "tlog entry",
            Self::TlogTree => "tlog tree",
            Self::TlogMap => "tlog map",
            Self::TlogListed => "tlog listed",
            Self::CallerOverflow => "caller overflow",
        })
    }
}

/// The key of a record, with the type of its value.
pub(crate) trait Key {
    type Value: Value;

    /// Writes the parts after the prefix byte.
    fn write(&self, bytes: &mut KeyWriter<'_>);

    fn append_to(&self, bytes: &mut Vec<u8>) {
        bytes.push(Self::Value::KIND as u8);
        self.write(&mut KeyWriter(bytes));
    }

    fn to_bytes(&self) -> Vec<u8> {
        // Avoids reallocation for most keys.
        let mut bytes = Vec::with_capacity(64);
        self.append_to(&mut bytes);
        bytes
    }
}

/// The value of a record.
pub(crate) trait Value: Sized {
    const KIND: Kind;

    fn append_to(&self, bytes: &mut Vec<u8>);
    fn from_bytes(bytes: &[u8]) -> Result<Self, CorruptRecord>;
}

/// A value that is encoded with a version byte and bincode.
pub(crate) trait BincodeValue: Serialize + DeserializeOwned {
    const KIND: Kind;
}

impl<T: BincodeValue> Value for T {
    const KIND: Kind = T::KIND;

    fn append_to(&self, bytes: &mut Vec<u8>) {
        value::encode(self, bytes);
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, CorruptRecord> {
        value::decode(bytes).map_err(|error| undecoded::<T>(&error))
    }
}

/// Writes the parts of a key.
pub(crate) struct KeyWriter<'a>(&'a mut Vec<u8>);

impl KeyWriter<'_> {
    /// A name has at most 255 bytes, so that its length fits.
    fn name(&mut self, name: &str) {
        debug_assert!(u8::try_from(name.len()).is_ok(), "a name of {} bytes", name.len());
        self.0.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
        self.0.extend_from_slice(name.as_bytes());
    }

    fn device(&mut self, device: DeviceId) {
        self.0.extend_from_slice(&device.0.to_be_bytes());
    }

    fn kind(&mut self, kind: PreKeyKind) {
        self.0.extend_from_slice(&kind.number().to_be_bytes());
    }

    fn number(&mut self, number: u64) {
        self.0.extend_from_slice(&number.to_be_bytes());
    }

    /// Parts that are already encoded.
    fn raw(&mut self, parts: &[u8]) {
        self.0.extend_from_slice(parts);
    }
}

/// Parses the parts of a key.
pub(crate) struct KeyReader<'a>(&'a [u8]);

impl<'a> KeyReader<'a> {
    fn user(&mut self) -> Option<UserId> {
        UserId::new(self.name()?).ok()
    }

    fn device(&mut self) -> Option<DeviceId> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(DeviceId(u32::from_be_bytes(*number)))
    }

    fn kind(&mut self) -> Option<PreKeyKind> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        PreKeyKind::from_number(u32::from_be_bytes(*number))
    }

    fn number(&mut self) -> Option<()> {
        self.take(size_of::<u64>()).map(drop)
    }

    fn name(&mut self) -> Option<&'a str> {
        let &[len] = self.take(1)? else { return None };
        core::str::from_utf8(self.take(usize::from(len))?).ok()
    }

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head)
    }
}

pub(crate) fn corrupt(kind: Kind, part: &'static str, reason: impl Into<String>) -> CorruptRecord {
    CorruptRecord { kind, part, reason: reason.into() }
}

/// Decodes only the first field of a value, or several as a tuple.
fn first_fields<'a, V: Value, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CorruptRecord> {
    value::decode_first(bytes).map_err(|error| undecoded::<V>(&error))
}

fn undecoded<T: Value>(error: &DecodeError) -> CorruptRecord {
    corrupt(T::KIND, "value", error.to_string())
}

/// Parses the parts of a key; `None` when they are malformed.
type ReadKey = fn(&mut KeyReader<'_>) -> Option<()>;

fn check<V: Value>(key: &[u8], value: &[u8], read: ReadKey) -> Result<(), CorruptRecord> {
    let is_key = |parts| {
        let mut rest = KeyReader(parts);
        read(&mut rest).is_some() && rest.0.is_empty()
    };
    match key.split_first() {
        Some((&prefix, parts)) if prefix == V::KIND as u8 && is_key(parts) => {
            V::from_bytes(value).map(drop)
        }
        Some(_) | None => Err(corrupt(V::KIND, "key", "is malformed")),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn to_bytes<V: Value>(value: &V) -> Vec<u8> {
        let mut bytes = Vec::new();
        value.append_to(&mut bytes);
        bytes
    }

    #[test]
    fn every_prefix_is_unique_and_in_the_key_range() {
        for kind in Kind::ALL {
            assert_eq!(Kind::of(&[kind as u8]), Some(kind));
            assert!(KEY_RANGE.0 <= &[kind as u8][..] && &[kind as u8][..] < KEY_RANGE.1);
        }
        assert_eq!(Kind::of(&[]), None);
        assert_eq!(Kind::of(&[0x0f]), None);
    }
}
