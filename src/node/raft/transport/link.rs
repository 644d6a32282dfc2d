//! A *link*: this node's three connections to another node, one of each [`Class`]. Each carries
//! many requests at a time.
//!
//! The requests of a class are written in the order of their calls. When any of the connections
//! ends, every pending call fails with [`CallError::Closed`], and the `pool` connects again.
//!
//! Requests and replies carry their sender's *log position*, which says how much it has written to
//! its write-ahead log. If a node later comes back with less, it runs on an old copy of its disk
//! and is refused (ADR 10). The position in a reply is recorded before the caller gets that reply.
//!
//! A network may drop packets silently, and only a new connection shows when it has recovered. So a
//! link also ends when any connection falls silent. The pings of `liveness::pings` test the control
//! connection. The other two connections get a [`KeepAlive`] twice a second. They count as silent
//! only if not a single byte arrives, because on a slow network one large frame can take many
//! seconds.

use std::{
    collections::HashMap,
    io::Cursor,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::StreamExt;
use oncekey_state_machine::codec::TooLarge;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{io::AsyncReadExt as _, sync::oneshot, task::JoinSet, time::sleep_until};
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

use crate::{
    cluster::identity::PeerPositions,
    environment::{Layered, ReadHalf, Stream, ticks::Ticks},
    transport::{
        routes::{Neighbours, RelayRoute},
        wire::{self, Class, ReplyHead, Request, RequestHead},
        write_queue::{FrameWriter, PushError, WriteQueue},
    },
};

pub(super) const KEEP_ALIVE_EVERY: Duration = Duration::from_millis(500);
/// The number of a request or reply that only shows that the connection works. No call has it.
pub(super) const KEEP_ALIVE_ID: u64 = u64::MAX;
/// How long a connection with [`KeepAlive`] may be silent, on top of the time for which the other
/// node may pause. It covers two retransmissions between continents.
const SILENCE_MAX: Duration = Duration::from_millis(2200);

pub(crate) type FrameReader = FramedRead<ReadHalf, LengthDelimitedCodec>;

/// Why a call has no reply. The request may still have been carried out, unless the error says
/// otherwise.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer cannot be reached; the request was not sent.
    #[error("{0}")]
    Unreachable(String),
    #[error("the connection ended")]
    Closed,
    #[error("no reply in time")]
    Timeout,
    /// The request was not sent.
    #[error("too many bytes are waiting to be written")]
    Overloaded,
    /// The request was not sent.
    #[error("the request {0}")]
    TooLarge(TooLarge),
    /// The other node has refused the request for this reason.
    #[error("{0}")]
    Refused(String),
    #[error("the reply cannot be decoded: {0}")]
    Decode(String),
}

/// A request that only shows that a connection works. It gets an empty reply at once.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeepAlive;

/// Pending calls by their number.
type PendingCalls = Mutex<Option<HashMap<u64, oneshot::Sender<Bytes>>>>;

/// Both halves of a connection after the greeting.
pub(crate) type Halves = (FrameReader, FrameWriter);

/// Open connections. They close when this is dropped.
pub(crate) struct Link {
    pub(crate) route: RelayRoute,
    neighbours: Mutex<Neighbours>,
    calls: Arc<Calls>,
    _tasks: JoinSet<()>,
}

/// What the callers of a link share with its tasks.
struct Calls {
    positions: Arc<PeerPositions>,
    data: WriteQueue,
    heartbeats: WriteQueue,
    writes: WriteQueue,
    /// `None` once the link has ended.
    waiting: PendingCalls,
    /// Whether the link has ended because nothing arrived.
    is_silent: AtomicBool,
    next_id: AtomicU64,
    ticks: Ticks,
}

impl Link {
    /// Takes over the connections after their greetings, in the order of [`Class`]. `pause` is how
    /// long a healthy node may stall, which must not count as silence.
    pub(crate) fn new(
        [data, heartbeats, writes]: [Halves; 3],
        positions: Arc<PeerPositions>,
        route: RelayRoute,
        pause: Duration,
        ticks: Ticks,
    ) -> Self {
        let mut tasks = JoinSet::new();
        let mut connection = |writer| {
            let (queue, writing) = WriteQueue::new(writer);
            tasks.spawn(writing);
            queue
        };
        let calls = Arc::new(Calls {
            positions,
            data: connection(data.1),
            heartbeats: connection(heartbeats.1),
            writes: connection(writes.1),
            waiting: Mutex::new(Some(HashMap::new())),
            is_silent: AtomicBool::new(false),
            next_id: AtomicU64::new(0),
            ticks,
        });

        tasks.spawn(Arc::clone(&calls).read(data.0, Some(SILENCE_MAX + pause)));
        tasks.spawn(Arc::clone(&calls).read(heartbeats.0, None));
        tasks.spawn(Arc::clone(&calls).read(writes.0, Some(SILENCE_MAX + pause)));
        tasks.spawn(Arc::clone(&calls).keep_alive());
        Self { route, neighbours: Mutex::default(), calls, _tasks: tasks }
    }

