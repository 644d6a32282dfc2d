//! A reference model: the same behaviour as the state machine, with plain vectors and maps.
//! Devices that use libsignal or MLS have a model of their own, in `publish`.

mod erase;
mod fetch;
pub(super) mod publish;
mod rights;
mod used;
mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use oncekey_types::{
    ByteString, CallerId, DeviceId, Epoch, HashedAccessKey, LogIndex, OneTimePreKeyId, PreKeyKind,
    RegistrationId, Seq, TimestampMs, UnixSeconds, UserId,
    key::{OneTimePreKey, SignedPreKey},
    limits::{ACCESS_KEY_JUMP_MAX, RESTORE_REGISTRATIONS_SKIPPED},
};

use self::{
    erase::Erased,
    used::{Key, Uploads},
};
use super::shard::{as_listed, is_same_caller};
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
    pub(super) erased: BTreeMap<UserId, Erased>,
    answers: Vec<Answered>,
    /// Missing tokens of a bucket, in milliseconds of refill, and the time of the last change.
    deficits: BTreeMap<(UserId, Payer), (u64, u64)>,
    /// The device that the last registration has displaced.
    pub(super) displaced: Option<(UserId, DeviceId)>,
    bounds: Bounds,
}

/// Whose bucket it is, among those of a user.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Payer {
    All,
    Anonymous,
    Identified(CallerId),
}

#[derive(Clone, Debug, Default)]
pub(super) struct User {
    pub(super) devices: BTreeMap<DeviceId, Device>,
    registrations: u32,
    /// The last `seq` of each installation that has ended.
    former_seqs: BTreeMap<Vec<u8>, Seq>,
    /// What ended registrations have uploaded, by their number and identity key.
    former_ids: BTreeMap<(Vec<u8>, PreKeyKind), Uploads>,
    /// The identity keys of all registrations.
    identities: BTreeSet<Vec<u8>>,
    /// The last prekeys of erased owners of the name.
    erased_prekeys: Vec<ByteString>,
    /// The public keys of all uploads.
    uploaded: Vec<Key>,
    pub(super) lists: Vec<DeviceList>,
    resets: u32,
    account_key_reset: Option<AccountKeyReset>,
    access_key: Option<HashedAccessKey>,
}

/// The kind and the keys of an upload, and whether they replace the pool.
type Upload = (PreKeyKind, Vec<OneTimePreKey>, bool);

#[derive(Clone, Debug)]
pub(super) struct Device {
    pub(super) register: Register,
    registered: Registered,
    first: RegistrationId,
    signed: SignedPreKey,
    signed_at: TimestampMs,
    signed_answer: PoolState,
    last: (WriteTag, Outcome),
    /// The kind and the keys of the last upload, whether it has replaced the pool, and its answer.
    upload: Option<(Upload, PoolState)>,
    pools: BTreeMap<PreKeyKind, VecDeque<OneTimePreKey>>,
    uploads: BTreeMap<PreKeyKind, Uploads>,
    active: UnixSeconds,
}

#[derive(Clone, Debug)]
struct Answered {
    fetch: Fetch,
    due: u64,
    /// Whether its user was erased since.
    is_of_erased: bool,
    fetched: Fetched,
}

impl Answered {
    fn is_of(&self, command: &Fetch) -> bool {
        is_same_caller(&self.fetch, command)
            && self.fetch.idempotency_key == command.idempotency_key
    }
}

impl User {
    fn remove(&mut self, device: DeviceId) {
        let gone = self.devices.remove(&device).expect("is registered");
        self.remember(&gone);
    }

    fn put(&mut self, list: &DeviceList) {
        if self.lists.last().is_none_or(|last| last.seq != list.seq) {
            self.account_key_reset = None;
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
            filled: self.summary(kind).filled,
            signed_prekey: Some(self.signed.id),
            highest_accepted: self
                .uploads
                .get(&kind)
                .and_then(|uploads| uploads.ids.last().copied()),
        }
    }

    fn summary(&self, kind: PreKeyKind) -> PoolSummary {
        let filled = self.uploads.get(&kind).map_or(0, |uploads| uploads.filled);
        let uploads = self.uploads.get(&kind).map_or(0, |uploads| uploads.count);
        let last_resort = self.signed.kem.as_ref().filter(|_| kind.is_kem()).and_then(|kem| kem.id);
        PoolSummary { kind, count: self.pool(kind).len() as u32, filled, uploads, last_resort }
    }

    fn has_expired(&self, policy: &Policy, wall: TimestampMs) -> bool {
        let expiry_s = policy.device_expiry_ms / 1000;
        expiry_s > 0 && wall.to_seconds().0 >= self.active.0 + expiry_s
    }

