//! Plans the next change of replicas and leaders.
//!
//! This one planner places the voters of all groups, and replaces those on dead nodes. It is a pure
//! function of the cluster's state and the nodes' health, and the rebalancer carries out what it
//! returns. If it misjudges a node's health, that costs only a needless copy (ADR 25).
//!
//! It works towards three goals:
//!
//! - Every shard has the configured number of [`voters`], on active nodes that answer, spread over
//!   regions and zones as well as the nodes allow.
//! - If the operator has named voting regions, each region without a voter of a shard has one
//!   learner of it.
//! - Replicas and [`leaders`] are as evenly distributed as single moves can make them. A shard
//!   counts by its [share of the hashes](ClusterState::weight), however busy it is.
//!
//! A *move* changes the replicas of one shard. Every move brings the placement nearer to these
//! goals, so the moves come to an end.
//!
//! The planner distinguishes these levels of [`Health`]. A *lost* node has been unavailable for
//! some seconds, and gets no new replica. A *dead* node has been unavailable for so long that its
//! replicas are rebuilt elsewhere, which is a *repair*. A *suspect* node has only just returned.

mod leaders;
mod voters;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use oncekey_storage::disk::DiskSpace;
use oncekey_types::{NodeId, ShardId};

use self::voters::{Allocator, FAULT_TOLERANT_MIN, Hosts, Step};
pub(crate) use self::{
    leaders::{LeadershipTransfer, TransferReason, next_transfer},
    voters::{MovePurpose, Postponed},
};
use crate::{
    cluster::{
        placement::{Load, Placement, Replicas},
        state::ClusterState,
    },
    membership::health::{ClusterHealth, Health},
};

/// Maximum number of concurrent moves. It applies to each kind of move: repairs, other changes of
/// voters, and new learners.
pub(crate) const MOVES_MAX: usize = 2;

/// A planned change of a shard's replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Move {
    pub(crate) shard: ShardId,
    /// The placement that it changes.
    pub(crate) from: Placement,
    pub(crate) to: Replicas,
    pub(crate) purpose: MovePurpose,
}

/// Returns the next change of placement, or `None` if nothing should start now.
///
/// Correcting a move that is in progress comes first. Then come repairs, then other moves of
/// voters, then learners. A move never waits for less urgent ones, and those do not count towards
/// its limit of [`MOVES_MAX`]. So a slow copy that only balances the load cannot keep a shard from
/// getting its voters back.
pub(crate) fn next_move(state: &ClusterState, health: &ClusterHealth) -> Option<Move> {
    let planner = Planner::new(state, health);
    let revised = planner.moving().find_map(|(shard, placement)| planner.revise(shard, placement));
    revised.or_else(|| planner.move_voters()).or_else(|| planner.move_learners())
}

/// Chooses the replicas of a new shard. The spread over regions and zones matters most. Among
/// equally well placed nodes, it avoids the `full` ones, and then prefers those with the least
/// load.
pub(crate) fn new_replicas(state: &ClusterState, full: &BTreeSet<NodeId>) -> Replicas {
    let all_up = ClusterHealth::default();
    let planner = Planner::new(state, &all_up);
    let voters = planner.allocator.first_voters(full);
    let regions = planner.learner_regions(&voters);
    let learners = regions.iter().filter_map(|nodes| planner.best_learner(nodes, full)).collect();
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
    Allocator::for_membership(state, health).next(current, &Hosts::default())
}

/// Whether no move is running, and none will start unless an operator acts or a node's availability
/// changes. A move that only waits for a suspect node counts as pending.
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