    pub(crate) fn is_closed(&self) -> bool {
        let Calls { data, heartbeats, writes, waiting, .. } = &*self.calls;
        data.is_closed() || heartbeats.is_closed() || writes.is_closed() || waiting.lock().is_none()
    }

    /// Ends all pending calls and refuses new ones.
    pub(super) fn close(&self) {
        self.calls.close();
    }

    /// Closes the link because the node does not reply on it. The next attempt to connect tries a
    /// relay first.
    pub(crate) fn close_silent(&self) {
        self.calls.close_silent();
    }

    pub(super) fn is_silent(&self) -> bool {
        self.calls.is_silent.load(Ordering::Relaxed)
    }

    /// Notes the peer's `neighbours`, which are the nodes that it reaches directly. Adds our
    /// `round_trip` to the peer to each of their round trips.
    pub(crate) fn note_neighbours(&self, mut neighbours: Neighbours, round_trip: Duration) {
        neighbours.values_mut().for_each(|onward| *onward = onward.saturating_add(round_trip));
        *self.neighbours.lock() = neighbours;
    }

    /// The nodes that we could reach with this link's peer as a relay, each with the total round
    /// trip from this node.
    pub(super) fn neighbours(&self) -> Neighbours {
        self.neighbours.lock().clone()
    }

    /// Sends `request` and waits for the reply. The first poll queues the frame, so that calls are
    /// written in the order in which they are polled.
    pub(crate) async fn call<R: Request>(
        &self,
        request: R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        self.calls.call(request, timeout).await
    }
}

impl Calls {
    fn connection(&self, class: Class) -> &WriteQueue {
        match class {
            Class::Data => &self.data,
            Class::Control => &self.heartbeats,
            Class::Writes => &self.writes,
        }
    }

    async fn call<R: Request>(&self, request: R, timeout: Duration) -> Result<R::Reply, CallError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        // Read the log position only now, so that it includes what the request relies on: a
        // candidate's own vote, and the entries that a leader calls committed.
        let position = self.positions.own();
        let frame = wire::encode(&(RequestHead { id, position, kind: R::KIND }, request))
            .map_err(CallError::TooLarge)?;

        // Register the call before the frame is sent, so that the reply cannot arrive first.
        let (sender, receiver) = oneshot::channel();
        match self.waiting.lock().as_mut() {
            Some(waiting) => waiting.insert(id, sender),
            None => return Err(CallError::Closed),
        };
        let waiter = Waiter { id, waiting: &self.waiting };
        self.connection(R::CLASS).push(frame).map_err(|error| match error {
            PushError::Full => CallError::Overloaded,
            PushError::Closed => CallError::Closed,
        })?;

