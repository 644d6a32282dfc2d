//! Recognises public keys that were uploaded before.

use oncekey_types::{PreKeyKind, UserId, key::OneTimePreKey};

use super::{CommandError, Machine};
use crate::{
    ApplyFault,
    digest::{self, KeyTag},
    outcome::Refusal,
    record::{
        account::Account,
        used_keys::{CHUNKS_MAX, UsedKeysKey},
    },
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Refuses public keys that a device of the user has uploaded before, under whatever id.
    pub(super) fn check_unused(
        &mut self,
        user: &UserId,
        account: &Account,
        kind: PreKeyKind,
        keys: &[OneTimePreKey],
    ) -> Result<(), CommandError> {
        if keys.is_empty() {
            return Ok(());
        }
        let mut new: Vec<_> = keys.iter().map(|key| (tag(kind, key), key.id)).collect();
        new.sort_unstable();
        let repeated = new.windows(2).filter(|pair| pair[0].0 == pair[1].0);
        let mut ids: Vec<_> = repeated.map(|pair| pair[1].1).collect();
        let last = account.keys_uploaded / self.bounds.used_keys;
        for number in last.saturating_sub(CHUNKS_MAX - 1)..=last {
            let used = self.records.read(&UsedKeysKey(user, number))?.unwrap_or_default();
            let find = |tag: &KeyTag| new.binary_search_by_key(tag, |(tag, _)| *tag).ok();
            ids.extend(used.0.iter().filter_map(find).map(|place| new[place].1));
        }
        ids.sort_unstable();
        ids.dedup();
        if ids.is_empty() { Ok(()) } else { Err(Refusal::OneTimePreKeysReused { ids }.into()) }
    }

    /// Remembers accepted keys. The account is left for the caller to write.
    pub(super) fn remember_keys(
        &mut self,
        user: &UserId,
        account: &mut Account,
        kind: PreKeyKind,
        keys: &[OneTimePreKey],
    ) -> Result<(), ApplyFault> {
        let mut tags: &[KeyTag] = &keys.iter().map(|key| tag(kind, key)).collect::<Vec<_>>();
        while !tags.is_empty() {
            let (number, filled) = (
                account.keys_uploaded / self.bounds.used_keys,
                account.keys_uploaded % self.bounds.used_keys,
            );
            if let Some(oldest) = number.checked_sub(CHUNKS_MAX).filter(|_| filled == 0) {
                self.records.delete(&UsedKeysKey(user, oldest));
            }
            let mut chunk = self.records.read(&UsedKeysKey(user, number))?.unwrap_or_default();
            let room = usize::try_from(self.bounds.used_keys - filled).unwrap_or(usize::MAX);
            let (now, later) = tags.split_at(room.min(tags.len()));
            chunk.0.extend(now);
            self.records.write(&UsedKeysKey(user, number), &chunk);
            account.keys_uploaded += now.len() as u64;
            tags = later;
        }
        Ok(())
    }
}

fn tag(kind: PreKeyKind, key: &OneTimePreKey) -> KeyTag {
    match kind {
        PreKeyKind::KeyPackage(_) => digest::key(init_key(&key.key.0)),
        PreKeyKind::X25519 | PreKeyKind::MlKem1024 => digest::key(&key.key.0),
    }
}

/// The init key of a valid KeyPackage. It is what must be used once: a device can sign it again.
fn init_key(message: &[u8]) -> &[u8] {
    // MLSMessage and KeyPackage begin with four numbers of two bytes. The length of the key has one byte, or
    // two if the first one has bit 6 (RFC 9420, section 2.1.2).
    let found = match message.get(8..) {
        Some([length, rest @ ..]) if length >> 6 == 0 => rest.get(..usize::from(*length)),
        Some([high, low, rest @ ..]) if high >> 6 == 1 => {
            rest.get(..usize::from(high & 0x3f) << 8 | usize::from(*low))
        }
        _ => None,
    };
    found.unwrap_or(message)
}
