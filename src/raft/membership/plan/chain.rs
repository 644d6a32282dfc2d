//! Evens out the voters or the leaders on the nodes.
//!
//! The busiest node may have no shard that the idlest one can take. But it may be able to pass a shard to a third node,
//! which passes another one on. Such a *chain* is an augmenting path, as in a flow network, and changes only the loads
//! at its ends. If all shards weigh the same and no chain gains anything, the loads are as even as they can be (Harvey
//! et al., *Semi-matchings for bipartite graphs and load balancing*, 2006).
//!
//! The planner does not store chains. Each step takes the last hop of the shortest one among those that gain most. What
//! remains of that chain is shorter and leads to the same loads, so the next step goes on with it or with a better one,
//! and planning ends.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use oncekey_types::{NodeId, ShardId};

use crate::cluster::placement::Load;

/// One node can pass its voter, or its leadership, of a shard to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hop {
    pub(super) shard: ShardId,
    pub(super) weight: u16,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
}

/// The hops of shards of one weight, by the node that gives and the node that takes.
type Graph = BTreeMap<NodeId, BTreeMap<NodeId, Hop>>;

struct Chain {
    last: Hop,
    length: usize,
}

/// The next of the `hops` that evens out `load`. Where that cannot be even, the nodes with less `other_load` get more.
pub(super) fn next_hop(hops: &[Hop], load: &Load, other_load: &Load) -> Option<Hop> {
    let mut graphs = BTreeMap::<u16, Graph>::new();
    for hop in hops {
        let graph = graphs.entry(hop.weight).or_default();
        graph.entry(hop.from).or_default().entry(hop.to).or_insert(*hop);
    }
    // A chain lowers the sum of the squared loads, or else the sum of the products of both loads.
    let gain = |first: NodeId, Hop { weight, to, .. }: Hop| {
        let weight = i32::from(weight);
        (weight * (load.gap(first, to) - weight), weight * other_load.gap(first, to))
    };
    let starts = graphs.values().flat_map(|graph| graph.keys().map(move |first| (graph, *first)));
    let chains = starts.flat_map(|(graph, first)| {
        shortest_chains(graph, first).into_iter().map(move |chain| (gain(first, chain.last), chain))
    });
    let useful = chains.filter(|(gain, _)| *gain > (0, 0));
    let best = useful.min_by_key(|(gain, chain)| (Reverse(*gain), chain.length, chain.last.shard));
    best.map(|(_, chain)| chain.last)
}

/// A shortest chain from `first` to each node that it can reach.
fn shortest_chains(graph: &Graph, first: NodeId) -> Vec<Chain> {
    let mut chains = Vec::new();
    let mut reached = BTreeSet::from([first]);
    let mut queue = VecDeque::from([(first, 1)]);
    while let Some((node, length)) = queue.pop_front() {
        for hop in graph.get(&node).into_iter().flat_map(BTreeMap::values) {
            if reached.insert(hop.to) {
                chains.push(Chain { last: *hop, length });
                queue.push_back((hop.to, length + 1));
            }
        }
    }
    chains
}
