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
//! A publish is atomic. It is first carried out in memory, on a [`Draft`], and written only when
//! all its parts have passed their checks. If a part would undo a later write, the publish is
//! refused (see `order`). Under the first cluster version, such a part is *superseded* instead: it
//! is left out, and the rest takes effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use oncekey_types::{
    OneTimePreKeyId, PreKeyKind, TimestampMs, UnixSeconds, UserId,
    key::{IdentityKind, OneTimePreKey, SignedPreKey},
    limits::{PREKEY_KINDS_MAX, UPLOAD_MAX, WRITE_TIME_AHEAD_MAX},
};

use super::{
    CommandError, Machine, check,
    devices::Accepted,
    first_upload::is_first_upload,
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
    outcome::{LaterEvent, Outcome, PublishPart, Published, Refusal, Superseded},
    record::{
        account::{Account, AccountRecordKey, Authentication, DeviceEntry},
        device::{Device, DeviceKey, WriteTimes},
        pool_index::{PoolIndex, PoolIndexKey, PooledKey},
    },
    state::StateRead,
};

/// How far the times of two new writes can differ, if both clocks are accepted as right.
const SKEW_MAX: Duration = WRITE_TIME_AHEAD_MAX.saturating_mul(2);

/// The records of a device, as a publish changes them in memory.
struct Draft {
    /// The time of the publish.
    time: TimestampMs,
    is_first_version: bool,
    record: Device,
    entry: DeviceEntry,
    used: UsedKeys,
    reply: Published,
}

/// What becomes of the keys that a publish brings for one pool.
#[derive(Default)]
struct Admitted {
    /// Whether the new keys are only remembered (see `first_upload`).
    is_first_upload: bool,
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
    /// The uploaded keys that are skipped because they are known.
    skipped: BTreeSet<PreKeyTag>,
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
        let is_bare_import = command.imports_bare_device() && !self.is_first_version();
        let is_new = is_bare_import || begins_installation(command, stored)?;
        let (record, Accepted { entry, evicted }) = match previous.clone() {
            Some((mut record, entry)) if !is_new => {
                self.check_first_registration_id(command, &record)?;
                self.expect_first_uploads_of_stored(&mut record);
                (record, Accepted { entry, evicted: None })
            }
            _ => self.new_installation(command, &account, stored)?,
        };

        self.check_published_list(command, &account)?;

