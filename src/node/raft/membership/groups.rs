//! The Raft groups of this node, and where the replicas and leaders of the shards are.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU16, Ordering},
    },
};

use oncekey_state_machine::ClusterVersion;
use oncekey_types::{NodeId, ShardId, ShardMap, limits};
use tokio::time::Instant;

use crate::{
    cluster::fence::Fence,
    cluster::{placement::Placement, state::MEMBERSHIP_GROUP},
    environment::{Blocking, DiskGauge, cluster_clock::ClusterClock, trace::SpanSink},
    failover::fitness,
    group::raft_group::Group,
    liveness::{
        detector::Liveness,
        messages::{Fitness, Leads, ReadPoint},
    },
    membership::group::MembershipGroup,
    replication::{metas::ShardMetas, metrics::NodeMetrics, watchers::Watchers},
    shard::handle::Shard,
    transport::pool::PeerPool,
};

/// The groups of all shards, and the membership group.
pub(crate) struct Groups {
    pub(crate) me: NodeId,
    pub(crate) shards: Shards,
    pub(crate) membership: Arc<MembershipGroup>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) fence: Arc<Fence>,
    pub(crate) disk: DiskGauge,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) metrics: Arc<NodeMetrics>,
    pub(crate) metas: Arc<ShardMetas>,
    pub(crate) watchers: Watchers,
    pub(crate) blocking: Blocking,
    pub(crate) spans: Option<Arc<dyn SpanSink>>,
    pub(crate) started: Instant,
}

/// The shards whose groups have started on this node, by id. Splits add to them, and nothing is
/// ever removed, so requests read them without a lock.
pub(crate) struct Shards {
    first: Arc<Shard>,
    /// One slot for each further shard that a cluster can have. Shard 1 is in slot 0.
    added: Box<[OnceLock<Arc<Shard>>]>,
    count: AtomicU16,
}

impl Shards {
    pub(crate) fn new(first: Shard) -> Self {
        let added = (1..limits::SHARDS_MAX).map(|_| OnceLock::new()).collect();
        Self { first: Arc::new(first), added, count: AtomicU16::new(1) }
    }

    /// Adds the shard whose id is [`count`](Self::count). Only one task may call it.
    pub(crate) fn push(&self, shard: Shard) {
        let slot = self.added.get(usize::from(self.count() - 1));
        let Some(slot) = slot else { return };
        if slot.set(Arc::new(shard)).is_ok() {
            self.count.fetch_add(1, Ordering::Release);
        }
    }

    pub(crate) fn count(&self) -> u16 {
        self.count.load(Ordering::Acquire)
    }

    pub(crate) fn map(&self) -> ShardMap {
        ShardMap::new(self.count()).unwrap_or(ShardMap::ONE)
    }

    pub(crate) fn first(&self) -> &Arc<Shard> {
        &self.first
    }

