//! openraft's state machine of one group. It applies commands of a shard or of the membership to
//! the records in `oncekey-storage`.
//!
//! The changes of an entry and its log id are committed together, so each entry changes the state
//! exactly once, also after a crash. A single apply is not durable: after a crash the log rebuilds
//! what is missing. So a snapshot is only reported when the state is durable, and the log is never
//! purged ahead of the disk. A fault of the engine or a damaged record ends the node and never
//! becomes an outcome.

use std::{
    io, mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::{Stream, TryStreamExt};
use oncekey_state_machine::{IdempotencyIndex, codec::entry, command::Command, query, split};
use oncekey_storage::{failpoint, state::ShardStore};
use oncekey_types::{HashRange, LogIndex, Split};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine, Snapshot},
};
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinHandle, time::Instant};

use crate::{
    cluster::state::{self, ClusterState},
    environment::{
        Blocking,
        blocking::DedicatedThread,
        fault::{BoxError, FaultSink},
    },
    replication::{
        codec::{self, StateHeader, encode_header},
        log_clock::LogClock,
        metas::ShardMetas,
        metrics::ShardMetrics,
        records::{Records, read_header},
        snapshot::{CLUSTER_STATE_KEY, ShardSnapshot, SnapshotOf},
        types::{Entry, EntryResult, LogId, SnapshotMeta, StoredMembership, TypeConfig},
        watchers::Watchers,
    },
};

/// Approximate maximum size of the entries in one job of the apply thread. A job also ends at the first entry
/// that a client waits for.
const JOB_BYTES: usize = 256 << 10;

/// Receives the state of the membership whenever it changes.
pub(crate) type Published = watch::Sender<Arc<ClusterState>>;

/// What the entries of a group are, and who is notified when they are applied.
#[derive(Clone)]
pub(crate) enum GroupKind {
    /// Batches of commands of a shard.
    Shard(Watchers, Arc<ShardMetas>, Arc<LogClock>),
    /// Changes of the membership.
    Membership(Published),
}

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

pub(crate) struct StateMachine {
    store: ShardStore,
    /// Not contended: the state machine waits while the apply thread has it locked.
    applier: Arc<Mutex<Applier>>,
    thread: DedicatedThread,
    /// The last flush; there is one at a time.
    flush: Option<JoinHandle<()>>,
    blocking: Blocking,
    faults: FaultSink,
    metrics: Arc<ShardMetrics>,
}

/// The part of the state machine that may wait for the disk.
struct Applier {
    store: ShardStore,
    header: StateHeader,
    /// Stays empty in the membership group.
    idempotency_index: IdempotencyIndex,
    metrics: Arc<ShardMetrics>,
    kind: GroupKind,
    /// Whether [`ShardMetas`] has that of this shard.
    is_meta_noted: bool,
    /// A copy of the flag in the header, for tasks that must not wait for the disk.
    is_discarded: Arc<AtomicBool>,
}

impl Applier {
    /// Loads the state at startup or after a snapshot, and notifies all watchers. May take seconds.
    fn load(&mut self) -> Result<(), BoxError> {
        self.header = read_header(&self.store)?;
        self.is_discarded.store(self.header.is_discarded, Ordering::Release);
        if self.header.applied.is_some() {
            self.note_meta()?;
        }
        match &self.kind {
            GroupKind::Shard(watchers, _, clock) => {
                // Through a view, so that this scan does not pollute the record cache.
                self.idempotency_index = IdempotencyIndex::of(&Records(&self.store.view()?))?;
                clock.observe(query::log_time(&Records(&self.store.read()))?.0);
                watchers.wake_range(HashRange::ALL);
            }
            GroupKind::Membership(published) => {
                let record = self.store.read().get(CLUSTER_STATE_KEY)?;
                let state =
                    record.map(|bytes| codec::decode::<ClusterState>(&bytes)).transpose()?;
                published.send_replace(Arc::new(state.unwrap_or_default()));
            }
        }
        Ok(())
    }

