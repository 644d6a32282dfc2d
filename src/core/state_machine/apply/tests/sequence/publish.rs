//! Random histories of the four calls (publish, count, fetch and remove), with imports, erasures,
//! snapshots, splits and restores. The callers' clocks differ, and retries and first attempts arrive
//! late. Everything must agree with the model.

use std::collections::BTreeSet;

use oncekey_types::{OneTimePreKeyId, SignalRegistrationId};
use proptest::{bool::weighted, sample::subsequence};

use super::{
    super::{
        model::publish::{PublishingUser, Reply, Summary},
        shard::{MLS, last_resort, listed, prekeys, publish, signed, undated, user},
    },
    *,
};
use crate::{
    outcome::{Bundle, OneTimePreKeyResult, PoolSummary, Published, Refusal},
    query::QueryResult,
};

/// No history is long enough to outlast the hashes. `tests/publish.rs` tests their limit.
const BOUNDS: Bounds = Bounds { devices_per_user: 2, pool: 7, ..Bounds::STANDARD };
const KINDS: [PreKeyKind; 3] = [PreKeyKind::X25519, PreKeyKind::MlKem1024, MLS];

#[derive(Clone, Debug)]
enum Step {
    Batch { idle_ms: u64, calls: Vec<Call> },
    Snapshot,
    Backup,
    Restore,
    Split { steps: usize, part_bytes: usize },
    Crash,
}

#[derive(Clone, Debug)]
enum Call {
    Write {
        write: Write,
        /// How far the caller's clock is ahead.
        skew_ms: i64,
        /// Whether the first attempt is held back, so that only a `Late` call delivers it.
        is_delayed: bool,
    },
    Fetch(Vec<PreKeyKind>),
    Erase,
    /// An earlier write arrives, for the first time or again.
    Late {
        back: usize,
    },
}

#[derive(Clone, Debug)]
enum Write {
    Publish(Publish),
    Remove { device: u32, token: Token },
}

