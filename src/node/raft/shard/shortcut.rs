//! Saves a request the second round trip to a distant leader, with the help of a voter nearby,
//! which is usually this node itself.
//!
//! A write goes to the leader as ever, but with a ticket. The voter [commits the entry
//! early](crate::group::early_commit) and redeems the ticket. The leader replies as well, and the
//! first answer counts, so a slow or sick voter delays nobody.

use std::time::Duration;

use oncekey_types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

use crate::{
    group::{error::LeaderError, raft_group::Group},
    replication::{claims::Redeemed, types::Ticket},
    shard::outcomes::{Forwarded, Outcomes},
};

/// Asks a voter for the outcomes of commands that the sender has forwarded to the leader.
#[derive(Serialize, Deserialize)]
pub(crate) struct Redeem {
    pub(crate) shard: ShardId,
    pub(crate) ticket: Ticket,
    /// How long the voter waits for the commands.
    pub(crate) timeout: Duration,
}

/// Has `send` forward commands to `leader`, and returns its reply, unless a nearby voter has their
/// outcomes sooner.
pub(crate) async fn race<F: Future<Output = Result<Forwarded, LeaderError>>>(
    group: &Group,
    leader: NodeId,
    send: impl FnOnce(Option<Ticket>) -> F,
) -> Result<Forwarded, LeaderError> {
    let shortcut = group.nearby_voter(leader).map(|voter| (voter, Ticket::random()));
    let from_leader = send(shortcut.map(|(_, ticket)| ticket));
    let Some((voter, ticket)) = shortcut else { return from_leader.await };

    tokio::select! {
        biased;
        Some(early) = redeem_at(group, voter, leader, ticket) => Ok(early),
        reply = from_leader => reply,
    }
}

async fn redeem_at(
    group: &Group,
    voter: NodeId,
    leader: NodeId,
    ticket: Ticket,
) -> Option<Forwarded> {
    if voter == group.me {
        let (outcomes, index) = redeem(group, ticket).await?;
        return Some((outcomes.into_iter().map(Some).collect(), index));
    }

    // A leader of an earlier release announces nothing, so the voter must not wait long.
    let timeout = group.liveness.peers().timeout(leader);
    let request = Redeem { shard: group.id, ticket, timeout };
    let reply = group.pool.call(voter, request, timeout).await.ok()??;
    reply.decode(&group.blocking).await.ok()
}

/// Answers [`Redeem`].
pub(crate) async fn answer(group: &Group, request: Redeem) -> Option<Outcomes> {
    let redeemed = tokio::time::timeout(request.timeout, redeem(group, request.ticket)).await;
    let (outcomes, index) = redeemed.ok()??;
    Outcomes::encode(outcomes, index, &group.blocking).await
}

/// Waits for the outcomes from this node's replica. Like a leader, it withholds them unless a
/// majority has confirmed its state, because they might have a key that was already handed out.
async fn redeem(group: &Group, ticket: Ticket) -> Option<Redeemed> {
    let redeemed = group.applier.claims.redeem(ticket).await?;
    group.integrity.may_serve().await.then_some(redeemed)
}
