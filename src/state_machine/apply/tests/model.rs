//! A reference model: the same behaviour as the state machine, with plain vectors and maps.

mod fetch;
mod rights;

use std::collections::{BTreeMap, VecDeque};

use oncekey_types::{
    ByteString, CallerId, DeviceId, Epoch, LogIndex, OneTimePreKeyId, PreKeyKind, RegistrationId,
    Seq, TimestampMs, UserId,
    key::{OneTimePreKey, SignedPreKey},
    limits::RESTORE_REGISTRATIONS_SKIPPED,
};

use super::shard::as_listed;
use crate::{
    apply::Bounds,
    command::*,
    outcome::*,
    query::{Query, QueryResult, pool_digest},
};

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) time: u64,
    wall: TimestampMs,
    pub(super) epoch: Epoch,
    pub(super) users: BTreeMap<UserId, User>,
    answers: Vec<Answered>,
    /// Missing tokens of a bucket, in milliseconds of refill, and the time of the last change.
    deficits: BTreeMap<(UserId, Option<CallerId>), (u64, u64)>,
    /// The device that the last registration has displaced.
    pub(super) displaced: Option<(UserId, DeviceId)>,
    bounds: Bounds,
}

#[derive(Clone, Debug, Default)]
pub(super) struct User {
    pub(super) devices: BTreeMap<DeviceId, Device>,
    registrations: u32,
    /// The highest one-time prekey id and `seq` of each identity key that was removed.
    pub(super) removed: BTreeMap<Vec<u8>, (Option<OneTimePreKeyId>, Seq)>,
    /// The public keys of all uploads.
    uploaded: Vec<ByteString>,
    pub(super) lists: Vec<DeviceList>,
    resets: u32,
    /// Whether its devices sign, once that is decided.
    pub(super) signs: Option<bool>,
    start_over: Option<StartOver>,
}

#[derive(Clone, Debug)]
pub(super) struct Device {
    pub(super) register: Register,
    registered: Registered,
    first: RegistrationId,
    signed: SignedPreKey,
    signed_at: TimestampMs,
    signed_answer: PoolState,
    last: (WriteTag, Outcome),
    upload: Option<(Vec<OneTimePreKey>, PoolState)>,
    pools: BTreeMap<PreKeyKind, VecDeque<OneTimePreKey>>,
    last_resort: Vec<LastResort>,
    pub(super) highest: Option<OneTimePreKeyId>,
    /// Whether its keys could be handed out at any time of this registration.
    was_listed: bool,
}

#[derive(Clone, Debug)]
struct Answered {
    fetch: Fetch,
    due: u64,
    fetched: Fetched,
}

impl Answered {
    fn is_of(&self, command: &Fetch) -> bool {
        (&self.fetch.caller, &self.fetch.idempotency_key)
            == (&command.caller, &command.idempotency_key)
    }
}

impl User {
    fn remove(&mut self, device: DeviceId) {
        let gone = self.devices.remove(&device).expect("is registered");
        self.remember(&gone, gone.highest.filter(|_| gone.was_listed));
    }

    fn remember(&mut self, gone: &Device, highest: Option<OneTimePreKeyId>) {
        self.start_over.take_if(|it| it.registration == gone.registration());
        let known = self.removed.entry(gone.register.info.identity_key.key.0.clone());
        let known = known.or_insert((highest, Seq(0)));
        *known = (highest.max(known.0), Seq(gone.seq()).max(known.1));
    }

    /// Refuses public keys that are among the last ones uploaded.
    fn check_unused(&self, keys: &[OneTimePreKey], bounds: &Bounds) -> Result<(), Refusal> {
        let size = bounds.used_keys as usize;
        let from = (self.uploaded.len() / size).saturating_sub(7) * size;
        let is_used = |(place, key): &(usize, &OneTimePreKey)| {
            self.uploaded[from..].contains(&key.key)
                || keys[..*place].iter().any(|other| other.key == key.key)
        };
        let ids: Vec<_> = keys.iter().enumerate().filter(is_used).map(|(_, key)| key.id).collect();
        if ids.is_empty() { Ok(()) } else { Err(Refusal::OneTimePreKeysReused { ids }) }
    }

    fn put(&mut self, list: &DeviceList) {
        if self.lists.last().is_none_or(|last| last.seq != list.seq) {
            self.start_over = None;
        }
        for device in self.devices.values_mut() {
            device.was_listed |= is_on(list, &device.register);
        }
        let is_replaced = |last: &DeviceList| last.signed.account_key != list.signed.account_key;
        self.resets += u32::from(self.lists.last().is_some_and(is_replaced));
        self.lists.push(list.clone());
    }

