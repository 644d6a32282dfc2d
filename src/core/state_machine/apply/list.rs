//! The chain of signed device lists of a user.
//!
//! A device list is signed with the user's *account key*, which the first list fixes. Each further
//! list has the next `seq` and the hash of the previous list.
//!
//! If the account key is lost, the application's account system can approve a device to continue
//! the chain with a new key. That is a *reset*. If other devices on the old list are still
//! registered, the reset takes effect only after a waiting period, in which they can object by
//! removing the approved device. The approval holds for one installation of that device only, so
//! the device cannot continue the reset by registering again after its removal.
//!
//! A list may skip positions of the chain. The cluster loses the newest lists when it is restored
//! from a backup or all its disks are rolled back, but the devices continue from the newest list
//! that they know. A cluster cannot know that it was rolled back, so it always allows a gap.

use oncekey_types::{Seq, TimestampMs, UserId, limits::LIST_JUMP_MAX};

use super::{CommandError, Machine, check};
use crate::{
    ApplyFault,
    command::{DeviceList, PutDeviceList, Token},
    outcome::{AccountKeyReset, Outcome, Refusal},
    record::{
        Kind,
        account::{Account, AccountRecordKey, DeviceEntry, DeviceListKey},
        device::Device,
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
    /// Stores the user's next device list. If the list has a new account key and the reset must
    /// still wait, only the pending reset is stored, and the device puts the list again later.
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

        self.records.write(&AccountRecordKey(user), &account);
        Ok(Outcome::DeviceListPut { seq: list.seq, valid_from: waiting.map(|reset| reset.date) })
    }

    /// Stores a list that has passed all checks. The account is left for the caller to write.
    pub(super) fn put_list(
        &mut self,
        user: &UserId,
        account: &mut Account,
        list: &DeviceList,
    ) -> Result<(), ApplyFault> {
        // A list with the stored `seq` is a retry. Only a new list counts against the rate limit
        // and is queued for the transparency log.
        if account.list != Some(list.seq) {
            let stored = self.stored_list(user, account)?;
            let is_reset =
                stored.is_some_and(|stored| stored.signed.account_key != list.signed.account_key);
            let full_at = self.lists_full_at(account, is_reset);
            account.lists_full_at = full_at.unwrap_or(account.lists_full_at);

            // A new list ends a pending reset: either it completes the reset, or it shows that the
            // old account key is not lost.
            account.account_key_reset = None;

            if is_reset {
                account.resets = account.resets.saturating_add(1);
            }
            self.queue_for_tlog(user, account);
        }
        account.list = Some(list.seq);

        // Update the flag from which fetches learn whether a device is listed.
        for entry in &mut account.devices {
            let Device { info, authentication_key, .. } = self.device_record(user, entry.device)?;
            entry.is_listed = list.has(entry.device, &info.identity_key, &authentication_key);
        }

        self.records.write(&DeviceListKey(user), list);
        Ok(())
    }

    /// Deletes the device list, if there is one. The account has no devices, and is left for the
    /// caller to write.
    pub(super) fn delete_list(&mut self, user: &UserId, account: &mut Account) {
        if account.list.take().is_some() {
            self.records.delete(&DeviceListKey(user));
            account.resets = account.resets.saturating_add(1);
            self.queue_for_tlog(user, account);
        }
    }

    /// Returns `None` if the list keeps the account key. Otherwise returns the reset that allows
    /// the new key, or refuses the command if the signing device has no approval for one.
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
        let DeviceEntry { device, installation, .. } = signer.ok_or(Refusal::AccountKeyMismatch)?;

        // Continue this installation's pending reset, or begin one if the token approves that.
        let now = self.now();
        let approved = account.account_key_reset.filter(|reset| reset.installation == installation);
        let mut account_key_reset = match approved {
            Some(approved) => approved,
            None if command.by.token == Token::AccountKeyReset => {
                let after_wait = |time: TimestampMs| {
                    TimestampMs(time.0.saturating_add(self.policy.account_key_reset_wait_ms))
                };
                AccountKeyReset {
                    device,
                    installation,
                    at: after_wait(now),
                    date: after_wait(self.wall),
                }
            }
            None => return Err(Refusal::AccountKeyMismatch.into()),
        };

        // There is no need to wait if no other listed device could object.
        let can_object =
            account.devices.iter().any(|other| other.is_listed && other.device != device);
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

        if self.lists_full_at(account, key_change == AccountKeyChange::Approved).is_none() {
            return Err(Refusal::TooManyDeviceLists.into());
        }

        // After a gap we lack the previous list, so we cannot check its hash.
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
