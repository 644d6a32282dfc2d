//! The model's rules about who may do what. They are derived from the keys each time.

use super::*;

impl User {
    /// Refuses a command that `signs` if the user's devices do not, and the other way round.
    fn check_signs(&self, signs: bool) -> Result<(), Refusal> {
        match self.signs {
            Some(true) if !signs => Err(Refusal::AccountSigns),
            Some(false) if signs => Err(Refusal::AccountUsesTokens),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn may_publish(
        &self,
        command: &PublishKeys,
        old: Option<&Device>,
    ) -> Result<(), Refusal> {
        let Some(signed) = &command.signed else { return self.check_signs(false) };
        let Some(old) = old else { return Ok(()) };
        self.check_signs(true)?;
        check_signer(&signed.by, &old.keys)
    }

    pub(super) fn may_register(
        &self,
        by: &Credentials,
        new: &ListedDevice,
        old: Option<&Device>,
    ) -> Result<(), Refusal> {
        if by.token != Token::AccountKeyReset || !self.devices.is_empty() {
            self.check_signs(true)?;
        }
        let old = old.map_or(new, |old| &old.keys);
        check_signer(by, old)?;

        let keeps_a_key = old.authentication_key == new.authentication_key
            || old.identity_key == new.identity_key;
        match by.token {
            Token::Operator => Ok(()),
            _ if !keeps_a_key => Err(Refusal::BothKeysChanged),
            Token::Missing if !self.is_in_charge(by) => Err(Refusal::TokenRequired),
            _ => Ok(()),
        }
    }

    pub(super) fn may_put_list(&self, by: &Credentials) -> Result<(), Refusal> {
        self.check_signs(true)?;
        match by.token {
            Token::Operator => Ok(()),
            _ if !self.lists.is_empty() => Ok(()),
            Token::Missing => Err(Refusal::TokenRequired),
            _ if self.is_in_charge(by) => Ok(()),
            _ => Err(Refusal::FirstListByNewerDevice),
        }
    }

    pub(super) fn may_put_access_key(
        &self,
        by: &Credentials,
        device: &Device,
    ) -> Result<(), Refusal> {
        if by.signer.is_some() || by.token == Token::Operator {
            check_signer(by, &device.keys)?;
        } else {
            self.check_signs(false)?;
        }
        if self.serves(device.keys.device) { Ok(()) } else { Err(Refusal::DeviceNotListed) }
    }

    pub(super) fn may_remove(&self, command: &RemoveDevice) -> Result<(), Refusal> {
        let RemoveDevice { device, ref by, .. } = *command;
        let stored = self.devices.get(&device);
        let is_resetting = self.account_key_reset.is_some_and(|reset| reset.device == device);
        let is_exposed = match self.lists.last() {
            Some(_) => stored.is_none() || !self.serves(device) || is_resetting,
            None => by.token != Token::Missing,
        };

        let is_allowed = match (&by.signer, by.token) {
            (_, Token::Operator) => true,
            (Some(signer), _) if signer.device == device => {
                return stored.map_or(Ok(()), |stored| check_signer(by, &stored.keys));
            }
            (Some(_), _) if self.signer(by).is_none() => return Err(Refusal::SignerMismatch),
            (Some(_), _) => is_exposed && self.is_in_charge(by),
            (None, _) if self.signs == Some(true) => return Err(Refusal::AccountSigns),
            (None, Token::Device(own)) => own == device || self.is_oldest(own),
            (None, token) => token != Token::Missing,
        };
        if is_allowed { Ok(()) } else { Err(Refusal::RemovalNotAllowed) }
    }

    /// The account key reset that `command` begins or continues, if its list has another account
    /// key.
    pub(super) fn account_key_reset_by(
        &self,
        command: &PutDeviceList,
        &Context { now, wall, policy, .. }: &Context,
    ) -> Result<Option<AccountKeyReset>, Refusal> {
        let key = &command.list.signed.account_key;
        if self.lists.last().is_none_or(|last| last.signed.account_key == *key) {
            return Ok(None);
        }
        let signer = self.signer(&command.by).ok_or(Refusal::AccountKeyMismatch)?;
        let after_wait = |time: TimestampMs| TimestampMs(time.0 + policy.account_key_reset_wait_ms);
        let new = (command.by.token == Token::AccountKeyReset).then(|| AccountKeyReset {
            device: signer.keys.device,
            installation: signer.installation,
            at: after_wait(now),
            date: after_wait(wall),
        });
        let begun = self.account_key_reset.filter(|reset| reset.device == signer.keys.device);
        begun.or(new).ok_or(Refusal::AccountKeyMismatch).map(Some)
    }

    pub(super) fn can_object_to(&self, device: AnyDeviceId) -> bool {
        self.devices.keys().any(|other| *other != device && self.serves(*other))
    }

    fn signer(&self, by: &Credentials) -> Option<&Device> {
        let signer = by.signer.as_ref()?;
        self.devices
            .get(&signer.device)
            .filter(|device| device.keys.authentication_key == signer.key)
    }

    fn is_in_charge(&self, by: &Credentials) -> bool {
        self.signer(by).is_some_and(|signer| match self.lists.last() {
            Some(_) => self.serves(signer.keys.device),
            None => self.is_oldest(signer.keys.device),
        })
    }

    fn is_oldest(&self, id: AnyDeviceId) -> bool {
        let oldest = self.devices.values().min_by_key(|device| device.first);
        oldest.is_some_and(|oldest| oldest.keys.device == id)
    }
}

/// Refuses a request unless it is an operator's, or the device with these `keys` has signed it.
pub(super) fn check_signer(by: &Credentials, keys: &ListedDevice) -> Result<(), Refusal> {
    let has_signed = by.signer.as_ref().is_some_and(|signer| signer.key == keys.authentication_key);
    if has_signed || by.token == Token::Operator { Ok(()) } else { Err(Refusal::SignerMismatch) }
}
