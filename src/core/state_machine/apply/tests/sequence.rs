//! Random histories: outcomes and answers must equal the model's, invariants must hold after every
//! batch, and snapshots must not change the state.
//!
//! In some histories the shards split meanwhile. The model has no shards, so it shows that a split
//! changes nothing but what [`split`](crate::split) says about retries.

mod cluster;
mod publish;
mod senders;
mod steps;

use std::{cell::RefCell, collections::BTreeMap};

use oncekey_types::{
    BackupId, ByteString, DeviceId, Epoch, IdempotencyKey, LogIndex, PreKeyKind, RegistrationId,
    Seq, TimestampMs, UnixSeconds, UserId,
    key::{self, OneTimePreKey, SignedPreKey},
};
use proptest::{collection::vec, option, prelude::*, test_runner::TestRunner};

use self::cluster::{Adoption, Cluster};
use self::senders::{Holder, Sender, holder, sender, start};
use self::steps::*;
use super::{
    invariants::{self, History},
    model::{self, Model},
    retries::Retries,
    shard::{as_listed, erase_user},
};
use crate::{
    NetCount,
    apply::{Bounds, IdempotencyIndex},
    codec::entry,
    command::*,
    outcome::{Outcome, Restored},
    query::{self, Query},
    split::PART_BYTES,
    state::{MemoryState, Record},
};

/// Small, so that short histories reach every limit.
const BOUNDS: Bounds = Bounds {
    devices_per_user: 2,
    pool: 12,
    idempotent_fetches: 6,
    callers_in_account: 1,
    callers_in_overflow: 1000,
    used_keys: 5,
    lists: 1_000_000,
    ..Bounds::STANDARD
};

const USERS: [&str; 2] = ["annabel", "bobby"];
const DEVICES: u32 = 3;
const KINDS: [PreKeyKind; 2] = [PreKeyKind::X25519, PreKeyKind::MlKem1024];
const BASE_MS: i64 = 1_000_000;
/// The only retry window of histories with splits. So records expire in the order of their queue,
/// and the model knows which are left to move.
const SPLIT_RETRY_WINDOW_MS: u64 = 20_000;

/// The shards and the model.
struct Run {
    model: Model,
    cluster: Cluster,
    bounds: Bounds,
    may_split: bool,
    history: History,
    retries: Retries,
    commands: Vec<Command>,
    /// Every outcome as text.
    outcomes: Vec<String>,
    clock_ms: i64,
    backup: Option<Backup>,
    /// The last one-time prekey id that each device has made.
    counters: BTreeMap<(usize, u32), u32>,
    /// Counter for unique tags, hashes and signed prekeys.
    fresh: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Splits {
    Allowed,
    Never,
}

struct Backup {
    records: Vec<Record>,
    model: Model,
}

impl Run {
    fn new(splits: Splits) -> Self {
        let may_split = splits == Splits::Allowed;
        // Each shard has this limit for itself, which the model cannot follow.
        let idempotent_fetches = if may_split { u64::MAX } else { BOUNDS.idempotent_fetches };
        let bounds = Bounds { idempotent_fetches, ..BOUNDS };
        Self {
            model: Model::new(bounds),
            cluster: Cluster::new(bounds, 0),
            bounds,
            may_split,
            history: History::default(),
            retries: Retries::default(),
            commands: Vec::new(),
            outcomes: Vec::new(),
            clock_ms: BASE_MS,
            backup: None,
            counters: BTreeMap::new(),
            fresh: 0,
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Snapshot => self.cluster.restart(),
            Step::Backup => {
                let Some(records) = self.cluster.backup() else { return };
                self.backup = Some(Backup { records, model: self.model.clone() });
            }
            Step::Restore(ref users) => self.restore(users),
            Step::Batch { clock_ms, policy, ref acts } => {
                self.clock_ms = (self.clock_ms + clock_ms).max(0);
                self.batch(policies()[policy], acts);
            }
            Step::Split { user, steps, users, part_bytes } => {
                self.cluster.begin_split(&user_id(USERS[user]));
                (0..steps).for_each(|_| self.advance_split(users, part_bytes));
            }
            Step::Crash => self.cluster.crash(),
            Step::Late { back } => self.cluster.send_again(back),
        }
        invariants::check_history(&mut self.history, self.cluster.states().next().unwrap());
        self.cluster.states().for_each(|state| invariants::check_records(state, &self.bounds));
        for user in
            USERS.map(user_id).into_iter().filter(|user| !self.model.users.contains_key(user))
        {
            self.cluster.states().for_each(|state| invariants::name_is_in_no_record(state, &user));
        }
        self.compare_answers();
        self.compare_counts();
    }

