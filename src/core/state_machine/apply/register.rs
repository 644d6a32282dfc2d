//! Registers and removes devices.
//!
//! Each registration of a device gets a new registration id. A device that registers again names
//! its current registration in `follows`, and a new device leaves `follows` empty. A device also
//! numbers its signed writes with a growing `seq`, so that replays are refused.
//!
//! A device is *listed* if it is on the user's signed device list, or the user has no list. An
//! unlisted device never prevents a listed one from registering: the listed device can take over
//! its device id, or evict it from a full account.

use oncekey_types::{
    DeviceId, PreKeyKind, RegistrationId, Seq, UnixSeconds, UserId, key::SignedPreKey,
    limits::SEQ_JUMP_MAX,
};

use super::{
    CommandError, Machine, check,
    list::AccountKeyChange,
    pool_state,
    rights::check_seq,
    used_ids::{Uploader, items},
    used_keys::NewKey,
    write::check_registration,
};
use crate::{
    ApplyFault,
    command::{DeviceList, ListedDevice, Register, RemoveDevice, RemoveKeys, Token},
    digest::{self, UploadMode},
    outcome::{Outcome, Refusal, Registered},
    record::{
        Kind,
        account::{Account, AccountRecordKey, Authentication, DeviceEntry, DeviceListKey},
        device::{Device, DeviceKey, Upload},
        former::{FormerDevices, FormerDevicesKey},
        missing,
        published::PublishedKeysKey,
    },
    state::StateRead,
};

/// The effects of a registration that has passed all checks.
pub(super) struct Accepted {
    pub(super) entry: DeviceEntry,
    /// The device that is evicted to make room for the new one.
    pub(super) evicted: Option<DeviceId>,
}

