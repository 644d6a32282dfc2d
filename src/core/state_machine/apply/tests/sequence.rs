//! Random histories: outcomes and answers must equal the model's, invariants must hold after every
//! batch, and snapshots must not change the state. The callers' clocks differ, and retries and
//! first attempts arrive late. The model has no sweeps, so it shows that they change no account.
//! Some histories begin under the first cluster version, and may stay there.
//!
//! In some histories the shards split meanwhile. The model has no shards, so it shows that a split
//! changes nothing but what [`split`](crate::split) says about retries.

mod cluster;
mod commands;
mod steps;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use oncekey_types::{
    AnyDeviceId, BackupId, DeviceId, Epoch, LogIndex, PreKeyKind, TimestampMs, UnixSeconds, UserId,
};
use proptest::{collection::vec, option, prelude::*, test_runner::TestRunner};

use self::cluster::{Adoption, Cluster};
use self::steps::*;
use super::{
    invariants::{self, History},
    model::Model,
    retries::Retries,
    shard::MLS,
};
use crate::{
    ClusterVersion, Kind, NetCount,
    apply::{Bounds, IdempotencyIndex},
    codec::entry,
    command::*,
    digest,
    outcome::{Outcome, Restored},
    query::{self, Listing, Query},
    record::used_keys::Role,
    split::PART_BYTES,
    state::{MemoryState, Record},
};

/// Small, so that short histories reach every limit.
const BOUNDS: Bounds = Bounds {
    devices_per_user: 2,
    pool: 7,
    idempotent_fetches: 6,
    callers_in_account: 1,
    callers_in_overflow: 1000,
    lists: 1_000_000,
};

const USERS: [&str; 2] = ["annabel", "bobby"];
const DEVICES: u32 = 3;
const KINDS: [PreKeyKind; 3] = [PreKeyKind::X25519, PreKeyKind::MlKem1024, MLS];
const BASE_MS: i64 = 1_000_000;
/// The only retry window of histories with splits. So records expire in the order of their queue,
/// and the model knows which are left to move.
const SPLIT_RETRY_WINDOW_MS: u64 = 20_000;

/// The last device has a name. Another has the highest number, whose bytes begin like a name's.
fn device_id(device: u32) -> AnyDeviceId {
    match device {
        1 => DeviceId(1).into(),
        2 => DeviceId(u32::MAX).into(),
        _ => "01".parse().unwrap(),
    }
}

/// The shards and the model.
struct Run {
    model: Model,
    cluster: Cluster,
    bounds: Bounds,
    may_split: bool,
    history: History,
    retries: Retries,
    commands: Vec<Command>,
    /// The writes whose first attempts have yet to arrive.
    delayed: Vec<Command>,
    /// Every outcome and rare event as text.
    outcomes: Vec<String>,
    /// The leader's monotonic clock, which falls when the leader changes.
    clock_ms: i64,
    /// The true time.
    date: u64,
    backup: Option<Backup>,
    /// How many prekeys each user has made.
    keys_made: [u32; USERS.len()],
    /// A counter for unique hashes.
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
    history: History,
}

impl Run {
    fn new(splits: Splits) -> Self {
        let may_split = splits == Splits::Allowed;
        // Each shard has this limit for itself, which the model cannot follow.
        let idempotent_fetches = if may_split { u64::MAX } else { BOUNDS.idempotent_fetches };
        let bounds = Bounds { idempotent_fetches, ..BOUNDS };
        Self {
            model: Model::new(USERS.map(user_id), bounds),
            cluster: Cluster::new(bounds, 0),
            bounds,
            may_split,
            history: History::default(),
            retries: Retries::default(),
            commands: Vec::new(),
            delayed: Vec::new(),
            outcomes: Vec::new(),
            clock_ms: BASE_MS,
            backup: None,
            date: BASE_MS as u64,
            keys_made: [0; USERS.len()],
            fresh: 0,
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Snapshot => self.cluster.restart(),
            Step::Backup => {
                let Some(records) = self.cluster.backup() else { return };
                let history = self.history.clone();
                self.backup = Some(Backup { records, model: self.model.clone(), history });
            }
            Step::Restore(ref users) => self.restore(users),
            Step::Batch { clock_ms, policy, ref acts } => {
                self.clock_ms = (self.clock_ms + clock_ms).max(0);
                self.date += clock_ms.max(0) as u64;
                self.batch(policies()[policy], acts);
            }
            Step::Split { user, steps, users, part_bytes } => {
                self.cluster.begin_split(&user_id(USERS[user]));
                (0..steps).for_each(|_| self.advance_split(users, part_bytes));
            }
            Step::Sweep { parts } => {
                if self.cluster.sweep(parts) {
                    let is_splitting = self.cluster.is_splitting();
                    self.outcomes
                        .push(format!("a sweep is unfinished, in a split: {is_splitting}"));
                }
            }
            Step::Crash => self.cluster.crash(),
            Step::Late { back } => self.cluster.send_again(back),
        }
        self.history.time_never_falls(self.cluster.states().next().unwrap());
        self.cluster.states().for_each(|state| invariants::check_records(state, &self.bounds));
        for (name, _) in self.model.users.iter().filter(|(_, user)| !user.has_account()) {
            self.cluster.states().for_each(|state| invariants::name_is_in_no_record(state, name));
        }
        self.compare_used_keys();
        self.compare_answers();
        self.compare_counts();
    }

