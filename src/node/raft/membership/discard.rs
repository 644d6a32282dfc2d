//! Deletes this node's replicas of shards that have moved to other nodes.
//!
//! This node's copy of the placement may be stale, for example after a power cut. Deleting a
//! replica on that evidence alone could destroy one that the shard still counts on. So the node
//! first asks the shard's leader for its state *header*, which has the last applied entry and the
//! members at that entry. If this node is not among those members, it installs the header like a
//! snapshot without records; see [`Replica::discard`](crate::group::replica::Replica::discard).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use oncekey_types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    environment::{
        fault::{BoxError, chain},
        throttle::Throttle,
    },
    group::{raft_group::Group, voters::GroupChange},
    membership::groups::Groups,
    replication::{codec::decode_header, types::Vote},
    shard::{handle::Shard, queue::Origin},
};

const CHECK_EVERY: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Failures are normal for a while, because a node is a member until the move has finished.
const WARN_AFTER: Duration = Duration::from_secs(600);

/// Asks the leader of a shard to commit an empty entry, and then to return its vote and the header
/// of its state.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetHeader {
    pub(crate) shard: ShardId,
}

/// A replica that has moved away, and still has data on this node.
struct MovedReplica {
    since: Instant,
    /// The number of attempts that failed because this replica's Raft vote was newer than the
    /// leader's.
    vote_conflicts: u64,
}

/// Answers [`GetHeader`].
pub(crate) async fn answer(shard: &Shard) -> Result<(Vote, Bytes), String> {
    // Commit an entry first. In an idle shard, the asking node may already have the last entry, and
    // Raft ignores a snapshot that brings nothing new.
    let written = shard.batcher.submit_all(Vec::new(), Origin::default()).await;
    written.map_err(|_| format!("the node does not lead shard {} with a quorum", shard.id()))?;

    let header = shard.group.store.header().ok_or("the shard has no state yet")?;
    Ok((shard.group.voted_for(), header.into()))
}

/// Tries every second to discard the replicas that are no longer placed on this node.
pub(crate) async fn run(groups: Arc<Groups>) {
    let mut ticks = groups.pool.ticks.every(CHECK_EVERY);
    let mut moved_replicas = BTreeMap::new();
    let warnings = Throttle::every(WARN_AFTER);

    loop {
        ticks.tick().await;
        for (shard, group) in groups.shards.iter().map(|shard| (&shard.group.id, &shard.group)) {
            let is_used = group.log.last().is_some() || group.store.header().is_some();
            let has_data = is_used && !group.replica.is_discarded();
            if group.is_placed_here() || !(has_data || group.replica.is_fetching()) {
                moved_replicas.remove(shard);
                continue;
            }

            let just_moved = MovedReplica { since: Instant::now(), vote_conflicts: 0 };
            let moved = moved_replicas.entry(*shard).or_insert(just_moved);
            match discard(&groups, group, moved).await {
                Ok(()) => tracing::info!(%shard, "discarded a replica that has moved away"),
                Err(error) if moved.since.elapsed() >= WARN_AFTER && warnings.is_due() => {
                    let error = chain(&*error);
                    tracing::warn!(%shard, error, "cannot yet discard a replica that has moved away");
                }
                Err(error) => tracing::debug!(%shard, %error, "the replica is not discarded yet"),
            }
        }
    }
}

/// Makes one attempt to discard this node's replica of `group`.
async fn discard(groups: &Groups, group: &Group, moved: &mut MovedReplica) -> Result<(), BoxError> {
    let leader = group.routing_leader().filter(|leader| *leader != groups.me);
    let leader = leader.ok_or("no other node leads")?;
    let request = GetHeader { shard: group.id };
    let (vote, header) = groups.pool.call(leader, request, CALL_TIMEOUT).await?;

    // The leader may have been deposed between committing the empty entry and reading its vote.
    let is_leaders_vote = vote.is_committed() && vote.leader_id.node_id == leader;
    if !is_leaders_vote {
        return Err(format!("node {leader} does not lead the shard").into());
    }

    let header = decode_header(&header)?;
    let is_member = header.membership.nodes().any(|(node, _)| *node == groups.me);
    if !is_member && group.voted_for() > vote {
        let followers = header.membership.voter_ids().filter(|voter| *voter != leader);
        let followers = Vec::from_iter(followers);
        raise_term(groups, group, followers, moved).await?;
        return Err("its term is higher than the leader's, so it waits for an election".into());
    }

    Ok(group.replica.discard(groups.me, &group.log, vote, header).await?)
}

/// Causes an election, by a transfer of leadership to one of the `followers`.
///
/// A replica that began a campaign just before it was cut off can have a higher term than its
/// group. Raft then ignores the snapshot that would discard it. Normally the leader would see the
/// higher term in the replica's next reply and step down, but it no longer sends requests to a
/// removed replica. So we raise the group's term ourselves.
async fn raise_term(
    groups: &Groups,
    group: &Group,
    mut followers: Vec<NodeId>,
    moved: &mut MovedReplica,
) -> Result<(), BoxError> {
    followers.retain(|node| groups.is_alive(*node) && !groups.is_on_standby(*node));
    let state = groups.membership.state();
    let Some(to) = followers.into_iter().min_by_key(|node| state.rank(*node)) else {
        return Err("its term is higher than the leader's; restart the leader".into());
    };

    moved.vote_conflicts += 1;
    // Ask for an election only on the 1st, 2nd, 4th, 8th... conflict, because each election
    // interrupts the writes of the shard.
    if !moved.vote_conflicts.is_power_of_two() {
        return Ok(());
    }

    tracing::info!(shard = %group.id, "a replica that has moved away asks for an election");
    let transfer = GroupChange::TransferLeadership { to };
    Ok(group.change(&transfer, Instant::now() + CALL_TIMEOUT).await?)
}