#[derive(Clone, Debug)]
struct Publish {
    device: u32,
    /// Whether it signs if the user has no device.
    signs_first: bool,
    mode: PublishMode,
    has_other_identity: bool,
    registration_id: Option<u32>,
    signed_prekey: Option<Key>,
    pools: Vec<Option<Pool>>,
    sender: Sender,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Sender {
    Usual,
    /// It signs if the user's devices do not, and the other way round.
    OtherAuthentication,
    WrongKey,
    NextKey,
    WithoutKey,
    WithoutToken,
}

#[derive(Clone, Debug)]
struct Pool {
    replace: bool,
    keys: Vec<Key>,
    last_resort: Option<Key>,
}

#[derive(Clone, Copy, Debug)]
struct Key {
    id: u32,
    /// How many keys were made after this one; `None` for a new key.
    back: Option<u32>,
}

fn call() -> impl Strategy<Value = Call> {
    let key =
        || (0..10u32, option::weighted(0.35, 0..25u32)).prop_map(|(id, back)| Key { id, back });
    let pool = (weighted(0.25), vec(key(), 0..7), option::weighted(0.3, key()))
        .prop_map(|(replace, keys, last_resort)| Pool { replace, keys, last_resort });
    let mode = prop_oneof![
        2 => Just(PublishMode::Update), 4 => Just(PublishMode::Register),
        2 => Just(PublishMode::ReplaceIdentity), 1 => Just(PublishMode::Import { epoch: Epoch::FIRST, digest: [0; 32] }),
    ];
    let pools = vec(option::of(pool), KINDS.len());
    let sender = prop_oneof![
        8 => Just(Sender::Usual), 2 => Just(Sender::OtherAuthentication), 1 => Just(Sender::WrongKey),
        3 => Just(Sender::NextKey), 1 => Just(Sender::WithoutKey), 1 => Just(Sender::WithoutToken),
    ];
    let installation = (mode, weighted(0.15), option::weighted(0.2, 1..3u32));
    let publish =
        ((1..=DEVICES, weighted(0.33)), installation, option::weighted(0.7, key()), pools, sender);
    let publish =
        publish.prop_map(|((device, signs_first), installation, signed_prekey, pools, sender)| {
            let (mode, has_other_identity, registration_id) = installation;
            Publish {
                device,
                signs_first,
                mode,
                has_other_identity,
                registration_id,
                signed_prekey,
                pools,
                sender,
            }
        });
    let of_device = (1..=DEVICES).prop_map(|id| Token::Device(DeviceId(id)));
    let by = prop_oneof![Just(Token::Backend), Just(Token::Operator), of_device];
    let write = prop_oneof![
        5 => publish.prop_map(Write::Publish),
        1 => (1..=DEVICES, by).prop_map(|(device, token)| Write::Remove { device, token }),
    ];
    // Writes in one batch often have the same time.
    let skew_ms = prop_oneof![Just(0), -3000..3000i64];
    prop_oneof![
        24 => (write, skew_ms, weighted(0.2))
            .prop_map(|(write, skew_ms, is_delayed)| Call::Write { write, skew_ms, is_delayed }),
        10 => subsequence(KINDS.to_vec(), 1..=3).prop_map(Call::Fetch),
        1 => Just(Call::Erase),
        8 => (0..15usize).prop_map(|back| Call::Late { back }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let part_bytes = prop_oneof![500..3000usize, Just(PART_BYTES)];
    prop_oneof![
        24 => (0..5000u64, vec(call(), 1..5)).prop_map(|(idle_ms, calls)| Step::Batch { idle_ms, calls }),
        4 => (1..12usize, part_bytes).prop_map(|(steps, part_bytes)| Step::Split { steps, part_bytes }),
        1 => Just(Step::Snapshot), 2 => Just(Step::Backup), 1 => Just(Step::Restore), 1 => Just(Step::Crash),
    ]
}

/// What a restore takes back.
#[derive(Clone, Default)]
struct Expected {
    user: PublishingUser,
    issued: BTreeSet<ByteString>,
}

struct Run {
    cluster: Cluster,
    expected: Expected,
    backup: Option<(Vec<Record>, Expected)>,
    epoch: Epoch,
    time: u64,
    writes: Vec<Command>,
    keys_made: u32,
    calls_made: u32,
    /// The refusals and the rare events so far.
    seen: BTreeSet<String>,
}

impl Run {
    fn new() -> Self {
        Self {
            cluster: Cluster::new(BOUNDS, 0),
            expected: Expected::default(),
            backup: None,
            epoch: Epoch::FIRST,
            time: 1_000_000,
            writes: Vec::new(),
            keys_made: 0,
            calls_made: 0,
            seen: BTreeSet::new(),
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Batch { idle_ms, ref calls } => {
                self.time += idle_ms;
                self.batch(calls);
            }
            Step::Snapshot => self.cluster.restart(),
            Step::Crash => self.cluster.crash(),
            Step::Backup => self.backup = self.cluster.backup().zip(Some(self.expected.clone())),
            Step::Restore => self.restore(),
            Step::Split { steps, part_bytes } => {
                self.cluster.begin_split(&user());
                (0..steps).for_each(|_| self.advance_split(part_bytes));
            }
        }
        self.cluster.states().for_each(|state| invariants::check_records(state, &BOUNDS));
        self.compare_counts();
    }

    fn batch(&mut self, calls: &[Call]) {
        let commands: Vec<_> = calls.iter().filter_map(|call| self.command(call)).collect();
        for (command, outcome) in commands.iter().zip(self.serve(commands.clone())) {
            let Some(outcome) = outcome else { continue };
            let model = &mut self.expected.user;
            let expected = match command.epoch().filter(|given| *given != self.epoch) {
                Some(given) => Err(Refusal::EpochMismatch { given, current: self.epoch }),
                None => model.apply(command, TimestampMs(self.time), &BOUNDS),
            };

            match &outcome {
                Outcome::Published(published) => {
                    self.seen
                        .extend(published.superseded.iter().map(|late| format!("{:?}", late.part)));
                }
                Outcome::Refused(Refusal::StaleWrite { event, .. }) => {
                    self.seen.insert(format!("{event:?} with {} shards", self.cluster.len()));
                }
                _ => {}
            }
            let reply = reply(outcome);
            if let Ok(Reply::Fetched(bundles)) = &reply {
                for prekey in bundles.values().flat_map(|(_, keys)| keys) {
                    assert!(self.expected.issued.insert(prekey.key.clone()), "a key came twice");
                }
            }
            assert_eq!(reply, expected, "the outcome (left) is not the model's, of {command:?}");
            self.seen.extend(reply.err().map(|refusal| format!("{refusal:?}")));
        }
    }

    fn serve(&mut self, commands: Vec<Command>) -> Vec<Option<Outcome>> {
        let policy = Policy { retry_window_ms: SPLIT_RETRY_WINDOW_MS, ..policies()[0] };
        let time = TimestampMs(self.time);
        self.cluster.serve(&Batch {
            time,
            wall: time,
            policy,
            version: Default::default(),
            commands,
        })
    }

    fn advance_split(&mut self, part_bytes: usize) {
        self.cluster.advance(self.time, 1, part_bytes);
    }

    fn restore(&mut self) {
        let Some((records, expected)) = &self.backup else { return };
        self.time += 1000;
        self.epoch = Epoch(self.time);
        self.cluster.restore(records, self.epoch, &[]);
        self.expected = expected.clone();
        self.expected.user.epoch = self.epoch;
        self.expected.user.endings.clear();
        for device in &mut self.expected.user.devices {
            device.pools.values_mut().for_each(Vec::clear);
        }
    }

    fn compare_counts(&self) {
        let devices = &self.expected.user.devices;
        for device in (1..=DEVICES).map(DeviceId) {
            let query = Query::Summary { user: user(), device, now: UnixSeconds(0) };
            let Some(QueryResult::Summary(summary)) = self.cluster.answer(&query) else { continue };
            let expected = devices.iter().find(|other| other.id == device);
            assert_eq!(
                summary.map(|summary| (counts(&summary.pools), summary.identity_key)),
                expected.map(|device| (device.counts(), device.info.identity_key.clone()))
            );
        }
        let counted = self.cluster.states().map(|state| query::net_count(state).unwrap().devices);
        assert_eq!(counted.sum::<i64>(), devices.len() as i64);
    }

    /// Erases the user, which must leave no record with the name.
    fn end(&mut self) {
        while self.cluster.is_splitting() {
            self.advance_split(PART_BYTES);
        }
        self.cluster.states().for_each(invariants::every_record_is_well_formed);
        self.step(&Step::Batch { idle_ms: SPLIT_RETRY_WINDOW_MS, calls: vec![Call::Erase] });
        for state in self.cluster.states() {
            let kinds: Vec<_> =
                state.records().filter_map(|(key, _)| crate::Kind::of(key)).collect();
            let left = [crate::Kind::Erased, crate::Kind::Tombstones];
            assert!(
                kinds.iter().all(|kind| !kind.is_of_user() || left.contains(kind)),
                "{kinds:?}"
            );
        }
    }

    fn command(&mut self, call: &Call) -> Option<Command> {
        self.calls_made += 1;
        let unique = self.calls_made.to_string();
        let write = match *call {
            Call::Late { back } => return self.writes.iter().nth_back(back).cloned(),
            Call::Fetch(ref kinds) => {
                return Some(Command::Fetch(Fetch {
                    user: user(),
                    devices: None,
                    kinds: kinds.clone(),
                    caller: Caller::Backend,
                    idempotency_key: unique.parse().unwrap(),
                    is_one_of_many: false,
                    require_one_time_prekey: false,
                }));
            }
            Call::Erase => erase_user(user(), &unique),
            Call::Write { ref write, skew_ms, .. } => {
                self.write(write, TimestampMs(self.time.saturating_add_signed(skew_ms)))
            }
        };

        self.writes.push(write.clone());
        let is_delayed = matches!(call, Call::Write { is_delayed: true, .. });
        (!is_delayed).then_some(write)
    }

    fn write(&mut self, write: &Write, time: TimestampMs) -> Command {
        match *write {
            Write::Publish(ref call) => self.publish(call, time).into(),
            Write::Remove { device, token } => {
                let by = Credentials { signer: None, token };
                Command::RemoveKeys(RemoveKeys { user: user(), device: DeviceId(device), time, by })
            }
        }
    }

    fn publish(&mut self, call: &Publish, time: TimestampMs) -> PublishKeys {
        let mut command = PublishKeys { mode: call.mode, time, ..publish(call.device, Vec::new()) };
        if let PublishMode::Import { digest, .. } = &mut command.mode {
            digest[..4].copy_from_slice(&self.calls_made.to_be_bytes());
            command.time = TimestampMs(0);
        } else {
            command.signed = self.signed(call);
        }
        let owner = self.expected.user.erasures.len() as u8;
        command.identity_key.key = [owner, call.has_other_identity.into()].into();
        command.registration_id = call.registration_id.map(SignalRegistrationId);
        command.signed_prekey = call
            .signed_prekey
            .map(|key| SignedPreKey { key: self.prekey(key).key, ..undated(key.id) });

        for (kind, pool) in KINDS.into_iter().zip(&call.pools) {
            let Some(pool) = pool else { continue };
            let reusable = pool.last_resort.filter(|_| kind != PreKeyKind::X25519);
            command.pools.push(PoolUpload {
                kind,
                replace: pool.replace,
                one_time_prekeys: pool.keys.iter().map(|key| self.prekey(*key)).collect(),
                expires: Vec::new(),
                last_resort: reusable
                    .map(|key| LastResort { prekey: self.prekey(key), ..last_resort(kind, 0) }),
            });
        }
        command
    }

    fn signed(&self, call: &Publish) -> Option<SignedPublish> {
        let devices = &self.expected.user.devices;
        let has_key = devices.first().map(|device| !device.authentication_key.0.is_empty());
        let signs = has_key.unwrap_or(call.signs_first);
        if signs == (call.sender == Sender::OtherAuthentication) {
            return None;
        }

        let mut keys = listed(call.device);
        if let Some(stored) = devices.iter().find(|stored| signs && stored.id == keys.device) {
            keys.authentication_key = stored.authentication_key.clone();
        }
        let mut signed = signed(&keys);
        match call.sender {
            Sender::Usual | Sender::OtherAuthentication => {}
            Sender::WrongKey => signed.by.signer.as_mut()?.key.0.push(1),
            Sender::NextKey => signed.authentication.as_mut()?.key.0[0] ^= 1,
            Sender::WithoutKey => signed.authentication = None,
            Sender::WithoutToken => signed.by.token = Token::Missing,
        }
        Some(signed)
    }

    fn prekey(&mut self, key: Key) -> OneTimePreKey {
        self.keys_made += u32::from(key.back.is_none());
        let number = self.keys_made.saturating_sub(key.back.unwrap_or(0));
        OneTimePreKey { id: OneTimePreKeyId(key.id), ..prekeys([number]).remove(0) }
    }
}

fn counts(pools: &[PoolSummary]) -> BTreeMap<PreKeyKind, u32> {
    pools.iter().map(|pool| (pool.kind, pool.count)).collect()
}

fn reply(outcome: Outcome) -> Result<Reply, Refusal> {
    let keys_of = |bundle: Bundle| {
        let keys = bundle.one_time_prekeys.into_iter().filter_map(|(_, result)| match result {
            OneTimePreKeyResult::Issued(key) => Some(key),
            OneTimePreKeyResult::Exhausted | OneTimePreKeyResult::Withheld => None,
        });
        (bundle.device, (bundle.info, keys.collect()))
    };
    match outcome {
        Outcome::Published(Published { added, skipped, superseded, pools, .. }) => {
            Ok(Reply::Published(Summary { added, skipped, superseded, counts: counts(&pools) }))
        }
        Outcome::Fetched(fetched) => {
            Ok(Reply::Fetched(fetched.bundles.into_iter().map(keys_of).collect()))
        }
        Outcome::Refused(refusal) => Err(refusal),
        _ => Ok(Reply::Done),
    }
}

/// Every run must produce each of these.
const EXPECTED: &str = "\
    UnknownUser, UnknownDevice, TooManyDevices, PoolFull, OneTimePreKeyReused, IdOfLastResort, IdentityKeyChanged, \
    IncompleteInstallation, RemovalNotAllowed, KeyOfErasedUser, EpochMismatch, \
    ImportOfExistingDevice, ImportOfFormerDevice, ImportOfErasedUser, \
    AccountSigns, AccountUsesTokens, SignerMismatch, TokenRequired, Restore with, Installation with, \
    Removal with 3 shards, SignedPreKey, LastResort, OneTimePreKeys, OneTimePreKey {";

#[test]
fn prop_the_four_calls_follow_the_model_through_late_writes_splits_and_restores() {
    let config = ProptestConfig::with_cases(40);
    let mut seeded = TestRunner::new(config.clone());
    let missing = RefCell::new(Vec::from_iter(EXPECTED.split(", ")));
    // Some outcomes are rare enough to be missing from one round by chance.
    for _ in 0..24 {
        let mut runner = TestRunner::new_with_rng(config.clone(), seeded.new_rng());
        let result = runner.run(&vec(step(), 1..60), |steps| {
            let mut run = Run::new();
            for step in &steps {
                run.step(step);
            }
            run.end();
            missing.borrow_mut().retain(|name| !run.seen.iter().any(|seen| seen.starts_with(name)));
            Ok(())
        });
        if let Err(error) = result {
            panic!("{error}");
        }
        if missing.borrow().is_empty() {
            return;
        }
    }
    panic!("outcomes are missing: {:?}", missing.into_inner());
}
