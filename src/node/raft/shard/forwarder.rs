//! Forwards fetches, and the steps of a split, to a leader on another node.
//!
//! Commands that are ready at the same moment travel to the leader in one frame, and go into the
//! same log entry. At most [`QUEUED_MAX`] commands of a shard wait for their
//! outcomes.
//!
//! The size of the reply cannot be known in advance: a fetch of a hundred bytes can return half a
//! megabyte. So the leader measures the outcomes, and leaves out those that do not fit into one
//! message. For such a command the caller gets [`LeaderError::Unknown`] and retries. Fetches are
//! idempotent, so the retry returns the same keys.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use oncekey_state_machine::{
    ClusterVersion,
    codec::{self, entry::Commands},
    command::Command,
    outcome::Outcome,
};
use oncekey_storage::threshold::Threshold;
use oncekey_types::{LogIndex, NodeId, ShardId, limits};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::{
    environment::{Blocking, trace::TraceContext},
    group::error::LeaderError,
    shard::queue::QUEUED_MAX,
    transport::{pool::PeerPool, wire},
};

/// Maximum number of commands in a frame.
static COMMANDS_MAX: Threshold = Threshold::new("forwarded commands", 64).lowered_to(2);
/// Maximum length of the outcomes in a reply. The rest of the message is for the index and for one
/// byte per command.
const OUTCOMES_MAX_BYTES: usize = limits::MESSAGE_MAX_BYTES - 2 * limits::BATCH_COMMANDS_MAX;
/// A reply with more prekeys than this is encoded on a blocking thread. A full frame of fetches for
/// users with two devices stays within the limit.
const INLINE_PREKEYS_MAX: usize = 256;
/// A reply with more bytes than this is decoded on a blocking thread.
const INLINE_MAX_BYTES: usize = 256 * 1024;

/// Asks the leader of a shard to propose commands in one entry: fetches, or a step of a split.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardCommands {
    pub(crate) shard: ShardId,
    pub(crate) commands: Vec<Command>,
    /// The cluster version that is active at the sender. The leader proposes the commands under at
    /// least this version, even if it has not yet heard of the upgrade.
    pub(crate) version: ClusterVersion,
    /// The trace contexts of the commands that are traced.
    pub(crate) traces: Vec<TraceContext>,
    /// How long the most patient caller waits. The leader does not propose the commands later.
    pub(crate) timeout: Duration,
}

/// The reply to [`ForwardCommands`].
///
/// The outcomes are encoded separately from the frame, so that a large reply can be encoded and
/// decoded on blocking threads. On a thread of the async runtime, that work would delay heartbeats.
#[derive(Serialize, Deserialize)]
pub(crate) struct Outcomes {
    /// An encoded `Vec<Option<Outcome>>` with one item for each command. An item is `None` if the
    /// outcome did not fit.
    outcomes: Bytes,
    index: LogIndex,
}

impl Outcomes {
    /// Like [`Self::new`], but encodes a large reply on a blocking thread. Returns `None` if that
    /// thread has panicked.
    pub(crate) async fn encode(
        outcomes: Vec<Outcome>,
        index: LogIndex,
        blocking: &Blocking,
    ) -> Option<Self> {
        let prekeys = outcomes.iter().map(|outcome| match outcome {
            Outcome::Fetched(fetched) => {
                fetched.bundles.iter().map(|bundle| 1 + bundle.one_time_prekeys.len()).sum()
            }
            _ => 0,
        });

        if prekeys.sum::<usize>() <= INLINE_PREKEYS_MAX {
            return Some(Self::new(&outcomes, index));
        }
        blocking.compute(move || Self::new(&outcomes, index)).await.ok()
    }

    /// Encodes as many `outcomes` of the log entry `index` as fit into one message.
    pub(crate) fn new(outcomes: &[Outcome], index: LogIndex) -> Self {
        let mut room = OUTCOMES_MAX_BYTES;
        let fit = |outcome| {
            room = room.checked_sub(codec::size(outcome))?;
            Some(outcome)
        };
        let fitting: Vec<_> = outcomes.iter().map(fit).collect();

        let mut bytes = Vec::with_capacity(OUTCOMES_MAX_BYTES - room + 2 * fitting.len());
        codec::append(&fitting, &mut bytes);
        Self { outcomes: bytes.into(), index }
    }

    async fn decode(
        self,
        blocking: &Blocking,
    ) -> Result<(Vec<Option<Outcome>>, LogIndex), LeaderError> {
        let Self { outcomes, index } = self;
        let is_small = outcomes.len() <= INLINE_MAX_BYTES;
        let decode = move || wire::decode(&outcomes).ok();
        let decoded =
            if is_small { decode() } else { blocking.compute(decode).await.ok().flatten() };
        Ok((decoded.ok_or(LeaderError::Unknown)?, index))
    }
}

type ForwardResult = Result<(Outcome, LogIndex), LeaderError>;

/// Sends the commands of one shard. Clones share the queue.
#[derive(Clone)]
pub(crate) struct Forwarder {
    queue: mpsc::UnboundedSender<QueuedCommand>,
    /// The number of commands that wait for their outcome.
    pending: Arc<AtomicUsize>,
}

struct QueuedCommand {
    leader: NodeId,
    timeout: Duration,
    /// A single command. [`Commands`] knows its encoded size, which decides whether it fits into a
    /// frame.
    command: Commands,
    version: ClusterVersion,
    trace: Option<TraceContext>,
    reply: oneshot::Sender<ForwardResult>,
}

