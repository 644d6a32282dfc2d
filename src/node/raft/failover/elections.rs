//! When a node campaigns, and when it votes. openraft's own timers and its lease are not used,
//! because they are fixed when a group starts and cannot follow the measured round trips.
//!
//! When the leader of a group is lost, the live voters campaign in a fixed order instead of after
//! random timeouts: the first voter at once, and each further voter a fixed delay after the
//! previous one. Voters in more preferred regions go first. Within a region, the order differs
//! between groups, so that the groups that the lost node led get different new leaders. A campaign
//! begins with a pre-vote, which changes no term or vote (Ongaro, *Consensus: Bridging Theory and
//! Practice*, section 9.6).
//!
//! A node that sees a live leader votes for no other. So a node that was cut off or removed does
//! not disturb the group when it comes back. Safety does not depend on this: no read or write
//! relies on a lease.
//!
//! A learner never campaigns, and never counts towards a quorum.

use std::time::Duration;

use oncekey_types::{NodeId, ShardId};
use tokio::time::Instant;

use crate::{
    failover::view::{LocalView, PreVote, RaftView, View},
    replication::types::Vote,
};

/// Pause after a failed pre-vote. Often the other voters just have not noticed yet that the leader
/// is lost.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a campaign is postponed when another node claims to lead, but this replica does not
/// follow it. Probably this replica is only behind, but the other node may also have been deposed
/// without knowing it.
const CLAIM_TIME: Duration = Duration::from_secs(1);
/// How many times the election timeout doubles while no election succeeds, for example because
/// votes are slow to reach the disk.
const DOUBLINGS_MAX: u32 = 3;

/// Where this node stands in the order in which the voters campaign.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ElectionPriority {
    Normal,
    /// The node lets all other voters campaign first.
    Low,
}

/// Decides when this node campaigns for one group.
#[derive(Default)]
pub(super) struct ElectionTimer {
    /// The time at which the first voter in the order may campaign. `None` while this node has no
    /// reason or no right to campaign.
    turns_from: Option<Instant>,
    /// The last vote that this node has given, perhaps to itself.
    vote: Option<Vote>,
    /// The number of elections since the group last had a leader.
    elections: u32,
    /// Counts the vote requests that were passed to openraft, so that a campaign notices a rival at
    /// once. openraft's metrics show a vote only when it is on disk.
    vote_requests: u64,
}

/// What this node knew of other candidates when it began a pre-vote.
#[derive(Clone, Copy)]
pub(crate) struct Candidacy {
    vote: Vote,
    vote_requests: u64,
}

impl ElectionTimer {
    /// Stops the timer, on a tick at which this node has no reason or no right to campaign.
    pub(super) fn reset(&mut self, raft: &RaftView) {
        self.vote = Some(raft.vote);
        self.turns_from = None;
        self.elections = 0;
    }

    /// Runs the timer, on a tick at which this node may campaign. Returns whether its turn has
    /// come.
    pub(super) fn is_due(
        &mut self,
        view: &View,
        local: &LocalView,
        priority: ElectionPriority,
    ) -> bool {
        let View { raft, peers, .. } = view;
        let now = view.now();
        if local.pre_vote == PreVote::Ended {
            self.turns_from = self.turns_from.max(Some(now + RETRY_PAUSE));
        }

        // After each vote, give that election time to finish, with exponential backoff. The votes
        // must be cast and synced, and the voters must hear of the result.
        let round_trip = peers.round_trip_among(raft.voters(), |round_trip| round_trip.mean);
        let election_time = view.node_timeout() / 2 + 3 * round_trip;
        let has_voted = self.vote.replace(raft.vote).is_some_and(|last| last != raft.vote);
        if has_voted {
            self.turns_from =
                Some(now + election_time * 2u32.pow(self.elections.min(DOUBLINGS_MAX)));
            self.elections += 1;
        }

        // A leader keeps the *log time*, the shard's clock for rate limits and expiry. After a
        // restart, this node knows that time only once it has caught up with a leader, so until
        // then it lets the other voters campaign first. A group in term 0, such as the new shard of
        // a split, has never had a leader, so no voter knows more than this one.
        let has_caught_up = local.freshness.current_at(raft.applied_index()).is_some();
        let lacks_log_time = !has_caught_up && raft.term > 0;
        let priority = if lacks_log_time { ElectionPriority::Low } else { priority };

        // Wait for this node's turn. One step is long enough for the vote request of the previous
        // voter to arrive.
        let step = election_time / 2;
        let turns_from = *self.turns_from.get_or_insert(now);
        let mut turn = turns_from + step * position(view, local, priority);
        if peers.leader_of(view.group).is_some() {
            turn += CLAIM_TIME;
        }
        now >= turn
    }

    pub(super) fn note_vote_request(&mut self) {
        self.vote_requests += 1;
    }

    pub(super) fn candidacy(&self, vote: Vote) -> Candidacy {
        Candidacy { vote, vote_requests: self.vote_requests }
    }

    /// Whether another node has started an election since `candidacy` began.
    pub(super) fn has_rival(&self, raft: &RaftView, candidacy: Candidacy) -> bool {
        raft.vote != candidacy.vote || self.vote_requests != candidacy.vote_requests
    }
}

/// This node's position among the live voters, in the order of this group. With a low `priority`,
/// it comes after all of them.
fn position(view: &View, local: &LocalView, priority: ElectionPriority) -> u32 {
    let View { raft, peers, .. } = view;
    let can_lead =
        |voter: &NodeId| *voter == raft.me || peers.is_alive(*voter) && !peers.cannot_lead(*voter);
    let living = raft.voters().filter(can_lead).collect();
    let living = in_order(living, view.group, |voter| local.cluster.rank(voter));

    let turn = living.iter().position(|voter| *voter == raft.me).unwrap_or_default();
    let position = match priority {
        ElectionPriority::Normal => turn,
        ElectionPriority::Low => living.len() + turn,
    };
    u32::try_from(position).unwrap_or(u32::MAX)
}

/// The `voters` of `group` in the order in which they campaign.
fn in_order(
    mut voters: Vec<NodeId>,
    group: ShardId,
    rank: impl Fn(NodeId) -> usize,
) -> Vec<NodeId> {
    voters.sort_unstable();
    let first = usize::from(group.0) % voters.len().max(1);
    voters.rotate_left(first);
    voters.sort_by_key(|voter| rank(*voter));
    voters
}
