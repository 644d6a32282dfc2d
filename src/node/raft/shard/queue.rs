//! The commands that wait for the next entry of a shard.
//!
//! Uploads wait separately from small commands such as fetches, which may overtake them. That is
//! harmless: a caller who needs two commands in order waits for the outcome of the first before it
//! sends the second. The whole queue is bounded, both in commands and in encoded bytes.
//!
//! A command whose caller has stopped waiting leaves the queue, and is never proposed.

use std::{collections::VecDeque, mem, pin::pin, sync::Arc};

use oncekey_state_machine::{codec::entry::Commands, command::Command};
use oncekey_storage::threshold::Threshold;
use oncekey_types::limits;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    environment::trace::TraceContext,
    replication::types::{Claim, Ticket},
};

/// The commands of one shard that may wait on a node. They include those of one forwarded frame.
pub(super) static QUEUED_MAX: Threshold =
    Threshold::new("queued commands", 8 * 1024).lowered_to(64);
/// The encoded size of the commands that may wait for an entry.
static QUEUED_MAX_BYTES: Threshold = Threshold::new("queued bytes", 16 * limits::ENTRY_MAX_BYTES)
    .lowered_to(2 * limits::ENTRY_MAX_BYTES);
/// A command with more encoded bytes than this counts as an upload. Every fetch is smaller.
const SMALL_MAX_BYTES: usize = 2048;

/// What comes with commands from the request that has brought them.
#[derive(Default)]
pub(crate) struct Origin {
    /// The contexts of the commands that are traced.
    pub(crate) traces: Vec<TraceContext>,
    pub(crate) ticket: Option<Ticket>,
}

impl Origin {
    pub(crate) fn traced(trace: Option<TraceContext>) -> Self {
        Self { traces: trace.into_iter().collect(), ticket: None }
    }
}

/// Decides with which others some commands wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// They wait with the uploads if they are large.
    BySize,
    Uploads,
}

impl Lane {
    /// The parts of a split are sent several at a time, and the last one is usually small. If it
    /// overtook the others, it would be refused, and its users would wait until it is sent again.
    pub(super) fn of(commands: &[Command]) -> Self {
        let is_part_of_split = matches!(commands, [Command::Ingest(_), ..]);
        if is_part_of_split { Self::Uploads } else { Self::BySize }
    }
}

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
    ticket: Option<Ticket>,
    reply: oneshot::Sender<R>,
}

/// A caller whose commands are in an entry.
pub(super) struct Caller<R> {
    pub(super) commands: usize,
    ticket: Option<Ticket>,
    pub(super) reply: oneshot::Sender<R>,
}

/// The commands for one entry.
pub(super) struct Gathered<R> {
    pub(super) commands: Commands,
    pub(super) upload_bytes: usize,
    /// In the order of `commands`.
    pub(super) callers: Vec<Caller<R>>,
    pub(super) traces: Vec<(TraceContext, Instant)>,
}