impl<S: StateRead> Machine<'_, S> {
    /// Registers a device of our own client library, or replaces its registration.
    pub(super) fn register(&mut self, command: &Register) -> Result<Outcome, CommandError> {
        check::register(command)?;
        let user = &command.user;
        let previous = self.find_device(user, command.device)?;
        let current = previous.as_ref().map(|(_, entry)| entry.registration);

        // A retry changes nothing and gets the first answer.
        if let Some((device, entry)) = &previous
            && self.is_registration_retry(device, entry, command)?
        {
            let registration = entry.registration;
            let pool = device.registration_answer;
            return Ok(Outcome::Registered(Registered { registration, pool }));
        }

        self.check_not_erased(user, &command.info.identity_key.key)?;

        // The command must name the device's current registration, so that a late duplicate cannot
        // replace a newer one. The only exception is a listed device that takes over the device id
        // from an unlisted one.
        let account = self.account_or_new(user)?;
        if command.follows != current && !self.reclaims_device_id(command, &account)? {
            return Err(Refusal::RegistrationChanged { current }.into());
        }

        // Check that the sender may register this device. If a device list comes with the
        // registration, the sender must be allowed to store that, too.
        let follows = previous.as_ref().filter(|_| command.follows.is_some());
        let new = ListedDevice {
            device: command.device,
            identity_key: command.info.identity_key.clone(),
            authentication_key: command.authentication_key.clone(),
        };
        self.may_register(user, &command.by, &new, &account, follows.map(|(device, _)| device))?;
        if command.device_list.is_some() && !account.devices.is_empty() {
            self.may_put_list(user, &account, &command.by)?;
        }

        // Once a device is removed, a replay of its first registration passes the check of
        // `follows` above, because the device id is free again. Only its old `seq` shows that it is
        // a replay.
        check::jump(command.tag.seq.0, 0, SEQ_JUMP_MAX)?;
        if command.follows.is_none() {
            self.check_former_seq(user, &new, command.tag.seq)?;
        }

        // Check the new keys as if the previous registration had already ended. This copy of
        // `former` is not written.
        let accepted = self.find_place(user, &account, &new, command.device_list.as_ref())?;
        let mut former = self.records.read(&FormerDevicesKey(user))?.unwrap_or_default();
        if let Some((replaced, _)) = &previous {
            former.remember(command.device, replaced);
        }

        let record = Device {
            is_native: true,
            authentication_key: command.authentication_key.clone(),
            authentication_signature: command.authentication_signature.clone(),
            ..Device::new(command.info.clone(), accepted.entry.registration, command.tag, self.wall)
        };

        self.check_keys(command, &account, &former, &record)?;
        if let Some(list) = &command.device_list {
            self.check_list(user, &account, list, AccountKeyChange::Forbidden)?;
        }

        // From here on the command is accepted.
        Ok(self.put_device(command, account, previous, record, accepted)?)
    }

    /// Checks the ids and the public keys of a registration that is to become this `record`.
    fn check_keys(
        &mut self,
        command: &Register,
        account: &Account,
        former: &FormerDevices,
        record: &Device,
    ) -> Result<(), CommandError> {
        let Register { ref user, device, one_time_prekeys: ref keys, .. } = *command;
        self.check_ids(&Uploader { account, former, device, record }, PreKeyKind::X25519, keys)?;
        self.check_room(0, keys)?;
        self.check_unused(user, account, None, &new_keys(command))
    }

    /// Refuses a late duplicate of a registration that has ended: to register the same keys again,
    /// a device needs a higher `seq` than its last. A device with a new authentication key may
    /// reuse the device id and the identity key, and count `seq` from 1.
    fn check_former_seq(
        &mut self,
        user: &UserId,
        new: &ListedDevice,
        given: Seq,
    ) -> Result<(), CommandError> {
        let former = self.records.read(&FormerDevicesKey(user))?.unwrap_or_default();
        let tag = digest::installation(new.device, &new.identity_key, &new.authentication_key);
        match former.last_seq(tag) {
            Some(last) if given <= last => Err(Refusal::StaleSeq { given, last }.into()),
            _ => Ok(()),
        }
    }

    /// Finds room for the `new` device in the account, and returns its entry. `next_list` is the
    /// device list that comes with the registration, if any.
    pub(super) fn find_place(
        &mut self,
        user: &UserId,
        account: &Account,
        new: &ListedDevice,
        next_list: Option<&DeviceList>,
    ) -> Result<Accepted, CommandError> {
        let stored_list = self.stored_list(user, account)?;
        let list = next_list.or(stored_list.as_ref());
        let is_listed = list
            .is_none_or(|list| list.has(new.device, &new.identity_key, &new.authentication_key));

        // If the account is full, a listed device may evict an unlisted device or, if there is
        // none, an expired device.
        let limit = self.bounds.devices_per_user;
        let mut evicted = None;
        if !account.has(new.device) && account.devices.len() >= limit as usize {
            if let Some(list) = list {
                evicted = self.newest_unlisted(user, account, list)?;
            }
            evicted = evicted.or(self.longest_expired(account));
            if !is_listed || evicted.is_none() {
                return Err(Refusal::TooManyDevices { limit }.into());
            }
        }

        let registration =
            account.next_registration.ok_or(Refusal::TooManyDevices { limit: u32::MAX })?;
        let entry = DeviceEntry {
            device: new.device,
            registration,
            pools: Vec::new(),
            last_active: self.wall.to_seconds(),
            signed_prekey_expires: UnixSeconds(0),
            is_listed,
            largest_key_package: 0,
        };
        Ok(Accepted { entry, evicted })
    }

    /// Writes a registration that was checked, replacing the `previous` one with the same device
    /// id.
    fn put_device(
        &mut self,
        command: &Register,
        mut account: Account,
        previous: Option<(Device, DeviceEntry)>,
        mut record: Device,
        accepted: Accepted,
    ) -> Result<Outcome, ApplyFault> {
        let user = &command.user;
        let Accepted { mut entry, evicted } = accepted;

        // A removal from before now was meant for an earlier device with this id.
        record.times.registered = self.wall;

        // A device that continues its registration keeps its age and its pools, which are now
        // empty. A device that takes over the id from another inherits nothing.
        if let Some((old, mut old_entry)) = previous {
            self.end_registration(user, &mut account, &old, &mut old_entry)?;
            self.refuse_retries_of(user, command.device, &old)?;
            if command.follows.is_some() {
                record.first_registration = old.first_registration;
                record.times.registered = old.times.registered;
                entry.pools = old_entry.pools;
                entry.pools.retain(|pool| !pool.kind.is_key_package());
            }
        }

        self.put_first_keys(command, &mut account, &mut entry, &mut record)?;
        self.records.write(&DeviceKey(user, command.device), &record);

        account.authentication = Some(Authentication::Signatures);
        self.add_device(user, &mut account, entry, evicted)?;
        if let Some(list) = &command.device_list {
            self.put_list(user, &mut account, list)?;
        }

        self.start_tlog(user, &mut account);
        self.records.write(&AccountRecordKey(user), &account);
        Ok(record.last_outcome)
    }

    /// Adds the `entry` of a new registration to the account, which the caller writes.
    pub(super) fn add_device(
        &mut self,
        user: &UserId,
        account: &mut Account,
        entry: DeviceEntry,
        evicted: Option<DeviceId>,
    ) -> Result<(), ApplyFault> {
        // A new account starts with `resets > 0` only if an erased user had the same name. The
        // transparency log may still show the erased user's device list, so the log needs a new
        // entry for this name.
        if account.resets > 0 && self.records.read(&AccountRecordKey(user))?.is_none() {
            self.queue_for_tlog(user, account);
        }

        if let Some(evicted) = evicted {
            let (record, _) =
                self.find_device(user, evicted)?.ok_or_else(|| missing(Kind::Device))?;
            self.discard(user, account, evicted, &record)?;
            self.refuse_retries_of(user, evicted, &record)?;
        }

        account.next_registration = entry.registration.0.checked_add(1).map(RegistrationId);
        account.set_device(entry);
        self.meta.is_used = true;
        self.count_devices(user, account.devices.len())
    }

    /// Stores the prekeys of a registration, and saves the response in its `record` for retries.
    fn put_first_keys(
        &mut self,
        command: &Register,
        account: &mut Account,
        entry: &mut DeviceEntry,
        record: &mut Device,
    ) -> Result<(), ApplyFault> {
        let kind = PreKeyKind::X25519;
        let keys = &command.one_time_prekeys;
        if let Some(signed_prekey) = &command.info.signed_prekey {
            entry.note_signed_prekey(signed_prekey);
        }
        if !keys.is_empty() {
            let history = record.history_mut(kind, account.keys_uploaded);
            history.ids.insert(keys.iter().map(|key| key.id));
            self.push_keys(&command.user, entry, history, keys, &[])?;
        }

        let pool = pool_state(record, entry, kind);
        record.registration_answer = pool;
        record.signed_prekey_answer = pool;
        record.upload = upload_digest(command).map(|digest| Upload { digest, answer: pool });
        record.last_outcome =
            Outcome::Registered(Registered { registration: entry.registration, pool });
        self.remember_keys(&command.user, account, &new_keys(command))
    }

    /// Whether `command` takes a device id back from an unlisted device. The new device must be on
    /// the stored device list, or on the one in `command`.
    fn reclaims_device_id(
        &mut self,
        command: &Register,
        account: &Account,
    ) -> Result<bool, ApplyFault> {
        let is_taken = account.entry(command.device).is_some_and(|entry| !entry.is_listed);
        if command.follows.is_some() || !is_taken {
            return Ok(false);
        }

        let stored = self.stored_list(&command.user, account)?;
        let list = command.device_list.as_ref().or(stored.as_ref());
        Ok(list.is_some_and(|list| is_on(list, command)))
    }

    /// Whether `command` repeats the device's current registration, either exactly or with new
    /// signatures.
    fn is_registration_retry(
        &mut self,
        device: &Device,
        entry: &DeviceEntry,
        command: &Register,
    ) -> Result<bool, ApplyFault> {
        if device.registration_tag == command.tag {
            return Ok(true);
        }
        // A command that names the current registration is meant to replace it.
        if command.follows == Some(entry.registration) {
            return Ok(false);
        }
        self.is_signed_again(device, command)
    }

    /// Whether `command` is the device's registration with new signatures.
    fn is_signed_again(&mut self, device: &Device, command: &Register) -> Result<bool, ApplyFault> {
        let new = &command.info;
        let old = &device.info;

        let has_same_keys = command.authentication_key == device.authentication_key
            && new.identity_key == old.identity_key
            && new.signed_prekey.as_ref().map(SignedPreKey::keys)
                == old.signed_prekey.as_ref().map(SignedPreKey::keys)
            && upload_digest(command) == device.upload.as_ref().map(|upload| upload.digest);

        Ok(match &command.device_list {
            Some(list) if has_same_keys => {
                let stored = self.records.read(&DeviceListKey(&command.user))?;
                stored.is_some_and(|stored| stored.hash == list.hash)
            }
            _ => has_same_keys,
        })
    }

    /// Removes the device with the registration that the command names.
    pub(super) fn remove_device(
        &mut self,
        command: &RemoveDevice,
    ) -> Result<Outcome, CommandError> {
        let user = &command.user;
        let device = command.device;
        let account = self.records.read(&AccountRecordKey(user))?.unwrap_or_default();

        // If that registration once existed and the device is gone, treat the command as a retry.
        if !account.has(device) && account.had(command.registration) {
            return Ok(Outcome::DeviceRemoved);
        }

        let (mut record, entry) = self.device(user, device)?;
        let mut account = self.account(user)?;
        self.may_remove(command, &account, &entry)?;

        // When one device removes another, the command may also name an earlier registration of the
        // device to remove. Otherwise that device could escape by registering again and again, so
        // that every removal would name an outdated registration.
        let is_by_another =
            command.by.signer.as_ref().is_some_and(|signer| signer.device != device);
        let registrations = record.first_registration..=entry.registration;
        let may_name_earlier_registration =
            is_by_another && registrations.contains(&command.registration);
        if !may_name_earlier_registration {
            check_registration(&entry, command.registration)?;
        }

        if let Some(seq) = command.seq {
            if !record.is_native {
                return Err(Refusal::OtherProtocol.into());
            }
            check_seq(&record, seq)?;
        }

        // From here on the command is accepted.
        // The removal is a write, so it uses up its `seq`, too.
        record.last_tag.seq = command.seq.unwrap_or(record.last_tag.seq);
        self.discard(user, &mut account, device, &record)?;
        self.refuse_retries_of(user, device, &record)?;

        // On a node without authentication, every request has an operator's credentials. But a
        // device that removes itself, which we recognize by its `seq`, must not reset the account
        // as an operator would.
        let by = if command.seq.is_some() { Token::Device(device) } else { command.by.token };
        self.finish_removal(user, account, by)
    }

    /// Removes the device that had this id at the command's time. It succeeds even if there is
    /// none, and leaves a tombstone then too, because an earlier registration may still arrive.
    pub(super) fn remove_keys(&mut self, command: &RemoveKeys) -> Result<Outcome, CommandError> {
        let RemoveKeys { ref user, device, time, ref by } = *command;
        let mut account = self.account_or_new(user)?;
        let stored = self.find_device(user, device)?.map(|(record, _)| record);

        self.may_remove_keys(command, &account, stored.as_ref())?;
        if let Some(record) = &stored {
            self.check_removal_time(command, record)?;
        }

        // From here on the command is accepted.
        self.add_tombstone(user, device, time.next())?;
        let Some(record) = stored else { return Ok(Outcome::DeviceRemoved) };
        self.discard(user, &mut account, device, &record)?;
        self.finish_removal(user, account, by.token)
    }

    /// Cleans up an account that may have lost its last device, and writes it.
    fn finish_removal(
        &mut self,
        user: &UserId,
        mut account: Account,
        by: Token,
    ) -> Result<Outcome, CommandError> {
        // By removing the last device, an operator resets the account. That is the way out if its
        // account key is lost or belongs to an attacker.
        if by == Token::Operator && account.devices.is_empty() {
            account.authentication = None;
            self.delete_list(user, &mut account);
        }

        if !account.is_known() {
            // The user now has neither a device nor a device list. The next device may belong to
            // somebody else, whose keys the old contacts must not be able to fetch with the old
            // access key.
            account.access_key = None;
        }

        self.count_devices(user, account.devices.len())?;
        self.records.write(&AccountRecordKey(user), &account);
        Ok(Outcome::DeviceRemoved)
    }

    /// Deletes a device and its pools. The caller must write the account.
    fn discard(
        &mut self,
        user: &UserId,
        account: &mut Account,
        device: DeviceId,
        record: &Device,
    ) -> Result<(), ApplyFault> {
        let position = account.position(device).map_err(|_| missing(Kind::Account))?;
        let mut entry = account.devices.remove(position);
        self.end_registration(user, account, record, &mut entry)?;
        self.records.delete(&DeviceKey(user, device));
        self.retire_published_keys(user, account, device)
    }

    /// Keeps a device's own publishes from bringing it back after a removal that has no time.
    fn refuse_retries_of(
        &mut self,
        user: &UserId,
        device: DeviceId,
        record: &Device,
    ) -> Result<(), ApplyFault> {
        if record.is_native {
            return Ok(());
        }
        self.add_tombstone(user, device, record.times.latest.next())
    }

    /// Empties the pools of a registration that is removed or replaced, and cancels any account key
    /// reset that it has begun. Its last `seq` and its prekey ids are remembered, so that replays
    /// of its writes are still refused.
    pub(super) fn end_registration(
        &mut self,
        user: &UserId,
        account: &mut Account,
        record: &Device,
        entry: &mut DeviceEntry,
    ) -> Result<(), ApplyFault> {
        let mut former = self.records.read(&FormerDevicesKey(user))?.unwrap_or_default();
        let forgotten = former.remember(entry.device, record);
        if let Some(forgotten) = forgotten.filter(|device| !account.has(*device)) {
            self.records.delete(&PublishedKeysKey(user, forgotten));
        }
        self.records.write(&FormerDevicesKey(user), &former);

        if account.is_resetting_account_key(entry) {
            account.account_key_reset = None;
        }
        self.empty_pools(user, entry);
        Ok(())
    }

    /// The expired device that has been inactive for longest.
    fn longest_expired(&self, account: &Account) -> Option<DeviceId> {
        let expired = account.devices.iter().filter(|entry| self.has_expired(entry));
        expired.min_by_key(|entry| entry.last_active).map(|entry| entry.device)
    }

    /// The newest device that is not on `list`. It is evicted to make room for a listed one.
    fn newest_unlisted(
        &mut self,
        user: &UserId,
        account: &Account,
        list: &DeviceList,
    ) -> Result<Option<DeviceId>, ApplyFault> {
        let unlisted = self.oldest_first(user, account)?.into_iter().rfind(|(entry, record)| {
            !list.has(entry.device, &record.info.identity_key, &record.authentication_key)
        });
        Ok(unlisted.map(|(entry, _)| entry.device))
    }
}

fn new_keys(command: &Register) -> Vec<NewKey> {
    let signed = command.info.signed_prekey.iter().flat_map(NewKey::of_signed);
    let one_time =
        items(&command.one_time_prekeys).map(|prekey| NewKey::of(PreKeyKind::X25519, prekey));
    signed.chain(one_time).collect()
}

/// The digest of the one-time prekeys of a registration, if it has any.
fn upload_digest(command: &Register) -> Option<[u8; 32]> {
    let keys = &command.one_time_prekeys;
    (!keys.is_empty()).then(|| digest::upload(PreKeyKind::X25519, UploadMode::Append, keys))
}

/// Whether the device that `command` registers is on `list`.
fn is_on(list: &DeviceList, command: &Register) -> bool {
    list.has(command.device, &command.info.identity_key, &command.authentication_key)
}
