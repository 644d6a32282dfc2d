//! Whom this node takes for the leader, and so which candidates it refuses.
//!
//! openraft believes in a leader until it sees a higher term. Here a leader counts only while it is
//! alive and says that it leads, and until it transfers its leadership.

use std::time::Duration;

use oncekey_types::NodeId;
use tokio::time::Instant;

use crate::{
    failover::view::{RaftView, View},
    liveness::timing::Timing,
    replication::types::Vote,
};

#[derive(Default)]
pub(super) struct Leadership {
    /// The leader that this replica follows, and when that node last said that it leads.
    contact: Option<(NodeId, Instant)>,
    /// The last term whose leader has transferred leadership to another node.
    transferred_term: Option<u64>,
    /// When this replica last stopped accepting entries, so that another voter can be elected.
    log_held_since: Option<Instant>,
}

impl Leadership {
    pub(super) fn note_contact(&mut self, now: Instant, leader: NodeId) {
        self.contact = Some((leader, now));
    }

    /// Whether `leader` is alive and has recently said that it leads.
    pub(super) fn has_contact_with(&self, view: &View, leader: NodeId) -> bool {
        let is_recent = |at: Instant| view.now() - at < view.peers.timeout(leader);
        self.contact.is_some_and(|(last, at)| last == leader && is_recent(at))
            && view.peers.is_alive(leader)
    }

    /// The other node that this replica follows, if that is alive and says that it leads.
    pub(super) fn followed_leader(&self, view: &View) -> Option<NodeId> {
        view.raft.leader.filter(|leader| self.has_contact_with(view, *leader))
    }

    pub(super) fn note_transfer(&mut self, term: u64) {
        self.transferred_term = Some(term);
    }

    /// Whether the leader of the current term has transferred leadership to another node.
    pub(super) fn is_transferred(&self, raft: &RaftView) -> bool {
        self.transferred_term == Some(raft.term)
    }

    /// Stops accepting entries from the current leader for the time of one election.
    ///
    /// A leader that the voters consider lost may still reach them with entries. By the time a
    /// candidate's request arrives, each voter's log would have grown beyond the candidate's, and
    /// no election could succeed. After each pause the replica accepts entries for at least as long
    /// as it has paused, because a candidate may need entries before it can win.
    pub(super) fn hold_log(&mut self, view: &View) {
        let hold_time = hold_time(view.peers.timing, view.peers.round_trip);
        if self.log_held_since.is_none_or(|since| view.now() - since > 2 * hold_time) {
            self.log_held_since = Some(view.now());
        }
    }

    pub(super) fn has_recent_hold(
        &self,
        now: Instant,
        timing: Timing,
        round_trip: Duration,
    ) -> bool {
        self.log_held_since.is_some_and(|since| now - since < hold_time(timing, round_trip))
    }

    /// Whether entries from `leader` are refused at the moment; see [`Self::hold_log`].
    pub(super) fn is_log_held(&self, view: &View, leader: &Vote) -> bool {
        self.has_recent_hold(view.now(), view.peers.timing, view.peers.round_trip)
            && *leader == view.raft.vote
            && !self.has_contact_with(view, leader.leader_id.node_id)
    }
}

fn hold_time(timing: Timing, round_trip: Duration) -> Duration {
    timing.node_timeout() + 4 * round_trip
}