        let received = tokio::time::timeout(timeout, receiver).await;
        drop(waiter);
        match received {
            Ok(Ok(reply)) => match wire::decode::<Result<R::Reply, String>>(&reply) {
                Ok(reply) => reply.map_err(CallError::Refused),
                Err(error) => Err(CallError::Decode(error.to_string())),
            },
            Ok(Err(_)) => Err(CallError::Closed),
            Err(_) => Err(CallError::Timeout),
        }
    }

    /// Hands the replies of one connection to their callers. Ends the link when the connection
    /// ends, or when no byte arrives for `silence_max`.
    async fn read(self: Arc<Self>, mut reader: FrameReader, silence_max: Option<Duration>) {
        let mut ticks = self.ticks.every(KEEP_ALIVE_EVERY);
        // Ticks are counted instead of time, so that a pause of this process does not look like
        // silence.
        let mut silence = Duration::ZERO;
        let mut received = 0;

        while silence_max.is_none_or(|max| silence <= max) {
            let frame = tokio::select! {
                biased;
                frame = reader.next() => frame,
                _ = ticks.tick(), if silence_max.is_some() => {
                    // A part of a frame counts as a sign of life, too.
                    let before = mem::replace(&mut received, reader.read_buffer().len());
                    silence = if received == before { silence + KEEP_ALIVE_EVERY } else { Duration::ZERO };
                    continue;
                }
            };
            let Some(Ok(frame)) = frame else { return self.close() };
            silence = Duration::ZERO;

            let (head, reply) = match wire::split_head::<ReplyHead>(&frame.freeze()) {
                Ok(parts) => parts,
                Err(error) => {
                    tracing::warn!(%error, "closing a connection after an invalid frame");
                    return self.close();
                }
            };

            self.positions.record(head.position);
            let waiter = self.waiting.lock().as_mut().and_then(|waiting| waiting.remove(&head.id));
            if let Some(waiter) = waiter {
                // The caller may just have stopped waiting.
                let _ = waiter.send(reply);
            }
        }

        if self.waiting.lock().is_some() {
            let node = self.positions.peer;
            tracing::warn!(%node, "no data arrives from a node; connecting again");
            self.close_silent();
        }
    }

    fn close(&self) {
        self.waiting.lock().take();
    }

    fn close_silent(&self) {
        self.is_silent.store(true, Ordering::Relaxed);
        self.close();
    }

    /// Sends a [`KeepAlive`] regularly on the two connections that have no pings. Nobody waits for
    /// the replies, which only keep [`Self::read`] from seeing silence.
    async fn keep_alive(self: Arc<Self>) {
        while self.waiting.lock().is_some() {
            sleep_until(self.ticks.next(KEEP_ALIVE_EVERY)).await;
            let head = RequestHead {
                id: KEEP_ALIVE_ID,
                position: self.positions.own(),
                kind: KeepAlive::KIND,
            };
            if let Ok(frame) = wire::encode(&(head, KeepAlive)) {
                // If the queue is full, the requests in it cause replies anyway.
                let _ = self.data.push(frame.clone());
                let _ = self.writes.push(frame);
            }
        }
    }
}

/// Removes a pending call when its caller stops waiting.
struct Waiter<'a> {
    id: u64,
    waiting: &'a PendingCalls,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.waiting.lock().as_mut() {
            waiting.remove(&self.id);
        }
    }
}

/// Splits `stream` into a reader and a writer of frames.
pub(crate) fn split(stream: Box<dyn Stream>) -> Halves {
    let (read, write) = stream.into_halves();
    (FramedRead::new(read, wire::frames()), FramedWrite::new(write, wire::frames()))
}

