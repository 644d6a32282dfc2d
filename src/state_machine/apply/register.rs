//! Registers and removes devices. A device that is not on the user's device list never prevents a listed device from
//! registering.

use oncekey_types::{
    DeviceId, PreKeyKind, RegistrationId, UnixSeconds, UserId, key::SignedPreKey,
    limits::SEQ_JUMP_MAX,
};

use super::{
    CommandError, Machine, check,
    list::AccountKeyChange,
    pool_state,
    rights::chooses_authentication,
    used_ids::{Uploader, items, last_resort_id},
    used_keys::NewKey,
    write::{check_registration, check_seq},
};
use crate::{
    ApplyFault,
    command::{DeviceList, Register, RemoveDevice, Token},
    digest::{self, InstallationTag, UploadMode},
    outcome::{Outcome, PoolState, PreKeyRef, Refusal, Registered},
    record::{
        Kind,
        account::{Account, AccountKey, Authentication, DeviceEntry, DeviceListKey},
        device::{Device, DeviceKey, Upload},
        former::{FormerDevices, FormerDevicesKey},
        missing,
    },
    state::StateRead,
};

/// The effects of a registration that has passed all checks.
struct Accepted {
    registration: RegistrationId,
    is_listed: bool,
    /// The device that is evicted to make room for the new one.
    displaced: Option<DeviceId>,
    /// Whether the user's device list is deleted, because the account uses tokens from now on.
    ends_list: bool,
}

