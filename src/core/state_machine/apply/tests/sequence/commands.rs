//! Makes the commands of a random history from its acts and the state of the model.

use oncekey_types::{
    AccessKey, ByteString, CallerId, HashedAccessKey, IdempotencyKey, OneTimePreKeyId, Seq,
    SignalRegistrationId,
    key::{self, IdentityKey, IdentityKind, OneTimePreKey, SignedPreKey},
};

use super::{
    super::{
        model::User,
        shard::{last_resort, prekeys, undated},
    },
    *,
};

/// The format of a device's keys. The server takes it from the identity key, and so do we.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Mls,
    Oncekey,
    Libsignal,
    Opaque,
}

impl Format {
    fn of(identity_key: &IdentityKey) -> Self {
        let formats = [Self::Mls, Self::Oncekey, Self::Libsignal, Self::Opaque];
        formats[usize::from(identity_key.key.0[0]) % formats.len()]
    }

    fn kinds(self) -> &'static [PreKeyKind] {
        if self == Self::Mls { &KINDS[2..] } else { &KINDS[..2] }
    }

    fn has_last_resort(self, kind: PreKeyKind) -> bool {
        self == Self::Opaque || self != Self::Oncekey && kind != PreKeyKind::X25519
    }
}

impl Run {
    pub(super) fn command(&mut self, act: &Act) -> Option<Command> {
        Some(match *act {
            Act::Write { owner, ref write, by, skew_ms, is_delayed } => {
                let time = TimestampMs(self.date.saturating_add_signed(skew_ms));
                let command = self.write(owner, write, by, time);
                if is_delayed {
                    self.delayed.push(command);
                    return None;
                }
                command
            }
            Act::Deliver(_) if self.delayed.is_empty() => return None,
            Act::Deliver(which) => self.delayed.remove(which.index(self.delayed.len())),
            Act::Erase { user, by, skew_ms } => {
                let idempotency_key = self.commands.len().to_string().parse().unwrap();
                let erase = Erase { user: user_id(USERS[user]), idempotency_key, by };
                match skew_ms.filter(|_| self.model.version > ClusterVersion::FIRST) {
                    Some(skew_ms) => Command::EraseAt(
                        erase,
                        TimestampMs(self.date.saturating_add_signed(skew_ms)),
                    ),
                    None => Command::Erase(erase),
                }
            }
            Act::Fetch { user, ref devices, ref kinds, caller, idempotency_key, require } => {
                // Only within a shard is it noticed that an idempotency key is used for two users.
                let of_user = if self.may_split { USERS[user] } else { "" };
                let key = format!("request-{of_user}{idempotency_key}");
                let listed =
                    devices.as_ref().map(|ids| ids.iter().copied().map(device_id).collect());
                Command::Fetch(Fetch {
                    user: user_id(USERS[user]),
                    devices: match listed {
                        None => Devices::All,
                        Some(listed) if idempotency_key % 2 == 0 => Devices::Exactly(listed),
                        Some(listed) => Devices::Among(listed),
                    },
                    kinds: kinds.clone(),
                    caller: self.caller(&user_id(USERS[user]), caller),
                    idempotency_key: IdempotencyKey::new(key).unwrap(),
                    is_one_of_many: idempotency_key % 3 == 0,
                    require_one_time_prekey: require,
                })
            }
            Act::Retry(ref fetch) => Command::Fetch(fetch.clone()),
            Act::Again { back, varies } => match self.commands.iter().nth_back(back)?.clone() {
                Command::Fetch(fetch) if varies => Command::Fetch(self.varied(fetch)),
                command => command,
            },
        })
    }

    fn varied(&self, fetch: Fetch) -> Fetch {
        match fetch.caller {
            Caller::Anonymous(_) => Fetch { caller: self.caller(&fetch.user, 2), ..fetch },
            _ => Fetch { is_one_of_many: !fetch.is_one_of_many, ..fetch },
        }
    }

    /// The caller with this `number`; see [`Act::Fetch`].
    fn caller(&self, user: &UserId, number: u8) -> Caller {
        match (number, self.model.access_key(user)) {
            (0 | 1, _) => Caller::Identified(CallerId::new(format!("caller-{number}")).unwrap()),
            (2, Some(current)) => Caller::Anonymous(current.hash),
            (4, _) => Caller::Backend(None),
            (5 | 6, _) => {
                let device = (number == 6).then(|| device_id(DEVICES));
                Caller::Backend(Some(OnBehalfOf { user: "caller-0".parse().unwrap(), device }))
            }
            _ => Caller::Anonymous(AccessKey::from_bytes([0; 16]).hash_for(user)),
        }
    }

