//! What the commands and queries of clients cost in a very large account, in records and bytes.
//!
//! The account has every device and every pool, full lists of former devices, tombstones and
//! callers, many recent fetches and 100,000 used keys. To keep the tests fast, only two devices
//! have full pools. That is enough to exceed a limit if a command visits all keys of the account.

use std::{cell::Cell, ops::Range, sync::LazyLock};

use oncekey_types::{
    AccessKeyHash, ByteString, CallerId, DeviceId, HashedAccessKey, IdempotencyKey, InstallationId,
    LogIndex, OneTimePreKeyId, PreKeyKind, Seq, TimestampMs, UnixSeconds, UserId,
    key::{self, OneTimePreKey, SignedPreKey},
    limits::{KEY_PACKAGES_PER_FETCH_MAX_BYTES, REMOVED_DEVICES_MAX},
};

use crate::{
    BundleMode, Checksum, ClusterVersion, IdempotencyIndex, Kind, apply_next,
    command::{
        Batch, Caller, Command, Credentials, DeviceList, Devices, Erase, Fetch, Policy, PoolUpload,
        PublishKeys, PutAccessKey, PutDeviceList, RemoveDevice, Signer, Token,
    },
    digest::PreKeyTag,
    inspection::Inspect,
    outcome::{OneTimePreKeyResult, Outcome, Refusal},
    query::{self, DryRun, Listing, Query},
    record::{
        Key as _,
        used_keys::{AccountTag, UsedKeyKey},
    },
    state::{Changes, MemoryState, ReadFault, StateRead},
    sweep::Sweeper,
};

const DEVICES: u32 = 32;
/// This device and the next have full pools.
const FULL: u32 = 1;
const SUITES: u16 = 6;
const KEY_PACKAGE_BYTES: usize =
    KEY_PACKAGES_PER_FETCH_MAX_BYTES / DEVICES as usize / SUITES as usize;

const NOW: TimestampMs = TimestampMs(1_000_000);
/// When all KeyPackages expire.
const EXPIRY: TimestampMs = TimestampMs(1_000_000_000);

/// What a replica reads and writes. A record counts each time.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    records: usize,
    bytes: usize,
}

impl Cost {
    #[track_caller]
    fn assert_within(self, records: usize, kib: usize) {
        assert!(self.records <= records && self.bytes <= kib * 1024, "{self:?}");
    }
}

struct Metered<'a> {
    state: &'a MemoryState,
    cost: Cell<Cost>,
}

impl Metered<'_> {
    fn count(&self, value: Option<&Vec<u8>>) {
        let Cost { records, bytes } = self.cost.get();
        self.cost.set(Cost { records: records + 1, bytes: bytes + value.map_or(0, Vec::len) });
    }
}

impl StateRead for Metered<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault> {
        let value = self.state.get(key)?;
        self.count(value.as_ref());
        Ok(value)
    }
}

#[derive(Clone, Default)]
struct Shard(MemoryState);

impl Shard {
    /// Applies `command` at the date `wall`, without committing its changes.
    fn measure(&self, wall: TimestampMs, command: Command) -> (Outcome, Changes, Cost) {
        let batch = Batch {
            time: TimestampMs(1),
            wall,
            policy: Policy::default(),
            version: ClusterVersion::SUPPORTED,
            commands: vec![command],
        };
        let state = Metered { state: &self.0, cost: Cell::default() };
        let index = &mut IdempotencyIndex::of(&self.0).unwrap();
        let mut applied =
            apply_next(&state, LogIndex(1), &batch, index, BundleMode::Build).unwrap();

        // To update its checksum, a replica reads every record that it replaces or deletes.
        Checksum::default().update(&state, &applied.changes).unwrap();
        applied.changes.0.iter().for_each(|(_, value)| state.count(value.as_ref()));
        (applied.outcomes.remove(0), applied.changes, state.cost.get())
    }

