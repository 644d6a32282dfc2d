//! The model's rules about who may do what. They are derived from the keys each time.

use oncekey_types::{DeviceId, TimestampMs};

use super::{Device, User};
use crate::{command::*, outcome::*};

impl User {
    pub(super) fn may_register(&self, command: &Register) -> Result<(), Refusal> {
        let by = &command.by;
        if by.token == Token::Operator {
            return Ok(());
        }
        let old = command.follows.map_or(command, |_| &self.devices[&command.device].register);
        if by.signer.clone().map(|signer| signer.key).unwrap_or_default() != old.authentication_key
        {
            return Err(Refusal::SignerMismatch);
        }
        let keeps_a_key = old.authentication_key == command.authentication_key
            || old.info.identity_key == command.info.identity_key;
        if !keeps_a_key {
            return Err(Refusal::BothKeysChanged);
        }
        if by.token == Token::Missing && !self.is_in_charge(by) {
            return Err(Refusal::TokenRequired);
        }
        match command.device_list {
            Some(_) if !self.devices.is_empty() => self.may_put_list(by),
            _ => Ok(()),
        }
    }

    pub(super) fn may_put_list(&self, by: &Credentials) -> Result<(), Refusal> {
        match by.token {
            Token::Operator => Ok(()),
            _ if !self.lists.is_empty() => Ok(()),
            Token::Missing => Err(Refusal::TokenRequired),
            _ if self.is_in_charge(by) => Ok(()),
            _ => Err(Refusal::FirstListByNewerDevice),
        }
    }

    pub(super) fn may_remove(&self, command: &RemoveDevice) -> Result<(), Refusal> {
        let by = &command.by;
        let is_resetting_account_key =
            self.account_key_reset.is_some_and(|reset| reset.device == command.device);
        let is_exposed = match self.lists.last() {
            Some(_) => !self.serves(command.device) || is_resetting_account_key,
            None => by.token != Token::Missing,
        };
        match &by.signer {
            _ if by.token == Token::Operator => Ok(()),
            None => Err(Refusal::SignerMismatch),
            Some(_) if self.signer(by).is_none() => Err(Refusal::SignerMismatch),
            Some(signer) if signer.device == command.device => Ok(()),
            Some(_) if is_exposed && self.is_in_charge(by) => Ok(()),
            Some(_) => Err(Refusal::RemovalNotAllowed),
        }
    }

    /// The account key reset that `command` begins or continues, if its list has another account
    /// key.
    pub(super) fn account_key_reset_by(
        &self,
        command: &PutDeviceList,
        now: TimestampMs,
        wall: TimestampMs,
        policy: &Policy,
    ) -> Result<Option<AccountKeyReset>, Refusal> {
        let key = &command.list.signed.account_key;
        if self.lists.last().is_none_or(|last| last.signed.account_key == *key) {
            return Ok(None);
        }
        let signer = self.signer(&command.by).ok_or(Refusal::AccountKeyMismatch)?;
        let after_wait = |time: TimestampMs| TimestampMs(time.0 + policy.account_key_reset_wait_ms);
        let new = (command.by.token == Token::AccountKeyReset).then(|| AccountKeyReset {
            device: signer.register.device,
            registration: signer.registration(),
            at: after_wait(now),
            date: after_wait(wall),
        });
        let begun = self.account_key_reset.filter(|reset| reset.device == signer.register.device);
        begun.or(new).ok_or(Refusal::AccountKeyMismatch).map(Some)
    }

    pub(super) fn can_object_to(&self, device: DeviceId) -> bool {
        self.devices.keys().any(|other| *other != device && self.serves(*other))
    }

    fn signer(&self, by: &Credentials) -> Option<&Device> {
        let signer = by.signer.as_ref()?;
        self.devices
            .get(&signer.device)
            .filter(|device| device.register.authentication_key == signer.key)
    }

    fn is_in_charge(&self, by: &Credentials) -> bool {
        self.signer(by).is_some_and(|signer| match self.lists.last() {
            Some(_) => self.serves(signer.register.device),
            None => self.devices.values().all(|other| signer.first <= other.first),
        })
    }
}
