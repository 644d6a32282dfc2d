//! Batches commands into log entries.
//!
//! Only a few entries of a shard are in flight: two on one network, and more the farther the voters are apart. While
//! one is replicated, the clients of another get their responses and send again. Other commands wait for the next
//! entry, so the number of entries depends on round trips and syncs, not on requests. Clients that get their
//! responses together also send again together. So the next entry waits until it has as many commands as were lately in
//! flight, divided by the number of entries that may be in flight. It waits at most until an earlier entry is applied,
//! and then up to [`GATHER_MAX`].
//!
//! An entry commits only after all earlier ones, so on a slow link a fetch would wait for every upload before it.
//! That is why uploads have a [queue](crate::group::queue) of their own, and only as many are in flight as the shard
//! has lately committed in a second.
//!
//! A command whose caller stops waiting may still be applied.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use oncekey_state_machine::{
    ClusterVersion,
    codec::{TooLarge, entry::Commands},
    command::{Command, Policy},
    outcome::Outcome,
};
use oncekey_storage::failpoint;
use oncekey_types::{LogIndex, NodeId, ShardId};
use openraft::{
    ReadPolicy,
    async_runtime::WatchReceiver as _,
    errors::{ClientWriteError, RaftError},
    raft::ClientWriteResponse,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    cluster::state::ClusterState,
    environment::{
        Clock,
        poll::poll_once,
        trace::{Attribute, Span, SpanKind, SpanSink, TraceContext},
    },
    group::{
        liveness::Liveness,
        queue::{self, Gathered, Receiver, Sender},
        read_ahead::ReadAhead,
    },
    replication::{
        integrity::Integrity,
        log_clock::LogClock,
        metrics::ShardMetrics,
        state_machine::Raft,
        types::{EntryResult, Proposal, TypeConfig},
    },
    transport::link::CallError,
};

/// If nothing is in flight, an entry waits for more commands only if at least this many are expected.
const GATHER_MIN: usize = 4;
/// Maximum time of that wait.
const GATHER_MAX: Duration = Duration::from_millis(4);
/// How many entries are replicated at the same time: the minimum within one network, and the maximum at any distance.
const IN_FLIGHT_MIN: usize = 2;
const IN_FLIGHT_MAX: usize = 16;
/// One more entry may be in flight for every `ENTRY_EVERY` of round-trip time between the voters.
const ENTRY_EVERY: Duration = Duration::from_millis(5);
/// How long the uploads that are in flight may delay a fetch.
const UPLOADS_DELAY_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum LeaderError {
    /// The receiving node does not lead the group, or lost leadership in the meantime. It may know the
    /// leader.
    NotLeader { leader: Option<NodeId> },
    /// Too many commands wait. Nothing was proposed.
    Overloaded,
    /// The leader has stopped or did not respond. The request may have been carried out.
    Unknown,
    /// The command does not fit into an entry. Nothing was proposed.
    TooLarge,
}

impl From<CallError> for LeaderError {
    fn from(_: CallError) -> Self {
        Self::Unknown
    }
}

impl From<TooLarge> for LeaderError {
    fn from(_: TooLarge) -> Self {
        Self::TooLarge
    }
}

/// The outcomes of commands that came together, and the index of their entry.
pub(crate) type BatchResult = Result<(Vec<Outcome>, LogIndex), LeaderError>;

/// Accepts commands for a shard that this node leads. Clones share the queue.
#[derive(Clone)]
pub(crate) struct Batcher {
    queue: Sender<BatchResult>,
    version_min: Arc<Mutex<ClusterVersion>>,
}

impl Batcher {
    /// Runs `proposer` until the last clone is dropped.
    pub(crate) fn start(proposer: Proposer) -> Self {
        let (queue, receiver) = queue::new();
        let version_min = Arc::clone(&proposer.version_min);
        tokio::spawn(proposer.run(receiver));
        Self { queue, version_min }
    }

    /// Gives all later entries at least the cluster version `active`, which another node has seen.
    /// Its command may need that version, and this node's replica of the membership may lag.
    pub(crate) fn raise_version(&self, active: ClusterVersion) {
        let mut version_min = self.version_min.lock();
        *version_min = active.max(*version_min);
    }

    pub(crate) fn queued(&self) -> usize {
        self.queue.commands()
    }

    /// Proposes `command` in the next entry and waits for its outcome.
    pub(crate) fn submit(
        &self,
        command: Command,
        trace: Option<TraceContext>,
    ) -> impl Future<Output = Result<(Outcome, LogIndex), LeaderError>> {
        // Not `async`: the future would store `command`, which is large.
        self.submit_all(vec![command], trace.into_iter().collect()).map(|reply| {
            let (mut outcomes, index) = reply?;
            Ok((outcomes.pop().ok_or(LeaderError::Unknown)?, index))
        })
    }

