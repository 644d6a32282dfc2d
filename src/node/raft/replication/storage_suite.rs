//! openraft's test suite for storage, on our log and state machine with real disks.

use std::{io, sync::Arc};

use futures_util::{Stream, TryStreamExt as _, stream};
use oncekey_storage::{
    disk::RealDisk,
    state::{EngineKind, StateEngine},
    wal::{Wal, WalOptions},
};
use oncekey_types::ShardId;
use openraft::{
    EntryPayload, LogIdOptionExt as _, OptionalSend, StorageError,
    storage::{EntryResponder, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use crate::{
    environment::{Blocking, fault::FaultSink},
    replication::{
        applier::GroupKind,
        integrity::Integrity,
        log_store::LogStore,
        metrics::{NodeMetrics, ShardMetrics},
        snapshot::{ShardSnapshot, SnapshotOf},
        state_machine::{SnapshotBuilder, StateMachine},
        types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig},
        watchers::Watchers,
    },
};

struct Builder {
    engine: EngineKind,
}

impl StoreBuilder<TypeConfig, LogStore, GapFiller, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, GapFiller), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let faults = FaultSink::default();

        let disk = Arc::new(RealDisk::open(dir.path().join("log")).unwrap());
        let options = WalOptions { segment_bytes: 1 << 20, ..WalOptions::default() };
        let (wal, recovery) = Wal::open(disk, options, |_| {}).unwrap();
        let group = ShardId(0);
        let log = LogStore::new(group, wal, recovery.groups.get(&group), faults.clone()).unwrap();

        let engine = StateEngine::open(&dir.path().join("state"), self.engine, 1 << 20).unwrap();
        let metrics = Arc::new(ShardMetrics::new(Arc::new(NodeMetrics::new())));
        let kind = GroupKind::Shard(Watchers::default(), Arc::default(), Arc::default());
        let store = engine.shard(ShardId(0)).unwrap();
        let integrity = Arc::new(Integrity::new(group, faults));
        let machine = StateMachine::open(
            store,
            Default::default(),
            Blocking::Threads,
            integrity,
            metrics,
            kind,
        )
        .await
        .unwrap();
        Ok((dir, log, GapFiller(machine)))
    }
}

/// The suite applies entries with gaps between their indexes, which Raft never does and our state
/// machine asserts against. This applies a blank entry for each missing index.
struct GapFiller(StateMachine);

impl RaftStateMachine<TypeConfig> for GapFiller {
    type SnapshotData = ShardSnapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut next = self.0.applied_state().await?.0.next_index();
        let mut filled = Vec::new();
        for (entry, responder) in entries.try_collect::<Vec<_>>().await? {
            for index in next..entry.log_id.index {
                let log_id = LogId::new(entry.log_id.leader_id, index);
                filled.push(Ok((Entry { log_id, payload: EntryPayload::Blank }, None)));
            }
            next = entry.log_id.index + 1;
            filled.push(Ok((entry, responder)));
        }
        self.0.apply(stream::iter(filled)).await
    }

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: ShardSnapshot,
    ) -> io::Result<()> {
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf>> {
        self.0.get_current_snapshot().await
    }
}

async fn passes_the_suite(engine: EngineKind) {
    Suite::test_all(Builder { engine }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn openraft_accepts_the_log_and_the_state_machine_over_fjall() {
    passes_the_suite(EngineKind::Fjall).await;
}

#[cfg(feature = "sled")]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn openraft_accepts_the_log_and_the_state_machine_over_sled() {
    passes_the_suite(EngineKind::Sled).await;
}
