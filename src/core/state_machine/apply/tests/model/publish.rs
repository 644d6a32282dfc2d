//! The model of a user whose devices use libsignal or MLS. It has no hashes, and never forgets a
//! key.

use oncekey_types::{IdempotencyKey, key::KemPreKey};

use super::*;

#[derive(Clone, Debug, Default)]
pub(in super::super) struct PublishingUser {
    /// Oldest first.
    pub(in super::super) devices: Vec<PublishingDevice>,
    pub(in super::super) receipts: BTreeMap<(DeviceId, IdempotencyKey), Receipt>,
    pub(in super::super) erasures: Vec<IdempotencyKey>,
    /// The role in which each key was first sent.
    roles: BTreeMap<ByteString, Role>,
    sent: BTreeSet<(DeviceId, ByteString)>,
    device_ids: BTreeSet<DeviceId>,
    identities: BTreeSet<ByteString>,
    erased_identities: BTreeSet<ByteString>,
    pub(in super::super) epoch: Epoch,
    signs: Option<bool>,
    /// The last `seq` under each device id, identity key and authentication key.
    seqs: BTreeMap<(DeviceId, ByteString, ByteString), Seq>,
}

#[derive(Clone, Debug)]
pub(in super::super) struct PublishingDevice {
    pub(in super::super) id: DeviceId,
    pub(in super::super) info: DeviceInfo,
    pub(in super::super) pools: BTreeMap<PreKeyKind, Vec<OneTimePreKey>>,
    registered_with: [u8; 32],
    pub(in super::super) authentication_key: ByteString,
    seq: Seq,
}

#[derive(Clone, Debug)]
pub(in super::super) struct Receipt {
    pub(in super::super) due: u64,
    /// A removal has none.
    digest: Option<[u8; 32]>,
    reply: Reply,
}

/// The part of an outcome that this model predicts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in super::super) enum Reply {
    Published { added: u32, skipped: u32, counts: BTreeMap<PreKeyKind, u32> },
    Fetched(BTreeMap<DeviceId, (DeviceInfo, Vec<OneTimePreKey>)>),
    Done,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    OneTime,
    Reusable,
}

impl PublishingUser {
    /// Applies a command, whose receipt is `due` to expire at this time.
    pub(in super::super) fn apply(
        &mut self,
        command: &Command,
        due: u64,
        bounds: &Bounds,
    ) -> Result<Reply, Refusal> {
        let (device, key, digest) = match command {
            Command::PublishKeys(publish) => {
                let write = &publish.write;
                (write.device, &write.idempotency_key, Some(write.digest))
            }
            Command::RemoveKeys(removal) => (removal.device, &removal.idempotency_key, None),
            Command::Fetch(fetch) => return self.fetch(&fetch.kinds),
            Command::Erase(erase) => return Ok(self.erase(&erase.idempotency_key)),
            _ => unreachable!("only devices that sign send it"),
        };
        let key = key.clone().map(|key| (device, key));
        match key.as_ref().and_then(|key| self.receipts.get(key)) {
            Some(receipt) if receipt.digest == digest => return Ok(receipt.reply.clone()),
            Some(_) => return Err(Refusal::IdempotencyKeyReused),
            None => {}
        }

        let mut next = self.clone();
        let reply = match command {
            Command::PublishKeys(publish) => next.publish(publish, bounds)?,
            Command::RemoveKeys(removal) => next.remove(removal)?,
            _ => unreachable!("the others have returned"),
        };
        next.receipts.extend(key.map(|key| (key, Receipt { due, digest, reply: reply.clone() })));
        *self = next;
        Ok(reply)
    }

