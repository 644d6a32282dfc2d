//! Plans the next change of replicas and leaders. Planning does no I/O.
//!
//! A step changes the [`voters`] of a group, or the learners of a shard. The goal: every shard has the configured number
//! of voters, on active nodes that answer, placed as well as the nodes allow, and no node has two voters more than
//! another without need. If voting regions are named, each region without a voter of a shard has one learner of it.
//! Every step brings the placement nearer to that, so planning ends. All shards count the same, however busy they are.

mod voters;

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
};

use oncekey_types::{NodeId, ShardId};

use self::voters::{Allocator, Step};
pub(crate) use self::voters::{Postponed, Purpose};
use crate::{
    cluster::{
        placement::{Placement, Replicas},
        state::ClusterState,
    },
    membership::health::{ClusterHealth, Health},
};

/// Maximum number of shards that are repaired at the same time, of those whose voters change for another reason, and of
/// those that get new learners.
pub(crate) const MOVES_MAX: usize = 2;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Move {
    pub(crate) shard: ShardId,
    /// The placement that it changes.
    pub(crate) from: Placement,
    pub(crate) to: Replicas,
    pub(crate) purpose: Purpose,
}

/// The next change of placement; none while the maximum number is in progress.
///
/// Repairs come first, then other moves of voters, then learners. No kind waits for a later one or counts it, so a slow
/// copy that only balances the load cannot keep a shard from getting its voters back.
pub(crate) fn next_move(state: &ClusterState, health: &ClusterHealth) -> Option<Move> {
    let planner = Planner::new(state, health);
    planner.unblock().or_else(|| planner.move_voters()).or_else(|| planner.move_learners())
}

/// The replicas of a new shard: where they are placed best, and then on the nodes that have the fewest.
pub(crate) fn new_replicas(state: &ClusterState) -> Replicas {
    let all_up = ClusterHealth::default();
    let planner = Planner::new(state, &all_up);
    let voters = planner.allocator.first_voters();
    let learners = planner.learners(&voters, &BTreeSet::new());
    Replicas { voters, learners }
}

/// The next voters of the membership group, which has the voters `current`.
pub(crate) fn membership_voters(
    state: &ClusterState,
    health: &ClusterHealth,
    current: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let step = membership_step(state, health, current).ok().flatten();
    step.map_or_else(|| current.clone(), |step| step.voters)
}

fn membership_step(
    state: &ClusterState,
    health: &ClusterHealth,
    current: &BTreeSet<NodeId>,
) -> Result<Option<Step>, Postponed> {
    Allocator::for_membership(state, health).next(current, &state.admitted().collect())
}

/// Whether all groups are where they should be, as far as that needs no operator and no lost node.
pub(crate) fn is_at_rest(
    state: &ClusterState,
    health: &ClusterHealth,
    membership: &BTreeSet<NodeId>,
) -> bool {
    let health = &health.without_suspects();
    state.shards.values().all(|placement| placement.target.is_none())
        && !Allocator::for_shards(state, health).awaits_locations()
        && next_move(state, health).is_none()
        && membership_voters(state, health, membership) == *membership
}

/// Why groups do not get better voters yet. `membership` are the voters of the membership group.
pub(crate) fn postponed(
    state: &ClusterState,
    health: &ClusterHealth,
    membership: &BTreeSet<NodeId>,
) -> BTreeSet<Postponed> {
    let planner = Planner::new(state, health);
    let of_shards = planner.resting().map(|(_, placement)| planner.step(placement));
    let steps = of_shards.chain([membership_step(state, health, membership)]);
    let mut reasons: BTreeSet<_> = steps.filter_map(Result::err).collect();
    let suspects = health.nodes.iter().filter(|(_, health)| **health == Health::Suspect);
    for (node, _) in suspects.filter(|_| !is_at_rest(state, health, membership)) {
        reasons.insert(Postponed::Suspect(*node));
    }
    reasons
}

struct Planner<'a> {
    state: &'a ClusterState,
    health: &'a ClusterHealth,
    allocator: Allocator<'a>,
    active: BTreeSet<NodeId>,
    /// The number of learners on each node.
    learner_load: BTreeMap<NodeId, usize>,
}

impl<'a> Planner<'a> {
    fn new(state: &'a ClusterState, health: &'a ClusterHealth) -> Self {
        Self {
            state,
            health,
            allocator: Allocator::for_shards(state, health),
            active: state.active().collect(),
            learner_load: state.load(|replicas| &replicas.learners),
        }
    }

