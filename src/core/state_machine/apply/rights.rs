//! Who may change an account.
//!
//! The server verifies tokens and signatures, and passes on what they prove as [`Credentials`].
//! What these allow is decided here, from the state that the command is applied to. So a right ends
//! with the log entry that revokes it, even if the server has read an older state.
//!
//! Rights belong to keys and not to device ids, because anybody with a token of the user can take a
//! free device id.
//!
//! - **Signatures or tokens.** The first device of an account decides whether all its devices sign
//!   their requests or use tokens. Only devices that sign can have a device list. A token or a
//!   backend key alone cannot publish for them, remove them or erase their user.
//! - **Changing that choice.** The choice outlasts the devices. Otherwise a thief could remove all
//!   devices with a stolen token, and then lock the user out with a device that signs. The choice
//!   is cleared when an operator removes the last device. An account without devices also switches
//!   to signatures if the account system approves that.
//! - **Devices in charge.** The [listed](crate::command::DeviceList::has) devices are in charge of
//!   an account; without a device list, the oldest device is. A device that an attacker adds with a
//!   stolen token is never in charge while one of the user's own devices is, and the devices in
//!   charge can remove it.
//! - **Objections.** A listed device objects to a reset of the account key by removing the device
//!   that is about to make the reset, even if that device is listed too. The removal needs no
//!   token, because an attacker who has taken over the user's login may have logged out all of the
//!   user's own devices.

use oncekey_types::{AnyDeviceId, UserId};

