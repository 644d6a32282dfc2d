//! Implements openraft's state machine for one group. It hands committed entries to the [apply
//! thread](crate::replication::applier), which changes the records in `oncekey-storage`.
//!
//! The changes of an entry are committed atomically with its log id, so each entry changes the
//! state exactly once, even across a crash.
//!
//! Applying an entry does not sync anything: after a crash, the lost changes are replayed from the
//! log. So the log of an intact replica may be purged only after a checkpoint. openraft purges only
//! up to a snapshot, and building a snapshot here means making that checkpoint.

use std::{io, mem, sync::Arc};

use futures_util::{Stream, TryStreamExt};
use oncekey_storage::{failpoint, state::ShardStore, threshold::Threshold};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine, Snapshot},
};
use tokio::task::JoinHandle;

use crate::{
    environment::Blocking,
    replication::{
        applier::{ApplyThread, GroupKind},
        codec::StateHeader,
        integrity::Integrity,
        metrics::ShardMetrics,
        snapshot::{ShardSnapshot, SnapshotOf},
        types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig},
    },
};

/// Approximate maximum size of the entries in one job of the apply thread. A job also ends at the
/// first entry that a client waits for.
static JOB_BYTES: Threshold = Threshold::new("apply job bytes", 256 << 10).lowered_to(512);

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

pub(crate) struct StateMachine {
    store: ShardStore,
    pub(crate) applier: Arc<ApplyThread>,
    /// The last entry that openraft has handed over, and the membership at that entry. The state
    /// itself may be at a different entry while it is damaged, or just after a snapshot from
    /// another node has replaced it.
    position: SnapshotMeta,
    /// The task of the latest flush. The next flush begins only when this one has finished.
    flush: Option<JoinHandle<()>>,
    blocking: Blocking,
    integrity: Arc<Integrity>,
    metrics: Arc<ShardMetrics>,
}

impl StateMachine {
    /// Starts the apply thread and loads the state.
    ///
    /// Raft resumes after the last entry in `header`. Normally that is the header in `store`. If
    /// the state is lost, it is another node's header, and the replica starts as damaged.
    pub(crate) async fn open(
        store: ShardStore,
        header: StateHeader,
        blocking: Blocking,
        integrity: Arc<Integrity>,
        metrics: Arc<ShardMetrics>,
        kind: GroupKind,
    ) -> Result<Self, io::Error> {
        let position = header.snapshot_meta();
        let applier =
            ApplyThread::start(store.clone(), &blocking, integrity.clone(), metrics.clone(), kind)?;
        applier.run(move |applier| applier.open(header.next_index())).await?;
        let applier = Arc::new(applier);
        Ok(Self { store, applier, position, flush: None, blocking, integrity, metrics })
    }

    /// Applies `entries` in order. The `responder` gets the reply of the last one.
    async fn apply_entries(
        &mut self,
        entries: Vec<Entry>,
        responder: Option<ApplyResponder<TypeConfig>>,
    ) -> Result<(), io::Error> {
        let Some(last) = entries.last() else { return Ok(()) };
        let awaited = responder.is_some().then_some(last.log_id.index);

        failpoint::BEFORE_APPLY.reach();
        // `failover/alarms.rs` raises an alarm when pending work makes no progress. It must also
        // notice an apply thread that hangs before it reaches the first entry. So the whole job
        // counts as pending work, in addition to each of its entries.
        self.metrics.applying.begin();
        let reply = self.applier.run(move |applier| applier.apply(&entries, awaited)).await?;
        self.metrics.applying.finish();

        failpoint::BEFORE_OUTCOME.reach();
        if let Some(responder) = responder {
            responder.send(reply.unwrap_or_default());
        }

        if self.store.is_flush_due() && self.flush.as_ref().is_none_or(JoinHandle::is_finished) {
            self.flush = Some(self.begin_flush());
        }
        Ok(())
    }

    /// Writes committed changes to the engine in the background.
    fn begin_flush(&self) -> JoinHandle<()> {
        let store = self.store.clone();
        let integrity = Arc::clone(&self.integrity);
        self.blocking.spawn(move || drop(integrity.observe(store.flush())))
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = ShardSnapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.position.last_log_id, self.position.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut pending = Vec::new();
        let mut bytes = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            self.position.last_log_id = Some(entry.log_id);
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(proposal) => bytes += proposal.0.len(),
                EntryPayload::Membership(members) => {
                    self.position.last_membership =
                        StoredMembership::new(Some(entry.log_id), members.clone());
                }
            }

