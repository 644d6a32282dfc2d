//! Publishes the keys of a device that uses libsignal or MLS.
//!
//! The caller keeps no state, so it may send any key again. We recognize such a key by its hash and
//! skip it (see `known_keys`). Prekey ids matter for one thing only: an app that stores a new key
//! under an old id has overwritten the old private key, so the old key must leave the pool.
//!
//! A publish also registers its device if necessary. If the device's identity key, authentication
//! key or Signal registration id changes, the publish begins a new *installation*, which drops all
//! earlier prekeys.
//!
//! A publish is atomic. It is first carried out in memory, on a [`Draft`], and written only when
//! all its parts have passed their checks.

use std::collections::BTreeSet;

use oncekey_types::{
    PreKeyKind, Seq, UnixSeconds, UserId,
    key::{KemPreKey, OneTimePreKey, SignedPreKey},
    limits::SEQ_JUMP_MAX,
};

use super::{
    CommandError, Machine, check,
    known_keys::KnownKeys,
    pool_summary,
    register::Accepted,
    used_keys::{reusable, tag},
};
use crate::{
    ApplyFault,
    command::{
        AuthenticationKey, DeviceInfo, LastResort, ListedDevice, PoolUpload, PublishKeys,
        PublishMode, WriteId, WriteTag,
    },
    digest::{self, KeyTag},
    outcome::{Malformed, Outcome, PreKeyRef, Published, Refusal},
    record::{
        Kind,
        account::{Account, AccountRecordKey, Authentication, DeviceEntry},
        device::{Device, DeviceKey},
        former::FormerDevicesKey,
        missing,
        published::{PooledKey, PublishedKeys, PublishedKeysKey},
    },
    state::StateRead,
};

/// The records of a device, as a publish changes them in memory.
struct Draft {
    record: Device,
    entry: DeviceEntry,
    hashes: PublishedKeys,
    known: KnownKeys,
    reply: Published,
}

/// The planned changes to the stored keys of one pool, in the order in which they are made.
#[derive(Default)]
struct PoolChange {
    kind: PreKeyKind,
    /// The numbers of the chunks (the records that store a pool) whose keys have expired.
    expired: std::ops::Range<u64>,
    /// Whether the pool is emptied, because the upload replaces it.
    drops_all: bool,
    /// The offsets, highest first, of the keys in the pool whose ids the upload reuses for new
    /// keys.
    displaced: Vec<usize>,
    appended: Vec<OneTimePreKey>,
    expires: Vec<UnixSeconds>,
}