    fn delete_lists(&mut self) {
        self.resets += u32::from(!std::mem::take(&mut self.lists).is_empty());
    }

    /// Whether the keys of `device` are handed out.
    fn serves(&self, device: DeviceId) -> bool {
        self.lists.last().is_none_or(|list| is_on(list, &self.devices[&device].register))
    }
}

impl Device {
    fn pool(&self, kind: PreKeyKind) -> Vec<OneTimePreKey> {
        self.pools.get(&kind).into_iter().flatten().cloned().collect()
    }

    fn state(&self, kind: PreKeyKind) -> PoolState {
        PoolState {
            kind,
            count: self.pool(kind).len() as u32,
            signed_prekey: Some(self.signed.id),
            highest_accepted: self.highest,
        }
    }

    fn has_keys_of(&self, command: &Register) -> bool {
        let keys = Some(&command.one_time_prekeys).filter(|keys| !keys.is_empty());
        command.authentication_key == self.register.authentication_key
            && command.info.identity_key == self.register.info.identity_key
            && command.info.signed_prekey.as_ref() == Some(&self.signed)
            && keys == self.upload.as_ref().map(|(keys, _)| keys)
    }

    pub(super) fn seq(&self) -> u64 {
        self.last.0.seq.0
    }

    pub(super) fn registration(&self) -> RegistrationId {
        self.registered.registration
    }

    pub(super) fn signed_id(&self) -> u32 {
        self.signed.id.0
    }

    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            identity_key: self.register.info.identity_key.clone(),
            signed_prekey: Some(self.signed.clone()),
            last_resort: self.last_resort.clone(),
        }
    }

    fn view(&self) -> DeviceView {
        DeviceView {
            device: self.register.device,
            registration: self.registered.registration,
            info: self.info(),
            authentication_key: self.register.authentication_key.clone(),
            authentication_signature: self.register.authentication_signature.clone(),
            last_write: self.last.0,
            registered_with: self.register.tag,
        }
    }
}

impl Model {
    pub(super) fn new(bounds: Bounds) -> Self {
        let (users, deficits) = (BTreeMap::new(), BTreeMap::new());
        let (answers, displaced) = (Vec::new(), None);
        let (epoch, wall) = (Epoch::FIRST, TimestampMs(0));
        Self { time: 0, wall, epoch, users, answers, deficits, displaced, bounds }
    }

    pub(super) fn tick(&mut self, time: u64, wall: TimestampMs) {
        // The last batch has left too many: the oldest go, all of a batch at once.
        while self.answers.len() as u64 > self.bounds.idempotent_fetches {
            let oldest = self.answers[0].fetched.index;
            self.answers.retain(|answered| answered.fetched.index != oldest);
        }
        self.time = self.time.max(time);
        self.wall = wall;
    }

    /// The cluster restored from a backup: without one-time prekeys, idempotency records or callers' buckets.
    pub(super) fn restored(&self, epoch: Epoch) -> Self {
        let mut new = Self { epoch, answers: Vec::new(), ..self.clone() };
        new.deficits.retain(|(_, caller), _| caller.is_none());
        for user in new.users.values_mut() {
            user.uploaded.clear();
            (user.start_over, user.resets) = (None, 0);
            let skipped = user.registrations + RESTORE_REGISTRATIONS_SKIPPED;
            user.registrations = skipped.max((epoch.0 / 1000) as u32 - 1);
            for device in user.devices.values_mut() {
                device.pools.values_mut().for_each(VecDeque::clear);
                device.upload = None;
            }
        }
        new
    }

    pub(super) fn apply(&mut self, index: LogIndex, policy: &Policy, command: &Command) -> Outcome {
        if let Some(given) = command.epoch().filter(|given| *given != self.epoch) {
            return Outcome::Refused(Refusal::OtherEpoch { given, current: self.epoch });
        }
        let result = match command {
            Command::Restore(_) | Command::Tlog(_) | Command::Release(_) | Command::Import(_) => {
                unreachable!("these are the tests' own")
            }
            Command::Register(command) => self.register(command),
            Command::ReplaceSignedPreKey(command) => self.replace(command),
            Command::AddOneTimePreKeys(command) => self.add(command),
            Command::RemoveDevice(command) => self.remove(command),
            Command::PutDeviceList(command) => self.put_list(policy, command),
            Command::Fetch(command) => self.fetch(index, policy, command),
        };
        result.unwrap_or_else(Outcome::Refused)
    }