        // Carry out the publish in memory.
        let mut draft = Draft {
            time: command.time,
            is_first_version: self.is_first_version(),
            record,
            entry,
            used: self.used_keys(command, &account)?,
            reply: Published::default(),
        };
        draft.note_publish(command);
        if command.can_register() && (is_new || command.may_return() || self.is_first_version()) {
            draft.record.times.registered = draft.record.times.registered.max(command.time);
        }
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
                changes.push(self.plan_pool(command, &account, &mut draft, pool)?);
            } else if upload.replace {
                draft.replace_absent_pool(pool, upload)?;
            }
        }
        draft.bar_effective_retry(&changes);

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
        self.check_may_return(command)?;

        let mut accepted = self.find_place(user, account, &new, command.device_list())?;
        self.check_not_erased(user, &new.identity_key.key)?;

        // Some libraries, such as Olm, use their one-time prekeys without a signed prekey.
        if new.identity_key.kind == IdentityKind::Opaque {
            accepted.entry.signed_prekey_expires = UnixSeconds(u64::MAX);
        }

        let has_tombstone = self.tombstones(user)?.earliest(device) > TimestampMs(0);
        let reinstalled = match stored {
            Some(stored) if !self.is_first_version() => time.max(stored.times.next()),
            None if !has_tombstone => TimestampMs(0),
            Some(_) | None => time,
        };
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
        let mut record = Device {
            info,
            first_installation: stored
                .map_or(accepted.entry.installation, |stored| stored.first_installation),
            histories: Vec::new(),
            authentication_key: new.authentication_key,
            authentication_signature: signature,
            signed_prekey_accepted: self.wall,
            import,
            times: WriteTimes { first, reinstalled, registered, ..WriteTimes::default() },
            first_uploads: None,
        };
        self.expect_first_uploads_of_new(user, stored, &mut record)?;
        Ok((record, accepted))
    }

    /// Decides which keys enter and leave a pool, and checks the pool's limits. `pool` is the
    /// position of its upload in `command`. Updates the draft, and returns the changes for
    /// [`change_pool`](Self::change_pool) to write.
    fn plan_pool(
        &mut self,
        command: &PublishKeys,
        account: &Account,
        draft: &mut Draft,
        pool: usize,
    ) -> Result<PoolChange, CommandError> {
        let user = &command.user;
        let upload = &command.pools[pool];
        let kind = upload.kind;
        let time = draft.time;
        check::kinds(&draft.entry, kind)?;

        let is_first_upload = is_first_upload(command, upload, &mut draft.record);
        let mut admitted = Admitted { is_first_upload, ..Admitted::default() };
        if let Some(last_resort) = &upload.last_resort
            && draft.rotate_last_resort(pool, last_resort)?
            && draft.shares_ids_with_last_resort(kind)
        {
            admitted.ids.insert(last_resort.prekey.id);
        }

        // Find the keys that still wait in the pool, and leave out the expired ones at its front.
        let device = draft.entry.device;
        let cursor = draft.entry.pool_mut(kind);
        let mut index = PoolIndex::default();
        if cursor.has_had_keys {
            index = self.records.read(&PoolIndexKey(user, device, kind))?.unwrap_or_default();
        }
        let mut waiting = index.take_waiting(cursor)?;
        let PoolIndex(mut handed_out) = index;
        let skipped = count_expired(&waiting, self.wall.to_seconds());
        waiting.drain(..skipped);
        let expired = cursor.head..cursor.head + skipped as u64;
        cursor.head = expired.end;

        // A replacement drops only the keys of earlier publishes. Those with its own time may come
        // from its first attempt.
        let is_superseded = draft.order_upload(pool, upload)?;
        let is_replaced = |key: &&PooledKey| upload.replace && !is_superseded && key.time < time;
        let replaced = waiting.iter().filter(is_replaced).map(|key| key.tag).collect();

        let mut change =
            PoolChange { kind, expired, rationed: upload.rationed, ..PoolChange::default() };
        if !is_superseded {
            draft.admit_keys(pool, upload, &waiting, &replaced, &mut admitted)?;
        }
        draft.check_later_keys(upload, &handed_out, &waiting, &admitted)?;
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
            has_changed |= key.time < draft.key_time();
            key.time = key.time.max(draft.key_time());
        }

        // Keys that leave at the front, as the expired ones do, may stay in the index.
        if has_changed {
            draft.forget_handed_out(kind, &mut handed_out);
            let appended = admitted.keys.into_iter().map(|(_, key)| key);
            let keys = handed_out.into_iter().chain(waiting).chain(appended);
            change.index = Some(PoolIndex(keys.collect()));
        }
        change.skipped = admitted.repeated;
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
    /// Notes the time and the registration id of `command`.
    fn note_publish(&mut self, command: &PublishKeys) {
        let Device { times, info, .. } = &mut self.record;
        times.latest = times.latest.max(self.time);
        info.registration_id = command.registration_id.or(info.registration_id);
    }

    /// Refuses the publish if it `undoes` what a later one has decided, or one with the same time.
    fn refuse_if(&self, undoes: bool) -> Result<(), Refusal> {
        if !undoes || self.is_first_version {
            return Ok(());
        }
        let earliest = self.record.times.next();
        Err(Refusal::StaleWrite { time: self.time, earliest, event: LaterEvent::PreKeys })
    }

    /// The time that the publish gives its one-time prekeys. A refill may be earlier than the
    /// registration, and a copy of that must not replace its keys.
    fn key_time(&self) -> TimestampMs {
        if self.is_first_version { self.time } else { self.time.max(self.record.times.began()) }
    }

    /// Makes `new` the signed prekey. `now` is the leader's wall clock.
    fn rotate_signed_prekey(
        &mut self,
        new: &SignedPreKey,
        now: TimestampMs,
    ) -> Result<(), Refusal> {
        let part = PublishPart::SignedPreKey;
        let current = self.record.info.signed_prekey.as_ref();
        let is_current = current.is_some_and(|old| old.id == new.id && old.key == new.key);

        let latest = self.record.times.signed_prekey;
        self.refuse_if(self.time <= latest && current.is_some_and(|old| old != new))?;
        if self.time < latest {
            self.reply.superseded.extend((!is_current).then_some(Superseded { part, by: latest }));
            return Ok(());
        }
        if !digest::signed_prekey(new).all(|tag| self.used.admit_reusable(tag)) {
            return Err(Refusal::OneTimePreKeyReused { part });
        }

        self.record.times.signed_prekey = self.time;
        self.entry.note_signed_prekey(new);
        self.record.info.signed_prekey = Some(new.clone());

        // Many backends send the current key with every refill, which must not reset its age.
        if !is_current {
            self.record.signed_prekey_accepted = now;
        }
        Ok(())
    }

    /// Makes `new` the last-resort prekey of its kind. Returns whether that has changed the key.
    fn rotate_last_resort(&mut self, pool: usize, new: &LastResort) -> Result<bool, Refusal> {
        let part = PublishPart::LastResort { pool };
        let current = self.record.info.last_resort(new.kind);
        let is_current = current.as_ref().is_some_and(|current| current.prekey == new.prekey);

        let latest = self.record.history_mut(new.kind).last_resort_at;
        self.refuse_if(self.time <= latest && current.is_some() && !is_current)?;
        if self.time < latest {
            self.reply.superseded.extend((!is_current).then_some(Superseded { part, by: latest }));
            return Ok(false);
        }
        if !self.used.admit_reusable(tag(new.kind, &new.prekey)) {
            return Err(Refusal::OneTimePreKeyReused { part });
        }
        self.record.history_mut(new.kind).last_resort_at = self.time;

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
        let time = self.key_time();
        let supersedes =
            |key: &&PooledKey| self.is_first_version && self.is_id(kind, key.id) && key.time > time;
        let later: BTreeMap<_, _> =
            waiting.iter().filter(supersedes).map(|key| (key.id, key)).collect();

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
            if is_new && admitted.is_first_upload {
                self.reply.skipped += 1;
                admitted.ids.insert(key.id);
                continue;
            }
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

    /// Refuses an `upload` that would drop a key of a publish that is no earlier, or give its id to
    /// one of the `admitted` keys. The keys that were `handed_out` count too, so that a fetch does
    /// not let the copy of a refused publish pass.
    fn check_later_keys(
        &self,
        upload: &PoolUpload,
        handed_out: &[PooledKey],
        waiting: &[PooledKey],
        admitted: &Admitted,
    ) -> Result<(), Refusal> {
        let kind = upload.kind;
        let later = || handed_out.iter().chain(waiting).filter(|key| key.time >= self.time);
        self.refuse_if(
            later().any(|key| self.is_id(kind, key.id) && admitted.ids.contains(&key.id)),
        )?;

        if !upload.replace || later().next().is_none() {
            return Ok(());
        }
        let uploaded = upload.one_time_prekeys.iter().map(|key| (key.id, tag(kind, key)));
        let uploaded = BTreeSet::from_iter(uploaded);
        self.refuse_if(later().any(|key| !uploaded.contains(&(key.id, key.tag))))
    }

    /// Keeps only those of the `handed_out` keys that may be later than a new publish from a slow
    /// clock. A publish that is earlier than one of the others is refused from now on, because we
    /// could not tell whether it conflicts with that key.
    fn forget_handed_out(&mut self, kind: PreKeyKind, handed_out: &mut Vec<PooledKey>) {
        if self.is_first_version {
            return handed_out.clear();
        }

        let is_old = |key: &&PooledKey| self.time.since(key.time) > SKEW_MAX;
        let old = handed_out.iter().take_while(is_old).count();
        let history = self.record.history_mut(kind);
        for key in handed_out.drain(..old.max(handed_out.len().saturating_sub(UPLOAD_MAX))) {
            history.replaced_at = history.replaced_at.max(key.time.next().min(self.time));
        }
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
            // again. The time stops at our own, so that a retry of this publish is not refused.
            let after_key = key.time.next().min(self.time);
            let history = self.record.history_mut(change.kind);
            history.replaced_at = history.replaced_at.max(after_key);
        }
    }

    /// Makes sure that a retry is refused if it would have an effect. That is so if the publish
    /// skips a waiting key and also drops it, because it has the key under another id or kind.
    fn bar_effective_retry(&mut self, changes: &[PoolChange]) {
        for change in changes.iter().filter(|_| !self.is_first_version) {
            let mut forgotten = changes.iter().flat_map(|other| &other.forgotten);
            if forgotten.any(|tag| change.skipped.contains(tag)) {
                self.record.history_mut(change.kind).replaced_at = self.time.next();
            }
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
    /// the last-resort prekey supersedes the key, returns its time instead.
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
            Some(latest) if self.is_first_version && latest > self.time => Ok(Some(latest)),
            Some(_) | None => Err(Refusal::IdOfLastResort { part, id }),
        }
    }

    /// Notes the time of a replacement that has no keys, of a pool that does not exist. It creates
    /// no pool, but an earlier refill may still arrive. The number of such notes is bounded.
    fn replace_absent_pool(&mut self, pool: usize, upload: &PoolUpload) -> Result<(), Refusal> {
        let has_room = self.record.histories.len() < PREKEY_KINDS_MAX;
        if has_room || self.record.history(upload.kind).is_some() {
            self.order_upload(pool, upload)?;
        }
        Ok(())
    }

    /// Refuses an `upload` to a pool that a later publish has replaced, and notes the time of a
    /// replacement. Returns whether the upload's one-time prekeys are superseded instead.
    fn order_upload(&mut self, pool: usize, upload: &PoolUpload) -> Result<bool, Refusal> {
        let replaced_at = self.record.history_mut(upload.kind).replaced_at;
        let is_late = self.time < replaced_at;
        let changes_pool = upload.replace || !upload.one_time_prekeys.is_empty();
        self.refuse_if(is_late && changes_pool)?;

        // A new installation has nothing to replace, and its first refill may have a slow clock.
        let replaces =
            upload.replace && (self.time > self.record.times.began() || self.is_first_version);
        if is_late && changes_pool {
            let part = PublishPart::OneTimePreKeys { pool };
            self.reply.superseded.push(Superseded { part, by: replaced_at });
        } else if replaces {
            self.record.history_mut(upload.kind).replaced_at = self.time;
        }
        Ok(is_late)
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
