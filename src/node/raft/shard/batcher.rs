//! Batches the commands of a shard into log entries, and proposes them on its leader.
//!
//! An entry costs a round trip and a disk sync, however many commands it has. So only a few entries
//! are in flight at a time: one within a local network, and more the farther the voters are apart.
//! Commands that arrive meanwhile wait in the [queue](crate::shard::queue) and share the next
//! entry. Under load, entries thus become larger, not more frequent.
//!
//! Clients whose commands shared an entry get their responses together, and send their next
//! requests together. If the first of those requests were proposed at once, all others would have
//! to wait for a later entry. So before we propose an entry, we wait until it has the expected
//! number of commands: those that were recently in flight, divided by the number of entries that
//! may be in flight. We wait at most until an earlier entry is applied, and then for up to
//! [`GATHER_MAX`].
//!
//! An entry commits only after all earlier entries, so on a slow link a fetch would wait for every
//! upload before it. That is why uploads are queued separately, and only as many bytes of them are
//! in flight as the shard has recently committed in one second.
//!
//! Applying must be deterministic, so the leader puts the time, its limits and the cluster version
//! into each entry. A command is not proposed once its caller has stopped waiting, but one that
//! was proposed before may still be applied.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use oncekey_state_machine::{
    ClusterVersion,
    codec::entry::Commands,
    command::{Command, Policy},
    outcome::Outcome,
};
use oncekey_storage::failpoint;
use oncekey_types::{LogIndex, ShardId};
use openraft::{
    ReadPolicy,
    async_runtime::WatchReceiver as _,
    errors::{ClientWriteError, RaftError},
    raft::ClientWriteResponse,
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    cluster::state::ClusterState,
    environment::{
        cluster_clock::ClusterClock,
        poll::poll_once,
        trace::{Attribute, Span, SpanKind, SpanSink, TraceContext},
    },
    group::error::LeaderError,
    liveness::detector::Liveness,
    replication::{
        integrity::Integrity,
        log_clock::LogClock,
        metrics::ShardMetrics,
        state_machine::Raft,
        types::{EntryResult, Proposal, TypeConfig},
    },
    shard::{
        queue::{self, Caller, Gathered, Lane, Origin, Receiver, Sender},
        read_ahead::ReadAhead,
    },
};

/// If nothing is in flight, an entry waits for more commands only if at least this many are
/// expected.
const GATHER_MIN: usize = 4;
/// How long an entry waits for more commands at most, if nothing is in flight.
const GATHER_MAX: Duration = Duration::from_millis(4);
/// How many entries may be in flight when the voters are on one network.
const IN_FLIGHT_MIN: usize = 1;
/// How many entries may be in flight at most, however far the voters are apart.
const IN_FLIGHT_MAX: usize = 16;
/// One more entry may be in flight for every `ENTRY_EVERY` of round-trip time between the voters.
const ENTRY_EVERY: Duration = Duration::from_millis(5);
/// How long the uploads that are in flight may delay a fetch.
const UPLOADS_DELAY_MAX: Duration = Duration::from_secs(1);

/// The outcomes of commands that were submitted together, and the index of their log entry.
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

    /// Makes all later entries carry at least the cluster version `active`.
    ///
    /// A node that forwards a command may have seen a newer version than this leader, whose replica
    /// of the membership can lag. The forwarded command may depend on that version.
    pub(crate) fn raise_version(&self, active: ClusterVersion) {
        let mut version_min = self.version_min.lock();
        *version_min = active.max(*version_min);
    }

    /// The number of commands that wait for an entry.
    pub(crate) fn queued(&self) -> usize {
        self.queue.commands()
    }

    /// Proposes `command` in the next entry and waits for its outcome.
    pub(crate) fn submit(
        &self,
        command: Command,
        origin: Origin,
    ) -> impl Future<Output = Result<(Outcome, LogIndex), LeaderError>> {
        // Not `async`: the future would store `command`, which is large.
        self.submit_all(vec![command], origin).map(|reply| {
            let (mut outcomes, index) = reply?;
            Ok((outcomes.pop().ok_or(LeaderError::Unknown)?, index))
        })
    }

    /// Proposes `commands` together in the next entry and waits for their outcomes.
    pub(crate) async fn submit_all(&self, commands: Vec<Command>, origin: Origin) -> BatchResult {
        let lane = Lane::of(&commands);
        let commands = Commands::new(commands)?;
        let reply = self.queue.push(commands, lane, origin).ok_or(LeaderError::Overloaded)?;
        reply.await.unwrap_or(Err(LeaderError::Unknown))
    }
}