    /// Proposes `commands` together in the next entry and waits for their outcomes. `traces` has
    /// the contexts of those that are traced.
    pub(crate) async fn submit_all(
        &self,
        commands: Vec<Command>,
        traces: Vec<TraceContext>,
    ) -> BatchResult {
        let outcomes = self.queue.push(Commands::new(commands)?, traces);
        let outcomes = outcomes.ok_or(LeaderError::Overloaded)?;
        outcomes.await.unwrap_or(Err(LeaderError::Unknown))
    }
}

/// The entries that are being replicated.
#[derive(Default)]
struct InFlight {
    entries: JoinSet<Finished>,
    commands: usize,
    upload_bytes: usize,
    /// The bytes of uploads that are committed in [`UPLOADS_DELAY_MAX`], at the rate of the last entry that had any.
    upload_bytes_max: usize,
    /// How long the last entry took from its proposal until it was applied.
    took: Duration,
}

/// An entry that is no longer in flight.
struct Finished {
    commands: usize,
    upload_bytes: usize,
    /// The bytes of uploads in this entry and in the entries that it had to wait for.
    awaited_bytes: usize,
    took: Duration,
}

impl InFlight {
    /// Waits until one of the entries is applied.
    async fn next(&mut self) {
        let Some(Ok(entry)) = self.entries.join_next().await else { return };
        self.commands -= entry.commands;
        self.upload_bytes -= entry.upload_bytes;
        self.took = entry.took;
        if entry.upload_bytes > 0 {
            let bytes = entry.awaited_bytes as u128 * UPLOADS_DELAY_MAX.as_micros();
            let bytes = bytes / entry.took.as_micros().max(1);
            self.upload_bytes_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
    }

    /// The byte budget for uploads in the next entry. Uploads join it while they are below the budget, so one upload
    /// may always be in flight.
    fn upload_room(&self) -> usize {
        self.upload_bytes_max.max(1).saturating_sub(self.upload_bytes)
    }

    fn propose(&mut self, proposer: &Arc<Proposer>, gathered: Gathered<BatchResult>) {
        let commands = gathered.commands.count();
        let upload_bytes = gathered.upload_bytes;
        let proposer = Arc::clone(proposer);
        let awaited_bytes = self.upload_bytes + upload_bytes;
        let mut proposing = Box::pin(async move {
            let began = Instant::now();
            proposer.propose(gathered).await;
            Finished { commands, upload_bytes, awaited_bytes, took: began.elapsed() }
        });
        // The first poll happens here, so that entries are proposed in order.
        if poll_once(proposing.as_mut()).is_none() {
            self.commands += commands;
            self.upload_bytes += upload_bytes;
            self.entries.spawn(proposing);
        }
    }
}

/// Turns waiting commands into log entries. It cannot raise a fault, so that no input of a client can stop the node.
pub(crate) struct Proposer {
    pub(crate) shard: ShardId,
    pub(crate) raft: Raft,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) read_ahead: Arc<ReadAhead>,
    pub(crate) policy: Policy,
    pub(crate) cluster: watch::Receiver<Arc<ClusterState>>,
    /// See [`Batcher::raise_version`].
    pub(crate) version_min: Arc<Mutex<ClusterVersion>>,
    pub(crate) log_clock: Arc<LogClock>,
    pub(crate) clock: Clock,
    pub(crate) metrics: Arc<ShardMetrics>,
    pub(crate) spans: Option<Arc<dyn SpanSink>>,
}

impl Proposer {
    async fn run(self, mut queue: Receiver<BatchResult>) {
        let proposer = Arc::new(self);
        let mut in_flight = InFlight::default();
        // Commands in flight after each of the last two proposals.
        let mut commands_in_flight = [0; 2];
        loop {
            let in_flight_max = proposer.in_flight_max();
            while in_flight.entries.len() >= in_flight_max {
                in_flight.next().await;
            }
            let mut gathered = Gathered::default();
            let upload_room = in_flight.upload_room();
            queue.gather(&mut gathered, upload_room);
            if gathered.replies.is_empty() {
                tokio::select! {
                    biased;
                    true = queue.receive() => continue,
                    () = in_flight.next(), if !in_flight.entries.is_empty() => continue,
                    else => return,
                }
            }
            // Clients that get their responses together send again at nearly the same time.
            let expected = commands_in_flight[0].max(commands_in_flight[1]) / in_flight_max;
            if !in_flight.entries.is_empty() {
                queue.gather_until(&mut gathered, upload_room, expected, in_flight.next()).await;
            }
            if in_flight.entries.is_empty() && expected >= GATHER_MIN {
                let end = sleep((in_flight.took / 2).min(GATHER_MAX));
                queue.gather_until(&mut gathered, in_flight.upload_room(), expected, end).await;
            }
            in_flight.propose(&proposer, gathered);
            commands_in_flight = [commands_in_flight[1], in_flight.commands];
        }
    }

    /// The number of entries that may be in flight.
    ///
    /// It depends on the distance alone. The mean round trip also grows with the load, and more entries would then be
    /// smaller ones, which cost more for each command just when the nodes have no time to spare.
    fn in_flight_max(&self) -> usize {
        let metrics = self.raft.metrics();
        let voters = Arc::clone(&metrics.borrow_watched().membership_config);
        let round_trip =
            self.liveness.round_trip_among(voters.voter_ids(), |round_trip| round_trip.least);
        let more = round_trip.as_micros() / ENTRY_EVERY.as_micros();
        usize::try_from(more)
            .map_or(IN_FLIGHT_MAX, |more| (IN_FLIGHT_MIN + more).min(IN_FLIGHT_MAX))
    }

