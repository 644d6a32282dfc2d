//! Carries out one campaign: a pre-vote, and then an election. `failover/elections.rs` decides
//! when.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use oncekey_types::NodeId;
use openraft::raft::VoteRequest;

use crate::{
    group::raft_group::Group,
    replication::{
        network::RequestVote,
        types::{Vote, is_quorum},
    },
};

/// Runs a pre-vote, and starts an election if a quorum would vote for this node. `last` is this
/// node's vote before the pre-vote.
pub(super) async fn run(group: Arc<Group>, last: Vote) {
    let term = last.leader_id.term + 1;
    let candidacy = group.failover.lock().candidacy(last);

    let rpc = VoteRequest::new(Vote::new(term, group.me), group.log.last());
    let would_vote = |voter| {
        let request = RequestVote { group: group.id, is_pre_vote: true, rpc: rpc.clone() };
        // A voter that is lost must not hold up the next attempt.
        let response = group.pool.call(voter, request, group.liveness.peers().timeout(voter));
        async { response.await.is_ok_and(|response| response.vote_granted) }
    };
    if !quorum_agrees(&group, group.raft_view().voter_sets(), would_vote).await {
        return;
    }

    let raft = group.raft_view();
    if group.failover.lock().has_rival(&raft, candidacy) {
        return;
    }
    tracing::info!(shard = %group.name(), term, "starting an election");
    // This fails only if openraft has stopped, which `upkeep::maintenance` reports.
    let _ = group.raft.trigger().elect(false).await;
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
