//! Starts the Raft groups of a node: those that it knows when it starts, and later the new shard
//! that each split creates (the split's *target*).

use std::sync::{Arc, atomic::AtomicU64};

use oncekey_storage::{failpoint, state::ShardStore, threshold::Threshold};
use oncekey_types::ShardId;
use openraft::{ConfigError, SnapshotPolicy, errors::RaftError};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};

use crate::{
    cluster::state::{ClusterState, MEMBERSHIP_GROUP},
    cluster::{fence::Fence, identity::OpenError},
    environment::{
        cluster_clock::ClusterClock,
        fault::{Fault, FaultSink, chain},
        throttle::Throttle,
    },
    group::raft_group::{Group, GroupParts},
    liveness::detector::Liveness,
    membership::{
        group::MembershipGroup,
        groups::{Groups, Shards},
        join::JOIN_PAUSE,
    },
    node::{config::NodeConfig, disk::OpenedDisk, error::StartError, recovery},
    replication::{
        applier::GroupKind,
        codec::StateHeader,
        log_clock::LogClock,
        log_store::LogStore,
        metas::ShardMetas,
        metrics::{NodeMetrics, ShardMetrics},
        network::NetworkFactory,
        staging_space::StagingSpace,
        state_machine::{Raft, StateMachine},
        types::TypeConfig,
        watchers::Watchers,
    },
    shard::{
        batcher::{Batcher, Proposer},
        forwarder::Forwarder,
        handle::{DISK_READS_MAX, Shard},
        read_ahead::ReadAhead,
    },
    transport::pool::PeerPool,
};

/// The most entries in one append to a follower.
static APPEND_ENTRIES_MAX: Threshold = Threshold::new("appended entries", 256).lowered_to(4);

/// Holds what all groups of a node share, so that more groups can start while the node runs.
pub(crate) struct GroupBuilder {
    config: NodeConfig,
    disk: Arc<OpenedDisk>,
    pool: Arc<PeerPool>,
    faults: FaultSink,
    raft_config: Arc<openraft::Config>,
    metrics: Arc<NodeMetrics>,
    metas: Arc<ShardMetas>,
    staging_space: Arc<StagingSpace>,
    watchers: Watchers,
    liveness: Arc<Liveness>,
    clock: Arc<ClusterClock>,
    cluster: watch::Receiver<Arc<ClusterState>>,
}

/// Starts the membership group, then the groups of the shards that it knows.
pub(crate) async fn start(
    config: &NodeConfig,
    disk: &Arc<OpenedDisk>,
    pool: &Arc<PeerPool>,
    faults: &FaultSink,
    clock: &Arc<ClusterClock>,
) -> Result<(Groups, GroupBuilder), StartError> {
    let fence = Fence::open(Arc::clone(&disk.identity.disk)).map_err(OpenError::Unusable)?;
    let (published, state) = watch::channel(Arc::default());
    let builder = GroupBuilder {
        config: config.clone(),
        disk: Arc::clone(disk),
        pool: Arc::clone(pool),
        faults: faults.clone(),
        raft_config: Arc::new(raft_config(config)?),
        metrics: Arc::new(NodeMetrics::new()),
        metas: Arc::default(),
        staging_space: Arc::new(StagingSpace::new(disk.gauge.clone())),
        watchers: Watchers::default(),
        liveness: Arc::new(Liveness::new(config.timing)),
        cluster: state.clone(),
        clock: Arc::clone(clock),
    };

    let kind = GroupKind::Membership(published);
    let (group, _) = builder.group(MEMBERSHIP_GROUP, kind, Arc::default()).await?;
    let membership = Arc::new(MembershipGroup {
        group,
        state,
        join_requests: Throttle::every(JOIN_PAUSE),
        admits_by_certificate: config.admits_by_certificate,
    });
    pool.known_members.update(&membership.state());

    let groups = Groups {
        me: config.node,
        shards: Shards::new(builder.shard(ShardId::FIRST).await?),
        membership,
        liveness: Arc::clone(&builder.liveness),
        clock: Arc::clone(clock),
        fence: Arc::new(fence),
        disk: disk.gauge.clone(),
        pool: Arc::clone(pool),
        metrics: Arc::clone(&builder.metrics),
        metas: Arc::clone(&builder.metas),
        watchers: builder.watchers.clone(),
        blocking: config.environment.blocking.clone(),
        spans: config.environment.spans.clone(),
        started: Instant::now(),
    };
    builder.add_shards(&groups).await?;
    Ok((groups, builder))
}