    /// The sum over all shards is the model's, also while users are on their way in a split.
    fn compare_counts(&self) {
        let counts = self.cluster.states().map(|state| query::net_count(state).unwrap());
        let sum = counts.fold(NetCount::default(), |sum, count| sum + count);
        let devices = self.model.users.values().map(|user| user.devices.len() as i64);
        let users = devices.clone().filter(|devices| *devices > 0).count() as i64;
        assert_eq!(sum, NetCount { users, devices: devices.sum() }, "not the model's count");
    }

    fn batch(&mut self, mut policy: Policy, acts: &[Act]) {
        let index = LogIndex(self.cluster.index + 1);
        let mut time = TimestampMs(self.clock_ms as u64);
        // As unreliable as wall clocks are.
        let wall = TimestampMs(time.0.wrapping_mul(7) % 1_000_003);
        self.model.tick(time.0, wall);
        if self.may_split {
            // The model has one log time, so no shard may miss the highest.
            time.0 = self.model.time;
            policy.retry_window_ms = SPLIT_RETRY_WINDOW_MS;
        }
        let mut expected = Vec::new();
        let mut commands = Vec::new();
        for act in acts {
            let Some(command) = self.command(act) else { continue };
            let owner = command.user().and_then(|user| self.cluster.owner(user));
            let outcome = owner.map(|_| self.model.apply(index, &policy, &command));
            expected.push((outcome, self.model.displaced.take()));
            self.commands.push(command.clone());
            commands.push(command);
        }
        let (_, bytes) =
            entry::Commands::new(commands).unwrap().encode(time, wall, policy, Default::default());
        let batch = entry::decode(&bytes).unwrap();
        let all = batch.commands.iter().zip(self.cluster.serve(&batch)).zip(expected);
        for ((command, outcome), (expected, displaced)) in all {
            assert_eq!(outcome, expected, "outcome (left) is not the model's, of {command:?}");
            let Some(outcome) = outcome else {
                self.outcomes.push("the user is on the way".to_owned());
                continue;
            };
            self.outcomes.push(format!("{outcome:?}, displaced: {displaced:?}"));
            self.history.record(command, &outcome);
            if !self.may_split {
                self.retries.check(command, &outcome, (TimestampMs(self.model.time), &policy));
            }
        }
        self.retries.end_batch(self.bounds.idempotent_fetches);
    }

    /// Takes a step of the running split, and retries every fetch that has moved with it.
    fn advance_split(&mut self, users: usize, part_bytes: usize) {
        let adoption = self.cluster.advance(self.model.time, users, part_bytes);
        let Some(Adoption { range, index, exported, adopted }) = adoption else { return };
        let moved =
            self.model.move_retries(range, exported, (index, adopted + SPLIT_RETRY_WINDOW_MS));
        let shard = self.cluster.len() - 1;
        let epoch = self.model.epoch;
        self.outcomes.extend(moved.iter().map(|_| format!("a retry moves to shard {shard}")));
        if !epoch.is_first() {
            self.outcomes.push("a split after a restore".to_owned());
        }
        self.batch(policies()[1], &Vec::from_iter(moved.into_iter().map(Act::Retry)));
    }

