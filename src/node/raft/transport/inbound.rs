//! Serves connections from other nodes.
//!
//! A connection begins with a handshake, the *greeting*, in which the peer identifies itself. After
//! that, each request is served only if the peer is still a member. A request also says how much
//! the peer has written to its write-ahead log. We remember that position, so that we can recognize
//! the peer if it ever restarts from an old copy of its disk (ADR 10).
//!
//! The requests of one connection start in the order in which they arrived, so that the appends of
//! a shard reach openraft in order.
//!
//! A member has one direct and one relayed connection of each [`Class`], with bounded memory for
//! pending requests and for replies that it has not read yet. It may have one more connection of
//! each class for each node to which this node relays its traffic.

use std::{collections::BTreeMap, mem, pin::pin, sync::Arc, time::Duration};

use futures_util::StreamExt;
use oncekey_storage::threshold::Threshold;
use oncekey_types::{NodeId, limits};
use parking_lot::Mutex;
use tokio::{
    io::copy,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    task::JoinSet,
};

use crate::{
    cluster::identity::PeerPositions,
    environment::{Listener, Stream, poll::poll_once, throttle::Throttle},
    transport::{
        greeter::{Greeted, ServedMember},
        greetings::{GREETING_TIMEOUT, PendingHandshake, PendingHandshakes},
        link::{FrameReader, KEEP_ALIVE_EVERY, KEEP_ALIVE_ID},
        pool::PeerPool,
        service::{PendingReply, RawRequest, Service},
        wire::{self, Class, ReplyHead, RequestHead},
        write_queue::{FrameWriter, PushError, WriteQueue},
    },
};

/// Maximum size of the pending requests of one connection. At the limit no more are read.
static WAITING_MAX_BYTES: Threshold =
    Threshold::new("waiting request bytes", 2 * limits::FRAME_MAX_BYTES)
        .lowered_to(limits::FRAME_MAX_BYTES + REQUEST_OVERHEAD_BYTES);
/// Approximate memory of a request besides its frame.
const REQUEST_OVERHEAD_BYTES: usize = 2048;

/// Serves all connections that `listener` accepts, until aborted.
pub(crate) async fn run(
    listener: Box<dyn Listener>,
    pool: Arc<PeerPool>,
    service: Arc<impl Service>,
) {
    let handshakes = PendingHandshakes::default();
    let served = Arc::new(Served::default());
    let mut connections = JoinSet::new();

    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                let pool = Arc::clone(&pool);
                let service = Arc::clone(&service);
                let served = Arc::clone(&served);
                let pending = handshakes.add(from.ip()).await;
                connections.spawn(async move {
                    if let Err(reason) = serve(stream, pending, &pool, &served, service).await {
                        tracing::debug!(%from, reason, "rejected a peer");
                    }
                });
                while connections.try_join_next().is_some() {}
            }
            Err(error) => {
                // Probably out of file descriptors: wait until some are closed.
                tracing::warn!(%error, "cannot accept a peer");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// The connections that are being served. Dropping the value closes a connection.
#[derive(Default)]
struct Served(Mutex<BTreeMap<Slot, oneshot::Sender<()>>>);

/// A place for one connection.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    member: NodeId,
    /// The node that the member wants to reach, which is another node if we are its relay.
    target: NodeId,
    class: Class,
    /// A member keeps trying to replace a relayed connection by a direct one. If only our reply to
    /// such an attempt is lost, the connection that works must stay open.
    is_relayed: bool,
}

impl Served {
    /// Notes a new connection of `peer` and closes the previous one.
    fn replace(&self, peer: &ServedMember) -> oneshot::Receiver<()> {
        let (keep, replaced) = oneshot::channel();
        let &ServedMember { target, class, is_relayed, .. } = peer;
        let slot = Slot { member: peer.positions.peer, target, class, is_relayed };
        self.0.lock().insert(slot, keep);
        replaced
    }
}

/// Handles one accepted connection: answers its greeting, and then serves or relays it until it
/// ends or the member opens a newer one.
async fn serve(
    stream: Box<dyn Stream>,
    mut pending: PendingHandshake,
    pool: &PeerPool,
    served: &Served,
    service: Arc<impl Service>,
) -> Result<(), String> {
    let greeting = pool.answer_greeting(stream, Arc::clone(&service));
    let greeted = tokio::select! {
        greeted = tokio::time::timeout(GREETING_TIMEOUT, greeting) => greeted,
        () = pending.replaced() => return Err("replaced by a newer connection".to_owned()),
    };
    let greeted = greeted.map_err(|_| "the greeting timed out".to_owned())??;
    let Some(Greeted { peer, reader, writer, onward }) = greeted else { return Ok(()) };

    let node = peer.positions.peer;
    pending.greeted(node);
    let replaced = served.replace(&peer);

    let serving = async {
        match onward {
            Some(onward) => tokio::select! {
                ended = relay(reader, writer, onward) => ended,
                () = no_longer_admitted(&peer, pool) => Err(format!("node {node} is no longer admitted")),
            },
            None => answer(&peer, reader, writer, pool, service).await,
        }
    };
    tokio::select! {
        biased;
        _ = replaced => Err(format!("node {node} has a newer connection")),
        ended = serving => ended,
    }
}

