//! Requests of clients. Any node can answer them.
//!
//! A request goes to the leader of its user's shard, on this node or another, and again when the
//! leader changes or the user moves to another shard, until it has an outcome or reaches its deadline. This is safe,
//! because commands are idempotent: a duplicate changes nothing. But a duplicate of a write is refused if other writes
//! have followed it, so a refusal after an attempt without an outcome is reported as an unknown outcome.

use std::time::Duration;

use oncekey_state_machine::{
    ClusterVersion,
    codec::entry,
    command::{Command, Fetch},
    outcome::{Outcome, Refusal, ShardMeta},
    query::{Query, QueryResult},
};
use oncekey_storage::failpoint;
use oncekey_types::{LogIndex, NodeId, ShardId, UserHash, UserId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    environment::trace::{self, Attribute, Span, SpanKind, TraceContext},
    group::{batcher::LeaderError, shard::Shard},
    node::{
        error::SubmitError,
        quota,
        routing::{self, LeaderReply, ask_leader, shards_for},
        running::Node,
    },
};

/// The outcome of a command whose entry is durable on a quorum and applied on the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    pub outcome: Outcome,
    pub shard: ShardId,
    pub index: LogIndex,
    /// The leader that committed it.
    pub leader: NodeId,
}

/// A linearizable read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinearizableRead {
    pub answer: QueryResult,
    pub shard: ShardId,
    /// The index of the last entry in the state.
    pub index: LogIndex,
    pub leader: NodeId,
}

/// Asks a shard's leader to propose a write. Unlike a fetch, it travels alone and on the
/// connection for writes, so that no fetch waits behind an upload.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardWrite {
    pub(crate) shard: ShardId,
    pub(crate) command: Box<Command>,
    /// The cluster version that is active at the sender.
    pub(crate) version: ClusterVersion,
    pub(crate) trace: Option<TraceContext>,
}

impl Node {
    /// Takes the bundles of a user. Repeating the fetch with the same idempotency key gets the same one-time prekeys.
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. Bundles may have been handed out, unless the error says otherwise.
    pub async fn fetch(&self, fetch: Fetch, deadline: Instant) -> Result<Committed, SubmitError> {
        let hash = UserHash::of(&fetch.user);
        self.submit_to_owner(hash, Box::new(Command::Fetch(fetch)), deadline).await
    }

    /// Applies `command` to the shard of `user`, once. The caller must have authenticated and
    /// validated it, because the leader proposes it as it is.
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. The command may have been applied, unless the error says otherwise.
    pub async fn write(
        &self,
        user: &UserId,
        command: Command,
        deadline: Instant,
    ) -> Result<Committed, SubmitError> {
        self.submit_to_owner(UserHash::of(user), Box::new(command), deadline).await
    }

    /// The shard that owns `hash` at some moment of this call, and its metadata at that moment.
    pub async fn owner(
        &self,
        hash: UserHash,
        deadline: Instant,
    ) -> Result<(ShardId, ShardMeta), SubmitError> {
        let (shard, meta, _) = routing::read_owner(&self.inner.groups, hash, deadline).await?;
        Ok((shard, meta))
    }

    /// Whether this node leads the first shard, which has the transparency log.
    pub fn leads_tlog(&self) -> bool {
        self.inner.groups.get(ShardId::FIRST).is_some_and(|group| group.leads())
    }

    /// Applies a step of a restore or of the transparency log to `shard`.
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. The step may have been taken, unless the error says otherwise.
    pub async fn write_to_shard(
        &self,
        shard: ShardId,
        step: Command,
        deadline: Instant,
    ) -> Result<Outcome, SubmitError> {
        let shard = self.inner.groups.shards.get(shard).ok_or(SubmitError::NoQuorum(shard))?;
        let (outcome, _) = self.submit(shard, &step, deadline).await?.value;
        Ok(outcome)
    }

    /// Reads linearizably from the shard of the query's user.
    pub async fn query(
        &self,
        query: &Query,
        deadline: Instant,
    ) -> Result<LinearizableRead, SubmitError> {
        let groups = &self.inner.groups;
        let mut shard = shards_for(groups, query).map_err(SubmitError::NoQuorum)?.0;
        loop {
            let LeaderReply { value: (answer, index), leader, .. } =
                routing::read(groups, shard, query, deadline).await?;
            if let QueryResult::NotOwner(owned) = &answer
                && let Some(user) = query.user()
            {
                let found =
                    routing::find_owner(groups, UserHash::of(user), shard, *owned, deadline);
                shard = Box::pin(found).await?;
            } else {
                return Ok(LinearizableRead { answer, shard: shard.id(), index, leader });
            }
        }
    }

    /// Submits `command` to the shard that owns `hash`, and follows the user if it moves meanwhile.
    /// The command is boxed to keep the futures of requests small.
    async fn submit_to_owner(
        &self,
        hash: UserHash,
        command: Box<Command>,
        deadline: Instant,
    ) -> Result<Committed, SubmitError> {
        let groups = &self.inner.groups;
        let mut shard = routing::likely_owner(groups, hash);
        let mut may_be_applied = false;
        loop {
            let reply = match self.submit(shard, &command, deadline).await {
                // An attempt at the source counts at the target too, because its effects move with the user.
                Err(SubmitError::Overloaded(_) | SubmitError::DiskFull(_)) if may_be_applied => {
                    return Err(SubmitError::NoQuorum(shard.id()));
                }
                reply => reply?,
            };
            may_be_applied |= reply.may_be_applied;
            let (outcome, index) = reply.value;
            let Outcome::Refused(Refusal::NotOwner { owned }) = outcome else {
                // A fetch is recognized whatever has followed it, so its refusal is passed on.
                let is_write = !matches!(*command, Command::Fetch(_));
                let is_refused = matches!(outcome, Outcome::Refused(_));
                if is_write && is_refused && may_be_applied {
                    return Err(SubmitError::NoQuorum(shard.id()));
                }
                return Ok(Committed { outcome, shard: shard.id(), index, leader: reply.leader });
            };
            shard = Box::pin(routing::find_owner(groups, hash, shard, owned, deadline)).await?;
        }
    }

    async fn submit(
        &self,
        shard: &Shard,
        command: &Command,
        deadline: Instant,
    ) -> Result<LeaderReply<(Outcome, LogIndex)>, SubmitError> {
        let attempt = move |leader: NodeId, left: Duration| async move {
            if leader != self.inner.groups.me {
                return self.forward(shard, leader, Box::new(command.clone()), left).await;
            }
            shard.batcher.submit(command.clone(), trace::current()).await
        };
        quota::check(&self.inner.groups, shard.id(), command)?;
        let reply = ask_leader(shard, deadline, attempt).await?;
        failpoint::BEFORE_REPLY.reach();
        Ok(reply)
    }

    async fn forward(
        &self,
        shard: &Shard,
        leader: NodeId,
        command: Box<Command>,
        left: Duration,
    ) -> Result<(Outcome, LogIndex), LeaderError> {
        let send = async |trace| {
            if matches!(*command, Command::Fetch(_)) {
                return shard.forwarder.submit(leader, command, trace, left).await;
            }

            // A command that is too large for a frame would otherwise end with an unknown outcome.
            entry::check_size(&command)?;
            let version = self.inner.groups.membership.state().version.active;
            let write = ForwardWrite { shard: shard.id(), command, version, trace };
            // Boxed to keep the future of a fetch small.
            Box::pin(self.inner.groups.pool.call(leader, write, left)).await?
        };
        let traced = self.inner.environment.spans.as_ref().zip(trace::current());
        let Some((spans, parent)) = traced else { return send(None).await };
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
}
