//! Where the requests of a group go.

use oncekey_types::NodeId;
use tokio::time::Instant;

use crate::failover::view::View;

/// Where the requests of a group go.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Destination {
    /// This node has just started.
    #[default]
    Unknown,
    /// The last live leader. It may have been lost a moment ago.
    Leader(NodeId),
    /// There has been no live leader for longer than an election takes, or the replicas disagree.
    Outage,
}

impl Destination {
    pub(crate) fn leader(self) -> Option<NodeId> {
        match self {
            Self::Leader(leader) => Some(leader),
            Self::Unknown | Self::Outage => None,
        }
    }
}

/// Keeps the [`Destination`] of one group.
#[derive(Default)]
pub(super) struct Router {
    pub(super) destination: Destination,
    /// When a live leader was last seen, or else the time of the first tick.
    leader_seen: Option<Instant>,
}

impl Router {
    /// Follows the `live_leader`. During an election, requests still go to the lost leader, which
    /// may come back before it is replaced.
    pub(super) fn follow(&mut self, view: &View, live_leader: Option<NodeId>) {
        let leader_seen = self.leader_seen.get_or_insert(view.now());
        if let Some(leader) = live_leader {
            *leader_seen = view.now();
            self.destination = Destination::Leader(leader);
        } else if view.now() - *leader_seen > view.outage_after() {
            self.destination = Destination::Outage;
        }
    }

    /// Makes requests fail quickly although the group has a live leader.
    pub(super) fn declare_outage(&mut self, view: &View) {
        self.leader_seen.get_or_insert(view.now());
        self.destination = Destination::Outage;
    }
}