    fn restore(&mut self, split_at: &[usize]) {
        let Some(Backup { records, model }) = &self.backup else { return };
        let epoch = Epoch(self.model.epoch.0 + 1_000_000_000);
        self.model = model.restored(epoch);
        self.history.restored();
        self.retries = Retries::default();
        let split_at: Vec<_> = split_at.iter().map(|user| user_id(USERS[*user])).collect();
        self.cluster.restore(records, epoch, &split_at);
        self.outcomes.push(format!("a restore into {} shards", self.cluster.len()));
    }

    /// Finishes the running split and lets all retries expire. Then every record must belong to an
    /// account.
    fn end(&mut self) {
        while self.cluster.is_splitting() {
            self.advance_split(1, PART_BYTES);
        }
        self.clock_ms = self.model.time as i64;
        self.step(&Step::Batch { clock_ms: 1_000_000, policy: 0, acts: Vec::new() });
        self.cluster.restart();
        for state in self.cluster.states() {
            assert_eq!(query::log_time(state).unwrap().1, None, "a retry does not expire");
            invariants::every_record_is_well_formed(state);
        }
    }

    fn compare_answers(&self) {
        for user in USERS.map(user_id) {
            let mut queries = vec![
                Query::User { user: user.clone() },
                Query::AccessKey { user: user.clone() },
                Query::Peek { user: user.clone(), devices: None },
            ];
            for device in (1..=DEVICES).map(DeviceId) {
                let devices = Some(vec![device]);
                queries.push(Query::Peek { user: user.clone(), devices });
                for kind in KINDS {
                    let now = UnixSeconds(0);
                    queries.push(Query::Status { user: user.clone(), device, kind, now });
                }
                let now = UnixSeconds(0);
                queries.push(Query::Summary { user: user.clone(), device, now });
            }
            for query in queries {
                let Some(answer) = self.cluster.answer(&query) else { continue };
                assert_eq!(answer, self.model.answer(&query), "not the model's, of {query:?}");
            }
        }
    }

    fn command(&mut self, act: &Act) -> Option<Command> {
        Some(match act {
            Act::Register { owner, seq, follows, keys, list, holder, by } => {
                let registered = self.device(*owner).map(model::Device::registration);
                let follows = match follows {
                    After::Current => registered,
                    After::None => None,
                    After::First => Some(RegistrationId(1)),
                };
                let register = self.register(*owner, *seq, keys, list.as_ref(), *holder);
                let new = Some(&register).filter(|_| follows.is_none());
                let by = self.credentials(*owner, by, new);
                Command::Register(Register { follows, by, ..register }.into())
            }
            Act::Replace { owner, seq, id_step } => {
                let current = self.device(*owner).map_or(0, |device| device.signed_id());
                Command::ReplaceSignedPreKey(ReplaceSignedPreKey {
                    user: user_id(USERS[owner.0]),
                    device: DeviceId(owner.1),
                    tag: self.tag(*owner, seq),
                    registration: self.registration(*owner),
                    signed_prekey: self.signed_prekey(owner.0, current + id_step),
                    epoch: self.model.epoch,
                })
            }
            Act::Add { owner, seq, kind, keys, replace } => {
                let identity =
                    self.device(*owner).map(|device| device.register.info.identity_key.key.clone());
                let one_time_prekeys =
                    self.keys(*owner, (&identity.unwrap_or_default(), *kind), keys);
                Command::AddOneTimePreKeys(AddOneTimePreKeys {
                    user: user_id(USERS[owner.0]),
                    device: DeviceId(owner.1),
                    tag: self.tag(*owner, seq),
                    registration: self.registration(*owner),
                    kind: KINDS[*kind],
                    replace: *replace,
                    one_time_prekeys,
                    epoch: self.model.epoch,
                })
            }
            Act::Remove { owner, by } => Command::RemoveDevice(RemoveDevice {
                user: user_id(USERS[owner.0]),
                device: DeviceId(owner.1),
                // Some of them stale.
                seq: (self.device(*owner).filter(|_| by.is_device_itself()))
                    .map(|device| Seq(device.seq() + u64::from(owner.1) % 2)),
                registration: match owner.1 {
                    2 => RegistrationId(2),
                    _ => self.registration(*owner),
                },
                by: self.credentials(*owner, by, None),
            }),
            Act::Erase { user } => {
                erase_user(user_id(USERS[*user]), &self.commands.len().to_string())
            }
            Act::PutList { user, list, members, by } => Command::PutDeviceList(PutDeviceList {
                user: user_id(USERS[*user]),
                list: self.list(*user, list, *members),
                by: self.credentials((*user, 1), by, None),
            }),
            Act::Fetch { user, devices, kinds, caller, idempotency_key, require } => {
                // Only within a shard is it noticed that an idempotency key is used for two users.
                let of_user = if self.may_split { USERS[*user] } else { "" };
                let key = format!("request-{of_user}{idempotency_key}");
                Command::Fetch(Fetch {
                    user: user_id(USERS[*user]),
                    devices: devices.as_ref().map(|d| d.iter().copied().map(DeviceId).collect()),
                    kinds: kinds.clone(),
                    caller: self.caller(&user_id(USERS[*user]), *caller),
                    idempotency_key: IdempotencyKey::new(key).unwrap(),
                    is_one_of_many: idempotency_key % 3 == 0,
                    require_one_time_prekey: *require,
                })
            }
            Act::PutAccessKey { owner, ahead, key } => {
                Command::PutAccessKey(self.put_access_key(*owner, *ahead, *key))
            }
            Act::Retry(fetch) => Command::Fetch(fetch.clone()),
            Act::Again { back, retag } => {
                let place = self.commands.len().checked_sub(back + 1)?;
                let mut command = self.commands[place].clone();
                if *retag {
                    self.retag(&mut command);
                }
                command
            }
        })
    }

