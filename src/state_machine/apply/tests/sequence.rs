//! Random histories: outcomes and answers must equal the model's, invariants must hold after every
//! batch, and snapshots must not change the state.

mod senders;
mod steps;

use std::{cell::RefCell, collections::BTreeMap};

use oncekey_types::{
    BackupId, ByteString, CallerId, DeviceId, Epoch, IdempotencyKey, LogIndex, PreKeyKind,
    RegistrationId, Seq, TimestampMs, UnixSeconds, UserId,
    key::{self, OneTimePreKey, SignedPreKey},
};
use proptest::{collection::vec, option, prelude::*, test_runner::TestRunner};

use self::senders::{Holder, Sender, holder, sender, start};
use self::steps::*;
use super::{
    invariants::{self, History, chunks, through_snapshot},
    model::{self, Model},
    retries::Retries,
    shard::as_listed,
};
use crate::{
    apply,
    apply::{Bounds, IdempotencyIndex, apply_within},
    codec::entry,
    command::*,
    outcome::{Outcome, Restored},
    query::{self, Query},
    snapshot::{self, Content, state_digest},
    state::MemoryState,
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
};

const USERS: [&str; 2] = ["ann", "bob"];
const DEVICES: u32 = 3;
const KINDS: [PreKeyKind; 2] = [PreKeyKind::X25519, PreKeyKind::KeyPackage(1)];
const BASE_MS: i64 = 1_000_000;

/// The state, a copy of it that never goes through a snapshot, and the model.
struct Run {
    model: Model,
    state: MemoryState,
    /// The index of `state`. That of `twin` is rebuilt for each batch.
    idempotency_index: IdempotencyIndex,
    twin: MemoryState,
    history: History,
    retries: Retries,
    commands: Vec<Command>,
    /// Every outcome as text.
    outcomes: Vec<String>,
    clock_ms: i64,
    index: u64,
    backup: Option<Backup>,
    /// Highest one-time prekey id that each device has created.
    made: BTreeMap<(usize, u32), u32>,
    /// The same at the last restore.
    made_before: BTreeMap<(usize, u32), u32>,
    /// Counter for unique tags, hashes and signed prekeys.
    fresh: u64,
}

struct Backup {
    chunks: Vec<Vec<u8>>,
    model: Model,
}

impl Run {
    fn new() -> Self {
        Self {
            model: Model::new(BOUNDS),
            state: MemoryState::default(),
            idempotency_index: IdempotencyIndex::default(),
            twin: MemoryState::default(),
            history: History::default(),
            retries: Retries::default(),
            commands: Vec::new(),
            outcomes: Vec::new(),
            clock_ms: BASE_MS,
            index: 0,
            backup: None,
            made: BTreeMap::new(),
            made_before: BTreeMap::new(),
            fresh: 0,
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Snapshot => {
                self.state = through_snapshot(&self.state);
                self.idempotency_index = IdempotencyIndex::of(&self.state).unwrap();
            }
            Step::Backup => {
                let chunks = chunks(&self.state, Content::Backup);
                self.backup = Some(Backup { chunks, model: self.model.clone() });
            }
            Step::Restore => self.restore(),
            Step::Batch { clock_ms, policy, acts } => {
                self.clock_ms = (self.clock_ms + clock_ms).max(0);
                self.batch(policies()[*policy], acts);
            }
        }
        let digests = [&self.state, &self.twin].map(|state| state_digest(state).unwrap());
        assert_eq!(digests[0], digests[1], "the snapshot lost or changed something");
        if self.index > 0 {
            invariants::check(&mut self.history, &self.state, &BOUNDS);
        }
        self.compare_answers();
    }

    fn batch(&mut self, policy: Policy, acts: &[Act]) {
        self.index += 1;
        let (index, time) = (LogIndex(self.index), TimestampMs(self.clock_ms as u64));
        // As unreliable as wall clocks are.
        let wall = TimestampMs(time.0.wrapping_mul(7) % 1_000_003);
        self.model.tick(time.0, wall);
        let mut expected = Vec::new();
        let mut commands = Vec::new();
        for act in acts {
            let Some(command) = self.command(act) else { continue };
            let outcome = self.model.apply(index, &policy, &command);
            expected.push((outcome, self.model.displaced.take()));
            self.commands.push(command.clone());
            commands.push(command);
        }
        let (_, bytes) = entry::Commands::new(commands).unwrap().encode(time, wall, policy);
        let batch = entry::decode(&bytes).unwrap();
        let idempotency_index = &mut self.idempotency_index;
        let applied =
            apply_within(&self.state, index, &batch, &BOUNDS, idempotency_index, true).unwrap();
        assert_eq!(applied.outcomes.len(), expected.len());
        let all = batch.commands.iter().zip(&applied.outcomes).zip(&expected);
        for ((command, outcome), (expected, displaced)) in all {
            assert_eq!(outcome, expected, "outcome (left) is not the model's, of {command:?}");
            self.history.record(command, outcome);
            self.retries.check(command, outcome, (applied.time, &policy));
            self.outcomes.push(format!("{outcome:?}, displaced: {displaced:?}"));
        }
        self.retries.end_batch(BOUNDS.idempotent_fetches);
        let rebuilt = &mut IdempotencyIndex::of(&self.twin).unwrap();
        let followed = apply_within(&self.twin, index, &batch, &BOUNDS, rebuilt, false).unwrap();
        self.twin.commit(followed.changes);
        self.state.commit(applied.changes);
    }