    fn note_meta(&mut self) -> Result<(), BoxError> {
        if let GroupKind::Shard(_, metas, _) = &self.kind {
            let meta = query::meta(&Records(&self.store.read()))?;
            metas.record(self.store.id(), (!self.header.is_discarded).then_some(meta));
        }
        self.is_meta_noted = true;
        Ok(())
    }

    fn apply_counted(&mut self, entry: &Entry, is_awaited: bool) -> Result<EntryResult, BoxError> {
        self.metrics.applying.begin();
        let reply = self.apply_entry(entry, is_awaited);
        self.metrics.applying.finish();
        reply
    }

    fn apply_entry(&mut self, entry: &Entry, is_awaited: bool) -> Result<EntryResult, BoxError> {
        if self.header.is_discarded {
            return Err(
                format!("shard {} has an entry for a discarded replica", self.store.id()).into()
            );
        }
        let is_awaited = is_awaited && matches!(entry.payload, EntryPayload::Normal(_));
        let began = Instant::now();
        let mut reply = EntryResult::Outcomes(Vec::new(), None);
        let mut changes = Vec::new();
        let mut commands = Vec::new();
        let mut decided = None;
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => match &self.kind {
                GroupKind::Shard(_, _, clock) => {
                    let batch = entry::decode(&proposal.0)?;
                    let index = LogIndex(entry.log_id.index);
                    let records = self.store.read();
                    let records = Records(&records);
                    let idempotency_index = &mut self.idempotency_index;
                    let applied = oncekey_state_machine::apply_next(
                        &records,
                        index,
                        &batch,
                        idempotency_index,
                        is_awaited,
                    )?;
                    clock.observe(applied.time);
                    if is_awaited {
                        self.metrics.applied(&applied.outcomes, &applied.observations);
                    }
                    reply = EntryResult::Outcomes(applied.outcomes, None);
                    changes = applied.changes.0;
                    commands = batch.commands;
                }
                GroupKind::Membership(published) => {
                    let mut state = ClusterState::clone(&published.borrow());
                    let command = codec::decode(&proposal.0)?;
                    reply = EntryResult::Decided(state::apply(&mut state, command));
                    let record = codec::encode(&state)?;
                    changes.push((CLUSTER_STATE_KEY.to_vec(), Some(record.to_vec())));
                    decided = Some(state);
                }
            },
            EntryPayload::Membership(membership) => {
                self.header.membership =
                    StoredMembership::new(Some(entry.log_id), membership.clone());
                // Every log begins with its members. From this entry on, the target of a split knows that it is one.
                let is_shard = matches!(self.kind, GroupKind::Shard(..));
                if is_shard
                    && self.header.applied.is_none()
                    && let Some(split) = Split::creating(self.store.id())
                {
                    changes = split::new_target(split.range).0;
                }
            }
        }
        self.header.applied = Some(entry.log_id);
        let header = encode_header(&self.header)?;
        self.store.commit(&changes, &header)?;
        let ended = Instant::now();
        self.metrics.node.apply.record_duration(ended - began);
        if let EntryResult::Outcomes(_, times) = &mut reply {
            *times = Some((began, ended));
        }
        self.notify(&commands, decided)?;
        Ok(reply)
    }

    /// Tells other tasks about an applied entry, which had these `commands` or has `decided` this state.
    fn notify(
        &mut self,
        commands: &[Command],
        decided: Option<ClusterState>,
    ) -> Result<(), BoxError> {
        let changes_meta = |command: &Command| {
            matches!(command, Command::Restore(_) | Command::Release(_) | Command::Import(_))
        };
        if !self.is_meta_noted || commands.iter().any(changes_meta) {
            self.note_meta()?;
        }
        match &self.kind {
            GroupKind::Shard(watchers, ..) => {
                watchers.wake(commands.iter().filter_map(Command::user));
                for moving in commands.iter().filter_map(Command::moving_users) {
                    watchers.wake_range(moving);
                }
            }
            GroupKind::Membership(published) => {
                if let Some(state) = decided {
                    published.send_replace(Arc::new(state));
                }
            }
        }
        Ok(())
    }
}