    fn register(
        &mut self,
        owner: (usize, u32),
        seq: u64,
        keys: &Keys,
        list: Option<&List>,
        holder: Holder,
    ) -> Register {
        if keys.are_new {
            // An app that is installed again counts from its first id.
            self.counters.remove(&owner);
        }
        let identity = identity_key(owner.1, self.erasures(owner.0));
        let mut register = Register {
            tag: WriteTag { seq: Seq(seq), digest: self.fresh() },
            one_time_prekeys: self.keys(owner, (&identity, 0), keys),
            epoch: self.model.epoch,
            ..Register::sample(user_id(USERS[owner.0]), DeviceId(owner.1), [])
        };
        register.info.identity_key.key = identity;
        register.info.signed_prekey = Some(self.signed_prekey(owner.0, 1));
        holder.give_keys(&mut register);
        let mut device_list = list.map(|list| self.list(owner.0, list, seq as u8));
        device_list.iter_mut().for_each(|list| list.devices.push(as_listed(&register)));
        Register { device_list, ..register }
    }

    fn tag(&mut self, owner: (usize, u32), seq: &Seqs) -> WriteTag {
        let last = self.device(owner).map_or(1, |device| device.seq());
        let seq = match seq {
            Seqs::Next => last + 1,
            Seqs::Skip => last + 7,
            Seqs::Same => last,
            Seqs::Lower => last.saturating_sub(1),
        };
        WriteTag { seq: Seq(seq), digest: self.fresh() }
    }

    fn retag(&mut self, command: &mut Command) {
        let (owner, tag) = match command {
            Command::ReplaceSignedPreKey(command) => {
                ((&command.user, command.device), &mut command.tag)
            }
            Command::AddOneTimePreKeys(command) => {
                ((&command.user, command.device), &mut command.tag)
            }
            Command::Fetch(Fetch { user, caller: caller @ Caller::Anonymous(_), .. }) => {
                return *caller = self.caller(user, 2);
            }
            Command::Fetch(command) => return command.is_one_of_many ^= true,
            _ => return,
        };
        let user = USERS.iter().position(|name| *name == owner.0.as_str()).unwrap();
        *tag = self.tag((user, owner.1.0), &Seqs::Next);
    }