    fn publish(&mut self, command: &PublishKeys, bounds: &Bounds) -> Result<Reply, Refusal> {
        let id = command.write.device;
        let position = self.devices.iter().position(|device| device.id == id);
        let old = position.map(|position| self.devices.remove(position));
        self.authenticate(command, old.as_ref())?;
        if let PublishMode::Import(_) = command.mode {
            match old {
                Some(old) if old.registered_with == command.write.digest => {
                    self.devices.insert(position.unwrap(), old);
                    return Ok(Reply::Published { added: 0, skipped: 0, counts: BTreeMap::new() });
                }
                Some(_) => return Err(Refusal::ImportOfExistingDevice),
                None if !self.erasures.is_empty() => return Err(Refusal::ImportOfErasedUser),
                None if self.device_ids.contains(&id) => return Err(Refusal::ImportOfFormerDevice),
                None => {}
            }
        }

        let mut device = self.installation(command, old, position, bounds)?;
        if let Some(signed) = &command.signed {
            device.seq = signed.seq;
            let keys = (id, command.identity_key.key.clone(), device.authentication_key.clone());
            self.seqs.insert(keys, signed.seq);
        }
        device.info.registration_id = command.registration_id.or(device.info.registration_id);
        if let Some(new) = &command.signed_prekey {
            let current = device.info.signed_prekey.clone();
            if self.rotates(id, &new.key, current.as_ref().map(|signed| &signed.key)) {
                let kem = current.and_then(|signed| signed.kem);
                device.info.signed_prekey = Some(SignedPreKey { kem, ..new.clone() });
                device.pools.entry(PreKeyKind::X25519).or_default();
            } else if current.is_none() {
                return Err(Refusal::KeysReused { item: PreKeyRef::SignedPreKey, ids: Vec::new() });
            }
        }
        let mut added = 0;
        let mut given = 0;
        for upload in &command.pools {
            added += self.upload(&mut device, upload, bounds.pool)?;
            given += upload.one_time_prekeys.len() as u32;
        }

        let counts = device.counts();
        self.devices.insert(position.unwrap_or(self.devices.len()), device);
        Ok(Reply::Published { added, skipped: given - added, counts })
    }

    fn authenticate(
        &self,
        command: &PublishKeys,
        old: Option<&PublishingDevice>,
    ) -> Result<(), Refusal> {
        let Some(SignedPublish { seq, by, .. }) = &command.signed else {
            return if self.signs == Some(true) { Err(Refusal::AccountSigns) } else { Ok(()) };
        };
        match old {
            None => {}
            Some(_) if self.signs == Some(false) => return Err(Refusal::AccountUsesTokens),
            Some(old) if by.signer.as_ref().unwrap().key != old.authentication_key => {
                return Err(Refusal::SignerMismatch);
            }
            Some(old) => check_above(*seq, old.seq)?,
        }
        check_above(*seq, Seq(self.epoch.0))
    }

