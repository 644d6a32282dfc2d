//! A backend makes one write after another, and the result must be that of a plain table, which
//! knows no times. The backend's clocks are skewed and may show the same time twice. It repeats a
//! write that is refused as stale, and copies of all its attempts arrive late.
//!
//! Unlike `model`, the table shares no rule of ordering with the state machine.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_types::{
    ByteString, DeviceId, OneTimePreKeyId, PreKeyKind, SignalRegistrationId, TimestampMs,
    UnixSeconds,
    key::{IdentityKey, OneTimePreKey},
};
use proptest::{
    collection::vec,
    prelude::*,
    sample::{Index, select},
    test_runner::{TestCaseResult, TestRunner},
};

use super::shard::*;
use crate::{
    ClusterVersion,
    command::*,
    outcome::{OneTimePreKeyResult, Outcome, Refusal},
    query::{self, Listing, Query, QueryResult},
};

const EC: PreKeyKind = PreKeyKind::X25519;
const KEM: PreKeyKind = PreKeyKind::MlKem1024;
const DEVICES: [u32; 2] = [1, 2];
const HOUR_MS: i64 = 60 * 60 * 1000;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Action {
    /// An app with a new identity key registers.
    Install,
    /// An app keeps its identity key, and registers with a new registration id.
    Reinstall,
    /// An earlier installation registers again.
    Return,
    Refill,
    /// A refill that gives the ids 1 and 2 to new keys.
    Overwrite,
    Replace,
    Rotate,
    RotateLastResort,
    /// An installation that has ended refills, with all that describes it.
    RefillOfEnded,
    Remove,
    Erase,
    Fetch,
    /// An earlier attempt arrives again.
    Copy,
}

#[derive(Clone, Debug)]
struct Step {
    action: Action,
    device: u32,
    /// How far the clock of the instance that takes the request is ahead.
    skew_ms: i64,
    /// That clock shows multiples of this.
    resolution_ms: u64,
    /// Whether a publish has all that describes its device, and a registration replaces the pool.
    is_full: bool,
    which: Index,
}

#[derive(Clone, PartialEq, Debug)]
struct Installation {
    identity_key: IdentityKey,
    registration_id: SignalRegistrationId,
}

/// A device in the table.
#[derive(Clone, PartialEq, Debug)]
struct Row {
    installation: Installation,
    signed_prekey: u32,
    last_resort: Option<u32>,
    pool: BTreeMap<u32, ByteString>,
}

#[derive(Default)]
struct Table {
    rows: BTreeMap<u32, Row>,
    /// Every installation that the name's present owner has had.
    installations: Vec<(u32, Installation)>,
}

impl Table {
    fn publish(&mut self, command: &PublishKeys, installation: &Installation) {
        let device = number_of(command.device);
        let known = self.rows.remove(&device).filter(|row| row.installation == *installation);
        let mut row = known.unwrap_or_else(|| {
            self.installations.push((device, installation.clone()));
            let installation = installation.clone();
            Row { installation, signed_prekey: 0, last_resort: None, pool: BTreeMap::new() }
        });

        row.signed_prekey =
            command.signed_prekey.as_ref().map_or(row.signed_prekey, |new| new.id.0);
        for upload in &command.pools {
            if upload.replace {
                row.pool.clear();
            }
            row.pool.extend(upload.one_time_prekeys.iter().map(|new| (new.id.0, new.key.clone())));
            let last_resort = upload.last_resort.as_ref().map(|new| new.prekey.id.0);
            row.last_resort = last_resort.or(row.last_resort);
        }
        self.rows.insert(device, row);
    }

    /// An installation of `device` that has ended.
    fn ended(&self, device: u32, which: Index) -> Option<Installation> {
        let current = self.rows.get(&device).map(|row| &row.installation);
        let all = self.installations.iter().filter(|(id, _)| *id == device);
        let ended = Vec::from_iter(all.map(|(_, old)| old).filter(|old| Some(*old) != current));
        (!ended.is_empty()).then(|| ended[which.index(ended.len())].clone())
    }
}

/// A request of the backend, without its time.
#[derive(Clone, Debug)]
enum Write {
    Publish(Box<PublishKeys>),
    Remove(u32),
    Erase,
}

struct Run {
    shard: Shard,
    table: Table,
    attempts: Vec<(Write, TimestampMs)>,
    /// The source of new ids and keys.
    counter: u32,
}

