//! The model of a user whose devices use libsignal or MLS. It has no hashes, and never forgets a
//! key. Nor does it keep the times that decide: it finds them in the list of accepted writes.

use oncekey_types::{IdempotencyKey, key::KemPreKey};

use super::*;

#[derive(Clone, Debug, Default)]
pub(in super::super) struct PublishingUser {
    /// Oldest first.
    pub(in super::super) devices: Vec<PublishingDevice>,
    pub(in super::super) erasures: Vec<IdempotencyKey>,
    /// The role in which each key was first sent.
    roles: BTreeMap<ByteString, Role>,
    device_ids: BTreeSet<DeviceId>,
    identities: BTreeSet<ByteString>,
    erased_identities: BTreeSet<ByteString>,
    pub(in super::super) epoch: Epoch,
    signs: Option<bool>,
    /// When devices were removed, each with its id. An erasure has none.
    pub(in super::super) endings: Vec<(Option<DeviceId>, TimestampMs)>,
}

#[derive(Clone, Debug)]
pub(in super::super) struct PublishingDevice {
    pub(in super::super) id: DeviceId,
    pub(in super::super) info: DeviceInfo,
    /// Each key has the time of its publish.
    pub(in super::super) pools: BTreeMap<PreKeyKind, Vec<(OneTimePreKey, TimestampMs)>>,
    pub(in super::super) authentication_key: ByteString,
    /// Whether an earlier installation may have had its id.
    has_predecessor: bool,
    /// When the installation that it has replaced had last registered.
    inherited: TimestampMs,
    /// The publishes that it has accepted, in the order of their arrival.
    writes: Vec<PublishKeys>,
}

/// The part of an outcome that this model predicts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in super::super) enum Reply {
    Published(Summary),
    Fetched(BTreeMap<DeviceId, (DeviceInfo, Vec<OneTimePreKey>)>),
    Done,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in super::super) struct Summary {
    pub(in super::super) added: u32,
    pub(in super::super) skipped: u32,
    pub(in super::super) superseded: Vec<Superseded>,
    pub(in super::super) counts: BTreeMap<PreKeyKind, u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    OneTime,
    Reusable,
}

impl PublishingUser {
    /// Applies a command at a leader whose clock shows `wall`.
    pub(in super::super) fn apply(
        &mut self,
        command: &Command,
        wall: TimestampMs,
        bounds: &Bounds,
    ) -> Result<Reply, Refusal> {
        let mut next = self.clone();
        let reply = match command {
            Command::PublishKeys(publish) => Reply::Published(next.publish(publish, bounds)?),
            Command::RemoveKeys(removal) => next.remove(removal)?,
            Command::Fetch(fetch) => next.fetch(&fetch.kinds)?,
            Command::Erase(erase) => next.erase(&erase.idempotency_key, wall),
            _ => unreachable!("only devices with native prekeys send it"),
        };
        *self = next;
        Ok(reply)
    }

    fn publish(&mut self, command: &PublishKeys, bounds: &Bounds) -> Result<Summary, Refusal> {
        let id = command.device;
        let position = self.devices.iter().position(|device| device.id == id);
        let old = position.map(|position| self.devices.remove(position));
        self.authenticate(command, old.as_ref())?;
        if let PublishMode::Import { .. } = command.mode {
            match old {
                Some(old) if old.writes[0].mode == command.mode => {
                    self.devices.insert(position.unwrap(), old);
                    return Ok(Summary::default());
                }
                Some(_) => return Err(Refusal::ImportOfExistingDevice),
                None if !self.erasures.is_empty() => return Err(Refusal::ImportOfErasedUser),
                None if self.device_ids.contains(&id) || self.ended(id) > TimestampMs(0) => {
                    return Err(Refusal::ImportOfFormerDevice);
                }
                None => {}
            }
        } else {
            self.check_time(command, old.as_ref())?;
        }

        let mut device = self.installation(command, old, position, bounds)?;
        let mut summary = Summary::default();
        device.info.registration_id = command.registration_id.or(device.info.registration_id);
        if let Some(new) = &command.signed_prekey {
            self.rotate_signed_prekey(&mut device, command.time, new, &mut summary)?;
        }
        for (pool, upload) in command.pools.iter().enumerate() {
            if upload.prekeys().count() > 0 || device.pools.contains_key(&upload.kind) {
                self.upload(&mut device, command, pool, bounds.pool, &mut summary)?;
            } else if upload.replace {
                let by = device.latest_upload(upload.kind, |other| other.replace);
                let part = PublishPart::OneTimePreKeys { pool };
                summary.superseded.extend((by > command.time).then_some(Superseded { part, by }));
            }
        }

        summary.counts = device.counts();
        device.writes.push(command.clone());
        self.devices.insert(position.unwrap_or(self.devices.len()), device);
        Ok(summary)
    }

