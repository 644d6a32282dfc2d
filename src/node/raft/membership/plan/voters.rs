//! Chooses the voters of a group. The same rule applies to shards and to the membership group.
//!
//! The best voters are those with the least [`Cost`]. The search is greedy: it adds, drops or swaps
//! one voter at a time. Yet it cannot get stuck in a local optimum, because each term of the cost
//! is a convex function of the number of voters in a region or zone, and zones nest in regions
//! (M-convexity; Murota, *Discrete Convex Analysis*, chapter 6). So it ends at a placement that
//! survives the loss of a region or zone whenever there is one.
//!
//! Before a node becomes a voter, all voters that stay must have connected to it, so that they know
//! its disk (ADR 6). A lost voter cannot do that. So a group with lost voters takes only one kind
//! of step: a repair that replaces all of them at once.
//!
//! A node is *lost* after some seconds of unavailability, *dead* once its repair is due, and
//! *suspect* for a while after it returns; see [`Health`]. The *voting regions* are those in which
//! the operator wants the voters.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use oncekey_types::NodeId;

use crate::{
    cluster::{
        placement::Load,
        state::{ClusterState, MemberState},
    },
    membership::health::{ClusterHealth, Health},
};

type Nodes = BTreeSet<NodeId>;

/// The minimum number of voters with which a group survives the loss of one. The same minimum
/// applies to regions.
pub(super) const FAULT_TOLERANT_MIN: usize = 3;
/// The membership group has no more voters than this, unless the shards do.
const MEMBERSHIP_VOTERS_MAX: usize = 5;

/// The next voters of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Step {
    pub(super) purpose: MovePurpose,
    pub(super) voters: Nodes,
}

/// Which nodes have the data of a group, and which have no room for it.
#[derive(Default)]
pub(super) struct Hosts {
    pub(super) holders: Nodes,
    pub(super) full: Nodes,
}

/// Why voters change. The variants are ordered from least to most urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum MovePurpose {
    /// To even out the number of replicas on the nodes, or to place learners.
    Balance,
    /// To get a better spread over regions and zones, or to drop needless voters.
    Spread,
    /// To move a voter off a node that the operator is draining.
    Drain,
    /// To replace voters that are lost or missing.
    Repair,
}

/// Why a group does not get better voters yet, and what the operator can do about it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
pub(crate) enum Postponed {
    #[error("replicas are rebuilt only from a quorum; start most of the voters")]
    NoQuorum,
    #[error(
        "node {0} has no room for another replica; enlarge its disk, or add a node in its region"
    )]
    NoRoom(NodeId),
    #[error("no other node can take the place of node {0}; add a node, or start a lost one")]
    NoNode(NodeId),
    #[error("node {0} is paused, so its replicas stay; start, resume or drain it")]
    Paused(NodeId),
    #[error(
        "rebuilding the replicas of node {0} would concentrate voters in one region or zone, so it waits six times \
         cluster.repair_after_ms (half an hour by default); if the node is lost for good, drain it or add one in its place"
    )]
    Spread(NodeId),
    #[error(
        "the replicas of node {0} are rebuilt when it has been lost for cluster.repair_after_ms (five minutes by \
         default), or once it is drained"
    )]
    NotDue(NodeId),
    #[error(
        "node {0} was lost a short while ago, and gets replicas when it has stayed up for a while"
    )]
    Suspect(NodeId),
}

/// How badly voters are placed. Less is better, and earlier fields matter more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Cost {
    /// The number of voters outside the voting regions, if the operator has named fewer than three,
    /// and otherwise 0. With so few regions the operator has chosen latency over surviving the loss
    /// of a region, so staying inside them comes first.
    violations: usize,
    /// The number of voters that a region has beyond what the group can afford to lose, summed over
    /// the regions. If it is 0, the group survives the loss of any region.
    region_excess: usize,
    /// Voters outside the voting regions.
    outside: usize,
    /// Like `region_excess`, for zones.
    zone_excess: usize,
    /// The number of pairs of voters that share a region. It is least when they are spread evenly.
    region_pairs: usize,
    /// Like `region_pairs`, for zones.
    zone_pairs: usize,
    /// The sum of the [ranks](ClusterState::rank) of the voters' regions.
    ranks: usize,
}

