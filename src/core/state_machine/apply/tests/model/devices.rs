//! How the model registers and removes devices, and refuses writes that come too late.

use super::{rights::check_signer, *};

impl User {
    pub(super) fn publish(
        &mut self,
        command: &PublishKeys,
        context: &Context,
    ) -> Result<Outcome, Refusal> {
        if let Some(given) = command.epoch.filter(|given| *given != context.epoch) {
            return Err(Refusal::EpochMismatch { given, current: context.epoch });
        }

        let old = self.devices.get(&command.device).filter(|old| !self.reclaims(command, old));
        self.may_publish(command, old)?;
        if old.is_none() {
            self.check_unless_removed(command)?;
        }
        if let PublishMode::Import { .. } = command.mode {
            if old.is_some_and(|old| old.writes[0].mode == command.mode) {
                return Ok(Outcome::Published(Published { repeated: true, ..Default::default() }));
            }
            self.check_import(command.device)?;
            let is_in_use = self.devices.is_empty()
                || self.devices.values().any(|device| device.last_write() > TimestampMs(0))
                || self.lists.last() != command.device_list();
            let joins_signers = command.signed.is_some() && self.signs == Some(true);
            if joins_signers && is_in_use && !context.is_first_version {
                return Err(Refusal::AccountSigns);
            }
        } else {
            self.check_time(command, old, context)?;
        }

        let old = old.cloned();
        let waiting = self.waiting();
        let may_put_list = match &command.signed {
            Some(signed) if !self.devices.is_empty() => self.may_put_list(&signed.by),
            Some(_) | None => Ok(()),
        };
        let mut evicted = None;
        if !old.as_ref().is_some_and(|old| old.is_author_of(command)) {
            evicted = self.check_installation(command, old.as_ref(), context)?;
            self.install(command, old.as_ref(), context);
        } else if old.is_some_and(|old| old.info.registration_id.is_none())
            && !context.is_first_version
        {
            self.check_registration_id_has_not_ended(command)?;
        }

        if let Some(list) = command.device_list() {
            may_put_list?;
            self.check_not_erased(&list.signed.account_key)?;
            chained(&self.lists, list, None)?;
            self.put(list);
        }
        let published = self.take_prekeys(command, context)?;
        if !context.is_first_version {
            let dropped = &waiting - &self.waiting();
            let device = self.devices.get_mut(&command.device).expect("is registered");
            for upload in command.pools.iter().filter(|upload| has_any(upload, &dropped)) {
                device.pool_mut(upload.kind).overwritten = command.time.next();
            }
        }

        if let Some(id) = evicted {
            self.add_ending(id, self.devices[&id].after_writes());
            self.end_installation(id, self.devices[&id].last_write(), context);
            self.events.push("a device is evicted");
        }

        let dropped = &waiting - &self.waiting();
        let is_retry_barred = !context.is_first_version && evicted.is_none();
        if !is_retry_barred && command.pools.iter().any(|upload| has_any(upload, &dropped)) {
            self.events.push(DROPS_OWN_KEY);
        }
        Ok(Outcome::Published(published))
    }

    /// Whether `command` is from a listed device, and the `old` one with its id is unlisted.
    fn reclaims(&self, command: &PublishKeys, old: &Device) -> bool {
        let new = as_listed(command);
        let signer = command.signed.as_ref().and_then(|signed| signed.by.signer.as_ref());
        self.list_after(command).is_some_and(|list| list.devices.contains(&new))
            && signer.is_none_or(|signer| signer.key == new.authentication_key)
            && !self.serves(command.device)
            && !old.is_author_of(command)
    }

    fn list_after<'a>(&'a self, command: &'a PublishKeys) -> Option<&'a DeviceList> {
        command.device_list().or(self.lists.last())
    }

    fn check_unless_removed(&self, command: &PublishKeys) -> Result<(), Refusal> {
        let Some(SignedPublish { by, authentication: Some(_), unless_removed: true, .. }) =
            &command.signed
        else {
            return Ok(());
        };

        let new = as_listed(command);
        check_signer(by, &new)?;
        match self.former.iter().rfind(|former| former.keys == new) {
            Some(&Former { last_write, .. }) => Err(Refusal::DeviceWasRemoved { last_write }),
            None => Ok(()),
        }
    }