impl<S: StateRead> Machine<'_, S> {
    /// Applies a publish. A retry whose first outcome is still stored does not get here (see
    /// `write_once`).
    pub(super) fn publish_keys(&mut self, command: &PublishKeys) -> Result<Outcome, CommandError> {
        check::publish(command)?;
        let WriteId { ref user, device, digest, .. } = command.write;

        let mut account = self.account_or_new(user)?;
        let previous = self.find_device(user, device)?;
        let stored = previous.as_ref().map(|(record, _)| record);
        self.may_publish(command, &account, stored)?;

        // A repeated import is recognized by the digest that the device was registered with.
        if let PublishMode::Import(_) = command.mode {
            if stored.is_some_and(|stored| stored.registration_tag.digest == digest) {
                return Ok(Outcome::Published(Published { repeated: true, ..Default::default() }));
            }
            self.check_import(&command.write, &account)?;
        }

        // Continue with the stored device, or start from one without prekeys.
        let is_new = begins_installation(command, stored)?;
        let (record, Accepted { entry, evicted }) = match previous.clone() {
            Some((record, entry)) if !is_new => (record, Accepted { entry, evicted: None }),
            _ => self.new_installation(command, &account, stored)?,
        };

        // Carry out the publish in memory. An empty upload does not create a pool.
        let mut draft = self.draft(command, &account, record, entry)?;
        if let Some(signed_prekey) = &command.signed_prekey {
            self.rotate_signed_prekey(&mut draft, signed_prekey)?;
        }
        let mut changes = Vec::new();
        for upload in &command.pools {
            let has_keys = upload.prekeys().next().is_some();
            if has_keys || draft.entry.pool(upload.kind).is_some() {
                changes.push(self.plan_pool(user, &account, &mut draft, upload)?);
            }
        }

        // From here on the command is accepted.
        if is_new {
            if let Some((old, mut old_entry)) = previous {
                draft.record.first_registration = old.first_registration;
                self.end_registration(user, &mut account, &old, &mut old_entry)?;
            }
            account.authentication = Some(match command.signed {
                Some(_) => Authentication::Signatures,
                None => Authentication::Tokens,
            });
            self.add_device(user, &mut account, draft.entry.clone(), evicted)?;
            self.start_tlog(user, &mut account);
        }

        for change in changes {
            self.change_pool(user, &mut draft, change)?;
        }
        Ok(Outcome::Published(self.store(user, account, draft)))
    }

    /// Refuses to import a device that the cluster has or has had. The checks compare ids and not
    /// keys, because a later export from the old system may have other keys for the same device.
    fn check_import(&mut self, write: &WriteId, account: &Account) -> Result<(), CommandError> {
        if account.has(write.device) {
            return Err(Refusal::ImportOfExistingDevice.into());
        }
        if self.erased(&write.user)?.is_some() {
            return Err(Refusal::ImportOfErasedUser.into());
        }

        let former = self.records.read(&FormerDevicesKey(&write.user))?.unwrap_or_default();
        if former.may_have(write.device) {
            return Err(Refusal::ImportOfFormerDevice.into());
        }
        Ok(())
    }

    /// Checks that the publish may begin a new installation, which replaces the `stored` one if
    /// there is one. Returns the new device, still without prekeys.
    fn new_installation(
        &mut self,
        command: &PublishKeys,
        account: &Account,
        stored: Option<&Device>,
    ) -> Result<(Device, Accepted), CommandError> {
        let WriteId { ref user, device, digest, .. } = command.write;
        let AuthenticationKey { key, signature } =
            command.authentication().cloned().unwrap_or_default();
        let identity_key = command.identity_key.clone();
        let new = ListedDevice { device, identity_key, authentication_key: key };

        let mut tag = WriteTag { seq: Seq(0), digest };
        if let Some(signed) = &command.signed {
            self.may_register(user, &signed.by, &new, account, stored)?;
            check::jump(signed.seq.0, 0, SEQ_JUMP_MAX)?;
            self.check_former_seq(user, &new, signed.seq)?;
            tag.seq = signed.seq;
        }

        let accepted = self.find_place(user, account, &new, None)?;
        self.check_not_erased(user, &new.identity_key.key)?;

        let info = DeviceInfo {
            identity_key: new.identity_key,
            registration_id: None,
            signed_prekey: None,
            last_resort: Vec::new(),
        };
        let record = Device {
            authentication_key: new.authentication_key,
            authentication_signature: signature,
            ..Device::new(info, accepted.entry.registration, tag, self.wall)
        };
        Ok((record, accepted))
    }

    /// Starts the draft of a publish for the device with this `record` and `entry`.
    fn draft(
        &mut self,
        command: &PublishKeys,
        account: &Account,
        mut record: Device,
        entry: DeviceEntry,
    ) -> Result<Draft, ApplyFault> {
        let WriteId { ref user, device, digest, .. } = command.write;
        let mut hashes = self.records.read(&PublishedKeysKey(user, device))?.unwrap_or_default();
        let known = self.known_keys(command, account, &hashes)?;
        hashes.pools.retain(|kind, _| entry.pool(*kind).is_some());

        if let Some(signed) = &command.signed {
            record.last_tag = WriteTag { seq: signed.seq, digest };
        }
        record.info.registration_id = command.registration_id.or(record.info.registration_id);

        Ok(Draft { record, entry, hashes, known, reply: Published::default() })
    }

    /// Makes `new` the draft's signed prekey, unless it is skipped because it was published before.
    /// The last-resort KEM prekey stays, because it is rotated separately.
    fn rotate_signed_prekey(&self, draft: &mut Draft, new: &SignedPreKey) -> Result<(), Refusal> {
        let current = &mut draft.record.info.signed_prekey;
        if draft.known.admit_reusable(digest::prekey(&new.key.0), current.as_ref()) {
            let kem = current.take().and_then(|old| old.kem);
            *current = Some(SignedPreKey { kem, ..new.clone() });
            draft.record.signed_prekey_accepted = self.wall;
            draft.entry.note_signed_prekey(new);
        } else if current.is_none() {
            // Skipping the key would leave the device without any signed prekey, so no sender could
            // start a session with it.
            return Err(Refusal::KeysReused { item: PreKeyRef::SignedPreKey, ids: Vec::new() });
        }
        Ok(())
    }

    /// Decides which keys enter and leave a pool, and checks the pool's limits. Updates the draft,
    /// and returns the changes for [`change_pool`](Self::change_pool) to write.
    fn plan_pool(
        &mut self,
        user: &UserId,
        account: &Account,
        draft: &mut Draft,
        upload: &PoolUpload,
    ) -> Result<PoolChange, CommandError> {
        let kind = upload.kind;
        check::kinds(&draft.entry, kind)?;

        // Collect the ids of all keys that we accept, to find the old keys that they overwrite.
        let mut new_ids = BTreeSet::new();
        if let Some(last_resort) = &upload.last_resort
            && draft.rotate_last_resort(last_resort)?
        {
            new_ids.insert(last_resort.prekey.id);
        }

        // Find the keys that still wait in the pool. `pooled` lists the pool as it was after the
        // last upload. Keys have since left only from the front, so the waiting ones are at its
        // end.
        let registration = draft.entry.registration;
        let cursor = draft.entry.pool_mut(kind);
        let expired = self.skip_expired(user, registration, cursor)?;
        let pooled = draft.hashes.pools.entry(kind).or_default();
        let gone = pooled.len().checked_sub(cursor.count() as usize);
        let mut waiting = pooled.split_off(gone.ok_or_else(|| missing(Kind::PublishedKeys))?);

        let mut dropped = BTreeSet::new();
        if upload.replace {
            dropped.extend(waiting.drain(..).map(|key| key.tag));
        }

        // Append the new keys. If the upload replaces the pool, also put back the known keys that
        // were still waiting, since those have never been handed out.
        let mut change =
            PoolChange { kind, expired, drops_all: upload.replace, ..PoolChange::default() };
        let mut appended = Vec::new();
        for (position, key) in upload.one_time_prekeys.iter().enumerate() {
            let tag = tag(kind, key);
            let is_new = draft.known.admit_one_time(tag);
            draft.reply.added += u32::from(is_new);
            draft.reply.skipped += u32::from(!is_new);
            if is_new || dropped.remove(&tag) {
                new_ids.insert(key.id);
                appended.push(PooledKey { id: key.id, tag });
                change.appended.push(key.clone());
                change.expires.extend(upload.expires.get(position));
            }
        }

        // Remove the waiting keys whose ids now belong to new keys. KeyPackages are exempt, because
        // MLS libraries find a private key by the hash of its KeyPackage and not by an id.
        for offset in (0..waiting.len()).rev() {
            if !kind.is_key_package() && new_ids.contains(&waiting[offset].id) {
                waiting.swap_remove(offset);
                change.displaced.push(offset);
            }
        }

        let staying = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
        self.check_room(staying, &change.appended)?;
        check::key_package_bytes(account, &mut draft.entry, upload, staying, &change.appended)?;

        // `pooled` now has only the keys that have left the pool. The app may still hold such a key
        // and send it again, so we keep these hashes until its next upload of one-time prekeys. If
        // that upload repeats a key, `store` adds the key's hash to the list of recently sent keys,
        // where it is still recognized.
        if !upload.one_time_prekeys.is_empty() {
            pooled.clear();
        }
        pooled.extend(waiting.into_iter().chain(appended));
        Ok(change)
    }

    /// Writes the changes that [`plan_pool`](Self::plan_pool) has decided on.
    fn change_pool(
        &mut self,
        user: &UserId,
        draft: &mut Draft,
        change: PoolChange,
    ) -> Result<(), ApplyFault> {
        let registration = draft.entry.registration;
        let cursor = draft.entry.pool_mut(change.kind);
        self.delete_chunks(user, registration, change.kind, change.expired);

        if change.drops_all {
            self.truncate_pool(user, registration, cursor, cursor.head)?;
        }
        for offset in change.displaced {
            self.swap_remove_key(user, registration, cursor, cursor.head + offset as u64)?;
        }

        let history = draft.record.history_mut(change.kind, 0);
        self.push_keys(user, &mut draft.entry, history, &change.appended, &change.expires)
    }

    /// Writes the records of the draft and the account, and returns the reply.
    fn store(&mut self, user: &UserId, mut account: Account, draft: Draft) -> Published {
        let Draft { record, mut entry, mut hashes, known, reply } = draft;

        // Only the hashes of the most recently sent keys are kept. Treat the current signed and
        // last-resort prekeys as if they had just been sent, so that their hashes are never
        // evicted.
        let current = reusable(&record.info).map(KeyTag::as_signed);
        hashes.refresh(known.sent.into_iter().chain(current), self.bounds.published_keys);

        entry.last_active = self.wall.to_seconds();
        let pools = entry.pools.iter().map(|pool| pool_summary(&record, pool)).collect();

        self.records.write(&PublishedKeysKey(user, entry.device), &hashes);
        self.records.write(&DeviceKey(user, entry.device), &record);
        account.set_device(entry);
        self.records.write(&AccountRecordKey(user), &account);
        Published { pools, ..reply }
    }
}

