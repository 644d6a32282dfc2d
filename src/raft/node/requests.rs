//! Requests of clients. Any node can answer them.
//!
//! A request goes to the leader of its user's shard, on this node or another, and again when the
//! leader changes or the user moves to another shard, until it has an outcome or reaches its deadline. This is safe,
//! because commands are idempotent: a duplicate changes nothing. But a duplicate of a write is refused if other writes
//! have followed it, so a refusal after an attempt without an outcome is reported as an unknown outcome.

use std::time::Duration;

use bytes::Bytes;
use oncekey_state_machine::{
    command::{Command, Fetch, Restore, TlogStep},
    outcome::{Outcome, Refusal, ShardMeta},
    query::{Query, QueryResult},
};
use oncekey_storage::failpoint;
use oncekey_types::{LogIndex, NodeId, ShardId, UserHash, UserId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    environment::{
        Derived,
        trace::{self, Attribute, Span, SpanKind, TraceContext},
    },
    group::{batcher::LeaderError, shard::Shard},
    node::{
        error::SubmitError,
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

/// What is submitted to a shard. Commands are boxed to keep the futures of requests small.
#[derive(Clone)]
enum Payload {
    Command(Box<Command>),
    /// A client's or operator's HTTP request, from which the leader derives the command.
    Request {
        http: Bytes,
        /// The command, if this node has derived it already. It is used only if this node is the leader.
        derived: Option<Box<Command>>,
    },
}

/// Asks a shard's leader to derive a command from a client's request and propose it.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardRequest {
    pub(crate) shard: ShardId,
    pub(crate) request: Bytes,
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
        self.submit_to_owner(hash, Payload::Command(Box::new(Command::Fetch(fetch))), deadline)
            .await
    }

    /// Applies the command of a client's `request` to the shard of `user`, once. Only the leader derives the
    /// command: this node with `derive`, another from the request; see
    /// [`DeriveCommand`](crate::environment::DeriveCommand).
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. The command may have been applied, unless the error says otherwise.
    pub async fn write(
        &self,
        user: &UserId,
        derive: impl Future<Output = Derived<Command>>,
        request: Bytes,
        deadline: Instant,
    ) -> Result<Committed, SubmitError> {
        let groups = &self.inner.groups;
        let began = Instant::now();
        let hash = UserHash::of(user);
        let command =
            if routing::likely_owner(groups, hash).group.routing_leader() == Some(groups.me) {
                let derived = derive.await;
                Some(Box::new(derived.map_err(SubmitError::RefusedByLeader)?))
            } else {
                None
            };
        // The time that `derive` took does not count: uploads may queue for their checks.
        let deadline = deadline + began.elapsed();
        self.submit_to_owner(hash, Payload::Request { http: request, derived: command }, deadline)
            .await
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

    /// Takes a step of a restore in `shard`. The first step needs the operator's `request`.
    pub async fn restore(
        &self,
        shard: ShardId,
        step: Restore,
        request: Option<Bytes>,
        deadline: Instant,
    ) -> Result<Outcome, SubmitError> {
        let shards = &self.inner.groups.shards;
        let shard = shards.get(shard).ok_or(SubmitError::NoQuorum(shard))?;
        let payload = match request {
            Some(http) => {
                Payload::Request { http, derived: Some(Box::new(Command::Restore(step))) }
            }
            None => Payload::Command(Box::new(Command::Restore(step))),
        };
        let (outcome, _) = self.submit(shard, &payload, deadline).await?.value;
        Ok(outcome)
    }

    /// Whether this node leads the first shard, which has the transparency log.
    pub fn leads_tlog(&self) -> bool {
        self.inner.groups.get(ShardId::FIRST).is_some_and(|group| group.leads())
    }

    /// Takes a step of the transparency log in `shard`. The leader of another node accepts only
    /// [`Dequeue`](TlogStep::Dequeue).
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. The step may have been taken, unless the error says otherwise.
    pub async fn advance_tlog(
        &self,
        shard: ShardId,
        step: TlogStep,
        deadline: Instant,
    ) -> Result<Outcome, SubmitError> {
        let shard = self.inner.groups.shards.get(shard).ok_or(SubmitError::NoQuorum(shard))?;
        let payload = Payload::Command(Box::new(Command::Tlog(step)));
        let (outcome, _) = self.submit(shard, &payload, deadline).await?.value;
        Ok(outcome)
    }

    /// Reads linearizably from the shard of the query's user. Results that clients compare between nodes come from this
    /// node's replica, or from two others that agree.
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

    /// Submits `payload` to the shard that owns `hash`, and follows the user if it moves meanwhile.
    async fn submit_to_owner(
        &self,
        hash: UserHash,
        payload: Payload,
        deadline: Instant,
    ) -> Result<Committed, SubmitError> {
        let groups = &self.inner.groups;
        let mut shard = routing::likely_owner(groups, hash);
        let mut may_be_applied = false;
        loop {
            let reply = match self.submit(shard, &payload, deadline).await {
                // An attempt at the source counts at the target too, because its effects move with the user.
                Err(SubmitError::Overloaded(_) | SubmitError::RefusedByLeader(_))
                    if may_be_applied =>
                {
                    return Err(SubmitError::NoQuorum(shard.id()));
                }
                reply => reply?,
            };
            may_be_applied |= reply.may_be_applied;
            let (outcome, index) = reply.value;
            let Outcome::Refused(Refusal::NotOwner { owned }) = outcome else {
                // A fetch is recognized whatever has followed it, so its refusal is passed on.
                let is_write = matches!(payload, Payload::Request { .. });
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
        payload: &Payload,
        deadline: Instant,
    ) -> Result<LeaderReply<(Outcome, LogIndex)>, SubmitError> {
        let attempt = move |leader: NodeId, left: Duration| async move {
            if leader != self.inner.groups.me {
                return self.forward(shard, leader, payload.clone(), left).await;
            }
            let command = match payload {
                Payload::Command(command) | Payload::Request { derived: Some(command), .. } => {
                    command.clone()
                }
                Payload::Request { http: request, derived: None } => {
                    let requests = &self.inner.environment.requests;
                    let derived = requests.command(request.clone(), leader).await;
                    Box::new(derived.map_err(LeaderError::Refused)?)
                }
            };
            shard.batcher.submit(*command, trace::current()).await
        };
        let reply = ask_leader(shard, deadline, attempt).await?;
        failpoint::BEFORE_REPLY.reach();
        Ok(reply)
    }

    async fn forward(
        &self,
        shard: &Shard,
        leader: NodeId,
        payload: Payload,
        left: Duration,
    ) -> Result<(Outcome, LogIndex), LeaderError> {
        let send = async |trace| match payload {
            Payload::Request { http: request, .. } => {
                let write = ForwardRequest { shard: shard.id(), request, trace };
                // Boxed to keep the future of a fetch small.
                Box::pin(self.inner.groups.pool.call(leader, write, left)).await?
            }
            Payload::Command(command) => shard.forwarder.submit(leader, command, trace, left).await,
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
            Err(LeaderError::Refused(_)) => "refused",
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
