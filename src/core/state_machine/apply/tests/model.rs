//! A reference model: the same behaviour as the state machine, with plain vectors and maps.
//!
//! It has no hashes and no record of used keys: a key is known if it waits in a pool, was handed
//! out, or was a reusable one. Nor does it keep most of the times that order writes: it finds them
//! in the list of accepted publishes.

mod devices;
mod fetch;
mod prekeys;
mod rights;

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::{
    AnyDeviceId, ByteString, CallerId, Epoch, HashedAccessKey, IdempotencyKey, InstallationId,
    LogIndex, OneTimePreKeyId, PreKeyKind, Seq, SignalRegistrationId, TimestampMs, UnixSeconds,
    UserId,
    key::{IdentityKind, OneTimePreKey},
    limits::{ERASURES_REMEMBERED_MAX, RESTORE_INSTALLATIONS_SKIPPED},
};

use super::shard::{as_listed, is_same_caller};
use crate::{
    ClusterVersion,
    apply::Bounds,
    command::*,
    outcome::*,
    query::{Query, QueryResult},
};

/// The event of a publish that skips a key because it waits in a pool, and also drops it from that
/// pool. Its retry adds the key, which nobody has got. Later cluster versions refuse that retry,
/// unless the key was that of a device which the publish has evicted.
pub(super) const DROPS_OWN_KEY: &str = "a publish drops a key that it brings";

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) time: u64,
    wall: TimestampMs,
    pub(super) epoch: Epoch,
    pub(super) version: ClusterVersion,
    pub(super) users: BTreeMap<UserId, User>,
    answers: Vec<Answered>,
    /// Missing tokens of a bucket, in milliseconds of refill, and the time of the last change.
    deficits: BTreeMap<(UserId, Bucket), (u64, u64)>,
    bounds: Bounds,
}

/// Whose bucket it is, among those of a user.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Bucket {
    /// `None` for the anonymous callers.
    caller: Option<CallerId>,
    calling: Option<AnyDeviceId>,
    target: AnyDeviceId,
}

/// What a write depends on, besides its user.
#[derive(Clone, Copy)]
struct Context {
    now: TimestampMs,
    wall: TimestampMs,
    epoch: Epoch,
    is_first_version: bool,
    policy: Policy,
    bounds: Bounds,
}

impl Context {
    /// Refuses a write from before the restore or one of the `events`. The first cluster version
    /// names the first of them, and later ones the latest.
    fn check_order(
        &self,
        time: TimestampMs,
        events: &[(LaterEvent, TimestampMs)],
    ) -> Result<(), Refusal> {
        let mut later = [&[(LaterEvent::Restore, TimestampMs(self.epoch.0))], events].concat();
        later.retain(|(_, earliest)| time < *earliest);
        if !self.is_first_version {
            later.sort_by_key(|(_, earliest)| *earliest);
            later.reverse();
        }
        later.first().map_or(Ok(()), |&(event, earliest)| not_before(time, earliest, event))
    }
}

/// The current owner of a name, and what is left of the earlier ones.
#[derive(Clone, Debug, Default)]
pub(super) struct User {
    pub(super) devices: BTreeMap<AnyDeviceId, Device>,
    pub(super) signs: Option<bool>,
    pub(super) lists: Vec<DeviceList>,
    account_key_reset: Option<AccountKeyReset>,
    access_key: Option<HashedAccessKey>,
    former: Vec<Former>,
    pub(super) handed_out: BTreeSet<ByteString>,
    /// The keys that were signed or last-resort prekeys.
    pub(super) reusable: BTreeSet<ByteString>,
    /// The last installation id.
    installations: u32,
    resets: u32,
    /// When devices were removed, each with its id. An erasure has none.
    endings: Vec<(Option<AnyDeviceId>, TimestampMs)>,
    pub(super) erased: Erased,
    /// The rare things that writes have done, which no outcome shows.
    pub(super) events: Vec<&'static str>,
}