    /// The installation that gets the keys of `command`: the `old` one or a new one.
    fn installation(
        &mut self,
        command: &PublishKeys,
        old: Option<PublishingDevice>,
        position: Option<usize>,
        bounds: &Bounds,
    ) -> Result<PublishingDevice, Refusal> {
        let id = command.write.device;
        let identity_key = command.identity_key.clone();
        let new_key = command.authentication().map(|new| new.key.clone());
        let incomplete = match old.clone() {
            None => Refusal::UnknownDevice { device: id },
            Some(old) if old.info.identity_key == identity_key => {
                match (old.info.registration_id, command.registration_id) {
                    (Some(stored), Some(given)) if stored != given => {
                        Refusal::IncompleteInstallation
                    }
                    _ if new_key.iter().any(|key| *key != old.authentication_key) => {
                        Refusal::IncompleteInstallation
                    }
                    _ => return Ok(old),
                }
            }
            Some(_) if command.mode == PublishMode::ReplaceIdentity => {
                Refusal::IncompleteInstallation
            }
            Some(_) => return Err(Refusal::IdentityKeyChanged),
        };
        let has_package =
            |pool: &PoolUpload| pool.kind.is_key_package() && pool.prekeys().count() > 0;
        let has_keys = command.signed_prekey.is_some() || command.pools.iter().any(has_package);
        if !has_keys
            || command.signed.is_some() != new_key.is_some()
            || command.mode == PublishMode::Update
        {
            return Err(incomplete);
        }
        let authentication_key = new_key.unwrap_or_default();
        if let Some(SignedPublish { seq, by, .. }) = &command.signed {
            match old {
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
            let last = self.seqs.get(&(id, identity_key.key.clone(), authentication_key.clone()));
            last.map_or(Ok(()), |last| check_above(*seq, *last))?;
        }
        if self.devices.len() as u32 == bounds.devices_per_user {
            return Err(Refusal::TooManyDevices { limit: bounds.devices_per_user });
        }
        if self.erased_identities.contains(&identity_key.key) {
            return Err(Refusal::KeyOfErasedUser);
        }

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
            registered_with: command.write.digest,
            authentication_key,
            seq: Seq(0),
        })
    }

    /// Whether a reusable `key` replaces the `current` one.
    fn rotates(
        &mut self,
        device: DeviceId,
        key: &ByteString,
        current: Option<&ByteString>,
    ) -> bool {
        let role = *self.roles.entry(key.clone()).or_insert(Role::Reusable);
        let is_first_time = self.sent.insert((device, key.clone()));
        role == Role::Reusable && (is_first_time || current.is_none())
    }

    /// Returns whether `new` has become the last-resort prekey.
    fn rotate_last_resort(
        &mut self,
        device: &mut PublishingDevice,
        new: &LastResort,
    ) -> Result<bool, Refusal> {
        let DeviceInfo { signed_prekey, last_resort, .. } = &mut device.info;
        let OneTimePreKey { id, key, signature } = new.prekey.clone();
        let current = match new.kind {
            PreKeyKind::MlKem1024 => {
                signed_prekey.as_ref().and_then(|signed| Some(&signed.kem.as_ref()?.key))
            }
            _ => last_resort.first().map(|current| &current.prekey.key),
        };
        let rotates = self.rotates(device.id, &key, current);
        match (new.kind, signed_prekey) {
            _ if !rotates => {}
            (PreKeyKind::MlKem1024, None) => {
                return Err(Refusal::Malformed { what: Malformed::Key });
            }
            (PreKeyKind::MlKem1024, Some(signed)) => {
                signed.kem = Some(KemPreKey { id: Some(id), key, signature })
            }
            _ => *last_resort = vec![new.clone()],
        }
        Ok(rotates)
    }

    /// Returns the number of new one-time prekeys.
    fn upload(
        &mut self,
        device: &mut PublishingDevice,
        upload: &PoolUpload,
        limit: u32,
    ) -> Result<u32, Refusal> {
        if upload.prekeys().count() == 0 && !device.pools.contains_key(&upload.kind) {
            return Ok(0);
        }
        let mut overwritten = Vec::new();
        if let Some(new) = &upload.last_resort
            && self.rotate_last_resort(device, new)?
        {
            overwritten.push(new.prekey.id);
        }

        let pool = device.pools.entry(upload.kind).or_default();
        let mut entering: Vec<OneTimePreKey> = Vec::new();
        let mut added = 0;
        for prekey in &upload.one_time_prekeys {
            let is_in = |keys: &[OneTimePreKey]| keys.iter().any(|other| other.key == prekey.key);
            let is_new = !self.roles.contains_key(&prekey.key);
            self.roles.entry(prekey.key.clone()).or_insert(Role::OneTime);
            self.sent.insert((device.id, prekey.key.clone()));
            added += u32::from(is_new);
            if is_new || upload.replace && is_in(pool) && !is_in(&entering) {
                entering.push(prekey.clone());
                overwritten.push(prekey.id);
            }
        }

        if upload.replace {
            pool.clear();
        }
        while !upload.kind.is_key_package()
            && let Some(position) = pool.iter().rposition(|key| overwritten.contains(&key.id))
        {
            pool.swap_remove(position);
        }
        let count = pool.len() as u32;
        let given = entering.len() as u32;
        pool.extend(entering);
        if count + given > limit {
            Err(Refusal::PoolFull { count, given, limit })
        } else {
            Ok(added)
        }
    }

    fn remove(&mut self, command: &RemoveKeys) -> Result<Reply, Refusal> {
        if self.signs == Some(true) && command.by != Token::Operator {
            return Err(Refusal::AccountSigns);
        }
        if let Token::Device(own) = command.by
            && own != command.device
            && self.devices.first().is_none_or(|oldest| oldest.id != own)
        {
            return Err(Refusal::RemovalNotAllowed);
        }
        if command.by == Token::Operator
            && matches!(&self.devices[..], [last] if last.id == command.device)
        {
            self.signs = None;
        }
        self.devices.retain(|device| device.id != command.device);
        Ok(Reply::Done)
    }

    fn erase(&mut self, key: &IdempotencyKey) -> Reply {
        if !self.erasures.contains(key) {
            self.erasures.push(key.clone());
            self.erased_identities.append(&mut self.identities);
            self.devices.clear();
            self.sent.clear();
            self.seqs.clear();
            self.signs = None;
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
            let keys = pools.filter(|(_, pool)| !pool.is_empty()).map(|(_, pool)| pool.remove(0));
            bundles.insert(*id, (info.clone(), keys.collect()));
        }
        if bundles.is_empty() { Err(Refusal::UnknownUser) } else { Ok(Reply::Fetched(bundles)) }
    }
}

impl PublishingDevice {
    pub(in super::super) fn counts(&self) -> BTreeMap<PreKeyKind, u32> {
        self.pools.iter().map(|(kind, pool)| (*kind, pool.len() as u32)).collect()
    }
}

fn check_above(given: Seq, last: Seq) -> Result<(), Refusal> {
    if given > last { Ok(()) } else { Err(Refusal::StaleSeq { given, last }) }
}