/// The entries that are being replicated.
#[derive(Default)]
struct InFlight {
    entries: JoinSet<Finished>,
    commands: usize,
    upload_bytes: usize,
    /// How many bytes of uploads the shard can commit within [`UPLOADS_DELAY_MAX`], estimated from
    /// the last entry that had uploads.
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
    /// Waits until one of the entries is applied or has failed, and takes it off the counts.
    async fn next(&mut self) {
        let Some(Ok(entry)) = self.entries.join_next().await else { return };
        self.commands -= entry.commands;
        self.upload_bytes -= entry.upload_bytes;
        self.took = entry.took;

        // Extrapolate from this entry's throughput to the budget for uploads.
        if entry.upload_bytes > 0 {
            let bytes = entry.awaited_bytes as u128 * UPLOADS_DELAY_MAX.as_micros();
            let bytes = bytes / entry.took.as_micros().max(1);
            self.upload_bytes_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
    }

    /// The byte budget for uploads in the next entry. Uploads are added as long as any budget is
    /// left, so the last one may exceed it. With no uploads in flight the budget is at least 1, so
    /// an upload of any size gets through eventually.
    fn upload_room(&self) -> usize {
        self.upload_bytes_max.max(1).saturating_sub(self.upload_bytes)
    }

    /// Proposes the `gathered` commands as one entry, and counts it as in flight.
    fn propose(&mut self, proposer: &Arc<Proposer>, gathered: Gathered<BatchResult>) {
        let commands = gathered.commands.count();
        let upload_bytes = gathered.upload_bytes;
        let proposer = Arc::clone(proposer);
        let awaited_bytes = self.upload_bytes + upload_bytes;
        let mut proposing = Box::pin(async move {
            let began = Instant::now();
            // An entry must come off the counts even after a panic, or uploads would wait for ever.
            // Its callers then learn that the outcome is unknown.
            let _ = AssertUnwindSafe(proposer.propose(gathered)).catch_unwind().await;
            Finished { commands, upload_bytes, awaited_bytes, took: began.elapsed() }
        });

        // Spawned tasks start in any order. Polling the future once before it is spawned keeps the
        // proposals in order.
        if poll_once(proposing.as_mut()).is_none() {
            self.commands += commands;
            self.upload_bytes += upload_bytes;
            self.entries.spawn(proposing);
        }
    }
}

/// Turns waiting commands into log entries. It cannot raise a fault, so that no input of a client
/// can stop the node.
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
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) metrics: Arc<ShardMetrics>,
    pub(crate) spans: Option<Arc<dyn SpanSink>>,
}

impl Proposer {
    /// Gathers commands from `queue` and proposes them, entry by entry, until all senders are gone.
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

            // Take the commands that are waiting. If none can be taken, try again when a command
            // arrives, or when an entry finishes and makes room for uploads.
            let mut gathered = Gathered::default();
            let upload_room = in_flight.upload_room();
            queue.gather(&mut gathered, upload_room);
            if gathered.callers.is_empty() {
                tokio::select! {
                    biased;
                    true = queue.receive() => continue,
                    () = in_flight.next(), if !in_flight.entries.is_empty() => continue,
                    else => return,
                }
            }

            // Clients that got their responses together send again at nearly the same time, so wait
            // for this entry's share of them: first until an earlier entry finishes, and then
            // briefly if that has left nothing in flight.
            let expected = commands_in_flight[0].max(commands_in_flight[1]) / in_flight_max;
            if !in_flight.entries.is_empty() {
                queue.gather_until(&mut gathered, upload_room, expected, in_flight.next()).await;
            }
            if in_flight.entries.is_empty() && expected >= GATHER_MIN {
                let end = sleep((in_flight.took / 2).min(GATHER_MAX));
                queue.gather_until(&mut gathered, in_flight.upload_room(), expected, end).await;
            }