    fn shards(&self) -> impl Iterator<Item = (ShardId, &'a Placement)> {
        self.state.shards.iter().map(|(shard, placement)| (*shard, placement))
    }

    /// The shards whose voters do not change at the moment.
    fn resting(&self) -> impl Iterator<Item = (ShardId, &'a Placement)> {
        self.shards().filter(|(_, placement)| !placement.changes_voters())
    }

    /// The shards whose voters change. One without a quorum makes no progress, and must not hold up the others.
    fn moving(&self) -> impl Iterator<Item = (ShardId, &'a Placement)> {
        let has_quorum = |voters| self.allocator.spare_voters(voters).is_some();
        self.shards().filter(move |(_, placement)| {
            placement.changes_voters() && has_quorum(&placement.current.voters)
        })
    }

    fn step(&self, placement: &Placement) -> Result<Option<Step>, Postponed> {
        self.allocator.next(&placement.current.voters, &placement.holders())
    }

    /// Replaces or cancels a move that cannot finish, because a node was lost or drained after it was planned.
    fn unblock(&self) -> Option<Move> {
        let is_blocked = |placement: &Placement| {
            let wanted = &placement.wanted().voters;
            let mut added = wanted.difference(&placement.current.voters);
            wanted.iter().any(|voter| self.health.is_lost(*voter))
                || added.any(|voter| !self.active.contains(voter))
        };
        let (shard, placement) = self.moving().find(|(_, placement)| is_blocked(placement))?;
        let cancel = || Step { purpose: Purpose::Repair, voters: placement.current.voters.clone() };
        let step = self.step(placement).ok().flatten().unwrap_or_else(cancel);
        Some(self.with_learners(shard, placement, step))
    }

    fn move_voters(&self) -> Option<Move> {
        let steps = self.resting().filter_map(|(shard, placement)| {
            Some((shard, placement, self.step(placement).ok().flatten()?))
        });
        // Of two repairs, that of the shard with fewer voters to spare comes first.
        let most_urgent = steps.min_by_key(|(_, placement, step)| {
            (Reverse(step.purpose), self.allocator.spare_voters(&placement.current.voters))
        });
        let is_repair = |placement: &Placement| {
            let current = &placement.current.voters;
            current.iter().any(|voter| self.health.is_lost(*voter))
                || current.len() < placement.wanted().voters.len()
        };
        let running = match &most_urgent {
            Some((.., Step { purpose: Purpose::Repair, .. })) => {
                self.moving().filter(|(_, placement)| is_repair(placement)).count()
            }
            Some(_) | None => self.moving().count(),
        };
        if running >= MOVES_MAX {
            return None;
        }
        let (shard, placement, step) = most_urgent.or_else(|| self.balance())?;
        Some(self.with_learners(shard, placement, step))
    }

    /// The move between the nodes whose loads differ most.
    fn balance(&self) -> Option<(ShardId, &'a Placement, Step)> {
        let placed = self.resting().filter(|(_, placement)| self.step(placement) == Ok(None));
        let swaps = placed.filter_map(|(shard, placement)| {
            let (gap, voters) =
                self.allocator.balance(&placement.current.voters, &placement.holders())?;
            Some((gap, (shard, placement, Step { purpose: Purpose::Balance, voters })))
        });
        swaps.min_by_key(|(gap, _)| Reverse(*gap)).map(|(_, swap)| swap)
    }

    /// The move that takes `step`. A voter that leaves has the data, so it stays as a learner if its region needs one.
    fn with_learners(
        &self,
        shard: ShardId,
        from: &Placement,
        Step { purpose, voters }: Step,
    ) -> Move {
        let complete = from.current.all().filter(|node| from.wanted().contains(*node)).collect();
        let learners = self.kept_learners(&voters, &complete);
        Move { shard, from: from.clone(), to: Replicas { voters, learners }, purpose }
    }

    fn move_learners(&self) -> Option<Move> {
        let is_in_progress = |placement: &Placement| {
            let is_active = |node| self.active.contains(&node);
            placement.target.as_ref().is_some_and(|target| target.all().all(is_active))
        };
        let running = self.shards().filter(|(_, placement)| is_in_progress(placement)).count();
        self.resting().find_map(|(shard, from)| {
            let Replicas { voters, learners: now } = from.wanted();
            let learners = match is_in_progress(from) {
                // It may wait for a learner that is not needed any more.
                true => self.kept_learners(voters, now),
                false if running >= MOVES_MAX => return None,
                false => self.learners(voters, now),
            };
            let to = Replicas { voters: voters.clone(), learners };
            let purpose = Purpose::Balance;
            (to.learners != *now).then(|| Move { shard, from: from.clone(), to, purpose })
        })
    }