impl<R> Default for Gathered<R> {
    fn default() -> Self {
        Self {
            commands: Commands::default(),
            upload_bytes: 0,
            callers: Vec::new(),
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
    pub(super) fn push(
        &self,
        commands: Commands,
        lane: Lane,
        Origin { traces, ticket }: Origin,
    ) -> Option<oneshot::Receiver<R>> {
        let is_large = commands.bytes() > SMALL_MAX_BYTES * commands.count();
        let is_upload = is_large || lane == Lane::Uploads;

        {
            let mut queued = self.queued.lock();
            let count = queued.commands + commands.count();
            let bytes = queued.bytes + commands.bytes();
            // Uploads must leave room for one full entry, so that they cannot lock out fetches.
            let reserved = if is_upload { limits::ENTRY_MAX_BYTES } else { 0 };
            if count > QUEUED_MAX.get() || bytes + reserved > QUEUED_MAX_BYTES.get() {
                return None;
            }
            *queued = Queued { commands: count, bytes };
        }

        let (reply, receiver) = oneshot::channel();
        let traces = traces.into_iter().map(|trace| (trace, Instant::now())).collect();
        // If the node is stopping, the caller sees that the reply was dropped.
        let _ = self.sender.send(Waiting { commands, is_upload, traces, ticket, reply });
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

        self.drop_abandoned();

        let count = gathered.commands.count();
        let bytes = gathered.commands.bytes();
        if room > 0 && gathered.upload_bytes == 0 {
            gathered.take(&mut self.uploads);
        }
        while gathered.take(&mut self.small) {}
        while gathered.upload_bytes < room && gathered.take(&mut self.uploads) {}

        self.release(gathered.commands.count() - count, gathered.commands.bytes() - bytes);
    }

    /// Drops the commands whose callers have stopped waiting. Their clients will retry, and the
    /// abandoned attempts would crowd out those that somebody waits for.
    fn drop_abandoned(&mut self) {
        let mut dropped = Queued::default();
        for queue in [&mut self.small, &mut self.uploads] {
            queue.retain(|Waiting { commands, reply, .. }| {
                let is_abandoned = reply.is_closed();
                if is_abandoned {
                    dropped.commands += commands.count();
                    dropped.bytes += commands.bytes();
                }
                !is_abandoned
            });
        }
        self.release(dropped.commands, dropped.bytes);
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
    /// Drops the commands whose callers have stopped waiting since they were gathered.
    pub(super) fn drop_abandoned(&mut self) {
        if !self.callers.iter().any(|caller| caller.reply.is_closed()) {
            return;
        }

        let mut commands = mem::take(&mut self.commands).into_vec().into_iter();
        self.callers.retain(|Caller { commands: count, reply, .. }| {
            let own = Commands::new(commands.by_ref().take(*count).collect());
            // They fit, because they did before.
            !reply.is_closed() && own.and_then(|mut own| self.commands.append(&mut own)).is_ok()
        });
    }

    /// Where the commands of the callers with a ticket are.
    pub(super) fn claims(&self) -> Vec<Claim> {
        let mut end = 0;
        let claims = self.callers.iter().filter_map(|caller| {
            let start = end;
            end += caller.commands;
            Some(Claim { ticket: caller.ticket?, commands: start..end })
        });
        claims.collect()
    }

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
        self.callers.push(Caller { commands: count, ticket: next.ticket, reply: next.reply });
        true
    }
}

#[cfg(test)]
mod tests {
    use oncekey_state_machine::command::PublishKeys;
    use oncekey_types::{DeviceId, UserId};

    use super::*;

    /// Queues a registration with so many `keys`.
    fn push(queue: &Sender<()>, keys: u32) -> Option<oneshot::Receiver<()>> {
        let register = PublishKeys::sample(UserId::new("bob").unwrap(), DeviceId(1), 1..=keys);
        let commands = Commands::new(vec![register.into()]).unwrap();
        queue.push(commands, Lane::BySize, Origin::default())
    }

    #[test]
    fn uploads_keep_small_commands_neither_out_of_the_queue_nor_out_of_an_entry() {
        let (sender, mut receiver) = new();
        let callers: Vec<_> = std::iter::from_fn(|| push(&sender, 500)).collect();
        let uploads = sender.commands();
        let small = (0..2 * limits::BATCH_COMMANDS_MAX).map(|_| push(&sender, 1).unwrap());
        let _small: Vec<_> = small.collect();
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

    #[test]
    fn only_commands_that_somebody_waits_for_are_in_an_entry() {
        let (sender, mut receiver) = new();
        let mut callers = [1, 2, 3, 500, 501, 502].map(|keys| push(&sender, keys));
        let keys = |gathered: &Gathered<()>| {
            let commands = gathered.commands.clone().into_vec();
            assert_eq!(gathered.callers.len(), commands.len());
            Vec::from_iter(commands.iter().map(|command| match command {
                Command::PublishKeys(publish) => publish.pools[0].one_time_prekeys.len(),
                _ => 0,
            }))
        };

        callers[1] = None;
        callers[4] = None;
        let mut gathered = Gathered::default();
        receiver.gather(&mut gathered, usize::MAX);
        assert_eq!(keys(&gathered), [500, 1, 3, 502]);
        assert_eq!(sender.commands(), 0);

        callers[0] = None;
        gathered.drop_abandoned();
        assert_eq!(keys(&gathered), [500, 3, 502]);
    }
}
