//! Linearizable queries, on whichever node they arrive.

use oncekey_state_machine::query::{Query, QueryResult};
use oncekey_types::{LogIndex, NodeId, ShardId, UserHash};
use tokio::time::Instant;

use crate::{
    membership::groups::Groups,
    requests::{
        error::SubmitError,
        routing::{self, LeaderReply, shards_for},
    },
};

/// A linearizable read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinearizableRead {
    pub answer: QueryResult,
    pub shard: ShardId,
    /// The index of the last entry that the replica had applied when it answered.
    pub index: LogIndex,
    pub leader: NodeId,
}

/// Reads from the shard of the query's user, and follows the user to another shard if a split moves
/// the user meanwhile.
pub(crate) async fn read(
    groups: &Groups,
    query: &Query,
    deadline: Instant,
) -> Result<LinearizableRead, SubmitError> {
    let (mut shard, _) = shards_for(groups, query).map_err(SubmitError::NoQuorum)?;

    loop {
        let LeaderReply { value: (answer, index), leader, .. } =
            routing::read(groups, shard, query, deadline).await?;

        // If a split has put the user into another shard, find that shard and ask again.
        if let QueryResult::NotOwner(owned) = answer
            && let Some(user) = query.user()
        {
            let hash = UserHash::of(user);
            shard = Box::pin(routing::find_owner(groups, hash, shard, owned, deadline)).await?;
            continue;
        }

        return Ok(LinearizableRead { answer, shard: shard.id(), index, leader });
    }
}