impl<S: StateRead> Machine<'_, S> {
    pub(super) fn register(&mut self, command: &Register) -> Result<Outcome, CommandError> {
        check::register(command)?;
        let user = &command.user;
        let previous = self.find_device(user, command.device)?;
        let current = previous.as_ref().map(|(_, entry)| entry.registration);
        if let Some((device, entry)) = &previous
            && self.is_registration_retry(device, entry, command)?
        {
            let registration = entry.registration;
            let pool = device.registration_answer;
            return Ok(Outcome::Registered(Registered { registration, pool }));
        }
        // An export may have devices that this cluster has never seen, so the check is by user id.
        if command.by.token == Token::Import && self.erased(user)?.is_some() {
            return Err(Refusal::ImportOfErasedUser.into());
        }
        self.check_not_erased(user, &command.info.identity_key.key)?;
        let account = match self.records.read(&AccountKey(user))? {
            Some(account) => account,
            None => self.new_account(user)?,
        };
        if command.follows != current && !self.reclaims_device_id(command, &account)? {
            return Err(Refusal::RegistrationChanged { current }.into());
        }
        let follows = previous.as_ref().filter(|_| command.follows.is_some());
        self.may_register(command, &account, follows.map(|(device, _)| device))?;
        let mut former = self.records.read(&FormerDevicesKey(user))?.unwrap_or_default();
        // A later export may have other keys for the device, so the check is by device id.
        if command.by.token == Token::Import && former.may_have(command.device) {
            return Err(Refusal::ImportOfFormerDevice.into());
        }
        check::jump(command.tag.seq.0, 0, SEQ_JUMP_MAX)?;
        if command.follows.is_none()
            && let Some(last) = former.last_seq(installation(command))
            && command.tag.seq <= last
        {
            return Err(Refusal::StaleSeq { given: command.tag.seq, last }.into());
        }
        let accepted = self.find_place(command, &account)?;
        if let Some((replaced, _)) = &previous {
            former.remember(command.device, replaced);
        }
        let record = self.new_device(command, accepted.registration);
        self.check_keys(command, &account, &former, &record)?;
        if let Some(list) = &command.device_list {
            self.check_list(user, &account, list, AccountKeyChange::Forbidden)?;
        }

        // From here on the command is accepted.
        Ok(self.put_device(command, account, previous, record, &accepted)?)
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
        // The last-resort prekey may keep its id, because a registration may keep that prekey.
        let uploader = Uploader { user, account, former, device, record, pools: None };
        let ids: Vec<(PreKeyRef, _)> = items(keys).map(|(item, key)| (item, key.id)).collect();
        self.check_ids(&uploader, PreKeyKind::X25519, &ids)?;
        self.check_room(0, keys)?;
        self.check_unused(user, account, None, &new_keys(command))
    }

    /// Decides whether the user has room for the device, and which device to evict if not.
    fn find_place(
        &mut self,
        command: &Register,
        account: &Account,
    ) -> Result<Accepted, CommandError> {
        let user = &command.user;
        let ends_list = chooses_authentication(&command.by, account)
            && Authentication::of(&command.authentication_key) == Authentication::Tokens;
        let list = match &command.device_list {
            None if !ends_list => self.stored_list(user, account)?,
            list => list.clone(),
        };
        let is_listed = list.as_ref().is_none_or(|list| is_on(list, command));
        let limit = self.bounds.devices_per_user;
        let mut displaced = None;
        if !account.has(command.device) && account.devices.len() >= limit as usize {
            if !is_listed {
                return Err(Refusal::TooManyDevices { limit }.into());
            }
            if let Some(list) = list {
                displaced = self.newest_unlisted(user, account, &list)?;
            }
            displaced = displaced.or(self.longest_expired(account));
            if displaced.is_none() {
                return Err(Refusal::TooManyDevices { limit }.into());
            }
        }
        let registration =
            account.next_registration.ok_or(Refusal::TooManyDevices { limit: u32::MAX })?;
        Ok(Accepted { registration, is_listed, displaced, ends_list })
    }

    /// Writes a registration that was checked, replacing the `previous` one with the same device id.
    fn put_device(
        &mut self,
        command: &Register,
        mut account: Account,
        previous: Option<(Device, DeviceEntry)>,
        mut record: Device,
        accepted: &Accepted,
    ) -> Result<Outcome, ApplyFault> {
        let user = &command.user;
        let device = command.device;
        let Accepted { registration, is_listed, displaced, ends_list } = *accepted;
        let authentication = Authentication::of(&command.authentication_key);
        // A new account has `resets` only if an erased user had its name. The transparency log may still have that
        // user's list, so it needs a new entry.
        if account.resets > 0 && self.records.read(&AccountKey(user))?.is_none() {
            self.queue_for_tlog(user, &mut account);
        }
        if account.devices.is_empty() {
            account.authentication = Some(authentication);
        }
        if ends_list {
            self.delete_list(user, &mut account);
        }
        let mut pools = Vec::new();
        if let Some((old, mut entry)) = previous {
            self.end_registration(user, &mut account, &old, &mut entry)?;
            if command.follows.is_some() {
                record.first_registration = old.first_registration;
                // Only a device that signs keeps its (now empty) pools. If it uses tokens, an attacker with a stolen
                // token may have created pools up to the limit on kinds.
                if authentication == Authentication::Signatures {
                    pools = entry.pools;
                }
            }
        }
        let signed_prekey = command.info.signed_prekey.as_ref();
        let mut entry = DeviceEntry {
            device,
            registration,
            pools,
            last_active: self.wall.to_seconds(),
            signed_prekey_expires: signed_prekey.map_or(UnixSeconds(0), |signed| signed.expires),
            is_listed,
            largest_key_package: 0,
        };
        self.put_first_keys(command, &mut account, &mut entry, &mut record)?;
        self.records.write(&DeviceKey(user, device), &record);
        if let Some(displaced) = displaced {
            let (record, _) =
                self.find_device(user, displaced)?.ok_or_else(|| missing(Kind::Device))?;
            self.discard(user, &mut account, displaced, &record)?;
        }
        account.set_device(entry);
        account.next_registration = registration.0.checked_add(1).map(RegistrationId);
        if let Some(list) = &command.device_list {
            self.put_list(user, &mut account, list)?;
        }
        self.meta.is_used = true;
        self.start_tlog(user, &mut account);
        self.count_devices(user, account.devices.len())?;
        self.records.write(&AccountKey(user), &account);
        Ok(record.last_outcome)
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
        if command.info.signed_prekey.is_some() {
            // Creates the pool even without keys, so that the device is asked to fill it.
            entry.pool_mut(kind);
        }
        if let Some(id) = last_resort_id(&command.info, PreKeyKind::MlKem1024) {
            record.history_mut(PreKeyKind::MlKem1024, account.keys_uploaded).ids.insert([id]);
        }
        if !keys.is_empty() {
            let history = record.history_mut(kind, account.keys_uploaded);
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

    /// Whether `command` takes a device id back from an unlisted device. The new device must be on the stored device
    /// list, or on the one in `command`.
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

    /// Whether `command` repeats the device's current registration, either exactly or with new signatures.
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
            && new.registration_id == old.registration_id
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

    pub(super) fn remove_device(
        &mut self,
        command: &RemoveDevice,
    ) -> Result<Outcome, CommandError> {
        let user = &command.user;
        let device = command.device;
        let account = self.records.read(&AccountKey(user))?.unwrap_or_default();
        if !account.has(device) && account.had(command.registration) {
            return Ok(Outcome::DeviceRemoved);
        }
        let (mut record, entry) = self.device(user, device)?;
        let mut account = self.account(user)?;
        self.may_remove(command, &account, &record, &entry)?;
        // A device must not escape its removal by registering again and again.
        let is_by_another =
            command.by.signer.as_ref().is_some_and(|signer| signer.device != device);
        let registrations = record.first_registration..=entry.registration;
        let may_name_earlier_registration =
            is_by_another && registrations.contains(&command.registration);
        if !may_name_earlier_registration {
            check_registration(&entry, command.registration)?;
        }
        if let Some(seq) = command.seq {
            check_seq(&record, seq)?;
        }

        // From here on the command is accepted.
        // The removal is a write, so it uses up its `seq`, too.
        record.last_tag.seq = command.seq.unwrap_or(record.last_tag.seq);
        self.discard(user, &mut account, device, &record)?;
        // This lets an operator reset an account whose account key is lost or belongs to an attacker. At a node without
        // authentication everybody counts as an operator, so there a `seq` shows that the device removes itself.
        let is_by_operator = command.by.token == Token::Operator && command.seq.is_none();
        if is_by_operator && account.devices.is_empty() {
            account.authentication = None;
            self.delete_list(user, &mut account);
        }
        if !account.is_known() {
            // The next device may belong to somebody else, who must not inherit the contacts' anonymous access.
            account.access_key = None;
        }
        self.count_devices(user, account.devices.len())?;
        self.records.write(&AccountKey(user), &account);
        Ok(Outcome::DeviceRemoved)
    }

    /// Deletes a device and its pool. The account is left for the caller to write.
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
        Ok(())
    }

    /// Empties the pools of a registration that is removed or replaced, and ends its account key reset. Its `seq`
    /// and its ids are remembered.
    fn end_registration(
        &mut self,
        user: &UserId,
        account: &mut Account,
        record: &Device,
        entry: &mut DeviceEntry,
    ) -> Result<(), ApplyFault> {
        let mut former = self.records.read(&FormerDevicesKey(user))?.unwrap_or_default();
        former.remember(entry.device, record);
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

    /// The record of a registration before it has any prekeys.
    fn new_device(&self, command: &Register, registration: RegistrationId) -> Device {
        let kind = PreKeyKind::X25519;
        let pool =
            PoolState { kind, count: 0, filled: 0, signed_prekey: None, highest_accepted: None };
        Device {
            info: command.info.clone(),
            first_registration: registration,
            installation: installation(command),
            histories: Vec::new(),
            authentication_key: command.authentication_key.clone(),
            authentication_signature: command.authentication_signature.clone(),
            signed_prekey_accepted: self.wall,
            registration_tag: command.tag,
            registration_answer: pool,
            signed_prekey_answer: pool,
            upload: None,
            last_tag: command.tag,
            last_outcome: Outcome::Registered(Registered { registration, pool }),
        }
    }
}

/// A new device may reuse a device id and an identity key, and counts `seq` from 1. So an installation is identified
/// by its authentication key, or else by the signed prekey that it registers with.
fn installation(command: &Register) -> InstallationTag {
    let own_key = match &command.info.signed_prekey {
        Some(signed) if command.authentication_key.0.is_empty() => &signed.key,
        _ => &command.authentication_key,
    };
    digest::installation(command.device, &command.info.identity_key, own_key)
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
