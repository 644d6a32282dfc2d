//! Publishes the keys of a device.
//!
//! The caller keeps no state, so it may send any key again. We recognize such a key by its hash and
//! skip it (see `used_keys`). Prekey ids matter for one thing only: an app that stores a new key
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
    OneTimePreKeyId, PreKeyKind, TimestampMs, UnixSeconds, UserId,
    key::{IdentityKind, OneTimePreKey, SignedPreKey},
    limits::PREKEY_KINDS_MAX,
};

use super::{
    CommandError, Machine, check,
    devices::Accepted,
    limit,
    list::AccountKeyChange,
    pool::count_expired,
    pool_summary,
    used_keys::{UsedKeys, tag},
};
use crate::{
    ApplyFault,
    command::{
        AuthenticationKey, DeviceInfo, LastResort, ListedDevice, PoolUpload, PublishKeys,
        PublishMode,
    },
    digest::{self, PreKeyTag},
    outcome::{Outcome, PublishPart, Published, Refusal, Superseded},
    record::{
        account::{Account, AccountRecordKey, Authentication, DeviceEntry},
        device::{Device, DeviceKey, WriteTimes},
        former::FormerDevicesKey,
        pool_index::{PoolIndex, PoolIndexKey, PooledKey},
    },
    state::StateRead,
};

/// The records of a device, as a publish changes them in memory.
struct Draft {
    /// The time of the publish.
    time: TimestampMs,
    record: Device,
    entry: DeviceEntry,
    used: UsedKeys,
    reply: Published,
}

/// What becomes of the keys that a publish brings for one pool.
#[derive(Default)]
struct Admitted {
    /// The keys that enter the pool, with their positions in the upload.
    keys: Vec<(usize, PooledKey)>,
    /// Their ids, and that of a new last-resort prekey. They overwrite older keys with these ids.
    ids: BTreeSet<OneTimePreKeyId>,
    /// Those of the keys that were already waiting in the pool that the publish replaces.
    put_back: BTreeSet<PreKeyTag>,
    /// The keys that are skipped because they are known.
    repeated: BTreeSet<PreKeyTag>,
}

/// The planned changes to the stored keys of one pool, in the order in which they are made.
#[derive(Default)]
struct PoolChange {
    kind: PreKeyKind,
    /// The numbers of the chunks (the records that store a pool) whose keys have expired.
    expired: std::ops::Range<u64>,
    /// The offsets, highest first, of the keys that leave the pool.
    dropped: Vec<usize>,
    /// Those of the dropped keys that are not appended again.
    forgotten: Vec<PreKeyTag>,
    appended: Vec<OneTimePreKey>,
    expires: Vec<UnixSeconds>,
    /// Whether the pool is rationed once keys have been appended.
    rationed: bool,
    /// The index of the pool after these changes, unless the stored one is still right.
    index: Option<PoolIndex>,
}