    fn write(&mut self, owner: Owner, write: &Write, sender: Sender, time: TimestampMs) -> Command {
        let user = user_id(USERS[owner.user]);
        let device = device_id(owner.device);
        let by = self.credentials(owner, sender, &self.keys(owner, Holder::Usual));
        match write {
            Write::Publish(publish) => self.publish(owner, publish, sender, time).into(),
            Write::Remove => RemoveDevice { user, device, time, by }.into(),
            Write::PutList(list) => {
                Command::PutDeviceList(PutDeviceList { user, list: self.list(owner, list), by })
            }
            Write::PutAccessKey(number) => {
                let hash = AccessKey::from_bytes([*number; 16]).hash_for(&user);
                let key = HashedAccessKey { time, hash };
                Command::PutAccessKey(PutAccessKey { user, device, key, by })
            }
        }
    }

    fn publish(
        &mut self,
        owner: Owner,
        publish: &Publish,
        sender: Sender,
        time: TimestampMs,
    ) -> PublishKeys {
        let keys = self.keys(owner, publish.holder);
        let format = Format::of(&keys.identity_key);
        let signed_prekey = publish.signed_prekey.filter(|_| format != Format::Mls);

        let mut command = PublishKeys {
            user: user_id(USERS[owner.user]),
            device: keys.device,
            time,
            epoch: publish.names_epoch.then_some(self.model.epoch),
            mode: publish.mode,
            identity_key: keys.identity_key.clone(),
            registration_id: publish.registration_id.map(SignalRegistrationId),
            signed_prekey: signed_prekey.map(|keys| self.signed_prekey(owner, format, keys)),
            pools: Vec::new(),
            signed: None,
        };
        for (&kind, pool) in format.kinds().iter().zip(&publish.pools) {
            let Some(pool) = pool else { continue };
            let reusable = pool.last_resort.filter(|_| format.has_last_resort(kind));
            let reusable = reusable.map(|key| self.prekey(owner, key));
            command.pools.push(PoolUpload {
                kind,
                replace: pool.replace,
                rationed: pool.rationed,
                one_time_prekeys: pool.keys.iter().map(|key| self.prekey(owner, *key)).collect(),
                expires: Vec::new(),
                last_resort: reusable.map(|prekey| LastResort { prekey, ..last_resort(kind, 0) }),
            });
        }

        if let PublishMode::Import { .. } = publish.mode {
            let mode = PublishMode::Import { digest: self.fresh() };
            let epoch = Some(self.model.epoch);
            return PublishKeys { mode, epoch, time: TimestampMs(0), ..command };
        }

        let by = self.credentials(owner, sender, &keys);
        if by.signer.is_some() {
            let key = keys.authentication_key.clone();
            let authentication = AuthenticationKey { key, signature: self.fresh().into() };
            let mut device_list = publish.list.as_ref().map(|list| self.list(owner, list));
            if let Some(list) = device_list.as_mut().filter(|list| !self.has_list(owner, list)) {
                list.devices.push(keys);
            }
            command.signed = Some(SignedPublish {
                by,
                authentication: publish.has_authentication_key.then_some(authentication),
                device_list,
                unless_removed: publish.unless_removed,
            });
        }
        command
    }

    /// The keys of a `holder`. The devices 2 and 3 share their identity keys, and each owner of a
    /// name has other keys.
    fn keys(&self, owner: Owner, holder: Holder) -> ListedDevice {
        let device = device_id(owner.device);
        let has_other_identity = matches!(holder, Holder::OtherIdentityKey | Holder::OtherKeys);
        let has_other_key = matches!(holder, Holder::OtherAuthenticationKey | Holder::OtherKeys);

        let format = owner.device.min(2) as u8 + owner.user as u8 + u8::from(has_other_identity);
        let erasures = if matches!(holder, Holder::FirstOwner) { 0 } else { self.erasures(owner) };
        let key = [format, erasures].into();
        let mut identity_key = IdentityKey { kind: IdentityKind::Ed25519, key };
        if Format::of(&identity_key) == Format::Opaque {
            identity_key.kind = IdentityKind::Opaque;
        }
        let mut keys = ListedDevice {
            device,
            identity_key,
            authentication_key: [owner.device as u8, has_other_key.into()].into(),
        };

        if let (Holder::Stored, Some(stored)) = (holder, self.user(owner).devices.get(&device)) {
            keys.identity_key = stored.keys.identity_key.clone();
            if self.user(owner).signs == Some(true) {
                keys.authentication_key = stored.keys.authentication_key.clone();
            }
        }
        keys
    }