impl StateMachine {
    pub(crate) async fn open(
        store: ShardStore,
        blocking: Blocking,
        faults: FaultSink,
        metrics: Arc<ShardMetrics>,
        kind: GroupKind,
    ) -> Result<Self, io::Error> {
        let applier = Arc::new(Mutex::new(Applier {
            store: store.clone(),
            header: StateHeader::default(),
            idempotency_index: IdempotencyIndex::default(),
            metrics: Arc::clone(&metrics),
            kind,
            is_meta_noted: false,
            is_discarded: Arc::default(),
        }));
        let thread = DedicatedThread::start(&blocking, format!("apply-{}", store.id()))?;
        let machine = Self { store, applier, thread, flush: None, blocking, faults, metrics };
        machine.run_blocking(Applier::load).await?;
        Ok(machine)
    }

    /// A flag that always says whether the replica is discarded.
    pub(crate) fn discarded_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.applier.lock().is_discarded)
    }

    /// Runs `work` on the apply thread. On a busy disk, one read can take longer than other nodes wait for a
    /// heartbeat. An error stops the node.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Applier) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, io::Error> {
        let applier = Arc::clone(&self.applier);
        let result = self.thread.run(move || work(&mut applier.lock())).await?;
        result.map_err(|error| self.faults.raise_io(&*error))
    }

    /// Applies `entries` in order. The `responder` gets the reply of the last one.
    async fn apply_entries(
        &mut self,
        mut entries: Vec<Entry>,
        responder: Option<ApplyResponder<TypeConfig>>,
    ) -> Result<(), io::Error> {
        let Some(last) = entries.pop() else { return Ok(()) };
        let is_awaited = responder.is_some();
        failpoint::BEFORE_APPLY.reach();
        // The job counts as well as each entry, because it may hang before it reaches the first one.
        self.metrics.applying.begin();
        let applying = self.run_blocking(move |applier| {
            for entry in &entries {
                applier.apply_counted(entry, false)?;
            }
            applier.apply_counted(&last, is_awaited)
        });
        let reply = applying.await?;
        self.metrics.applying.finish();
        failpoint::BEFORE_OUTCOME.reach();
        if let Some(responder) = responder {
            responder.send(reply);
        }
        if self.store.is_flush_due() && self.flush.as_ref().is_none_or(JoinHandle::is_finished) {
            self.flush = Some(self.begin_flush());
        }
        Ok(())
    }

    fn header(&self) -> StateHeader {
        self.applier.lock().header.clone()
    }

    /// Writes committed changes to the engine in the background.
    fn begin_flush(&self) -> JoinHandle<()> {
        let (store, faults) = (self.store.clone(), self.faults.clone());
        self.blocking.spawn(move || {
            if let Err(error) = store.flush() {
                faults.raise_io(&error);
            }
        })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = ShardSnapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let StateHeader { applied, membership, .. } = self.header();
        Ok((applied, membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut pending, mut bytes) = (Vec::new(), 0);
        while let Some((entry, responder)) = entries.try_next().await? {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                bytes += proposal.0.len();
            }
            pending.push(entry);
            if responder.is_some() || bytes >= JOB_BYTES {
                self.apply_entries(mem::take(&mut pending), responder).await?;
                bytes = 0;
            }
        }
        self.apply_entries(pending, None).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let Self { store, blocking, faults, .. } = self;
        SnapshotBuilder { store: store.clone(), blocking: blocking.clone(), faults: faults.clone() }
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        snapshot: ShardSnapshot,
    ) -> Result<(), io::Error> {
        failpoint::BEFORE_INSTALL.reach();
        let fetched = snapshot.ok_or_else(|| io::Error::other("a snapshot without a state"))?;
        self.run_blocking(|applier| {
            fetched.install()?;
            applier.load()
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf>, io::Error> {
        // openraft purges the log up to this snapshot, also after a restart, when it has applied
        // the log again and nothing of that is durable yet.
        match self.header().applied {
            None => Ok(None),
            Some(_) => self.get_snapshot_builder().await.build_snapshot().await.map(Some),
        }
    }
}

/// Makes the state durable. The state on disk is its own snapshot; it is only copied when a
/// follower asks for it.
pub(crate) struct SnapshotBuilder {
    store: ShardStore,
    blocking: Blocking,
    faults: FaultSink,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = ShardSnapshot;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf, io::Error> {
        let store = self.store.clone();
        let checkpoint = move || -> Result<StateHeader, BoxError> {
            // Read first, because only what is committed before the checkpoint is certainly durable
            // after it.
            let header = read_header(&store)?;
            failpoint::BEFORE_CHECKPOINT.reach();
            store.checkpoint()?;
            failpoint::AFTER_CHECKPOINT.reach();
            Ok(header)
        };
        let built = self.blocking.run(checkpoint).await.map_err(io::Error::other)?;
        match built {
            Ok(header) => Ok(snapshot_of(header)),
            Err(error) => Err(self.faults.raise_io(&*error)),
        }
    }
}

fn snapshot_of(header: StateHeader) -> SnapshotOf {
    let StateHeader { applied: last_log_id, membership: last_membership, .. } = header;
    Snapshot { meta: SnapshotMeta { last_log_id, last_membership }, snapshot: None }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use futures_util::stream;
    use oncekey_storage::state::{MemoryState, StateEngine};
    use oncekey_types::{NodeId, ShardId};
    use openraft::vote::leader_id_adv::LeaderId;

    use super::*;
    use crate::replication::metrics::NodeMetrics;

    async fn open(state: &MemoryState) -> StateMachine {
        let engine = StateEngine::in_memory(state, 1 << 20).unwrap();
        let store = engine.shard(ShardId(0)).unwrap();
        let (faults, kind) = (
            FaultSink::default(),
            GroupKind::Shard(Watchers::default(), Arc::default(), Arc::default()),
        );
        let metrics = Arc::new(ShardMetrics::new(Arc::new(NodeMetrics::new())));
        StateMachine::open(store, Blocking::Threads, faults, metrics, kind).await.unwrap()
    }

    /// openraft asks for one when it has applied its log again after a restart, and purges the log
    /// up to it.
    #[tokio::test]
    async fn a_snapshot_survives_a_power_cut() {
        let state = MemoryState::new();
        let mut machine = open(&state).await;
        assert!(machine.get_current_snapshot().await.unwrap().is_none(), "there is no state yet");
        let applied = LogId::new(LeaderId { term: 3, node_id: NodeId(1) }, 7);
        machine.applier.lock().header.applied = Some(applied);
        let header = encode_header(&machine.header()).unwrap();
        machine.store.commit(&[], &header).unwrap();
        let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(snapshot.meta.last_log_id, Some(applied));
        state.power_cut(0);
        assert_eq!(open(&state).await.header().applied, Some(applied));
    }

    /// The test has one thread. A reader on another one blocks the commit, as if it waited for the disk.
    #[tokio::test]
    async fn other_tasks_run_while_an_entry_waits_to_be_applied() {
        let mut machine = open(&MemoryState::new()).await;
        let store = machine.store.clone();
        let ((locked, is_locked), (release, is_released)) = (mpsc::channel(), mpsc::channel());
        let reader = thread::spawn(move || {
            let _reader = store.read();
            locked.send(()).unwrap();
            is_released.recv_timeout(Duration::from_secs(30))
        });
        is_locked.recv().unwrap();
        let log_id = LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, 0);
        let entries = stream::iter([Ok((Entry { log_id, payload: EntryPayload::Blank }, None))]);
        let (applied, _) = tokio::join!(biased; machine.apply(entries), async { release.send(()) });
        applied.unwrap();
        assert_eq!(reader.join().unwrap(), Ok(()), "applying has blocked the thread");
    }
}