/// Chooses the voters for one kind of group.
pub(super) struct Allocator<'a> {
    state: &'a ClusterState,
    health: &'a ClusterHealth,
    active: Nodes,
    /// The weight of the shards in which each node votes. Among equally good nodes, the least
    /// loaded is chosen.
    pub(super) load: Load,
    /// The number of voters that a group should have.
    size: usize,
}

impl<'a> Allocator<'a> {
    pub(super) fn for_shards(state: &'a ClusterState, health: &'a ClusterHealth) -> Self {
        let load = state.load(|replicas| &replicas.voters);
        let allocator = Self { state, health, active: state.active().collect(), load, size: 1 };
        let replicas = usize::from(state.replicas());
        let size = replicas.min(state.active_places()).max(1);

        // If there are too few nodes for the configured size, and their number is even, also
        // consider one voter fewer. Three voters tolerate as many failures as four.
        let is_cut_to_even = size < replicas && size > FAULT_TOLERANT_MIN && size.is_multiple_of(2);
        let smallest = if is_cut_to_even { size - 1 } else { size };
        allocator.with_best_size(smallest..=size)
    }

    /// Returns the allocator for the membership group. Its state is small and every member has a
    /// copy, so load does not count. It gets an odd number of voters, up to
    /// [`MEMBERSHIP_VOTERS_MAX`], but fewer if fewer can be placed better.
    pub(super) fn for_membership(state: &'a ClusterState, health: &'a ClusterHealth) -> Self {
        let allocator = Self { load: Load::default(), ..Self::for_shards(state, health) };
        let most = MEMBERSHIP_VOTERS_MAX.max(allocator.size).min(state.active_places());
        if most < FAULT_TOLERANT_MIN {
            // With two nodes, both vote. The loss of either disk then stops the group until an
            // operator steps in, but the other disk still has the state.
            return allocator.with_best_size([most.max(1)].into_iter());
        }
        allocator.with_best_size((FAULT_TOLERANT_MIN..=most).step_by(2))
    }

    /// Sets the group size to the one of `sizes` that can be placed best, and to the largest in a
    /// tie.
    fn with_best_size(self, sizes: impl Iterator<Item = usize>) -> Self {
        // Treat lost nodes as available until they are dead, so that the restart of a node does not
        // change the size of every group.
        let health = &self.health.only_dead();
        let shortcomings = |size: &usize| {
            let active = self.active.clone();
            let ideal = Allocator { health, active, load: Load::default(), size: *size, ..self };
            let voters = ideal.first_voters(&Nodes::new());
            let Cost { violations, region_excess, outside, zone_excess, .. } = ideal.cost(&voters);
            let missing = size - voters.len();
            (missing, violations, region_excess > 0, outside, zone_excess > 0, Reverse(*size))
        };

        let size = sizes.min_by_key(shortcomings).unwrap_or(self.size);
        Self { size, ..self }
    }

    /// Chooses the voters of a new group. A `full` node is chosen only if every other choice would
    /// be placed worse.
    pub(super) fn first_voters(&self, full: &Nodes) -> Nodes {
        // `fill` would never take a node in `hosts.full`, but here a full disk should only break
        // ties. `fill` breaks ties in favour of `holders`, so we pass the nodes that have room as
        // the holders.
        let hosts = Hosts { holders: &self.active - full, full: Nodes::new() };
        self.fill(Nodes::new(), &hosts)
    }

    /// Plans the next step of a group with the voters `current`. Returns `None` if they are right,
    /// and an error if they should change but cannot yet.
    ///
    /// It replaces lost voters first, then draining ones. Then it adds missing voters, drops
    /// surplus ones, and finally improves the spread.
    pub(super) fn next(&self, current: &Nodes, hosts: &Hosts) -> Result<Option<Step>, Postponed> {
        let step = |purpose, voters| Some(Step { purpose, voters });
        if let Some(lost) = current.iter().copied().find(|voter| self.health.is_lost(*voter)) {
            return Ok(step(MovePurpose::Repair, self.repair(current, lost, hosts)?));
        }

        if let Some(leaving) = current.difference(&self.active).next() {
            return Ok(step(MovePurpose::Drain, self.drain(current, *leaving, hosts)?));
        }

        let filled = self.fill(current.clone(), hosts);
        if filled != *current {
            return Ok(step(MovePurpose::Repair, filled));
        }

        if let Some(voters) = self.trim(current).or_else(|| self.spread(current, hosts)) {
            return Ok(step(MovePurpose::Spread, voters));
        }

        // No step is possible. If the group lacks a voter although there is another node, say why
        // that node cannot be used.
        let spare =
            self.active.difference(current).find(|node| !shares_certificate(current, **node));
        if let Some(unusable) = spare.filter(|_| current.len() < self.size) {
            return Err(self.shortage(current, hosts, *unusable));
        }
        if hosts.full.is_empty() {
            return Ok(None);
        }

        // If the spread could be better but for a full disk, name that node.
        let with_room = self.spread(current, &Hosts::default()).unwrap_or_default();
        let full = with_room.difference(current).next();
        full.map_or(Ok(None), |node| Err(Postponed::NoRoom(*node)))
    }

