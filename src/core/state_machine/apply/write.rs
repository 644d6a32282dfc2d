//! The writes of a registered device that uses Oncekey's native protocol: rotating its signed
//! prekey, and uploading one-time prekeys.
//!
//! Each write has a `tag`, which consists of the device's sequence number, `seq`, and a digest of
//! the request.

use oncekey_types::{PreKeyKind, RegistrationId, UserId};

use super::{
    CommandError, Machine, check, pool_state,
    rights::{check_authentication, check_seq},
    used_ids::{Uploader, items},
    used_keys::NewKey,
};
use crate::{
    command::{AddOneTimePreKeys, ReplaceSignedPreKey},
    digest::{self, UploadMode},
    outcome::{Outcome, Refusal},
    record::{
        account::{Account, AccountRecordKey, Authentication, DeviceEntry},
        device::{Device, DeviceKey, Upload},
        former::FormerDevicesKey,
        pool::Cursor,
    },
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    /// Rotates a device's signed prekey. A retry changes nothing and gets the first answer.
    pub(super) fn replace_signed_prekey(
        &mut self,
        command: &ReplaceSignedPreKey,
    ) -> Result<Outcome, CommandError> {
        check::signed_prekey(&command.signed_prekey)?;
        let (mut device, mut entry) = self.device(&command.user, command.device)?;
        let mut account = self.account(&command.user)?;
        check_native(&account, &device)?;
        check_registration(&entry, command.registration)?;

        // A retry either repeats the last write exactly, or has the current signed prekey with a
        // new `seq` or signature.
        if device.last_tag == command.tag {
            return Ok(device.last_outcome);
        }
        let new = &command.signed_prekey;
        let old = device.info.signed_prekey.as_ref();
        let is_same_key = old.is_some_and(|old| new.keys() == old.keys());
        let times = old.map(|old| (old.created, old.expires));
        if is_same_key && times == Some((new.created, new.expires)) {
            return Ok(Outcome::SignedPreKeyReplaced(device.signed_prekey_answer));
        }

        check_seq(&device, command.tag.seq)?;
        if old.is_some_and(|old| new.id == old.id && new.key != old.key) {
            return Err(Refusal::SignedPreKeyIdUsed { id: new.id }.into());
        }

        // A signed prekey can come with a last-resort KEM prekey. Each of the two must be either a
        // current key of the device, or one that was never uploaded before.
        let user = &command.user;
        let keys = NewKey::of_signed(new).filter(|key| !key.is_reusable_in(&device.info));
        let keys: Vec<_> = keys.collect();
        self.check_unused(user, &account, Some(&device.info), &keys)?;

        // From here on the command is accepted.
        if old.is_none_or(|old| old.id != new.id) {
            device.signed_prekey_accepted = self.wall;
        }
        device.info.signed_prekey = Some(new.clone());
        self.remember_keys(user, &mut account, &keys)?;
        entry.note_signed_prekey(new);

        let pool = pool_state(&device, &entry, PreKeyKind::X25519);
        device.signed_prekey_answer = pool;
        device.last_tag = command.tag;
        device.last_outcome = Outcome::SignedPreKeyReplaced(pool);
        Ok(self.finish_write(user, account, entry, device))
    }

    /// Appends one-time prekeys to a pool, or replaces the pool with them. A retry changes nothing
    /// and gets the first answer.
    pub(super) fn add_one_time_prekeys(
        &mut self,
        command: &AddOneTimePreKeys,
    ) -> Result<Outcome, CommandError> {
        check::upload(command)?;
        let AddOneTimePreKeys { ref user, kind, replace, one_time_prekeys: ref keys, .. } =
            *command;
        let mode = if replace { UploadMode::Replace } else { UploadMode::Append };

        let (mut device, mut entry) = self.device(&command.user, command.device)?;
        let mut account = self.account(&command.user)?;
        check_native(&account, &device)?;
        check_registration(&entry, command.registration)?;

        // A retry either repeats the last write exactly, or has the keys of the last upload under
        // another `seq`.
        if device.last_tag == command.tag {
            return Ok(device.last_outcome);
        }
        let digest = digest::upload(kind, mode, keys);
        if let Some(upload) = &device.upload
            && upload.digest == digest
        {
            return Ok(Outcome::OneTimePreKeysAdded(upload.answer));
        }

        // A new upload needs a higher `seq`, unused ids, room in the pool, and unused keys.
        check_seq(&device, command.tag.seq)?;
        let former = &self.records.read(&FormerDevicesKey(user))?.unwrap_or_default();
        let uploader =
            Uploader { account: &account, former, device: entry.device, record: &device };
        self.check_ids(&uploader, kind, keys)?;
        let staying = if replace { 0 } else { entry.pool(kind).map_or(0, Cursor::count) };
        self.check_room(staying, keys)?;
        let new: Vec<_> = items(keys).map(|prekey| NewKey::of(kind, prekey)).collect();
        self.check_unused(user, &account, Some(&device.info), &new)?;

        // From here on the command is accepted.
        let cursor = entry.pool_mut(kind);
        if replace {
            self.truncate_pool(user, command.registration, cursor, cursor.head)?;
        }
        let history = device.history_mut(kind, account.keys_uploaded);
        history.ids.insert(keys.iter().map(|key| key.id));
        self.push_keys(user, &mut entry, history, keys, &[])?;
        self.remember_keys(user, &mut account, &new)?;

        let pool = pool_state(&device, &entry, kind);
        device.upload = Some(Upload { digest, answer: pool });
        device.last_tag = command.tag;
        device.last_outcome = Outcome::OneTimePreKeysAdded(pool);
        Ok(self.finish_write(user, account, entry, device))
    }

    /// Stores what an accepted write has changed, and returns its outcome.
    fn finish_write(
        &mut self,
        user: &UserId,
        mut account: Account,
        mut entry: DeviceEntry,
        device: Device,
    ) -> Outcome {
        entry.last_active = self.wall.to_seconds();
        self.records.write(&DeviceKey(user, entry.device), &device);
        account.set_device(entry);
        self.records.write(&AccountRecordKey(user), &account);
        device.last_outcome
    }
}

fn check_native(account: &Account, device: &Device) -> Result<(), Refusal> {
    check_authentication(account, Authentication::Signatures)?;
    if device.is_native { Ok(()) } else { Err(Refusal::OtherProtocol) }
}

/// Refuses a write that was signed for another registration than the device's current one.
pub(super) fn check_registration(
    device: &DeviceEntry,
    signed_for: RegistrationId,
) -> Result<(), Refusal> {
    let current = device.registration;
    if signed_for != current {
        return Err(Refusal::RegistrationChanged { current: Some(current) });
    }
    Ok(())
}
