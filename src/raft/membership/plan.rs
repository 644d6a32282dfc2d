//! Plans the next change of replicas and leaders, and the voters of the membership group.
//!
//! Planning does no I/O. A step moves one voter of a shard, or changes its learners. The goal: every shard has the
//! configured number of voters, on active nodes, in the voting regions, in as many regions and zones as possible, and
//! no node has two voters more than another without need. If voting regions are named, each region without a voter of a
//! shard has one learner of it. Every step brings the placement nearer to that, so planning ends. All shards count the
//! same, however busy they are.
//!
//! Regions only say which nodes are better, and never make a shard smaller. If the voting regions have too few nodes,
//! because some were drained or have moved, nodes of other regions vote.

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
};

use oncekey_types::NodeId;

use crate::cluster::{
    member::Location,
    placement::{Placement, Replicas},
    state::{ClusterState, MemberState},
};

/// Maximum number of shards whose voters change at the same time, and of those that get new learners.
pub(crate) const MOVES_MAX: usize = 2;
/// Maximum number of voters of the membership group.
const VOTERS_MAX: usize = 5;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Move {
    pub(crate) shard: u16,
    /// The placement that it changes.
    pub(crate) from: Placement,
    pub(crate) to: Replicas,
}

/// The next change of placement; none while the maximum number is in progress.
///
/// Voters come first. Their moves neither wait for those of learners, nor count them, so a learner that does not catch
/// up cannot keep a shard from getting its voters.
///
/// Nothing moves to one of the `lost` nodes if that can be avoided, because such a move would wait, and others behind
/// it.
pub(crate) fn next_move(state: &ClusterState, lost: &BTreeSet<NodeId>) -> Option<Move> {
    let voters = View::of(state, lost, |replicas| &replicas.voters);
    let learners = View::of(state, lost, |replicas| &replicas.learners);
    let move_voters = |(shard, voters): (u16, BTreeSet<NodeId>)| {
        let from = state.shards.get(&shard)?.clone();
        // A voter that leaves has the data, so it stays as a learner if its region needs one.
        let holders = from.current.all().filter(|node| from.wanted().contains(*node)).collect();
        let learners = learners.kept(&voters, &holders);
        Some(Move { shard, from, to: Replicas { voters, learners } })
    };
    let mut shards = state.shards.iter();
    let unblock = |it| voters.avoid_lost(it).or_else(|| voters.drop_lost_first(it));
    if let Some(next) = shards.find_map(|(shard, it)| Some((*shard, unblock(it)?))) {
        return move_voters(next);
    }
    // A change whose target is no longer active is planned again.
    let moves_voters = |placement: &Placement| {
        let wanted = &placement.wanted().voters;
        *wanted != placement.current.voters && wanted.is_subset(&voters.active)
    };
    if state.shards.values().filter(|placement| moves_voters(placement)).count() >= MOVES_MAX {
        return None;
    }
    let open = || state.shards.iter().filter(|(_, placement)| !moves_voters(placement));
    let first = |better: &dyn Fn(&BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>>| {
        open().find_map(|(shard, placement)| Some((*shard, better(&placement.wanted().voters)?)))
    };
    let next = first(&|nodes| voters.fix_count(nodes))
        .or_else(|| first(&|nodes| voters.spread(nodes)))
        .or_else(|| voters.balance(open()));
    if let Some(next) = next {
        return move_voters(next);
    }
    let is_in_progress = |placement: &Placement| {
        let is_active = |node| learners.active.contains(&node);
        placement.target.as_ref().is_some_and(|target| target.all().all(is_active))
    };
    let is_full = state.shards.values().filter(|it| is_in_progress(it)).count() >= MOVES_MAX;
    open().find_map(|(shard, from)| {
        let Replicas { voters, learners: now } = from.wanted();
        let next = match is_in_progress(from) {
            // It may wait for a learner that is not needed any more.
            true => learners.kept(voters, now),
            false if is_full => return None,
            false => learners.learners(voters, now),
        };
        let to = Replicas { voters: voters.clone(), learners: next };
        (to.learners != *now).then(|| Move { shard: *shard, from: from.clone(), to })
    })
}

/// The replicas of a new shard: where they are placed best, and then on the nodes that have the fewest.
pub(crate) fn new_replicas(state: &ClusterState) -> Replicas {
    let (none, mut voters) = (BTreeSet::new(), BTreeSet::new());
    let view = View::of(state, &none, |replicas| &replicas.voters);
    while voters.len() < view.wanted_voters()
        && let Some(next) = view.best(&voters)
    {
        voters.insert(next);
    }
    let learners = View::of(state, &none, |replicas| &replicas.learners).learners(&voters, &none);
    Replicas { voters, learners }
}

/// The nodes, as seen by a plan for voters or by one for learners.
struct View<'a> {
    state: &'a ClusterState,
    active: BTreeSet<NodeId>,
    lost: &'a BTreeSet<NodeId>,
    /// The number of such replicas on each active node.
    load: BTreeMap<NodeId, usize>,
}