impl<S: StateRead> Machine<'_, S> {
    pub(super) fn publish_keys(&mut self, command: &PublishKeys) -> Result<Outcome, CommandError> {
        check::publish(command)?;
        let PublishKeys { ref user, device, .. } = *command;

        let mut account = self.account_or_new(user)?;
        let previous = self.find_device(user, device)?;

        // A listed device inherits nothing from an unlisted one that has taken its id.
        let stored = match &previous {
            Some((record, _)) if !self.reclaims_device_id(command, &account, record)? => {
                Some(record)
            }
            Some(_) | None => None,
        };
        self.may_publish(command, &account, stored)?;

        if stored.is_none() {
            self.check_unless_removed(command)?;
        }

        // An import has no time. If it is repeated, it has the digest that registered the device.
        if let PublishMode::Import { digest } = command.mode {
            if stored.is_some_and(|stored| stored.import == Some(digest)) {
                return Ok(Outcome::Published(Published { repeated: true, ..Default::default() }));
            }
            self.check_import(command, &account)?;
        } else {
            self.check_publish_time(command, previous.as_ref().map(|(record, _)| record), stored)?;
        }

        // Continue with the stored device, or start from one without prekeys.
        let is_new = begins_installation(command, stored)?;
        let (record, Accepted { entry, evicted }) = match previous.clone() {
            Some((record, entry)) if !is_new => (record, Accepted { entry, evicted: None }),
            _ => self.new_installation(command, &account, stored)?,
        };

        self.check_published_list(command, &account)?;

        // Carry out the publish in memory.
        let mut draft = self.draft(command, &account, record, entry)?;
        let ending = previous.filter(|_| is_new);
        if let Some((_, entry)) = &ending {
            self.release_waiting_keys(user, entry, &mut draft.used)?;
        }
        if let Some(signed_prekey) = &command.signed_prekey {
            check::kinds(&draft.entry, PreKeyKind::X25519)?;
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
        if let Some((record, entry)) = &ending {
            self.end_installation(user, &mut account, record, entry)?;
        }
        if is_new {
            account.authentication = Some(match command.signed {
                Some(_) => Authentication::Signatures,
                None => Authentication::Tokens,
            });
            self.add_device(user, &mut account, draft.entry.clone(), evicted)?;
        }

        for change in changes {
            self.change_pool(user, &account, &mut draft, change)?;
        }
        let published = self.store(user, &mut account, draft);

        if let Some(list) = command.device_list() {
            self.put_list(user, &mut account, list)?;
        }
        if is_new {
            self.start_tlog(user, &mut account);
        }
        self.records.write(&AccountRecordKey(user), &account);
        Ok(Outcome::Published(published))
    }

    /// Checks the device list that may come with a publish. A user's first device brings the first
    /// list in this way, so that the user is never seen without one.
    fn check_published_list(
        &mut self,
        command: &PublishKeys,
        account: &Account,
    ) -> Result<(), CommandError> {
        let Some(signed) = &command.signed else { return Ok(()) };
        let Some(list) = &signed.device_list else { return Ok(()) };

        if !account.devices.is_empty() {
            self.may_put_list(&command.user, account, &signed.by)?;
        }
        self.check_list(&command.user, account, list, AccountKeyChange::Forbidden)
    }

    /// Lets a new installation publish the keys that still wait in the pools of the `old` one.
    fn release_waiting_keys(
        &mut self,
        user: &UserId,
        old: &DeviceEntry,
        used: &mut UsedKeys,
    ) -> Result<(), ApplyFault> {
        for pool in &old.pools {
            for key in self.waiting_keys(user, old.device, pool)? {
                used.release(key.tag);
            }
        }
        Ok(())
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

        let mut accepted = self.find_place(user, account, &new, command.device_list())?;
        self.check_not_erased(user, &new.identity_key.key)?;

        // Some libraries, such as Olm, use their one-time prekeys without a signed prekey.
        if new.identity_key.kind == IdentityKind::Opaque {
            accepted.entry.signed_prekey_expires = UnixSeconds(u64::MAX);
        }

        let has_tombstone = self.tombstones(user)?.earliest(device) > TimestampMs(0);
        let reinstalled = if stored.is_some() || has_tombstone { time } else { TimestampMs(0) };
        // A device can reinstall itself without a token. That must not hold up its removal.
        let registered = stored.map_or(TimestampMs(0), |stored| stored.times.registered);
        let first = stored.map_or(time, |stored| stored.times.first);
        let import = match command.mode {
            PublishMode::Import { digest } => Some(digest),
            PublishMode::Update | PublishMode::Register | PublishMode::ReplaceIdentity => None,
        };

        let info = DeviceInfo {
            identity_key: new.identity_key,
            registration_id: None,
            signed_prekey: None,
            last_resort: Vec::new(),
        };
        let record = Device {
            info,
            first_installation: stored
                .map_or(accepted.entry.installation, |stored| stored.first_installation),
            histories: Vec::new(),
            authentication_key: new.authentication_key,
            authentication_signature: signature,
            signed_prekey_accepted: self.wall,
            import,
            times: WriteTimes { first, reinstalled, registered, ..WriteTimes::default() },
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
        let time = command.time;
        let used = self.used_keys(command, account)?;

        record.times.latest = record.times.latest.max(time);
        if command.can_register() {
            record.times.registered = record.times.registered.max(time);
        }
        record.info.registration_id = command.registration_id.or(record.info.registration_id);

        Ok(Draft { time, record, entry, used, reply: Published::default() })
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

        let mut admitted = Admitted::default();
        if let Some(last_resort) = &upload.last_resort
            && draft.rotate_last_resort(pool, last_resort)?
            && draft.shares_ids_with_last_resort(kind)
        {
            admitted.ids.insert(last_resort.prekey.id);
        }

        // Find the keys that still wait in the pool, and leave out the expired ones at its front.
        let device = draft.entry.device;
        let cursor = draft.entry.pool_mut(kind);
        let mut waiting = self.waiting_keys(user, device, cursor)?;
        let skipped = count_expired(&waiting, self.wall.to_seconds());
        waiting.drain(..skipped);
        let expired = cursor.head..cursor.head + skipped as u64;
        cursor.head = expired.end;

        // A replacement drops only the keys of earlier publishes. Those with its own time come from
        // its first attempt, or from the other parts of an upload that a backend had to split.
        let is_superseded = draft.order_upload(pool, upload);
        let is_replaced = |key: &&PooledKey| upload.replace && !is_superseded && key.time < time;
        let replaced = waiting.iter().filter(is_replaced).map(|key| key.tag).collect();

        // A later replacement would have dropped the uploaded keys, had they arrived before it.
        let mut change =
            PoolChange { kind, expired, rationed: upload.rationed, ..PoolChange::default() };
        if !is_superseded {
            draft.admit_keys(pool, upload, &waiting, &replaced, &mut admitted)?;
        }
        draft.drop_keys(&mut waiting, &replaced, &admitted, &mut change);
        for (position, key) in &admitted.keys {
            change.appended.push(upload.one_time_prekeys[*position].clone());
            change.expires.extend(key.expires);
        }

        let staying = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
        self.check_room(kind, staying, &change.appended)?;
        check::key_package_bytes(account, &mut draft.entry, upload, staying, &change.appended)?;

        // A waiting key that is sent again takes the later time. An earlier replacement could
        // otherwise still drop it, and a retry of this publish would then add it again.
        let mut has_changed = !change.dropped.is_empty() || !change.appended.is_empty();
        for key in waiting.iter_mut().filter(|key| admitted.repeated.contains(&key.tag)) {
            has_changed |= key.time < time;
            key.time = key.time.max(time);
        }

        // Keys that leave at the front, as the expired ones do, may stay in the index.
        waiting.extend(admitted.keys.into_iter().map(|(_, key)| key));
        change.index = has_changed.then_some(PoolIndex(waiting));
        Ok(change)
    }

    /// Writes the changes that [`plan_pool`](Self::plan_pool) has decided on.
    fn change_pool(
        &mut self,
        user: &UserId,
        account: &Account,
        draft: &mut Draft,
        change: PoolChange,
    ) -> Result<(), ApplyFault> {
        if let Some(index) = &change.index {
            self.records.write(&PoolIndexKey(user, draft.entry.device, change.kind), index);
        }
        self.forget_keys(user, account, change.forgotten);

        let installation = draft.entry.installation;
        let cursor = draft.entry.pool_mut(change.kind);
        self.delete_chunks(user, installation, change.kind, change.expired);

        // Emptying the pool at once saves reading its keys.
        if change.dropped.len() == cursor.count() as usize {
            self.truncate_pool(user, installation, cursor, cursor.head)?;
        } else {
            for offset in change.dropped {
                self.swap_remove_key(user, installation, cursor, cursor.head + offset as u64)?;
            }
        }

        let history = draft.record.history_mut(change.kind);
        self.push_keys(user, &mut draft.entry, history, &change.appended, &change.expires)?;

        if !change.appended.is_empty() {
            let cursor = draft.entry.pool_mut(change.kind);
            cursor.rationing = change.rationed.then(|| limit::rationing(cursor.count()));
        }
        Ok(())
    }

    /// Writes the records of the draft, and returns the reply. The caller writes the account.
    fn store(&mut self, user: &UserId, account: &mut Account, draft: Draft) -> Published {
        let Draft { record, mut entry, used, reply, .. } = draft;
        self.remember_keys(user, account, &used);

        entry.last_active = self.wall.to_seconds();
        let pools = entry.pools.iter().map(|pool| pool_summary(&record, pool)).collect();

        self.records.write(&DeviceKey(user, entry.device), &record);
        account.set_device(entry);
        Published { pools, ..reply }
    }
}

impl Draft {
    /// Makes `new` the signed prekey, unless a later publish had one. `now` is the leader's wall
    /// clock.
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
        if !digest::signed_prekey(new).all(|tag| self.used.admit_reusable(tag)) {
            return Err(Refusal::OneTimePreKeyReused { part });
        }

        self.record.times.signed_prekey = self.time;
        self.entry.note_signed_prekey(new);
        *current = Some(new.clone());

        // Many backends send the current key with every refill, which must not reset its age.
        if !is_current {
            self.record.signed_prekey_accepted = now;
        }
        Ok(())
    }

    /// Makes `new` the last-resort prekey of its kind, unless a later publish had one. Returns
    /// whether that has changed the key.
    fn rotate_last_resort(&mut self, pool: usize, new: &LastResort) -> Result<bool, Refusal> {
        let part = PublishPart::LastResort { pool };
        let current = self.record.info.last_resort(new.kind);
        let is_current = current.is_some_and(|current| current.prekey == new.prekey);

        let history = self.record.history_mut(new.kind);
        let latest = history.last_resort_at;
        if self.time < latest {
            self.reply.superseded.extend((!is_current).then_some(Superseded { part, by: latest }));
            return Ok(false);
        }
        if !self.used.admit_reusable(tag(new.kind, &new.prekey)) {
            return Err(Refusal::OneTimePreKeyReused { part });
        }
        history.last_resort_at = self.time;

        let stored = &mut self.record.info.last_resort;
        stored.retain(|other| other.kind != new.kind);
        stored.push(new.clone());
        Ok(!is_current)
    }

    /// Decides which one-time prekeys of `upload` enter their pool: the new ones, and those among
    /// the `replaced` ones, which are known but have never been handed out.
    fn admit_keys(
        &mut self,
        pool: usize,
        upload: &PoolUpload,
        waiting: &[PooledKey],
        replaced: &BTreeSet<PreKeyTag>,
        admitted: &mut Admitted,
    ) -> Result<(), Refusal> {
        let kind = upload.kind;
        let time = self.time;
        let later = waiting.iter().filter(|key| self.is_id(kind, key.id) && key.time > time);
        let later: BTreeMap<_, _> = later.map(|key| (key.id, key)).collect();

        for (position, key) in upload.one_time_prekeys.iter().enumerate() {
            let tag = tag(kind, key);

            // Leave out a key whose private half the app has since overwritten.
            let part = PublishPart::OneTimePreKey { pool, position };
            let overwritten_at = match later.get(&key.id).filter(|other| other.tag != tag) {
                Some(other) => Some(other.time),
                None if self.used.contains(tag) && !replaced.contains(&tag) => None,
                None => self.check_last_resort_id(kind, key.id, part)?,
            };
            if let Some(by) = overwritten_at {
                self.reply.superseded.push(Superseded { part, by });
                continue;
            }

            let is_new = self.used.admit_one_time(tag);
            self.reply.added += u32::from(is_new);
            self.reply.skipped += u32::from(!is_new);

            let is_put_back = !is_new && replaced.contains(&tag) && admitted.put_back.insert(tag);
            if is_new || is_put_back {
                let expires = upload.expires.get(position).copied();
                admitted.keys.push((position, PooledKey { id: key.id, tag, time, expires }));
                admitted.ids.insert(key.id);
            } else {
                admitted.repeated.insert(tag);
            }
        }
        Ok(())
    }

    /// Takes those keys out of `waiting` that are `replaced`, or whose ids now belong to `admitted`
    /// keys, and notes them in `change`.
    fn drop_keys(
        &mut self,
        waiting: &mut Vec<PooledKey>,
        replaced: &BTreeSet<PreKeyTag>,
        admitted: &Admitted,
        change: &mut PoolChange,
    ) {
        for offset in (0..waiting.len()).rev() {
            let key = waiting[offset];
            let is_overwritten = self.is_id(change.kind, key.id) && admitted.ids.contains(&key.id);
            if !replaced.contains(&key.tag) && !is_overwritten {
                continue;
            }

            waiting.swap_remove(offset);
            change.dropped.push(offset);
            if !admitted.put_back.contains(&key.tag) {
                change.forgotten.push(key.tag);
            }

            // We forget the key, so only its time can keep a retry of its publish from adding it
            // again. The time stops at our own, so that a retry of this publish is not superseded.
            let after_key = key.time.next().min(self.time);
            let history = self.record.history_mut(change.kind);
            history.replaced_at = history.replaced_at.max(after_key);
        }
    }

    /// Whether the app finds the private key of a prekey of this `kind` by its `id`, so that
    /// another key with that id overwrites it. MLS libraries use the hash of the KeyPackage
    /// instead, and an opaque key has the id 0 if it was published without one.
    fn is_id(&self, kind: PreKeyKind, id: OneTimePreKeyId) -> bool {
        !kind.is_key_package() && (id.0 != 0 || !self.is_opaque())
    }

    /// Whether the app stores the last-resort prekey of this `kind` among its one-time prekeys, as
    /// libsignal does with Kyber. Other libraries, such as vodozemac, number the two separately.
    fn shares_ids_with_last_resort(&self, kind: PreKeyKind) -> bool {
        kind.is_kem() && !self.is_opaque()
    }

    fn is_opaque(&self) -> bool {
        self.record.info.identity_key.kind == IdentityKind::Opaque
    }

    /// Refuses a new one-time prekey whose `id` is that of the last-resort prekey of its `kind`. If
    /// the last-resort prekey is the later of the two, returns its time instead.
    fn check_last_resort_id(
        &self,
        kind: PreKeyKind,
        id: OneTimePreKeyId,
        part: PublishPart,
    ) -> Result<Option<TimestampMs>, Refusal> {
        let current = self.record.info.last_resort.iter().find(|stored| stored.kind == kind);
        let has_id = current.is_some_and(|current| current.prekey.id == id);
        if !self.shares_ids_with_last_resort(kind) || !has_id {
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
        let history = self.record.history_mut(upload.kind);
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