    /// A user has a record for each key that must not enter a pool, and for no other.
    fn compare_used_keys(&self) {
        for (name, user) in &self.model.users {
            let Some(owner) = self.cluster.owner(name) else { continue };
            let one_time = &user.waiting() | &user.handed_out;
            let one_time = one_time.iter().map(|key| (digest::prekey(&key.0), Role::OneTime));
            let reusable = user.reusable.iter().map(|key| (digest::prekey(&key.0), Role::Reusable));

            let stored = invariants::used_keys(self.cluster.states().nth(owner).unwrap(), name);
            assert_eq!(stored, one_time.chain(reusable).collect(), "not the model's used keys");
        }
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
        // The leader's wall clock is up to 27 s behind or 3 s ahead.
        let wall = TimestampMs(self.date - 27_000 + self.date * 7919 % 30_000);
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
            expected.push(outcome);
            self.commands.push(command.clone());
            commands.push(command);
        }
        let (_, bytes) =
            entry::Commands::new(commands).unwrap().encode(time, wall, policy, self.model.version);
        let batch = entry::decode(&bytes).unwrap();

        let users = self.model.users.values_mut();
        let events = BTreeSet::from_iter(users.flat_map(|user| user.events.drain(..)));
        if !events.contains(super::model::DROPS_OWN_KEY) {
            self.cluster.check_retries(&batch);
        }
        self.outcomes.extend(events.into_iter().map(str::to_owned));

        let all = batch.commands.iter().zip(self.cluster.serve(&batch)).zip(expected);
        for ((command, outcome), expected) in all {
            assert_eq!(outcome, expected, "outcome (left) is not the model's, of {command:?}");
            let Some(outcome) = outcome else {
                self.outcomes.push("the user is on the way".to_owned());
                continue;
            };
            self.outcomes.push(format!("{outcome:?}"));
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
        let Some(Backup { records, model, history }) = &self.backup else { return };
        self.date += 1000;
        let epoch = Epoch(self.date);
        self.model = model.restored(epoch);
        self.history = history.restored();
        self.retries = Retries::default();
        let split_at: Vec<_> = split_at.iter().map(|user| user_id(USERS[*user])).collect();
        self.cluster.version = self.model.version;
        self.cluster.restore(records, epoch, &split_at);
        self.outcomes.push(format!("a restore into {} shards", self.cluster.len()));
        if records.iter().any(|(key, _)| Kind::of(key) == Some(Kind::Unswept)) {
            self.outcomes.push("a restore before a sweep".to_owned());
        }
    }

    /// Finishes the running split, sweeps, and lets all retries expire. Then every record must
    /// belong to an account.
    fn end(&mut self) {
        while self.cluster.is_splitting() {
            self.advance_split(1, PART_BYTES);
        }
        // The first sweep may have begun before the last erasure.
        self.cluster.sweep(usize::MAX);
        self.cluster.sweep(usize::MAX);

        self.clock_ms = self.model.time as i64;
        self.step(&Step::Batch { clock_ms: 1_000_000, policy: 0, acts: Vec::new() });
        self.cluster.restart();
        for state in self.cluster.states() {
            assert_eq!(query::log_time(state).unwrap().1, None, "a retry does not expire");
            assert!(!crate::sweep::is_due(state).unwrap(), "a sweep does not end");
            invariants::every_record_is_well_formed(state);
        }
    }

