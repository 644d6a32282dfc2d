//! Remembers where in a tree the pointers to large values are, so that a scan for them can skip
//! the rest. In an old shard, nearly all records are small ones that never change.

use std::{collections::BTreeSet, ops::Bound};

/// Keys belong to one *family* if they share this many bytes: the store's prefix, and the byte with
/// which callers tell their kinds of records apart.
const FAMILY_BYTES: usize = 2;

/// The families that have had a pointer since the tree was opened.
#[derive(Default)]
pub(super) struct Families {
    with_pointers: BTreeSet<Vec<u8>>,
    /// Whether a scan has seen all pointers from before the tree was opened.
    is_complete: bool,
}

impl Families {
    pub(super) fn note_pointer(&mut self, key: &[u8]) {
        if !self.with_pointers.contains(family(key)) {
            self.with_pointers.insert(family(key).to_vec());
        }
    }

    pub(super) fn note_end_of_scan(&mut self) {
        self.is_complete = true;
    }

    /// The first key from `key` on that may have a pointer.
    pub(super) fn next_candidate<'a>(&'a self, key: &'a [u8]) -> Option<&'a [u8]> {
        if !self.is_complete {
            return Some(key);
        }
        let from = (Bound::Included(family(key)), Bound::Unbounded);
        self.with_pointers.range::<[u8], _>(from).next().map(|family| key.max(family))
    }
}

fn family(key: &[u8]) -> &[u8] {
    key.get(..FAMILY_BYTES).unwrap_or(key)
}
