//! CPU time of a replica to apply and commit a batch of fetches, by the number of them.
//!
//! As in the long run, a fetch is forgotten for each new one. Flushes to the state engine
//! are included, its own threads are not.
//!
//! Run it with `cargo bench -p oncekey-bench --features criterion --bench apply`.
#![expect(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::time::Duration;

use criterion::{BenchmarkId, Criterion, Throughput};
use oncekey_state_machine::{
    BundleMode, Checksum, IdempotencyIndex, apply_next,
    command::{Batch, Caller, Command, Devices, Fetch, Policy, PublishKeys},
    outcome::Outcome,
    state::{ReadFault, StateRead},
};
use oncekey_storage::state::{EngineKind, ShardReader, ShardStore, StateEngine};
use oncekey_types::{
    CallerId, DeviceId, IdempotencyKey, LogIndex, PreKeyKind, ShardId, TimestampMs, UserId,
};
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

const BATCH_SIZES: [u32; 3] = [1, 16, 128];
/// Fetches that are remembered. Log time is the number of fetches.
const REMEMBERED: u32 = 50_000;
const USERS: u32 = 1024;
const KEYS_PER_USER: u32 = 200;
/// Fetches until there are new users, because servers withhold the last quarter of a pool.
const FETCHES: u32 = USERS * KEYS_PER_USER / 4 * 3;

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    for (name, is_leader) in [("leader", true), ("follower", false)] {
        let mut group = criterion.benchmark_group(name);
        for size in BATCH_SIZES {
            let mut replica = None;
            group.throughput(Throughput::Elements(size.into()));
            group.bench_function(BenchmarkId::from_parameter(size), |bencher| {
                let replica = replica.get_or_insert_with(|| Replica::new(is_leader, size));
                bencher.iter_custom(|batches| (0..batches).map(|_| replica.fetch(size)).sum());
            });
        }
        group.finish();
    }
    criterion.final_summary();
}

struct Replica {
    shard: ShardStore,
    idempotency_index: IdempotencyIndex,
    checksum: Checksum,
    is_leader: bool,
    fetches: u32,
    _dir: TempDir,
}

impl Replica {
    fn new(is_leader: bool, size: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let engine = StateEngine::open(dir.path(), EngineKind::Fjall, 64 << 20).unwrap();
        let shard = engine.shard(ShardId(0)).unwrap();
        let idempotency_index = IdempotencyIndex::default();
        let mut replica = Self {
            shard,
            idempotency_index,
            checksum: Checksum::default(),
            is_leader,
            fetches: 0,
            _dir: dir,
        };
        while replica.fetches < REMEMBERED {
            replica.fetch(size);
        }
        replica
    }

    /// Fetches one key of each of the next users.
    fn fetch(&mut self, size: u32) -> Duration {
        if self.fetches.is_multiple_of(FETCHES) {
            for place in 0..USERS {
                let user = user_id(self.fetches + place);
                let publish = PublishKeys::sample(user, DeviceId(1), 1..=KEYS_PER_USER);
                self.apply(vec![publish.into()]);
            }
        }
        let numbers = self.fetches..self.fetches + size;
        self.fetches += size;
        self.apply(numbers.map(fetch).collect())
    }

    fn apply(&mut self, commands: Vec<Command>) -> Duration {
        let time = TimestampMs(self.fetches.into());
        let policy = Policy { retry_window_ms: REMEMBERED.into(), ..Policy::default() };
        let batch = Batch { time, wall: time, policy, version: Default::default(), commands };
        let index = LogIndex(self.fetches.into());
        let began = cpu_time();
        let records = Records(self.shard.read());
        let idempotency_index = &mut self.idempotency_index;
        let mode = if self.is_leader { BundleMode::Build } else { BundleMode::SKIP };
        let applied = apply_next(&records, index, &batch, idempotency_index, mode).unwrap();
        self.checksum.update(&records, &applied.changes).unwrap();
        drop(records);
        self.shard.commit(&applied.changes.0, &[]).unwrap();
        if self.shard.is_flush_due() {
            self.shard.flush().unwrap();
        }
        let took = cpu_time() - began;
        let refused =
            applied.outcomes.iter().find(|outcome| matches!(outcome, Outcome::Refused(_)));
        assert_eq!(refused, None, "a benchmark would measure this");
        took
    }
}

/// Of this thread.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

struct Records<'a>(ShardReader<'a>);

impl StateRead for Records<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadFault> {
        self.0.get(key).map_err(|error| ReadFault(error.into()))
    }

    fn get_with<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, ReadFault> {
        self.0.get_with(key, read).map_err(|error| ReadFault(error.into()))
    }
}

/// Each fetch of a user has another caller, because rate limits are per caller.
fn fetch(number: u32) -> Command {
    Command::Fetch(Fetch {
        user: user_id(number),
        devices: Devices::All,
        kinds: vec![PreKeyKind::X25519],
        caller: Caller::Identified(
            CallerId::new(format!("caller-{}", number % FETCHES / USERS)).unwrap(),
        ),
        idempotency_key: IdempotencyKey::new(format!("request-{number}")).unwrap(),
        is_one_of_many: false,
        require_one_time_prekey: false,
    })
}

/// The user of a fetch.
fn user_id(number: u32) -> UserId {
    UserId::new(format!("user-{}-{}", number / FETCHES, number % USERS)).unwrap()
}
