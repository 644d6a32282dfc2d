//! Writes of a device: a new signed prekey, more or other one-time prekeys, a new last-resort prekey.

use oncekey_types::{
    OneTimePreKeyId, PreKeyKind, RegistrationId, Seq, UserId, limits::SEQ_JUMP_MAX,
};

use super::{
    CommandError, Machine, check, pool_state,
    used_ids::{Uploader, items, last_resort_id},
    used_keys::NewKey,
};
use crate::{
    command::{AddOneTimePreKeys, DeviceInfo, ReplaceSignedPreKey},
    digest::{self, UploadMode},
    outcome::{Outcome, PreKeyRef, Refusal},
    record::{
        account::{Account, AccountKey, DeviceEntry},
        device::{Device, DeviceKey, Upload},
        former::FormerDevicesKey,
        pool::Cursor,
    },
    state::StateRead,
};

impl<S: StateRead> Machine<'_, S> {
    pub(super) fn replace_signed_prekey(
        &mut self,
        command: &ReplaceSignedPreKey,
    ) -> Result<Outcome, CommandError> {
        check::signed_prekey(&command.signed_prekey)?;
        let (mut device, mut entry) = self.device(&command.user, command.device)?;
        check_registration(&entry, command.registration)?;
        if device.last_tag == command.tag {
            return Ok(device.last_outcome);
        }
        let new = &command.signed_prekey;
        let old = device.info.signed_prekey.as_ref();
        let is_same_key = old.is_some_and(|old| new.keys() == old.keys());
        let times = old.map(|old| (old.created, old.expires));
        // This is the current signed prekey, possibly with a new signature.
        if is_same_key && times == Some((new.created, new.expires)) {
            return Ok(Outcome::SignedPreKeyReplaced(device.signed_prekey_answer));
        }
        check_seq(&device, command.tag.seq)?;
        if old.is_some_and(|old| new.id == old.id && new.key != old.key) {
            return Err(Refusal::SignedPreKeyIdUsed { id: new.id }.into());
        }
        let user = &command.user;
        let kem = PreKeyKind::MlKem1024;
        let mut account = self.account(user)?;
        // Signal's apps rotate the two keys independently, so either may stay.
        let is_same_kem = old.is_some_and(|old| new.last_resort() == old.last_resort());
        let info = DeviceInfo { signed_prekey: Some(new.clone()), ..device.info.clone() };
        let kem_id = last_resort_id(&info, kem).filter(|_| !is_same_kem);
        if let Some(id) = kem_id {
            self.check_ids_of(
                user,
                &account,
                (&device, &entry),
                kem,
                &[(PreKeyRef::KemPreKey, id)],
                UploadMode::Append,
            )?;
        }
        let keys = NewKey::of_signed(new).filter(|key| !key.is_reusable_in(&device.info));
        let keys: Vec<_> = keys.collect();
        self.check_unused(user, &account, Some(&device.info), &keys)?;

        // From here on the command is accepted.
        if old.is_none_or(|old| old.id != new.id) {
            device.signed_prekey_accepted = self.wall;
        }
        device.info = info;
        if let Some(id) = kem_id {
            device.history_mut(kem, account.keys_uploaded).ids.insert([id]);
        }
        self.remember_keys(user, &mut account, &keys)?;
        entry.signed_prekey_expires = new.expires;
        let pool = pool_state(&device, &entry, PreKeyKind::X25519);
        device.signed_prekey_answer = pool;
        device.last_tag = command.tag;
        device.last_outcome = Outcome::SignedPreKeyReplaced(pool);
        Ok(self.finish_write(user, account, entry, device))
    }

    pub(super) fn add_one_time_prekeys(
        &mut self,
        command: &AddOneTimePreKeys,
    ) -> Result<Outcome, CommandError> {
        check::upload(command)?;
        let AddOneTimePreKeys { ref user, kind, replace, one_time_prekeys: ref keys, .. } =
            *command;
        let last_resort = command.last_resort.as_ref().map(|last_resort| &last_resort.prekey);
        let mode = if replace { UploadMode::Replace } else { UploadMode::Append };
        let (mut device, mut entry) = self.device(&command.user, command.device)?;
        check_registration(&entry, command.registration)?;
        if device.last_tag == command.tag {
            return Ok(device.last_outcome);
        }
        let digest = digest::upload(kind, mode, keys.iter().chain(last_resort));
        if let Some(upload) = &device.upload
            && upload.digest == digest
        {
            return Ok(Outcome::OneTimePreKeysAdded(upload.answer));
        }
        check_seq(&device, command.tag.seq)?;
        let mut account = self.account(user)?;
        check::kinds(&entry, kind)?;
        let expired = self.skip_expired(user, entry.registration, entry.pool_mut(kind))?;
        let new = items(keys).chain(last_resort.map(|key| (PreKeyRef::LastResort, key)));
        let new: Vec<_> = new.collect();
        let ids: Vec<_> = new.iter().map(|&(item, key)| (item, key.id)).collect();
        let new: Vec<_> = new.into_iter().map(|prekey| NewKey::of(kind, prekey)).collect();
        self.check_ids_of(user, &account, (&device, &entry), kind, &ids, mode)?;
        let staying = if replace { 0 } else { entry.pool(kind).map_or(0, Cursor::count) };
        self.check_room(staying, keys)?;
        check::key_package_bytes(&account, &mut entry, staying, command)?;
        self.check_unused(user, &account, Some(&device.info), &new)?;

        // From here on the command is accepted.
        self.delete_chunks(user, entry.registration, kind, expired);
        if replace {
            self.drop_waiting_keys(user, entry.registration, entry.pool_mut(kind))?;
        }
        let history = device.history_mut(kind, account.keys_uploaded);
        history.ids.insert(last_resort.map(|key| key.id));
        self.push_keys(user, &mut entry, history, keys, &command.expires)?;
        self.remember_keys(user, &mut account, &new)?;
        if let Some(last_resort) = &command.last_resort {
            device.info.last_resort.retain(|other| other.kind != kind);
            device.info.last_resort.push(last_resort.clone());
        }
        let pool = pool_state(&device, &entry, kind);
        device.upload = Some(Upload { digest, answer: pool });
        device.last_tag = command.tag;
        device.last_outcome = Outcome::OneTimePreKeysAdded(pool);
        Ok(self.finish_write(user, account, entry, device))
    }

    /// Checks the new ids that a registered device uploads to its pool of this `kind`.
    fn check_ids_of(
        &mut self,
        user: &UserId,
        account: &Account,
        (record, entry): (&Device, &DeviceEntry),
        kind: PreKeyKind,
        ids: &[(PreKeyRef, OneTimePreKeyId)],
        mode: UploadMode,
    ) -> Result<(), CommandError> {
        let former = &self.records.read(&FormerDevicesKey(user))?.unwrap_or_default();
        let device = entry.device;
        let pools = match mode {
            UploadMode::Append => Some(entry),
            UploadMode::Replace => None,
        };
        self.check_ids(&Uploader { user, account, former, device, record, pools }, kind, ids)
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
        self.records.write(&AccountKey(user), &account);
        device.last_outcome
    }
}

pub(super) fn check_seq(device: &Device, given: Seq) -> Result<(), Refusal> {
    let last = device.last_tag.seq;
    if given <= last {
        return Err(Refusal::StaleSeq { given, last });
    }
    check::jump(given.0, last.0, SEQ_JUMP_MAX)
}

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
