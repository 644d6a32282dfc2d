//! Reads the records of a range of users, in the order of their keys.

use std::collections::VecDeque;

use oncekey_types::{HashRange, UserHash, UserId};

use super::{KeyReader, Kind};
use crate::state::{KeyRange, ReadFault, Record, StateScan};

/// Number of records in one read from the state.
const READ_RECORDS: usize = 64;
/// The same for used keys. They are so small that a read of few would be mostly a search.
const READ_USED_KEYS: usize = 4096;

/// Returns the range of keys of one `kind`. For a kind whose records belong to users, the range
/// covers only the users in `hashes`.
pub(crate) fn keys(kind: Kind, hashes: HashRange) -> KeyRange {
    // A range of hashes can end at 2^32, which corresponds to the first key of the next kind.
    let bound = |hash: u64| match u32::try_from(hash) {
        Ok(hash) => [&[kind as u8][..], &hash.to_be_bytes()].concat(),
        Err(_) => vec![kind as u8 + 1],
    };

    if kind.is_of_user() {
        bound(hashes.start)..bound(hashes.end)
    } else {
        vec![kind as u8]..vec![kind as u8 + 1]
    }
}

/// The keys of all records of the users in `hashes`.
pub(crate) fn keys_of_users(hashes: HashRange) -> impl Iterator<Item = KeyRange> {
    Kind::ALL.into_iter().filter(|kind| kind.is_of_user()).map(move |kind| keys(kind, hashes))
}

/// The hash of the user whose record has this `key`, or `None` if the record is not a user's.
pub fn hash_in(key: &[u8]) -> Option<UserHash> {
    Kind::of(key).filter(|kind| kind.is_of_user()).and_then(|_| KeyReader(&key[1..]).hash())
}

/// Returns the user id in `key`, if the key contains one, as that of an account does.
pub(crate) fn user_in(key: &[u8]) -> Option<UserId> {
    Kind::of(key).filter(|kind| kind.is_of_user()).and_then(|_| KeyReader(&key[1..]).user())
}

/// A cursor over ranges of keys. Every call must pass the same, unchanged state.
#[derive(Debug)]
pub(crate) struct Scan {
    /// The ranges of keys that have not been read yet.
    ranges: VecDeque<KeyRange>,
    /// The records that have been read, but not yet returned.
    read: VecDeque<Record>,
}

impl Scan {
    pub(crate) fn of(ranges: impl IntoIterator<Item = KeyRange>) -> Self {
        Self { ranges: ranges.into_iter().collect(), read: VecDeque::new() }
    }

    pub(crate) fn next(&mut self, state: &impl StateScan) -> Result<Option<Record>, ReadFault> {
        while self.read.is_empty()
            && let Some(KeyRange { start, end }) = self.ranges.pop_front()
        {
            let used_keys = keys(Kind::UsedKey, HashRange::ALL);
            let are_used_keys = used_keys.start <= start && end <= used_keys.end;
            let limit = if are_used_keys { READ_USED_KEYS } else { READ_RECORDS };
            self.read = state.range(&start, &end, limit)?.into();
            if let Some((last, _)) = self.read.back() {
                // Continue at the smallest key above `last`.
                self.ranges.push_front([last.as_slice(), &[0]].concat()..end);
            }
        }

        Ok(self.read.pop_front())
    }
}