impl Forwarder {
    /// Forwards commands of `shard` until the last clone is dropped.
    pub(crate) fn start(shard: ShardId, pool: Arc<PeerPool>, blocking: Blocking) -> Self {
        let (queue, waiting) = mpsc::unbounded_channel();
        tokio::spawn(run(shard, pool, blocking, waiting));
        Self { queue, pending: Arc::default() }
    }

    /// Sends `command` to `leader`, which proposes it under at least this cluster `version`, and
    /// waits for its outcome.
    pub(crate) async fn submit(
        &self,
        leader: NodeId,
        command: Box<Command>,
        version: ClusterVersion,
        trace: Option<TraceContext>,
        timeout: Duration,
    ) -> ForwardResult {
        let command = Commands::new(vec![*command])?;

        // `fetch_add` counts the command even if we then refuse it, so the guard that undoes the
        // count must exist before the check.
        let _pending = PendingGuard(&self.pending);
        if self.pending.fetch_add(1, Ordering::Relaxed) >= QUEUED_MAX.get() {
            return Err(LeaderError::Overloaded);
        }

        let (reply, outcome) = oneshot::channel();
        let queued = QueuedCommand { leader, timeout, command, version, trace, reply };
        if self.queue.send(queued).is_err() {
            return Err(LeaderError::Unknown);
        }
        outcome.await.unwrap_or(Err(LeaderError::Unknown))
    }
}

/// Takes a command off the count of pending ones when its caller returns or is cancelled.
struct PendingGuard<'a>(&'a AtomicUsize);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Packs the `waiting` commands into frames, and sends each frame in a task of its own. Leaves out
/// the commands whose callers have stopped waiting.
async fn run(
    shard: ShardId,
    pool: Arc<PeerPool>,
    blocking: Blocking,
    mut waiting: mpsc::UnboundedReceiver<QueuedCommand>,
) {
    // The command that begins the next frame.
    let mut carried = None;
    loop {
        if carried.is_none() {
            carried = waiting.recv().await;
            // Gives the requests that are being read right now a chance to join the frame.
            tokio::task::yield_now().await;
        }
        let Some(mut first) = carried.take() else { return };
        if first.reply.is_closed() {
            continue;
        }

        // Add waiting commands until the frame is full. A command that does not fit, or that goes
        // to another leader, is carried over to the next frame.
        let leader = first.leader;
        let mut commands = mem::take(&mut first.command);
        let mut queued = vec![first];
        while queued.len() < COMMANDS_MAX.get() {
            let Ok(mut next) = waiting.try_recv() else { break };
            if next.reply.is_closed() {
                continue;
            }
            if next.leader != leader || commands.append(&mut next.command).is_err() {
                carried = Some(next);
                break;
            }
            queued.push(next);
        }

        let traces = queued.iter().filter_map(|waiting| waiting.trace).collect();
        let timeout = queued.iter().map(|waiting| waiting.timeout).max().unwrap_or_default();
        let version = queued.iter().map(|waiting| waiting.version).max().unwrap_or_default();
        let commands = commands.into_vec();
        let request = ForwardCommands { shard, commands, version, traces, timeout };
        tokio::spawn(forward(request, leader, Arc::clone(&pool), blocking.clone(), queued));
    }
}

/// Sends the `request` with the commands of `queued` and passes each caller its outcome.
async fn forward(
    request: ForwardCommands,
    leader: NodeId,
    pool: Arc<PeerPool>,
    blocking: Blocking,
    queued: Vec<QueuedCommand>,
) {
    let timeout = request.timeout;
    let callers: Vec<_> = queued.into_iter().map(|waiting| waiting.reply).collect();

    let reply = pool.call(leader, request, timeout).await.unwrap_or_else(|error| Err(error.into()));
    let reply = async { reply?.decode(&blocking).await }.await;

    // Reply to the callers. Sending fails only if a caller has stopped waiting.
    let rejected = match reply {
        Ok((outcomes, index)) if outcomes.len() == callers.len() => {
            for (caller, outcome) in callers.into_iter().zip(outcomes) {
                let result = outcome.map(|outcome| (outcome, index)).ok_or(LeaderError::Unknown);
                let _ = caller.send(result);
            }
            return;
        }
        Ok(_) => LeaderError::Unknown,
        Err(rejected) => rejected,
    };
    for caller in callers {
        let _ = caller.send(Err(rejected.clone()));
    }
}

#[cfg(test)]
mod tests {
    use oncekey_state_machine::outcome::{PublishPart, Published, Superseded};
    use oncekey_types::TimestampMs;

    use super::*;

    #[tokio::test]
    async fn a_reply_has_the_outcomes_that_fit_into_a_message() {
        let part = PublishPart::OneTimePreKey { pool: usize::MAX, position: usize::MAX };
        let part = Superseded { part, by: TimestampMs(u64::MAX) };
        let superseded = vec![part; limits::MESSAGE_MAX_BYTES * 2 / 5 / codec::size(&part)];
        let large = Outcome::Published(Published { superseded, ..Published::default() });
        let outcomes = vec![large.clone(), large.clone(), large, Outcome::DeviceRemoved];
        let reply = Outcomes::new(&outcomes, LogIndex(u64::MAX));
        assert!(wire::encode(&Ok::<_, String>(Ok::<_, LeaderError>(&reply))).is_ok());
        let (decoded, _) = reply.decode(&Blocking::Threads).await.unwrap();
        let included: Vec<_> = decoded.iter().map(Option::is_some).collect();
        assert_eq!(included, [true, true, false, true]);
    }
}