    fn register(&mut self, command: &Register) -> Result<Outcome, Refusal> {
        let now = self.wall;
        let unknown = User::default();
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
        let changes_to_tokens = command.by.token == Token::StartOver
            && user.devices.is_empty()
            && command.authentication_key.0.is_empty();
        let list =
            command.device_list.as_ref().or(user.lists.last().filter(|_| !changes_to_tokens));
        let is_listed = |register: &Register| list.is_some_and(|list| is_on(list, register));
        let takes_number_back = command.follows.is_none()
            && is_listed(command)
            && old.is_some()
            && !user.serves(command.device);
        if command.follows != current && !takes_number_back {
            return Err(Refusal::RegistrationChanged { current });
        }
        user.may_register(command)?;
        let removed = user.removed.get(&command.info.identity_key.key.0).copied();
        if let Some((_, last)) =
            removed.filter(|(_, last)| command.follows.is_none() && command.tag.seq <= *last)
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
            displaced = Some(newest.ok_or(Refusal::TooManyDevices { limit })?);
        }
        let removed = removed.and_then(|(highest, _)| highest);
        let identity = &command.info.identity_key;
        let same = old.filter(|old| old.register.info.identity_key == *identity);
        let floor = removed.max(same.and_then(|old| old.highest));
        let keys = &command.one_time_prekeys;
        growing(keys, floor)?;
        if keys.len() as u32 > self.bounds.pool {
            let limit = self.bounds.pool;
            return Err(Refusal::PoolFull { count: 0, given: keys.len() as u32, limit });
        }
        user.check_unused(keys, &self.bounds)?;
        if let Some(list) = &command.device_list {
            chained(self.epoch, &user.lists, list, false)?;
        }

