//! The token buckets that limit how often each caller can fetch the keys of each of a user's
//! devices. A bucket that is not stored counts as full.
//!
//! New buckets are stored in the user's account. Every fetch rewrites the account, so it must stay
//! small: when it has too many buckets, they all move to an *overflow record*, which most users
//! never need. If a caller has a bucket in both places, the one in the account takes precedence.

use oncekey_types::{TimestampMs, UserId};
use serde::{Deserialize, Serialize};

use super::{BincodeValue, Key, KeyWriter, Kind};
use crate::digest::CallerTag;

/// The tokens of one caller for one target device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CallerBucket {
    pub(crate) caller: CallerTag,
    /// The log time at which the bucket is full again; GCRA's "theoretical arrival time".
    pub(crate) full_at: TimestampMs,
}

/// An encoded bucket: the caller's tag and then `full_at`, both big-endian.
type Encoded = [u8; 16];

impl CallerBucket {
    fn encode(self) -> Encoded {
        (u128::from(self.caller.0) << 64 | u128::from(self.full_at.0)).to_be_bytes()
    }

    #[expect(clippy::cast_possible_truncation, reason = "takes the lower half")]
    fn decode(bytes: &Encoded) -> Self {
        let both = u128::from_be_bytes(*bytes);
        Self { caller: CallerTag((both >> 64) as u64), full_at: TimestampMs(both as u64) }
    }
}

/// A list with at most one bucket for each tag. The buckets stay encoded in memory, so reading
/// and writing the list is a plain copy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct CallerBuckets(Vec<Encoded>);

impl AsRef<[u8]> for CallerBuckets {
    fn as_ref(&self) -> &[u8] {
        self.0.as_flattened()
    }
}

impl TryFrom<&[u8]> for CallerBuckets {
    type Error = ();

    fn try_from(bytes: &[u8]) -> Result<Self, ()> {
        let (stored, []) = bytes.as_chunks() else { return Err(()) };

        // Leave room for the bucket that a fetch of one device may add.
        let mut buckets = Vec::with_capacity(stored.len() + 1);
        buckets.extend_from_slice(stored);
        Ok(Self(buckets))
    }
}

impl CallerBuckets {
    pub(crate) fn iter(&self) -> impl Iterator<Item = CallerBucket> {
        self.0.iter().map(CallerBucket::decode)
    }

    pub(crate) fn find(&self, caller: CallerTag) -> Option<CallerBucket> {
        self.iter().find(|bucket| bucket.caller == caller)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Replaces the caller's bucket and drops full ones.
    pub(crate) fn put(&mut self, bucket: CallerBucket, now: TimestampMs) {
        self.0.retain(|old| {
            let old = CallerBucket::decode(old);
            old.full_at > now && old.caller != bucket.caller
        });
        self.0.push(bucket.encode());
    }

    /// Keeps the `max` buckets that take longest to fill.
    pub(crate) fn evict_to(&mut self, max: usize) {
        self.0.sort_by_key(|bucket| CallerBucket::decode(bucket).full_at);
        self.0.drain(..self.0.len().saturating_sub(max));
    }
}

pub(crate) struct CallerOverflowKey<'a>(pub(crate) &'a UserId);

impl Key for CallerOverflowKey<'_> {
    type Value = CallerOverflow;

    fn write(&self, bytes: &mut KeyWriter<'_>) {
        bytes.user(self.0);
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CallerOverflow(#[serde(with = "oncekey_types::octets")] pub(crate) CallerBuckets);

impl BincodeValue for CallerOverflow {
    const KIND: Kind = Kind::CallerOverflow;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn prop_full_buckets_are_dropped(
            puts in vec((0u64..6, 0u64..40, 0u64..20), 1..40),
        ) {
            let mut buckets = CallerBuckets::default();
            let mut map = BTreeMap::new();
            let mut now = 0;
            for (caller, more, passed) in puts {
                now += passed;
                let caller = u64::MAX - caller;
                let full_at = now + more;
                let bucket = CallerBucket { caller: CallerTag(caller), full_at: TimestampMs(full_at) };
                buckets.put(bucket, TimestampMs(now));
                map.retain(|_, full_at| *full_at > now);
                map.insert(caller, full_at);
                let found = buckets.iter().map(|bucket| (bucket.caller.0, bucket.full_at.0));
                prop_assert_eq!(found.collect::<BTreeMap<_, _>>(), map.clone());
                prop_assert_eq!(buckets.0.len(), map.len());
            }
        }
    }

    #[test]
    fn the_bucket_that_is_full_soonest_is_dropped_first() {
        let mut buckets = CallerBuckets::default();
        for (caller, full_at) in [(1, 30), (2, 10), (3, 20), (4, 15)] {
            let bucket = CallerBucket { caller: CallerTag(caller), full_at: TimestampMs(full_at) };
            buckets.put(bucket, TimestampMs(0));
        }
        buckets.evict_to(2);
        let left: Vec<u64> = buckets.iter().map(|bucket| bucket.caller.0).collect();
        assert_eq!(left, [3, 1]);
    }
}