/// An installation that has ended.
#[derive(Clone, Debug)]
struct Former {
    keys: ListedDevice,
    /// The first cluster version does not remember it, and no version that of a device that signs.
    registration_id: Option<SignalRegistrationId>,
    last_write: TimestampMs,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Erased {
    pub(super) erasures: Vec<IdempotencyKey>,
    /// The identity keys and account keys of the erased owners.
    keys: BTreeSet<ByteString>,
    /// Their last installation id.
    installations: u32,
}

/// An installation of a device.
#[derive(Clone, Debug)]
pub(super) struct Device {
    pub(super) keys: ListedDevice,
    info: DeviceInfo,
    installation: InstallationId,
    /// The id and the time of the device's first installation since it was last removed.
    first: (InstallationId, TimestampMs),
    /// When it began, or zero if no earlier installation can have had its device id.
    reinstalled: TimestampMs,
    /// When the installation that it has replaced had last registered.
    inherited: TimestampMs,
    /// The publishes that it has accepted, in the order of their arrival.
    writes: Vec<PublishKeys>,
    /// The time of the first upload to each pool, if another cluster may have had its keys.
    first_uploads: Option<BTreeMap<PreKeyKind, TimestampMs>>,
    /// How many of them came under the first cluster version.
    first_version_writes: usize,
    /// In the order of their creation.
    pools: Vec<Pool>,
    signed_at: TimestampMs,
    active: UnixSeconds,
}

#[derive(Clone, Debug, Default)]
struct Pool {
    kind: PreKeyKind,
    /// Each key has the time of the latest publish that had it.
    keys: Vec<(OneTimePreKey, TimestampMs)>,
    /// The keys that were handed out and still have their times.
    taken: Vec<(OneTimePreKey, TimestampMs)>,
    filled: u32,
    uploads: u32,
    is_rationed: bool,
    /// Publishes from before this time may have keys whose ids the app has overwritten.
    overwritten: TimestampMs,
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
    /// Whether the current owner has ever registered a device.
    pub(super) fn has_account(&self) -> bool {
        !self.devices.is_empty() || !self.former.is_empty()
    }

    /// The keys in all pools.
    pub(super) fn waiting(&self) -> BTreeSet<ByteString> {
        let pools = self.devices.values().flat_map(|device| &device.pools);
        pools.flat_map(|pool| &pool.keys).map(|(prekey, _)| prekey.key.clone()).collect()
    }

    /// Whether the keys of `device` are handed out.
    fn serves(&self, device: AnyDeviceId) -> bool {
        self.lists.last().is_none_or(|list| list.devices.contains(&self.devices[&device].keys))
    }

    fn check_known(&self) -> Result<(), Refusal> {
        if self.devices.is_empty() { Err(Refusal::UnknownUser) } else { Ok(()) }
    }

