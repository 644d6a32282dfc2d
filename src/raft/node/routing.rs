//! Finds the shard that owns a user, and the node that leads it.
//!
//! Both are only guesses. A node that does not lead says so, and a shard checks its range in the same state in which it
//! applies a command or answers a query. So a wrong guess costs time, but is never unsafe.
//!
//! The [`ShardMap`](oncekey_types::ShardMap) gives the owner, unless that shard is the target of a running split. In
//! that case the user may still be at the source, or in transit. A node remembers the target's progress
//! ([`Shard::adopted`]), and corrects that whenever a shard refuses a user.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use oncekey_state_machine::{
    outcome::ShardMeta,
    query::{Query, QueryResult},
};
use oncekey_types::{HashRange, LogIndex, NodeId, ShardId, Split, UserHash};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{
    group::{batcher::LeaderError, raft_group::Destination, shard::Shard},
    membership::groups::Groups,
    node::{
        error::SubmitError,
        follower_read::{Answer, FollowerRead},
    },
};

/// How long a request waits for a leader during an [outage](Destination::Outage).
const OUTAGE_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause before the same leader is asked again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Pause before a shard is asked again whether it has adopted a user.
const TRANSIT_PAUSE: Duration = Duration::from_millis(10);

/// The result of [`ask_leader`], and the leader that gave it.
pub(crate) struct LeaderReply<T> {
    pub(crate) value: T,
    pub(crate) leader: NodeId,
    /// Whether an earlier attempt had an unknown result.
    pub(crate) may_be_applied: bool,
}

/// The shard that probably owns `hash`.
pub(crate) fn likely_owner(groups: &Groups, hash: UserHash) -> &Arc<Shard> {
    possible_owners(groups, hash).0
}

/// The shard that probably owns `hash`, and the other one if it is part of a running split.
pub(crate) fn possible_owners(
    groups: &Groups,
    hash: UserHash,
) -> (&Arc<Shard>, Option<&Arc<Shard>>) {
    let owner = final_owner(groups, hash);
    match owner.adopted.load(Ordering::Relaxed) {
        u64::MAX => (owner, None),
        adopted if u64::from(hash.0) < adopted => (owner, Some(source_of(groups, owner))),
        _ => (source_of(groups, owner), Some(owner)),
    }
}

/// The [`possible_owners`] of the query's user, or the shard that the query names. Fails with the id of that shard if
/// this node knows none.
pub(crate) fn shards_for<'a>(
    groups: &'a Groups,
    query: &Query,
) -> Result<(&'a Arc<Shard>, Option<&'a Arc<Shard>>), ShardId> {
    match query {
        Query::Tlog(id, _) | Query::Meta(id) => Ok((groups.shards.get(*id).ok_or(*id)?, None)),
        Query::Status { user, .. }
        | Query::User { user }
        | Query::AccessKey { user }
        | Query::Peek { user, .. }
        | Query::Summary { user, .. } => Ok(possible_owners(groups, UserHash::of(user))),
        Query::Inspect(inspect) => Ok(possible_owners(groups, UserHash::of(&inspect.user))),
        Query::DryRun(dry_run) => {
            Ok(possible_owners(groups, UserHash::of(&dry_run.publish.write.user)))
        }
        Query::Retry(write) => Ok(possible_owners(groups, UserHash::of(&write.user))),
    }
}

/// Whether `shard` owns users, as far as this node knows.
pub(crate) fn has_users(groups: &Groups, shard: ShardId) -> bool {
    let Some(split) = Split::creating(shard) else { return true };
    groups
        .shards
        .get(shard)
        .is_some_and(|shard| shard.adopted.load(Ordering::Relaxed) > split.range.start)
}

/// The shard that owns `hash` when all splits that this node knows have finished.
fn final_owner(groups: &Groups, hash: UserHash) -> &Arc<Shard> {
    groups.shards.get(groups.shards.map().owner(hash)).unwrap_or(groups.shards.first())
}

fn source_of<'a>(groups: &'a Groups, target: &Shard) -> &'a Arc<Shard> {
    let source = Split::creating(target.id()).and_then(|split| groups.shards.get(split.source));
    source.unwrap_or(groups.shards.first())
}

/// Waits until a shard owns `hash`, and returns that shard. `refused` is the shard that has just rejected the request,
/// and `owned` is the range that it reported.
///
/// It polls with reads, so that a request whose user is in transit writes no log entries meanwhile.
pub(crate) async fn find_owner<'a>(
    groups: &'a Groups,
    hash: UserHash,
    mut refused: &'a Arc<Shard>,
    mut owned: HashRange,
    deadline: Instant,
) -> Result<&'a Arc<Shard>, SubmitError> {
    let mut released_by = None;
    loop {
        let next = if u64::from(hash.0) < owned.start {
            released_by = Some(refused.id());
            // If this node has not heard of the split yet, this is the same shard again.
            let target = final_owner(groups, hash);
            if target.id() != refused.id() {
                target.adopted.fetch_max(owned.start, Ordering::Relaxed);
            }
            target
        } else {
            refused.adopted.fetch_min(owned.end, Ordering::Relaxed);
            let source = source_of(groups, refused);
            // A released user never comes back, so asking the source again would only cost round trips.
            if released_by == Some(source.id()) { refused } else { source }
        };
        owned = read_meta(groups, next, deadline).await?.ownership.owned;
        refused = next;
        if owned.contains(hash) {
            return Ok(next);
        }
        sleep_until(deadline.min(Instant::now() + TRANSIT_PAUSE)).await;
        if Instant::now() >= deadline {
            return Err(SubmitError::NoQuorum(final_owner(groups, hash).id()));
        }
    }
}

