//! Recognizes the keys of a publish that were published before (ADR 19).
//!
//! Each device id has hashes of its own, so that a busy device cannot push out those of another.
//! A skipped key counts as sent again. So a key that was handed out but never used stays known
//! for as long as its app keeps sending it.
//!
//! A publish reads the hashes of its device id and of the user's registered devices. A removal
//! copies the hashes of its device to those of the user (`used_keys`), which spares a publish
//! reading the records of all former devices.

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

/// The known keys of one publish. Signed and last-resort prekeys have [tags](KeyTag::as_signed) of
/// their own.
pub(super) struct KnownKeys {
    of_device: HashSet<KeyTag>,
    of_user: HashSet<KeyTag>,
    /// The keys of the publish so far, in order, each in the role that it had first.
    pub(super) sent: Vec<KeyTag>,
}

impl KnownKeys {
    /// Notes a one-time prekey, and returns whether it is new.
    pub(super) fn admit_one_time(&mut self, tag: KeyTag) -> bool {
        let tag = if self.of_user.contains(&tag.as_signed()) { tag.as_signed() } else { tag };
        self.note(tag)
    }

    /// Notes a signed or last-resort prekey, and returns whether it replaces the `current` one. A
    /// rotation never goes back to an earlier key, but a new installation may begin with one.
    pub(super) fn admit_reusable<K>(&mut self, tag: KeyTag, current: Option<&K>) -> bool {
        let was_one_time = self.of_user.contains(&tag);
        let is_earlier = self.of_device.contains(&tag.as_signed());
        self.note(if was_one_time { tag } else { tag.as_signed() });
        !was_one_time && (current.is_none() || !is_earlier)
    }

    fn note(&mut self, tag: KeyTag) -> bool {
        self.sent.push(tag);
        self.of_device.insert(tag);
        self.of_user.insert(tag)
    }
}

impl<S: StateRead> Machine<'_, S> {
    /// Looks up the keys of `command`, whose device id has its `own` hashes.
    pub(super) fn known_keys(
        &mut self,
        command: &PublishKeys,
        account: &Account,
        own: &PublishedKeys,
    ) -> Result<KnownKeys, ApplyFault> {
        let user = &command.write.user;
        let signed = command.signed_prekey.iter().map(|signed| digest::prekey(&signed.key.0));
        let pools = command.pools.iter();
        let pooled = pools.flat_map(|pool| pool.prekeys().map(|key| tag(pool.kind, key)));
        let sought: HashSet<_> =
            signed.chain(pooled).flat_map(|tag| [tag, tag.as_signed()]).collect();
        let is_sought = |tag: &KeyTag| sought.contains(tag);

        let of_device: HashSet<_> = own.tags().filter(is_sought).collect();
        let mut of_user = of_device.clone();
        for other in account.devices.iter().filter(|entry| entry.device != command.write.device) {
            let hashes = self.records.read(&PublishedKeysKey(user, other.device))?;
            of_user.extend(hashes.unwrap_or_default().tags().filter(is_sought));
        }
        of_user.extend(self.used_keys(user, account)?.into_iter().filter(is_sought));
        of_user.extend(self.erased_among(user, sought.iter().copied())?);
        Ok(KnownKeys { of_device, of_user, sent: Vec::new() })
    }

    /// Copies the hashes of a `device` that is removed to those of its user. The account is left
    /// for the caller to write.
    pub(super) fn retire_published_keys(
        &mut self,
        user: &UserId,
        account: &mut Account,
        device: DeviceId,
    ) -> Result<(), ApplyFault> {
        let hashes = self.records.read(&PublishedKeysKey(user, device))?.unwrap_or_default();
        let mut tags: Vec<_> = hashes.tags().collect();
        // Duplicates would push out the hashes of other devices. The most recent one stays.
        let mut seen = HashSet::default();
        tags.reverse();
        tags.retain(|tag| seen.insert(*tag));
        tags.reverse();
        self.remember_tags(user, account, &tags)
    }
}