    /// Keys of the holder of this `identity` key. Unless they are new, the same id has the same key
    /// in an epoch, so that a duplicate is detected.
    fn keys(
        &mut self,
        owner: (usize, u32),
        (identity, kind): (&ByteString, usize),
        keys: &Keys,
    ) -> Vec<OneTimePreKey> {
        const WRAP: u32 = 1 << 24;
        let counter = self.counters.entry(owner).or_insert(WRAP - 20);
        // Two such jumps lead to the ids just before the first one.
        let jump = if keys.jumps { WRAP / 2 - 8 } else { 0 };
        let mut id = (*counter + jump).wrapping_add_signed(keys.first.into()) % WRAP;
        let mut ids = Vec::new();
        for step in &keys.steps {
            ids.push(id);
            *counter = id;
            id = (id + u32::from(*step)) % WRAP;
        }
        let salt = if keys.are_new { self.fresh() } else { [0; 32] };
        let epoch = self.model.epoch.0.to_be_bytes();
        let mut made = OneTimePreKey::samples(owner.1, ids);
        for prekey in &mut made {
            prekey.key.0.extend([&identity.0[..], &[kind as u8], &epoch, &salt].concat());
        }
        if let [first, .., last] = &mut made[..]
            && keys.reused
        {
            last.key = first.key.clone();
        }
        made
    }

    fn list(&mut self, user: usize, list: &List, members: u8) -> DeviceList {
        let hash = self.fresh();
        let lists = self.model.users.get(&user_id(USERS[user])).map(|user| user.lists.as_slice());
        let last = lists.and_then(|lists| lists.last());
        let mut next = DeviceList {
            signed: key::DeviceList {
                account_key: last.map_or([self.erasures(user); 32].into(), |list| {
                    list.signed.account_key.clone()
                }),
                list: b"devices".to_vec().into(),
                signature: [2; 64].into(),
            },
            seq: Seq(last.map_or(0, |list| list.seq.0) + 1),
            prev_hash: last.map_or([0; 32], |list| list.hash),
            hash,
            devices: self.members(user, members),
        };
        match (list, last) {
            (List::Next, _) => {}
            (List::WrongSeq, _) => next.seq.0 += 1,
            (List::WrongHash, _) => next.prev_hash = [9; 32],
            (List::OtherAccount, _) => next.signed.account_key = hash.into(),
            (List::OtherSignature, Some(last)) => {
                next = last.clone();
                next.signed.signature = [4; 64].into();
            }
            (List::OtherSignature, None) => {}
        }
        next
    }

    fn signed_prekey(&mut self, user: usize, id: u32) -> SignedPreKey {
        let key = ByteString(self.fresh().to_vec());
        // Wall clocks pass this time, and go back.
        let expires = UnixSeconds(if self.fresh.is_multiple_of(5) { 60 } else { u64::MAX });
        let mut signed = SignedPreKey { key, expires: Some(expires), ..SignedPreKey::sample(id) };
        signed.kem.iter_mut().for_each(|kem| kem.key.0.push(self.erasures(user)));
        signed
    }

    fn device(&self, owner: (usize, u32)) -> Option<&model::Device> {
        let user = self.model.users.get(&user_id(USERS[owner.0]))?;
        user.devices.get(&DeviceId(owner.1))
    }

    /// How often the name was erased. Each owner has other keys.
    fn erasures(&self, user: usize) -> u8 {
        self.model.erased.get(&user_id(USERS[user])).map_or(0, |erased| erased.erasures.len() as u8)
    }

    fn registration(&self, owner: (usize, u32)) -> RegistrationId {
        self.device(owner).map_or(RegistrationId(0), model::Device::registration)
    }

    fn fresh(&mut self) -> [u8; 32] {
        self.fresh += 1;
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.fresh.to_be_bytes());
        bytes
    }
}

