//! Keeps a key that was handed out from ever returning to a pool of its user (ADR 19).
//!
//! Each key has a *tag*, which is a short hash. A publish looks up the tags of the keys that it
//! brings, and skips the known ones. So its cost does not depend on the age of the account, and its
//! caller need not remember what it has sent.
//!
//! A tag is stored when its key enters a pool, and not when the key is handed out. That spares
//! fetches a write, keeps one key out of two pools, and lets a backup count the waiting keys as
//! handed out. A tag is deleted only if its key is dropped from the pool before anybody got it.
//! Otherwise a device could fill the disks by replacing its pool again and again.

use ahash::HashMap;
use oncekey_types::{PreKeyKind, UserId, key::OneTimePreKey};

use super::Machine;
use crate::{
    ApplyFault,
    command::{PublishKeys, Sweep},
    digest::{self, PreKeyTag},
    outcome::{Malformed, Outcome, Refusal},
    record::{
        Kind,
        account::Account,
        scan::hash_in,
        used_keys::{Role, Unswept, UnsweptKey, UsedKeyKey},
    },
    state::StateRead,
};

/// Which keys of one publish are used, and in which role.
pub(super) struct UsedKeys {
    roles: HashMap<PreKeyTag, Role>,
    /// The keys that the publish adds, in its order.
    added: Vec<(PreKeyTag, Role)>,
}

impl UsedKeys {
    pub(super) fn contains(&self, tag: PreKeyTag) -> bool {
        self.roles.contains_key(&tag)
    }

    /// Treats a key as new, because the publish drops it from the pool in which it waits.
    pub(super) fn release(&mut self, tag: PreKeyTag) {
        self.roles.remove(&tag);
    }

    /// Notes a one-time prekey, and returns whether it is new.
    pub(super) fn admit_one_time(&mut self, tag: PreKeyTag) -> bool {
        self.admit(tag, Role::OneTime).is_none()
    }

    /// Notes a signed or last-resort prekey, and returns whether it may be one. It may not if it
    /// was published as a one-time prekey, which a sender may already have got.
    pub(super) fn admit_reusable(&mut self, tag: PreKeyTag) -> bool {
        self.admit(tag, Role::Reusable) != Some(Role::OneTime)
    }

    /// Gives a new key this `role`. If the key is not new, returns the role that it has.
    fn admit(&mut self, tag: PreKeyTag, role: Role) -> Option<Role> {
        let known = self.roles.get(&tag).copied();
        if known.is_none() {
            self.roles.insert(tag, role);
            self.added.push((tag, role));
        }
        known
    }
}

impl<S: StateRead> Machine<'_, S> {
    /// Looks up the keys of `command`.
    pub(super) fn used_keys(
        &mut self,
        command: &PublishKeys,
        account: &Account,
    ) -> Result<UsedKeys, ApplyFault> {
        let signed = command.signed_prekey.iter().flat_map(digest::signed_prekey);
        let pools = command.pools.iter();
        let pooled = pools.flat_map(|pool| pool.prekeys().map(|key| tag(pool.kind, key)));

        let owner = account.tag(&command.user);
        let mut roles = HashMap::default();
        for tag in signed.chain(pooled) {
            let role = self.records.read(&UsedKeyKey(owner, tag))?;
            roles.extend(role.map(|role| (tag, role)));
        }
        Ok(UsedKeys { roles, added: Vec::new() })
    }

    /// Stores the keys that a publish has added.
    pub(super) fn remember_keys(&mut self, user: &UserId, account: &Account, keys: &UsedKeys) {
        let owner = account.tag(user);
        for (tag, role) in &keys.added {
            self.records.write(&UsedKeyKey(owner, *tag), role);
        }
    }

    /// Forgets keys that leave their pool without having been handed out.
    pub(super) fn forget_keys(
        &mut self,
        user: &UserId,
        account: &Account,
        tags: impl IntoIterator<Item = PreKeyTag>,
    ) {
        let owner = account.tag(user);
        for tag in tags {
            self.records.delete(&UsedKeyKey(owner, tag));
        }
    }

    /// Leaves the used keys and chunks of an erased `account` to the next [sweep](crate::sweep).
    pub(super) fn mark_for_sweep(&mut self, user: &UserId, account: &Account) {
        let mark =
            Unswept { user: digest::user(user), last_installation: account.last_installation() };
        self.records.write(&UnsweptKey(account.tag(user)), &mark);
        self.meta.sweeps.marked += 1;
    }

    /// Writes a record from a backup or from another shard, which must have been checked.
    pub(super) fn write_foreign(&mut self, key: &[u8], value: &[u8]) {
        self.records.write_raw(key, value);
        if Kind::of(key) == Some(Kind::Unswept) {
            self.meta.sweeps.marked += 1;
        }
    }

    /// Deletes used keys and chunks of erased accounts, and the marks of those that have none left.
    pub(super) fn sweep(&mut self, command: &Sweep) -> Result<Outcome, Refusal> {
        let is_swept = |key: &[u8]| {
            matches!(Kind::of(key), Some(Kind::UsedKey | Kind::PreKeyChunk | Kind::Unswept))
        };
        if !command.keys.iter().all(|key| is_swept(&key.0)) {
            return Err(Refusal::Malformed { what: Malformed::Records });
        }

        // The records of released users must not change. Their next shard will sweep them.
        let owned = self.meta.ownership.owned;
        let is_owned = |key: &[u8]| hash_in(key).is_some_and(|user| owned.contains(user));
        for key in command.keys.iter().filter(|key| is_owned(&key.0)) {
            self.records.delete_raw(key.0.clone());
        }

        let sweeps = &mut self.meta.sweeps;
        sweeps.swept = sweeps.swept.max(command.completes);
        Ok(Outcome::Swept)
    }
}

/// Returns the tag by which a prekey is recognized when it is published again.
pub(super) fn tag(kind: PreKeyKind, key: &OneTimePreKey) -> PreKeyTag {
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