    /// Returns the voters after all lost ones are replaced, or why that should wait. `first` is the
    /// lost voter that is named if no successor is found.
    fn repair(&self, current: &Nodes, first: NodeId, hosts: &Hosts) -> Result<Nodes, Postponed> {
        let spare_before = self.spare_voters(current).ok_or(Postponed::NoQuorum)?;

        // Choose the new voters. The rest of the function decides whether to move to them now.
        let (lost, live): (Nodes, Nodes) =
            current.iter().partition(|voter| self.health.is_lost(**voter));
        let filled = self.fill(self.with_replacements(live, &lost, hosts), hosts);
        let voters = self.trim(&filled).unwrap_or(filled);
        let shortage = self.shortage(&voters, hosts, first);

        if let Some(drained) = lost.difference(&self.active).next() {
            // The operator has drained a lost node, so we do not wait for it to return, even if the
            // group is then short of a voter. We do wait if a successor is in sight: the operator
            // has named one, or a node only lacks disk space.
            let is_short = voters.len() < self.size.min(current.len());
            let has_successor =
                matches!(shortage, Postponed::NoRoom(_)) || self.replacement(*drained).is_some();
            return if is_short && has_successor { Err(shortage) } else { Ok(voters) };
        }

        // A group that has too many voters shrinks anyway, and the lost ones are those to go.
        let shrinks = current.len() > self.size && voters.len() == self.size;
        if shrinks && !self.concentrates(current, &voters) {
            return Ok(voters);
        }

        // If the repair would not improve fault tolerance, the lost voters stay, because they may
        // return.
        if self.spare_voters(&voters) <= Some(spare_before) && !shrinks {
            return Err(shortage);
        }

        // If the new voters are placed better, we would move to them even if no voter were lost.
        if voters.len() >= current.len() && self.cost(&voters) < self.cost(current) {
            return Ok(voters);
        }

        // Otherwise the repair's copy is wasted if the lost nodes return. So we decide by how long
        // they have been away.
        let worst = lost.iter().copied().max_by_key(|node| self.health.of(*node)).unwrap_or(first);
        match self.health.of(worst) {
            Health::LongDead => Ok(voters),
            _ if self.state.paused.contains(&worst) => Err(Postponed::Paused(worst)),
            _ if self.concentrates(current, &voters) => Err(Postponed::Spread(worst)),
            // Do not repair onto a node that has only just returned. After an outage, the nodes of
            // a region return one by one, and the first must not get the replicas of all others.
            Health::Dead => {
                let mut added = voters.difference(current).copied();
                let suspect = added.find(|node| self.health.of(*node) == Health::Suspect);
                suspect.map_or(Ok(voters), |node| Err(Postponed::Suspect(node)))
            }
            Health::Up | Health::Suspect | Health::Lost => Err(Postponed::NotDue(worst)),
        }
    }

    /// Returns the voters after the live voter `leaving` is replaced. Fails if the group needs a
    /// successor and there is none, so that the voter stays.
    fn drain(&self, current: &Nodes, leaving: NodeId, hosts: &Hosts) -> Result<Nodes, Postponed> {
        let rest = self.with_replacements(without(current, leaving), &[leaving].into(), hosts);
        let voters = self.fill(rest, hosts);
        if voters.len() < self.size.min(current.len()) {
            return Err(self.shortage(&with(&voters, leaving), hosts, leaving));
        }
        Ok(voters)
    }

