//! Whether this node is fit to lead, which it tells the others in its replies to their pings.

use crate::{
    failover::alarm::GroupAlarm,
    liveness::{messages::Fitness, peer_table::PeerTable},
};

/// A node is as fit as the worst of its `groups`, and only a follower while it reaches nobody.
///
/// Lag in one group matters to all, because catching up can saturate the node's link or disk, and
/// requests for the groups that it leads would wait behind that traffic.
pub(crate) fn of_node(peers: &PeerTable, groups: impl Iterator<Item = Fitness>) -> Fitness {
    let network = if peers.reaches_nobody() { Fitness::Follower } else { Fitness::Leader };
    groups.fold(network, Fitness::max)
}

/// The best that a node with this `alarm` can be.
pub(super) fn with_alarm(alarm: &GroupAlarm) -> Fitness {
    match alarm {
        GroupAlarm::LogStalled | GroupAlarm::StateStalled => Fitness::Stalled,
        GroupAlarm::Behind => Fitness::Follower,
        alarm if alarm.is_local() => Fitness::Follower,
        _ => Fitness::Leader,
    }
}