            // Collect entries into one job for the apply thread. A job returns only the result of
            // its last entry, so it must end at an entry that a client waits for.
            pending.push(entry);
            if responder.is_some() || bytes >= JOB_BYTES.get() {
                self.apply_entries(mem::take(&mut pending), responder).await?;
                bytes = 0;
            }
        }

        self.apply_entries(pending, None).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            store: self.store.clone(),
            position: self.position.clone(),
            blocking: self.blocking.clone(),
            integrity: Arc::clone(&self.integrity),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: ShardSnapshot,
    ) -> Result<(), io::Error> {
        self.position = meta.clone();
        let meta = meta.clone();
        self.applier.run(move |applier| applier.skip_to(meta, &snapshot)).await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf>, io::Error> {
        // openraft purges the log up to the snapshot that this returns. After a restart, the
        // entries that it has applied again are not durable yet, so this needs a checkpoint, too.
        match self.position.last_log_id {
            None => Ok(None),
            Some(_) => self.get_snapshot_builder().await.build_snapshot().await.map(Some),
        }
    }
}

/// Makes the state durable. The state on disk is its own snapshot; it is only copied when a
/// follower asks for it.
pub(crate) struct SnapshotBuilder {
    store: ShardStore,
    /// The last entry of the snapshot. It is read before the checkpoint begins, because entries
    /// that are applied later may not be in the checkpoint.
    position: SnapshotMeta,
    blocking: Blocking,
    integrity: Arc<Integrity>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = ShardSnapshot;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf, io::Error> {
        let store = self.store.clone();
        let checkpoint = move || {
            failpoint::BEFORE_CHECKPOINT.reach();
            store.checkpoint().inspect(|()| failpoint::AFTER_CHECKPOINT.reach())
        };

        // An error would stop Raft, so a damaged replica reports success. Its state will be
        // replaced anyway, and the repair ends with a checkpoint.
        if let Err(error) = self.blocking.run(checkpoint).await.map_err(io::Error::other)? {
            self.integrity.report(&error).map_err(io::Error::other)?;
        }
        Ok(Snapshot { meta: self.position.clone(), snapshot: ShardSnapshot::OnDisk })
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use futures_util::stream;
    use oncekey_storage::state::{MemoryState, StateEngine};
    use oncekey_types::{NodeId, ShardId};
    use openraft::vote::leader_id_adv::LeaderId;

    use super::*;
    use crate::replication::{metrics::NodeMetrics, records::read_header, watchers::Watchers};

    async fn open(state: &MemoryState) -> StateMachine {
        let engine = StateEngine::in_memory(state, 1 << 20);
        let store = engine.shard(ShardId(0)).unwrap();
        let integrity = Arc::new(Integrity::new(ShardId(0), Default::default()));
        let kind = GroupKind::Shard(Watchers::default(), Arc::default(), Arc::default());
        let metrics = Arc::new(ShardMetrics::new(Arc::new(NodeMetrics::new())));
        let header = read_header(&store).unwrap();
        StateMachine::open(store, header, Blocking::Threads, integrity, metrics, kind)
            .await
            .unwrap()
    }

    /// openraft asks for one when it has applied its log again after a restart, and purges the log
    /// up to it.
    #[tokio::test]
    async fn a_snapshot_survives_a_power_cut() {
        let state = MemoryState::new();
        let mut machine = open(&state).await;
        assert!(machine.get_current_snapshot().await.unwrap().is_none(), "there is no state yet");
        let applied = LogId::new(LeaderId { term: 3, node_id: NodeId(1) }, 0);
        let entry = Entry { log_id: applied, payload: EntryPayload::Blank };
        machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
        let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(snapshot.meta.last_log_id, Some(applied));
        state.power_cut(0);
        assert_eq!(open(&state).await.position.last_log_id, Some(applied));
    }

    /// The test has one thread. A reader on another one blocks the commit, as if it waited for the
    /// disk.
    #[tokio::test]
    async fn other_tasks_run_while_an_entry_waits_to_be_applied() {
        let mut machine = open(&MemoryState::new()).await;
        let store = machine.store.clone();
        let (locked, is_locked) = mpsc::channel();
        let (release, is_released) = mpsc::channel();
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