    fn has_keys_of(&self, command: &Register) -> bool {
        let keys = Some(command.one_time_prekeys.clone()).filter(|keys| !keys.is_empty());
        let upload = keys.map(|keys| (PreKeyKind::X25519, keys, false));
        command.authentication_key == self.register.authentication_key
            && command.info.identity_key == self.register.info.identity_key
            && command.info.signed_prekey.as_ref() == Some(&self.signed)
            && upload.as_ref() == self.upload.as_ref().map(|(upload, _)| upload)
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
            registration_id: self.register.info.registration_id,
            signed_prekey: Some(self.signed.clone()),
            last_resort: Vec::new(),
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
            last_active: self.active,
            registered_with: self.register.tag,
        }
    }
}

impl Model {
    pub(super) fn new(bounds: Bounds) -> Self {
        let users = BTreeMap::new();
        let deficits = BTreeMap::new();
        let answers = Vec::new();
        let displaced = None;
        let epoch = Epoch::FIRST;
        let wall = TimestampMs(0);
        Self {
            time: 0,
            wall,
            epoch,
            users,
            erased: BTreeMap::new(),
            answers,
            deficits,
            displaced,
            bounds,
        }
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

    /// The cluster restored from a backup: without one-time prekeys, idempotency records or
    /// callers' buckets.
    pub(super) fn restored(&self, epoch: Epoch) -> Self {
        let mut new = Self { epoch, answers: Vec::new(), ..self.clone() };
        new.deficits.retain(|(_, payer), _| !matches!(payer, Payer::Identified(_)));
        let skip =
            |last: u32| (last + RESTORE_REGISTRATIONS_SKIPPED).max((epoch.0 / 1000) as u32 - 1);
        for erased in new.erased.values_mut() {
            erased.registrations = skip(erased.registrations);
            erased.resets = 0;
        }
        for user in new.users.values_mut() {
            user.former_ids.values_mut().for_each(|uploads| uploads.since = None);
            user.account_key_reset = None;
            user.resets = 0;
            user.registrations = skip(user.registrations);
            for device in user.devices.values_mut() {
                device.pools.values_mut().for_each(VecDeque::clear);
                device.upload = None;
                device.uploads.values_mut().for_each(|uploads| uploads.since = None);
            }
        }
        new
    }

    pub(super) fn apply(&mut self, index: LogIndex, policy: &Policy, command: &Command) -> Outcome {
        if let Some(given) = command.epoch().filter(|given| *given != self.epoch) {
            return Outcome::Refused(Refusal::EpochMismatch { given, current: self.epoch });
        }
        let result = match command {
            Command::Restore(_) | Command::Tlog(_) | Command::Release(_) | Command::Ingest(_) => {
                unreachable!("these are the tests' own")
            }
            Command::PublishKeys(_) | Command::RemoveKeys(_) => {
                unreachable!("these devices are native")
            }
            Command::Register(command) => self.register(policy, command),
            Command::ReplaceSignedPreKey(command) => self.replace(command),
            Command::AddOneTimePreKeys(command) => self.add(command),
            Command::RemoveDevice(command) => self.remove(command),
            Command::PutDeviceList(command) => self.put_list(policy, command),
            Command::Erase(command) => Ok(self.erase(command)),
            Command::PutAccessKey(command) => self.put_access_key(command),
            Command::Fetch(command) => self.fetch(index, policy, command),
        };
        result.unwrap_or_else(Outcome::Refused)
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
            command.by.signer.as_ref().is_some_and(|signer| signer.device != command.device);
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
        }
        if user.devices.is_empty() && user.lists.is_empty() {
            user.access_key = None;
        }
        Ok(Outcome::DeviceRemoved)
    }

    fn put_access_key(&mut self, command: &PutAccessKey) -> Result<Outcome, Refusal> {
        signed_for(self.device(&command.user, command.device)?, command.registration)?;
        let user = self.user(&command.user)?;
        let given = command.key.version;
        let stored = user.access_key.map_or(0, |key| key.version);
        let highest = stored + ACCESS_KEY_JUMP_MAX;
        if !user.serves(command.device) {
            return Err(Refusal::DeviceNotListed);
        }
        if given <= stored && user.access_key != Some(command.key) {
            return Err(Refusal::StaleAccessKey { given, stored });
        }
        if given > highest {
            return Err(Refusal::NumberTooHigh { given, highest });
        }
        user.access_key = Some(command.key);
        Ok(Outcome::AccessKeyPut)
    }

    pub(super) fn access_key(&self, user: &UserId) -> Option<HashedAccessKey> {
        self.users.get(user)?.access_key
    }