            // The earlier entry may have taken longer than some callers have waited.
            gathered.drop_abandoned();
            if gathered.callers.is_empty() {
                continue;
            }

            in_flight.propose(&proposer, gathered);
            commands_in_flight = [commands_in_flight[1], in_flight.commands];
        }
    }

    /// The number of entries that may be in flight.
    ///
    /// It follows the minimum round trip, which depends only on the distance. The mean round trip
    /// also grows with the load. Following the mean would spread the commands over more and smaller
    /// entries, which raises the cost of each command just when the nodes are busiest.
    fn in_flight_max(&self) -> usize {
        let metrics = self.raft.metrics();
        let voters = Arc::clone(&metrics.borrow_watched().membership_config);
        let round_trip = self
            .liveness
            .peers()
            .round_trip_among(voters.voter_ids(), |round_trip| round_trip.least);

        let more = round_trip.as_micros() / ENTRY_EVERY.as_micros();
        usize::try_from(more)
            .map_or(IN_FLIGHT_MAX, |more| (IN_FLIGHT_MIN + more).min(IN_FLIGHT_MAX))
    }

    /// Proposes the `gathered` commands as one entry, waits until it is applied, and replies to
    /// their callers.
    async fn propose(&self, gathered: Gathered<BatchResult>) {
        let claims = gathered.claims();
        let Gathered { commands, callers, traces, .. } = gathered;

        // The entry carries the time, the limits and the version, so that all replicas apply it in
        // the same way.
        let time = self.log_clock.now();
        let Some(wall) = self.clock.time() else {
            // A wrong date would expire keys on all replicas. The callers wait for a leader that
            // has the time.
            for Caller { reply, .. } in callers {
                let _ = reply.send(Err(LeaderError::NotLeader { leader: None }));
            }
            return;
        };
        let active = self.cluster.borrow().version.active;
        let version = active.max(*self.version_min.lock());
        let (batch, bytes) = commands.encode(time, wall, self.policy, version);
        let batch = Arc::new(batch);

        failpoint::BEFORE_PROPOSE.reach();
        self.read_ahead.start_if_slow(&batch);
        let proposed = Instant::now();
        let mut result = self.write(Proposal(bytes.into(), claims)).await;

        // While the entry was in flight, this replica may have turned out to be damaged, or to
        // differ from the others. Its outcomes might then contain a key that was already handed
        // out, so they are withheld.
        if result.is_ok() && !self.integrity.may_serve().await {
            result = Err(LeaderError::Unknown);
        }

        // Reply to the callers. Sending fails only if a caller has stopped waiting.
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
                for Caller { commands: count, reply, .. } in callers {
                    let _ = reply.send(Ok((outcomes.by_ref().take(count).collect(), index)));
                }
            }
            Err(rejected) => {
                for Caller { reply, .. } in callers {
                    let _ = reply.send(Err(rejected.clone()));
                }
            }
        }
    }

    /// Records a span for the commit of a traced request, and one for each of the `steps`, which
    /// are given by their name and end time.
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

    /// Writes `proposal` to the Raft log, and waits until this replica has applied it.
    async fn write(&self, proposal: Proposal) -> Result<Written, LeaderError> {
        // A leader serves only if a majority has confirmed the checksum of its state. A follower
        // skips this check, so that openraft refuses the write at once and names the leader.
        if self.raft.is_leader() && !self.integrity.may_serve().await {
            return Err(LeaderError::NotLeader { leader: None });
        }

        match self.raft.client_write(proposal.clone()).await {
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))
                if forward.leader_id.is_none() && self.raft.is_leader() =>
            {
                // openraft accepts a write only if a quorum has answered this leader in the last
                // seconds, which may not be the case right after an election. Nothing was proposed
                // yet, so contact a quorum with a ReadIndex round and try once more.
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

/// Translates openraft's result of a write into ours.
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
        // openraft also returns this error when a snapshot has replaced the entry, which may be
        // committed.
        Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
            Err(LeaderError::Unknown)
        }
        Err(RaftError::APIError(
            ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_),
        )) => Err(LeaderError::NotLeader { leader: None }),
        Err(RaftError::Fatal(_)) => Err(LeaderError::Unknown),
    }
}