    /// Applies a `command` that must be accepted.
    fn apply(&mut self, wall: TimestampMs, command: Command) -> (Outcome, Cost) {
        let (outcome, changes, cost) = self.measure(wall, command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        self.0.commit(changes);
        (outcome, cost)
    }

    fn count(&self, kind: Kind) -> usize {
        self.0.records().filter(|(key, _)| key[0] == kind as u8).count()
    }
}

static LARGE: LazyLock<Shard> = LazyLock::new(|| {
    let mut shard = Shard::default();
    for device in (100..).take(REMOVED_DEVICES_MAX) {
        shard.apply(NOW, publish(device, 1, Vec::new()).into());
        shard.apply(NOW, remove(device, Credentials::OPERATOR));
    }

    for device in 1..=DEVICES {
        let keys = if device <= FULL + 1 { 1000 } else { 16 };
        let pools = kinds().into_iter().map(|kind| upload(device, kind, 0..keys));
        shard.apply(NOW, publish(device, 100, pools.collect()).into());
    }

    // Each of these callers has a token bucket for every device.
    for caller in 0..80 {
        shard.apply(NOW, Command::Fetch(fetch(caller, vec![PreKeyKind::X25519])));
    }

    let account = AccountTag::of(&bob(), InstallationId(1));
    let used = (0..100_000u32).map(|number| {
        let [a, b, c, d] = number.to_be_bytes();
        (UsedKeyKey(account, PreKeyTag([0, 0, a, b, c, d])).to_bytes(), Some(Vec::new()))
    });
    shard.0.commit(Changes(used.collect()));
    shard
});

fn bob() -> UserId {
    UserId::new("bob").unwrap()
}

fn kinds() -> Vec<PreKeyKind> {
    let mut kinds = vec![PreKeyKind::X25519, PreKeyKind::MlKem1024];
    kinds.extend((1..=SUITES).map(PreKeyKind::KeyPackage));
    kinds.sort();
    kinds
}

fn upload(device: u32, kind: PreKeyKind, ids: Range<u32>) -> PoolUpload {
    let length = match kind {
        PreKeyKind::X25519 => 32,
        PreKeyKind::MlKem1024 => 1568,
        PreKeyKind::KeyPackage(_) => KEY_PACKAGE_BYTES,
    };
    let prekey = |id| {
        // With this beginning, the whole KeyPackage counts as its init key.
        let mut key = [&[0xff; 9], format!("{device} {id} {kind:?}").as_bytes()].concat();
        key.resize(length, 0);
        OneTimePreKey { id: OneTimePreKeyId(id), key: key.into(), signature: ByteString::default() }
    };

    let expires = vec![EXPIRY.to_seconds(); if kind.has_expiry() { ids.len() } else { 0 }];
    let one_time_prekeys = ids.map(prekey).collect();
    PoolUpload { kind, one_time_prekeys, expires, ..PoolUpload::default() }
}

fn publish(device: u32, time: u64, pools: Vec<PoolUpload>) -> PublishKeys {
    let sample = PublishKeys::sample(bob(), DeviceId(device), []);
    PublishKeys { time: TimestampMs(time), pools, ..sample }
}

fn remove(device: u32, by: Credentials) -> Command {
    let time = TimestampMs(if device > DEVICES { 2 } else { 200 });
    Command::RemoveDevice(RemoveDevice { user: bob(), device: DeviceId(device).into(), time, by })
}

fn fetch(caller: usize, kinds: Vec<PreKeyKind>) -> Fetch {
    Fetch {
        user: bob(),
        devices: Devices::All,
        kinds,
        caller: Caller::Identified(CallerId::new(caller.to_string()).unwrap()),
        idempotency_key: IdempotencyKey::new("key").unwrap(),
        is_one_of_many: false,
        require_one_time_prekey: false,
    }
}

fn erase(by: Token) -> Command {
    let idempotency_key = IdempotencyKey::new("key").unwrap();
    Command::Erase(Erase { user: bob(), idempotency_key, by })
}

fn put_list(by: Credentials) -> Command {
    let bytes = ByteString(vec![1; 64]);
    let signed =
        key::DeviceList { account_key: bytes.clone(), list: bytes.clone(), signature: bytes };
    let list =
        DeviceList { signed, seq: Seq(1), prev_hash: [0; 32], hash: [1; 32], devices: Vec::new() };
    Command::PutDeviceList(PutDeviceList { user: bob(), list, by })
}

/// The credentials of a device that is not the oldest.
fn newer_device() -> Credentials {
    let sample = publish(DEVICES, 0, Vec::new());
    let key = sample.authentication().unwrap().key.clone();
    Credentials { signer: Some(Signer { device: sample.device, key }), token: Token::User }
}

/// Asserts that `command` is accepted, and costs at most so many `records` and `kib`.
#[track_caller]
fn accepted(command: Command, records: usize, kib: usize) {
    let (outcome, _, cost) = LARGE.measure(NOW, command);
    assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    cost.assert_within(records, kib);
}

#[track_caller]
fn refused(command: Command, records: usize, kib: usize) -> Refusal {
    let (outcome, _, cost) = LARGE.measure(NOW, command);
    let Outcome::Refused(refusal) = outcome else { panic!("{outcome:?}") };
    cost.assert_within(records, kib);
    refusal
}

#[test]
fn a_publish_costs_its_keys_and_the_indexes_of_the_pools_that_it_names() {
    let x25519 = |ids| publish(FULL, 200, vec![upload(FULL, PreKeyKind::X25519, ids)]).into();
    accepted(publish(FULL, 200, Vec::new()).into(), 20, 30);
    accepted(x25519(1000..1001), 25, 50);
    accepted(x25519(1000..1050), 210, 55);

    // These keys are skipped.
    accepted(x25519(0..1), 15, 25);
    accepted(x25519(0..1000), 1020, 50);

    // A key with an old id drops the old key from the middle of each pool.
    let overwriting = kinds().into_iter().map(|kind| upload(99, kind, 500..501));
    let overwriting = overwriting.filter(|pool| !pool.kind.is_key_package());
    accepted(publish(FULL, 200, overwriting.collect()).into(), 60, 140);

    let refusal = refused(x25519(1000..1200), 220, 40);
    assert!(matches!(refusal, Refusal::PoolFull { .. }), "{refusal:?}");
    let refusal = refused(publish(DEVICES + 1, 200, Vec::new()).into(), 10, 20);
    assert!(matches!(refusal, Refusal::TooManyDevices { .. }), "{refusal:?}");
}

/// Each dropped key was uploaded before, so such a command cannot be repeated for free.
#[test]
fn a_command_drops_at_most_the_pools_of_one_device() {
    let replacing = |kind| PoolUpload { kind, replace: true, ..PoolUpload::default() };
    let replacement = publish(FULL, 200, kinds().into_iter().map(replacing).collect());
    let mut reinstallation = publish(FULL, 200, Vec::new());
    let signed = reinstallation.signed.as_mut().unwrap();
    signed.authentication.as_mut().unwrap().key = vec![9; 32].into();

    accepted(replacement.into(), 31_000, 8500);
    accepted(reinstallation.clone().into(), 31_000, 8500);
    accepted(remove(FULL, Credentials::OPERATOR), 31_000, 8500);

    // The last check of a new installation comes after it has read the indexes of the old one.
    let key = upload(FULL + 1, PreKeyKind::X25519, 0..1).one_time_prekeys.remove(0).key;
    reinstallation.signed_prekey = Some(SignedPreKey { key, ..SignedPreKey::sample(2) });
    let refusal = refused(reinstallation.into(), 20, 160);
    assert!(matches!(refusal, Refusal::OneTimePreKeyReused { .. }), "{refusal:?}");
}

#[test]
fn other_writes_read_at_most_one_record_of_each_device() {
    let key = HashedAccessKey { time: TimestampMs(200), hash: AccessKeyHash([1; 32]) };
    let by = Credentials::OPERATOR;
    let put_access_key = PutAccessKey { user: bob(), device: DeviceId(FULL).into(), key, by };
    accepted(Command::PutAccessKey(put_access_key), 10, 20);
    accepted(remove(999, Credentials::OPERATOR), 10, 20);
    accepted(put_list(Credentials::OPERATOR), 55, 40);

    assert_eq!(refused(erase(Token::Backend), 5, 5), Refusal::AccountSigns);
    assert_eq!(refused(remove(FULL, newer_device()), 45, 40), Refusal::RemovalNotAllowed);
    assert_eq!(refused(put_list(newer_device()), 45, 40), Refusal::FirstListByNewerDevice);
}

#[test]
fn a_fetch_costs_what_it_returns() {
    let of_one_device = |device| Fetch {
        devices: Devices::Exactly(vec![DeviceId(device).into()]),
        ..fetch(1000, vec![PreKeyKind::X25519])
    };
    accepted(Command::Fetch(of_one_device(FULL)), 15, 20);
    accepted(Command::Fetch(fetch(1000, kinds())), 500, 500);

    // A retry, and a request with the same idempotency key.
    accepted(Command::Fetch(fetch(0, vec![PreKeyKind::X25519])), 70, 30);
    assert_eq!(refused(Command::Fetch(fetch(0, kinds())), 5, 5), Refusal::IdempotencyKeyReused);
    refused(Command::Fetch(of_one_device(999)), 5, 5);
}

#[test]
fn a_query_reads_no_keys_from_the_pools() {
    #[track_caller]
    fn answered(query: &Query, records: usize, kib: usize) {
        let state = Metered { state: &LARGE.0, cost: Cell::default() };
        query::answer(&state, query).unwrap();
        state.cost.get().assert_within(records, kib);
    }

    answered(&Query::AccessKey { user: bob() }, 2, 5);
    answered(&Query::User { user: bob() }, 35, 25);
    answered(&Query::Peek { user: bob(), devices: None }, 35, 25);
    let device = DeviceId(FULL);
    answered(
        &Query::Summary {
            user: bob(),
            device: device.into(),
            now: UnixSeconds(0),
            list: Listing::IDS,
        },
        11,
        140,
    );

    let policy = Policy::default();
    let publish = publish(FULL, 200, vec![upload(FULL, PreKeyKind::X25519, 1000..1001)]);
    answered(&Query::DryRun(DryRun { wall: NOW, policy, publish }.into()), 15, 30);
    let inspect = Inspect { user: bob(), sender: None, wall: NOW, policy, log_time: NOW };
    answered(&Query::Inspect(inspect.into()), 230, 300);
}

#[test]
fn several_fetches_share_the_deletion_of_expired_keys_and_hand_out_none() {
    let mut shard = LARGE.clone();
    let mut suites = kinds();
    suites.retain(|kind| kind.is_key_package());

    let mut fetches = 0;
    loop {
        let (outcome, cost) =
            shard.apply(EXPIRY, Command::Fetch(fetch(1000 + fetches, suites.clone())));
        cost.assert_within(8700, 4800);
        fetches += 1;

        let Outcome::Fetched(fetched) = outcome else { panic!("{outcome:?}") };
        let results = fetched.bundles.iter().flat_map(|bundle| &bundle.one_time_prekeys);
        let mut results = results.map(|(_, result)| result);
        assert!(!results.clone().any(|result| matches!(result, OneTimePreKeyResult::Issued(_))));
        if results.all(|result| *result == OneTimePreKeyResult::Exhausted) {
            break;
        }
        assert!(fetches < 5, "the expired keys stay");
    }

    let expired = usize::from(SUITES) * (2 * 1000 + 30 * 16);
    assert_eq!(shard.count(Kind::PreKeyChunk), LARGE.count(Kind::PreKeyChunk) - expired);
}

#[test]
fn an_erasure_leaves_most_keys_to_a_sweep_which_spares_the_next_owner() {
    let mut shard = LARGE.clone();
    let (_, cost) = shard.apply(NOW, erase(Token::Operator));
    cost.assert_within(3000, 1300);

    let pools = vec![upload(FULL, PreKeyKind::MlKem1024, 0..7)];
    shard.apply(NOW, publish(DEVICES + 1, NOW.0 + 1, pools).into());

    let view = shard.0.clone();
    let mut sweeper = Sweeper::of(&view).unwrap().unwrap();
    while let Some(sweep) = sweeper.next(&view).unwrap() {
        let (_, cost) = shard.apply(NOW, Command::Sweep(sweep));
        cost.assert_within(2060, 1030);
    }

    // The signed prekey and its KEM prekey are used keys, too.
    let left = [Kind::PreKeyChunk, Kind::UsedKey, Kind::Unswept].map(|kind| shard.count(kind));
    assert_eq!(left, [7, 7 + 2, 0]);
}