    /// The active nodes of each region in which a shard with these `voters` needs a learner.
    fn without_voter(&self, voters: &BTreeSet<NodeId>) -> Vec<BTreeSet<NodeId>> {
        let state = self.state;
        let needs_learner = |region: &&str| {
            !state.voting_regions.is_empty()
                && voters.iter().all(|voter| state.region(*voter) != *region)
        };
        let nodes = |region| {
            self.active.iter().copied().filter(|node| state.region(*node) == region).collect()
        };
        state.regions().into_iter().filter(needs_learner).map(nodes).collect()
    }

    /// Those of the `holders` of a shard's data that are needed as learners beside its `voters`.
    fn kept_learners(
        &self,
        voters: &BTreeSet<NodeId>,
        holders: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let regions = self.without_voter(voters);
        regions.iter().filter_map(|nodes| nodes.intersection(holders).next().copied()).collect()
    }

    /// The learners that a shard with these `voters` should have instead of those that it has `now`.
    fn learners(&self, voters: &BTreeSet<NodeId>, now: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let health = |node| self.health.of(node);
        let load = |node| self.learner_load.get(&node).copied().unwrap_or_default();
        let choose = |nodes: &BTreeSet<NodeId>| {
            let with_room = nodes.difference(&self.health.full).copied();
            let best = with_room.min_by_key(|node| (health(*node), load(*node)));
            let is_replaced = |learner: NodeId| {
                best.is_some_and(|best| match health(best) {
                    Health::Up | Health::Suspect if health(learner) >= Health::Dead => true,
                    Health::Up => load(learner) >= load(best) + 2,
                    Health::Suspect | Health::Lost | Health::Dead | Health::LongDead => false,
                })
            };
            nodes.intersection(now).copied().find(|learner| !is_replaced(*learner)).or(best)
        };
        self.without_voter(voters).iter().filter_map(choose).collect()
    }
}

/// A change of a shard's leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Transfer {
    pub(crate) shard: ShardId,
    pub(crate) to: NodeId,
    pub(crate) reason: Reason,
}

/// Why leadership moves. Later ones matter more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reason {
    /// The leader leads at least two shards more than the next one, whose region is as good.
    Balance,
    /// The next leader is in an earlier voting region.
    Region,
    /// The leader is not active.
    Drain,
}

/// The most urgent transfer of leadership to a node that `is_ready` for the shard.
pub(crate) fn next_transfer(
    state: &ClusterState,
    leaders: &BTreeMap<ShardId, NodeId>,
    is_ready: impl Fn(ShardId, NodeId) -> bool,
) -> Option<Transfer> {
    let active: BTreeSet<NodeId> = state.active().collect();
    let led_by = |node: NodeId| leaders.values().filter(|leader| **leader == node).count();
    let transfer = |(&shard, &leader): (&ShardId, &NodeId)| {
        let placement = state.shards.get(&shard)?;
        let staying = placement.current.voters.intersection(&placement.wanted().voters).copied();
        let others = staying.filter(|node| *node != leader && is_ready(shard, *node));
        let to = others.min_by_key(|node| (state.rank(*node), led_by(*node)))?;
        let gain = led_by(leader).saturating_sub(led_by(to));
        let reason = match state.rank(to).cmp(&state.rank(leader)) {
            _ if !active.contains(&leader) => Reason::Drain,
            Ordering::Less => Reason::Region,
            // A new leader would start the snapshot of a move again, which balance is not worth. A move may be stuck
            // for ever, though, so the other reasons do not wait for it.
            Ordering::Equal if gain >= 2 && placement.target.is_none() => Reason::Balance,
            Ordering::Equal | Ordering::Greater => return None,
        };
        Some((gain, Transfer { shard, to, reason }))
    };
    let transfers = leaders.iter().filter_map(transfer);
    transfers.max_by_key(|(gain, it)| (it.reason, *gain, Reverse(it.shard))).map(|(_, it)| it)
}

#[cfg(test)]
mod tests;