    fn restore(&mut self) {
        let Some(Backup { chunks, model }) = &self.backup else { return };
        let epoch = Epoch(self.model.epoch.0 + 1_000_000_000);
        self.model = model.restored(epoch);
        self.history.restored();
        self.retries = Retries::default();
        self.made_before = self.made.clone();
        (self.state, self.twin, self.idempotency_index) = Default::default();
        let mut reader = snapshot::Reader::of(Content::Backup);
        let mut steps = vec![RestoreStep::Begin(None)];
        for chunk in chunks {
            let record = |(key, value)| RawRecord { key, value };
            let records = reader.push(chunk).unwrap().into_iter().map(record).collect();
            // Each step is idempotent.
            steps.extend(vec![RestoreStep::Put(records); 2]);
        }
        reader.finish().unwrap();
        steps.push(RestoreStep::End);
        for step in steps {
            self.index += 1;
            let is_done = step == RestoreStep::End;
            let restore = Restore { backup: BackupId([7; 16]), epoch, step };
            let batch = Batch {
                time: TimestampMs(0),
                wall: TimestampMs(0),
                policy: Policy::default(),
                commands: vec![Command::Restore(restore)],
            };
            for state in [&mut self.state, &mut self.twin] {
                let applied = apply(state, LogIndex(self.index), &batch).unwrap();
                let restored = Restored { epoch, signature: None, is_done };
                assert_eq!(applied.outcomes, [Outcome::Restored(restored)]);
                state.commit(applied.changes);
            }
        }
        self.outcomes.push("a restore".to_owned());
    }

