//! The chain of signed device lists of a user.
//!
//! The first list fixes the account key. Each further list has the next `seq` and the hash of the
//! previous one. When the account key is lost, a device that the account system has approved continues the
//! chain with another one. If other devices on the old list are registered, they have some time to remove that
//! device. The approval belongs to one registration, so registering again does not escape the objection.
//!
//! A list may skip positions, because the lists between are lost after a restore from a backup or a rollback of all
//! disks. A cluster cannot know that it was rolled back, so it always allows that.

use oncekey_types::{Seq, TimestampMs, UserId, limits::LIST_JUMP_MAX};

use super::{CommandError, Machine, check};
use crate::{
    ApplyFault,
    command::{DeviceList, PutDeviceList, Token},
    outcome::{AccountKeyReset, Outcome, Refusal},
    record::{
        Kind,
        account::{Account, AccountKey, DeviceEntry, DeviceListKey},
        device::{Device, DeviceKey},
        missing,
    },
    state::StateRead,
};

/// Whether a new device list may be signed by a different account key than the stored one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AccountKeyChange {
    Approved,
    Forbidden,
}

impl<S: StateRead> Machine<'_, S> {
    pub(super) fn put_device_list(
        &mut self,
        command: &PutDeviceList,
    ) -> Result<Outcome, CommandError> {
        let user = &command.user;
        let list = &command.list;
        check::device_list(list)?;
        let mut account = self.account(user)?;
        self.may_put_list(user, &account, &command.by)?;
        let account_key_reset = self.check_account_key(command, &account)?;
        let key_change = match account_key_reset {
            Some(_) => AccountKeyChange::Approved,
            None => AccountKeyChange::Forbidden,
        };
        self.check_list(user, &account, list, key_change)?;

        // From here on the command is accepted.
        let waiting = account_key_reset.filter(|reset| reset.at > self.now());
        match waiting {
            Some(_) => account.account_key_reset = waiting,
            None => self.put_list(user, &mut account, list)?,
        }
        self.records.write(&AccountKey(user), &account);
        Ok(Outcome::DeviceListPut { seq: list.seq, valid_from: waiting.map(|reset| reset.date) })
    }

    /// Stores a list that has passed all checks. The account is left for the caller to write.
    pub(super) fn put_list(
        &mut self,
        user: &UserId,
        account: &mut Account,
        list: &DeviceList,
    ) -> Result<(), ApplyFault> {
        if account.list != Some(list.seq) {
            account.lists_full_at = self.lists_full_at(account).unwrap_or(account.lists_full_at);
            // A user who could sign the next list needs no new account key.
            account.account_key_reset = None;
            let stored = self.stored_list(user, account)?;
            if stored.is_some_and(|stored| stored.signed.account_key != list.signed.account_key) {
                account.resets = account.resets.saturating_add(1);
            }
            self.queue_for_tlog(user, account);
        }
        account.list = Some(list.seq);
        for entry in &mut account.devices {
            let record = self.records.read(&DeviceKey(user, entry.device))?;
            let Device { info, authentication_key, .. } =
                record.ok_or_else(|| missing(Kind::Device))?;
            entry.is_listed = list.has(entry.device, &info.identity_key, &authentication_key);
        }
        self.records.write(&DeviceListKey(user), list);
        Ok(())
    }

    /// Deletes the device list, if there is one. The account has no devices, and is left for the caller to write.
    pub(super) fn delete_list(&mut self, user: &UserId, account: &mut Account) {
        if account.list.take().is_some() {
            self.records.delete(&DeviceListKey(user));
            account.resets = account.resets.saturating_add(1);
            self.queue_for_tlog(user, account);
        }
    }

    /// If the list is signed by a new account key, returns the reset that allows this, or refuses the command.
    fn check_account_key(
        &mut self,
        command: &PutDeviceList,
        account: &Account,
    ) -> Result<Option<AccountKeyReset>, CommandError> {
        let new = &command.list.signed.account_key;
        let stored = self.stored_list(&command.user, account)?;
        if stored.is_none_or(|stored| stored.signed.account_key == *new) {
            return Ok(None);
        }
        let signer = self.signer(&command.user, &command.by)?;
        let DeviceEntry { device, registration, .. } = signer.ok_or(Refusal::AccountKeyMismatch)?;
        let can_object =
            account.devices.iter().any(|other| other.is_listed && other.device != device);
        let now = self.now();
        let approved = account.account_key_reset.filter(|reset| reset.registration == registration);
        let mut account_key_reset = match approved {
            Some(approved) => approved,
            None if command.by.token == Token::AccountKeyReset => {
                let after_wait = |time: TimestampMs| {
                    TimestampMs(time.0.saturating_add(self.policy.account_key_reset_wait_ms))
                };
                AccountKeyReset {
                    device,
                    registration,
                    at: after_wait(now),
                    date: after_wait(self.wall),
                }
            }
            None => return Err(Refusal::AccountKeyMismatch.into()),
        };
        if !can_object {
            account_key_reset.at = now;
        }
        Ok(Some(account_key_reset))
    }

    pub(super) fn stored_list(
        &mut self,
        user: &UserId,
        account: &Account,
    ) -> Result<Option<DeviceList>, ApplyFault> {
        if account.list.is_none() {
            return Ok(None);
        }
        let stored = self.records.read(&DeviceListKey(user))?;
        Ok(Some(stored.ok_or_else(|| missing(Kind::DeviceList))?))
    }

    /// Refuses `list` unless it continues the user's chain or repeats the stored list.
    pub(super) fn check_list(
        &mut self,
        user: &UserId,
        account: &Account,
        list: &DeviceList,
        key_change: AccountKeyChange,
    ) -> Result<(), CommandError> {
        let account_key = &list.signed.account_key;
        self.check_not_erased(user, account_key)?;
        let (expected, prev_hash) = match self.stored_list(user, account)? {
            None => (Seq(1), [0; 32]),
            // This is the stored list, possibly with a new signature.
            Some(stored)
                if stored.hash == list.hash && stored.signed.account_key == *account_key =>
            {
                return Ok(());
            }
            Some(stored)
                if stored.signed.account_key != *account_key
                    && key_change == AccountKeyChange::Forbidden =>
            {
                return Err(Refusal::AccountKeyMismatch.into());
            }
            Some(stored) => (Seq(stored.seq.0.saturating_add(1)), stored.hash),
        };
        if self.lists_full_at(account).is_none() {
            return Err(Refusal::TooManyDeviceLists.into());
        }
        if list.seq > expected {
            return Ok(check::jump(list.seq.0, expected.0, LIST_JUMP_MAX)?);
        }
        if list.seq != expected {
            return Err(Refusal::DeviceListOutOfOrder { given: list.seq, expected }.into());
        }
        if list.prev_hash != prev_hash {
            return Err(Refusal::DeviceListBrokenChain.into());
        }
        Ok(())
    }
}