impl Run {
    fn step(&mut self, step: &Step) -> TestCaseResult {
        self.shard.time += 300;
        let device = step.device;
        let row = self.table.rows.get(&device).cloned();
        let ended = self.table.ended(device, step.which);

        match (step.action, row, ended) {
            (Action::Copy, ..) if self.attempts.is_empty() => {}
            (Action::Copy, ..) => {
                let (write, time) = step.which.get(&self.attempts).clone();
                self.send(write, time);
            }
            (Action::Fetch, ..) => self.fetch()?,
            (Action::Remove, ..) => {
                self.succeed(&Write::Remove(device), step)?;
                self.table.rows.remove(&device);
            }
            (Action::Erase, ..) => {
                self.succeed(&Write::Erase, step)?;
                self.table = Table::default();
            }
            (Action::RefillOfEnded, _, Some(ended)) => {
                let pools = vec![self.new_keys()];
                let refill = full_publish(device, &ended, 1, pools);
                let outcome = self.write(&Write::Publish(refill.into()), step);
                prop_assert!(
                    matches!(outcome, Outcome::Refused(_)),
                    "an ended installation is back"
                );
                // It was refused for good, so no attempt of it is still on its way.
                self.attempts.pop();
            }
            (Action::Return, _, Some(ended)) => self.register(step, &ended)?,
            (Action::Reinstall, Some(row), _) => {
                let registration_id = SignalRegistrationId(self.next());
                self.register(step, &Installation { registration_id, ..row.installation })?;
            }
            (Action::Install | Action::Return | Action::RefillOfEnded, ..) | (_, None, _) => {
                let mut identity_key = listed(1).identity_key;
                identity_key.key = self.next().to_be_bytes().into();
                let registration_id = SignalRegistrationId(1);
                self.register(step, &Installation { identity_key, registration_id })?;
            }
            (_, Some(row), _) => self.update(step, &row)?,
        }
        self.compare(step)
    }

    fn register(&mut self, step: &Step, installation: &Installation) -> TestCaseResult {
        let pools = vec![PoolUpload { replace: step.is_full, ..self.new_keys() }];
        let mut command = full_publish(step.device, installation, self.next(), pools);
        if step.action != Action::Reinstall {
            command.mode = PublishMode::ReplaceIdentity;
        }
        self.publish(step, command, installation)
    }

    fn update(&mut self, step: &Step, row: &Row) -> TestCaseResult {
        let mut signed_prekey = row.signed_prekey;
        let mut upload = self.new_keys();
        match step.action {
            Action::Overwrite => {
                for (prekey, id) in upload.one_time_prekeys.iter_mut().zip(1..) {
                    prekey.id = OneTimePreKeyId(id);
                }
            }
            Action::Replace => upload.replace = true,
            Action::Rotate => signed_prekey = self.next(),
            Action::RotateLastResort => {
                let last_resort = Some(last_resort(KEM, self.next()));
                upload = PoolUpload { last_resort, ..pool(KEM, []) };
            }
            _ => {}
        }

        let mut command = full_publish(step.device, &row.installation, signed_prekey, vec![upload]);
        if !step.is_full {
            command.mode = PublishMode::Update;
            command.registration_id = None;
            command.signed_prekey.take_if(|_| step.action != Action::Rotate);
        }
        self.publish(step, command, &row.installation)
    }

    fn publish(&mut self, step: &Step, command: PublishKeys, by: &Installation) -> TestCaseResult {
        self.table.publish(&command, by);
        self.succeed(&Write::Publish(command.into()), step)
    }

    fn succeed(&mut self, write: &Write, step: &Step) -> TestCaseResult {
        let outcome = self.write(write, step);
        prop_assert!(!matches!(outcome, Outcome::Refused(_)), "{:?} gets {outcome:?}", step.action);
        Ok(())
    }

    /// Sends a new write, and repeats it once if it is refused as stale.
    fn write(&mut self, write: &Write, step: &Step) -> Outcome {
        let shown = (WALL_AHEAD + self.shard.time).saturating_add_signed(step.skew_ms);
        let time = TimestampMs(shown - shown % step.resolution_ms);
        self.attempts.push((write.clone(), time));

        match self.send(write.clone(), time) {
            Outcome::Refused(Refusal::StaleWrite { earliest, .. }) => {
                self.attempts.push((write.clone(), earliest));
                self.send(write.clone(), earliest)
            }
            outcome => outcome,
        }
    }

    /// Applies the command that a node makes of one attempt.
    fn send(&mut self, write: Write, time: TimestampMs) -> Outcome {
        let command = match write {
            Write::Publish(mut publish) => {
                let device = self.shard.summary(number_of(publish.device));
                if let Some(stored) = device.filter(|_| publish.mode == PublishMode::Update) {
                    publish.identity_key = stored.identity_key;
                }
                PublishKeys { time, ..*publish }.into()
            }
            Write::Remove(device) => {
                let by = Credentials { signer: None, token: Token::Backend };
                RemoveDevice { time, ..removal(device, by) }.into()
            }
            Write::Erase => match erase(&self.next().to_string()) {
                Command::Erase(erase) if self.shard.version > ClusterVersion::FIRST => {
                    Command::EraseAt(erase, time)
                }
                without_time => without_time,
            },
        };
        self.shard.apply(command)
    }

    fn fetch(&mut self) -> TestCaseResult {
        let key = self.next().to_string();
        let Outcome::Fetched(fetched) = self.shard.apply(fetch("alice", &key)) else {
            return Ok(());
        };

        for bundle in fetched.bundles {
            let pool = &mut self.table.rows.get_mut(&number_of(bundle.device)).unwrap().pool;
            if let OneTimePreKeyResult::Issued(OneTimePreKey { id, key, .. }) =
                &bundle.one_time_prekeys[0].1
            {
                prop_assert_eq!(pool.remove(&id.0), Some(key.clone()), "not the table's key");
            }
        }
        Ok(())
    }