/// Finds the shard that owns `hash`. Also returns its metadata from a linearizable read, and the index of
/// the state that was read.
pub(crate) async fn read_owner(
    groups: &Groups,
    hash: UserHash,
    deadline: Instant,
) -> Result<(ShardId, ShardMeta, LogIndex), SubmitError> {
    let mut shard = likely_owner(groups, hash);
    loop {
        let (meta, index) = read_meta_and_index(groups, shard, deadline).await?;
        if meta.ownership.owned.contains(hash) {
            return Ok((shard.id(), meta, index));
        }
        shard = find_owner(groups, hash, shard, meta.ownership.owned, deadline).await?;
    }
}

/// Reads the metadata of `shard` linearizably.
pub(crate) async fn read_meta(
    groups: &Groups,
    shard: &Shard,
    deadline: Instant,
) -> Result<ShardMeta, SubmitError> {
    Ok(read_meta_and_index(groups, shard, deadline).await?.0)
}

async fn read_meta_and_index(
    groups: &Groups,
    shard: &Shard,
    deadline: Instant,
) -> Result<(ShardMeta, LogIndex), SubmitError> {
    match read(groups, shard, &Query::Meta(shard.id()), deadline).await?.value {
        (QueryResult::Meta(meta), index) => Ok((meta, index)),
        // The state machine gives no other answer to this query.
        _ => Err(SubmitError::NoQuorum(shard.id())),
    }
}

/// Reads linearizably from `shard`.
pub(crate) async fn read(
    groups: &Groups,
    shard: &Shard,
    query: &Query,
    deadline: Instant,
) -> Result<LeaderReply<Answer>, SubmitError> {
    let attempt = move |leader: NodeId, left: Duration| async move {
        if leader == groups.me {
            return shard.query_as_leader(query).await;
        }
        // It is boxed to keep the futures of requests small.
        Box::pin(FollowerRead { shard, query, leader, timeout: left }.run()).await
    };
    ask_leader(shard, deadline, attempt).await
}

/// Calls `attempt` with the leader, and with the next one, until there is an answer.
pub(crate) async fn ask_leader<T, F>(
    shard: &Shard,
    deadline: Instant,
    attempt: impl Fn(NodeId, Duration) -> F,
) -> Result<LeaderReply<T>, SubmitError>
where
    F: Future<Output = Result<T, LeaderError>>,
{
    let mut destinations = shard.group.destination.subscribe();
    let mut hint = None;
    let mut may_be_applied = false;
    loop {
        if let Some(fault) = shard.faults.current() {
            return Err(fault.into());
        }
        let destination = *destinations.borrow_and_update();
        if let Some(leader) = hint.take().or(destination.leader()) {
            let left = deadline.saturating_duration_since(Instant::now());
            let attempt = shard.group.unless_replaced(leader, attempt(leader, left));
            let result = timeout_at(deadline, attempt).await.ok().flatten();
            match result.unwrap_or(Err(LeaderError::Unknown)) {
                Ok(value) => return Ok(LeaderReply { value, leader, may_be_applied }),
                // An earlier attempt may have been applied, so the outcome stays unknown.
                Err(LeaderError::Overloaded) if may_be_applied => {
                    return Err(SubmitError::NoQuorum(shard.id()));
                }
                Err(LeaderError::Overloaded) => {
                    return Err(SubmitError::Overloaded(shard.id()));
                }
                Err(LeaderError::TooLarge) => return Err(SubmitError::TooLarge),
                Err(LeaderError::NotLeader { leader: Some(other) })
                    if other != leader && Some(other) != shard.group.routing_leader() =>
                {
                    hint = Some(other);
                }
                Err(LeaderError::NotLeader { .. }) => {}
                Err(LeaderError::Unknown) => may_be_applied = true,
            }
        }
        // The next attempt waits for a new leader, or for a pause. In an outage, one pause without a new leader ends
        // the request, so that a fetch can fall back to a replica long before its deadline.
        let is_outage = destination == Destination::Outage;
        let pause = Instant::now() + if is_outage { OUTAGE_TIMEOUT } else { RETRY_PAUSE };
        let changed = destinations.wait_for(|now| *now != destination);
        let has_new_leader =
            hint.is_some() || timeout_at(pause.min(deadline), changed).await.is_ok();
        let is_outage_ongoing = is_outage && !has_new_leader;
        if Instant::now() >= deadline || is_outage_ongoing {
            return Err(SubmitError::NoQuorum(shard.id()));
        }
    }
}
