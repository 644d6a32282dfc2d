//! A shard under test, and commands for it.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering},
};

use oncekey_types::{
    AnyDeviceId, CallerId, DeviceId, IdempotencyKey, InstallationId, LogIndex, PreKeyKind, Seq,
    SignalRegistrationId, TimestampMs, UnixSeconds, UserHash, UserId,
    key::{self, OneTimePreKey, SignedPreKey},
};

use crate::{
    BundleMode, ClusterVersion, IdempotencyIndex, Kind, apply_next,
    command::*,
    outcome::*,
    query::{self, Listing, Query, QueryResult},
    state::{MemoryState, ReadFault, StateRead},
};

/// Wall clocks are ahead of log time.
pub(super) const WALL_AHEAD: u64 = 1 << 40;

/// Counts the reads of a state, and the bytes that they return.
pub(super) struct Counted<'a> {
    state: &'a MemoryState,
    pub(super) reads: Cell<usize>,
    pub(super) bytes: Cell<usize>,
}

impl<'a> Counted<'a> {
    pub(super) fn new(state: &'a MemoryState) -> Self {
        Self { state, reads: Cell::new(0), bytes: Cell::new(0) }
    }
}

impl StateRead for Counted<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault> {
        let value = self.state.get(key)?;
        self.reads.set(self.reads.get() + 1);
        self.bytes.set(self.bytes.get() + value.as_ref().map_or(0, Vec::len));
        Ok(value)
    }
}

/// A shard with one user, bob, whose devices register themselves.
pub(super) struct Shard {
    pub(super) state: MemoryState,
    pub(super) idempotency_index: IdempotencyIndex,
    pub(super) time: u64,
    pub(super) policy: Policy,
    pub(super) version: ClusterVersion,
    pub(super) index: u64,
}

impl Shard {
    pub(super) fn new() -> Self {
        let off = BucketPolicy { capacity: 0, refill_ms: 0 };
        let policy = Policy {
            per_caller: off,
            account_key_reset_wait_ms: 3 * 24 * 60 * 60 * 1000,
            ..Policy::default()
        };
        let state = MemoryState::default();
        let idempotency_index = IdempotencyIndex::default();
        Self {
            state,
            idempotency_index,
            time: 1_000,
            policy,
            version: ClusterVersion::SUPPORTED,
            index: 0,
        }
    }

    pub(super) fn apply(&mut self, command: Command) -> Outcome {
        self.batch(vec![command]).remove(0)
    }

    pub(super) fn batch(&mut self, commands: Vec<Command>) -> Vec<Outcome> {
        self.index += 1;
        let time = TimestampMs(self.time);
        let wall = TimestampMs(self.time + WALL_AHEAD);
        let batch = Batch { time, wall, policy: self.policy, version: self.version, commands };
        let index = LogIndex(self.index);
        let applied =
            apply_next(&self.state, index, &batch, &mut self.idempotency_index, BundleMode::Build)
                .unwrap();
        self.state.commit(applied.changes);
        applied.outcomes
    }

    pub(super) fn register(&mut self, device: u32, ids: &[u32]) -> Outcome {
        self.apply(register(device, ids))
    }

    /// Registers a device with a new Signal registration id. That begins a new installation if the
    /// device has had another one.
    pub(super) fn reinstall(&mut self, device: u32, ids: &[u32]) -> Outcome {
        let registration_id = Some(SignalRegistrationId(self.index as u32));
        self.apply(PublishKeys { registration_id, ..registration(device, ids) }.into())
    }

    #[track_caller]
    pub(super) fn publish(&mut self, command: PublishKeys) -> Published {
        match self.apply(command.into()) {
            Outcome::Published(published) => published,
            other => panic!("not published: {other:?}"),
        }
    }

    /// An operator removes a device.
    pub(super) fn remove(&mut self, device: u32) -> Outcome {
        self.apply(removal(device, Credentials::OPERATOR).into())
    }

    pub(super) fn summary(&self, device: u32) -> Option<DeviceSummary> {
        let now = TimestampMs(self.time + WALL_AHEAD).to_seconds();
        let query = Query::Summary {
            user: user(),
            device: DeviceId(device).into(),
            now,
            list: Listing::NOTHING,
        };
        match query::answer(&self.state, &query).unwrap() {
            QueryResult::Summary(summary) => summary,
            other => panic!("not a summary: {other:?}"),
        }
    }

    pub(super) fn installation(&self, device: u32) -> Option<InstallationId> {
        self.summary(device).map(|summary| summary.installation)
    }

    /// The number of records of this `kind`.
    pub(super) fn count(&self, kind: Kind) -> usize {
        self.state.records().filter(|(key, _)| Kind::of(key) == Some(kind)).count()
    }

