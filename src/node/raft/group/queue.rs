//! The commands that wait for the next entry of a shard.
//!
//! Uploads wait separately from small commands such as fetches, which may overtake them. That is
//! harmless: a caller who needs two commands in order waits for the outcome of the first before it
//! sends the second. The whole queue is bounded, both in commands and in encoded bytes.

use std::{collections::VecDeque, pin::pin, sync::Arc};

use oncekey_state_machine::codec::entry::Commands;
use oncekey_types::limits;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::environment::trace::TraceContext;

/// A command with more encoded bytes than this counts as an upload. Every fetch is smaller.
const SMALL_MAX_BYTES: usize = 2048;

/// Creates a queue. `R` is the reply that a caller gets for its commands.
pub(super) fn new<R>() -> (Sender<R>, Receiver<R>) {
    let (sender, arriving) = mpsc::unbounded_channel();
    let queued = Arc::default();
    let sender = Sender { sender, queued: Arc::clone(&queued) };
    let receiver = Receiver { arriving, queued, small: VecDeque::new(), uploads: VecDeque::new() };
    (sender, receiver)
}

#[derive(Clone)]
pub(super) struct Sender<R> {
    sender: mpsc::UnboundedSender<Waiting<R>>,
    queued: Arc<Mutex<Queued>>,
}

pub(super) struct Receiver<R> {
    arriving: mpsc::UnboundedReceiver<Waiting<R>>,
    queued: Arc<Mutex<Queued>>,
    small: VecDeque<Waiting<R>>,
    uploads: VecDeque<Waiting<R>>,
}

/// How much is in the queue.
#[derive(Clone, Copy, Default)]
struct Queued {
    commands: usize,
    bytes: usize,
}

/// Commands that one caller has submitted together. They go into the same entry.
struct Waiting<R> {
    commands: Commands,
    is_upload: bool,
    /// The trace contexts of the commands that are traced, each with its time of arrival.
    traces: Vec<(TraceContext, Instant)>,
    reply: oneshot::Sender<R>,
}

/// The commands for one entry.
pub(super) struct Gathered<R> {
    pub(super) commands: Commands,
    pub(super) upload_bytes: usize,
    /// The number of commands and the reply channel of each caller, in the order of `commands`.
    pub(super) replies: Vec<(usize, oneshot::Sender<R>)>,
    pub(super) traces: Vec<(TraceContext, Instant)>,
}

impl<R> Default for Gathered<R> {
    fn default() -> Self {
        Self {
            commands: Commands::default(),
            upload_bytes: 0,
            replies: Vec::new(),
            traces: Vec::new(),
        }
    }
}

impl<R> Sender<R> {
    /// The number of commands that wait.
    pub(super) fn commands(&self) -> usize {
        self.queued.lock().commands
    }

    /// Queues `commands`, and returns the channel for their reply, or `None` if the queue is full.
    /// `traces` has the contexts of the commands that are traced.
    pub(super) fn push(
        &self,
        commands: Commands,
        traces: Vec<TraceContext>,
    ) -> Option<oneshot::Receiver<R>> {
        let is_upload = commands.bytes() > SMALL_MAX_BYTES * commands.count();

        {
            let mut queued = self.queued.lock();
            let count = queued.commands + commands.count();
            let bytes = queued.bytes + commands.bytes();
            // Uploads must leave room for one full entry, so that they cannot lock out fetches.
            let reserved = if is_upload { limits::ENTRY_MAX_BYTES } else { 0 };
            if count > limits::PROPOSAL_QUEUE_MAX
                || bytes + reserved > limits::PROPOSAL_QUEUE_MAX_BYTES
            {
                return None;
            }
            *queued = Queued { commands: count, bytes };
        }

        let (reply, receiver) = oneshot::channel();
        let traces = traces.into_iter().map(|trace| (trace, Instant::now())).collect();
        // If the node is stopping, the caller sees that the reply was dropped.
        let _ = self.sender.send(Waiting { commands, is_upload, traces, reply });
        Some(receiver)
    }
}

impl<R> Receiver<R> {
    /// Waits until more commands arrive. Returns false when all senders are gone.
    pub(super) async fn receive(&mut self) -> bool {
        let Some(next) = self.arriving.recv().await else { return false };
        self.enqueue(next);
        true
    }

    fn enqueue(&mut self, next: Waiting<R>) {
        let queue = if next.is_upload { &mut self.uploads } else { &mut self.small };
        queue.push_back(next);
    }

