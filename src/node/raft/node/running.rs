//! The handle of a running node, with its accessors and its shutdown. Other files in this folder
//! add the methods for starting it, for requests and for operators.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use oncekey_state_machine::ClusterVersion;
use oncekey_storage::{
    disk::DiskSpace,
    state::{StateEngine, StateTimes},
    wal::{Wal, WalTimes},
};
use oncekey_types::{LogIndex, NodeId, ShardId, TimestampMs, UserHash, UserId};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::{
    cluster::{identity::Identity, member::Member},
    environment::{
        Environment,
        fault::{Fault, FaultSink, chain},
    },
    membership::{bootstrap::Bootstrap, groups::Groups},
    replication::{
        metas::EpochStatus,
        metrics::{NodeMetrics, ShardMetrics},
        watchers::Watch,
    },
    requests::routing,
    split::growth::Growth,
    status::{
        node_status::{self, NodeStatus},
        reports::{NodeHealth, NodeReport, Reporter, Reports},
    },
    upkeep::scrubber::Scrubber,
};

/// A running node, which answers requests for every shard. [`Node::start`] makes one, and clones
/// share it.
#[derive(Clone)]
pub struct Node {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) identity: Arc<Identity>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) bootstrap: Arc<Bootstrap>,
    pub(crate) wal: Wal,
    pub(crate) engine: StateEngine,
    pub(crate) environment: Environment,
    pub(crate) faults: FaultSink,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) scrubber: Arc<Scrubber>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) peer_address: SocketAddr,
    /// Serves connections from other nodes.
    pub(crate) inbound: Mutex<JoinSet<()>>,
    pub(crate) tasks: Mutex<JoinSet<()>>,
}

impl Inner {
    pub(crate) fn growth(&self) -> Growth {
        let Self { groups, reporter, reports, .. } = self;
        Growth {
            groups: Arc::clone(groups),
            reporter: Arc::clone(reporter),
            reports: Arc::clone(reports),
        }
    }
}

impl Node {
    /// The address at which this node listens to other nodes.
    pub fn peer_addr(&self) -> SocketAddr {
        self.inner.peer_address
    }

    /// The shard that owns `user`, as far as this node knows.
    pub fn shard_of(&self, user: &UserId) -> ShardId {
        routing::likely_owner(&self.inner.groups, UserHash::of(user)).id()
    }

    pub fn cluster(&self) -> String {
        self.inner.identity.cluster.clone()
    }