    fn compare_answers(&self) {
        for user in USERS.map(user_id) {
            let mut queries = vec![
                Query::User { user: user.clone() },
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
                let answer = query::answer(&self.state, &query).unwrap();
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
                    signed_prekey: self.signed_prekey(current + id_step),
                    epoch: self.model.epoch,
                })
            }
            Act::Add { owner, seq, kind, keys, last_resort } => {
                let mut one_time_prekeys = self.keys(*owner, keys);
                Command::AddOneTimePreKeys(AddOneTimePreKeys {
                    user: user_id(USERS[owner.0]),
                    device: DeviceId(owner.1),
                    tag: self.tag(*owner, seq),
                    registration: self.registration(*owner),
                    kind: KINDS[*kind],
                    last_resort: one_time_prekeys.pop_if(|_| *last_resort).map(|prekey| {
                        LastResort { kind: KINDS[*kind], prekey, expires: UnixSeconds(1) }
                    }),
                    one_time_prekeys,
                    expires: Vec::new(),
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
            Act::PutList { user, list, members, by } => Command::PutDeviceList(PutDeviceList {
                user: user_id(USERS[*user]),
                list: self.list(*user, list, *members),
                by: self.credentials((*user, 1), by, None),
            }),
            Act::Fetch { user, devices, kinds, caller, idempotency_key, require } => {
                Command::Fetch(Fetch {
                    user: user_id(USERS[*user]),
                    devices: devices.as_ref().map(|d| d.iter().copied().map(DeviceId).collect()),
                    kinds: kinds.clone(),
                    caller: CallerId::new(format!("caller-{caller}")).unwrap(),
                    idempotency_key: IdempotencyKey::new(format!("request-{idempotency_key}"))
                        .unwrap(),
                    is_one_of_many: idempotency_key % 3 == 0,
                    require_one_time_prekey: *require,
                })
            }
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
        let mut register = Register {
            tag: WriteTag { seq: Seq(seq), digest: self.fresh() },
            one_time_prekeys: self.keys(owner, keys),
            epoch: self.model.epoch,
            ..Register::sample(user_id(USERS[owner.0]), DeviceId(owner.1), [])
        };
        register.info.identity_key.key = identity_key(owner.1);
        register.info.signed_prekey = Some(self.signed_prekey(1));
        holder.give_keys(&mut register);
        let mut device_list = list.map(|list| self.list(owner.0, list, seq as u8));
        let listed = Some(as_listed(&register)).filter(|it| !it.authentication_key.0.is_empty());
        device_list.iter_mut().for_each(|list| list.devices.extend(listed.clone()));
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
            Command::Fetch(command) => return command.is_one_of_many ^= true,
            _ => return,
        };
        let user = USERS.iter().position(|name| *name == owner.0.as_str()).unwrap();
        *tag = self.tag((user, owner.1.0), &Seqs::Next);
    }

    /// The same id always has the same key, so that a duplicate is detected.
    fn keys(&mut self, owner: (usize, u32), keys: &Keys) -> Vec<OneTimePreKey> {
        let user = self.model.users.get(&user_id(USERS[owner.0]));
        let highest = self.device(owner).and_then(|device| device.highest);
        let removed = user.and_then(|user| user.removed.get(&identity_key(owner.1).0));
        let removed = removed.and_then(|(highest, _)| *highest);
        let highest = highest.max(removed);
        let made = self.made.get(&owner).copied();
        let highest = highest.map_or(10, |id| id.0).max(made.unwrap_or(0));
        let before = self.made_before.get(&owner).copied().unwrap_or(0);
        let mut id = highest.saturating_add_signed(keys.first.into()).max(before + 1);
        let mut ids = Vec::new();
        for step in &keys.steps {
            ids.push(id);
            id += u32::from(*step);
        }
        self.made.insert(owner, made.max(ids.last().copied()).unwrap_or(0));
        let mut made = OneTimePreKey::samples(owner.1, ids);
        // Nobody knows the keys from before a restore.
        if let Some(last) = made.last_mut().filter(|last| keys.reused && last.id.0 > before + 2) {
            last.key = OneTimePreKey::samples(owner.1, [last.id.0 - 2]).remove(0).key;
        }
        made
    }

    fn list(&mut self, user: usize, list: &List, members: u8) -> DeviceList {
        let hash = self.fresh();
        let lists = self.model.users.get(&user_id(USERS[user])).map(|user| user.lists.as_slice());
        let last = lists.and_then(|lists| lists.last());
        let mut next = DeviceList {
            signed: key::DeviceList {
                account_key: last.map_or([1; 32].into(), |list| list.signed.account_key.clone()),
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

    fn signed_prekey(&mut self, id: u32) -> SignedPreKey {
        let key = ByteString(self.fresh().to_vec());
        SignedPreKey { key, ..SignedPreKey::sample(id) }
    }

    fn device(&self, owner: (usize, u32)) -> Option<&model::Device> {
        let user = self.model.users.get(&user_id(USERS[owner.0]))?;
        user.devices.get(&DeviceId(owner.1))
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
        start_over_wait_ms: 1_500,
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

/// A device has the same identity key at each registration.
fn identity_key(device: u32) -> ByteString {
    ByteString(vec![device as u8; 32])
}

fn user_id(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

/// Every run must produce each of these outcomes.
const EXPECTED_OUTCOMES: &str = "\
    Registered, SignedPreKeyReplaced, OneTimePreKeysAdded, DeviceRemoved, DeviceListPut, \
    Fetched, Issued, Exhausted, Withheld, repeated: true, UnknownUser, UnknownDevice, \
    TooManyDevices, displaced: Some, StaleSeq, SignedPreKeyIdNotGrowing, \
    OneTimePreKeyIdsNotGrowing, OneTimePreKeysReused, PoolFull, what: OneTimePreKeys, \
    what: Devices, DeviceListOutOfOrder, DeviceListBrokenChain, DeviceListOtherAccount, \
    IdempotencyKeyReused, withheld: true, withheld: false, registration: RegistrationId(3), \
    a restore, OtherEpoch, valid_from: Some, AccountSigns, AccountUsesTokens, OtherSigner, \
    BothKeysChanged, TokenRequired, FirstListByNewerDevice, RemovalNotAllowed";

#[test]
fn every_outcome_is_the_models_and_every_invariant_holds() {
    let config = ProptestConfig {
        cases: 300,
        source_file: Some(file!()),
        test_name: Some(concat!(module_path!(), "::every_outcome")),
        ..ProptestConfig::default()
    };
    let seen = RefCell::new(BTreeMap::<&str, u32>::new());
    let result = TestRunner::new(config).run(&(start(), vec(step(), 1..60)), |(start, steps)| {
        let mut run = Run::new();
        for step in start.iter().chain(&steps) {
            run.step(step);
        }
        invariants::every_record_is_well_formed(&run.state);
        for name in EXPECTED_OUTCOMES.split(", ") {
            let times = run.outcomes.iter().filter(|outcome| outcome.contains(name)).count();
            *seen.borrow_mut().entry(name).or_default() += times as u32;
        }
        Ok(())
    });
    if let Err(error) = result {
        panic!("{error}");
    }
    let seen = seen.into_inner();
    assert!(seen.values().all(|times| *times > 0), "an outcome is missing: {seen:?}");
}
