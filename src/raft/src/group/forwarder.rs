//! Forwards commands to a leader on another node.
//!
//! Commands that are ready at the same moment travel to the same leader in one frame, and go into
//! the same entry. The queue is bounded.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use oncekey_store::{command::Command, outcome::Outcome};
use oncekey_types::{LogIndex, ShardId, limits};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::{
    environment::trace::TraceContext,
    group::batcher::{self, LeaderError},
    transport::pool::PeerPool,
};

/// Maximum number of commands in a frame. Their outcomes always fit into one frame, too.
const COMMANDS_MAX: usize = 64;
/// Approximate maximum size of the commands in a frame. They fit into one entry.
const BYTES_MAX: usize = batcher::BATCH_BYTES;

/// Asks the leader of a shard to propose commands in one entry: fetches, or a step of a restore.
#[derive(Serialize, Deserialize)]
pub(crate) struct Submit {
    pub(crate) shard: ShardId,
    pub(crate) commands: Vec<Command>,
    /// Of those that are traced.
    pub(crate) traces: Vec<TraceContext>,
}

type Answer = Result<(Outcome, LogIndex), LeaderError>;

/// Sends the commands of one shard. Clones share the queue.
#[derive(Clone)]
pub(crate) struct Forwarder {
    queue: mpsc::UnboundedSender<Waiting>,
    /// The number of commands without an answer.
    unanswered: Arc<AtomicUsize>,
}

struct Waiting {
    leader: u64,
    timeout: Duration,
    command: Box<Command>,
    trace: Option<TraceContext>,
    answer: oneshot::Sender<Answer>,
}

impl Forwarder {
    /// Forwards commands of `shard` until the last clone is dropped.
    pub(crate) fn start(shard: ShardId, pool: Arc<PeerPool>) -> Self {
        let (queue, waiting) = mpsc::unbounded_channel();
        tokio::spawn(run(shard, pool, waiting));
        Self { queue, unanswered: Arc::default() }
    }

    /// Sends `command` to `leader` and waits for its outcome.
    pub(crate) async fn submit(
        &self,
        leader: u64,
        command: Box<Command>,
        trace: Option<TraceContext>,
        timeout: Duration,
    ) -> Answer {
        let _unanswered = Unanswered(&self.unanswered);
        if self.unanswered.fetch_add(1, Ordering::Relaxed) >= limits::PROPOSAL_QUEUE_MAX {
            return Err(LeaderError::Overloaded);
        }
        let (answer, outcome) = oneshot::channel();
        if self.queue.send(Waiting { leader, timeout, command, trace, answer }).is_err() {
            return Err(LeaderError::Unknown);
        }
        outcome.await.unwrap_or(Err(LeaderError::Unknown))
    }
}

/// Counts one command less when dropped.
struct Unanswered<'a>(&'a AtomicUsize);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn run(shard: ShardId, pool: Arc<PeerPool>, mut waiting: mpsc::UnboundedReceiver<Waiting>) {
    let mut carried = None;
    loop {
        if carried.is_none() {
            carried = waiting.recv().await;
            // Lets requests join that are being read at this moment.
            tokio::task::yield_now().await;
        }
        let Some(first) = carried.take() else { return };
        let (leader, mut bytes) = (first.leader, batcher::size(&first.command));
        let mut group = vec![first];
        while group.len() < COMMANDS_MAX {
            let Ok(next) = waiting.try_recv() else { break };
            bytes += batcher::size(&next.command);
            if next.leader != leader || bytes > BYTES_MAX {
                carried = Some(next);
                break;
            }
            group.push(next);
        }
        tokio::spawn(forward(shard, leader, Arc::clone(&pool), group));
    }
}

/// Sends the commands of `group` and passes each caller its outcome.
async fn forward(shard: ShardId, leader: u64, pool: Arc<PeerPool>, group: Vec<Waiting>) {
    let timeout = group.iter().map(|waiting| waiting.timeout).max().unwrap_or_default();
    let traces = group.iter().filter_map(|waiting| waiting.trace).collect();
    let (commands, callers): (Vec<_>, Vec<_>) =
        group.into_iter().map(|waiting| (*waiting.command, waiting.answer)).unzip();
    let request = Submit { shard, commands, traces };
    let reply = pool.call(leader, request, timeout).await.unwrap_or_else(|error| Err(error.into()));
    // Callers may have stopped waiting.
    let rejected = match reply {
        Ok((outcomes, index)) if outcomes.len() == callers.len() => {
            for (caller, outcome) in callers.into_iter().zip(outcomes) {
                let _ = caller.send(Ok((outcome, index)));
            }
            return;
        }
        // A leader declines only requests of clients, and there are none in here.
        Ok(_) | Err(LeaderError::Refused { .. }) => LeaderError::Unknown,
        Err(rejected) => rejected,
    };
    for caller in callers {
        let _ = caller.send(Err(rejected.clone()));
    }
}