    fn check_registration_id_has_not_ended(&self, command: &PublishKeys) -> Result<(), Refusal> {
        let is_refill = command.mode != PublishMode::ReplaceIdentity && command.signed.is_none();
        let has_id = |former: &&Former| {
            former.registration_id.is_some_and(|id| Some(id) == command.registration_id)
        };
        let mut ended = self.former.iter().filter(|former| former.keys == as_listed(command));
        match ended.rfind(has_id).filter(|_| is_refill) {
            Some(&Former { last_write, .. }) => Err(Refusal::DeviceWasRemoved { last_write }),
            None => Ok(()),
        }
    }

    fn check_may_return(&self, command: &PublishKeys) -> Result<(), Refusal> {
        if command.mode == PublishMode::ReplaceIdentity || command.signed.is_some() {
            return Ok(());
        }

        let new = as_listed(command);
        let is_author = |former: &&Former| match command.registration_id {
            Some(id) => former.keys == new && former.registration_id.is_none_or(|old| old == id),
            None => {
                former.keys.device == new.device && former.keys.identity_key == new.identity_key
            }
        };
        match self.former.iter().rfind(is_author) {
            Some(&Former { last_write, .. }) => Err(Refusal::DeviceWasRemoved { last_write }),
            None => Ok(()),
        }
    }

    fn check_import(&self, id: AnyDeviceId) -> Result<(), Refusal> {
        let is_former = self.former.iter().any(|former| former.keys.device == id);
        if self.devices.contains_key(&id) {
            Err(Refusal::ImportOfExistingDevice)
        } else if !self.erased.erasures.is_empty() {
            Err(Refusal::ImportOfErasedUser)
        } else if is_former || self.ended(id) > TimestampMs(0) {
            Err(Refusal::ImportOfFormerDevice)
        } else {
            Ok(())
        }
    }

    fn check_time(
        &self,
        command: &PublishKeys,
        old: Option<&Device>,
        context: &Context,
    ) -> Result<(), Refusal> {
        let PublishKeys { device: id, time, .. } = *command;
        let removed = if old.is_some() { self.removed(id) } else { self.ended(id) };
        let removal = (LaterEvent::Removal, removed);

        let Some(stored) = self.devices.get(&id) else {
            return context.check_order(time, &[removal]);
        };
        let has_returned = self.former.iter().any(|former| {
            former.keys == stored.keys && former.registration_id == stored.remembered_id()
        });
        let is_named = command.mode != PublishMode::Update
            && command.registration_id == stored.info.registration_id;
        let new = as_listed(command);
        let is_related = stored.keys.identity_key == new.identity_key
            || stored.keys.authentication_key == new.authentication_key;
        let earliest = if old.is_none() {
            if is_related { stored.reinstalled.next() } else { TimestampMs(0) }
        } else if !stored.is_author_of(command) {
            stored.registered().max(stored.reinstalled).next()
        } else if is_named && (context.is_first_version || !has_returned) {
            TimestampMs(0)
        } else {
            stored.reinstalled
        };

        let mut checked =
            context.check_order(time, &[removal, (LaterEvent::Installation, earliest)]);
        if let Err(Refusal::StaleWrite { earliest, .. }) = &mut checked
            && old.is_some_and(|old| old.is_author_of(command) && !context.is_first_version)
        {
            *earliest = stored.after_writes().max(*earliest);
        }
        checked
    }

