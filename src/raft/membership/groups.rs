//! The Raft groups of this node, and where the replicas and leaders of the shards are.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use oncekey_state_machine::query::Query;
use oncekey_types::{NodeId, ShardId, SlotMap, UserId};
use tokio::time::Instant;

use crate::{
    cluster::state::{MEMBERSHIP_GROUP, Placement},
    environment::cluster_clock::ClusterClock,
    group::{
        liveness::{Leads, Liveness, ReadPoint},
        raft_group::Group,
        shard::Shard,
    },
    membership::group::MembershipGroup,
    replication::{metrics::NodeMetrics, origins::ShardOrigins},
    transport::pool::PeerPool,
};

/// Time without a reply after which no replica moves to a node. It is longer than a restart, which
/// should not undo a move that has copied much already.
const LOST_AFTER: Duration = Duration::from_secs(15);

/// The groups of all shards, and the membership group.
pub(crate) struct Groups {
    pub(crate) me: NodeId,
    pub(crate) slots: SlotMap,
    pub(crate) shards: BTreeMap<ShardId, Arc<Shard>>,
    pub(crate) membership: Arc<MembershipGroup>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) metrics: Arc<NodeMetrics>,
    pub(crate) origins: Arc<ShardOrigins>,
    pub(crate) started: Instant,
}

impl Groups {
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Group>> {
        self.shards.values().map(|shard| &shard.group).chain([&self.membership.group])
    }

    pub(crate) fn get(&self, id: ShardId) -> Option<&Arc<Group>> {
        match id {
            MEMBERSHIP_GROUP => Some(&self.membership.group),
            _ => self.shards.get(&id).map(|shard| &shard.group),
        }
    }

    /// The groups that this node leads and can serve.
    pub(crate) fn led(&self) -> impl Iterator<Item = (ShardId, Option<ReadPoint>)> {
        self.all().filter(|group| group.leads()).map(|group| (group.id, group.read_point()))
    }

    /// Whether `node` is this one, or answers it.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        node == self.me || self.liveness.is_alive(node)
    }

    /// The members that have not answered for so long that no replica should move to them.
    pub(crate) fn lost(&self) -> BTreeSet<NodeId> {
        let others = self.pool.others().into_keys();
        others.filter(|node| self.liveness.silent_for(*node) > LOST_AFTER).collect()
    }

    /// Whether this node has no trouble of its own.
    pub(crate) fn can_lead(&self) -> bool {
        !self.all().any(|group| group.trouble().is_some_and(|trouble| trouble.is_own()))
    }

    #[expect(clippy::expect_used, reason = "a node starts a group for every shard of the slot map")]
    pub(crate) fn shard_of(&self, user: &UserId) -> &Arc<Shard> {
        self.shards.get(&self.slots.shard_of(user)).expect("every shard has a group here")
    }

    /// The shard that `query` is for, or its id if there is none.
    pub(crate) fn shard_for(&self, query: &Query) -> Result<&Arc<Shard>, ShardId> {
        match query {
            Query::Tlog(id, _) => self.shards.get(id).ok_or(*id),
            Query::Status { user, .. }
            | Query::User { user }
            | Query::Peek { user, .. }
            | Query::Summary { user, .. } => Ok(self.shard_of(user)),
        }
    }

    /// Whether `node` may lead `group` or campaign for it, because it votes or will vote.
    pub(crate) fn may_lead(&self, node: NodeId, group: &Group) -> bool {
        if group.id == MEMBERSHIP_GROUP || group.leader() == Some(node) || group.has_voter(node) {
            return true;
        }
        let state = self.membership.state();
        state.shards.get(&group.id.0).is_none_or(|placement| placement.has_voter(node))
    }

    /// Whether `node` leads no group while another can, because its clock is wrong, it has trouble of its own,
    /// or an operator has paused it.
    pub(crate) fn is_on_standby(&self, node: NodeId) -> bool {
        let is_troubled =
            if node == self.me { !self.can_lead() } else { self.liveness.cannot_lead(node) };
        is_troubled || self.clock.is_wrong(node) || self.membership.state().paused.contains(&node)
    }

    /// Whether this node holds a complete replica of `group` that it may serve.
    pub(crate) fn hosts(&self, group: &Group) -> bool {
        if group.id == MEMBERSHIP_GROUP {
            return true;
        }
        match self.membership.state().shards.get(&group.id.0) {
            // After a power cut, the membership on this node may be older than the move.
            _ if group.replica.is_discarded() => false,
            // A move ends without a learner that is lost, so only the replica itself knows whether it is complete. One
            // that is being replaced serves until the new one does.
            Some(Placement { current, .. }) if current.learners.contains(&self.me) => {
                group.has_joined()
            }
            Some(it) => it.current.voters.contains(&self.me) && it.wanted().contains(self.me),
            None => group.has_voter(self.me),
        }
    }

    /// Whether this node has a replica of `shard` or will have one, unless the membership says otherwise.
    pub(crate) fn is_placed_here(&self, shard: ShardId) -> bool {
        let state = self.membership.state();
        state.shards.get(&shard.0).is_none_or(|placement| placement.includes(self.me))
    }

    /// Notes that `node` is alive and leads the groups `led`, as it said when it was `asked`.
    pub(crate) fn note_leader(&self, node: NodeId, led: &Leads, asked: Instant) {
        for (id, point) in led {
            let Some(group) = self.get(*id) else { continue };
            if let Some(point) = point {
                group.note_quorum(*point, asked);
            }
            if group.leader() != Some(node) {
                continue;
            }
            group.note_leader_contact(node);
            if let Some(point) = point {
                group.note_read_point(*point, asked);
            }
        }
    }
}
