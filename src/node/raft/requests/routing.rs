//! Finds the shard that owns a user, and the node that leads it.
//!
//! Both are only guesses. A node that does not lead rejects the request, and a shard checks that it
//! owns the user in the same state in which it applies a command or answers a query. At most one
//! shard owns a user at any time, so a wrong guess costs time, but is never unsafe.
//!
//! The [`ShardMap`](oncekey_types::ShardMap) gives the owner, unless that shard is the target of a
//! running split. A split moves users in rounds, from the lowest hash up: the source *releases* a
//! range, and the target then *adopts* it. In between, nobody owns the range, and its requests
//! wait.
//!
//! ```text
//! low hashes                                               high hashes
//! | adopted by the target | in transit | still owned by the source   |
//!                         ^ Shard::adopted
//! ```
//!
//! Each node estimates how far the target has come ([`Shard::adopted`]), and corrects the estimate
//! whenever a shard says that it does not own a user.
//!
//! [`SubmitError::NoQuorum`] tells the caller that the outcome is unknown and that a retry is safe.
//! This module returns it whenever that is the right advice, even if the shard does have a quorum:
//! for example, when a user is still in transit at the deadline.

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
    failover::destination::Destination,
    group::error::LeaderError,
    membership::groups::Groups,
    requests::{
        error::SubmitError,
        follower_read::{Answer, FollowerRead},
    },
    shard::handle::Shard,
};

/// How long a request waits for a leader during an [outage](Destination::Outage).
const OUTAGE_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause before the same leader is asked again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Pause before a shard is asked again whether it has adopted a user.
const TRANSIT_PAUSE: Duration = Duration::from_millis(10);

/// The result of [`ask_leader`], and the leader that gave it.
pub(crate) struct LeaderReply<T> {
    pub(crate) value: T,
    pub(crate) leader: NodeId,
    /// Whether an earlier attempt went unanswered, and so may have been applied as well.
    pub(crate) may_be_applied: bool,
}

/// The shard that probably owns `hash`.
pub(crate) fn likely_owner(groups: &Groups, hash: UserHash) -> &Arc<Shard> {
    possible_owners(groups, hash).0
}

/// Returns the shard that probably owns `hash`. If a running split moves the hash, also returns the
/// other shard of that split.
pub(crate) fn possible_owners(
    groups: &Groups,
    hash: UserHash,
) -> (&Arc<Shard>, Option<&Arc<Shard>>) {
    let owner = final_owner(groups, hash);
    match owner.adopted.load(Ordering::Relaxed) {
        // No split is moving users to this shard.
        u64::MAX => (owner, None),
        adopted if u64::from(hash.0) < adopted => (owner, Some(source_of(groups, owner))),
        _ => (source_of(groups, owner), Some(owner)),
    }
}

/// Returns the [`possible_owners`] of the query's user. If the query is about a shard instead,
/// returns that shard, or its id as the error if this node does not know it.
pub(crate) fn shards_for<'a>(
    groups: &'a Groups,
    query: &Query,
) -> Result<(&'a Arc<Shard>, Option<&'a Arc<Shard>>), ShardId> {
    let user = match query {
        Query::Tlog(id, _) | Query::Meta(id) => {
            return Ok((groups.shards.get(*id).ok_or(*id)?, None));
        }
        Query::User { user }
        | Query::CountedUser { user, .. }
        | Query::AccessKey { user }
        | Query::Peek { user, .. }
        | Query::Summary { user, .. } => user,
        Query::Inspect(inspect) => &inspect.user,
        Query::DryRun(dry_run) | Query::DryRunUnder(dry_run, _) => &dry_run.publish.user,
    };
    Ok(possible_owners(groups, UserHash::of(user)))
}

/// Whether `shard` owns users, as far as this node knows.
pub(crate) fn has_users(groups: &Groups, shard: ShardId) -> bool {
    let Some(split) = Split::creating(shard) else { return true };
    let Some(shard) = groups.shards.get(shard) else { return false };
    shard.adopted.load(Ordering::Relaxed) > split.range.start
}

/// The shard that owns `hash` when all splits that this node knows have finished.
fn final_owner(groups: &Groups, hash: UserHash) -> &Arc<Shard> {
    groups.shards.get(groups.shards.map().owner(hash)).unwrap_or(groups.shards.first())
}

/// The shard from which `target` is split off. For the first shard, that is the shard itself.
fn source_of<'a>(groups: &'a Groups, target: &Shard) -> &'a Arc<Shard> {
    let source = Split::creating(target.id()).and_then(|split| groups.shards.get(split.source));
    source.unwrap_or(groups.shards.first())
}

