//! How the model registers devices and takes their prekeys.

use super::*;

impl Model {
    pub(super) fn register(
        &mut self,
        policy: &Policy,
        command: &Register,
    ) -> Result<Outcome, Refusal> {
        let now = self.wall;
        let unknown = self.new_user(&command.user);
        let user = self.users.get(&command.user).unwrap_or(&unknown);
        let old = user.devices.get(&command.device);
        if let Some(old) = old.filter(|old| old.register.tag == command.tag) {
            return Ok(Outcome::Registered(old.registered.clone()));
        }
        let current = old.map(Device::registration);
        let is_list_known = command.device_list.is_none()
            || command.device_list.as_ref().map(|l| l.hash) == user.lists.last().map(|l| l.hash);
        if let Some(old) = old
            && command.follows != current
            && is_list_known
            && old.has_keys_of(command)
        {
            return Ok(Outcome::Registered(old.registered.clone()));
        }
        self.check_not_erased(&command.user, &command.info.identity_key.key)?;
        let list = command.device_list.as_ref().or(user.lists.last());
        let is_listed = |register: &Register| list.is_some_and(|list| is_on(list, register));
        let takes_number_back = command.follows.is_none()
            && is_listed(command)
            && old.is_some()
            && !user.serves(command.device);
        if command.follows != current && !takes_number_back {
            return Err(Refusal::RegistrationChanged { current });
        }
        user.may_register(command)?;
        let mut after = user.clone();
        old.iter().for_each(|old| after.remember(old));
        if let Some(&last) = user.former_seqs.get(&used::installation(command))
            && command.follows.is_none()
            && command.tag.seq <= last
        {
            return Err(Refusal::StaleSeq { given: command.tag.seq, last });
        }
        let limit = self.bounds.devices_per_user;
        let mut displaced = None;
        let listed = list.is_none() || is_listed(command);
        if old.is_none() && user.devices.len() as u32 == limit {
            let unlisted = user.devices.values().filter(|device| !is_listed(&device.register));
            let newest = unlisted.max_by_key(|device| device.first);
            let newest = newest.filter(|_| is_listed(command)).map(|d| d.register.device);
            let expired =
                user.devices.values().filter(|device| listed && device.has_expired(policy, now));
            let expired =
                expired.min_by_key(|device| device.active).map(|device| device.register.device);
            displaced = Some(newest.or(expired).ok_or(Refusal::TooManyDevices { limit })?);
        }
        let keys = &command.one_time_prekeys;
        let kind = PreKeyKind::X25519;
        let signed = command.info.signed_prekey.clone().expect("has one");
        let one_time = used::one_time(keys);
        let all = [used::signed(&signed), one_time.clone()].concat();
        after.check_ids((command, None), (kind, &one_time), &self.bounds)?;
        if keys.len() as u32 > self.bounds.pool {
            let limit = self.bounds.pool;
            return Err(Refusal::PoolFull { count: 0, given: keys.len() as u32, limit });
        }
        user.check_unused(None, &all, &self.bounds)?;
        if let Some(list) = &command.device_list {
            self.check_not_erased(&command.user, &list.signed.account_key)?;
            chained(&user.lists, list, None)?;
        }

        let old = old.cloned();
        let followed = old.as_ref().filter(|_| command.follows.is_some());
        let mut pools = followed.map(|old| old.pools.clone()).unwrap_or_default();
        pools.values_mut().for_each(VecDeque::clear);
        pools.insert(PreKeyKind::X25519, keys.iter().cloned().collect());
        let first = ((self.epoch.0 / 1000) as u32).max(1);
        let user = self.users.entry(command.user.clone()).or_insert(unknown);
        user.identities.insert(command.info.identity_key.key.0.clone());
        user.registrations = first.max(user.registrations + 1);
        old.iter().for_each(|old| user.remember(old));
        let count = keys.len() as u32;
        let highest_accepted = keys.iter().map(|key| key.id).max();
        let pool = PoolState {
            kind,
            count,
            filled: count,
            signed_prekey: Some(signed.id),
            highest_accepted,
        };
        let registration = RegistrationId(user.registrations);
        let registered = Registered { registration, pool };
        let outcome = Outcome::Registered(registered.clone());
        let mut device = Device {
            register: command.clone(),
            registered,
            first: followed.map_or(registration, |old| old.first),
            signed,
            signed_at: now,
            signed_answer: pool,
            last: (command.tag, outcome.clone()),
            upload: (!keys.is_empty()).then(|| ((kind, keys.clone(), false), pool)),
            pools,
            uploads: BTreeMap::new(),
            active: now.to_seconds(),
        };
        if !keys.is_empty() {
            device.note(kind, &one_time, user.uploaded.len());
        }
        user.uploaded.extend(all);
        user.devices.insert(command.device, device);
        if let Some(displaced) = displaced {
            user.remove(displaced);
            self.displaced = Some((command.user.clone(), displaced));
        }
        command.device_list.iter().for_each(|list| user.put(list));
        Ok(outcome)
    }

