//! Recognizes the keys of a publish that were published before (ADR 19).
//!
//! A key is remembered by its *tag* ([`KeyTag`]), which is a short hash of the key. A publish skips
//! every key whose tag is known. So a key that was handed out cannot return to a pool, and the
//! caller need not remember what it has sent.
//!
//! Only a bounded number of recent tags is kept. Each device id has its own list, so that a busy
//! device cannot push out the tags of another. Sending a known key again makes its tag recent
//! again. That matters for a key that was handed out but never used: the app still has the key and
//! keeps publishing it, so the tag is not forgotten.
//!
//! A publish reads the tags of its own device id and of the user's registered devices. When a
//! device is removed, its tags are copied to a list for the whole user (`used_keys`), so a publish
//! need not read the records of all former devices.

use ahash::HashSet;
use oncekey_types::{DeviceId, UserId};

use super::{Machine, used_keys::tag};
use crate::{
    ApplyFault,
    command::PublishKeys,
    digest::{self, KeyTag},
    record::{
        account::Account,
        published::{PublishedKeys, PublishedKeysKey},
    },
    state::StateRead,
};

/// Which keys of one publish have been seen before, and in which role.
///
/// A one-time prekey is stored under its plain tag. A *reusable* key, which is a signed or
/// last-resort prekey, is stored under the variant that [`KeyTag::as_signed`] returns.
pub(super) struct KnownKeys {
    /// The keys that any device of the user has sent, including this one.
    of_user: HashSet<KeyTag>,
    /// The keys of this publish that have been processed, in order. Each has the tag of the role in
    /// which it was first seen.
    pub(super) sent: Vec<KeyTag>,
}

impl KnownKeys {
    /// Whether the key is known in either role.
    pub(super) fn contains(&self, tag: KeyTag) -> bool {
        self.of_user.contains(&tag) || self.of_user.contains(&tag.as_signed())
    }

    /// Notes a one-time prekey, and returns whether it is new.
    pub(super) fn admit_one_time(&mut self, tag: KeyTag) -> bool {
        let tag = if self.of_user.contains(&tag.as_signed()) { tag.as_signed() } else { tag };
        self.note(tag)
    }

    /// Notes a signed or last-resort prekey, and returns whether it may be one. It may not if it
    /// was published as a one-time prekey, which a sender may already have got.
    pub(super) fn admit_reusable(&mut self, tag: KeyTag) -> bool {
        let was_one_time = self.of_user.contains(&tag);
        self.note(tag.as_signed());
        !was_one_time
    }

    /// Notes that the publish has this key, and returns whether the key is new to the user.
    fn note(&mut self, tag: KeyTag) -> bool {
        self.sent.push(tag);
        self.of_user.insert(tag)
    }
}

impl<S: StateRead> Machine<'_, S> {
    /// Finds out which keys of `command` are known. `own` has the tags that are stored for the
    /// publishing device's id.
    pub(super) fn known_keys(
        &mut self,
        command: &PublishKeys,
        account: &Account,
        own: &PublishedKeys,
    ) -> Result<KnownKeys, ApplyFault> {
        let user = &command.user;

        // Look for each key of the publish in both roles.
        let signed = command.signed_prekey.iter().map(|signed| digest::prekey(&signed.key.0));
        let pools = command.pools.iter();
        let pooled = pools.flat_map(|pool| pool.prekeys().map(|key| tag(pool.kind, key)));
        let sought: HashSet<_> =
            signed.chain(pooled).flat_map(|tag| [tag, tag.as_signed()]).collect();
        let is_sought = |tag: &KeyTag| sought.contains(tag);

        let mut of_user: HashSet<_> = own.tags().filter(is_sought).collect();
        for other in account.devices.iter().filter(|entry| entry.device != command.device) {
            let published = self.records.read(&PublishedKeysKey(user, other.device))?;
            of_user.extend(published.unwrap_or_default().tags().filter(is_sought));
        }
        of_user.extend(self.used_keys(user, account)?.into_iter().filter(is_sought));
        of_user.extend(self.erased_among(user, sought.iter().copied())?);

        Ok(KnownKeys { of_user, sent: Vec::new() })
    }

    /// Copies the tags of a `device` that is being removed to the list for the whole user. The
    /// caller must write the account.
    pub(super) fn retire_published_keys(
        &mut self,
        user: &UserId,
        account: &mut Account,
        device: DeviceId,
    ) -> Result<(), ApplyFault> {
        let published = self.records.read(&PublishedKeysKey(user, device))?.unwrap_or_default();
        let mut tags: Vec<_> = published.tags().collect();

        // Keep only the last occurrence of each tag. Duplicates would needlessly push out the tags
        // of other devices.
        let mut seen = HashSet::default();
        tags.reverse();
        tags.retain(|tag| seen.insert(*tag));
        tags.reverse();

        self.remember_tags(user, account, &tags)
    }
}
