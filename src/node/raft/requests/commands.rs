//! Has the commands of clients committed, on whichever node they arrive.
//!
//! A command passes through two retry loops, which both end at the request's deadline. The outer
//! loop ([`submit_to_owner`]) follows the user to another shard during a split. The inner
//! loop ([`ask_leader`]) follows that shard's leadership to another node.
//!
//! So every command may arrive twice. That is safe, because commands are idempotent. But a
//! duplicate does not always get the same answer. Suppose that a write is applied, its reply is
//! lost, and the device's next write is applied before our retry arrives. The state machine then
//! refuses the retry, although the write took effect. Hence the rule: **a node never refuses a
//! write whose outcome is unknown.** Once an attempt has gone unanswered, a refusal is reported as
//! [`SubmitError::NoQuorum`], which means "may have been applied".

use std::time::Duration;

use oncekey_state_machine::{
    ClusterVersion,
    codec::{appended, entry},
    command::Command,
    outcome::{Outcome, Refusal},
};
use oncekey_storage::failpoint;
use oncekey_types::{LogIndex, NodeId, ShardId, UserHash};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    environment::trace::{self, Attribute, Span, SpanKind, TraceContext},
    group::error::LeaderError,
    membership::groups::Groups,
    replication::types::Ticket,
    requests::{
        error::SubmitError,
        quota,
        routing::{self, LeaderReply, ask_leader},
    },
    shard::{handle::Shard, queue::Origin, shortcut},
};

/// The outcome of a command whose entry is durable on a quorum, and applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    pub outcome: Outcome,
    pub shard: ShardId,
    pub index: LogIndex,
    /// The leader that proposed it.
    pub leader: NodeId,
}

/// Asks a shard's leader to propose a write. Unlike a fetch, a write is sent in a frame of its own
/// and on a separate connection, so that no fetch waits behind an upload.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardWrite {
    pub(crate) shard: ShardId,
    pub(crate) command: Box<Command>,
    /// The cluster version that is active at the sender. The leader proposes the write under at
    /// least this version, even if it has not yet heard of the upgrade.
    pub(crate) version: ClusterVersion,
    pub(crate) trace: Option<TraceContext>,
    /// How long the caller waits. The leader does not propose the write later.
    pub(crate) timeout: Duration,
    /// Set if the sender takes a [`shortcut`].
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub(crate) ticket: Option<Ticket>,
}

/// Submits `command` to the shard that owns `hash`, and follows the user to another shard if a
/// split moves the user meanwhile.
///
/// The command and the futures of rare paths are boxed, to keep the future of each request
/// small.
pub(crate) async fn submit_to_owner(
    groups: &Groups,
    hash: UserHash,
    command: Box<Command>,
    deadline: Instant,
) -> Result<Committed, SubmitError> {
    if groups.fence.state().is_fenced {
        return Err(SubmitError::Fenced);
    }
    let mut shard = routing::likely_owner(groups, hash);

    // Whether any attempt so far has gone unanswered. We remember this across shards, because
    // whatever an attempt did in the old shard moves to the new one with the user.
    let mut may_be_applied = false;
    loop {
        let reply = match submit(groups, shard, &command, deadline).await {
            // These errors tell the caller that nothing was applied. That is true of this
            // attempt, but perhaps not of an earlier one, so we report an unknown outcome
            // instead.
            Err(SubmitError::Overloaded(_) | SubmitError::DiskFull(_)) if may_be_applied => {
                return Err(SubmitError::NoQuorum(shard.id()));
            }
            reply => reply?,
        };
        may_be_applied |= reply.may_be_applied;
        let (outcome, index) = reply.value;

        // We asked the wrong shard. Wait until some shard owns the user, and try there.
        if let Outcome::Refused(Refusal::NotOwner { owned }) = outcome {
            shard = Box::pin(routing::find_owner(groups, hash, shard, owned, deadline)).await?;
            continue;
        }

        // A write may have been refused only because our own earlier attempt was applied, so
        // its outcome is unknown. A fetch does not have this problem: the state machine
        // recognizes its retry by the idempotency key, whatever has happened in between.
        let is_write = !matches!(*command, Command::Fetch(_));
        let is_refused = matches!(outcome, Outcome::Refused(_));
        if is_write && is_refused && may_be_applied {
            return Err(SubmitError::NoQuorum(shard.id()));
        }

        // The last backup may have begun before the command was applied.
        if groups.fence.state().is_fenced {
            return Err(SubmitError::NoQuorum(shard.id()));
        }

        return Ok(Committed { outcome, shard: shard.id(), index, leader: reply.leader });
    }
}