    pub(super) fn replace(&mut self, command: &ReplaceSignedPreKey) -> Result<Outcome, Refusal> {
        let now = self.wall;
        let device = self.device(&command.user, command.device)?;
        signed_for(device, command.registration)?;
        if device.last.0 == command.tag {
            return Ok(device.last.1.clone());
        }
        if device.signed == command.signed_prekey {
            return Ok(Outcome::SignedPreKeyReplaced(device.signed_answer));
        }
        fresh(device, command.tag.seq)?;
        let new = &command.signed_prekey;
        if new.id == device.signed.id {
            return Err(Refusal::SignedPreKeyIdUsed { id: new.id });
        }
        let mut keys = used::signed(new);
        keys.retain(|(.., key)| !device.reusable().contains(key));
        let old = device.clone();
        let bounds = self.bounds;
        let user = self.user(&command.user)?;
        user.check_unused(Some(&old), &keys, &bounds)?;
        user.uploaded.extend(keys);
        let device = self.device(&command.user, command.device)?;
        device.signed = new.clone();
        device.signed_at = now;
        device.active = now.to_seconds();
        device.signed_answer = device.state(PreKeyKind::X25519);
        let outcome = Outcome::SignedPreKeyReplaced(device.signed_answer);
        device.last = (command.tag, outcome.clone());
        Ok(outcome)
    }

    pub(super) fn add(&mut self, command: &AddOneTimePreKeys) -> Result<Outcome, Refusal> {
        let limit = self.bounds.pool;
        let kind = command.kind;
        let one_time = &command.one_time_prekeys;
        if one_time.is_empty() && !command.replace {
            return Err(Refusal::Malformed { what: Malformed::OneTimePreKeys });
        }
        let device = self.device(&command.user, command.device)?;
        signed_for(device, command.registration)?;
        if device.last.0 == command.tag {
            return Ok(device.last.1.clone());
        }
        let upload = (kind, one_time.clone(), command.replace);
        if let Some((_, answer)) = device.upload.as_ref().filter(|(last, _)| *last == upload) {
            return Ok(Outcome::OneTimePreKeysAdded(*answer));
        }
        fresh(device, command.tag.seq)?;
        let old = device.clone();
        let bounds = self.bounds;
        let now = self.wall.to_seconds();
        let waiting = if command.replace { Vec::new() } else { old.pool(kind) };
        let new = used::one_time(one_time);
        let user = self.user(&command.user)?;
        user.check_ids((&old.register, Some(&old)), (kind, &new), &bounds)?;
        let count = waiting.len() as u32;
        let given = one_time.len() as u32;
        if count + given > limit {
            return Err(Refusal::PoolFull { count, given, limit });
        }
        user.check_unused(Some(&old), &new, &bounds)?;
        let before = user.uploaded.len();
        user.uploaded.extend(new.clone());
        let device = self.device(&command.user, command.device)?;
        device.pools.insert(kind, waiting.iter().chain(one_time).cloned().collect());
        device.note(kind, &new, before);
        device.active = now;
        device.upload = Some((upload, device.state(kind)));
        let outcome = Outcome::OneTimePreKeysAdded(device.state(kind));
        device.last = (command.tag, outcome.clone());
        Ok(outcome)
    }
}
