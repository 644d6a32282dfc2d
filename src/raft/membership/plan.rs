//! Plans the next change of replicas and leaders. Planning does no I/O.
//!
//! A step changes the [`voters`] of a group, the learners of a shard, or one of the [`leaders`]. The goal: every shard
//! has the configured number of voters, on active nodes that answer, placed as well as the nodes allow, and the load of
//! the nodes is as even as that permits. If voting regions are named, each region without a voter of a shard has one
//! learner of it. Every step brings the placement nearer to that, so planning ends. A shard counts by its
//! [size](ClusterState::weight), however busy it is.

mod cache;
mod chain;
mod leaders;
mod voters;

use std::{cmp::Reverse, collections::BTreeSet};

use oncekey_types::{NodeId, ShardId};

pub(crate) use self::{
    cache::{Inputs, PlanCache, RebalancePlan},
    leaders::{Leaders, LeadershipTransfer, TransferReason, next_transfer},
    voters::{MovePurpose, Postponed},
};
use self::{
    chain::Hop,
    voters::{Allocator, FAULT_TOLERANT_MIN, Step},
};
use crate::{
    cluster::{
        placement::{Load, Placement, Replicas},
        state::ClusterState,
    },
    membership::health::{ClusterHealth, Health},
};

/// Maximum number of concurrent moves. It applies to each kind of move: repairs, other changes of voters, and new
/// learners.
pub(crate) const MOVES_MAX: usize = 2;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Move {
    pub(crate) shard: ShardId,
    /// The placement that it changes.
    pub(crate) from: Placement,
    pub(crate) to: Replicas,
    pub(crate) purpose: MovePurpose,
}

/// The next change of placement; none while the maximum number is in progress.
///
/// Repairs come first, then other moves of voters, then learners. A move never waits for less urgent ones, and these do
/// not count towards its limit, so a slow copy that only balances the load cannot keep a shard from getting its voters
/// back.
pub(crate) fn next_move(state: &ClusterState, health: &ClusterHealth) -> Option<Move> {
    let planner = Planner::new(state, health);
    planner.unblock().or_else(|| planner.move_voters()).or_else(|| planner.move_learners())
}

/// The replicas of a new shard: where they are placed best, and then on the nodes that have the fewest.
pub(crate) fn new_replicas(state: &ClusterState) -> Replicas {
    let all_up = ClusterHealth::default();
    let planner = Planner::new(state, &all_up);
    let voters = planner.allocator.first_voters();
    let learners = planner.learners(ShardId(state.shard_count()), &voters, &BTreeSet::new());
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
    let of_shards = planner.stable().map(|(_, placement)| planner.step(placement));
    let of_membership = match membership_step(state, health, membership) {
        // The group has enough voters, and only could have more. An operator would take this for the shards' reason.
        Err(Postponed::NoNode(node))
            if !membership.contains(&node) && membership.len() >= FAULT_TOLERANT_MIN =>
        {
            Ok(None)
        }
        step => step,
    };
    let steps = of_shards.chain([of_membership]);
    let mut reasons: BTreeSet<_> = steps.filter_map(Result::err).collect();
    let suspects = health.nodes.iter().filter(|(_, health)| **health == Health::Suspect);
    for (node, _) in suspects {
        if !is_at_rest(state, health, membership) {
            reasons.insert(Postponed::Suspect(*node));
        }
    }
    reasons
}

