//! Finds a route to a node through other nodes, when the direct one is cut.
//!
//! Networks often fail between two places only, while both still reach a third. Raft does not
//! handle such a partial partition: a follower that does not hear its leader is useless, and the
//! others see no reason for an election. So the transport hides such a cut. The third node, the
//! *relay*, passes the bytes of a connection on, and the two ends secure and greet each other
//! through it as if they were connected directly. Everything works as before, only slower. The
//! relay cannot read or change a request or its reply, and cannot impersonate either end.
//!
//! Each node learns from its pings which *neighbours* the others reach directly, and how far away
//! they are. The route to a neighbour of `w` is the route to `w`, followed by `w`. A route may be
//! outdated, or lose packets. That costs one attempt, because the next one takes another route.

use std::{collections::BTreeMap, time::Duration};

use oncekey_types::NodeId;

/// Maximum number of relays on a route. If a node reaches any member of a fully connected majority,
/// two relays are already enough to reach the leader: that member, and a voter that belongs both to
/// that majority and to the leader's quorum.
const RELAYS_MAX: usize = 3;

/// The relays on the way to a node, nearest first. A direct route has none.
pub(crate) type RelayRoute = Vec<NodeId>;

/// The nodes that a node reaches directly, each with a round trip.
pub(crate) type Neighbours = BTreeMap<NodeId, Duration>;

/// The routes to `target`, fastest first.
///
/// `links` has each node that this node reaches, with the route to it and its neighbours. The round
/// trip of each neighbour is the total from this node, through that link.
pub(super) fn to<'a>(
    target: NodeId,
    links: impl Iterator<Item = (NodeId, &'a RelayRoute, Neighbours)>,
) -> Vec<RelayRoute> {
    let through = |(relay, route, neighbours): (NodeId, &RelayRoute, Neighbours)| {
        let route: RelayRoute = route.iter().copied().chain([relay]).collect();
        let is_usable = route.len() <= RELAYS_MAX && !route.contains(&target);
        if !is_usable {
            return None;
        }
        let round_trip = *neighbours.get(&target)?;
        Some((round_trip, route))
    };

    let mut routes: Vec<_> = links.filter_map(through).collect();
    routes.sort_unstable();
    routes.into_iter().map(|(_, route)| route).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_lead_through_neighbours_of_the_target_and_never_through_itself() {
        let near = |node, ms| Neighbours::from([(NodeId(node), Duration::from_millis(ms))]);
        let links = [
            (2, vec![], near(9, 200)),
            (3, vec![], near(8, 1)),
            (4, vec![3], near(9, 50)),
            (5, vec![9], near(9, 1)),
            (6, vec![3, 4, 5], near(9, 1)),
        ];
        let route = |relays: Vec<u64>| RelayRoute::from_iter(relays.into_iter().map(NodeId));
        let links = links.map(|(node, relays, near)| (NodeId(node), route(relays), near));
        let links = links.iter().map(|(node, route, near)| (*node, route, near.clone()));
        assert_eq!(to(NodeId(9), links), [vec![3, 4], vec![2]].map(route));
    }
}