/// How badly voters are placed. Less is better, and earlier fields matter more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Cost {
    /// Voters outside the voting regions.
    outside: usize,
    /// Pairs of voters in the same region.
    same_region: usize,
    same_zone: usize,
    /// The sum of the [ranks](State::rank) of their regions.
    ranks: usize,
}

impl<'a> View<'a> {
    fn of(
        state: &'a ClusterState,
        lost: &'a BTreeSet<NodeId>,
        counted: impl Fn(&Replicas) -> &BTreeSet<NodeId>,
    ) -> Self {
        let active: BTreeSet<NodeId> = state.active().collect();
        let mut load: BTreeMap<NodeId, usize> = active.iter().map(|node| (*node, 0)).collect();
        for node in state.shards.values().flat_map(|placement| counted(placement.wanted())) {
            if let Some(load) = load.get_mut(node) {
                *load += 1;
            }
        }
        Self { state, active, lost, load }
    }

    fn load(&self, node: NodeId) -> usize {
        self.load.get(&node).copied().unwrap_or_default()
    }

    /// The active nodes of each region in which a shard with these `voters` needs a learner.
    fn without_voter(&self, voters: &BTreeSet<NodeId>) -> Vec<BTreeSet<NodeId>> {
        let state = self.state;
        let needs_learner = |region: &&str| {
            !state.voting_regions.is_empty() && voters.iter().all(|it| state.region(*it) != *region)
        };
        let nodes =
            |region| self.active.iter().copied().filter(|it| state.region(*it) == region).collect();
        state.regions().into_iter().filter(needs_learner).map(nodes).collect()
    }

    /// Those of the `holders` of a shard's data that are needed as learners beside its `voters`.
    fn kept(&self, voters: &BTreeSet<NodeId>, holders: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let regions = self.without_voter(voters);
        regions.iter().filter_map(|nodes| nodes.intersection(holders).next().copied()).collect()
    }

    /// The learners that a shard with these `voters` should have instead of those that it has `now`.
    fn learners(&self, voters: &BTreeSet<NodeId>, now: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let choose = |nodes: &BTreeSet<NodeId>| {
            let best = nodes
                .iter()
                .copied()
                .min_by_key(|node| (self.lost.contains(node), self.load(*node)))?;
            let mut kept = nodes.intersection(now).copied();
            kept.find(|kept| self.lost.contains(&best) || self.load(*kept) < self.load(best) + 2)
                .or(Some(best))
        };
        self.without_voter(voters).iter().filter_map(choose).collect()
    }

    fn wanted_voters(&self) -> usize {
        let replicas = self.state.cluster.as_ref().map_or(1, |cluster| cluster.replicas);
        usize::from(replicas).min(self.active.len()).max(1)
    }