    fn check_not_erased(&self, key: &ByteString) -> Result<(), Refusal> {
        if self.erased.keys.contains(key) { Err(Refusal::KeyOfErasedUser) } else { Ok(()) }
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

    fn put_list(&mut self, command: &PutDeviceList, context: &Context) -> Result<Outcome, Refusal> {
        self.check_known()?;
        self.may_put_list(&command.by)?;
        let reset = self.account_key_reset_by(command, context)?;
        self.check_not_erased(&command.list.signed.account_key)?;
        chained(&self.lists, &command.list, reset)?;

        let waits =
            reset.filter(|reset| context.now < reset.at && self.can_object_to(reset.device));
        match waits {
            Some(_) => self.account_key_reset = waits,
            None => self.put(&command.list),
        }
        let valid_from = waits.map(|reset| reset.date);
        Ok(Outcome::DeviceListPut { seq: command.list.seq, valid_from })
    }

    fn put_access_key(
        &mut self,
        command: &PutAccessKey,
        context: &Context,
    ) -> Result<Outcome, Refusal> {
        let PutAccessKey { device, key, .. } = *command;
        self.check_known()?;
        let stored = self.devices.get(&device).ok_or(Refusal::UnknownDevice { device })?;
        self.may_put_access_key(&command.by, stored)?;

        let mut events = vec![(LaterEvent::Installation, stored.reinstalled)];
        let other = self.access_key.filter(|other| other.hash != key.hash);
        events.extend(other.map(|other| (LaterEvent::AccessKey, other.time.next())));
        context.check_order(key.time, &events)?;

        if self.access_key.is_none_or(|other| other.time < key.time) {
            self.access_key = Some(key);
        }
        Ok(Outcome::AccessKeyPut)
    }

    /// Refuses an erasure that may be meant for an earlier owner.
    fn check_owner(&self, time: Option<TimestampMs>, epoch: Epoch) -> Result<(), Refusal> {
        let restored = TimestampMs(epoch.0);
        let erasures = self.endings.iter().filter(|(device, _)| device.is_none());
        let writes = self.former.iter().map(|former| former.last_write);
        let ended = erasures.map(|(_, time)| *time).chain(writes).fold(restored, TimestampMs::max);
        let reinstalled =
            |device: &Device| (self.signs != Some(true)).then_some(device.reinstalled);
        let began = |device: &Device| device.first.1.max(reinstalled(device).unwrap_or_default());
        let since = self.devices.values().map(began).min().unwrap_or(ended);

        // No history lasts a week, or has so many erasures that one is forgotten.
        assert!(self.erased.erasures.len() < ERASURES_REMEMBERED_MAX);
        match time {
            Some(time) => not_before(time, since, LaterEvent::Owner),
            None if !epoch.is_first() && since >= restored => Err(Refusal::ErasureNeedsTime),
            None => Ok(()),
        }
    }

    fn erase(&mut self, key: &IdempotencyKey, time: TimestampMs) {
        let mut erased = self.erased.clone();
        erased.erasures.push(key.clone());
        erased.installations = self.installations;

        let former = self.former.iter().map(|former| &former.keys);
        let installations = former.chain(self.devices.values().map(|device| &device.keys));
        erased.keys.extend(installations.map(|keys| keys.identity_key.key.clone()));
        erased.keys.extend(self.lists.last().map(|list| list.signed.account_key.clone()));

        let ends = self.devices.values().map(Device::after_writes);
        let earlier = self.endings.iter().map(|(_, time)| *time);
        let endings = vec![(None, ends.chain(earlier).fold(time.next(), TimestampMs::max))];

        self.delete_lists();
        let Self { installations, resets, .. } = *self;
        let events = self.events.clone();
        *self = Self { installations, resets, endings, erased, events, ..Self::default() };
    }

    fn restore(&mut self, version: ClusterVersion) {
        for device in self.devices.values_mut().filter(|_| version > ClusterVersion::FIRST) {
            device.first_uploads = Some(BTreeMap::new());
        }
        self.handed_out.extend(self.waiting());
        for pool in self.devices.values_mut().flat_map(|device| &mut device.pools) {
            pool.keys.clear();
            pool.taken.clear();
        }

        self.endings.clear();
        self.account_key_reset = None;
        self.resets = 0;
        if self.has_account() || !self.erased.erasures.is_empty() {
            self.installations += RESTORE_INSTALLATIONS_SKIPPED;
        }
        if !self.erased.erasures.is_empty() {
            self.erased.installations += RESTORE_INSTALLATIONS_SKIPPED;
        }
    }
}

impl Device {
    fn pool(&self, kind: PreKeyKind) -> Option<&Pool> {
        self.pools.iter().find(|pool| pool.kind == kind)
    }

    fn pool_mut(&mut self, kind: PreKeyKind) -> &mut Pool {
        if self.pool(kind).is_none() {
            self.pools.push(Pool { kind, ..Pool::default() });
        }
        self.pools.iter_mut().find(|pool| pool.kind == kind).expect("was added")
    }

