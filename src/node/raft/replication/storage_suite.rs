//! openraft's test suite for storage, on our log and state machine with real disks.

use std::sync::Arc;

use oncekey_storage::{
    disk::RealDisk,
    state::{EngineKind, StateEngine},
    wal::{Wal, WalOptions},
};
use oncekey_types::ShardId;
use openraft::{
    StorageError,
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
        state_machine::StateMachine,
        types::TypeConfig,
        watchers::Watchers,
    },
};

struct Builder {
    engine: EngineKind,
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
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
        Ok((dir, log, machine))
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