        let old = old.cloned();
        let signs = !command.authentication_key.0.is_empty();
        let followed = old.as_ref().filter(|_| command.follows.is_some());
        let mut pools = followed.filter(|_| signs).map(|old| old.pools.clone()).unwrap_or_default();
        pools.values_mut().for_each(VecDeque::clear);
        pools.insert(PreKeyKind::X25519, keys.iter().cloned().collect());
        let first = ((self.epoch.0 / 1000) as u32).max(1);
        let user = self.users.entry(command.user.clone()).or_default();
        if user.devices.is_empty() {
            user.signs = Some(signs);
        }
        if changes_to_tokens {
            user.delete_lists();
        }
        user.registrations = first.max(user.registrations + 1);
        user.uploaded.extend(keys.iter().map(|key| key.key.clone()));
        if let Some(old) = &old {
            let is_same = old.register.info.identity_key == command.info.identity_key;
            user.remember(old, old.highest.filter(|_| old.was_listed && !(is_same && listed)));
        }
        let signed = command.info.signed_prekey.clone().expect("has one");
        let pool = PoolState {
            kind: PreKeyKind::X25519,
            count: keys.len() as u32,
            signed_prekey: Some(signed.id),
            highest_accepted: keys.last().map(|key| key.id).max(floor),
        };
        let registration = RegistrationId(user.registrations);
        let registered = Registered { registration, pool };
        let outcome = Outcome::Registered(registered.clone());
        let device = Device {
            register: command.clone(),
            registered,
            first: followed.map_or(registration, |old| old.first),
            signed,
            signed_at: now,
            signed_answer: pool,
            last: (command.tag, outcome.clone()),
            upload: (!keys.is_empty()).then(|| (keys.clone(), pool)),
            pools,
            last_resort: Vec::new(),
            highest: pool.highest_accepted,
            was_listed: listed,
        };
        user.devices.insert(command.device, device);
        if let Some(displaced) = displaced {
            user.remove(displaced);
            self.displaced = Some((command.user.clone(), displaced));
        }
        command.device_list.iter().for_each(|list| user.put(list));
        Ok(outcome)
    }

    fn replace(&mut self, command: &ReplaceSignedPreKey) -> Result<Outcome, Refusal> {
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
        let (given, current) = (command.signed_prekey.id, device.signed.id);
        if given <= current {
            return Err(Refusal::SignedPreKeyIdNotGrowing { given, current });
        }
        device.signed = command.signed_prekey.clone();
        device.signed_at = now;
        device.signed_answer = device.state(PreKeyKind::X25519);
        let outcome = Outcome::SignedPreKeyReplaced(device.signed_answer);
        device.last = (command.tag, outcome.clone());
        Ok(outcome)
    }

    fn add(&mut self, command: &AddOneTimePreKeys) -> Result<Outcome, Refusal> {
        let limit = self.bounds.pool;
        let (kind, one_time) = (command.kind, &command.one_time_prekeys);
        let keys: &Vec<_> = &one_time
            .iter()
            .chain(command.last_resort.as_ref().map(|it| &it.prekey))
            .cloned()
            .collect();
        if keys.is_empty() {
            return Err(Refusal::Malformed { what: Malformed::OneTimePreKeys });
        }
        let device = self.device(&command.user, command.device)?;
        signed_for(device, command.registration)?;
        if device.last.0 == command.tag {
            return Ok(device.last.1.clone());
        }
        if let Some((_, answer)) = device.upload.as_ref().filter(|(last, _)| last == keys) {
            return Ok(Outcome::OneTimePreKeysAdded(*answer));
        }
        fresh(device, command.tag.seq)?;
        growing(keys, device.highest)?;
        let (count, given) = (device.pool(kind).len() as u32, one_time.len() as u32);
        if count + given > limit {
            return Err(Refusal::PoolFull { count, given, limit });
        }
        let bounds = self.bounds;
        let user = self.user(&command.user)?;
        user.check_unused(keys, &bounds)?;
        user.uploaded.extend(keys.iter().map(|key| key.key.clone()));
        let device = self.device(&command.user, command.device)?;
        device.pools.entry(kind).or_default().extend(one_time.iter().cloned());
        if let Some(last_resort) = command.last_resort.clone() {
            device.last_resort.retain(|other| other.kind != kind);
            device.last_resort.push(last_resort);
        }
        device.highest = keys.last().map(|key| key.id);
        device.upload = Some((keys.clone(), device.state(kind)));
        let outcome = Outcome::OneTimePreKeysAdded(device.state(kind));
        device.last = (command.tag, outcome.clone());
        Ok(outcome)
    }

    fn remove(&mut self, command: &RemoveDevice) -> Result<Outcome, Refusal> {
        let user = self.users.get(&command.user);
        if user.is_some_and(|user| {
            let had = (1..=user.registrations).contains(&command.registration.0);
            had && !user.devices.contains_key(&command.device)
        }) {
            return Ok(Outcome::DeviceRemoved);
        }
        self.device(&command.user, command.device)?;
        let user = self.user(&command.user)?;
        user.may_remove(command)?;
        let device = user.devices.get_mut(&command.device).expect("was found");
        let is_by_another =
            command.by.signer.as_ref().is_some_and(|it| it.device != command.device);
        if !(is_by_another && (device.first..device.registration()).contains(&command.registration))
        {
            signed_for(device, command.registration)?;
        }
        if let Some(seq) = command.seq {
            fresh(device, seq)?;
            device.last.0.seq = seq;
        }
        user.remove(command.device);
        if command.by.token == Token::Operator && command.seq.is_none() && user.devices.is_empty() {
            user.delete_lists();
            user.signs = None;
        }
        Ok(Outcome::DeviceRemoved)
    }

    fn put_list(&mut self, policy: &Policy, command: &PutDeviceList) -> Result<Outcome, Refusal> {
        let (epoch, now, wall) = (self.epoch, TimestampMs(self.time), self.wall);
        let user = self.user(&command.user)?;
        user.may_put_list(&command.by)?;
        let start_over = user.start_over_by(command, now, wall, policy)?;
        chained(epoch, &user.lists, &command.list, start_over.is_some())?;
        let waits = start_over.filter(|it| now < it.at && user.can_object_to(it.device));
        match waits {
            Some(_) => user.start_over = waits,
            None => user.put(&command.list),
        }
        Ok(Outcome::DeviceListPut { seq: command.list.seq, valid_from: waits.map(|it| it.date) })
    }

    fn user(&mut self, user: &UserId) -> Result<&mut User, Refusal> {
        let user = self.users.get_mut(user).filter(|user| !user.devices.is_empty());
        user.ok_or(Refusal::UnknownUser)
    }

    fn device(&mut self, user: &UserId, device: DeviceId) -> Result<&mut Device, Refusal> {
        let found = self.user(user)?.devices.get_mut(&device);
        found.ok_or(Refusal::UnknownDevice { device })
    }

    pub(super) fn answer(&self, query: &Query) -> QueryResult {
        let known = |user: &UserId| self.users.get(user).filter(|user| !user.devices.is_empty());
        match query {
            Query::Meta(_) => unreachable!("the model has only one shard"),
            Query::Status { user, device, kind, .. } => {
                let device = known(user).and_then(|user| user.devices.get(device));
                let shown = |device: &Device| match kind {
                    PreKeyKind::X25519 => device.pool(*kind),
                    _ => Vec::new(),
                };
                QueryResult::Status(device.map(|device| DeviceStatus {
                    start_over: self.users[user].start_over,
                    registration: device.registered.registration,
                    seq: Seq(device.seq()),
                    epoch: self.epoch,
                    pool: device.state(*kind),
                    signed_prekey_accepted: device.signed_at,
                    ids: ranges(&shown(device)),
                    digest: pool_digest(Some(&device.signed), &shown(device)),
                }))
            }
            Query::Tlog(..) => unreachable!("the tests of the log ask"),
            Query::Summary { user, device, .. } => {
                let found = known(user).and_then(|user| {
                    let list = user.lists.last().map(|list| list.seq);
                    user.devices.get(device).map(|device| (device, list))
                });
                QueryResult::Summary(
                    found.map(|(device, device_list_seq)| DeviceSummary {
                        registration: device.registered.registration,
                        pools: device
                            .pools
                            .iter()
                            .map(|(kind, keys)| (*kind, keys.len() as u32))
                            .collect(),
                        signed_prekey: Some(device.signed.id),
                        signed_prekey_accepted: device.signed_at,
                        device_list_seq,
                    }),
                )
            }
            Query::User { user: id } => {
                let user = self.users.get(id);
                let user = user.filter(|it| !it.devices.is_empty() || !it.lists.is_empty());
                QueryResult::User(user.map(|user| UserView {
                    user: id.clone(),
                    devices: user.devices.values().map(Device::view).collect(),
                    device_list: user.lists.last().cloned(),
                    resets: user.resets,
                }))
            }
            Query::Peek { user, devices } => QueryResult::Peek(known(user).and_then(|user| {
                let all = user.devices.keys().copied().collect();
                let named = devices.clone().unwrap_or(all);
                let found = named.iter().map(|device| user.devices.get(device));
                let found = found.collect::<Option<Vec<_>>>()?;
                let devices = found.iter().map(|device| device.view()).collect();
                let device_list_seq = user.lists.last().map(|list| list.seq);
                Some(PeekedBundles { device_list_seq, devices })
            })),
        }
    }
}