    fn summaries(&self, with_ids: bool) -> Vec<PoolSummary> {
        let summary = |pool: &Pool| PoolSummary {
            kind: pool.kind,
            count: pool.keys.len() as u32,
            filled: pool.filled,
            uploads: pool.uploads,
            last_resort: self.last_resort_id(pool.kind),
            ids: with_ids.then(|| ranges(pool)),
        };
        self.pools.iter().map(summary).collect()
    }

    fn last_resort_id(&self, kind: PreKeyKind) -> Option<OneTimePreKeyId> {
        let signed = self.info.signed_prekey.as_ref();
        match signed.filter(|signed| kind.is_kem() && signed.kem.is_some()) {
            Some(signed) => Some(OneTimePreKeyId(signed.id.0)),
            None => Some(self.info.last_resort.iter().find(|key| key.kind == kind)?.prekey.id),
        }
    }

    fn is_opaque(&self) -> bool {
        self.info.identity_key.kind == IdentityKind::Opaque
    }

    fn has_expired(&self, policy: &Policy, wall: TimestampMs) -> bool {
        let expiry_s = policy.device_expiry_ms / 1000;
        expiry_s > 0 && wall.to_seconds().0 >= self.active.0 + expiry_s
    }

    /// The time of the latest publish that `matches`, or zero.
    fn latest(&self, matches: impl Fn(&PublishKeys) -> bool) -> TimestampMs {
        let writes = self.writes.iter().filter(|write| matches(write));
        writes.map(|write| write.time).max().unwrap_or_default()
    }

    fn last_write(&self) -> TimestampMs {
        self.latest(|_| true)
    }

    /// The earliest time after its writes and those of the installation before it.
    fn after_writes(&self) -> TimestampMs {
        self.last_write().max(self.reinstalled).next()
    }