/// With and without limits.
fn policies() -> [Policy; 4] {
    let policy = |retry_window_ms, caller: (u32, u64), target: (u32, u64)| Policy {
        retry_window_ms,
        account_key_reset_wait_ms: 1_500,
        device_expiry_ms: if retry_window_ms == 2_000 { 20_000 } else { 0 },
        per_caller: BucketPolicy { capacity: caller.0, refill_ms: caller.1 },
        per_target: BucketPolicy { capacity: target.0, refill_ms: target.1 },
    };
    [
        policy(5_000, (0, 0), (0, 0)),
        policy(5_000, (3, 2_000), (5, 700)),
        policy(2_000, (0, 1_000), (2, 3_000)),
        policy(20_000, (9, 400), (8, 0)),
    ]
}

/// A device has the same identity key at each registration, and the devices 2 and 3 share one.
fn identity_key(device: u32, erasures: u8) -> ByteString {
    ByteString([device.min(2) as u8, erasures].repeat(16))
}

fn user_id(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

/// Every run must produce each of these outcomes.
const EXPECTED_OUTCOMES: &str = "\
    Registered, SignedPreKeyReplaced, OneTimePreKeysAdded, DeviceRemoved, DeviceListPut, \
    Fetched, Issued, Exhausted, Withheld, repeated: true, UnknownUser, UnknownDevice, \
    TooManyDevices, displaced: Some, StaleSeq, SignedPreKeyIdUsed, DevicesExpired, \
    clash: Repeated, clash: Used, UsedByFormer, KeysReused, PoolFull, what: OneTimePreKeys, \
    what: Devices, DeviceListOutOfOrder, DeviceListBrokenChain, AccountKeyMismatch, \
    IdempotencyKeyReused, withheld: true, withheld: false, registration: RegistrationId(3), \
    a restore, EpochMismatch, valid_from: Some, SignerMismatch, \
    BothKeysChanged, TokenRequired, FirstListByNewerDevice, RemovalNotAllowed, \
    KeyOfErasedUser, AccessKeyPut, WrongAccessKey, StaleAccessKey, DeviceNotListed, \
    NumberTooHigh";

/// Every run with splits must produce each of these.
const EXPECTED_WITH_SPLITS: &str = "\
    Registered, SignedPreKeyReplaced, OneTimePreKeysAdded, DeviceRemoved, DeviceListPut, Issued, \
    Exhausted, Withheld, MlKem1024, EpochMismatch, a split after a restore, \
    a restore into 2 shards, a retry moves to shard 1, a retry moves to shard 3, on the way, \
    KeyOfErasedUser, AccessKeyPut, WrongAccessKey";

fn check_histories(cases: u32, splits: Splits, expected: &'static str) {
    let config = ProptestConfig::with_cases(cases);
    // Each round takes its generator from this runner. Runners that start from the same seed would
    // draw the same cases.
    let mut seeded = TestRunner::new(config.clone());
    let step = match splits {
        Splits::Allowed => step_with_splits().boxed(),
        Splits::Never => step().boxed(),
    };
    let seen = RefCell::new(BTreeMap::<&str, u32>::new());
    let histories = (start(), vec(step, 1..60));
    // Some outcomes are rare enough to be missing from one round by chance.
    for _ in 0..24 {
        let mut runner = TestRunner::new_with_rng(config.clone(), seeded.new_rng());
        let result = runner.run(&histories, |(start, steps)| {
            let mut run = Run::new(splits);
            for step in start.iter().chain(&steps) {
                run.step(step);
            }
            run.end();
            for name in expected.split(", ") {
                let times = run.outcomes.iter().filter(|outcome| outcome.contains(name)).count();
                *seen.borrow_mut().entry(name).or_default() += times as u32;
            }
            Ok(())
        });
        if let Err(error) = result {
            panic!("{error}");
        }
        if seen.borrow().values().all(|times| *times > 0) {
            return;
        }
    }
    panic!("an outcome is missing: {:?}", seen.into_inner());
}

#[test]
fn prop_every_outcome_is_the_models_and_every_invariant_holds() {
    check_histories(100, Splits::Never, EXPECTED_OUTCOMES);
}

#[test]
#[ignore = "slow"]
fn prop_every_outcome_is_the_models_while_shards_split() {
    check_histories(34, Splits::Allowed, EXPECTED_WITH_SPLITS);
}