    /// The shards that this node knows, including the target of a running split.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.inner.groups.shards.map().shards()
    }

    /// The epoch of the cluster, as this node knows it.
    pub fn epoch(&self) -> EpochStatus {
        self.inner.groups.metas.status()
    }

    pub fn environment(&self) -> &Environment {
        &self.inner.environment
    }

    /// The time of the cluster, or `None` while no majority of its clocks agrees. The clock of the
    /// [environment](Self::environment) then shows this machine's time, which may be wrong.
    pub fn time(&self) -> Option<TimestampMs> {
        self.inner.groups.clock.time()
    }

    /// The cluster version under which commands are proposed, as far as this node knows.
    pub fn active_version(&self) -> ClusterVersion {
        self.inner.groups.active_version()
    }

    /// The cluster version that this node has confirmed. It is at least the active one, even if the
    /// node has been cut off since.
    pub fn pinned_version(&self) -> ClusterVersion {
        self.inner.identity.pinned_version()
    }

    /// The round trip to the farthest node that is alive, up to half a second.
    pub fn round_trip(&self) -> Duration {
        self.inner.groups.liveness.round_trip()
    }

    /// The time to add to a request's deadline for the distance between the nodes.
    ///
    /// It allows for a change of leader during the request. Electing the new leader and hearing of
    /// it takes three round trips. Three more are needed to reach that leader, to wait for its next
    /// entry, and to commit that entry.
    pub fn latency_allowance(&self) -> Duration {
        6 * self.round_trip()
    }

    /// Watches the records of `user` on this node.
    pub fn watch(&self, user: &UserId) -> Watch {
        self.inner.groups.watchers.watch(user)
    }

    /// The addresses of `node`, if it is a known member.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.inner.groups.pool.member(node)
    }

    /// The address of `node` for clients, if it is in the region of this node.
    pub fn neighbour_address(&self, node: NodeId) -> Option<String> {
        let groups = &self.inner.groups;
        let state = groups.membership.state();
        if state.region(node) != state.region(groups.me) {
            return None;
        }
        Some(self.member(node)?.public)
    }

    /// What this node knows about itself and its cluster.
    pub fn status(&self) -> NodeStatus {
        let Inner { groups, identity, wal, .. } = &*self.inner;
        node_status::of(groups, identity, wal.stats())
    }

    pub fn metrics(&self) -> &NodeMetrics {
        &self.inner.groups.metrics
    }

    pub fn shard_metrics(&self) -> impl Iterator<Item = (ShardId, &ShardMetrics)> {
        self.inner.groups.shards.iter().map(|shard| (shard.id(), &*shard.group.metrics))
    }

    pub fn wal_times(&self) -> &WalTimes {
        self.inner.wal.times()
    }

    pub fn state_times(&self) -> &StateTimes {
        self.inner.engine.times()
    }

    pub fn disk_space(&self) -> DiskSpace {
        self.inner.groups.disk.space()
    }

    pub fn report(&self) -> NodeReport {
        self.inner.reporter.report()
    }

    /// The time since the last conclusive scrub of this node's replicas began, or else since the
    /// node started.
    pub fn scrub_age(&self) -> Duration {
        self.inner.scrubber.age()
    }

    /// The other nodes as this one sees them.
    pub fn others(&self) -> BTreeMap<NodeId, NodeHealth> {
        let groups = &self.inner.groups;
        self.inner.reports.seen(&groups.pool, &groups.liveness)
    }

    /// Returns the applied index and a hash of the state for each replica on this node. Replicas at
    /// the same index have the same hash. Only for tests, because it blocks while it reads every
    /// record.
    ///
    /// # Errors
    ///
    /// A [`Fault`] of the disk, which stops the node.
    pub fn digests(&self) -> Result<Vec<(ShardId, LogIndex, [u8; 32])>, Fault> {
        let groups = &self.inner.groups;
        let hosted = groups.shards.iter().filter(|shard| groups.hosts(&shard.group));
        hosted.filter_map(|shard| shard.digest().transpose()).collect()
    }

    /// Waits for a local fault of the node. The process must end then.
    pub async fn faulted(&self) -> Fault {
        self.inner.faults.wait().await
    }

    /// Transfers leadership to other nodes, stops all groups, and closes log and state.
    pub async fn shutdown(&self) {
        self.transfer_leadership().await;

        let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
        tasks.shutdown().await;
        for group in self.inner.groups.all() {
            group.shutdown().await;
        }
        self.inner.inbound.lock().abort_all();

        // Close the storage last, when the groups no longer write to it.
        let wal = self.inner.wal.clone();
        let engine = self.inner.engine.clone();
        let identity = Arc::clone(&self.inner.identity);
        let close = move || {
            wal.shutdown();
            if let Err(error) = identity.save_progress() {
                tracing::warn!(%error, "cannot write identity.json");
            }
            engine.checkpoint()
        };
        match self.inner.environment.blocking.run(close).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(error = chain(&error), "the state was not synced"),
            Err(error) => tracing::warn!(%error, "log and state were not closed"),
        }
    }

    /// Transfers the leadership of every group that this node leads, and waits briefly for the new
    /// leaders. A voter on standby is chosen only if no other voter can take over.
    async fn transfer_leadership(&self) {
        let groups = &self.inner.groups;
        let me = self.inner.identity.node;
        let mut waiting = Vec::new();
        for group in groups.all() {
            if group.raft_leader() != Some(me) {
                continue;
            }

            let voters = group.members().voters;
            let mut preferred = voters.clone();
            preferred.retain(|voter| !groups.is_on_standby(*voter));
            let target = group.transfer_target(&preferred);
            if let Some(target) = target.or_else(|| group.transfer_target(&voters))
                && group.transfer_leadership(target).await.is_ok()
            {
                waiting.push(group.next_leader());
            }
        }

        let all = futures_util::future::join_all(waiting);
        if tokio::time::timeout(groups.membership.group.transfer_timeout(), all).await.is_err() {
            tracing::warn!("some groups had no new leader in time; they will elect one");
        }
    }
}