    fn view(&self) -> DeviceView {
        let authentication = self.writes[0].authentication().cloned().unwrap_or_default();
        DeviceView {
            device: self.keys.device,
            installation: self.installation,
            info: self.info.clone(),
            authentication_key: authentication.key,
            authentication_signature: authentication.signature,
            last_active: self.active,
        }
    }
}

impl Model {
    pub(super) fn new(names: impl IntoIterator<Item = UserId>, bounds: Bounds) -> Self {
        Self {
            time: 0,
            wall: TimestampMs(0),
            epoch: Epoch::FIRST,
            version: ClusterVersion::FIRST,
            users: names.into_iter().map(|name| (name, User::default())).collect(),
            answers: Vec::new(),
            deficits: BTreeMap::new(),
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
        new.deficits.clear();
        new.users.values_mut().for_each(|user| user.restore(self.version));
        new
    }

    pub(super) fn apply(&mut self, index: LogIndex, policy: &Policy, command: &Command) -> Outcome {
        let Self { wall, epoch, bounds, .. } = *self;
        let now = TimestampMs(self.time);
        let is_first_version = self.version == ClusterVersion::FIRST;
        let context = Context { now, wall, epoch, is_first_version, policy: *policy, bounds };

        // A write changes a copy, which a refusal discards.
        let name = command.user().expect("the tests themselves send the other commands");
        let mut user = self.users[name].clone();
        let result = match command {
            Command::Fetch(fetch) => {
                return self.fetch(index, policy, fetch).unwrap_or_else(Outcome::Refused);
            }
            Command::Erase(erase) => return self.erase(erase, None),
            Command::EraseAt(erase, time) => return self.erase(erase, Some(*time)),
            Command::PublishKeys(publish) => user.publish(publish, &context),
            Command::RemoveDevice(removal) => user.remove(removal, &context),
            Command::PutDeviceList(put) => user.put_list(put, &context),
            Command::PutAccessKey(put) => user.put_access_key(put, &context),
            _ => unreachable!("it has no user"),
        };

        if result.is_ok() {
            self.users.insert(name.clone(), user);
        }
        result.unwrap_or_else(Outcome::Refused)
    }

    fn erase(&mut self, command: &Erase, time: Option<TimestampMs>) -> Outcome {
        let Erase { user: name, idempotency_key, by } = command;
        let user = self.users.get_mut(name).expect("has every name");
        let protects_owner = self.version > ClusterVersion::FIRST;
        if !user.erased.erasures.contains(idempotency_key) {
            if *by != Token::Operator && user.signs == Some(true) {
                return Outcome::Refused(Refusal::AccountSigns);
            }
            if protects_owner
                && user.has_account()
                && let Err(refusal) = user.check_owner(time, self.epoch)
            {
                return Outcome::Refused(refusal);
            }

            user.erase(idempotency_key, time.unwrap_or(self.wall));
            self.deficits.retain(|(other, _), _| other != name);
            for answer in &mut self.answers {
                answer.is_of_erased |= answer.fetch.user == *name;
            }
        }

        let mut next = installation_after(user.erased.installations, self.epoch);
        if user.has_account() {
            let oldest = user.devices.values().map(|device| device.installation).min();
            next = next.min(oldest.unwrap_or(InstallationId(user.installations)));
            if protects_owner {
                return Outcome::Refused(Refusal::ErasureOfEarlierOwner {
                    next_installation: next,
                });
            }
        }
        Outcome::Erased { next_installation: next }
    }

    pub(super) fn access_key(&self, user: &UserId) -> Option<HashedAccessKey> {
        self.users[user].access_key
    }

    pub(super) fn answer(&self, query: &Query) -> QueryResult {
        let known = |user: &UserId| self.users.get(user).filter(|user| !user.devices.is_empty());
        match query {
            Query::DryRun(_) | Query::DryRunUnder(..) => {
                unreachable!("a dry run is compared with its writes, in `import`")
            }
            Query::Inspect(_) => {
                unreachable!("an inspection is compared with the fetches after it")
            }
            Query::Meta(_) => unreachable!("the model has only one shard"),
            Query::AccessKey { user } => {
                QueryResult::AccessKey(self.access_key(user).map(|key| key.hash))
            }
            Query::Tlog(..) => unreachable!("the tests of the log ask"),
            Query::Summary { user, device, list, .. } => {
                let user = &self.users[user];
                QueryResult::Summary(user.devices.get(device).map(|device| DeviceSummary {
                    installation: device.installation,
                    identity_key: device.info.identity_key.clone(),
                    registration_id: device.info.registration_id,
                    access_key: user.access_key,
                    pools: device.summaries(list.ids),
                    reusable_keys: list.reusable_keys.then(|| device.info.clone()),
                    signed_prekey: device.info.signed_prekey.as_ref().map(|signed| signed.id),
                    signed_prekey_accepted: device.signed_at,
                    last_write: device.last_write(),
                    signs: user.signs == Some(true),
                    device_list_seq: match user.lists.last() {
                        Some(list) => Some(list.seq),
                        None => (user.resets == 0).then_some(Seq(0)),
                    },
                    account_key_reset: user.account_key_reset,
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
            Query::CountedUser { user, .. } => {
                let plain = self.answer(&Query::User { user: user.clone() });
                let QueryResult::User(view) = plain else { unreachable!() };
                let pools = self.users[user].devices.values().map(|device| device.summaries(false));
                QueryResult::CountedUser(view, pools.collect())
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

/// The installation id that follows the `last` one of a name.
fn installation_after(last: u32, epoch: Epoch) -> InstallationId {
    InstallationId((last + 1).max((epoch.0 / 1000) as u32))
}

fn not_before(time: TimestampMs, earliest: TimestampMs, event: LaterEvent) -> Result<(), Refusal> {
    if time >= earliest { Ok(()) } else { Err(Refusal::StaleWrite { time, earliest, event }) }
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

fn ranges(pool: &Pool) -> Vec<(OneTimePreKeyId, OneTimePreKeyId)> {
    let ids = Vec::from_iter(pool.keys.iter().map(|(prekey, _)| prekey.id));
    let runs = ids.chunk_by(|one, next| one.0 + 1 == next.0);
    runs.map(|run| (run[0], run[run.len() - 1])).collect()
}