struct Planner<'a> {
    state: &'a ClusterState,
    health: &'a ClusterHealth,
    allocator: Allocator<'a>,
    active: BTreeSet<NodeId>,
    learner_load: Load,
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
    fn stable(&self) -> impl Iterator<Item = (ShardId, &'a Placement)> {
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

    /// Replaces or cancels a move, because one of its nodes was lost or drained after it was planned.
    ///
    /// A move to a drained node goes on if no voter stays. That node may lead the shard by now, and would find no voter to
    /// take over.
    fn unblock(&self) -> Option<Move> {
        let is_gone = |voter: &NodeId| self.health.is_lost(*voter) || !self.state.admits(*voter);
        let is_blocked = |placement: &Placement| {
            let wanted = &placement.wanted().voters;
            let added = wanted - &placement.current.voters;
            let adds_drained = !added.is_subset(&self.active);
            let keeps_voter = added.len() < wanted.len();
            wanted.iter().any(is_gone) || (adds_drained && keeps_voter)
        };
        let (shard, placement) = self.moving().find(|(_, placement)| is_blocked(placement))?;
        let cancel =
            || Step { purpose: MovePurpose::Repair, voters: placement.current.voters.clone() };
        let step = self.step(placement).ok().flatten().unwrap_or_else(cancel);
        Some(self.with_learners(shard, placement, step))
    }

    fn move_voters(&self) -> Option<Move> {
        let steps = self.stable().filter_map(|(shard, placement)| {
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
            Some((.., Step { purpose: MovePurpose::Repair, .. })) => {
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

    /// The next move that evens out the load.
    fn balance(&self) -> Option<(ShardId, &'a Placement, Step)> {
        let mut hops = Vec::new();
        let placed = self.stable().filter(|(_, placement)| self.step(placement) == Ok(None));
        for (shard, placement) in placed {
            let weight = self.state.weight(shard);
            let swaps =
                self.allocator.harmless_swaps(&placement.current.voters, &placement.holders());
            hops.extend(swaps.iter().map(|swap| Hop {
                shard,
                weight,
                from: swap.out,
                to: swap.into,
            }));
        }
        let hop = chain::next_hop(&hops, &self.allocator.load, &Load::default());
        let Hop { shard, from, to, .. } = hop.or_else(|| self.follower_to_move(&hops))?;
        let placement = self.state.shards.get(&shard)?;
        let mut voters = placement.current.voters.clone();
        voters.remove(&from);
        voters.insert(to);
        Some((shard, placement, Step { purpose: MovePurpose::Balance, voters }))
    }

    /// One of the `hops` that takes a follower from a node that has more than its share of the work, because it both
    /// holds and leads more than another. Leading a shard counts as much as holding it (ADR 25).
    ///
    /// It uses the optimal assignment of leaders instead of the current one, so that an election never causes a copy.
    /// Each such move improves the optimum, so the moves come to an end. But the optimum can be found only if all
    /// shards weigh the same.
    fn follower_to_move(&self, hops: &[Hop]) -> Option<Hop> {
        let state = self.state;
        let count = state.shard_count();
        let is_changing = count < state.growth.shards_wanted || self.moving().next().is_some();
        if hops.is_empty() || is_changing || !count.is_power_of_two() {
            return None;
        }
        let leaders = leaders::best(state);
        let voter_load = &self.allocator.load;
        let leader_load = leaders::load(state, &leaders);
        let work = |node: &NodeId| usize::from(voter_load.of(*node) + leader_load.of(*node));
        let share = self.active.iter().map(work).sum::<usize>().div_ceil(self.active.len());
        let relieves = |&Hop { shard, from, to, .. }: &Hop| {
            let is_follower = leaders.get(&shard) != Some(&from);
            is_follower
                && work(&from) > share
                && voter_load.gap(from, to) > 0
                && leader_load.gap(from, to) > 0
        };
        hops.iter().copied().find(relieves)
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
        self.stable().find_map(|(shard, from)| {
            let Replicas { voters, learners: now } = from.wanted();
            let learners = if is_in_progress(from) {
                // The move may be waiting for a learner that is no longer needed.
                self.kept_learners(voters, now)
            } else if running >= MOVES_MAX {
                return None;
            } else {
                self.learners(shard, voters, now)
            };
            let to = Replicas { voters: voters.clone(), learners };
            let purpose = MovePurpose::Balance;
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

    /// The learners that `shard` with these `voters` should have instead of those that it has `now`.
    fn learners(
        &self,
        shard: ShardId,
        voters: &BTreeSet<NodeId>,
        now: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let health = |node| self.health.of(node);
        let load = |node| self.learner_load.of(node);
        let choose = |nodes: &BTreeSet<NodeId>| {
            let with_room = nodes.difference(&self.health.full).copied();
            let best = with_room.min_by_key(|node| (health(*node), load(*node)));
            let is_replaced = |learner: NodeId| {
                best.is_some_and(|best| match health(best) {
                    Health::Up | Health::Suspect if health(learner) >= Health::Dead => true,
                    Health::Up => load(learner) > load(best) + self.state.weight(shard),
                    Health::Suspect | Health::Lost | Health::Dead | Health::LongDead => false,
                })
            };
            nodes.intersection(now).copied().find(|learner| !is_replaced(*learner)).or(best)
        };
        self.without_voter(voters).iter().filter_map(choose).collect()
    }
}

#[cfg(test)]
mod tests;
