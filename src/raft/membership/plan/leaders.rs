//! Chooses each shard's leader. Leaders go to the most preferred voting region that has a ready node, and are balanced
//! across its nodes. If they do not divide evenly, the nodes that host the fewest voting replicas lead more.

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
};

use oncekey_types::{NodeId, ShardId};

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
    /// The transfer evens out the load of nodes whose regions are equally good.
    Balance,
    /// The new leader is in a more preferred voting region.
    Region,
    /// The leader is not active.
    Drain,
}

/// A transfer that is possible.
struct Candidate {
    shard: ShardId,
    from: NodeId,
    to: NodeId,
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
            let candidate = Candidate { shard, from, to };
            if !active.contains(&from) {
                urgent.push((TransferReason::Drain, candidate));
                continue;
            }
            match state.rank(to).cmp(&state.rank(from)) {
                Ordering::Less => urgent.push((TransferReason::Region, candidate)),
                // Balancing waits for a move, which changes the choice of leaders. The other
                // reasons do not wait, because a move can be stuck forever.
                Ordering::Equal if placement.target.is_none() => optional.push(candidate),
                Ordering::Equal | Ordering::Greater => {}
            }
        }
    }
    let leader_load = load(state, leaders);
    let voter_load = state.load(|replicas| &replicas.voters);
    let most_urgent = urgent.into_iter().min_by_key(|(reason, Candidate { to, .. })| {
        (Reverse(*reason), state.rank(*to), leader_load.of(*to), voter_load.of(*to))
    });

    // A transfer lowers the sum of the squared leader loads, or else the sum of the products of
    // both loads. So the transfers come to an end.
    let gain = |&Candidate { shard, from, to }: &Candidate| {
        let weight = i32::from(state.weight(shard));
        (weight * (leader_load.gap(from, to) - weight), weight * voter_load.gap(from, to))
    };
    let useful = optional.into_iter().filter(|candidate| gain(candidate) > (0, 0));
    let best = useful.min_by_key(|candidate| Reverse(gain(candidate)));
    let balance = best.map(|candidate| (TransferReason::Balance, candidate));

    let (reason, Candidate { shard, to, .. }) = most_urgent.or(balance)?;
    Some(LeadershipTransfer { shard, to, reason })
}

/// How much each node leads.
fn load(state: &ClusterState, leaders: &Leaders) -> Load {
    let mut load = Load::default();
    for (shard, leader) in leaders {
        load.add(*leader, state.weight(*shard));
    }
    load
}