/// Undoes [`split`]. Bytes that the reader has already buffered stay at the start of the stream.
pub(super) fn unsplit((mut reader, writer): Halves) -> Box<dyn Stream> {
    let buffered = Cursor::new(reader.read_buffer_mut().split());
    Box::new(Layered(tokio::io::join(buffered.chain(reader.into_inner()), writer.into_inner())))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use oncekey_storage::disk::SimDisk;
    use oncekey_types::NodeId;
    use tokio::{
        io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
        time::sleep,
    };
    use tokio_test::{
        assert_pending, assert_ready,
        io::{Builder, Handle},
        task,
    };

    use super::*;
    use crate::{
        cluster::{
            identity::{Identity, LogPosition, LogProgress, PeerError},
            member::Incarnation,
        },
        environment::WriteHalf,
    };

    /// Asks for a number.
    #[derive(Serialize, Deserialize)]
    struct Ask;

    impl Request for Ask {
        const KIND: u8 = 7;
        const CLASS: Class = Class::Data;
        type Reply = u16;
    }

    const PATIENCE: Duration = Duration::from_secs(5);
    const PEER: NodeId = NodeId(2);

    /// A frame as it is on the wire.
    fn frame(message: &impl serde::Serialize) -> Vec<u8> {
        let body = wire::encode(message).unwrap();
        let length = u32::try_from(body.len()).unwrap().to_be_bytes();
        [&length[..], &body].concat()
    }

    fn reply(id: u64, number: u16) -> Vec<u8> {
        let position = LogPosition(41);
        frame(&(ReplyHead { id, position }, Ok::<_, String>(number)))
    }

    fn positions() -> Arc<PeerPositions> {
        let disk = Arc::new(SimDisk::new().mount());
        let identity = Identity::open(Path::new("data"), disk, "test", NodeId(1)).unwrap();
        let greeted = LogProgress { run: 1, at_start: 0, written: 0 };
        identity.check_peer(PEER, Incarnation(7), greeted).unwrap();
        Arc::new(PeerPositions { identity: Arc::new(identity), peer: PEER, greeted })
    }

    /// A link over a connection that expects the first `requests`, gets the replies, and fails when
    /// anything else is written.
    fn link(requests: u64, replies: &[Vec<u8>]) -> (Link, Handle) {
        let positions = positions();
        let mut script = Builder::new();
        for id in 0..requests {
            let head = RequestHead { id, position: positions.own(), kind: Ask::KIND };
            script.write(&frame(&(head, Ask)));
        }
        for reply in replies {
            script.read(reply);
        }
        let (stream, handle) = script.build_with_handle();
        (link_over(halves(stream), positions), handle)
    }

    /// A link with this connection for `data`. The one for writes always shows that it works.
    fn link_over(data: Halves, positions: Arc<PeerPositions>) -> Link {
        let (writes, mut far) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            while far.write_all(&reply(KEEP_ALIVE_ID, 0)).await.is_ok() {
                sleep(KEEP_ALIVE_EVERY).await;
            }
        });
        let connections = [data, silent(), halves(writes)];
        Link::new(connections, positions, RelayRoute::new(), Duration::ZERO, Ticks::starting_now())
    }

    fn halves(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Halves {
        let (read, write) = tokio::io::split(stream);
        let reader = FramedRead::new(Box::new(read) as ReadHalf, wire::frames());
        (reader, FramedWrite::new(Box::new(write) as WriteHalf, wire::frames()))
    }

    /// A connection whose other end never reads or writes.
    fn silent() -> Halves {
        let (near, far) = tokio::io::duplex(1024);
        std::mem::forget(far);
        halves(near)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_ends_no_link_but_a_dead_connection_for_data_does() {
        let link = link_over(silent(), positions());
        assert!(matches!(link.call(Ask, KEEP_ALIVE_EVERY).await, Err(CallError::Timeout)));
        assert!(!link.is_closed());
        assert!(matches!(link.call(Ask, PATIENCE).await, Err(CallError::Closed)));
        assert!(link.is_closed() && link.is_silent());
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_that_trickles_in_keeps_the_link_open() {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let link = link_over(halves(near), positions());
        let trickle = async {
            for byte in reply(0, 7) {
                sleep(2 * KEEP_ALIVE_EVERY).await;
                far.write_all(&[byte]).await.unwrap();
            }
        };
        let (answer, ()) = tokio::join!(link.call(Ask, 10 * PATIENCE), trickle);
        assert_eq!(answer.unwrap(), 7);
    }

    /// Asks; the number in the reply.
    async fn asked(link: &Link) -> Option<u16> {
        link.call(Ask, PATIENCE).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn replies_in_any_order_reach_their_callers() {
        let (link, _handle) = link(2, &[reply(1, 71), reply(0, 70)]);
        assert_eq!(tokio::join!(asked(&link), asked(&link)), (Some(70), Some(71)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_position_in_a_reply_is_stored_before_the_caller_has_the_reply() {
        let (link, _handle) = link(1, &[reply(0, 7)]);
        assert_eq!(asked(&link).await, Some(7));
        let old_copy = LogProgress { run: 2, at_start: 40, written: 40 };
        let checked = link.calls.positions.identity.check_peer(PEER, Incarnation(7), old_copy);
        assert!(matches!(checked, Err(PeerError::DiskRolledBack { .. })), "{checked:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_that_comes_byte_by_byte_is_complete_with_the_last_one() {
        let (link, mut handle) = link(1, &[]);
        let mut call = task::spawn(asked(&link));
        assert_pending!(call.poll());
        for byte in &reply(0, 7) {
            assert_pending!(call.poll());
            handle.read(&[*byte]);
            settle().await;
        }
        assert!(call.is_woken());
        assert_eq!(assert_ready!(call.poll()), Some(7));
    }

    #[tokio::test(start_paused = true)]
    async fn an_invalid_frame_ends_every_call() {
        let (link, _handle) = link(1, &[vec![0, 0, 0, 3, 0xff, 0xff, 0xff]]);
        let answer = link.call(Ask, PATIENCE).await;
        assert!(matches!(answer, Err(CallError::Closed)));
        assert!(link.is_closed());
        assert!(matches!(link.call(Ask, PATIENCE).await, Err(CallError::Closed)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_reply_to_a_cancelled_call_is_ignored() {
        let (link, mut handle) = link(2, &[]);
        {
            let mut cancelled = task::spawn(asked(&link));
            assert_pending!(cancelled.poll());
        }
        let mut call = task::spawn(asked(&link));
        assert_pending!(call.poll());
        settle().await;
        handle.read(&reply(0, 70)).read(&reply(1, 71));
        settle().await;
        assert_eq!(assert_ready!(call.poll()), Some(71));
    }

    /// Lets the tasks of the link do what they can.
    async fn settle() {
        for _ in 0..8 {
            tokio::task::yield_now().await;
        }
    }
}
