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

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use oncekey_types::{NodeId, ShardId};
use openraft::{metrics::RaftMetrics, raft::VoteRequest};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    failover::alarm::GroupAlarm,
    group::raft_group::Group,
    replication::{
        network::RequestVote,
        types::{TypeConfig, Vote, is_quorum},
    },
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
#[derive(Clone, Copy)]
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
    pre_vote: JoinSet<()>,
}

impl ElectionTimer {
    /// Campaigns if this node votes, sees no live leader, and it is its turn.
    pub(super) fn check(
        &mut self,
        group: &Arc<Group>,
        metrics: &RaftMetrics<TypeConfig>,
        priority: ElectionPriority,
    ) {
        let now = Instant::now();
        if self.pre_vote.try_join_next().is_some() {
            self.turns_from = self.turns_from.max(Some(now + RETRY_PAUSE));
        }

        let has_voted = self.vote.is_some_and(|last| last != metrics.vote);
        self.vote = Some(metrics.vote);
        if !may_campaign(group, metrics) {
            self.turns_from = None;
            self.elections = 0;
            self.pre_vote.abort_all();
            return;
        }

        // After each vote, give that election time to finish, with exponential backoff. The votes
        // must be cast and synced, and the voters must hear of the result.
        let voters = metrics.membership_config.voter_ids();
        let round_trip =
            group.liveness.peers().round_trip_among(voters, |round_trip| round_trip.mean);
        let election_time = group.node_timeout() / 2 + 3 * round_trip;
        if has_voted {
            self.turns_from =
                Some(now + election_time * 2u32.pow(self.elections.min(DOUBLINGS_MAX)));
            self.elections += 1;
        }

        // A leader keeps the *log time*, the shard's clock for rate limits and expiry. After a
        // restart, this node knows that time only once it has caught up with a leader, so until
        // then it lets the other voters campaign first. A group in term 0, such as the new shard of
        // a split, has never had a leader, so no voter knows more than this one.
        let lacks_log_time = group.current_at().is_none() && metrics.current_term > 0;
        let priority = if lacks_log_time { ElectionPriority::Low } else { priority };

        // Wait for this node's turn. One step is long enough for the vote request of the previous
        // voter to arrive.
        let step = election_time / 2;
        let turns_from = *self.turns_from.get_or_insert(now);
        let mut turn = turns_from + step * position(group, metrics, priority);
        if group.liveness.peers().leader_of(group.id).is_some() {
            turn += CLAIM_TIME;
        }
        if now >= turn && self.pre_vote.is_empty() {
            self.pre_vote.spawn(campaign(Arc::clone(group), metrics.vote));
        }
    }
}

fn may_campaign(group: &Group, metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.current_leader != Some(group.me)
        && metrics.membership_config.voter_ids().any(|voter| voter == group.me)
        && group.followed_leader().is_none()
        && group.pool.refused().is_none()
        && !group.alarm().as_ref().is_some_and(GroupAlarm::is_local)
}

/// Runs a pre-vote, and starts an election if a quorum would vote for this node.
///
/// `last` is this node's vote before the pre-vote. If that has changed meanwhile, or a vote request
/// has arrived, another node has started an election. We then stand back, because our election
/// would have a higher term and depose the winner.
async fn campaign(group: Arc<Group>, last: Vote) {
    let term = last.leader_id.term + 1;
    let requests = group.vote_requests.load(Ordering::Relaxed);
    let is_only_candidate =
        || group.voted_for() == last && group.vote_requests.load(Ordering::Relaxed) == requests;

    let rpc = VoteRequest::new(Vote::new(term, group.me), group.log.last());
    let would_vote = |voter| {
        let request = RequestVote { group: group.id, is_pre_vote: true, rpc: rpc.clone() };
        // A voter that is lost must not hold up the next attempt.
        let response = group.pool.call(voter, request, group.liveness.peers().timeout(voter));
        async { response.await.is_ok_and(|response| response.vote_granted) }
    };

    let voter_sets = group.raft_metrics().membership_config.membership().get_joint_config().clone();
    if quorum_agrees(&group, &voter_sets, would_vote).await && is_only_candidate() {
        tracing::info!(shard = %group.name(), term, "starting an election");
        // This fails only if openraft has stopped, which `upkeep::maintenance` reports.
        let _ = group.raft.trigger().elect(false).await;
    }
}

/// Asks all other voters concurrently. Returns true as soon as this node and the voters that
/// agree form a majority in every voter set.
async fn quorum_agrees<F: Future<Output = bool>>(
    group: &Group,
    voter_sets: &[BTreeSet<NodeId>],
    ask: impl Fn(NodeId) -> F,
) -> bool {
    let mut agreeing = BTreeSet::from([group.me]);
    let voters: BTreeSet<NodeId> = voter_sets.iter().flatten().copied().collect();
    let others = voters.into_iter().filter(|voter| *voter != group.me);
    let mut replies: FuturesUnordered<_> =
        others.map(|voter| ask(voter).map(move |agrees| (voter, agrees))).collect();

    while !is_quorum(|voter| agreeing.contains(&voter), voter_sets) {
        match replies.next().await {
            Some((voter, true)) => {
                agreeing.insert(voter);
            }
            Some((_, false)) => {}
            None => return false,
        }
    }
    true
}

/// This node's position among the live voters, in the order of this group. With a low `priority`,
/// it comes after all of them.
fn position(group: &Group, metrics: &RaftMetrics<TypeConfig>, priority: ElectionPriority) -> u32 {
    let can_lead = |voter: &NodeId| {
        *voter == group.me
            || group.liveness.peers().is_alive(*voter)
                && !group.liveness.peers().cannot_lead(*voter)
    };
    let living = metrics.membership_config.voter_ids().filter(can_lead).collect();
    let living = in_order(living, group.id, |voter| group.rank(voter));

    let turn = living.iter().position(|voter| *voter == group.me).unwrap_or_default();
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

/// Whether the group has a live leader other than `node`, as far as this node knows.
pub(crate) fn has_other_leader(group: &Group, node: NodeId) -> bool {
    match group.raft_leader() {
        Some(leader) if leader == node || group.has_transferred_leadership() => false,
        Some(leader) if leader == group.me => {
            group.leads() && group.has_quorum(|voter| group.liveness.peers().is_alive(voter))
        }
        Some(leader) => group.has_contact_with(leader),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_regions_campaign_first_and_shards_spread_over_equals() {
        let voters = [1, 2, 3].map(NodeId);
        let order = |shard| {
            in_order(voters.to_vec(), ShardId(shard), |node| usize::from(node == NodeId(1)))
        };
        assert_eq!(
            [0, 1, 2].map(order),
            [[2, 3, 1], [2, 3, 1], [3, 2, 1]].map(|ids| ids.map(NodeId))
        );
    }
}