use super::{CommandError, Machine};
use crate::{
    ApplyFault,
    command::{Credentials, ListedDevice, PublishKeys, PutAccessKey, RemoveDevice, Token},
    outcome::Refusal,
    record::{
        account::{Account, Authentication, DeviceEntry},
        device::Device,
    },
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Refuses a registration that its credentials do not allow. If a registered device begins a
    /// new installation, `stored` is its current record.
    pub(super) fn may_register(
        &mut self,
        user: &UserId,
        by: &Credentials,
        new: &ListedDevice,
        account: &Account,
        stored: Option<&Device>,
    ) -> Result<(), CommandError> {
        let new_key = &new.authentication_key;
        let may_switch = by.token == Token::AccountKeyReset && account.devices.is_empty();
        if !may_switch {
            check_authentication(account, Authentication::Signatures)?;
        }

        if by.token == Token::Operator {
            return Ok(());
        }

        // A new device signs with its new key, and a registered device with its current key.
        let expected_key = stored.map_or(new_key, |device| &device.authentication_key);
        let signed_with = by.signer.as_ref().map_or(&[][..], |signer| &signer.key.0);
        if signed_with != expected_key.0 {
            return Err(Refusal::SignerMismatch.into());
        }

        // Anybody can copy the public identity key and authentication key of a removed device, with
        // their signatures. If one registration could change both keys, an attacker's device could
        // switch to the copied pair without holding either private key. If the device list still
        // has that pair, the attacker's device would then count as listed.
        let changes_both_keys = stored.is_some_and(|old| {
            old.authentication_key != *new_key && old.info.identity_key != new.identity_key
        });
        if changes_both_keys {
            return Err(Refusal::BothKeysChanged.into());
        }

        // Only a device in charge may register without a token. Otherwise a device that was added
        // with a stolen token could keep registering after that token has expired, and use up the
        // user's installation ids.
        if by.token == Token::Missing && !self.is_by_device_in_charge(user, account, by)? {
            return Err(Refusal::TokenRequired.into());
        }
        Ok(())
    }

    /// Refuses a publish that its sender may not make. If a signed publish is the first from a new
    /// installation of the app, it must also pass [`may_register`](Self::may_register).
    pub(super) fn may_publish(
        &self,
        command: &PublishKeys,
        account: &Account,
        stored: Option<&Device>,
    ) -> Result<(), Refusal> {
        let Some(signed) = &command.signed else {
            return check_authentication(account, Authentication::Tokens);
        };

        if let Some(stored) = stored {
            check_authentication(account, Authentication::Signatures)?;
            let signed_with = signed.by.signer.as_ref().map(|signer| &signer.key);
            let is_signed_by_device = signed_with == Some(&stored.authentication_key);
            if signed.by.token != Token::Operator && !is_signed_by_device {
                return Err(Refusal::SignerMismatch);
            }
        }
        Ok(())
    }

    /// Refuses a user's first device list, which fixes the account key, unless the oldest device
    /// signs the request. The request also needs a token, because a device that a thief once added
    /// may become the oldest long after the stolen token has expired. Later lists need no
    /// credentials, because the account key's signature authorizes them.
    pub(super) fn may_put_list(
        &mut self,
        user: &UserId,
        account: &Account,
        by: &Credentials,
    ) -> Result<(), CommandError> {
        check_authentication(account, Authentication::Signatures)?;
        if by.token == Token::Operator || account.list.is_some() {
            return Ok(());
        }

        if by.token == Token::Missing {
            return Err(Refusal::TokenRequired.into());
        }
        if !self.is_by_device_in_charge(user, account, by)? {
            return Err(Refusal::FirstListByNewerDevice.into());
        }
        Ok(())
    }

    /// Refuses the removal of the `stored` device, or of none, unless its credentials allow it. An
    /// operator may remove any device, and a device may remove itself.
    pub(super) fn may_remove(
        &mut self,
        command: &RemoveDevice,
        account: &Account,
        stored: Option<&Device>,
    ) -> Result<(), CommandError> {
        let RemoveDevice { ref user, device, ref by, .. } = *command;
        if by.token == Token::Operator {
            return Ok(());
        }

        if let Some(signer) = &by.signer {
            if signer.device != device {
                return self.may_remove_another(command, account);
            }
            if stored.is_some_and(|stored| stored.authentication_key != signer.key) {
                return Err(Refusal::SignerMismatch.into());
            }
            return Ok(());
        }

        // If nobody gets time to object, this token could also reset the account key and then
        // remove the device. Removing it first frees its id for a reinstalled app.
        if by.token == Token::AccountKeyReset && self.policy.account_key_reset_wait_ms == 0 {
            return Ok(());
        }

        check_authentication(account, Authentication::Tokens)?;
        let is_allowed = match by.token {
            Token::Missing => false,
            Token::User | Token::AccountKeyReset | Token::Operator | Token::Backend => true,
            Token::Device(own) if own == device => true,
            Token::Device(own) => self.oldest_device(user, account)? == Some(own),
        };

        if is_allowed { Ok(()) } else { Err(Refusal::RemovalNotAllowed.into()) }
    }

    /// Refuses a removal that another device has signed, unless that device is in charge.
    fn may_remove_another(
        &mut self,
        command: &RemoveDevice,
        account: &Account,
    ) -> Result<(), CommandError> {
        let RemoveDevice { ref user, device, ref by, .. } = *command;
        self.signer(user, by)?.ok_or(Refusal::SignerMismatch)?;

        let is_removable = match account.list {
            Some(_) => account
                .entry(device)
                .is_none_or(|entry| !entry.is_listed || account.is_resetting_account_key(entry)),
            // Without a list, the oldest device may remove any other if it has a token. That gives
            // it no new power: with a token it could also sign a first list that omits the other
            // device, and then remove that device as unlisted.
            None => by.token != Token::Missing,
        };
        if !is_removable {
            return Err(Refusal::RemovalNotAllowed.into());
        }
        if !self.is_by_device_in_charge(user, account, by)? {
            return Err(Refusal::RemovalNotAllowed.into());
        }
        Ok(())
    }

    /// The device that has signed the request, if it is still registered with that key.
    pub(super) fn signer(
        &mut self,
        user: &UserId,
        by: &Credentials,
    ) -> Result<Option<DeviceEntry>, ApplyFault> {
        let Some(signer) = &by.signer else { return Ok(None) };
        let found = self.find_device(user, signer.device)?;
        let found = found.filter(|(record, _)| record.authentication_key == signer.key);
        Ok(found.map(|(_, entry)| entry))
    }

    /// Whether the request is signed by a listed device or, if the user has no list, by the oldest.
    fn is_by_device_in_charge(
        &mut self,
        user: &UserId,
        account: &Account,
        by: &Credentials,
    ) -> Result<bool, ApplyFault> {
        let Some(signer) = self.signer(user, by)? else { return Ok(false) };
        if account.list.is_some() {
            return Ok(signer.is_listed);
        }
        Ok(self.oldest_device(user, account)? == Some(signer.device))
    }

    fn oldest_device(
        &mut self,
        user: &UserId,
        account: &Account,
    ) -> Result<Option<AnyDeviceId>, ApplyFault> {
        Ok(self.oldest_first(user, account)?.first().map(|(entry, _)| entry.device))
    }

    /// The devices of an account, oldest first. A device that registers again keeps its age.
    pub(super) fn oldest_first<'a>(
        &mut self,
        user: &UserId,
        account: &'a Account,
    ) -> Result<Vec<(&'a DeviceEntry, Device)>, ApplyFault> {
        let mut devices = Vec::with_capacity(account.devices.len());
        for entry in &account.devices {
            devices.push((entry, self.device_record(user, entry.device)?));
        }
        devices.sort_by_key(|(_, record)| record.first_installation);
        Ok(devices)
    }
}

/// Refuses a command that authenticates in another way than the account's devices do.
pub(super) fn check_authentication(
    account: &Account,
    wanted: Authentication,
) -> Result<(), Refusal> {
    match account.authentication.filter(|current| *current != wanted) {
        None => Ok(()),
        Some(Authentication::Signatures) => Err(Refusal::AccountSigns),
        Some(Authentication::Tokens) => Err(Refusal::AccountUsesTokens),
    }
}

/// Refuses an access key unless it comes from the `stored` device, in the way that the device
/// authenticates.
pub(super) fn may_put_access_key(
    command: &PutAccessKey,
    account: &Account,
    stored: &Device,
) -> Result<(), Refusal> {
    match &command.by.signer {
        _ if command.by.token == Token::Operator => Ok(()),
        Some(signer) if signer.key == stored.authentication_key => Ok(()),
        Some(_) => Err(Refusal::SignerMismatch),
        None => check_authentication(account, Authentication::Tokens),
    }
}