    fn put_list(&mut self, policy: &Policy, command: &PutDeviceList) -> Result<Outcome, Refusal> {
        let now = TimestampMs(self.time);
        let wall = self.wall;
        let is_new_key = self.check_not_erased(&command.user, &command.list.signed.account_key);
        let user = self.user(&command.user)?;
        user.may_put_list(&command.by)?;
        let account_key_reset = user.account_key_reset_by(command, now, wall, policy)?;
        is_new_key?;
        chained(&user.lists, &command.list, account_key_reset)?;
        let waits =
            account_key_reset.filter(|reset| now < reset.at && user.can_object_to(reset.device));
        match waits {
            Some(_) => user.account_key_reset = waits,
            None => user.put(&command.list),
        }
        Ok(Outcome::DeviceListPut {
            seq: command.list.seq,
            valid_from: waits.map(|reset| reset.date),
        })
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
            Query::DryRun(_) => unreachable!("a dry run is compared with its writes, in `import`"),
            Query::Inspect(_) => {
                unreachable!("an inspection is compared with the fetches after it")
            }
            Query::Meta(_) => unreachable!("the model has only one shard"),
            Query::Status { user, device, kind, .. } => {
                let device = known(user).and_then(|user| user.devices.get(device));
                let shown = |device: &Device| match kind {
                    PreKeyKind::X25519 => device.pool(*kind),
                    PreKeyKind::MlKem1024 | PreKeyKind::KeyPackage(_) => Vec::new(),
                };
                QueryResult::Status(device.map(|device| DeviceStatus {
                    account_key_reset: self.users[user].account_key_reset,
                    device_list_seq: match self.users[user].lists.last() {
                        Some(list) => Some(list.seq),
                        None => (self.users[user].resets == 0).then_some(Seq(0)),
                    },
                    access_key: self.access_key(user),
                    registration: device.registered.registration,
                    seq: Seq(device.seq()),
                    epoch: self.epoch,
                    pool: device.state(*kind),
                    signed_prekey_accepted: device.signed_at,
                    ids: ranges(&shown(device)),
                    digest: pool_digest(Some(&device.signed), &shown(device)),
                }))
            }
            Query::AccessKey { user } => {
                QueryResult::AccessKey(self.access_key(user).map(|key| key.hash))
            }
            Query::Tlog(..) => unreachable!("the tests of the log ask"),
            Query::Summary { user, device, .. } => {
                let found = known(user).and_then(|user| {
                    let list = user.lists.last().map(|list| list.seq);
                    user.devices.get(device).map(|device| (device, list))
                });
                QueryResult::Summary(found.map(|(device, device_list_seq)| DeviceSummary {
                    registration: device.registered.registration,
                    identity_key: device.info().identity_key,
                    registration_id: None,
                    access_key: self.access_key(user),
                    pools: device.pools.keys().map(|kind| device.summary(*kind)).collect(),
                    signed_prekey: Some(device.signed.id),
                    signed_prekey_accepted: device.signed_at,
                    device_list_seq,
                }))
            }
            Query::User { user: id } => {
                let user = self.users.get(id);
                let user = user.filter(|user| !user.devices.is_empty() || !user.lists.is_empty());
                QueryResult::User(user.map(|user| UserView {
                    user: id.clone(),
                    devices: user.devices.values().map(Device::view).collect(),
                    device_list: user.lists.last().cloned(),
                    resets: user.resets,
                    access_key: user.access_key.map(|key| key.hash),
                }))
            }
            Query::Peek { user, devices } => QueryResult::Peek(known(user).and_then(|user| {
                let all = user.devices.keys().copied().collect();
                let requested = devices.clone().unwrap_or(all);
                let found = requested.iter().map(|device| user.devices.get(device));
                let found = found.collect::<Option<Vec<_>>>()?;
                let devices = found.iter().map(|device| device.view()).collect();
                let device_list_seq = user.lists.last().map(|list| list.seq);
                let access_key = user.access_key.map(|key| key.hash);
                Some(PeekedBundles { device_list_seq, devices, access_key })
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

fn is_on(list: &DeviceList, register: &Register) -> bool {
    list.devices.contains(&as_listed(register))
}

fn chained(
    lists: &[DeviceList],
    list: &DeviceList,
    reset: Option<AccountKeyReset>,
) -> Result<(), Refusal> {
    let resets_account_key = reset.is_some();
    if !resets_account_key
        && lists.last().is_some_and(|last| last.signed.account_key != list.signed.account_key)
    {
        return Err(Refusal::AccountKeyMismatch);
    }
    // Perhaps signed again.
    if !resets_account_key && lists.last().is_some_and(|last| last.hash == list.hash) {
        return Ok(());
    }
    let expected = Seq(lists.last().map_or(0, |last| last.seq.0) + 1);
    if list.seq > expected {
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
    let runs = pool.chunk_by(|one, next| one.id.0 + 1 == next.id.0);
    runs.map(|run| (run[0].id, run[run.len() - 1].id)).collect()
}
