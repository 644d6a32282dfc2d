//! Starts a node.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::JoinSet};

use crate::{
    cluster::{
        identity::Identity,
        known_members::KnownMembers,
        member::{Announcement, NodeInfo},
        version::NodeVersions,
    },
    environment::{Clock, Listener, cluster_clock::ClusterClock, fault::FaultSink},
    group::monitor,
    liveness::pings,
    membership::{
        bootstrap::Bootstrap, discard, join::Joining, moved::Search, rebalancer::Rebalancer,
        standby, upgrade,
    },
    node::{
        config::NodeConfig,
        disk::OpenedDisk,
        error::StartError,
        group_builder,
        running::{Inner, Node},
        service::{PeerService, Started},
    },
    repair,
    replication::outgoing::SnapshotTransfers,
    requests::{quota, remote_watch::LONG_POLLS_MAX, replica_backup::BackupTransfers},
    split::rounds,
    status::reports::{self, Reporter, Reports},
    transport::{inbound, pool::PeerPool},
    upkeep::{epoch, maintenance, purge::Purger, scrubber::Scrubber, sweep},
};

impl Node {
    /// Starts a node. Returns when every shard can read its state. A shard may have no leader yet;
    /// see [`ShardStatus::is_ready`](crate::ShardStatus::is_ready).
    ///
    /// # Errors
    ///
    /// A [`StartError`] that says what to do about it.
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        // An `async fn` is compiled in each crate that awaits it, and this one instantiates the
        // core of openraft. Behind a box, it is compiled once, with the optimisation level of this
        // crate.
        Box::pin(Self::start_unboxed(config))
    }

    async fn start_unboxed(mut config: NodeConfig) -> Result<Self, StartError> {
        let faults = FaultSink::default();
        let mut disk = OpenedDisk::open(&config, &faults).await?;
        let joining = choose_id(&config, &mut disk, &faults).await?;
        let disk = Arc::new(disk);
        config.node = disk.identity.node;

        // From here on, the node uses the time that the cluster agrees on. Its own clock is one
        // input to that time, and is what it reports to the other nodes.
        let own_clock = config.environment.clock.clone();
        let clock = Arc::new(ClusterClock::new(config.node, own_clock.clone()));
        let agreed = Arc::clone(&clock);
        config.environment.clock = Clock::new(move || agreed.now());
        let initial = disk.identity.initial_members();
        let pool = Arc::clone(&joining.pool);

        // Listen before the shards start: several nodes may have lost the state of a shard and need
        // it from each other.
        let transfers = SnapshotTransfers::default();
        let service = Arc::new(PeerService {
            identity: Arc::clone(&disk.identity),
            pool: Arc::clone(&pool),
            engine: disk.engine.clone(),
            integrity: Arc::clone(&disk.integrity),
            blocking: config.environment.blocking.clone(),
            transfers: transfers.clone(),
            started: OnceLock::new(),
        });
        let (listener, peer_address) = listen(&config).await?;
        let mut inbound = JoinSet::new();
        inbound.spawn(inbound::run(listener, Arc::clone(&pool), Arc::clone(&service)));

        // Look for the cluster, and ask to join it.
        let mut tasks = JoinSet::new();
        let join = joining.addresses.clone();
        let info = joining.info.clone();
        // Tasks are boxed, because tokio generates a lot of code for each type of future.
        tasks.spawn(Search { pool: Arc::clone(&pool), join, info }.run().boxed());
        tasks.spawn(joining.run().boxed());

        let (groups, builder) =
            group_builder::start(&config, &disk, &pool, &faults, &clock).await?;
        let groups = Arc::new(groups);
        groups.update_clock_members();
        tasks.spawn(builder.run(Arc::clone(&groups)).boxed());

        // The groups run, so the node can now answer all requests of other nodes.
        let bootstrap = Arc::new(Bootstrap {
            identity: Arc::clone(&disk.identity),
            groups: Arc::clone(&groups),
            join: config.join.clone(),
            supported_version: config.supported_version,
        });
        let reporter = Arc::new(Reporter::new(config.shared_settings.clone(), own_clock, &groups));
        let scrubber = Arc::new(Scrubber::new(Arc::clone(&groups)));
        let backups = BackupTransfers::default();
        tasks.spawn(backups.clone().drop_idle().boxed());
        service.open(Started {
            groups: Arc::clone(&groups),
            bootstrap: Arc::clone(&bootstrap),
            reporter: Arc::clone(&reporter),
            scrubber: Arc::clone(&scrubber),
            long_poll_slots: Semaphore::new(LONG_POLLS_MAX),
            backups,
            blocking: config.environment.blocking.clone(),
        });

        let node = Inner {
            identity: Arc::clone(&disk.identity),
            groups,
            bootstrap,
            wal: disk.wal.clone(),
            engine: disk.engine.clone(),
            environment: config.environment.clone(),
            faults,
            reporter,
            scrubber,
            reports: Arc::new(Reports::default()),
            peer_address,
            inbound: Mutex::new(inbound),
            tasks: Mutex::default(),
        };

        // If this node took part in a bootstrap, finish that in case a restart interrupted it.
        if let Some(initial) = initial {
            tasks.spawn(Arc::clone(&node.bootstrap).form_groups(initial).boxed());
        }
        spawn_tasks(&node, &config, transfers, &mut tasks);
        *node.tasks.lock() = tasks;
        Ok(Self { inner: Arc::new(node) })
    }
}