    async fn propose(&self, gathered: Gathered<BatchResult>) {
        let Gathered { commands, replies, traces, .. } = gathered;
        let time = self.log_clock.now();
        let wall = self.clock.now();
        let active = self.cluster.borrow().version.active;
        let version = active.max(*self.version_min.lock());
        let (batch, bytes) = commands.encode(time, wall, self.policy, version);
        let batch = Arc::new(batch);
        failpoint::BEFORE_PROPOSE.reach();
        self.read_ahead.start_if_slow(&batch);
        let proposed = Instant::now();
        let mut result = self.write(bytes).await;
        // A comparison may have failed while the entry was in flight.
        if result.is_ok() && !self.integrity.may_serve().await {
            result = Err(LeaderError::Unknown);
        }
        // Callers may have stopped waiting.
        match result {
            Ok(Written { outcomes, index, committed, applied }) => {
                self.metrics.commit.record_duration(committed.saturating_duration_since(proposed));
                let steps = [("queue", proposed), ("replicate", committed), ("apply", applied)];
                for (trace, queued) in traces {
                    self.trace(trace, queued, &steps, index, outcomes.len());
                }
                self.read_ahead.note_applied(outcomes.len(), applied - committed);
                debug_assert_eq!(outcomes.len(), batch.commands.len());
                let mut outcomes = outcomes.into_iter();
                for (count, reply) in replies {
                    let _ = reply.send(Ok((outcomes.by_ref().take(count).collect(), index)));
                }
            }
            Err(rejected) => {
                for (_, reply) in replies {
                    let _ = reply.send(Err(rejected.clone()));
                }
            }
        }
    }

    /// Records a span for the commit of a traced request, and one for each of the `steps`, which are given by their
    /// name and end time.
    fn trace(
        &self,
        parent: TraceContext,
        queued: Instant,
        steps: &[(&'static str, Instant)],
        index: LogIndex,
        commands: usize,
    ) {
        let Some(spans) = &self.spans else { return };
        let commit = parent.child();
        spans.record(Span {
            name: "commit",
            context: commit,
            parent: Some(parent.span),
            kind: SpanKind::Internal,
            began: queued,
            ended: Instant::now(),
            attributes: vec![
                ("oncekey.shard", Attribute::Number(self.shard.0.into())),
                ("oncekey.log_index", Attribute::Number(index.0)),
                (
                    "oncekey.commands",
                    Attribute::Number(u64::try_from(commands).unwrap_or(u64::MAX)),
                ),
            ],
        });
        let mut began = queued;
        for &(name, ended) in steps {
            spans.record(Span {
                name,
                context: commit.child(),
                parent: Some(commit.span),
                kind: SpanKind::Internal,
                began,
                ended: ended.max(began),
                attributes: Vec::new(),
            });
            began = ended;
        }
    }

    async fn write(&self, batch: Vec<u8>) -> Result<Written, LeaderError> {
        // On a follower, openraft refuses the write at once and names the leader.
        if self.raft.is_leader() && !self.integrity.may_serve().await {
            return Err(LeaderError::NotLeader { leader: None });
        }
        let proposal = Proposal(batch.into());
        match self.raft.client_write(proposal.clone()).await {
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))
                if forward.leader_id.is_none() && self.raft.is_leader() =>
            {
                // openraft accepts a write only if a quorum has answered this leader in the last
                // seconds, which may not be so right after an election. Nothing was proposed yet.
                if self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_err() {
                    return Err(LeaderError::NotLeader { leader: None });
                }
                written(self.raft.client_write(proposal).await)
            }
            result => written(result),
        }
    }
}

/// An applied entry.
struct Written {
    outcomes: Vec<Outcome>,
    index: LogIndex,
    committed: Instant,
    applied: Instant,
}

type WriteResult =
    Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

fn written(result: WriteResult) -> Result<Written, LeaderError> {
    match result {
        Ok(ClientWriteResponse { log_id, data, .. }) => match data {
            EntryResult::Outcomes(outcomes, Some((committed, applied))) => {
                Ok(Written { outcomes, index: LogIndex(log_id.index), committed, applied })
            }
            EntryResult::Outcomes(_, None) | EntryResult::Decided(_) | EntryResult::Nothing => {
                Err(LeaderError::Unknown)
            }
        },
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            Err(LeaderError::NotLeader { leader: forward.leader_id })
        }
        // openraft also returns this error when a snapshot has replaced the entry, which may be committed.
        Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
            Err(LeaderError::Unknown)
        }
        Err(RaftError::APIError(
            ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_),
        )) => Err(LeaderError::NotLeader { leader: None }),
        Err(RaftError::Fatal(_)) => Err(LeaderError::Unknown),
    }
}