/// Returns when `peer` has been removed, or its certificate has expired or was revoked.
async fn no_longer_admitted(peer: &ServedMember, pool: &PeerPool) {
    let mut ticks = pool.ticks.every(KEEP_ALIVE_EVERY);
    let mut changes = 0;
    loop {
        ticks.tick().await;
        let before = changes;
        changes = pool.known_members.changes();
        if changes != before && !pool.still_admits(peer) {
            return;
        }
    }
}

/// Passes bytes on in both directions, until either side ends.
async fn relay(
    reader: FrameReader,
    writer: FrameWriter,
    onward: Box<dyn Stream>,
) -> Result<(), String> {
    let mut from_member = reader.into_inner();
    let mut to_member = writer.into_inner();
    let (mut from_next, mut to_next) = onward.into_halves();

    let ended = tokio::select! {
        ended = copy(&mut from_member, &mut to_next) => ended,
        ended = copy(&mut from_next, &mut to_member) => ended,
    };
    ended.map(drop).map_err(|error| error.to_string())
}

/// Answers the requests of a member, until its connection ends.
async fn answer(
    peer: &ServedMember,
    mut reader: FrameReader,
    writer: FrameWriter,
    pool: &PeerPool,
    service: Arc<impl Service>,
) -> Result<(), String> {
    let node = peer.positions.peer;
    let (queue, writing) = WriteQueue::new(writer);
    let mut tasks = JoinSet::new();
    tasks.spawn(writing);
    let positions = Arc::clone(&peer.positions);
    let replies = Arc::new(Replies { positions, queue, warnings: Throttle::default() });

    let mut ticks = pool.ticks.every(KEEP_ALIVE_EVERY);
    let mut received = 0;
    let waiting = Arc::new(Semaphore::new(WAITING_MAX_BYTES.get()));
    let mut changes = 0;

    loop {
        // Read the next frame. While a large frame is still arriving, send keep-alives.
        let frame = tokio::select! {
            frame = reader.next() => frame,
            _ = ticks.tick() => {
                let before = mem::replace(&mut received, reader.read_buffer().len());
                if received != before {
                    replies.keep_alive();
                }
                continue;
            }
        };
        let Some(frame) = frame else { return Ok(()) };
        let frame = frame.map_err(|error| error.to_string())?;

        // Backpressure: read nothing more until the pending requests leave room for this one.
        let size = u32::try_from(frame.len() + REQUEST_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        let mut room = pin!(Arc::clone(&waiting).acquire_many_owned(size));
        let room = loop {
            tokio::select! {
                biased;
                room = &mut room => break room,
                _ = ticks.tick() => replies.keep_alive(),
            }
        };
        // The semaphore is never closed.
        let room = room.map_err(|error| error.to_string())?;

        // Check again that the peer is admitted, if the members or the certificates may have
        // changed.
        let current = pool.known_members.changes();
        if current != changes {
            if !pool.still_admits(peer) {
                return Err(format!("node {node} is no longer admitted"));
            }
            changes = current;
        }

        let (RequestHead { id, position, kind }, body) =
            wire::split_head(&frame.freeze()).map_err(|error| error.to_string())?;
        peer.positions.record(position);
        pool.received[usize::from(kind)].increment();
        let answer = Arc::clone(&service).answer(node, RawRequest { kind, body });
        let mut answering = Box::pin(Arc::clone(&replies).send(id, answer, room));

        // Spawned tasks start in any order. Polling the future once before it is spawned makes the
        // requests start in order.
        if poll_once(answering.as_mut()).is_none() {
            tasks.spawn(answering);
        }
        while tasks.try_join_next().is_some() {}
    }
}

/// Sends the replies of one connection.
struct Replies {
    positions: Arc<PeerPositions>,
    queue: WriteQueue,
    warnings: Throttle,
}

impl Replies {
    /// Shows the member that the connection works, while its
    /// [`KeepAlive`](crate::transport::link::KeepAlive) is stuck behind a large frame or behind
    /// requests that wait for room.
    fn keep_alive(&self) {
        let head = ReplyHead { id: KEEP_ALIVE_ID, position: self.positions.own() };
        // If the queue is full, the replies in it show that the connection works.
        let _ = self.queue.push(wire::reply_frame(&head, &[]).into());
    }

    /// Waits for the `answer` to the request `id`, and queues it. If the write queue is full, the
    /// reply is dropped, and the peer's call times out. Until then, `_room` counts the request
    /// towards [`WAITING_MAX_BYTES`].
    async fn send(self: Arc<Self>, id: u64, answer: PendingReply, _room: OwnedSemaphorePermit) {
        let reply = answer.await;
        // Read the log position after the answer, so that it includes the vote or the entries that
        // the reply acknowledges.
        let head = ReplyHead { id, position: self.positions.own() };
        let queued = self.queue.push(wire::reply_frame(&head, &reply).into());
        if queued == Err(PushError::Full) && self.warnings.is_due() {
            tracing::warn!(
                node = %self.positions.peer,
                "dropping replies to a node, because it or the network takes them too slowly"
            );
        }
    }
}