    /// Moves waiting commands to `gathered` until it is full. Uploads are added only while
    /// `gathered` has fewer than `room` bytes of uploads.
    ///
    /// It takes one upload, then the small commands, and then further uploads. In this order,
    /// neither kind can starve the other.
    pub(super) fn gather(&mut self, gathered: &mut Gathered<R>, room: usize) {
        while let Ok(next) = self.arriving.try_recv() {
            self.enqueue(next);
        }

        // Drop uploads whose callers have stopped waiting. Their clients will retry, and on a slow
        // link the abandoned attempts would crowd out the uploads that somebody waits for.
        while self.uploads.front().is_some_and(|upload| upload.reply.is_closed())
            && let Some(Waiting { commands, .. }) = self.uploads.pop_front()
        {
            self.release(commands.count(), commands.bytes());
        }

        let count = gathered.commands.count();
        let bytes = gathered.commands.bytes();
        if room > 0 && gathered.upload_bytes == 0 {
            gathered.take(&mut self.uploads);
        }
        while gathered.take(&mut self.small) {}
        while gathered.upload_bytes < room && gathered.take(&mut self.uploads) {}

        self.release(gathered.commands.count() - count, gathered.commands.bytes() - bytes);
    }

    /// Frees the capacity of commands that have left the queue.
    fn release(&self, commands: usize, bytes: usize) {
        let mut queued = self.queued.lock();
        *queued = Queued { commands: queued.commands - commands, bytes: queued.bytes - bytes };
    }

    /// Gathers commands until there are `expected` of them, a waiting command does not fit, or
    /// `end` completes.
    pub(super) async fn gather_until(
        &mut self,
        gathered: &mut Gathered<R>,
        room: usize,
        expected: usize,
        end: impl Future<Output = ()>,
    ) {
        let mut end = pin!(end);
        while gathered.commands.count() < expected
            && self.small.is_empty()
            && self.uploads.is_empty()
        {
            tokio::select! {
                biased;
                true = self.receive() => self.gather(gathered, room),
                () = &mut end => return,
            }
        }
    }
}

impl<R> Gathered<R> {
    /// Moves the commands of the first caller in `queue` into this entry. Returns false if `queue`
    /// is empty or the commands do not fit.
    fn take(&mut self, queue: &mut VecDeque<Waiting<R>>) -> bool {
        let Some(mut next) = queue.pop_front() else { return false };
        let count = next.commands.count();
        let bytes = next.commands.bytes();

        if self.commands.append(&mut next.commands).is_err() {
            queue.push_front(next);
            return false;
        }

        if next.is_upload {
            self.upload_bytes += bytes;
        }
        self.traces.extend(next.traces);
        self.replies.push((count, next.reply));
        true
    }
}

#[cfg(test)]
mod tests {
    use oncekey_state_machine::command::{Command, Register};
    use oncekey_types::{DeviceId, UserId};

    use super::*;

    /// Queues a registration with so many `keys`.
    fn push(queue: &Sender<()>, keys: u32) -> Option<oneshot::Receiver<()>> {
        let register = Register::sample(UserId::new("bob").unwrap(), DeviceId(1), 1..=keys);
        let commands = Commands::new(vec![Command::Register(register.into())]).unwrap();
        queue.push(commands, Vec::new())
    }

    #[test]
    fn uploads_keep_small_commands_neither_out_of_the_queue_nor_out_of_an_entry() {
        let (sender, mut receiver) = new();
        let callers: Vec<_> = std::iter::from_fn(|| push(&sender, 500)).collect();
        let uploads = sender.commands();
        assert!((0..2 * limits::BATCH_COMMANDS_MAX).all(|_| push(&sender, 1).is_some()));
        let mut next = |room| {
            let mut gathered = Gathered::default();
            receiver.gather(&mut gathered, room);
            (gathered.commands.count(), gathered.upload_bytes)
        };
        assert_eq!(next(0), (limits::BATCH_COMMANDS_MAX, 0));
        let (count, one_upload) = next(usize::MAX);
        assert!(count == limits::BATCH_COMMANDS_MAX && one_upload > 0, "one upload has its place");
        assert_eq!(next(2 * one_upload), (3, 2 * one_upload));
        assert_eq!(next(0), (0, 0));
        assert_eq!(sender.commands(), uploads - 3);
        drop(callers);
        assert_eq!((next(usize::MAX), sender.commands()), ((0, 0), 0), "nobody waits for them");
    }
}