    fn authenticate(
        &self,
        command: &PublishKeys,
        old: Option<&PublishingDevice>,
    ) -> Result<(), Refusal> {
        let Some(SignedPublish { by, .. }) = &command.signed else {
            return if self.signs == Some(true) { Err(Refusal::AccountSigns) } else { Ok(()) };
        };
        match old {
            Some(_) if self.signs == Some(false) => Err(Refusal::AccountUsesTokens),
            Some(old) if by.signer.as_ref().unwrap().key != old.authentication_key => {
                Err(Refusal::SignerMismatch)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// When the last device with this id was removed.
    fn removed(&self, id: DeviceId) -> TimestampMs {
        let own = self.endings.iter().filter(|(other, _)| *other == Some(id));
        own.map(|(_, time)| *time).max().unwrap_or_default()
    }

    /// When the last device with this id was removed, or the user was erased.
    fn ended(&self, id: DeviceId) -> TimestampMs {
        let endings =
            self.endings.iter().filter(|(other, _)| other.is_none_or(|other| other == id));
        endings.map(|(_, time)| *time).max().unwrap_or_default()
    }

    fn check_time(
        &self,
        command: &PublishKeys,
        old: Option<&PublishingDevice>,
    ) -> Result<(), Refusal> {
        let time = command.time;
        not_before(time, TimestampMs(self.epoch.0), LaterEvent::Restore)?;
        let Some(old) = old else {
            return not_before(time, self.ended(command.device), LaterEvent::Removal);
        };
        not_before(time, self.removed(command.device), LaterEvent::Removal)?;

        let is_named = command.mode != PublishMode::Update
            && command.registration_id == old.info.registration_id;
        if !old.is_author_of(command) {
            not_before(
                time,
                old.registered().max(old.writes[0].time).next(),
                LaterEvent::Installation,
            )
        } else if old.has_predecessor && !is_named {
            not_before(time, old.writes[0].time, LaterEvent::Installation)
        } else {
            Ok(())
        }
    }

    /// The installation that gets the keys of `command`: the `old` one or a new one.
    fn installation(
        &mut self,
        command: &PublishKeys,
        old: Option<PublishingDevice>,
        position: Option<usize>,
        bounds: &Bounds,
    ) -> Result<PublishingDevice, Refusal> {
        let id = command.device;
        let identity_key = command.identity_key.clone();
        let new_key = command.authentication().map(|new| new.key.clone());
        let incomplete = match old.clone() {
            None => Refusal::UnknownDevice { device: id },
            Some(old) if old.is_author_of(command) => return Ok(old),
            Some(old) if old.info.identity_key == identity_key => Refusal::IncompleteInstallation,
            Some(_) if command.mode == PublishMode::ReplaceIdentity => {
                Refusal::IncompleteInstallation
            }
            Some(_) => return Err(Refusal::IdentityKeyChanged),
        };
        if !is_complete(command) {
            return Err(incomplete);
        }
        let authentication_key = new_key.unwrap_or_default();
        if let Some(SignedPublish { by, .. }) = &command.signed {
            match &old {
                _ if self.signs == Some(false) => return Err(Refusal::AccountUsesTokens),
                None if by.signer.as_ref().unwrap().key != authentication_key => {
                    return Err(Refusal::SignerMismatch);
                }
                Some(old)
                    if old.authentication_key != authentication_key
                        && old.info.identity_key != identity_key =>
                {
                    return Err(Refusal::BothKeysChanged);
                }
                _ if by.token == Token::Missing && position != Some(0) => {
                    return Err(Refusal::TokenRequired);
                }
                _ => {}
            }
        }
        if self.devices.len() as u32 == bounds.devices_per_user {
            return Err(Refusal::TooManyDevices { limit: bounds.devices_per_user });
        }
        if self.erased_identities.contains(&identity_key.key) {
            return Err(Refusal::KeyOfErasedUser);
        }

        let has_predecessor = old.is_some() || self.ended(id) > TimestampMs(0);
        let inherited = old.map(|old| old.registered()).unwrap_or_default();
        self.identities.insert(identity_key.key.clone());
        self.signs = Some(command.signed.is_some());
        self.device_ids.insert(id);
        let info = DeviceInfo {
            identity_key,
            registration_id: None,
            signed_prekey: None,
            last_resort: Vec::new(),
        };
        Ok(PublishingDevice {
            id,
            info,
            pools: BTreeMap::new(),
            authentication_key,
            has_predecessor,
            inherited,
            writes: Vec::new(),
        })
    }

    /// Refuses a signed or last-resort prekey that was a one-time prekey first.
    fn admit_reusable(&mut self, key: &ByteString, part: PublishPart) -> Result<(), Refusal> {
        match *self.roles.entry(key.clone()).or_insert(Role::Reusable) {
            Role::Reusable => Ok(()),
            Role::OneTime => Err(Refusal::OneTimePreKeyReused { part }),
        }
    }

    fn rotate_signed_prekey(
        &mut self,
        device: &mut PublishingDevice,
        time: TimestampMs,
        new: &SignedPreKey,
        summary: &mut Summary,
    ) -> Result<(), Refusal> {
        let kem = device.info.signed_prekey.clone().and_then(|signed| signed.kem);
        let new = SignedPreKey { kem, ..new.clone() };
        let by = device.latest(|write| write.signed_prekey.is_some());
        if by <= time {
            self.admit_reusable(&new.key, PublishPart::SignedPreKey)?;
            device.info.signed_prekey = Some(new);
            device.pools.entry(PreKeyKind::X25519).or_default();
        } else if device.info.signed_prekey != Some(new) {
            summary.superseded.push(Superseded { part: PublishPart::SignedPreKey, by });
        }
        Ok(())
    }

    /// Returns whether the last-resort prekey has changed.
    fn rotate_last_resort(
        &mut self,
        device: &mut PublishingDevice,
        time: TimestampMs,
        (pool, new): (usize, &LastResort),
        summary: &mut Summary,
    ) -> Result<bool, Refusal> {
        let part = PublishPart::LastResort { pool };
        let OneTimePreKey { id, key, signature } = new.prekey.clone();
        let mut info = device.info.clone();
        let by = device.latest_upload(new.kind, |other| other.last_resort.is_some());
        let is_latest = by <= time;
        if is_latest {
            self.admit_reusable(&key, part)?;
        }

        match (new.kind, &mut info.signed_prekey) {
            (PreKeyKind::MlKem1024, None) => {
                return Err(Refusal::Malformed { what: Malformed::Key });
            }
            (PreKeyKind::MlKem1024, Some(signed)) => {
                signed.kem = Some(KemPreKey { id: Some(id), key, signature })
            }
            _ => info.last_resort = vec![new.clone()],
        }
        let differs = info != device.info;
        if is_latest {
            device.info = info;
        } else if differs {
            summary.superseded.push(Superseded { part, by });
        }
        Ok(is_latest && differs)
    }

    /// Applies the upload at the position `pool` of `command`.
    fn upload(
        &mut self,
        device: &mut PublishingDevice,
        command: &PublishKeys,
        pool: usize,
        limit: u32,
        summary: &mut Summary,
    ) -> Result<(), Refusal> {
        let time = command.time;
        let mut upload = command.pools[pool].clone();
        let has_ids = !upload.kind.is_key_package();
        let mut overwritten = Vec::new();
        if let Some(new) = &upload.last_resort
            && self.rotate_last_resort(device, time, (pool, new), summary)?
        {
            overwritten.push(new.prekey.id);
        }

        let changes_pool = upload.replace || !upload.one_time_prekeys.is_empty();
        let by = device.latest_upload(upload.kind, |other| other.replace);
        if changes_pool && by > time {
            summary.superseded.push(Superseded { part: PublishPart::OneTimePreKeys { pool }, by });
            upload.replace = false;
            upload.one_time_prekeys.clear();
        }

        let kem = device.info.signed_prekey.as_ref().and_then(|signed| signed.kem.as_ref());
        let last_resort_id =
            kem.filter(|_| upload.kind == PreKeyKind::MlKem1024).and_then(|kem| kem.id);
        let last_resort_at = device.latest_upload(upload.kind, |other| other.last_resort.is_some());

        let waiting = device.pools.entry(upload.kind).or_default();
        let is_replaced =
            |(_, added): &(OneTimePreKey, TimestampMs)| upload.replace && *added < time;
        let mut entering: Vec<(OneTimePreKey, TimestampMs)> = Vec::new();
        for (position, prekey) in upload.one_time_prekeys.iter().enumerate() {
            let is_overwritten_by = |(other, added): &(OneTimePreKey, TimestampMs)| {
                has_ids && *added > time && other.id == prekey.id
            };
            let later = waiting.iter().rfind(|other| is_overwritten_by(other));
            let part = PublishPart::OneTimePreKey { pool, position };
            if let Some(&(_, by)) = later.filter(|(other, _)| other.key != prekey.key) {
                summary.superseded.push(Superseded { part, by });
                continue;
            }

            let is_new = !self.roles.contains_key(&prekey.key);
            if is_new && last_resort_id == Some(prekey.id) {
                if last_resort_at <= time {
                    return Err(Refusal::IdOfLastResort { part, id: prekey.id });
                }
                summary.superseded.push(Superseded { part, by: last_resort_at });
                continue;
            }
            self.roles.entry(prekey.key.clone()).or_insert(Role::OneTime);
            summary.added += u32::from(is_new);
            summary.skipped += u32::from(!is_new);
            let is_kept =
                waiting.iter().any(|other| other.0.key == prekey.key && is_replaced(other));
            if is_new || is_kept && entering.iter().all(|(other, _)| other.key != prekey.key) {
                entering.push((prekey.clone(), time));
                overwritten.push(prekey.id);
            }
        }

        while let Some(position) = waiting
            .iter()
            .rposition(|other| is_replaced(other) || has_ids && overwritten.contains(&other.0.id))
        {
            waiting.swap_remove(position);
        }
        let count = waiting.len() as u32;
        let given = entering.len() as u32;
        waiting.extend(entering);
        if count + given > limit { Err(Refusal::PoolFull { count, given, limit }) } else { Ok(()) }
    }

    fn remove(&mut self, command: &RemoveKeys) -> Result<Reply, Refusal> {
        let RemoveKeys { device: id, time, by: Credentials { token, .. }, .. } = *command;
        if self.signs == Some(true) && token != Token::Operator {
            return Err(Refusal::AccountSigns);
        }
        if let Token::Device(own) = token
            && own != id
            && self.devices.first().is_none_or(|oldest| oldest.id != own)
        {
            return Err(Refusal::RemovalNotAllowed);
        }

        if let Some(position) = self.devices.iter().position(|device| device.id == id) {
            let device = self.devices.remove(position);
            not_before(time, TimestampMs(self.epoch.0), LaterEvent::Restore)?;
            not_before(time, device.registered(), LaterEvent::Installation)?;

            if token == Token::Operator && self.devices.is_empty() {
                self.signs = None;
            }
        }
        self.endings.push((Some(id), time.next().max(self.ended(id))));
        Ok(Reply::Done)
    }

    fn erase(&mut self, key: &IdempotencyKey, wall: TimestampMs) -> Reply {
        if !self.erasures.contains(key) {
            self.erasures.push(key.clone());
            self.erased_identities.append(&mut self.identities);
            self.signs = None;

            let ends = self.devices.drain(..).map(|device| device.end());
            let earlier = self.endings.drain(..).map(|(_, time)| time);
            let time = ends.chain(earlier).fold(wall.next(), TimestampMs::max);
            self.endings.push((None, time));
        }
        Reply::Done
    }

    fn fetch(&mut self, kinds: &[PreKeyKind]) -> Result<Reply, Refusal> {
        let mut bundles = BTreeMap::new();
        for PublishingDevice { id, info, pools, .. } in &mut self.devices {
            let is_usable =
                |kind: &PreKeyKind| kind.is_key_package() || info.signed_prekey.is_some();
            let pools =
                pools.iter_mut().filter(|(kind, _)| kinds.contains(kind) && is_usable(kind));
            let keys = pools.filter(|(_, pool)| !pool.is_empty()).map(|(_, pool)| pool.remove(0).0);
            bundles.insert(*id, (info.clone(), keys.collect()));
        }
        if bundles.is_empty() { Err(Refusal::UnknownUser) } else { Ok(Reply::Fetched(bundles)) }
    }
}

impl PublishingDevice {
    pub(in super::super) fn counts(&self) -> BTreeMap<PreKeyKind, u32> {
        self.pools.iter().map(|(kind, pool)| (*kind, pool.len() as u32)).collect()
    }

    /// Whether `command` has the keys and the registration id of this installation.
    fn is_author_of(&self, command: &PublishKeys) -> bool {
        let ids = self.info.registration_id.zip(command.registration_id);
        command.identity_key == self.info.identity_key
            && ids.is_none_or(|(stored, given)| stored == given)
            && command.authentication().is_none_or(|new| new.key == self.authentication_key)
    }

    /// The time of the latest write that `matches`, or zero.
    fn latest(&self, matches: impl Fn(&PublishKeys) -> bool) -> TimestampMs {
        let writes = self.writes.iter().filter(|write| matches(write));
        writes.map(|write| write.time).max().unwrap_or_default()
    }

    fn latest_upload(&self, kind: PreKeyKind, matches: fn(&PoolUpload) -> bool) -> TimestampMs {
        self.latest(|write| write.pools.iter().any(|pool| pool.kind == kind && matches(pool)))
    }

    /// When it has last registered, or would have if it had been removed.
    fn registered(&self) -> TimestampMs {
        let has_token = |write: &PublishKeys| {
            write.signed.as_ref().is_none_or(|signed| signed.by.token != Token::Missing)
        };
        self.latest(|write| is_complete(write) && has_token(write)).max(self.inherited)
    }

    /// The time just after all its writes.
    fn end(&self) -> TimestampMs {
        self.latest(|_| true).next()
    }
}

/// Whether `command` has all that a new installation needs.
fn is_complete(command: &PublishKeys) -> bool {
    let has_package = |pool: &PoolUpload| pool.kind.is_key_package() && pool.prekeys().count() > 0;
    let has_keys = command.signed_prekey.is_some() || command.pools.iter().any(has_package);
    has_keys
        && command.signed.is_some() == command.authentication().is_some()
        && command.mode != PublishMode::Update
}

fn not_before(time: TimestampMs, earliest: TimestampMs, event: LaterEvent) -> Result<(), Refusal> {
    if time >= earliest { Ok(()) } else { Err(Refusal::StaleWrite { time, earliest, event }) }
}
