//! Keeps a device that uses Oncekey's native protocol from uploading a public key a second time, so
//! that a used key cannot return to a pool.
//!
//! We store a *tag*, which is a short hash, of each of a user's most recent keys. The tags are kept
//! in numbered records of a fixed size, the *chunks*. A key whose tag has been dropped is refused
//! by its id (`used_ids`), and a key from before a restore by its epoch (`restore`). The tags of a
//! libsignal or MLS device are added here only when that device is removed (`known_keys`).

use std::collections::BTreeSet;

use oncekey_types::{
    OneTimePreKeyId, PreKeyKind, UserId,
    key::{OneTimePreKey, SignedPreKey},
};

use super::{CommandError, Machine};
use crate::{
    ApplyFault,
    command::DeviceInfo,
    digest::{self, KeyTag},
    outcome::{PreKeyRef, Refusal},
    record::{
        account::Account,
        used_ids::UsedIds,
        used_keys::{CHUNKS_MAX, UsedKeysKey},
    },
    state::StateRead,
};

/// A public key in an upload or a registration.
pub(super) struct NewKey {
    item: PreKeyRef,
    /// None for a signed prekey, whose id is of another type.
    id: Option<OneTimePreKeyId>,
    tag: KeyTag,
}

impl NewKey {
    /// A one-time prekey.
    pub(super) fn of(kind: PreKeyKind, (item, key): (PreKeyRef, &OneTimePreKey)) -> Self {
        Self { item, id: Some(key.id), tag: tag(kind, key) }
    }

    /// A signed prekey and its KEM prekey.
    pub(super) fn of_signed(signed: &SignedPreKey) -> impl Iterator<Item = Self> {
        let kem = signed.last_resort().map(|(id, key)| (PreKeyRef::KemPreKey, Some(id), key));
        let both = [(PreKeyRef::SignedPreKey, None, &signed.key)].into_iter().chain(kem);
        both.map(|(item, id, key)| Self { item, id, tag: digest::prekey(&key.0) })
    }

    /// Whether this key is the signed prekey or a last-resort prekey in `info`.
    pub(super) fn is_reusable_in(&self, info: &DeviceInfo) -> bool {
        reusable(info).any(|tag| tag == self.tag)
    }

    fn is_signed(&self) -> bool {
        matches!(self.item, PreKeyRef::SignedPreKey | PreKeyRef::KemPreKey)
    }
}

