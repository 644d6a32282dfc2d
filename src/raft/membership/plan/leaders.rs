//! Chooses the leaders of the shards: in the first voting region that is ready, and evenly among its nodes. If some
//! nodes must lead more than others, they are those with the fewest voters.

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
};

use oncekey_types::{NodeId, ShardId};

use super::chain::{self, Hop};
use crate::cluster::{placement::Load, state::ClusterState};

pub(crate) type Leaders = BTreeMap<ShardId, NodeId>;

/// A change of a shard's leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeadershipTransfer {
    pub(crate) shard: ShardId,
    pub(crate) to: NodeId,
    pub(crate) reason: TransferReason,
}

/// Why leadership moves. The variants are ordered from least to most urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TransferReason {
    /// The transfer is a hop of a [`chain`] that evens out the load of nodes whose regions are equally good.
    Balance,
    /// The next leader is in an earlier voting region.
    Region,
    /// The leader is not active.
    Drain,
}

/// The most urgent transfer of leadership to a node that `is_ready` for the shard.
pub(crate) fn next_transfer(
    state: &ClusterState,
    leaders: &Leaders,
    is_ready: impl Fn(ShardId, NodeId) -> bool,
) -> Option<LeadershipTransfer> {
    let active: BTreeSet<NodeId> = state.active().collect();
    let mut urgent = Vec::new();
    let mut optional = Vec::new();
    for (&shard, &from) in leaders {
        let Some(placement) = state.shards.get(&shard) else { continue };
        let staying = placement.current.voters.intersection(&placement.wanted().voters).copied();
        for to in staying.filter(|node| *node != from && is_ready(shard, *node)) {
            let hop = Hop { shard, weight: state.weight(shard), from, to };
            match state.rank(to).cmp(&state.rank(from)) {
                _ if !active.contains(&from) => urgent.push((TransferReason::Drain, hop)),
                Ordering::Less => urgent.push((TransferReason::Region, hop)),
                // A new leader would start the snapshot of a move again, which balance is not worth. A move may be
                // stuck for ever, though, so the other reasons do not wait for it.
                Ordering::Equal if placement.target.is_none() => optional.push(hop),
                Ordering::Equal | Ordering::Greater => {}
            }
        }
    }
    let led = load(state, leaders);
    let held = state.load(|replicas| &replicas.voters);
    let most_urgent = urgent.into_iter().min_by_key(|(reason, Hop { to, .. })| {
        (Reverse(*reason), state.rank(*to), led.of(*to), held.of(*to))
    });
    let balance = || Some((TransferReason::Balance, chain::next_hop(&optional, &led, &held)?));
    let (reason, Hop { shard, to, .. }) = most_urgent.or_else(balance)?;
    Some(LeadershipTransfer { shard, to, reason })
}

/// The most even assignment of leaders among the current voters. It ignores the current leaders.
pub(super) fn best(state: &ClusterState) -> Leaders {
    let active: BTreeSet<NodeId> = state.active().collect();
    // Any start would do, but this one leaves few transfers to plan.
    let mut leaders = Leaders::new();
    let mut led = Load::default();
    for (&shard, placement) in &state.shards {
        let voters = placement.current.voters.iter().copied();
        if let Some(leader) = voters.min_by_key(|node| (state.rank(*node), led.of(*node))) {
            leaders.insert(shard, leader);
            led.add(leader, state.weight(shard));
        }
    }
    while let Some(transfer) = next_transfer(state, &leaders, |_, node| active.contains(&node)) {
        leaders.insert(transfer.shard, transfer.to);
    }
    leaders
}

/// How much each node leads.
pub(super) fn load(state: &ClusterState, leaders: &Leaders) -> Load {
    let mut load = Load::default();
    for (shard, leader) in leaders {
        load.add(*leader, state.weight(*shard));
    }
    load
}