/// Settles this node's id, and returns the task that joins the cluster under it.
///
/// A node that lost its disk must never vote under its old id. So if the disk is new, and a member
/// reports that another disk has used the id, the node takes the next of the ids that its
/// certificate allows. It does so only if nodes are admitted by certificate. Otherwise the operator
/// must configure a new id.
async fn choose_id(
    config: &NodeConfig,
    disk: &mut OpenedDisk,
    faults: &FaultSink,
) -> Result<Joining, StartError> {
    loop {
        let identity = &disk.identity;
        let may_change_id = config.admits_by_certificate && identity.is_new();
        let joining = Joining {
            pool: Arc::new(peer_pool(config, identity, faults)),
            addresses: config.join.iter().cloned().collect(),
            info: node_info(config, identity),
            blocking: config.environment.blocking.clone(),
        };
        if !may_change_id || !joining.is_id_used().await {
            return Ok(joining);
        }

        let failed = |error| StartError::Identity(format!("cannot write identity.json: {error}"));
        let next = identity.with_next_id().map_err(failed)?;
        tracing::info!(used = %identity.node, node = %next.node, "a new disk gets a new node id");
        disk.identity = Arc::new(next);
    }
}

fn peer_pool(config: &NodeConfig, identity: &Arc<Identity>, faults: &FaultSink) -> PeerPool {
    PeerPool::new(
        Arc::clone(identity),
        KnownMembers::new(identity.node, identity.initial_members().as_ref()),
        config.me.clone(),
        config.protocols,
        Duration::from_millis(config.timing.node_timeout_ms),
        &config.environment,
        faults.clone(),
    )
}

async fn listen(config: &NodeConfig) -> Result<(Box<dyn Listener>, SocketAddr), StartError> {
    let failed = |source| StartError::Listen { address: config.peer_listen, source };
    let listener = config.environment.network.bind(config.peer_listen).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    Ok((listener, address))
}

fn node_info(config: &NodeConfig, identity: &Identity) -> NodeInfo {
    NodeInfo {
        location: config.location.clone(),
        program: env!("CARGO_PKG_VERSION").to_owned(),
        versions: NodeVersions {
            supported: config.supported_version,
            pinned: identity.pinned_version(),
        },
    }
}

/// Starts the node's background tasks.
fn spawn_tasks(
    node: &Inner,
    config: &NodeConfig,
    transfers: SnapshotTransfers,
    tasks: &mut JoinSet<()>,
) {
    let groups = &node.groups;
    let pool = || Arc::clone(&groups.pool);
    let liveness = || Arc::clone(&groups.liveness);

    // Watch the other nodes, and hold elections.
    tasks.spawn(reports::gather(Arc::clone(groups), Arc::clone(&node.reports)).boxed());
    tasks.spawn(standby::run(Arc::clone(groups)).boxed());
    let contacted = Arc::clone(groups);
    let contact = move |node, leads: &_, asked| contacted.note_leader(node, leads, asked);
    tasks.spawn(pings::run(pool(), liveness(), Arc::new(contact)).boxed());
    let known = Arc::clone(groups);
    let groups_after = move |count| known.all().skip(count).cloned().collect();
    let known = Arc::clone(groups);
    let is_on_standby = move || known.is_on_standby(known.me);
    let monitor =
        monitor::run(groups_after, liveness(), pool(), is_on_standby, repair::spawn_tasks);
    tasks.spawn(monitor.boxed());

    // Take part in the membership, and move replicas.
    let announcement = Announcement {
        member: config.me.clone(),
        incarnation: node.identity.incarnation,
        info: node_info(config, &node.identity),
    };
    let membership = Arc::clone(&groups.membership);
    tasks.spawn(
        upgrade::announce_versions(membership, announcement, config.environment.blocking.clone())
            .boxed(),
    );
    tasks.spawn(Arc::clone(&groups.membership).update_connections().boxed());
    let identity = Arc::clone(&node.identity);
    let growth = node.growth();
    tasks.spawn(
        Rebalancer::new(Arc::clone(groups), identity, move || growth.health()).run().boxed(),
    );
    tasks.spawn(discard::run(Arc::clone(groups)).boxed());

    // Look after the shards: their disk space, splits, scrubs and logs.
    tasks.spawn(quota::reclaim(Arc::clone(groups)).boxed());
    tasks.spawn(epoch::poll_epoch(Arc::clone(groups)).boxed());
    tasks.spawn(node.growth().run().boxed());
    tasks.spawn(rounds::run(node.growth(), config.environment.blocking.clone()).boxed());
    let retry_window = Duration::from_millis(config.policy.retry_window_ms);
    let purger =
        Purger::new(Arc::clone(groups), node.wal.clone(), config.log_entries_max, retry_window);
    let faults = node.faults.clone();
    let groups = Arc::clone(groups);
    let blocking = config.environment.blocking.clone();
    tasks.spawn(Arc::clone(&node.scrubber).run().boxed());
    tasks.spawn(maintenance::save_progress(pool(), blocking.clone()).boxed());
    tasks.spawn(sweep::run(Arc::clone(&groups)).boxed());
    tasks.spawn(maintenance::run(purger, groups, transfers, faults, blocking).boxed());
}
