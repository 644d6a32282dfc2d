//! Chooses the voters that can save a request a round trip between regions. Each choice is a guess
//! from the measured round trips, on which no guarantee relies.

use std::time::Duration;

use oncekey_storage::threshold::Threshold;
use oncekey_types::NodeId;

use crate::group::raft_group::Group;

/// The round trip in microseconds from which a node is distant. Within a data centre, more messages
/// would cost more than they save.
static DISTANT_MICROS: Threshold = Threshold::new("distant node micros", 5_000).lowered_to(0);

impl Group {
    /// The follower that can save this node a round trip to a distant `leader`. It is this node
    /// itself, if that votes.
    pub(crate) fn nearby_voter(&self, leader: NodeId) -> Option<NodeId> {
        let to_leader = self.liveness.peers().distance(leader).filter(is_distant)?;
        let [(distance, nearest)] = self.nearest_majority(leader)?[..] else { return None };
        (2 * distance <= to_leader).then_some(nearest)
    }

    /// The nearest followers that are a majority with this leader, if one of them is distant.
    pub(super) fn distant_majority(&self) -> Option<Vec<NodeId>> {
        // Spares the reads within a data centre the search.
        Some(self.liveness.round_trip()).filter(is_distant)?;
        let (distances, followers): (Vec<_>, _) =
            self.nearest_majority(self.me)?.into_iter().unzip();
        distances.iter().any(is_distant).then_some(followers)
    }

    /// The nearest healthy voters that are a majority with `leader`, and their round trips.
    fn nearest_majority(&self, leader: NodeId) -> Option<Vec<(Duration, NodeId)>> {
        let peers = self.liveness.peers();
        let distance = |voter: NodeId| {
            if voter == self.me {
                return Some((Duration::ZERO, voter));
            }
            peers.fitness(voter).filter(|fitness| fitness.is_healthy())?;
            Some((peers.distance(voter)?, voter))
        };

        let cluster = self.cluster.borrow();
        let voters = &cluster.shards.get(&self.id)?.current.voters;
        let followers = voters.iter().copied().filter(|voter| *voter != leader);
        let mut followers = Vec::from_iter(followers.filter_map(distance));
        followers.sort_by_key(|&(distance, voter)| (distance, voter != self.me));

        let needed = voters.len() / 2;
        followers.get(..needed).map(<[_]>::to_vec)
    }
}

fn is_distant(round_trip: &Duration) -> bool {
    round_trip.as_micros() >= DISTANT_MICROS.get() as u128
}