    /// Takes one step towards the right number of voters, all on active nodes.
    fn fix_count(&self, nodes: &BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
        let wanted = self.wanted_voters();
        if !nodes.is_subset(&self.active) {
            return nodes.difference(&self.active).find_map(|leaving| {
                let mut rest = without(nodes, *leaving);
                let replacement = self.replacement(*leaving).filter(|node| !rest.contains(node));
                if let Some(replacement) = replacement {
                    rest.insert(replacement);
                } else if rest.len() < wanted {
                    rest.insert(self.best(&rest)?);
                }
                Some(rest).filter(|rest| !rest.is_empty())
            });
        }
        if nodes.len() < wanted {
            return Some(with(nodes, self.best(nodes)?));
        }
        if nodes.len() > wanted {
            let out = nodes.iter().copied().min_by_key(|out| {
                (self.cost(&without(nodes, *out)), usize::MAX - self.load(*out), *out)
            })?;
            return Some(without(nodes, out));
        }
        None
    }

    /// Other voters for a shard that is moving to a lost node, if there are any.
    fn avoid_lost(&self, placement: &Placement) -> Option<BTreeSet<NodeId>> {
        let current = &placement.current.voters;
        let adds_lost =
            |voters: &BTreeSet<NodeId>| voters.difference(current).any(|it| self.lost.contains(it));
        let instead = || self.fix_count(current).unwrap_or_else(|| current.clone());
        let instead = adds_lost(&placement.wanted().voters).then(instead);
        instead.filter(|voters| !adds_lost(voters) && voters.is_subset(&self.active))
    }

    /// Other voters for a shard whose move keeps a lost voter, if moving that one is an improvement too. The move was
    /// planned before the loss was noticed, and would wait until the voter is back.
    fn drop_lost_first(&self, placement: &Placement) -> Option<BTreeSet<NodeId>> {
        let (current, wanted) = (&placement.current.voters, &placement.wanted().voters);
        let drops_lost =
            |voters: &BTreeSet<NodeId>| current.difference(voters).any(|it| self.lost.contains(it));
        if wanted == current || drops_lost(wanted) || self.fix_count(current).is_some() {
            return None;
        }
        self.spread(current).filter(drops_lost)
    }

    /// Moves one voter to a better region or zone. A lost voter moves first, because all that stay must connect to the
    /// new one.
    fn spread(&self, nodes: &BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
        let now = self.cost(nodes);
        self.swaps(nodes)
            .filter(|(.., swapped)| self.cost(swapped) < now)
            .min_by_key(|(out, into, swapped)| {
                (!self.lost.contains(out), self.cost(swapped), self.load(*into))
            })
            .map(|(.., swapped)| swapped)
    }

    /// Moves one voter from a node that has many to a node that has few, unless that raises the [`Cost`].
    fn balance<'p>(
        &self,
        open: impl Iterator<Item = (&'p u16, &'p Placement)>,
    ) -> Option<(u16, BTreeSet<NodeId>)> {
        open.flat_map(|(shard, placement)| {
            let nodes = &placement.wanted().voters;
            let now = self.cost(nodes);
            self.swaps(nodes)
                .filter(|(out, into, _)| self.load(*out) >= self.load(*into) + 2)
                .filter(move |(.., swapped)| self.cost(swapped) <= now)
                .map(move |(out, into, to)| (self.load(out) - self.load(into), *shard, to))
        })
        .max_by_key(|(gain, shard, _)| (*gain, u16::MAX - shard))
        .map(|(_, shard, to)| (shard, to))
    }

    /// All ways to move one voter to a node that is not lost: from, to, and the resulting nodes. Two nodes with the
    /// same certificate never vote in one group.
    fn swaps(
        &self,
        nodes: &BTreeSet<NodeId>,
    ) -> impl Iterator<Item = (NodeId, NodeId, BTreeSet<NodeId>)> {
        let others: Vec<NodeId> =
            self.active.difference(nodes).copied().filter(|it| !self.lost.contains(it)).collect();
        let nodes = nodes.clone();
        nodes.clone().into_iter().flat_map(move |out| {
            let rest = without(&nodes, out);
            let others = others.iter().filter(|into| !has_place(&rest, **into));
            others.map(|into| (out, *into, with(&rest, *into))).collect::<Vec<_>>()
        })
    }

    /// The best node to add to `nodes`. Two nodes with the same certificate never vote in one group, so a node is not
    /// added beside the one that it replaces.
    fn best(&self, nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
        self.active.difference(nodes).copied().filter(|node| !has_place(nodes, *node)).min_by_key(
            |node| {
                (
                    self.lost.contains(node),
                    self.cost(&with(nodes, *node)),
                    self.load.get(node),
                    *node,
                )
            },
        )
    }

    /// The node that replaces `leaving`, if it is active.
    fn replacement(&self, leaving: NodeId) -> Option<NodeId> {
        match self.state.nodes.get(&leaving)?.member_state {
            MemberState::Draining { replacement } => {
                replacement.filter(|node| self.active.contains(node))
            }
            MemberState::Joining | MemberState::Active => None,
        }
    }

    fn cost(&self, nodes: &BTreeSet<NodeId>) -> Cost {
        let state = self.state;
        let mut cost = Cost {
            outside: nodes.iter().filter(|node| state.is_outside(**node)).count(),
            ranks: nodes.iter().map(|node| state.rank(*node)).sum(),
            ..Cost::default()
        };
        let locations: Vec<&Location> = nodes
            .iter()
            .filter_map(|node| Some(&state.nodes.get(node)?.info.as_ref()?.location))
            .collect();
        for (position, a) in locations.iter().enumerate() {
            for b in &locations[position + 1..] {
                cost.same_region += usize::from(!a.region.is_empty() && a.region == b.region);
                cost.same_zone += usize::from(!a.zone.is_empty() && a == b);
            }
        }
        cost
    }
}