fn fresh(device: &Device, given: Seq) -> Result<(), Refusal> {
    let last = device.last.0.seq;
    if given > last { Ok(()) } else { Err(Refusal::StaleSeq { given, last }) }
}

fn signed_for(device: &Device, registration: RegistrationId) -> Result<(), Refusal> {
    let current = Some(device.registration());
    let changed = Refusal::RegistrationChanged { current };
    if current == Some(registration) { Ok(()) } else { Err(changed) }
}

fn growing(keys: &[OneTimePreKey], floor: Option<OneTimePreKeyId>) -> Result<(), Refusal> {
    let mut conflicts = Vec::new();
    for (place, key) in keys.iter().enumerate() {
        let taken = keys[..place].iter().map(|key| key.id).chain(floor);
        if taken.max().is_some_and(|taken| key.id <= taken) {
            conflicts.push(key.id);
        }
    }
    if conflicts.is_empty() {
        return Ok(());
    }
    let highest = floor.unwrap_or(OneTimePreKeyId(0));
    Err(Refusal::OneTimePreKeyIdsNotGrowing { conflicts, highest })
}

fn is_on(list: &DeviceList, register: &Register) -> bool {
    list.devices.contains(&as_listed(register))
}

fn chained(
    epoch: Epoch,
    lists: &[DeviceList],
    list: &DeviceList,
    starts_over: bool,
) -> Result<(), Refusal> {
    if !starts_over
        && lists.last().is_some_and(|it| it.signed.account_key != list.signed.account_key)
    {
        return Err(Refusal::DeviceListOtherAccount);
    }
    // Perhaps signed again.
    if !starts_over && lists.last().is_some_and(|last| last.hash == list.hash) {
        return Ok(());
    }
    let expected = Seq(lists.last().map_or(0, |last| last.seq.0) + 1);
    if epoch > Epoch::FIRST && list.seq > expected {
        return Ok(());
    }
    if list.seq != expected {
        return Err(Refusal::DeviceListOutOfOrder { given: list.seq, expected });
    }
    if list.prev_hash != lists.last().map_or([0; 32], |last| last.hash) {
        return Err(Refusal::DeviceListBrokenChain);
    }
    Ok(())
}

fn ranges(pool: &[OneTimePreKey]) -> Vec<(OneTimePreKeyId, OneTimePreKeyId)> {
    let ids: Vec<u32> = pool.iter().map(|key| key.id.0).collect();
    let starts = ids.iter().filter(|id| !ids.contains(&(*id - 1)));
    let ends = ids.iter().filter(|id| !ids.contains(&(*id + 1)));
    starts.zip(ends).map(|(a, b)| (OneTimePreKeyId(*a), OneTimePreKeyId(*b))).collect()
}