/// Returns the reasons why groups do not get better voters yet. `membership` has the voters of the
/// membership group.
pub(crate) fn postponed(
    state: &ClusterState,
    health: &ClusterHealth,
    membership: &BTreeSet<NodeId>,
) -> BTreeSet<Postponed> {
    let planner = Planner::new(state, health);
    let of_shards = planner.stable().map(|(shard, placement)| planner.step(shard, placement));
    let of_membership = match membership_step(state, health, membership) {
        // The membership group has enough voters, and merely could have more. We do not report
        // that, because an operator would think that the shards lack a node.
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
    /// How full the disks will be when the copies in progress have finished.
    disks: BTreeMap<NodeId, DiskSpace>,
}

impl<'a> Planner<'a> {
    fn new(state: &'a ClusterState, health: &'a ClusterHealth) -> Self {
        Self {
            state,
            health,
            allocator: Allocator::for_shards(state, health),
            active: state.active().collect(),
            learner_load: state.load(|replicas| &replicas.learners),
            disks: health.usage.projected(state),
        }
    }

    fn shards(&self) -> impl Iterator<Item = (ShardId, &'a Placement)> {
        self.state.shards.iter().map(|(shard, placement)| (*shard, placement))
    }

    /// The shards whose voters do not change at the moment.
    fn stable(&self) -> impl Iterator<Item = (ShardId, &'a Placement)> {
        self.shards().filter(|(_, placement)| !placement.changes_voters())
    }

    /// The shards whose voters are changing. Shards without a quorum are left out, because they
    /// make no progress and must not hold up the others.
    fn moving(&self) -> impl Iterator<Item = (ShardId, &'a Placement)> {
        let has_quorum = |voters| self.allocator.spare_voters(voters).is_some();
        self.shards().filter(move |(_, placement)| {
            placement.changes_voters() && has_quorum(&placement.current.voters)
        })
    }

    /// Plans the next change of a shard's voters from its current ones, as if no move had begun.
    /// Returns `None` if the voters are right, and an error if a change is needed but must wait.
    fn step(&self, shard: ShardId, placement: &Placement) -> Result<Option<Step>, Postponed> {
        let voters = &placement.current.voters;
        let needs_successor = |voter: &NodeId| {
            self.health.is_lost(*voter) || self.allocator.replacement(*voter).is_some()
        };
        let is_repair = voters.len() < FAULT_TOLERANT_MIN || voters.iter().any(needs_successor);

        // A repair may fill a disk further than other moves may.
        let fits = if is_repair { DiskSpace::fits_repair } else { DiskSpace::fits };
        self.allocator.next(voters, &self.hosts(shard, placement, fits))
    }

    /// Returns the nodes that have or are getting the data of `shard`, and those that have no room
    /// for it according to `fits`.
    fn hosts(
        &self,
        shard: ShardId,
        placement: &Placement,
        fits: fn(DiskSpace, u64) -> bool,
    ) -> Hosts {
        let size = self.health.usage.size(self.state, shard);
        let holders = placement.holders();
        let others = self.disks.iter().filter(|(node, _)| !holders.contains(node));
        let full = others.filter(|(_, disk)| !fits(**disk, size)).map(|(node, _)| *node);
        let full = full.chain(self.out_of_space(placement)).collect();
        Hosts { holders, full }
    }

    /// The nodes whose disks cannot take the rest of the copy that they are getting.
    ///
    /// Both our projection of the disk and the node's own report must say so. The projection alone
    /// is not enough. Just before a copy is installed, its bytes are on the disk but belong to no
    /// replica, so the projection counts them both as used and as still to come. Cancelling the
    /// move at that moment would throw away hours of copying.
    fn out_of_space(&self, placement: &Placement) -> BTreeSet<NodeId> {
        let is_full =
            |node: &NodeId| self.disks.get(node).is_some_and(|disk| disk.is_almost_full());
        let complaining = placement.added().filter(|node| self.health.usage.full.contains(node));
        complaining.filter(is_full).collect()
    }

    /// Reconsiders a move of voters that is in progress. Returns the move that replaces it, or
    /// `None` if it should continue.
    ///
    /// A copy can take hours, in which nodes fail and return. Changing course may waste what has
    /// been copied, so a better plan alone is no reason for it. There are three reasons: the move
    /// cannot finish, a voter needs a repair, or the node that the move replaces is back.
    fn revise(&self, shard: ShardId, placement: &Placement) -> Option<Move> {
        // There are two alternatives to continuing: the step that we would plan now, and
        // cancelling, which is a move back to the current voters.
        let new_plan = self.step(shard, placement);
        let cancel =
            Step { purpose: MovePurpose::Repair, voters: placement.current.voters.clone() };

        let step = if self.is_blocked(placement) {
            // The move cannot finish. Follow the new plan if there is one, or else cancel.
            if let Ok(Some(step)) = new_plan { step } else { cancel }
        } else if self.awaits_voter(placement) {
            // A voter that stays in the group is down. It may only be rebooting, so keep copying
            // until its repair is due.
            let Ok(Some(repair)) = new_plan else { return None };
            repair
        } else {
            // The move can finish, but is needless if the node that it replaces has returned.
            let Ok(step) = new_plan else { return None };
            let alternative = step.unwrap_or(cancel);
            self.saves_copying(shard, placement, &alternative).then_some(alternative)?
        };

        // The new plan may turn out to be the very move that is running.
        let revised = self.with_learners(shard, placement, step);
        (revised.to != *placement.wanted()).then_some(revised)
    }

    /// Whether switching from the running move to `alternative` lets a node that has returned keep
    /// its replica, without throwing away a copy that is already half done.
    fn saves_copying(&self, shard: ShardId, placement: &Placement, alternative: &Step) -> bool {
        let voters = &alternative.voters;
        let is_needless = self.evicts_returned(shard, placement, &self.allocator.load);
        let keeps_returned = self.returned(&placement.current.voters).is_subset(voters);
        let keeps_copies = placement.added().all(|node| voters.contains(&node));
        is_needless && keeps_returned && (keeps_copies || self.is_under_half_copied(shard))
    }

    /// Whether a move cannot finish, because a new voter is lost, drained or out of space, or
    /// because another voter is not expected back.
    ///
    /// There is one exception. A move that replaces all voters continues even if a new voter is
    /// drained or out of space. The shard may already have switched to the new voters. To go back,
    /// its leader would have to transfer leadership to an old voter, and none would be left in the
    /// group.
    fn is_blocked(&self, placement: &Placement) -> bool {
        let wanted = &placement.wanted().voters;
        let added = wanted - &placement.current.voters;
        let is_gone = |voter: &NodeId| {
            let limit = if added.contains(voter) { Health::Lost } else { Health::LongDead };
            self.health.of(*voter) >= limit || !self.state.is_admitted(*voter)
        };

        let usable = &self.active - &self.out_of_space(placement);
        let keeps_voter = added.len() < wanted.len();
        wanted.iter().any(is_gone) || (keeps_voter && !added.is_subset(&usable))
    }

    /// Whether one of the voters that the shard should have after its move is lost.
    fn awaits_voter(&self, placement: &Placement) -> bool {
        placement.wanted().voters.iter().any(|voter| self.health.is_lost(*voter))
    }

    /// Those of the `nodes` that are active and have just returned from an absence.
    fn returned(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let active = nodes.intersection(&self.active).copied();
        active.filter(|node| self.health.of(*node) == Health::Suspect).collect()
    }

    /// Whether a running move needlessly takes a replica from a node that has returned. That node
    /// needs only the entries that it has missed, so a full copy is worthwhile only if it also
    /// evens out the `load`.
    fn evicts_returned(&self, shard: ShardId, placement: &Placement, load: &Load) -> bool {
        let weight = self.state.weight(shard).into();
        let leaving = placement.current.all().filter(|node| !placement.wanted().contains(*node));
        // `load` already counts the move as done. If the new node's load then exceeds the old
        // node's by the shard's weight or more, the two were at least as even without the move.
        let gains_nothing = |out| placement.added().all(|into| load.gap(into, out) >= weight);
        let is_copying = placement.added().next().is_some();
        is_copying && self.returned(&leaving.collect()).into_iter().any(gains_nothing)
    }

    fn is_under_half_copied(&self, shard: ShardId) -> bool {
        let progress = self.health.usage.progress(self.state, shard);
        progress.copied_bytes < progress.expected_bytes / 2
    }

    /// Returns the most urgent new move of voters, unless too many are running.
    fn move_voters(&self) -> Option<Move> {
        let steps = self.stable().filter_map(|(shard, placement)| {
            Some((shard, placement, self.step(shard, placement).ok().flatten()?))
        });
        // Of two repairs, that of the shard with fewer voters to spare comes first.
        let most_urgent = steps.min_by_key(|(_, placement, step)| {
            (Reverse(step.purpose), self.allocator.spare_voters(&placement.current.voters))
        });

        // Count the running moves that the new move competes with for `MOVES_MAX`. A repair
        // competes only with other repairs, and moves that wait for a lost voter do not count at
        // all.
        let is_repair = |placement: &Placement| {
            let current = &placement.current.voters;
            current.iter().any(|voter| self.health.is_lost(*voter))
                || current.len() < placement.wanted().voters.len()
        };
        let moving = self.moving().filter(|(_, placement)| !self.awaits_voter(placement));
        let running = match &most_urgent {
            Some((.., Step { purpose: MovePurpose::Repair, .. })) => {
                moving.filter(|(_, placement)| is_repair(placement)).count()
            }
            Some(_) | None => moving.count(),
        };
        if running >= MOVES_MAX {
            return None;
        }

        let (shard, placement, step) = most_urgent.or_else(|| self.balance())?;
        Some(self.with_learners(shard, placement, step))
    }

    /// Returns the move that evens out the load most, among the shards that need no other change.
    fn balance(&self) -> Option<(ShardId, &'a Placement, Step)> {
        let swaps = self.stable().filter_map(|(shard, placement)| {
            let hosts = self.hosts(shard, placement, DiskSpace::fits);
            let weight = self.state.weight(shard);
            let swap = self.allocator.balance(&placement.current.voters, &hosts, weight)?;
            (self.step(shard, placement) == Ok(None)).then_some((shard, placement, swap))
        });
        let (shard, placement, swap) =
            swaps.min_by_key(|(.., swap)| self.allocator.load.gap(swap.into, swap.out))?;
        Some((shard, placement, Step { purpose: MovePurpose::Balance, voters: swap.voters }))
    }

    /// Turns a `step` of voters into a move, by choosing the learners. Only nodes that already have
    /// the data are chosen, so that the move needs no further copy. For example, a voter that
    /// leaves stays as a learner if its region needs one.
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

    /// Returns the next change of learners, in a shard whose voters are not changing.
    fn move_learners(&self) -> Option<Move> {
        let is_in_progress = |placement: &Placement| {
            let is_active = |node| self.active.contains(&node);
            placement.target.as_ref().is_some_and(|target| target.all().all(is_active))
        };
        let running = self.shards().filter(|(_, placement)| is_in_progress(placement)).count();

        self.stable().find_map(|(shard, from)| {
            let Replicas { voters, learners: now } = from.wanted();
            let is_needless = self.evicts_returned(shard, from, &self.learner_load)
                && self.is_under_half_copied(shard);
            let learners = if is_needless || !self.out_of_space(from).is_empty() {
                // Cancel the copy, and go back to the current learners.
                self.kept_learners(voters, &from.current.learners)
            } else if is_in_progress(from) {
                // Let the copy continue, but drop learners that are no longer needed, because the
                // move may be waiting for one of them.
                self.kept_learners(voters, now)
            } else if running >= MOVES_MAX {
                return None;
            } else {
                self.learners(shard, from)
            };

            let to = Replicas { voters: voters.clone(), learners };
            let purpose = MovePurpose::Balance;
            (to.learners != *now).then(|| Move { shard, from: from.clone(), to, purpose })
        })
    }

    /// The active nodes of each region in which a shard with these `voters` needs a learner.
    fn learner_regions(&self, voters: &BTreeSet<NodeId>) -> Vec<BTreeSet<NodeId>> {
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

    /// Chooses learners among the `holders`, which have the shard's data: at most one for each
    /// region that needs a learner.
    fn kept_learners(
        &self,
        voters: &BTreeSet<NodeId>,
        holders: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let regions = self.learner_regions(voters);
        regions.iter().filter_map(|nodes| nodes.intersection(holders).next().copied()).collect()
    }

    fn best_learner(&self, nodes: &BTreeSet<NodeId>, full: &BTreeSet<NodeId>) -> Option<NodeId> {
        let drawbacks = |node: &NodeId| {
            (full.contains(node), self.health.of(*node), self.learner_load.of(*node))
        };
        nodes.iter().copied().min_by_key(drawbacks)
    }

    /// Chooses the learners that `shard` should have. A region keeps its learner unless that node
    /// is dead, or moving to another node there would even out the load.
    fn learners(&self, shard: ShardId, placement: &Placement) -> BTreeSet<NodeId> {
        let Replicas { voters, learners: now } = placement.wanted();
        let full = self.hosts(shard, placement, DiskSpace::fits).full;
        let health = |node| self.health.of(node);
        let load = |node| self.learner_load.of(node);

        let choose = |nodes: &BTreeSet<NodeId>| {
            let best = self.best_learner(nodes, &full).filter(|node| !full.contains(node));
            let is_replaced = |learner: NodeId| {
                best.is_some_and(|best| match health(best) {
                    Health::Up | Health::Suspect if health(learner) >= Health::Dead => true,
                    Health::Up => load(learner) > load(best) + self.state.weight(shard),
                    Health::Suspect | Health::Lost | Health::Dead | Health::LongDead => false,
                })
            };
            nodes.intersection(now).copied().find(|learner| !is_replaced(*learner)).or(best)
        };
        self.learner_regions(voters).iter().filter_map(choose).collect()
    }
}

#[cfg(test)]
mod tests;