impl Draft {
    /// Makes `new` the last-resort prekey of its kind, unless it is known. Returns whether it did.
    fn rotate_last_resort(&mut self, new: &LastResort) -> Result<bool, Refusal> {
        let info = &mut self.record.info;
        let current = info.last_resort_id(new.kind);
        if !self.known.admit_reusable(tag(new.kind, &new.prekey), current.as_ref()) {
            return Ok(false);
        }

        if new.kind.has_last_resort_in_signed_prekey() {
            let signed_prekey = info.signed_prekey.as_mut();
            let signed_prekey = signed_prekey.ok_or(Refusal::Malformed { what: Malformed::Key })?;
            let OneTimePreKey { id, key, signature } = new.prekey.clone();
            signed_prekey.kem = Some(KemPreKey { id: Some(id), key, signature });
        } else {
            info.last_resort.retain(|other| other.kind != new.kind);
            info.last_resort.push(new.clone());
        }
        Ok(true)
    }
}

/// Returns whether `command` begins a new installation, because its device is not registered or
/// differs from the `stored` one. A new installation is refused if the command's mode forbids it,
/// or if the command lacks the keys that a new device needs.
fn begins_installation(command: &PublishKeys, stored: Option<&Device>) -> Result<bool, Refusal> {
    let mut packages = command.pools.iter().filter(|pool| pool.kind.is_key_package());
    let has_key_package = packages.any(|pool| pool.prekeys().next().is_some());
    let is_reachable = command.signed_prekey.is_some() || has_key_package;
    let can_authenticate = command.signed.is_none() || command.authentication().is_some();
    let can_register = is_reachable && can_authenticate && command.mode != PublishMode::Update;

    let Some(Device { info, authentication_key, .. }) = stored else {
        let device = command.write.device;
        return if can_register { Ok(true) } else { Err(Refusal::UnknownDevice { device }) };
    };

    let has_other_identity = command.identity_key != info.identity_key;
    if has_other_identity && command.mode != PublishMode::ReplaceIdentity {
        return Err(Refusal::IdentityKeyChanged);
    }

    let registration_ids = command.registration_id.zip(info.registration_id);
    let has_other_authentication =
        command.authentication().is_some_and(|new| new.key != *authentication_key);
    let is_new = has_other_identity
        || has_other_authentication
        || registration_ids.is_some_and(|(new, old)| new != old);

    if is_new && !can_register {
        return Err(Refusal::IncompleteInstallation);
    }
    Ok(is_new)
}