    /// Checks that `command` may begin an installation, and returns the device that must make room.
    fn check_installation(
        &self,
        command: &PublishKeys,
        old: Option<&Device>,
        &Context { wall, policy, bounds, is_first_version, .. }: &Context,
    ) -> Result<Option<AnyDeviceId>, Refusal> {
        let new = as_listed(command);
        let has_other_identity = old.is_some_and(|old| old.keys.identity_key != new.identity_key);
        if has_other_identity && command.mode != PublishMode::ReplaceIdentity {
            return Err(Refusal::IdentityKeyChanged);
        }
        let is_bare_import = command.imports_bare_device() && !is_first_version;
        if !is_complete(command) && !is_bare_import {
            let unknown = Refusal::UnknownDevice { device: new.device };
            return Err(old.map_or(unknown, |_| Refusal::IncompleteInstallation));
        }
        if let Some(signed) = &command.signed {
            self.may_register(&signed.by, &new, old)?;
        }
        if !is_first_version {
            self.check_may_return(command)?;
        }

        let limit = bounds.devices_per_user;
        let mut evicted = None;
        if !self.devices.contains_key(&new.device) && self.devices.len() as u32 == limit {
            let list = self.list_after(command);
            let is_listed = |keys| list.is_none_or(|list| list.devices.contains(keys));
            let unlisted = self.devices.values().filter(|device| !is_listed(&device.keys));
            let expired = self.devices.values().filter(|device| device.has_expired(&policy, wall));

            let newest = unlisted.max_by_key(|device| device.first);
            let victim = newest.or(expired.min_by_key(|device| device.active));
            let victim = victim.filter(|_| is_listed(&new));
            evicted = Some(victim.ok_or(Refusal::TooManyDevices { limit })?.keys.device);
        }

        self.check_not_erased(&new.identity_key.key)?;
        Ok(evicted)
    }

    /// Begins an installation without prekeys, which continues the `old` one if there is one.
    fn install(&mut self, command: &PublishKeys, old: Option<&Device>, context: &Context) {
        let PublishKeys { device: id, time, ref identity_key, .. } = *command;
        let is_foreign = |write: TimestampMs| write.0 < context.epoch.0.max(1);
        let former =
            self.former.iter().rfind(|former| former.keys.identity_key.key == identity_key.key);
        let inherits_keys = former.is_some_and(|former| is_foreign(former.last_write))
            || old.filter(|old| old.keys.identity_key == *identity_key).is_some_and(|old| {
                is_foreign(old.last_write()) || old.first_uploads == Some(BTreeMap::new())
            });
        if let Some(stored) = self.devices.get(&id) {
            self.end_installation(id, stored.last_write(), context);
            self.events.extend(old.is_none().then_some("an id is reclaimed"));
        }

        let installation = installation_after(self.installations, context.epoch);
        self.installations = installation.0;
        self.signs = Some(command.signed.is_some());

        let has_predecessor = old.is_some() || self.ended(id) > TimestampMs(0);
        let after_old = old.filter(|_| !context.is_first_version).map(Device::after_writes);
        let began = after_old.map_or(time, |after_old| after_old.max(time));
        let may_be_newer_than_backup =
            !context.epoch.is_first() && context.wall.0 <= context.epoch.0 + 30 * 24 * 3600 * 1000;
        let has_first_uploads =
            !context.is_first_version && (may_be_newer_than_backup || inherits_keys);
        let info = DeviceInfo {
            identity_key: command.identity_key.clone(),
            registration_id: None,
            signed_prekey: None,
            last_resort: Vec::new(),
        };
        let device = Device {
            keys: as_listed(command),
            info,
            installation,
            first: old.map_or((installation, time), |old| old.first),
            reinstalled: if has_predecessor { began } else { TimestampMs(0) },
            inherited: old.map(Device::registered).unwrap_or_default(),
            writes: Vec::new(),
            first_uploads: has_first_uploads.then(BTreeMap::new),
            first_version_writes: 0,
            pools: Vec::new(),
            signed_at: context.wall,
            active: context.wall.to_seconds(),
        };
        self.devices.insert(id, device);
    }

