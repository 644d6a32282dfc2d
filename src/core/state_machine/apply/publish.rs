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
//! A part of a publish is *superseded*, and left out, if a later write has already decided it (see
//! `order`).
//!
//! A publish is atomic. It is first carried out in memory, on a [`Draft`], and written only when
//! all its parts have passed their checks.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::{
    OneTimePreKeyId, PreKeyKind, Seq, TimestampMs, UnixSeconds, UserId,
    key::{KemPreKey, OneTimePreKey, SignedPreKey},
    limits::PREKEY_KINDS_MAX,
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
        PublishMode, WriteTag,
    },
    digest::{self, KeyTag},
    outcome::{Malformed, Outcome, PublishPart, Published, Refusal, Superseded},
    record::{
        Kind,
        account::{Account, AccountRecordKey, Authentication, DeviceEntry},
        device::{Device, DeviceKey, WriteTimes},
        former::FormerDevicesKey,
        missing,
        published::{PooledKey, PublishedKeys, PublishedKeysKey},
    },
    state::StateRead,
};

/// The records of a device, as a publish changes them in memory.
struct Draft {
    /// The time of the publish.
    time: TimestampMs,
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
    /// The offsets, highest first, of the keys that leave the pool.
    dropped: Vec<usize>,
    appended: Vec<OneTimePreKey>,
    expires: Vec<UnixSeconds>,
}

