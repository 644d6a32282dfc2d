//! Forwards fetches, and the steps of a split, to a leader on another node.
//!
//! Commands that are ready at the same moment travel to the leader in one frame, and go into the
//! same log entry. At most [`QUEUED_MAX`] commands of a shard wait for their
//! outcomes.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use oncekey_state_machine::{
    ClusterVersion,
    codec::{appended, entry::Commands},
    command::Command,
    outcome::Outcome,
};
use oncekey_storage::threshold::Threshold;
use oncekey_types::{LogIndex, NodeId, ShardId};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::{
    environment::trace::TraceContext,
    group::{error::LeaderError, raft_group::Group},
    replication::types::Ticket,
    shard::{queue::QUEUED_MAX, shortcut},
};

/// Maximum number of commands in a frame.
static COMMANDS_MAX: Threshold = Threshold::new("forwarded commands", 64).lowered_to(2);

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
    /// Set if the sender takes a [`shortcut`].
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub(crate) ticket: Option<Ticket>,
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
    /// Forwards commands of `group` until the last clone is dropped.
    pub(crate) fn start(group: Arc<Group>) -> Self {
        let (queue, waiting) = mpsc::unbounded_channel();
        tokio::spawn(run(group, waiting));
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
async fn run(group: Arc<Group>, mut waiting: mpsc::UnboundedReceiver<QueuedCommand>) {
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
        let request =
            ForwardCommands { shard: group.id, commands, version, traces, timeout, ticket: None };
        tokio::spawn(forward(request, leader, Arc::clone(&group), queued));
    }
}

/// Sends the `request` with the commands of `queued` and passes each caller its outcome.
async fn forward(
    request: ForwardCommands,
    leader: NodeId,
    group: Arc<Group>,
    queued: Vec<QueuedCommand>,
) {
    let timeout = request.timeout;
    let callers: Vec<_> = queued.into_iter().map(|waiting| waiting.reply).collect();

    let send = async |ticket| {
        let request = ForwardCommands { ticket, ..request };
        group.pool.call(leader, request, timeout).await??.decode(&group.blocking).await
    };
    let reply = shortcut::race(&group, leader, send).await;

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