/// A change of a shard's leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Transfer {
    pub(crate) shard: u16,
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
    leaders: &BTreeMap<u16, NodeId>,
    is_ready: impl Fn(u16, NodeId) -> bool,
) -> Option<Transfer> {
    let active: BTreeSet<NodeId> = state.active().collect();
    let led_by = |node: NodeId| leaders.values().filter(|leader| **leader == node).count();
    let transfer = |(&shard, &leader): (&u16, &NodeId)| {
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
    transfers.max_by_key(|(gain, it)| (it.reason, *gain, u16::MAX - it.shard)).map(|(_, it)| it)
}

/// The voters that the membership group should have instead of `current`: an odd number of active
/// nodes, up to five, in the voting regions, and in different regions and zones if possible.
pub(crate) fn voters(
    state: &ClusterState,
    current: &BTreeSet<NodeId>,
    lost: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let view = View::of(state, lost, |replicas| &replicas.voters);
    let inside = view.active.iter().filter(|node| !state.is_outside(**node)).count();
    // It survives as many losses as the shards, even if that takes voters from other regions.
    let size = match inside.max(view.wanted_voters()).min(view.active.len()) {
        0 => return current.clone(),
        // Two voters survive the loss of a disk, though not without intervention.
        2 => 2,
        count => count.min(VOTERS_MAX) - usize::from(count < VOTERS_MAX && count % 2 == 0),
    };
    let mut voters: BTreeSet<NodeId> = current.intersection(&view.active).copied().collect();
    while voters.len() < size
        && let Some(next) = view.best(&voters)
    {
        voters.insert(next);
    }
    while voters.len() > size
        && let Some(out) = voters
            .iter()
            .copied()
            .min_by_key(|out| (view.cost(&without(&voters, *out)), Reverse(*out)))
    {
        voters.remove(&out);
    }
    let is_placed = state.voting_regions.is_empty() || voters != *current;
    if is_placed { voters } else { view.spread(&voters).unwrap_or(voters) }
}

/// Whether one of `nodes` has the same certificate as `node`.
fn has_place(nodes: &BTreeSet<NodeId>, node: NodeId) -> bool {
    nodes.iter().any(|other| other.place() == node.place())
}

fn with(nodes: &BTreeSet<NodeId>, node: NodeId) -> BTreeSet<NodeId> {
    nodes.iter().copied().chain([node]).collect()
}

fn without(nodes: &BTreeSet<NodeId>, node: NodeId) -> BTreeSet<NodeId> {
    nodes.iter().copied().filter(|other| *other != node).collect()
}

#[cfg(test)]
mod tests;