    pub(super) fn remove(
        &mut self,
        command: &RemoveDevice,
        context: &Context,
    ) -> Result<Outcome, Refusal> {
        let RemoveDevice { device: id, time, ref by, .. } = *command;
        self.may_remove(command)?;
        let is_by_itself = by.signer.as_ref().is_some_and(|signer| signer.device == id);
        let is_by_former_key =
            is_by_itself && by.token != Token::Operator && !self.devices.contains_key(&id);
        if !is_by_former_key || context.is_first_version {
            self.add_ending(id, time.next());
        }
        let Some(device) = self.devices.get(&id) else { return Ok(Outcome::DeviceRemoved) };

        let (_, first) = device.first;
        let registered = device.registered();
        let earliest = if self.signs == Some(true) && !is_by_itself { first } else { registered };
        context.check_order(time, &[(LaterEvent::Installation, earliest)])?;

        let last_write = device.last_write();
        let last_write = if is_by_itself { last_write.max(time) } else { last_write };
        let ending =
            if context.is_first_version { registered.next() } else { device.after_writes() };
        self.end_installation(id, last_write, context);
        self.add_ending(id, ending);

        if by.token == Token::Operator && by.signer.is_none() && self.devices.is_empty() {
            self.signs = None;
            self.delete_lists();
        }
        if self.devices.is_empty() && self.lists.is_empty() {
            self.access_key = None;
        }
        Ok(Outcome::DeviceRemoved)
    }

    fn end_installation(&mut self, id: AnyDeviceId, last_write: TimestampMs, context: &Context) {
        let device = self.devices.remove(&id).expect("is registered");
        self.account_key_reset.take_if(|reset| reset.device == id);
        let registration_id = device.remembered_id().filter(|_| !context.is_first_version);
        self.former.push(Former { keys: device.keys, registration_id, last_write });
    }

    /// Refuses all writes for the device `id` from before this `time`.
    fn add_ending(&mut self, id: AnyDeviceId, time: TimestampMs) {
        self.endings.push((Some(id), time.max(self.ended(id))));
    }

    /// When the last device with this id was removed.
    fn removed(&self, id: AnyDeviceId) -> TimestampMs {
        let own = self.endings.iter().filter(|(other, _)| *other == Some(id));
        own.map(|(_, time)| *time).max().unwrap_or_default()
    }

    /// When the last device with this id was removed, or the user was erased.
    fn ended(&self, id: AnyDeviceId) -> TimestampMs {
        let erasures = self.endings.iter().filter(|(other, _)| other.is_none());
        erasures.map(|(_, time)| *time).fold(self.removed(id), TimestampMs::max)
    }
}

impl Device {
    /// Whether `command` has the keys and the registration id of this installation.
    fn is_author_of(&self, command: &PublishKeys) -> bool {
        let ids = self.info.registration_id.zip(command.registration_id);
        command.identity_key == self.keys.identity_key
            && ids.is_none_or(|(stored, given)| stored == given)
            && command.authentication().is_none_or(|new| new.key == self.keys.authentication_key)
    }

    /// The registration id by which it is known after it has ended.
    fn remembered_id(&self) -> Option<SignalRegistrationId> {
        self.info.registration_id.filter(|_| self.keys.authentication_key.0.is_empty())
    }

    /// When it has last registered, or would have if it had been removed.
    fn registered(&self) -> TimestampMs {
        let has_token = |write: &PublishKeys| {
            write.signed.as_ref().is_none_or(|signed| signed.by.token != Token::Missing)
        };
        let would_register = |(position, write): &(usize, &PublishKeys)| {
            let may_return = write.mode == PublishMode::ReplaceIdentity || write.signed.is_some();
            let is_allowed = may_return || *position < self.first_version_writes.max(1);
            is_allowed && is_complete(write) && has_token(write)
        };
        let registrations = self.writes.iter().enumerate().filter(would_register);
        registrations.map(|(_, write)| write.time).fold(self.inherited, TimestampMs::max)
    }
}

fn has_any(upload: &PoolUpload, keys: &BTreeSet<ByteString>) -> bool {
    upload.one_time_prekeys.iter().any(|prekey| keys.contains(&prekey.key))
}

/// Whether `command` has all that a new installation needs.
fn is_complete(command: &PublishKeys) -> bool {
    let is_opaque = command.identity_key.kind == IdentityKind::Opaque;
    let has_package =
        |pool: &PoolUpload| (is_opaque || pool.kind.is_key_package()) && pool.prekeys().count() > 0;
    let has_keys = command.signed_prekey.is_some() || command.pools.iter().any(has_package);
    has_keys
        && command.signed.is_some() == command.authentication().is_some()
        && command.mode != PublishMode::Update
}