    fn compare(&self, step: &Step) -> TestCaseResult {
        for device in DEVICES {
            let now = UnixSeconds(0);
            let query = Query::Summary {
                user: user(),
                device: DeviceId(device).into(),
                now,
                list: Listing::ALL,
            };
            let Ok(QueryResult::Summary(summary)) = query::answer(&self.shard.state, &query) else {
                unreachable!()
            };

            let stored = summary.map(|summary| {
                let pool = |kind| summary.pools.iter().find(|pool| pool.kind == kind);
                let ranges = pool(EC).unwrap().ids.clone().unwrap();
                let ids = BTreeSet::from_iter(ranges.iter().flat_map(|(from, to)| from.0..=to.0));
                let last_resort = pool(KEM).map(|pool| pool.last_resort.unwrap().0);
                let registration_id = summary.registration_id.unwrap();
                let installation =
                    Installation { identity_key: summary.identity_key.clone(), registration_id };
                (installation, summary.signed_prekey.unwrap().0, last_resort, ids)
            });
            let expected = self.table.rows.get(&device).cloned().map(|row| {
                let ids = row.pool.into_keys().collect();
                (row.installation, row.signed_prekey, row.last_resort, ids)
            });
            prop_assert_eq!(stored, expected, "{:?} differs from the table", step.action);
        }
        Ok(())
    }

    fn new_keys(&mut self) -> PoolUpload {
        pool(EC, [self.next(), self.next()])
    }

    fn next(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }
}

/// A publish with all that describes its device.
fn full_publish(
    device: u32,
    installation: &Installation,
    signed_prekey: u32,
    pools: Vec<PoolUpload>,
) -> PublishKeys {
    PublishKeys {
        identity_key: installation.identity_key.clone(),
        registration_id: Some(installation.registration_id),
        signed_prekey: Some(undated(signed_prekey)),
        ..publish(device, pools)
    }
}

/// What the backend does, and what its clocks show.
struct Backend {
    actions: &'static [Action],
    skews_ms: &'static [i64],
    resolutions_ms: &'static [u64],
}

impl Backend {
    /// Returns the first difference from the table under the rules of `version`.
    fn compare(&self, version: ClusterVersion, mut runner: TestRunner) -> Result<(), String> {
        let clock = (select(self.skews_ms), select(self.resolutions_ms));
        let step = (select(self.actions), select(&DEVICES[..]), clock, any::<(bool, Index)>());
        let step = step.prop_map(|(action, device, (skew_ms, resolution_ms), (is_full, which))| {
            Step { action, device, skew_ms, resolution_ms, is_full, which }
        });

        let result = runner.run(&vec(step, 1..50), |steps| {
            let shard = Shard { version, ..Shard::new() };
            let mut run = Run { shard, table: Table::default(), attempts: Vec::new(), counter: 10 };
            steps.iter().try_for_each(|step| run.step(step))
        });
        result.map_err(|error| error.to_string())
    }
}

#[test]
fn prop_writes_have_the_effect_that_they_have_on_a_table() {
    use Action::*;
    let backend = Backend {
        actions: &[
            Install,
            Reinstall,
            Return,
            Refill,
            Refill,
            Overwrite,
            Overwrite,
            Replace,
            Replace,
            Rotate,
            RotateLastResort,
            RefillOfEnded,
            Remove,
            Erase,
            Fetch,
            Fetch,
            Fetch,
            Copy,
            Copy,
            Copy,
            Copy,
            Copy,
            Copy,
        ],
        skews_ms: &[0, 0, 0, -2_000, 2_000, 50_000, -3 * HOUR_MS],
        resolutions_ms: &[1, 1000],
    };

    let runner = TestRunner::new(ProptestConfig::with_cases(200));
    if let Err(difference) = backend.compare(ClusterVersion::SUPPORTED, runner) {
        panic!("{difference}");
    }
}

#[test]
fn the_table_shows_what_the_first_cluster_version_gets_wrong() {
    use Action::*;
    let difference = |actions, skews_ms, resolutions_ms| {
        let backend = Backend { actions, skews_ms, resolutions_ms };
        backend.compare(ClusterVersion::FIRST, TestRunner::deterministic()).unwrap_err()
    };

    let skewed = difference(&[Refill, Replace], &[0, -2_000], &[1]);
    assert!(skewed.contains("differs from the table"), "{skewed}");
    let tied = difference(&[Refill, Replace], &[0], &[1000]);
    assert!(tied.contains("Replace differs from the table"), "{tied}");
    let revived = difference(&[Remove, RefillOfEnded], &[0], &[1]);
    assert!(revived.contains("an ended installation is back"), "{revived}");
    let erased_twice = difference(&[Install, Erase, Copy], &[0], &[1]);
    assert!(erased_twice.contains("Copy differs from the table"), "{erased_twice}");
}