impl GroupBuilder {
    /// Starts the group of each shard that a split adds to the cluster. If a group fails to start,
    /// the node stops.
    pub(crate) async fn run(self, groups: Arc<Groups>) {
        let mut states = groups.membership.watch();
        while states.changed().await.is_ok() {
            if let Err(error) = self.add_shards(&groups).await {
                return self.faults.raise(&Fault::new(error.to_string()));
            }
        }
    }

    /// Starts the groups of the shards that the cluster has, but that do not run here yet.
    async fn add_shards(&self, groups: &Groups) -> Result<(), StartError> {
        let count = groups.membership.state().shard_count();
        if groups.shards.count() >= count {
            return Ok(());
        }

        // Make the list of shards durable first. After a power cut, the node must know all shards
        // in which it votes, even if the membership group has no quorum.
        let store = groups.membership.group.store.clone();
        let synced = self.config.environment.blocking.run(move || store.checkpoint()).await;
        let failed = |error: &dyn std::error::Error| StartError::State(chain(error));
        if let Err(error) = synced.map_err(|error| failed(&error))? {
            groups.membership.group.integrity.report(&error).map_err(|fault| failed(&fault))?;
        }

        for id in groups.shards.count()..count {
            groups.shards.push(self.shard(ShardId(id)).await?);
        }
        Ok(())
    }

    /// Starts the Raft group of a shard, and the tasks that batch and forward its commands.
    async fn shard(&self, id: ShardId) -> Result<Shard, StartError> {
        // This is the routing hint for how far a split has filled the shard. A running split starts
        // at the low end of its range, and `u64::MAX` means that the shard has all its users.
        let split = self.cluster.borrow().split().filter(|split| split.target == id);
        let adopted = AtomicU64::new(split.map_or(u64::MAX, |split| split.range.start));

        let log_clock = Arc::new(LogClock::default());
        let kind = GroupKind::Shard(
            self.watchers.clone(),
            Arc::clone(&self.metas),
            Arc::clone(&log_clock),
        );
        let (group, raft) = self.group(id, kind, Arc::clone(&log_clock)).await?;
        group.start_announcing();

        let environment = &self.config.environment;
        let blocking = environment.blocking.clone();
        let disk_reads = Arc::new(Semaphore::new(DISK_READS_MAX));
        let read_ahead = ReadAhead::new(group.store.clone(), blocking, Arc::clone(&disk_reads));
        let batcher = Batcher::start(Proposer {
            shard: id,
            raft,
            integrity: Arc::clone(&group.integrity),
            liveness: Arc::clone(&self.liveness),
            read_ahead: Arc::new(read_ahead),
            policy: self.config.policy,
            cluster: self.cluster.clone(),
            version_min: Arc::default(),
            log_clock,
            clock: Arc::clone(&self.clock),
            metrics: Arc::clone(&group.metrics),
            spans: environment.spans.clone(),
        });

        let forwarder = Forwarder::start(Arc::clone(&group));
        let clock = environment.clock.clone();
        let faults = self.faults.clone();
        let backed_up = Mutex::default();
        Ok(Shard { group, batcher, forwarder, clock, adopted, faults, disk_reads, backed_up })
    }

    /// Opens the state and the log of a group, and truncates log entries that conflict with the
    /// state.
    async fn open_storage(
        &self,
        id: ShardId,
    ) -> Result<(ShardStore, StateHeader, LogStore), StartError> {
        let Self { config, disk, pool, faults, .. } = self;
        let failed =
            |error: &dyn std::error::Error| StartError::Shard { shard: id, reason: chain(error) };

        let recovered = disk.recovery.groups.get(&id);
        let mut log = LogStore::new(id, disk.wal.clone(), recovered, faults.clone())
            .map_err(|error| failed(&error))?;
        let opened = recovery::open_state(config, disk, pool, faults, id, log.purged()).await;
        let (store, header) = opened.map_err(|error| failed(&*error))?;
        if let Some(applied) = header.applied {
            log.truncate_conflicting(applied).await.map_err(|error| failed(&error))?;
        }

        // Bootstrap the target of a split: each of its first voters initializes its empty log with
        // the same set of voters, which the membership group has recorded.
        let cluster = Arc::clone(&self.cluster.borrow());
        if let Some(voters) = &cluster.growth.first_voters
            && cluster.split().is_some_and(|split| split.target == id)
            && voters.contains_key(&config.node)
            && log.is_pristine()
        {
            log.initialize(voters.clone()).await.map_err(|error| failed(&error))?;
            failpoint::BEFORE_TARGET_START.reach();
        }
        Ok((store, header, log))
    }