    pub(crate) fn get(&self, id: ShardId) -> Option<&Arc<Shard>> {
        match id.0.checked_sub(1) {
            None => Some(&self.first),
            Some(slot) => self.added.get(usize::from(slot))?.get(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Shard>> {
        [&self.first].into_iter().chain(self.added.iter().map_while(OnceLock::get))
    }
}

impl Groups {
    /// The cluster version under which commands are proposed. The first shard of a new cluster may
    /// serve before the membership has recorded it.
    pub(crate) fn active_version(&self) -> ClusterVersion {
        self.membership.state().version.active.max(self.pool.identity.initial_version())
    }

    /// All groups, in the order in which they started.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Group>> {
        [&self.membership.group].into_iter().chain(self.shards.iter().map(|shard| &shard.group))
    }

    pub(crate) fn get(&self, id: ShardId) -> Option<&Arc<Group>> {
        match id {
            MEMBERSHIP_GROUP => Some(&self.membership.group),
            _ => self.shards.get(id).map(|shard| &shard.group),
        }
    }

    /// The groups that this node leads and can serve.
    pub(crate) fn led(&self) -> impl Iterator<Item = (ShardId, Option<ReadPoint>)> {
        self.all().filter(|group| group.leads()).map(|group| (group.id, group.read_point()))
    }

    /// Whether `node` is this node, or replies to its pings.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        node == self.me || self.liveness.peers().is_alive(node)
    }

    /// The members that have been unavailable for so long that no replica should move to them.
    pub(crate) fn lost(&self) -> BTreeSet<NodeId> {
        let others = self.pool.others().into_keys();
        let lost_after = self.liveness.timing.lost_after();
        others.filter(|node| self.liveness.peers().unavailable_for(*node) >= lost_after).collect()
    }

    /// Whether this node's replica of `shard` should take no more entries, because its disk is
    /// about to overflow and the other voters can do without it.
    pub(crate) fn is_out_of_space(&self, shard: ShardId) -> bool {
        if !self.disk.is_exhausted() {
            return false;
        }

        let state = self.membership.state();
        state.shards.get(&shard).is_some_and(|placement| {
            let voters = &placement.current.voters;
            let able = voters.iter().filter(|voter| self.liveness.peers().can_store(**voter));
            placement.includes(self.me) && 2 * able.count() > voters.len()
        })
    }

    /// Judges whether this node is fit to lead. It is fit if it reaches another node, has room for
    /// entries, has no local alarm, was not slow as a leader, and none of its replicas lags.
    pub(crate) fn fitness(&self) -> Fitness {
        if self.shards.iter().any(|shard| self.is_out_of_space(shard.id())) {
            return Fitness::Stalled;
        }

        let peers = self.liveness.peers();
        fitness::of_node(&peers, self.all().map(|group| group.fitness(peers.now)))
    }

    /// Whether `node` is on standby, which means that it should lead a group only if no other voter
    /// can. That is so if it is not [fit](Self::fitness), its clock is not known to be right, or an
    /// operator has paused it.
    pub(crate) fn is_on_standby(&self, node: NodeId) -> bool {
        let is_unhealthy = if node == self.me {
            self.fitness() != Fitness::Leader
        } else {
            self.liveness.peers().cannot_lead(node)
        };
        let may_have_wrong_clock = self.clock.time().is_none() || self.clock.is_wrong(node);
        is_unhealthy || may_have_wrong_clock || self.membership.state().paused.contains(&node)
    }

    /// Tells the cluster's clock whose clocks count.
    pub(crate) fn update_clock_members(&self) {
        let members = self.pool.others().into_keys().chain([self.me]).collect();
        let state = self.membership.state();
        let voters = state.shards.values().flat_map(|placement| &placement.current.voters);
        self.clock.set_members(members, voters.copied().collect());
    }

    /// Whether this node holds a complete replica of `group` that it may serve.
    pub(crate) fn hosts(&self, group: &Group) -> bool {
        if group.id == MEMBERSHIP_GROUP {
            return true;
        }

        match self.membership.state().shards.get(&group.id) {
            // Check the replica before the placement: after a power cut, this node's copy of the
            // placement may be from before the shard moved away.
            _ if group.replica.is_discarded() => false,
            // A move finishes without waiting for a learner that is down. So the placement may list
            // this node although its copy is incomplete, and we must ask the replica itself. We do
            // not look at a running move here, because a learner that is being replaced keeps
            // serving until its successor is ready.
            Some(Placement { current, .. }) if current.learners.contains(&self.me) => {
                group.has_joined()
            }
            Some(placement) => {
                placement.current.voters.contains(&self.me) && placement.wanted().contains(self.me)
            }
            None => group.has_voter(self.me),
        }
    }

    /// The other nodes that have a replica of `shard` and are alive, the healthy ones first, and
    /// then by distance.
    pub(crate) fn nearest_replicas(&self, shard: ShardId) -> Vec<NodeId> {
        let state = self.membership.state();
        let Some(placement) = state.shards.get(&shard) else { return Vec::new() };

        let peers = self.liveness.peers();
        let is_healthy = |node| peers.fitness(node).is_some_and(|fitness| fitness.is_healthy());
        let mut paths = Vec::from_iter(peers.paths());
        paths.retain(|(node, _)| placement.current.contains(*node));
        paths.sort_by_key(|(node, path)| (!is_healthy(*node), path.round_trip));
        paths.into_iter().map(|(node, _)| node).collect()
    }

    /// Records that `node` leads the groups `led`, according to its reply to a ping that was sent
    /// at `asked`.
    pub(crate) fn note_leader(&self, node: NodeId, led: &Leads, asked: Instant) {
        for (id, point) in led {
            if let Some(group) = self.get(*id) {
                group.note_leader(node, *point, asked);
            }
        }
    }
}