    /// The devices that are registered, with their keys.
    pub(super) fn view(&self) -> Option<UserView> {
        match query::answer(&self.state, &Query::User { user: user() }).unwrap() {
            QueryResult::User(view) => view,
            other => panic!("not a user: {other:?}"),
        }
    }

    /// The one-time prekey ids that a request gets, one per kind and device; zero for none.
    pub(super) fn fetch(&mut self, caller: &str, idempotency_key: &str) -> Vec<u32> {
        issued(&self.apply(fetch(caller, idempotency_key)))
    }
}

pub(super) const MLS: PreKeyKind = PreKeyKind::KeyPackage(1);

pub(super) fn user() -> UserId {
    UserId::new("bob").unwrap()
}

pub(super) fn number_of(device: AnyDeviceId) -> u32 {
    device.number().unwrap().0
}

/// So many users, in the order of their hashes.
pub(super) fn users_by_hash(count: usize) -> Vec<UserId> {
    let mut users =
        Vec::from_iter((0..count).map(|number| UserId::new(format!("user-{number}")).unwrap()));
    users.sort_by_key(UserHash::of);
    users
}

/// The signed publish with which a device registers, as our client library sends it. It always has
/// the same keys, and its one-time prekeys are the same for the same `ids`.
pub(super) fn registration(device: u32, ids: &[u32]) -> PublishKeys {
    let mut sample = PublishKeys::sample(user(), DeviceId(device), ids.iter().copied());
    sample.pools[0].rationed = true;
    PublishKeys { time: next_time(), ..sample }
}

pub(super) fn register(device: u32, ids: &[u32]) -> Command {
    registration(device, ids).into()
}

/// A signed publish of device 1 with nothing but one-time prekeys.
pub(super) fn refill(ids: &[u32]) -> PublishKeys {
    PublishKeys { mode: PublishMode::Update, signed_prekey: None, ..registration(1, ids) }
}

/// Like [`refill`], but the keys replace the pool.
pub(super) fn replacement(ids: &[u32]) -> PublishKeys {
    let mut publish = refill(ids);
    publish.pools[0].replace = true;
    publish
}

/// Device 1 rotates its signed prekey.
pub(super) fn rotation(id: u32) -> PublishKeys {
    PublishKeys { signed_prekey: Some(SignedPreKey::sample(id)), ..refill(&[]) }
}

pub(super) fn removal(device: u32, by: Credentials) -> RemoveDevice {
    RemoveDevice { user: user(), device: DeviceId(device).into(), time: next_time(), by }
}

pub(super) fn remove_itself(device: u32) -> Command {
    removal(device, signed_by(&listed(device), Token::Missing)).into()
}

impl From<RemoveDevice> for Command {
    fn from(removal: RemoveDevice) -> Self {
        Self::RemoveDevice(removal)
    }
}

/// The time of a new write, which is later than all before it and than any shard's wall clock.
pub(super) fn next_time() -> TimestampMs {
    static NEXT: AtomicU64 = AtomicU64::new(2 * WALL_AHEAD);
    TimestampMs(NEXT.fetch_add(10, Ordering::Relaxed))
}

/// A publish without a signature, which registers its device if necessary. It always has the same
/// identity key and signed prekey.
pub(super) fn publish(device: u32, pools: Vec<PoolUpload>) -> PublishKeys {
    PublishKeys {
        user: user(),
        device: DeviceId(device).into(),
        time: next_time(),
        epoch: None,
        mode: PublishMode::Register,
        identity_key: listed(1).identity_key,
        registration_id: None,
        signed_prekey: Some(undated(1)),
        pools,
        signed: None,
    }
}

/// What `device` adds to a publish that it signs and sends with the user's token.
pub(super) fn signed(device: &ListedDevice) -> SignedPublish {
    let key = device.authentication_key.clone();
    let authentication = Some(AuthenticationKey { key, signature: [2; 64].into() });
    let by = signed_by(device, Token::User);
    SignedPublish { by, authentication, device_list: None, unless_removed: false }
}

/// The registration of a device with these `keys`, which it signs and sends with the user's token.
pub(super) fn registration_of(keys: &ListedDevice, ids: &[u32]) -> PublishKeys {
    PublishKeys {
        identity_key: keys.identity_key.clone(),
        signed: Some(signed(keys)),
        ..registration(number_of(keys.device), ids)
    }
}

pub(super) fn import(device: u32) -> PublishKeys {
    let mode = PublishMode::Import { digest: [1; 32] };
    PublishKeys { mode, time: TimestampMs(0), ..publish(device, Vec::new()) }
}

pub(super) fn undated(id: u32) -> SignedPreKey {
    SignedPreKey { created: None, expires: None, kem: None, ..SignedPreKey::sample(id) }
}

/// The same id always has the same key.
pub(super) fn prekeys(ids: impl IntoIterator<Item = u32>) -> Vec<OneTimePreKey> {
    OneTimePreKey::samples(1, ids)
}