/// Waits until a shard owns `hash`, and returns that shard. `asked` has just rejected a request for
/// the hash, and has reported that it owns the range `owned`.
///
/// We poll with reads instead of resubmitting the command, so that a request whose user is in
/// transit does not fill the log with refused commands.
pub(crate) async fn find_owner<'a>(
    groups: &'a Groups,
    hash: UserHash,
    mut asked: &'a Arc<Shard>,
    mut owned: HashRange,
    deadline: Instant,
) -> Result<&'a Arc<Shard>, SubmitError> {
    let mut released_by = None;
    loop {
        let next = if u64::from(hash.0) < owned.start {
            // The hash is below the shard's range, so the shard has released the user. Try the
            // target of the split. If this node has not heard of the split yet, that lookup gives
            // the same shard again.
            released_by = Some(asked.id());
            let target = final_owner(groups, hash);
            if target.id() != asked.id() {
                target.adopted.fetch_max(owned.start, Ordering::Relaxed);
            }
            target
        } else {
            // The hash is above the shard's range, so this is a target that has not adopted the
            // user yet. Try the source, unless we know that it has released the user: a released
            // user never comes back, so then we keep polling the target.
            asked.adopted.fetch_min(owned.end, Ordering::Relaxed);
            let source = source_of(groups, asked);
            if released_by == Some(source.id()) { asked } else { source }
        };

        owned = read_meta(groups, next, deadline).await?.ownership.owned;
        asked = next;
        if owned.contains(hash) {
            return Ok(next);
        }

        // The user is probably in transit. Give the split a moment to finish its round.
        sleep_until(deadline.min(Instant::now() + TRANSIT_PAUSE)).await;
        if Instant::now() >= deadline {
            return Err(SubmitError::NoQuorum(final_owner(groups, hash).id()));
        }
    }
}

/// Finds the shard that owns `hash`. Also returns its metadata from a linearizable read, and the
/// index of the state that was read.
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
    let attempt = move |leader: NodeId, timeout: Duration| async move {
        if leader == groups.me {
            return shard.query_as_leader(query, None).await;
        }
        // Boxed to keep the future of each request small.
        Box::pin(FollowerRead { shard, query, leader, timeout }.run()).await
    };
    ask_leader(shard, deadline, attempt).await
}

/// Sends a request to the leader of `shard`, and retries across leader changes until it is
/// answered.
///
/// `attempt` sends the request once, given the presumed leader and the time until `deadline`. It
/// must be idempotent, because an attempt that we give up on may still take effect. We stop before
/// the deadline if the leader is overloaded, if the request is too large, if the shard has an
/// outage, or if this node fails.
pub(crate) async fn ask_leader<T, F>(
    shard: &Shard,
    deadline: Instant,
    attempt: impl Fn(NodeId, Duration) -> F,
) -> Result<LeaderReply<T>, SubmitError>
where
    F: Future<Output = Result<T, LeaderError>>,
{
    let mut destinations = shard.group.destination.subscribe();
    let mut redirect = None;
    let mut may_be_applied = false;

    loop {
        if let Some(fault) = shard.faults.current() {
            return Err(fault.into());
        }

        let destination = *destinations.borrow_and_update();
        if let Some(leader) = redirect.take().or(destination.leader()) {
            // A deposed or unreachable leader may never reply, so we abandon the attempt as soon as
            // we hear of another leader. Like a timeout, that leaves its outcome unknown.
            let time_left = deadline.saturating_duration_since(Instant::now());
            let attempt = shard.group.unless_replaced(leader, attempt(leader, time_left));
            let reply = timeout_at(deadline, attempt).await.ok().flatten();

            match reply.unwrap_or(Err(LeaderError::Unknown)) {
                Ok(value) => return Ok(LeaderReply { value, leader, may_be_applied }),

                // The leader did not propose this attempt, but an earlier attempt may have been
                // applied. `Overloaded` would promise the caller that nothing happened, so we
                // report an unknown outcome instead.
                Err(LeaderError::Overloaded) if may_be_applied => {
                    return Err(SubmitError::NoQuorum(shard.id()));
                }
                Err(LeaderError::Overloaded) => return Err(SubmitError::Overloaded(shard.id())),
                Err(LeaderError::TooLarge) => return Err(SubmitError::TooLarge),

                // The node does not lead. If it names a leader that is news to us, go there next.
                Err(LeaderError::NotLeader { leader: Some(other) })
                    if other != leader && Some(other) != shard.group.routing_leader() =>
                {
                    redirect = Some(other);
                }
                Err(LeaderError::NotLeader { .. }) => {}

                // The command may or may not have reached the log. Remember that, and retry.
                Err(LeaderError::Unknown) => may_be_applied = true,
            }
        }

        // Follow a redirect at once. Otherwise pause before the next attempt, but wake up early if
        // the leader changes.
        let is_outage = destination == Destination::Outage;
        let retry_at = Instant::now() + if is_outage { OUTAGE_TIMEOUT } else { RETRY_PAUSE };
        let changed = destinations.wait_for(|now| *now != destination);
        let has_destination_changed =
            redirect.is_some() || timeout_at(retry_at.min(deadline), changed).await.is_ok();

        // In an outage we give up after a single pause, so that a fetch can fall back to reading a
        // replica long before its deadline.
        let is_outage_ongoing = is_outage && !has_destination_changed;
        if Instant::now() >= deadline || is_outage_ongoing {
            return Err(SubmitError::NoQuorum(shard.id()));
        }
    }
}