    /// Starts openraft for one group.
    async fn raft(
        &self,
        network: NetworkFactory,
        log: LogStore,
        machine: StateMachine,
    ) -> Result<Raft, RaftError<TypeConfig, ConfigError>> {
        let config = Arc::clone(&self.raft_config);
        let raft = Raft::new(self.config.node, config, network, log, machine).await?;

        // The log may name members in entries that are not applied yet. The transport must know
        // these members too.
        let known = raft
            .with_raft_state(|state| state.membership_state.effective().membership().clone())
            .await?;
        self.pool.known_members.add_from_raft(known.nodes());
        Ok(raft)
    }

    /// Starts a Raft group from what is on disk. Also returns the handle to openraft, for the
    /// batcher.
    async fn group(
        &self,
        id: ShardId,
        kind: GroupKind,
        log_clock: Arc<LogClock>,
    ) -> Result<(Arc<Group>, Raft), StartError> {
        let Self { config, pool, disk, .. } = self;
        let failed =
            |error: &dyn std::error::Error| StartError::Shard { shard: id, reason: chain(error) };
        let (store, header, log) = self.open_storage(id).await?;

        let blocking = config.environment.blocking.clone();
        let integrity = disk.integrity.of(id);
        let metrics = Arc::new(ShardMetrics::new(Arc::clone(&self.metrics)));
        let machine = StateMachine::open(
            store.clone(),
            header,
            blocking.clone(),
            integrity.clone(),
            Arc::clone(&metrics),
            kind,
        )
        .await
        .map_err(|error| failed(&error))?;

        let followers = Arc::default();
        let network = NetworkFactory {
            group: id,
            pool: Arc::clone(pool),
            followers: Arc::clone(&followers),
            log: log.clone(),
        };
        let applier = Arc::clone(&machine.applier);
        let raft =
            self.raft(network, log.clone(), machine).await.map_err(|error| failed(&error))?;

        let group = Group::new(GroupParts {
            id,
            me: config.node,
            raft: raft.clone(),
            log,
            log_clock,
            store,
            applier,
            integrity,
            blocking,
            staging_space: Arc::clone(&self.staging_space),
            metrics,
            pool: Arc::clone(pool),
            liveness: Arc::clone(&self.liveness),
            followers,
            cluster: self.cluster.clone(),
        });
        Ok((Arc::new(group), raft))
    }
}

fn raft_config(config: &NodeConfig) -> Result<openraft::Config, StartError> {
    openraft::Config {
        cluster_name: config.cluster.clone(),
        // openraft's timers are off, because `group::monitor` starts elections and heartbeats.
        enable_tick: false,
        enable_elect: false,
        // Even with its timers off, openraft derives three durations from these values: how long a
        // removed leader waits for its successor, when a vote request times out, and how long a
        // leader accepts writes after a quorum has last answered. The values cannot change at
        // runtime, so they are long enough for any distance. No failover waits for them.
        heartbeat_interval: 3_000,
        election_timeout_min: 5_000,
        election_timeout_max: 10_000,
        max_payload_entries: APPEND_ENTRIES_MAX.get() as u64,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.log_entries_max),
        // openraft must not purge by itself. Only `upkeep::purge` knows which entries followers
        // still need.
        max_in_snapshot_log_to_keep: u64::MAX,
        // The queue is large so that incoming appends never wait for room in it. Appends that
        // waited could reach openraft out of order.
        api_channel_size: Some(16 * 1024),
        // With this option on, a leader that restarts would campaign at once and without a
        // pre-vote, and could depose its successor.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|error| StartError::Config(chain(&error)))
}
