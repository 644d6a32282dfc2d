//! Keeps trust records and identity keys in memory. Decoding them validates keys and verifies
//! device lists, which takes longer than encrypting a message, and each call reads the same ones
//! many times.

use std::{cell::RefCell, collections::BTreeMap};

use oncekey_trust::TrustRecord;
use oncekey_types::UserId;
use oncekey_x3dh::keys::IdentityPublic;

/// The maximum total size of the cached records in their *sealed* form, which is how the database
/// stores them. It is enough for a message with the maximum number of recipients, if each has a
/// device or two.
const SEALED_MAX_BYTES: usize = 1024 * 1024;
/// The maximum number of cached identity keys.
const IDENTITIES_MAX: usize = 1024;

/// Caches decoded trust records. An entry is used only if the row still has the exact sealed bytes
/// that it was decoded from. So neither a rolled-back transaction nor another process can make the
/// cache stale, and nothing has to invalidate it.
#[derive(Default)]
pub(super) struct TrustCache(RefCell<Entries>);

#[derive(Default)]
struct Entries {
    by_user: BTreeMap<UserId, Entry>,
    sealed_bytes: usize,
}

struct Entry {
    sealed: Vec<u8>,
    record: Box<TrustRecord>,
}

impl TrustCache {
    pub(super) fn get(&self, user: &UserId, sealed: &[u8]) -> Option<TrustRecord> {
        let entries = self.0.borrow();
        let entry = entries.by_user.get(user).filter(|entry| entry.sealed == sealed)?;
        Some((*entry.record).clone())
    }

    pub(super) fn insert(&self, user: UserId, sealed: &[u8], record: &TrustRecord) {
        let mut entries = self.0.borrow_mut();
        if entries.sealed_bytes + sealed.len() > SEALED_MAX_BYTES {
            *entries = Entries::default();
        }

        entries.sealed_bytes += sealed.len();
        let entry = Entry { sealed: sealed.to_vec(), record: Box::new(record.clone()) };
        if let Some(replaced) = entries.by_user.insert(user, entry) {
            entries.sealed_bytes -= replaced.sealed.len();
        }
    }
}

/// The identity keys that have passed validation, by their encoding: a type tag and the key.
#[derive(Default)]
pub(super) struct IdentityCache {
    valid: RefCell<BTreeMap<Vec<u8>, IdentityPublic>>,
    #[cfg(test)]
    pub(super) validations: std::cell::Cell<usize>,
}

impl IdentityCache {
    /// Returns `None` if the bytes are not a valid key.
    pub(super) fn decode(&self, tagged: &[u8]) -> Option<IdentityPublic> {
        let mut valid = self.valid.borrow_mut();
        if let Some(key) = valid.get(tagged) {
            return Some(*key);
        }

        #[cfg(test)]
        self.validations.update(|count| count + 1);
        let key = IdentityPublic::from_tagged_bytes(tagged).ok()?;

        if valid.len() >= IDENTITIES_MAX {
            valid.clear();
        }
        valid.insert(tagged.to_vec(), key);
        Some(key)
    }
}
