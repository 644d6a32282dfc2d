//! The records of a shard.
//!
//! A key is the prefix byte of its kind followed by its parts. A user is encoded as
//! `u32 hash ‖ u8 length ‖ name`, and numbers are big-endian. No key is a prefix of another one. In
//! the table, a *tag* is a truncated hash, and *tlog* is the key transparency log.
//!
//! A user's name may appear only in records whose key begins with that user's hash, so that one log
//! entry can find and erase them all. The only exception is a pending ingest, while a split moves
//! the user.
//!
//! | prefix | kind | key | value |
//! |---|---|---|---|
//! | 0x01 | meta | – | log time, cluster version, queue of idempotency records, origin, the hashes that the shard owns |
//! | 0x02 | account | user | devices with the cursors of their pools, next installation id, position of the device list, hash of the access key, rate limits |
//! | 0x03 | device list | user | the signed device list |
//! | 0x04 | device | user, device | identity key, signed and last-resort prekeys, the times of its writes |
//! | 0x05 | prekey chunk | tag of the user, installation, kind, number | up to eight one-time prekeys of the pool |
//! | 0x06 | idempotency | number | which one-time prekeys the fetches of a batch took |
//! | 0x07 | used key | tag of the account, tag of the prekey | whether it is a one-time prekey |
//! | 0x08 | tlog queue | number | the hash of a user whose device list the transparency log may lack |
//! | 0x09 | tlog | – | its step counter, size, number of unpublished entries, and checkpoint |
//! | 0x0a | tlog entry | index | an entry |
//! | 0x0b | tlog tree | level, index | the hash of a complete subtree |
//! | 0x0c | tlog map | depth, prefix | a branch of the map |
//! | 0x0d | tlog listed | label | what the map commits to, and after how many resets |
//! | 0x0e | caller overflow | user | the callers' token buckets that do not fit in the account |
//! | 0x0f | pending ingest | part | retries and queued users that wait for the last part of an ingest, and the keys of its chunks |
//! | 0x10 | former devices | user | the device ids, the hashes of the keys and the last write times of installations that have ended |
//! | 0x11 | queued name | hash, number | the name of the user with this number in the tlog queue |
//! | 0x12 | erased users | hash | keyed hashes of their identity keys, and the numbers at which the next owner of a name begins |
//! | 0x13 | net count | – | users and devices that were added here, minus those that were removed here |
//! | 0x14 | tlog unpublished | – | the device lists whose entries wait for witnesses |
//! | 0x15 | pool index | user, device, kind | the id, tag, time and expiry of each key in the pool |
//! | 0x16 | tombstones | tag of the user | the times before which writes are refused, after removals or an erasure |
//! | 0x17 | unswept | tag of the account | the tag of the user and the last installation of an erased account, whose used keys and chunks must be deleted |

pub(crate) mod account;
pub(crate) mod backup;
pub(crate) mod callers;
pub(crate) mod count;
pub(crate) mod device;
mod encoding;
pub(crate) mod erased;
pub(crate) mod former;
pub(crate) mod idempotency;
pub(crate) mod ingest;
mod kind;
pub(crate) mod meta;
pub(crate) mod pool;
pub(crate) mod pool_index;
pub(crate) mod scan;
pub(crate) mod tlog;
pub(crate) mod tombstones;
pub(crate) mod used_keys;

use oncekey_tlog::{Entry, Hash, map::Branch};
use oncekey_types::UserId;

use crate::command::{DeviceList, ListVersion};
use encoding::first_fields;
pub(crate) use encoding::{BincodeValue, Key, KeyReader, KeyWriter, Value};
pub use kind::{CorruptRecord, Kind};
pub(crate) use kind::{corrupt, missing};

impl Kind {
    /// Checks that a record from another node or a backup is well-formed.
    pub(crate) fn check(self, key: &[u8], value: &[u8]) -> Result<(), CorruptRecord> {
        match self {
            Self::Meta => check::<meta::Meta>(key, value, |_| Some(())),
            Self::Account => check::<account::Account>(key, value, |key| key.user().map(drop)),
            Self::DeviceList => check::<DeviceList>(key, value, |key| key.user().map(drop)),
            Self::Device => check::<device::Device>(key, value, device::read_key),
            Self::PreKeyChunk => check::<pool::PreKeyChunk>(key, value, pool::read_chunk_key),
            Self::Idempotency => {
                check::<idempotency::IdempotencyRecord>(key, value, |key| key.number().map(drop))
            }
            Self::UsedKey => check::<used_keys::Role>(key, value, used_keys::read_key),
            Self::TlogQueue => check::<tlog::QueuedHash>(key, value, |key| key.number().map(drop)),
            Self::Tlog => check::<tlog::Tlog>(key, value, |_| Some(())),
            Self::TlogEntry => check::<Entry>(key, value, |key| key.number().map(drop)),
            Self::TlogTree => check::<Hash>(key, value, tlog::read_subtree),
            Self::TlogMap => check::<Branch>(key, value, tlog::read_branch_position),
            Self::TlogListed => check::<ListVersion>(key, value, tlog::read_label),
            Self::CallerOverflow => {
                check::<callers::CallerOverflow>(key, value, |key| key.user().map(drop))
            }
            Self::PendingIngest => {
                check::<ingest::PendingIngest>(key, value, |key| key.number().map(drop))
            }
            Self::FormerDevices => {
                check::<former::FormerDevices>(key, value, |key| key.user().map(drop))
            }
            Self::QueuedName => {
                check::<UserId>(key, value, |key| key.hash().and(key.number().map(drop)))
            }
            Self::Erased => check::<erased::Erased>(key, value, |key| key.hash().map(drop)),
            Self::PoolIndex => check::<pool_index::PoolIndex>(key, value, pool_index::read_key),
            Self::Unswept => check::<used_keys::Unswept>(key, value, used_keys::read_account),
            Self::Tombstones => check::<tombstones::Tombstones>(key, value, tombstones::read_key),
            Self::NetCount => check::<count::NetCount>(key, value, |_| Some(())),
            Self::TlogUnpublished => check::<tlog::UnpublishedLists>(key, value, |_| Some(())),
        }
    }
}

/// Parses the parts of a key; `None` when they are malformed.
type ReadKey = fn(&mut KeyReader<'_>) -> Option<()>;

/// Checks that `key` is a complete key of `V`'s kind, and that `value` decodes as a `V`.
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
    fn every_prefix_is_unique_and_the_kinds_are_in_the_order_of_their_keys() {
        for kind in Kind::ALL {
            assert_eq!(Kind::of(&[kind as u8]), Some(kind));
        }
        assert!(Kind::ALL.is_sorted());
        assert_eq!(Kind::of(&[]), None);
        assert_eq!(Kind::of(&[0xff]), None);
    }
}