    /// The credentials of a write for `owner`, whose installation has or brings the `new` keys.
    fn credentials(&self, owner: Owner, sender: Sender, new: &ListedDevice) -> Credentials {
        let user = self.user(owner);
        let keys = match sender.signer {
            Signs::Itself if user.devices.contains_key(&new.device) => {
                self.keys(owner, Holder::Stored)
            }
            Signs::Itself | Signs::NewKey => new.clone(),
            Signs::Device(device) => self.keys(Owner { device, ..owner }, Holder::Stored),
            Signs::UnknownKey => ListedDevice { authentication_key: [9].into(), ..new.clone() },
        };

        let signs = user.signs.unwrap_or(sender.signs_first) != sender.is_contrary;
        let signer = signs.then_some(Signer { device: keys.device, key: keys.authentication_key });
        Credentials { signer, token: sender.token }
    }

    fn signed_prekey(
        &mut self,
        owner: Owner,
        format: Format,
        (key, kem): (Key, Key),
    ) -> SignedPreKey {
        let mut signed = SignedPreKey { key: self.prekey(owner, key).key, ..undated(key.id) };
        if format == Format::Oncekey {
            // Wall clocks pass the earlier time, and go back.
            let lifetime = if key.id.is_multiple_of(5) { 0 } else { 1_000_000 };
            signed.expires = Some(UnixSeconds(self.date / 1000 - 10 + lifetime));

            let OneTimePreKey { key, signature, .. } = self.prekey(owner, kem);
            signed.kem = Some(key::KemPreKey { key, signature });
        }
        signed
    }

    /// A key may be one that any device of the user has had, of any kind and under any id.
    fn prekey(&mut self, owner: Owner, key: Key) -> OneTimePreKey {
        let made = &mut self.keys_made[owner.user];
        *made += u32::from(key.back.is_none());
        let number = made.saturating_sub(key.back.unwrap_or(0));
        OneTimePreKey { id: OneTimePreKeyId(key.id), ..prekeys([number]).remove(0) }
    }

    fn list(&mut self, owner: Owner, ListOf { list, members }: &ListOf) -> DeviceList {
        let hash = self.fresh();
        let user = self.user(owner);
        let last = user.lists.last();
        let first_key = ByteString(vec![self.erasures(owner); 32]);
        let members = (1..=DEVICES).filter(|number| members >> (number - 1) & 1 == 1);
        let members = members.filter_map(|number| user.devices.get(&device_id(number)));

        let mut next = DeviceList {
            signed: key::DeviceList {
                account_key: last.map_or(first_key, |list| list.signed.account_key.clone()),
                list: b"devices".to_vec().into(),
                signature: [2; 64].into(),
            },
            seq: Seq(last.map_or(0, |list| list.seq.0) + 1),
            prev_hash: last.map_or([0; 32], |list| list.hash),
            hash,
            devices: members.map(|device| device.keys.clone()).collect(),
        };
        // Devices that use tokens have no authentication key, so no list can have them.
        next.devices.retain(|keys| !keys.authentication_key.0.is_empty());

        match (list, last) {
            (List::Next, _) | (List::OtherSignature, None) => {}
            (List::WrongSeq, _) => next.seq.0 += 1,
            (List::WrongHash, _) => next.prev_hash = [9; 32],
            (List::OtherAccount, _) => next.signed.account_key = hash.into(),
            (List::OtherSignature, Some(last)) => {
                next = last.clone();
                next.signed.signature = [4; 64].into();
            }
        }
        next
    }

    /// Whether `list` is the current one, whose content its hash fixes.
    fn has_list(&self, owner: Owner, list: &DeviceList) -> bool {
        self.user(owner).lists.last().is_some_and(|last| last.hash == list.hash)
    }

    fn user(&self, owner: Owner) -> &User {
        &self.model.users[&user_id(USERS[owner.user])]
    }

    /// How often the name was erased.
    fn erasures(&self, owner: Owner) -> u8 {
        self.user(owner).erased.erasures.len() as u8
    }

    fn fresh(&mut self) -> [u8; 32] {
        self.fresh += 1;
        let mut bytes = [0xff; 32];
        bytes[..8].copy_from_slice(&self.fresh.to_be_bytes());
        bytes
    }
}