    /// Why no node can join `voters` as a replacement for `node`.
    fn shortage(&self, voters: &Nodes, hosts: &Hosts, node: NodeId) -> Postponed {
        let mut others = self.active.difference(voters).copied();
        let full = others.find(|other| !self.health.is_lost(*other) && hosts.full.contains(other));
        full.map_or(Postponed::NoNode(node), Postponed::NoRoom)
    }

    /// Adds the nodes that the operator has named to replace those that are `leaving`.
    fn with_replacements(&self, mut voters: Nodes, leaving: &Nodes, hosts: &Hosts) -> Nodes {
        for replacement in leaving.iter().filter_map(|node| self.replacement(*node)) {
            let is_usable = !self.health.is_lost(replacement) && !hosts.full.contains(&replacement);
            if is_usable && !shares_certificate(&voters, replacement) {
                voters.insert(replacement);
            }
        }
        voters
    }

    /// The node that replaces `leaving`, if it is active.
    pub(super) fn replacement(&self, leaving: NodeId) -> Option<NodeId> {
        match self.state.nodes.get(&leaving)?.member_state {
            MemberState::Draining { replacement } => {
                replacement.filter(|node| self.active.contains(node))
            }
            MemberState::Joining | MemberState::Active => None,
        }
    }

    /// Adds the best nodes until there are enough voters, or no more candidates.
    fn fill(&self, mut voters: Nodes, hosts: &Hosts) -> Nodes {
        while voters.len() < self.size {
            let drawbacks = |node: &NodeId| {
                let cost = self.cost(&with(&voters, *node));
                (cost, self.health.of(*node), !hosts.holders.contains(node), self.load.of(*node))
            };
            let Some(best) = self.candidates(&voters, hosts).min_by_key(drawbacks) else { break };
            voters.insert(best);
        }
        voters
    }

    /// Drops the worst voters, those on draining nodes first. Returns `None` unless there are too
    /// many.
    fn trim(&self, current: &Nodes) -> Option<Nodes> {
        let mut voters = current.clone();
        while voters.len() > self.size {
            let reason_to_keep = |out: &NodeId| {
                let cost_without = self.cost(&without(&voters, *out));
                (self.active.contains(out), cost_without, Reverse((self.load.of(*out), *out)))
            };
            let worst = voters.iter().copied().min_by_key(reason_to_keep)?;
            voters.remove(&worst);
        }
        (voters != *current).then_some(voters)
    }

    /// Moves one voter to a better region or zone.
    fn spread(&self, current: &Nodes, hosts: &Hosts) -> Option<Nodes> {
        let cost_now = self.cost(current);
        let relocates = |out, into| self.state.location(out) != self.state.location(into);
        let better = self.swaps(current, hosts, relocates).filter(|swap| swap.cost < cost_now);
        let drawbacks = |swap: &Swap| {
            let loads = (self.load.of(swap.into), Reverse(self.load.of(swap.out)));
            (swap.cost, !hosts.holders.contains(&swap.into), loads)
        };
        better.min_by_key(drawbacks).map(|swap| swap.voters)
    }

    /// The move of one voter of this `weight` that evens out the load most, without raising the
    /// [`Cost`]. Each such move lowers the sum of the squared loads, so the moves come to an end.
    pub(super) fn balance(&self, current: &Nodes, hosts: &Hosts, weight: u16) -> Option<Swap> {
        let cost_now = self.cost(current);
        let evens_out = |out, into| self.load.gap(out, into) > weight.into();
        let harmless = self.swaps(current, hosts, evens_out).filter(|swap| swap.cost <= cost_now);
        harmless.min_by_key(|swap| self.load.gap(swap.into, swap.out))
    }

    /// Lists the moves of one voter for which `is_useful(out, into)` holds. These moves are
    /// optional and can wait. So none goes to a node that may be flapping, and there are none until
    /// all live nodes have announced their location.
    fn swaps(
        &self,
        current: &Nodes,
        hosts: &Hosts,
        is_useful: impl Fn(NodeId, NodeId) -> bool,
    ) -> impl Iterator<Item = Swap> {
        let mut swaps = Vec::new();
        if self.awaits_locations() {
            return swaps.into_iter();
        }

        for out in current.iter().copied() {
            let rest = without(current, out);
            let others = self.candidates(&rest, hosts).filter(|node| is_useful(out, *node));
            for into in others.filter(|node| self.health.of(*node) == Health::Up) {
                let voters = with(&rest, into);
                swaps.push(Swap { out, into, cost: self.cost(&voters), voters });
            }
        }
        swaps.into_iter()
    }

