//! Chooses each shard's leader. Leaders go to the most preferred voting region that has a ready
//! node, and are balanced across that region's nodes. If the shards do not divide evenly among the
//! nodes, the extra ones are led by the nodes that host the fewest voting replicas.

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
    /// The leader's node is being drained, or is otherwise not an active member.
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

    // List the possible transfers. Only a voter that stays in its shard can take over.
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
                // We do not balance a shard while its replicas move, because the move changes who
                // can lead. Urgent transfers do not wait, because a move can be stuck forever.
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

    // A balancing transfer is useful in two cases, which are the two parts of `gain`:
    //
    // 1. It evens out the leader load. That lowers the sum of the squared leader loads.
    // 2. It leaves that sum unchanged, but the new leader hosts fewer voting replicas. That lowers
    //    the sum, over all nodes, of leader load times voter load.
    //
    // Every transfer thus lowers this pair of sums, so leadership cannot go round in circles.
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

/// Sums up the weights of the shards that each node leads.
fn load(state: &ClusterState, leaders: &Leaders) -> Load {
    let mut load = Load::default();
    for (shard, leader) in leaders {
        load.add(*leader, state.weight(*shard));
    }
    load
}
