//! Chooses each shard's leader. Leaders go to the most preferred voting region that has a ready node, and are balanced
//! across its nodes. If they do not divide evenly, the nodes that host the fewest voting replicas lead more.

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
    /// The new leader is in a more preferred voting region.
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
            if !active.contains(&from) {
                urgent.push((TransferReason::Drain, hop));
                continue;
            }
            match state.rank(to).cmp(&state.rank(from)) {
                Ordering::Less => urgent.push((TransferReason::Region, hop)),
                // A leadership transfer restarts the snapshot of a replica move, so rebalancing waits for the move. The
                // other reasons do not wait, because a move can be stuck forever.
                Ordering::Equal if placement.target.is_none() => optional.push(hop),
                Ordering::Equal | Ordering::Greater => {}
            }
        }
    }
    let leader_load = load(state, leaders);
    let voter_load = state.load(|replicas| &replicas.voters);
    let most_urgent = urgent.into_iter().min_by_key(|(reason, Hop { to, .. })| {
        (Reverse(*reason), state.rank(*to), leader_load.of(*to), voter_load.of(*to))
    });
    let balance =
        || Some((TransferReason::Balance, chain::next_hop(&optional, &leader_load, &voter_load)?));
    let (reason, Hop { shard, to, .. }) = most_urgent.or_else(balance)?;
    Some(LeadershipTransfer { shard, to, reason })
}

/// The most even assignment of leaders among the current voters. It ignores the current leaders.
pub(super) fn best(state: &ClusterState) -> Leaders {
    let active: BTreeSet<NodeId> = state.active().collect();
    // Any start would do, but this one leaves few transfers to plan.
    let mut leaders = Leaders::new();
    let mut leader_load = Load::default();
    for (&shard, placement) in &state.shards {
        let voters = placement.current.voters.iter().copied();
        if let Some(leader) = voters.min_by_key(|node| (state.rank(*node), leader_load.of(*node))) {
            leaders.insert(shard, leader);
            leader_load.add(leader, state.weight(shard));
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