    /// Whether a live node has not announced its region and zone yet.
    pub(super) fn awaits_locations(&self) -> bool {
        let is_unannounced = |node: &NodeId| self.state.location(*node).is_none();
        self.active.iter().any(|node| is_unannounced(node) && !self.health.is_lost(*node))
    }

    /// The nodes that can be added to `voters`. Two nodes with the same certificate never vote in
    /// one group.
    fn candidates(&self, voters: &Nodes, hosts: &Hosts) -> impl Iterator<Item = NodeId> {
        self.active.iter().copied().filter(|node| {
            !shares_certificate(voters, *node)
                && !self.health.is_lost(*node)
                && !hosts.full.contains(node)
        })
    }

    /// How many more of the `voters` can fail before the quorum is lost, or `None` if it is lost
    /// already.
    pub(super) fn spare_voters(&self, voters: &Nodes) -> Option<usize> {
        let live = voters.iter().filter(|voter| !self.health.is_lost(**voter)).count();
        live.checked_sub(voters.len() / 2 + 1)
    }

    pub(super) fn cost(&self, voters: &Nodes) -> Cost {
        let state = self.state;
        let VoterCounts { regions, zones } = self.counts(voters);
        let excess = |counts: &[usize]| {
            counts.iter().map(|count| count.saturating_sub(tolerated(self.size))).sum()
        };
        let pairs = |counts: &[usize]| counts.iter().map(|count| count * (count - 1) / 2).sum();
        let outside = voters.iter().filter(|voter| state.is_outside(**voter)).count();

        Cost {
            violations: if state.voting_regions.len() < FAULT_TOLERANT_MIN { outside } else { 0 },
            region_excess: excess(&regions),
            outside,
            zone_excess: excess(&zones),
            region_pairs: pairs(&regions),
            zone_pairs: pairs(&zones),
            ranks: voters.iter().map(|voter| state.rank(*voter)).sum(),
        }
    }

    /// Whether one region or zone has a greater share of the voters `after` than any had `before`,
    /// and the group would not survive its loss.
    fn concentrates(&self, before: &Nodes, after: &Nodes) -> bool {
        let largest = |voters| {
            let VoterCounts { regions, zones } = self.counts(voters);
            [regions, zones].map(|counts| counts.into_iter().max().unwrap_or(0))
        };
        let mut by_level = largest(before).into_iter().zip(largest(after));
        by_level.any(|(most_before, most_after)| {
            most_after > tolerated(after.len())
                && most_after * before.len() > most_before * after.len()
        })
    }

    /// Counts the `voters` in each region and in each zone that has any. Nodes without a label
    /// count as one region or zone, because they may well be in the same.
    fn counts(&self, voters: &Nodes) -> VoterCounts {
        let mut regions = BTreeMap::new();
        let mut zones = BTreeMap::new();
        for voter in voters {
            let region = self.state.region(*voter);
            let zone = self.state.location(*voter).map_or("", |location| &location.zone);
            *regions.entry(region).or_default() += 1;
            *zones.entry((region, zone)).or_default() += 1;
        }
        VoterCounts {
            regions: regions.into_values().collect(),
            zones: zones.into_values().collect(),
        }
    }
}

struct VoterCounts {
    regions: Vec<usize>,
    zones: Vec<usize>,
}

/// One voter moves from one node to another.
pub(super) struct Swap {
    pub(super) out: NodeId,
    pub(super) into: NodeId,
    /// The voters afterwards, and their cost.
    pub(super) voters: Nodes,
    cost: Cost,
}

/// How many losses a group with this many `voters` tolerates.
fn tolerated(voters: usize) -> usize {
    voters.saturating_sub(1) / 2
}

/// Whether one of `nodes` has the same certificate as `node`. That happens when a node's disk is
/// replaced: it gets a new id, but keeps its certificate and the `place` part of the id.
fn shares_certificate(nodes: &Nodes, node: NodeId) -> bool {
    nodes.iter().any(|other| other.place() == node.place())
}

fn with(nodes: &Nodes, node: NodeId) -> Nodes {
    nodes.iter().copied().chain([node]).collect()
}

fn without(nodes: &Nodes, node: NodeId) -> Nodes {
    nodes.iter().copied().filter(|other| *other != node).collect()
}