    fn compare_answers(&self) {
        for user in USERS.map(user_id) {
            let mut queries = vec![
                Query::User { user: user.clone() },
                Query::CountedUser { user: user.clone(), now: UnixSeconds(0) },
                Query::AccessKey { user: user.clone() },
                Query::Peek { user: user.clone(), devices: None },
            ];
            for device in (1..=DEVICES).map(device_id) {
                let devices = Some(vec![device]);
                queries.push(Query::Peek { user: user.clone(), devices });
                for list in [Listing::NOTHING, Listing::ALL] {
                    let now = UnixSeconds(0);
                    queries.push(Query::Summary { user: user.clone(), device, now, list });
                }
            }
            for query in queries {
                let Some(answer) = self.cluster.answer(&query) else { continue };
                assert_eq!(answer, self.model.answer(&query), "not the model's, of {query:?}");
            }
        }
    }
}

/// With and without limits.
fn policies() -> [Policy; 4] {
    let policy = |retry_window_ms, caller: (u32, u64)| Policy {
        retry_window_ms,
        account_key_reset_wait_ms: 1_500,
        device_expiry_ms: if retry_window_ms == 2_000 { 20_000 } else { 0 },
        per_caller: BucketPolicy { capacity: caller.0, refill_ms: caller.1 },
    };
    [
        policy(5_000, (0, 0)),
        policy(5_000, (3, 2_000)),
        policy(2_000, (1, 3_200)),
        policy(20_000, (9, 400)),
    ]
}

fn user_id(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

/// Every run must produce each of these outcomes.
const EXPECTED_OUTCOMES: &str = "\
    Published, DeviceRemoved, DeviceListPut, Fetched, Issued, Exhausted, Withheld, repeated: true, \
    UnknownUser, UnknownDevice, TooManyDevices, DevicesExpired, PoolFull, what: Devices, \
    DeviceListOutOfOrder, DeviceListBrokenChain, AccountKeyMismatch, IdempotencyKeyReused, \
    withheld: true, withheld: false, a restore before a sweep, EpochMismatch, valid_from: Some, \
    SignerMismatch, BothKeysChanged, TokenRequired, FirstListByNewerDevice, RemovalNotAllowed, \
    KeyOfErasedUser, AccessKeyPut, WrongAccessKey, DeviceNotListed, OneTimePreKeyReused, \
    IdOfLastResort, IdentityKeyChanged, IncompleteInstallation, ImportOfExistingDevice, \
    ImportOfFormerDevice, ImportOfErasedUser, AccountSigns, AccountUsesTokens, DeviceWasRemoved, \
    event: Restore, event: Removal, event: Installation, event: AccessKey, part: SignedPreKey, \
    part: LastResort, part: OneTimePreKeys, part: OneTimePreKey {, a device is evicted, \
    an id is reclaimed, an id is overwritten, a handed-out key is skipped, a sweep is unfinished, \
    event: PreKeys, event: Owner, ErasureOfEarlierOwner, ErasureNeedsTime, \
    a handed-out key is forgotten";

/// Every run with splits must produce each of these.
const EXPECTED_WITH_SPLITS: &str = "\
    Published, DeviceRemoved, DeviceListPut, Issued, Exhausted, Withheld, MlKem1024, KeyPackage, \
    a first upload is only remembered, EpochMismatch, a split after a restore, a restore into 2 shards, a retry moves to shard 1, \
    a retry moves to shard 3, on the way, KeyOfErasedUser, AccessKeyPut, WrongAccessKey, \
    event: Removal, a handed-out key is skipped, in a split: true";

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
    let upgrade = prop_oneof![2 => Just(0), 1 => 0..90usize];
    let histories = (start(), vec(step, 1..60), upgrade);
    // Some outcomes are rare enough to be missing from one round by chance.
    for _ in 0..24 {
        let mut runner = TestRunner::new_with_rng(config.clone(), seeded.new_rng());
        let result = runner.run(&histories, |(start, steps, upgrade)| {
            let mut run = Run::new(splits);
            for (position, step) in start.iter().chain(&steps).enumerate() {
                if position == upgrade {
                    run.model.version = ClusterVersion::SUPPORTED;
                    run.cluster.version = ClusterVersion::SUPPORTED;
                }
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
#[ignore = "slow"]
fn prop_every_outcome_is_the_models_and_every_invariant_holds() {
    check_histories(50, Splits::Never, EXPECTED_OUTCOMES);
}

#[test]
fn prop_every_outcome_is_the_models_while_shards_split() {
    check_histories(24, Splits::Allowed, EXPECTED_WITH_SPLITS);
}