impl<S: StateRead> Machine<'_, S> {
    pub(super) fn publish_keys(&mut self, command: &PublishKeys) -> Result<Outcome, CommandError> {
        check::publish(command)?;
        let PublishKeys { ref user, device, .. } = *command;

        let mut account = self.account_or_new(user)?;
        let previous = self.find_device(user, device)?;
        let stored = previous.as_ref().map(|(record, _)| record);
        self.may_publish(command, &account, stored)?;

        // An import has no time. If it is repeated, it has the digest that registered the device.
        if let PublishMode::Import { digest, .. } = command.mode {
            if stored.is_some_and(|stored| stored.registration_tag.digest == digest) {
                return Ok(Outcome::Published(Published { repeated: true, ..Default::default() }));
            }
            self.check_import(command, &account)?;
        } else {
            self.check_publish_time(command, stored)?;
        }

        // Continue with the stored device, or start from one without prekeys.
        let is_new = begins_installation(command, stored)?;
        let (record, Accepted { entry, evicted }) = match previous.clone() {
            Some((record, entry)) if !is_new => (record, Accepted { entry, evicted: None }),
            _ => self.new_installation(command, &account, stored)?,
        };

        // Carry out the publish in memory.
        let mut draft = self.draft(command, &account, record, entry)?;
        if let Some(signed_prekey) = &command.signed_prekey {
            draft.rotate_signed_prekey(signed_prekey, self.wall)?;
        }
        let mut changes = Vec::new();
        for (pool, upload) in command.pools.iter().enumerate() {
            let has_keys = upload.prekeys().next().is_some();
            if has_keys || draft.entry.pool(upload.kind).is_some() {
                changes.push(self.plan_pool(user, &account, &mut draft, pool, upload)?);
            } else if upload.replace {
                draft.replace_absent_pool(pool, upload);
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
    fn check_import(
        &mut self,
        import: &PublishKeys,
        account: &Account,
    ) -> Result<(), CommandError> {
        if account.has(import.device) {
            return Err(Refusal::ImportOfExistingDevice.into());
        }
        if self.erased(&import.user)?.is_some() {
            return Err(Refusal::ImportOfErasedUser.into());
        }

        let former = self.records.read(&FormerDevicesKey(&import.user))?.unwrap_or_default();
        let removed = self.tombstones(&import.user)?.of_device(import.device);
        if former.may_have(import.device) || removed > TimestampMs(0) {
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
        let PublishKeys { ref user, device, time, .. } = *command;
        let AuthenticationKey { key, signature } =
            command.authentication().cloned().unwrap_or_default();
        let identity_key = command.identity_key.clone();
        let new = ListedDevice { device, identity_key, authentication_key: key };

        if let Some(signed) = &command.signed {
            self.may_register(user, &signed.by, &new, account, stored)?;
        }

        let accepted = self.find_place(user, account, &new, None)?;
        self.check_not_erased(user, &new.identity_key.key)?;

        let has_tombstone = self.tombstones(user)?.earliest(device) > TimestampMs(0);
        let reinstalled = if stored.is_some() || has_tombstone { time } else { TimestampMs(0) };
        // A device can reinstall itself without a token. That must not hold up its removal.
        let registered = stored.map_or(TimestampMs(0), |stored| stored.times.registered);
        let digest = match command.mode {
            PublishMode::Import { digest, .. } => digest,
            PublishMode::Update | PublishMode::Register | PublishMode::ReplaceIdentity => [0; 32],
        };

        let info = DeviceInfo {
            identity_key: new.identity_key,
            registration_id: None,
            signed_prekey: None,
            last_resort: Vec::new(),
        };
        let tag = WriteTag { seq: Seq(0), digest };
        let record = Device {
            authentication_key: new.authentication_key,
            authentication_signature: signature,
            times: WriteTimes { reinstalled, registered, ..WriteTimes::default() },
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
        let PublishKeys { ref user, device, time, .. } = *command;
        let mut hashes = self.records.read(&PublishedKeysKey(user, device))?.unwrap_or_default();
        let known = self.known_keys(command, account, &hashes)?;
        hashes.pools.retain(|kind, _| entry.pool(*kind).is_some());

        record.times.latest = record.times.latest.max(time);
        if command.can_register() {
            record.times.registered = record.times.registered.max(time);
        }
        record.info.registration_id = command.registration_id.or(record.info.registration_id);

        Ok(Draft { time, record, entry, hashes, known, reply: Published::default() })
    }

    /// Decides which keys enter and leave a pool, and checks the pool's limits. `pool` is the
    /// position of the `upload` in its publish. Updates the draft, and returns the changes for
    /// [`change_pool`](Self::change_pool) to write.
    fn plan_pool(
        &mut self,
        user: &UserId,
        account: &Account,
        draft: &mut Draft,
        pool: usize,
        upload: &PoolUpload,
    ) -> Result<PoolChange, CommandError> {
        let kind = upload.kind;
        let time = draft.time;
        check::kinds(&draft.entry, kind)?;

        // Collect the ids of all keys that we accept, to find the old keys that they overwrite.
        let mut new_ids = BTreeSet::new();
        if let Some(last_resort) = &upload.last_resort
            && draft.rotate_last_resort(pool, last_resort)?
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

        // A later replacement would have dropped these keys, had they arrived before it.
        let is_superseded = draft.order_upload(pool, upload);
        let uploaded = if is_superseded { &[][..] } else { &upload.one_time_prekeys };

        // A replacement drops only the keys of earlier publishes. Those with its own time come from
        // its first attempt, or from the other parts of an upload that a backend had to split.
        let is_replaced = |key: &PooledKey| upload.replace && !is_superseded && key.time < time;
        let mut replaced: BTreeSet<_> =
            waiting.iter().filter(|key| is_replaced(key)).map(|key| key.tag).collect();

        // KeyPackages are exempt from the rules on ids, because MLS libraries find a private key by
        // the hash of its KeyPackage.
        let has_ids = !kind.is_key_package();
        let later = waiting.iter().filter(|key| has_ids && key.time > time);
        let later: BTreeMap<_, _> = later.map(|key| (key.id, *key)).collect();

        // Append the new keys. If the upload replaces the pool, also put back the known keys that
        // were still waiting, since those have never been handed out.
        let mut change = PoolChange { kind, expired, ..PoolChange::default() };
        let mut appended = Vec::new();
        for (position, key) in uploaded.iter().enumerate() {
            let tag = tag(kind, key);

            // Leave out a key whose private half the app has since overwritten.
            let part = PublishPart::OneTimePreKey { pool, position };
            let later_key = later.get(&key.id).filter(|other| other.tag != tag);
            let overwritten_at = match later_key {
                Some(other) => Some(other.time),
                None if draft.known.contains(tag) => None,
                None => draft.check_last_resort_id(kind, key.id, part)?,
            };
            if let Some(by) = overwritten_at {
                draft.reply.superseded.push(Superseded { part, by });
                continue;
            }

            let is_new = draft.known.admit_one_time(tag);
            draft.reply.added += u32::from(is_new);
            draft.reply.skipped += u32::from(!is_new);
            if is_new || replaced.remove(&tag) {
                new_ids.insert(key.id);
                appended.push(PooledKey { id: key.id, tag, time });
                change.appended.push(key.clone());
                change.expires.extend(upload.expires.get(position));
            }
        }

        // Drop the waiting keys that are replaced, or whose ids now belong to new keys.
        for offset in (0..waiting.len()).rev() {
            let key = &waiting[offset];
            if is_replaced(key) || (has_ids && new_ids.contains(&key.id)) {
                waiting.swap_remove(offset);
                change.dropped.push(offset);
            }
        }

        let staying = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
        self.check_room(staying, &change.appended)?;
        check::key_package_bytes(account, &mut draft.entry, upload, staying, &change.appended)?;

        // `pooled` now has only the keys that have left the pool. The app may still hold such a key
        // and send it again, so we keep these hashes until its next upload of one-time prekeys. If
        // that upload repeats a key, `store` adds the key's hash to the list of recently sent keys,
        // where it is still recognized.
        let pooled = draft.hashes.pools.entry(kind).or_default();
        if !uploaded.is_empty() {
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

        // Emptying the pool at once saves reading its keys.
        if change.dropped.len() == cursor.count() as usize {
            self.truncate_pool(user, registration, cursor, cursor.head)?;
        } else {
            for offset in change.dropped {
                self.swap_remove_key(user, registration, cursor, cursor.head + offset as u64)?;
            }
        }

        let history = draft.record.history_mut(change.kind, 0);
        self.push_keys(user, &mut draft.entry, history, &change.appended, &change.expires)
    }

    /// Writes the records of the draft and the account, and returns the reply.
    fn store(&mut self, user: &UserId, mut account: Account, draft: Draft) -> Published {
        let Draft { record, mut entry, mut hashes, known, reply, .. } = draft;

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
    /// Makes `new` the signed prekey, unless a later publish had one. The last-resort KEM prekey
    /// stays, because it is rotated separately. `now` is the leader's wall clock.
    fn rotate_signed_prekey(
        &mut self,
        new: &SignedPreKey,
        now: TimestampMs,
    ) -> Result<(), Refusal> {
        let part = PublishPart::SignedPreKey;
        let current = &mut self.record.info.signed_prekey;
        let is_current = current.as_ref().is_some_and(|old| old.id == new.id && old.key == new.key);

        let latest = self.record.times.signed_prekey;
        if self.time < latest {
            self.reply.superseded.extend((!is_current).then_some(Superseded { part, by: latest }));
            return Ok(());
        }
        if !self.known.admit_reusable(digest::prekey(&new.key.0)) {
            return Err(Refusal::OneTimePreKeyReused { part });
        }

        // Many backends send the current key with every refill, which must not reset its age.
        self.record.times.signed_prekey = self.time;
        if !is_current {
            let kem = current.take().and_then(|old| old.kem);
            *current = Some(SignedPreKey { kem, ..new.clone() });
            self.record.signed_prekey_accepted = now;
            self.entry.note_signed_prekey(new);
        }
        Ok(())
    }

    /// Makes `new` the last-resort prekey of its kind, unless a later publish had one. Returns
    /// whether that has changed the key.
    fn rotate_last_resort(&mut self, pool: usize, new: &LastResort) -> Result<bool, Refusal> {
        let part = PublishPart::LastResort { pool };
        let is_current = self.record.info.has_last_resort(new);

        let history = self.record.history_mut(new.kind, 0);
        let latest = history.last_resort_at;
        if self.time < latest {
            self.reply.superseded.extend((!is_current).then_some(Superseded { part, by: latest }));
            return Ok(false);
        }
        if !self.known.admit_reusable(tag(new.kind, &new.prekey)) {
            return Err(Refusal::OneTimePreKeyReused { part });
        }
        history.last_resort_at = self.time;

        let info = &mut self.record.info;
        if new.kind.has_last_resort_in_signed_prekey() {
            let signed_prekey = info.signed_prekey.as_mut();
            let signed_prekey = signed_prekey.ok_or(Refusal::Malformed { what: Malformed::Key })?;
            let OneTimePreKey { id, key, signature } = new.prekey.clone();
            signed_prekey.kem = Some(KemPreKey { id: Some(id), key, signature });
        } else {
            info.last_resort.retain(|other| other.kind != new.kind);
            info.last_resort.push(new.clone());
        }
        Ok(!is_current)
    }

    /// Refuses a new one-time prekey whose `id` is that of the last-resort prekey of its `kind`. If
    /// the last-resort prekey is the later of the two, returns its time instead.
    fn check_last_resort_id(
        &self,
        kind: PreKeyKind,
        id: OneTimePreKeyId,
        part: PublishPart,
    ) -> Result<Option<TimestampMs>, Refusal> {
        let current = self.record.info.signed_prekey.as_ref().and_then(SignedPreKey::last_resort);
        let has_id = current.is_some_and(|(current, _)| current == id);
        if !kind.has_last_resort_in_signed_prekey() || !has_id {
            return Ok(None);
        }

        let latest = self.record.history(kind).map(|history| history.last_resort_at);
        match latest {
            Some(latest) if latest > self.time => Ok(Some(latest)),
            Some(_) | None => Err(Refusal::IdOfLastResort { part, id }),
        }
    }

    /// Notes the time of a replacement that has no keys, of a pool that does not exist. It creates
    /// no pool, but an earlier refill may still arrive. The number of such notes is bounded.
    fn replace_absent_pool(&mut self, pool: usize, upload: &PoolUpload) {
        let has_room = self.record.histories.len() < PREKEY_KINDS_MAX;
        if has_room || self.record.history(upload.kind).is_some() {
            self.order_upload(pool, upload);
        }
    }

    /// Returns whether the one-time prekeys of `upload` are superseded, because a later publish has
    /// replaced their pool. Otherwise, if `upload` replaces the pool, notes its time.
    fn order_upload(&mut self, pool: usize, upload: &PoolUpload) -> bool {
        let history = self.record.history_mut(upload.kind, 0);
        let is_superseded = self.time < history.replaced_at;
        let changes_pool = upload.replace || !upload.one_time_prekeys.is_empty();

        if is_superseded && changes_pool {
            let part = PublishPart::OneTimePreKeys { pool };
            self.reply.superseded.push(Superseded { part, by: history.replaced_at });
        } else if upload.replace {
            history.replaced_at = self.time;
        }
        is_superseded
    }
}

/// Returns whether `command` begins a new installation, because its device is not registered or
/// differs from the `stored` one. A new installation is refused if the command's mode forbids it,
/// or if the command lacks the keys that a new device needs.
fn begins_installation(command: &PublishKeys, stored: Option<&Device>) -> Result<bool, Refusal> {
    let Some(stored) = stored else {
        let device = command.device;
        return if command.can_install() {
            Ok(true)
        } else {
            Err(Refusal::UnknownDevice { device })
        };
    };

    let has_other_identity = command.identity_key != stored.info.identity_key;
    if has_other_identity && command.mode != PublishMode::ReplaceIdentity {
        return Err(Refusal::IdentityKeyChanged);
    }

    let is_new = stored.is_other_installation(command);
    if is_new && !command.can_install() {
        return Err(Refusal::IncompleteInstallation);
    }
    Ok(is_new)
}
