//! Frees the disk of the replicas that have moved to other nodes.
//!
//! This node's replica of the membership only triggers an attempt, because it may be stale, for example after a power
//! cut. Whether a replica may go follows from the state of its own group; see
//! [`Replica::discard`](crate::group::replica::Replica::discard).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use oncekey_types::ShardId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::{
    environment::{
        fault::{BoxError, chain},
        throttle::Throttle,
    },
    group::{raft_group::Group, shard::Shard},
    membership::groups::Groups,
    replication::{codec::decode_header, network::is_plausible, types::Vote},
};

const CHECK_EVERY: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Failures are normal for a while, because a node is a member until the move has finished.
const WARN_AFTER: Duration = Duration::from_secs(600);

/// Asks the leader of a shard to commit an empty entry, and then to return its vote and the header of its state.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetHeader {
    pub(crate) shard: ShardId,
}

/// Answers [`GetHeader`].
pub(crate) async fn answer(shard: &Shard) -> Result<(Vote, Bytes), String> {
    // In an idle shard, the asking node may have the last entry, and Raft would ignore the snapshot.
    let written = shard.batcher.submit_all(Vec::new(), Vec::new()).await;
    written.map_err(|_| format!("the node does not lead shard {} with a quorum", shard.id()))?;
    let header = shard.group.store.header().ok_or("the shard has no state yet")?;
    Ok((shard.group.voted_for(), header.into()))
}

pub(crate) async fn run(groups: Arc<Groups>) {
    let mut ticks = interval(CHECK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut moved_at = BTreeMap::new();
    let warnings = Throttle::every(WARN_AFTER);
    loop {
        ticks.tick().await;
        for (shard, group) in groups.shards.iter().map(|shard| (&shard.group.id, &shard.group)) {
            let has_data = group.log.last().is_some() && !group.replica.is_discarded();
            if group.is_placed_here() || !(has_data || group.replica.is_fetching()) {
                moved_at.remove(shard);
                continue;
            }
            let since = *moved_at.entry(*shard).or_insert_with(Instant::now);
            match discard(&groups, group).await {
                Ok(()) => tracing::info!(%shard, "discarded a replica that has moved away"),
                Err(error) if since.elapsed() >= WARN_AFTER && warnings.is_due() => {
                    let error = chain(&*error);
                    tracing::warn!(%shard, error, "cannot yet discard a replica that has moved away");
                }
                Err(error) => tracing::debug!(%shard, %error, "the replica is not discarded yet"),
            }
        }
    }
}

async fn discard(groups: &Groups, group: &Group) -> Result<(), BoxError> {
    let leader = group.routing_leader().filter(|leader| groups.may_lead(*leader, group));
    let leader = leader.filter(|leader| *leader != groups.me).ok_or("no other node leads")?;
    let request = GetHeader { shard: group.id };
    let (vote, header) = groups.pool.call(leader, request, CALL_TIMEOUT).await?;
    let is_leaders_vote = vote.is_committed() && vote.leader_id.node_id == leader;
    if !is_leaders_vote || !is_plausible(&vote, group.voted_for().leader_id.term) {
        return Err(format!("node {leader} does not lead the shard").into());
    }
    Ok(group.replica.discard(groups.me, &group.log, vote, decode_header(&header)?).await?)
}
