//! Waits for changes of records on a node that has no replica of them.
//!
//! The node long-polls the shard's leader: it sends a query with the result that it knows, and the
//! leader replies as soon as the result differs. The leader holds a limited number of such
//! requests, each for a limited time. If the leader cannot be reached, callers are not notified, so
//! they must also poll.

use std::{future::pending, time::Duration};

use oncekey_state_machine::query::{Query, QueryResult};
use oncekey_types::ShardId;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    environment::fault::Fault,
    membership::groups::Groups,
    requests::{local_read, routing::shards_for},
};

/// Maximum number of requests that a node holds open.
pub(crate) const LONG_POLLS_MAX: usize = 16 * 1024;
/// How long a node holds a request open.
const HELD_FOR: Duration = Duration::from_secs(15);
/// How much longer than [`HELD_FOR`] the sender waits, to allow for the network.
const GRACE: Duration = Duration::from_secs(5);
/// Pause between two reads if the user's records change often.
const READ_PAUSE: Duration = Duration::from_millis(100);
/// Pause before a leader that gave no answer is asked again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Asks for the result of `query` as soon as it differs from `known`, or after [`HELD_FOR`] at the
/// latest. The reply is `None` if the receiver has no replica that owns the user, or already holds
/// too many requests.
#[derive(Serialize, Deserialize)]
pub(crate) struct AwaitChange {
    pub(crate) shard: ShardId,
    pub(crate) query: Query,
    pub(crate) known: QueryResult,
}

/// Answers [`AwaitChange`]. Each waiting request takes one of the `free_slots`. If none is left,
/// the reply is `None` at once.
pub(crate) async fn answer(
    free_slots: &Semaphore,
    groups: &Groups,
    AwaitChange { shard, query, known }: AwaitChange,
) -> Result<Option<QueryResult>, Fault> {
    let Ok(_slot) = free_slots.try_acquire() else { return Ok(None) };
    let until = Instant::now() + HELD_FOR;
    let Some(shard) = groups.shards.get(shard) else { return Ok(None) };
    let Some(user) = query.user() else { return Ok(None) };

    // Start watching before the first read, so that no change in between is missed.
    let mut watch = groups.watchers.watch(user);
    loop {
        let read = local_read::read(groups, shard, &query).await?;
        let answer = read.map(|read| read.answer);
        if answer.as_ref() != Some(&known) || Instant::now() >= until {
            return Ok(answer);
        }

        tokio::select! {
            () = watch.changed() => sleep(READ_PAUSE).await,
            () = sleep_until(until) => {}
        }
    }
}

/// Waits until the leader's result for `query` differs from `known`. Never returns on a node that
/// has a replica of the user.
pub(crate) async fn changed(groups: &Groups, query: &Query, known: &QueryResult) {
    loop {
        let Ok((shard, _)) = shards_for(groups, query) else { return pending().await };
        if groups.hosts(&shard.group) {
            pending::<()>().await;
        }

        let request = AwaitChange { shard: shard.id(), query: query.clone(), known: known.clone() };
        let answer = match shard.group.routing_leader() {
            Some(leader) => {
                let call = groups.pool.call(leader, request, HELD_FOR + GRACE);
                shard.group.unless_replaced(leader, call).await.and_then(Result::ok)
            }
            None => None,
        };

        match answer.flatten() {
            Some(answer) if answer != *known => return,
            Some(_) => {}
            None => sleep(RETRY_PAUSE).await,
        }
    }
}