/// Has the leader of `shard` commit `command`, whether that is this node or another one.
/// Returns the outcome and the index of its log entry.
pub(crate) async fn submit(
    groups: &Groups,
    shard: &Shard,
    command: &Command,
    deadline: Instant,
) -> Result<LeaderReply<(Outcome, LogIndex)>, SubmitError> {
    // A node that is not healthy may have missed a change of the voters, so the leader decides.
    let quota = quota::check(groups, shard.id(), command);
    if groups.fitness().is_healthy() {
        quota.clone()?;
    }

    let has_room = quota.is_ok();
    let attempt = move |leader: NodeId, timeout: Duration| async move {
        // Nobody would wait for the outcome.
        if timeout.is_zero() {
            return Err(LeaderError::Unknown);
        }
        if leader == groups.me && !has_room {
            return Err(LeaderError::Overloaded);
        }
        if leader == groups.me {
            shard.batcher.raise_version(groups.active_version());
            return shard.batcher.submit(command.clone(), Origin::traced(trace::current())).await;
        }
        forward(groups, shard, leader, Box::new(command.clone()), timeout).await
    };
    let reply = ask_leader(shard, deadline, attempt).await;
    if matches!(reply, Err(SubmitError::Overloaded(_))) {
        quota?;
    }
    let reply = reply?;

    failpoint::BEFORE_REPLY.reach();
    Ok(reply)
}

/// Sends `command` to `leader` once, and waits up to `timeout` for the outcome.
async fn forward(
    groups: &Groups,
    shard: &Shard,
    leader: NodeId,
    command: Box<Command>,
    timeout: Duration,
) -> Result<(Outcome, LogIndex), LeaderError> {
    let version = groups.active_version();
    let send = async |trace| {
        // Fetches are small and frequent, so the forwarder sends several in one frame.
        if matches!(*command, Command::Fetch(_)) {
            return shard.forwarder.submit(leader, command, version, trace, timeout).await;
        }

        // Check the size before sending. If the command did not fit into a frame, the call
        // would fail, and a failed call counts as an unknown outcome.
        entry::check_size(&command)?;

        let send_write = async |ticket| {
            let write =
                ForwardWrite { shard: shard.id(), command, version, trace, timeout, ticket };
            let (outcome, index) = groups.pool.call(leader, write, timeout).await??;
            Ok((vec![Some(outcome)], index))
        };
        // Boxed to keep the future of a fetch small.
        let (mut outcomes, index) =
            Box::pin(shortcut::race(&shard.group, leader, send_write)).await?;
        Ok((outcomes.pop().flatten().ok_or(LeaderError::Unknown)?, index))
    };

    // If the request is not traced, sending is all there is to do.
    let traced = groups.spans.as_ref().zip(trace::current());
    let Some((spans, parent)) = traced else { return send(None).await };

    // Otherwise, record a span for the hop to the leader.
    let context = parent.child();
    let began = Instant::now();
    let result = send(Some(context)).await;

    let label = match &result {
        Ok(_) => "done",
        Err(LeaderError::NotLeader { .. }) => "not_leader",
        Err(LeaderError::Overloaded) => "overloaded",
        Err(LeaderError::Unknown) => "unknown",
        Err(LeaderError::TooLarge) => "too_large",
    };
    spans.record(Span {
        name: "forward",
        context,
        parent: Some(parent.span),
        kind: SpanKind::Client,
        began,
        ended: Instant::now(),
        attributes: vec![
            ("oncekey.shard", Attribute::Number(shard.id().0.into())),
            ("oncekey.leader", Attribute::Number(leader.0)),
            ("oncekey.result", Attribute::Word(label)),
        ],
    });
    result
}