pub(super) fn pool(kind: PreKeyKind, ids: impl IntoIterator<Item = u32>) -> PoolUpload {
    PoolUpload { kind, one_time_prekeys: prekeys(ids), ..PoolUpload::default() }
}

pub(super) fn last_resort(kind: PreKeyKind, id: u32) -> LastResort {
    LastResort { kind, prekey: prekeys([id]).remove(0), expires: UnixSeconds(u64::MAX) }
}

/// A removal without a signature.
pub(super) fn remove_with(device: u32, token: Token) -> Command {
    removal(device, Credentials { signer: None, token }).into()
}

pub(super) fn erase(idempotency_key: &str) -> Command {
    erase_user(user(), idempotency_key)
}

pub(super) fn erase_user(user: UserId, idempotency_key: &str) -> Command {
    Command::Erase(Erase {
        user,
        idempotency_key: idempotency_key.parse().unwrap(),
        by: Token::Operator,
    })
}

/// The device that [`register`] registers, as a device list has it.
pub(super) fn listed(device: u32) -> ListedDevice {
    as_listed(&PublishKeys::sample(user(), DeviceId(device), []))
}

pub(super) fn as_listed(publish: &PublishKeys) -> ListedDevice {
    ListedDevice {
        device: publish.device,
        identity_key: publish.identity_key.clone(),
        authentication_key: publish.authentication().cloned().unwrap_or_default().key,
    }
}

/// The credentials of a request that `device` signs.
pub(super) fn signed_by(device: &ListedDevice, token: Token) -> Credentials {
    let signer = Signer { device: device.device, key: device.authentication_key.clone() };
    Credentials { signer: Some(signer), token }
}

pub(super) fn device_list(seq: u8, devices: &[u8]) -> DeviceList {
    DeviceList {
        signed: key::DeviceList {
            account_key: [1; 32].into(),
            list: [seq].into(),
            signature: [1; 64].into(),
        },
        seq: Seq(seq.into()),
        prev_hash: [seq - 1; 32],
        hash: [seq; 32],
        devices: devices.iter().map(|device| listed((*device).into())).collect(),
    }
}

/// The same list, signed by another account key.
pub(super) fn of_other_account(mut list: DeviceList) -> DeviceList {
    list.signed.account_key = [2; 32].into();
    list
}

pub(super) fn put_list(seq: u8, devices: &[u8]) -> Command {
    put(device_list(seq, devices))
}

pub(super) fn put(list: DeviceList) -> Command {
    Command::PutDeviceList(PutDeviceList { user: user(), list, by: Credentials::OPERATOR })
}

pub(super) fn fetch(caller: &str, idempotency_key: &str) -> Command {
    Command::Fetch(Fetch {
        user: user(),
        devices: Devices::All,
        kinds: vec![PreKeyKind::X25519],
        caller: Caller::Identified(CallerId::new(caller).unwrap()),
        idempotency_key: IdempotencyKey::new(idempotency_key).unwrap(),
        is_one_of_many: false,
        require_one_time_prekey: false,
    })
}

pub(super) fn fetch_kinds(idempotency_key: &str, kinds: &[PreKeyKind]) -> Command {
    let Command::Fetch(fetch) = fetch("alice", idempotency_key) else { unreachable!() };
    Command::Fetch(Fetch { kinds: kinds.to_vec(), ..fetch })
}

/// All holders of a user's access keys are one caller.
pub(super) fn is_same_caller(one: &Fetch, other: &Fetch) -> bool {
    match (&one.caller, &other.caller) {
        (Caller::Anonymous(_), Caller::Anonymous(_)) => one.user == other.user,
        (one, other) => caller_id(one) == caller_id(other),
    }
}

/// The user who fetches, with a token or through the backend. The backend itself has an empty name.
fn caller_id(caller: &Caller) -> Option<&str> {
    match caller {
        Caller::Identified(user) | Caller::Backend(Some(OnBehalfOf { user, .. })) => {
            Some(user.as_str())
        }
        Caller::Backend(None) => Some(""),
        Caller::Anonymous(_) => None,
    }
}

pub(super) fn issued(outcome: &Outcome) -> Vec<u32> {
    let Outcome::Fetched(fetched) = outcome else { panic!("not fetched: {outcome:?}") };
    let all = fetched.bundles.iter().flat_map(|bundle| &bundle.one_time_prekeys);
    let ids = all.map(|(_, one_time)| match one_time {
        OneTimePreKeyResult::Issued(key) => key.id.0,
        OneTimePreKeyResult::Exhausted | OneTimePreKeyResult::Withheld => 0,
    });
    ids.collect()
}

/// How many one-time prekeys of a publish were new.
#[track_caller]
pub(super) fn added(outcome: &Outcome) -> u32 {
    let Outcome::Published(published) = outcome else { panic!("not published: {outcome:?}") };
    published.added
}
