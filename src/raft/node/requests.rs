//! Requests of clients. Any node can answer them.
//!
//! A request goes to the leader of its user's shard, on this node or another, and again when the
//! leader changes, until it has an outcome or reaches its deadline. This is safe, because commands are
//! idempotent: a duplicate gets the first outcome.

use std::time::Duration;

use bytes::Bytes;
use oncekey_state_machine::{
    command::{Command, Fetch, Restore, TlogStep},
    outcome::Outcome,
    query::{Query, QueryResult},
};
use oncekey_storage::failpoint;
use oncekey_types::{LogIndex, NodeId, ShardId, UserId};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::{
    environment::{
        Derived,
        trace::{self, Attribute, Span, SpanKind, TraceContext},
    },
    group::{batcher::LeaderError, raft_group::Destination, shard::Shard},
    node::{error::SubmitError, running::Node},
};

/// How long a request waits for a leader during an [outage](Destination::Outage).
const OUTAGE_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause before the same leader is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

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
pub struct Read {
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

/// Asks a shard's leader for a linearizable read.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadLeader(pub(crate) Query);

/// Asks a shard's leader up to which entry a linearizable read must wait.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadIndex {
    pub(crate) shard: ShardId,
}

impl Node {
    /// Takes the bundles of a user. Repeating the fetch with the same idempotency key gets the same one-time prekeys.
    ///
    /// # Errors
    ///
    /// See [`SubmitError`]. Bundles may have been handed out, unless the error says otherwise.
    pub async fn fetch(&self, fetch: Fetch, deadline: Instant) -> Result<Committed, SubmitError> {
        let shard = self.inner.groups.shard_of(&fetch.user);
        self.submit(shard, Payload::Command(Box::new(Command::Fetch(fetch))), deadline).await
    }

    /// Applies the command of a client's `request` to the shard of `user`, once. Only the leader derives the
    /// command: this node with `derive`, another from the request; see [`DeriveCommand`](crate::environment::DeriveCommand).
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
        let (groups, began) = (&self.inner.groups, Instant::now());
        let shard = groups.shard_of(user);
        let command = if shard.group.destination() == Some(groups.me) {
            let derived = derive.await;
            Some(Box::new(derived.map_err(SubmitError::RefusedByLeader)?))
        } else {
            None
        };
        // The time that `derive` took does not count: uploads may queue for their checks.
        let deadline = deadline + began.elapsed();
        self.submit(shard, Payload::Request { http: request, derived: command }, deadline).await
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
        let shard = shards.get(&shard).ok_or(SubmitError::NoQuorum(shard))?;
        let payload = match request {
            Some(http) => {
                Payload::Request { http, derived: Some(Box::new(Command::Restore(step))) }
            }
            None => Payload::Command(Box::new(Command::Restore(step))),
        };
        Ok(self.submit(shard, payload, deadline).await?.outcome)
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
        let shard = self.inner.groups.shards.get(&shard).ok_or(SubmitError::NoQuorum(shard))?;
        let payload = Payload::Command(Box::new(Command::Tlog(step)));
        Ok(self.submit(shard, payload, deadline).await?.outcome)
    }

    /// Reads linearizably from the shard of the query's user.
    pub async fn query(&self, query: &Query, deadline: Instant) -> Result<Read, SubmitError> {
        let groups = &self.inner.groups;
        let shard = groups.shard_for(query).map_err(SubmitError::NoQuorum)?;
        let attempt = move |leader: NodeId, left: Duration| async move {
            if leader == groups.me {
                return shard.query_as_leader(query).await;
            }
            groups.pool.call(leader, ReadLeader(query.clone()), left).await?
        };
        let ((answer, index), leader) = self.ask_leader(shard, deadline, attempt).await?;
        Ok(Read { answer, shard: shard.id(), index, leader })
    }

    /// Asks the leader of `shard` for the index of an entry that includes every command answered so far.
    pub(crate) async fn read_index(
        &self,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<LogIndex, SubmitError> {
        let groups = &self.inner.groups;
        let attempt = move |leader: NodeId, left: Duration| async move {
            if leader == groups.me {
                return shard.read_index().await;
            }
            groups.pool.call(leader, ReadIndex { shard: shard.id() }, left).await?
        };
        Ok(self.ask_leader(shard, deadline, attempt).await?.0)
    }

    async fn submit(
        &self,
        shard: &Shard,
        payload: Payload,
        deadline: Instant,
    ) -> Result<Committed, SubmitError> {
        let payload = &payload;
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
        let ((outcome, index), leader) = self.ask_leader(shard, deadline, attempt).await?;
        failpoint::BEFORE_REPLY.reach();
        Ok(Committed { outcome, shard: shard.id(), index, leader })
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
        let (Some(spans), Some(parent)) = (&self.inner.environment.spans, trace::current()) else {
            return send(None).await;
        };
        let (context, began) = (parent.child(), Instant::now());
        let answer = send(Some(context)).await;
        let word = match &answer {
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
                ("oncekey.answered", Attribute::Word(word)),
            ],
        });
        answer
    }

    /// Calls `attempt` with the leader, and with the next one, until there is an answer.
    async fn ask_leader<T, F>(
        &self,
        shard: &Shard,
        deadline: Instant,
        attempt: impl Fn(NodeId, Duration) -> F,
    ) -> Result<(T, NodeId), SubmitError>
    where
        F: Future<Output = Result<T, LeaderError>>,
    {
        let mut destinations = shard.group.destination.subscribe();
        let mut hint = None;
        let mut may_be_applied = false;
        loop {
            if let Some(fault) = self.inner.faults.current() {
                return Err(fault.into());
            }
            let destination = *destinations.borrow_and_update();
            if let Some(leader) = hint.take().or(destination.leader()) {
                let left = deadline.saturating_duration_since(Instant::now());
                let attempt = shard.group.unless_replaced(leader, attempt(leader, left));
                let result = timeout_at(deadline, attempt).await.ok().flatten();
                match result.unwrap_or(Err(LeaderError::Unknown)) {
                    Ok(value) => return Ok((value, leader)),
                    // An earlier attempt may have been applied, and this one refused because of that.
                    Err(LeaderError::Overloaded | LeaderError::Refused(_)) if may_be_applied => {
                        return Err(SubmitError::NoQuorum(shard.id()));
                    }
                    Err(LeaderError::Overloaded) => {
                        return Err(SubmitError::Overloaded(shard.id()));
                    }
                    Err(LeaderError::TooLarge) => return Err(SubmitError::TooLarge),
                    Err(LeaderError::Refused(refusal)) => {
                        return Err(SubmitError::RefusedByLeader(refusal));
                    }
                    Err(LeaderError::NotLeader { leader: Some(other) })
                        if other != leader && Some(other) != shard.group.destination() =>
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
            if Instant::now() >= deadline || is_outage && !has_new_leader {
                return Err(SubmitError::NoQuorum(shard.id()));
            }
        }
    }
}