impl<S: StateRead> Machine<'_, S> {
    /// Refuses public keys that a device of the user has uploaded before, under whatever id. That
    /// includes the keys of an erased account with the same user name.
    ///
    /// `current` has the device's current signed and last-resort prekeys. It is `None` if the write
    /// is a registration, which relaxes one rule: a registration may repeat an earlier signed
    /// prekey, since such a key is meant to be used many times. An upload that rotates the signed
    /// prekey may not go back to an earlier one.
    pub(super) fn check_unused(
        &mut self,
        user: &UserId,
        account: &Account,
        current: Option<&DeviceInfo>,
        keys: &[NewKey],
    ) -> Result<(), CommandError> {
        if keys.is_empty() {
            return Ok(());
        }

        // List the tags to look for, each with the position of its key. A key may have been
        // uploaded in either role, as a one-time prekey or as a signed one.
        let mut sought = Vec::with_capacity(2 * keys.len());
        for (position, key) in keys.iter().enumerate() {
            sought.push((key.tag, position));
            if current.is_some() || !key.is_signed() {
                sought.push((key.tag.as_signed(), position));
            }
        }
        sought.sort_unstable();

        // Collect the positions of reused keys, starting with those that occur twice in this write.
        let repeated = sought.windows(2).filter(|pair| pair[0].0 == pair[1].0);
        let mut found: Vec<_> = repeated.map(|pair| pair[1].1).collect();
        let find = |tag: KeyTag| {
            let first = sought.partition_point(|(other, _)| *other < tag);
            sought.get(first).filter(|(other, _)| *other == tag).map(|(_, position)| *position)
        };

        // The device's current signed and last-resort prekeys are compared directly, because their
        // stored tags may have been dropped.
        found.extend(current.into_iter().flat_map(reusable).filter_map(find));
        found.extend(self.used_keys(user, account)?.into_iter().filter_map(find));

        // The keys of an erased account are refused in any role, even in a registration.
        let both_roles = keys.iter().flat_map(|key| [key.tag, key.tag.as_signed()]);
        let erased = self.erased_among(user, both_roles)?;
        found.extend(erased.into_iter().filter_map(|tag| find(tag).or(find(tag.as_signed()))));

        found.sort_unstable();
        found.dedup();
        let Some(&first) = found.first() else { return Ok(()) };
        let ids = found.iter().filter_map(|position| keys[*position].id).collect();
        Err(Refusal::KeysReused { item: keys[first].item, ids }.into())
    }

    /// Returns the tags of the user's most recent keys.
    pub(super) fn used_keys(
        &mut self,
        user: &UserId,
        account: &Account,
    ) -> Result<Vec<KeyTag>, ApplyFault> {
        let mut tags = Vec::new();
        for number in self.first_chunk(account)..=account.keys_uploaded / self.bounds.used_keys {
            tags.extend(self.records.read(&UsedKeysKey(user, number))?.unwrap_or_default().0);
        }
        Ok(tags)
    }

    /// Returns the `tags` of those keys that an erased account with this user name had uploaded.
    pub(super) fn erased_among(
        &mut self,
        user: &UserId,
        tags: impl Iterator<Item = KeyTag>,
    ) -> Result<Vec<KeyTag>, ApplyFault> {
        let Some(erased) = self.erased(user)? else { return Ok(Vec::new()) };
        let erased: BTreeSet<_> = erased.prekeys.iter().collect();
        Ok(tags.filter(|tag| erased.contains(&digest::erased_key(user, *tag))).collect())
    }

    /// Deletes the tags of the user's keys, and returns them, oldest first.
    pub(super) fn take_used_keys(
        &mut self,
        user: &UserId,
        account: &Account,
    ) -> Result<Vec<KeyTag>, ApplyFault> {
        // The oldest stored chunk can be one before `first_chunk`, because it is deleted only when
        // the chunk that replaces it gets its first key.
        let end = account.keys_uploaded.div_ceil(self.bounds.used_keys);
        let mut tags = Vec::new();
        for number in end.saturating_sub(CHUNKS_MAX)..end {
            tags.extend(self.records.read(&UsedKeysKey(user, number))?.unwrap_or_default().0);
            self.records.delete(&UsedKeysKey(user, number));
        }
        Ok(tags)
    }

    /// Whether [`check_unused`](Self::check_unused) recognizes every key that had one of these
    /// `ids`.
    pub(super) fn has_hashes_of(&self, account: &Account, ids: &UsedIds) -> bool {
        let chunk = ids.first_key.map(|first| first / self.bounds.used_keys);
        chunk.is_some_and(|chunk| chunk >= self.first_chunk(account))
    }

    /// Returns the number of the oldest chunk of tags that lookups read.
    fn first_chunk(&self, account: &Account) -> u64 {
        (account.keys_uploaded / self.bounds.used_keys).saturating_sub(CHUNKS_MAX - 1)
    }

    /// Remembers accepted keys. The account is left for the caller to write.
    pub(super) fn remember_keys(
        &mut self,
        user: &UserId,
        account: &mut Account,
        keys: &[NewKey],
    ) -> Result<(), ApplyFault> {
        let tag = |key: &NewKey| if key.is_signed() { key.tag.as_signed() } else { key.tag };
        self.remember_tags(user, account, &keys.iter().map(tag).collect::<Vec<_>>())
    }

    /// Appends `tags` to the user's stored tags. When a new chunk begins, the oldest chunk is
    /// deleted if there would be too many. The caller must write the account.
    pub(super) fn remember_tags(
        &mut self,
        user: &UserId,
        account: &mut Account,
        mut tags: &[KeyTag],
    ) -> Result<(), ApplyFault> {
        while !tags.is_empty() {
            let number = account.keys_uploaded / self.bounds.used_keys;
            let filled = account.keys_uploaded % self.bounds.used_keys;
            if filled == 0 && number >= CHUNKS_MAX {
                self.records.delete(&UsedKeysKey(user, number - CHUNKS_MAX));
            }

            let mut chunk = self.records.read(&UsedKeysKey(user, number))?.unwrap_or_default();
            let room = usize::try_from(self.bounds.used_keys - filled).unwrap_or(usize::MAX);
            let (added, later) = tags.split_at(room.min(tags.len()));
            chunk.0.extend(added);
            self.records.write(&UsedKeysKey(user, number), &chunk);

            account.keys_uploaded += added.len() as u64;
            tags = later;
        }
        Ok(())
    }
}

/// Returns the tags of a device's reusable keys: its signed prekey and its last-resort prekeys.
pub(super) fn reusable(info: &DeviceInfo) -> impl Iterator<Item = KeyTag> {
    let signed = info.signed_prekey.iter().flat_map(NewKey::of_signed).map(|key| key.tag);
    let last_resort = info.last_resort.iter().map(|key| tag(key.kind, &key.prekey));
    signed.chain(last_resort)
}

/// Returns the tag by which a prekey is recognized when it is uploaded again.
pub(super) fn tag(kind: PreKeyKind, key: &OneTimePreKey) -> KeyTag {
    match kind {
        PreKeyKind::KeyPackage(_) => digest::prekey(init_key(&key.key.0)),
        PreKeyKind::X25519 | PreKeyKind::MlKem1024 => digest::prekey(&key.key.0),
    }
}

/// Returns the init key of a KeyPackage, or the whole `message` if it is malformed. We identify a
/// KeyPackage by its init key, because a device could sign the same init key into a second
/// KeyPackage.
fn init_key(message: &[u8]) -> &[u8] {
    // MLSMessage and KeyPackage begin with four numbers of two bytes. The length of the key has one
    // byte, or two if bit 6 of the first byte is set (RFC 9420, section 2.1.2).
    let found = match message.get(8..) {
        Some([length, rest @ ..]) if length >> 6 == 0 => rest.get(..usize::from(*length)),
        Some([high, low, rest @ ..]) if high >> 6 == 1 => {
            rest.get(..usize::from(high & 0x3f) << 8 | usize::from(*low))
        }
        _ => None,
    };
    found.unwrap_or(message)
}
