//! Registers and removes devices.
//!
//! A publish registers a device, and each of its installations gets a new installation id. An
//! installation that was removed or replaced comes back only if a publish asks for that.
//!
//! A device is *listed* if it is on the user's signed device list, or the user has no list. An
//! unlisted device never prevents a listed one from registering: the listed device can take over
//! its device id, or evict it from a full account.

use oncekey_types::{AnyDeviceId, InstallationId, TimestampMs, UnixSeconds, UserId};

use super::{CommandError, Machine};
use crate::{
    ApplyFault,
    command::{DeviceList, ListedDevice, PublishKeys, RemoveDevice, Token},
    digest,
    outcome::{Outcome, Refusal},
    record::{
        Kind,
        account::{Account, AccountRecordKey, DeviceEntry},
        device::{Device, DeviceKey},
        former::{FormerDevices, FormerDevicesKey},
        missing,
    },
    state::StateRead,
};

/// The effects of a registration that has passed all checks.
pub(super) struct Accepted {
    pub(super) entry: DeviceEntry,
    /// The device that is evicted to make room for the new one.
    pub(super) evicted: Option<AnyDeviceId>,
}

impl<S: StateRead> Machine<'_, S> {
    /// Whether `command` takes its device id back from the `stored` device, which is not listed.
    /// The new device must be on the user's device list, or on the one in `command`.
    pub(super) fn reclaims_device_id(
        &mut self,
        command: &PublishKeys,
        account: &Account,
        stored: &Device,
    ) -> Result<bool, ApplyFault> {
        let PublishKeys { ref user, device, ref identity_key, .. } = *command;
        let Some(new) = command.authentication() else { return Ok(false) };

        // If the stored device has signed, it is only changing its own keys.
        let signer = command.signed.as_ref().and_then(|signed| signed.by.signer.as_ref());
        let is_by_new_device = signer.is_none_or(|signer| signer.key == new.key);
        let is_unlisted = account.entry(device).is_some_and(|entry| !entry.is_listed);
        if !is_unlisted || !is_by_new_device || !stored.is_other_installation(command) {
            return Ok(false);
        }

        let stored_list = self.stored_list(user, account)?;
        let list = command.device_list().or(stored_list.as_ref());
        Ok(list.is_some_and(|list| list.has(device, identity_key, &new.key)))
    }

    /// Refuses a registration that is meant only for a device that was never removed, if its device
    /// was. Only the holder of the device's authentication key learns that.
    pub(super) fn check_unless_removed(
        &mut self,
        command: &PublishKeys,
    ) -> Result<(), CommandError> {
        let signed = command.signed.as_ref().filter(|signed| signed.unless_removed);
        let (Some(signed), Some(new)) = (signed, command.authentication()) else { return Ok(()) };
        if signed.by.token != Token::Operator
            && signed.by.signer.as_ref().is_none_or(|signer| signer.key != new.key)
        {
            return Err(Refusal::SignerMismatch.into());
        }

        let tag = digest::installation(command.device, &command.identity_key, &new.key, None);
        check_not_ended(self.former_devices(&command.user)?.last_write(tag))
    }

    /// Refuses to begin an installation that has ended, unless `command` asks for that. Its caller
    /// may have taken a refill just before the removal, or by a clock that is ahead.
    pub(super) fn check_may_return(&mut self, command: &PublishKeys) -> Result<(), CommandError> {
        if command.may_return() || self.is_first_version() {
            return Ok(());
        }
        check_not_ended(self.former_devices(&command.user)?.last_write_of_author(command))
    }

    /// Refuses to give the `stored` installation, if it has no registration id, that of one that
    /// has ended. The publish is then a refill of that one.
    pub(super) fn check_first_registration_id(
        &mut self,
        command: &PublishKeys,
        stored: &Device,
    ) -> Result<(), CommandError> {
        let PublishKeys { device, ref identity_key, registration_id, .. } = *command;
        let is_first = stored.info.registration_id.is_none() && registration_id.is_some();
        if !is_first || command.may_return() || self.is_first_version() {
            return Ok(());
        }

        let key = &stored.authentication_key;
        let tag = digest::installation(device, identity_key, key, registration_id);
        check_not_ended(self.former_devices(&command.user)?.last_write(tag))
    }

    pub(super) fn former_devices(&mut self, user: &UserId) -> Result<FormerDevices, ApplyFault> {
        Ok(self.records.read(&FormerDevicesKey(user))?.unwrap_or_default())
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

        let installation =
            account.next_installation.ok_or(Refusal::TooManyDevices { limit: u32::MAX })?;
        let entry = DeviceEntry {
            device: new.device,
            installation,
            pools: Vec::new(),
            last_active: self.wall.to_seconds(),
            signed_prekey_expires: UnixSeconds(0),
            is_listed,
            largest_key_package: 0,
        };
        Ok(Accepted { entry, evicted })
    }

    /// Adds the `entry` of a new installation to the account, which the caller writes.
    pub(super) fn add_device(
        &mut self,
        user: &UserId,
        account: &mut Account,
        entry: DeviceEntry,
        evicted: Option<AnyDeviceId>,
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

            // An eviction has no time, but the device's own publishes must not bring it back.
            self.add_tombstone(user, evicted, record.times.next())?;
        }

        account.next_installation = entry.installation.0.checked_add(1).map(InstallationId);
        account.set_device(entry);
        self.meta.is_used = true;
        self.count_devices(user, account.devices.len())
    }

    /// Removes the device that had this id at the command's time. It succeeds even if there is
    /// none. An earlier registration may still arrive, so it then leaves a tombstone too, unless
    /// the absent device has signed the command itself.
    pub(super) fn remove_device(
        &mut self,
        command: &RemoveDevice,
    ) -> Result<Outcome, CommandError> {
        let RemoveDevice { ref user, device, time, ref by } = *command;
        let mut account = self.account_or_new(user)?;
        let stored = self.find_device(user, device)?.map(|(record, _)| record);

        self.may_remove(command, &account, stored.as_ref())?;
        let Some(mut record) = stored else {
            // The server may have found the key of a device that removes itself in a stale replica.
            // That key has lost its rights, also to leave the name of an erased user behind.
            let is_by_former_key = by.token != Token::Operator
                && by.signer.as_ref().is_some_and(|signer| signer.device == device);
            if !is_by_former_key || self.is_first_version() {
                self.add_tombstone(user, device, time.next())?;
            }
            return Ok(Outcome::DeviceRemoved);
        };
        self.check_removal_time(command, &record)?;

        // From here on the command is accepted. A device that removes itself makes its last write.
        if by.signer.as_ref().is_some_and(|signer| signer.device == device) {
            record.times.latest = record.times.latest.max(time);
        }
        let after_writes = if self.is_first_version() {
            record.times.registered.next()
        } else {
            record.times.next()
        };
        self.add_tombstone(user, device, time.next().max(after_writes))?;
        self.discard(user, &mut account, device, &record)?;

        // By removing the last device, an operator resets the account. That is the way out if its
        // account key is lost or belongs to an attacker. On a node without authentication, devices
        // count as operators too, but they sign.
        let is_by_operator = by.token == Token::Operator && by.signer.is_none();
        if is_by_operator && account.devices.is_empty() {
            account.authentication = None;
            self.delete_list(user, &mut account);
        }

        self.store_after_removal(user, account)?;
        Ok(Outcome::DeviceRemoved)
    }

    /// Removes a device that a restore has loaded, if it is there.
    pub(super) fn remove_restored_device(
        &mut self,
        user: &UserId,
        device: AnyDeviceId,
    ) -> Result<(), ApplyFault> {
        let Some((record, _)) = self.find_device(user, device)? else { return Ok(()) };
        let mut account = self.account_or_new(user)?;
        self.add_tombstone(user, device, record.times.next())?;
        self.discard(user, &mut account, device, &record)?;
        self.store_after_removal(user, account)
    }

    fn store_after_removal(
        &mut self,
        user: &UserId,
        mut account: Account,
    ) -> Result<(), ApplyFault> {
        if !account.is_known() {
            // The user now has neither a device nor a device list. The next device may belong to
            // somebody else, whose keys the old contacts must not be able to fetch with the old
            // access key.
            account.access_key = None;
        }

        self.count_devices(user, account.devices.len())?;
        self.records.write(&AccountRecordKey(user), &account);
        Ok(())
    }

    /// Deletes a device and its pools. The caller must write the account.
    fn discard(
        &mut self,
        user: &UserId,
        account: &mut Account,
        device: AnyDeviceId,
        record: &Device,
    ) -> Result<(), ApplyFault> {
        let position = account.position(device).map_err(|_| missing(Kind::Account))?;
        let entry = account.devices.remove(position);
        self.records.delete(&DeviceKey(user, device));
        self.end_installation(user, account, record, &entry)
    }

    /// Deletes the pools of an installation that is removed or replaced, and cancels any account
    /// key reset that it has begun.
    pub(super) fn end_installation(
        &mut self,
        user: &UserId,
        account: &mut Account,
        record: &Device,
        entry: &DeviceEntry,
    ) -> Result<(), ApplyFault> {
        let tag = if self.is_first_version() {
            let identity_key = &record.info.identity_key;
            digest::installation(entry.device, identity_key, &record.authentication_key, None)
        } else {
            record.installation_tag(entry.device)
        };
        let mut former = self.former_devices(user)?;
        former.remember(entry.device, record, tag);
        self.records.write(&FormerDevicesKey(user), &former);

        if account.is_resetting_account_key(entry) {
            account.account_key_reset = None;
        }
        self.drop_pools(user, account, entry)
    }

    /// The expired device that has been inactive for longest.
    fn longest_expired(&self, account: &Account) -> Option<AnyDeviceId> {
        let expired = account.devices.iter().filter(|entry| self.has_expired(entry));
        expired.min_by_key(|entry| entry.last_active).map(|entry| entry.device)
    }

    /// The newest device that is not on `list`. It is evicted to make room for a listed one.
    fn newest_unlisted(
        &mut self,
        user: &UserId,
        account: &Account,
        list: &DeviceList,
    ) -> Result<Option<AnyDeviceId>, ApplyFault> {
        let unlisted = self.oldest_first(user, account)?.into_iter().rfind(|(entry, record)| {
            !list.has(entry.device, &record.info.identity_key, &record.authentication_key)
        });
        Ok(unlisted.map(|(entry, _)| entry.device))
    }
}

/// Refuses the publish of an installation that has ended with this `last_write`.
fn check_not_ended(last_write: Option<TimestampMs>) -> Result<(), CommandError> {
    last_write.map_or(Ok(()), |last_write| Err(Refusal::DeviceWasRemoved { last_write }.into()))
}
