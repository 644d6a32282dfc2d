//! Loads the records for the fetches of an entry into the cache, while the entry is being
//! replicated.
//!
//! The apply thread reads one record after the other, so each disk read delays all commands of the
//! shard. Reading ahead does the same reads earlier, and on several threads.
//!
//! When the records are in memory anyway, that only wastes CPU time. So the leader keeps a balance,
//! the *excess time*: slow reads and slowly applied entries add to it, and quickly applied entries
//! subtract from it. It reads ahead only while the balance is above zero.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use oncekey_state_machine::{
    command::{Batch, Command},
    query,
};
use oncekey_storage::state::ShardStore;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use crate::{environment::Blocking, replication::records::Records};

/// A read that takes longer has probably waited for the disk.
const SLOW_READ: Duration = Duration::from_micros(100);
/// Expected time to apply a command whose records are in memory.
const TIME_PER_COMMAND: Duration = Duration::from_micros(30);
/// Expected overhead of applying an entry.
const TIME_PER_ENTRY: Duration = Duration::from_micros(200);
/// Caps the excess time, so that reading ahead stops soon after reads become fast.
const EXCESS_TIME_MAX: Duration = Duration::from_millis(100);

/// Reads ahead for the entries that the leader of one shard proposes.
pub(crate) struct ReadAhead {
    store: ShardStore,
    blocking: Blocking,
    /// Each reader takes a permit.
    disk_reads: Arc<Semaphore>,
    /// Accumulated time of reads and entries above the expected time. Reading ahead is off at zero.
    excess_time: Mutex<Duration>,
}

impl ReadAhead {
    pub(crate) fn new(store: ShardStore, blocking: Blocking, disk_reads: Arc<Semaphore>) -> Self {
        Self { store, blocking, disk_reads, excess_time: Mutex::default() }
    }

    /// Notes how long it `took` to apply an entry with this many `commands`.
    pub(crate) fn note_applied(&self, commands: usize, took: Duration) {
        let commands = u32::try_from(commands).unwrap_or(u32::MAX);
        self.note_time(took, TIME_PER_ENTRY + TIME_PER_COMMAND * commands);
    }

    fn note_time(&self, took: Duration, expected: Duration) {
        let mut excess_time = self.excess_time.lock();
        *excess_time = (*excess_time + took).saturating_sub(expected).min(EXCESS_TIME_MAX);
    }

    /// If there is excess time, reads ahead in the background, until that is done or `batch` is
    /// dropped.
    pub(crate) fn start_if_slow(self: &Arc<Self>, batch: &Arc<Batch>) {
        let is_slow = !self.excess_time.lock().is_zero();
        if is_slow && batch.commands.iter().any(|command| matches!(command, Command::Fetch(_))) {
            self.spawn_reader(&Arc::downgrade(batch), &Arc::default());
        }
    }

    /// Starts a reader for `batch`, unless all permits for disk reads are taken. The readers of a
    /// batch share `next`, the position of the first command that none of them has taken.
    fn spawn_reader(self: &Arc<Self>, batch: &Weak<Batch>, next: &Arc<AtomicUsize>) {
        let Ok(permit) = Arc::clone(&self.disk_reads).try_acquire_owned() else { return };
        let read_ahead = Arc::clone(self);
        let batch = Weak::clone(batch);
        let next = Arc::clone(next);
        self.blocking.spawn(move || {
            let _permit = permit;
            read_ahead.read(&batch, &next);
        });
    }

    /// Reads the records of each fetch in turn, and starts another reader after each slow read.
    fn read(self: &Arc<Self>, batch: &Weak<Batch>, next: &Arc<AtomicUsize>) {
        while let Some(pending) = batch.upgrade() {
            let position = next.fetch_add(1, Ordering::Relaxed);
            let Some(command) = pending.commands.get(position) else { return };
            let Command::Fetch(fetch) = command else { continue };

            // The read lock blocks the apply thread's writes, so it is released after each fetch.
            let reader = self.store.read();
            let began = Instant::now();
            // Errors are ignored here. The apply thread reads the same records, and reports them.
            let _ = query::read_ahead(&Records(&reader), fetch);
            drop(reader);

            let took = began.elapsed();
            if took > SLOW_READ {
                self.note_time(took, Duration::ZERO);
                if next.load(Ordering::Relaxed) < pending.commands.len() {
                    self.spawn_reader(batch, next);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use oncekey_state_machine::{
        IdempotencyIndex,
        command::{Caller, Devices, Fetch, Policy, PublishKeys},
        outcome::Outcome,
    };
    use oncekey_storage::state::{MemoryState, StateEngine};
    use oncekey_types::{
        CallerId, DeviceId, IdempotencyKey, LogIndex, PreKeyKind, ShardId, TimestampMs, UserId,
    };

    use super::*;

    fn batch(command: impl Fn(UserId) -> Command) -> Arc<Batch> {
        let users = ["bob", "carol"].map(|name| UserId::new(name).unwrap());
        let time = TimestampMs(1);
        let commands = users.map(command).into();
        Arc::new(Batch {
            time,
            wall: time,
            policy: Policy::default(),
            version: Default::default(),
            commands,
        })
    }

    fn fetch(user: UserId) -> Command {
        Command::Fetch(Fetch {
            idempotency_key: IdempotencyKey::new(user.as_str()).unwrap(),
            user,
            devices: Devices::All,
            kinds: vec![PreKeyKind::X25519],
            caller: Caller::Identified(CallerId::new("alice").unwrap()),
            is_one_of_many: false,
            require_one_time_prekey: true,
        })
    }

    #[tokio::test]
    async fn after_a_slow_entry_the_next_one_finds_its_records_in_memory() {
        let engine = StateEngine::in_memory(&MemoryState::new(), 1 << 20);
        let store = engine.shard(ShardId(0)).unwrap();
        let registers = batch(|user| PublishKeys::sample(user, DeviceId(1), 1..3).into());
        let applied =
            oncekey_state_machine::apply(&Records(&store.view().unwrap()), LogIndex(1), &registers);
        store.commit(&applied.unwrap().changes.0, b"header").unwrap();
        store.flush().unwrap();
        // Every entry reads this record, so it is in the cache of a running node.
        query::log_time(&Records(&store.read())).unwrap();

        let permit = Arc::new(Semaphore::new(1));
        let ahead = Arc::new(ReadAhead::new(store.clone(), Blocking::Threads, Arc::clone(&permit)));
        let fetches = batch(fetch);
        let apply_from_memory = async |previous_took| {
            ahead.note_applied(1, previous_took);
            ahead.start_if_slow(&fetches);
            drop(permit.acquire().await);
            let cached = store.read_cached().unwrap();
            let idempotency_index = &mut IdempotencyIndex::default();
            oncekey_state_machine::apply_next(
                &Records(&cached),
                LogIndex(2),
                &fetches,
                idempotency_index,
                oncekey_state_machine::BundleMode::Build,
            )
        };
        apply_from_memory(TIME_PER_ENTRY).await.unwrap_err();
        let outcomes = apply_from_memory(Duration::from_millis(1)).await.unwrap().outcomes;
        assert!(matches!(outcomes[..], [Outcome::Fetched(_), Outcome::Fetched(_)]), "{outcomes:?}");
    }
}
