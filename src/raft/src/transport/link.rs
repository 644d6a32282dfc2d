//! One connection to another node, with many requests at a time.
//!
//! Requests are written in the order of their calls. Requests and replies carry the log position of
//! their sender; that of a reply is stored before the caller gets the reply. When the connection
//! ends, every pending call ends with [`CallError::Closed`]. The `pool` connects again.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

use crate::{
    cluster::identity::PeerPositions,
    environment::{ReadHalf, Stream, WriteHalf},
    transport::wire::{self, ReplyHead, Request, RequestHead},
};

/// Maximum number of frames that wait to be written.
const WRITE_QUEUE_MAX: usize = 4096;
/// Frames that wait together are written with one system call, up to about this size.
const WRITE_BUFFER_BYTES: usize = 256 * 1024;

pub(crate) type FrameReader = FramedRead<ReadHalf, LengthDelimitedCodec>;
pub(crate) type FrameWriter = FramedWrite<WriteHalf, LengthDelimitedCodec>;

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
    #[error("too many frames wait to be written")]
    Overloaded,
    /// The request was not sent.
    #[error("the request cannot be encoded: {0}")]
    Encode(String),
    /// The other node's reason.
    #[error("{0}")]
    Refused(String),
    #[error("the reply cannot be decoded: {0}")]
    Decode(String),
}

/// Pending calls by their number.
type Waiting = Mutex<Option<HashMap<u64, oneshot::Sender<Bytes>>>>;

/// An open connection. Closes when dropped.
pub(crate) struct Link {
    positions: Arc<PeerPositions>,
    frames: mpsc::Sender<Bytes>,
    /// `None` once the connection has ended.
    waiting: Arc<Waiting>,
    next_id: AtomicU64,
    heard: Arc<Mutex<Instant>>,
}

impl Link {
    /// Takes over a connection after the greeting.
    pub(crate) fn new(
        reader: FrameReader,
        writer: FrameWriter,
        positions: Arc<PeerPositions>,
    ) -> Self {
        let (frames, queue) = mpsc::channel(WRITE_QUEUE_MAX);
        let waiting = Arc::new(Mutex::new(Some(HashMap::new())));
        tokio::spawn(write_frames(writer, queue));
        let heard = Arc::new(Mutex::new(Instant::now()));
        let responses = Responses {
            positions: Arc::clone(&positions),
            waiting: Arc::clone(&waiting),
            heard: Arc::clone(&heard),
            link: frames.downgrade(),
        };
        tokio::spawn(responses.read(reader));
        Self { positions, frames, waiting, next_id: AtomicU64::new(0), heard }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.frames.is_closed() || self.waiting.lock().is_none()
    }

    /// Sends `request` and waits for the reply. The first poll queues the frame, so that calls are
    /// written in the order in which they are polled.
    pub(crate) async fn call<R: Request>(
        &self,
        request: R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        // Read last, so that the position includes what the request relies on: a candidate's own
        // vote, and the entries that a leader calls committed.
        let position = self.positions.own();
        let frame = wire::encode(&(RequestHead { id, position, kind: R::KIND }, request))
            .map_err(|error| CallError::Encode(error.to_string()))?;
        let (sender, answer) = oneshot::channel();
        match self.waiting.lock().as_mut() {
            Some(waiting) => waiting.insert(id, sender),
            None => return Err(CallError::Closed),
        };
        let waiter = Waiter { id, waiting: &self.waiting };
        self.frames.try_send(frame).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => CallError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => CallError::Closed,
        })?;
        let answer = tokio::time::timeout(timeout, answer).await;
        drop(waiter);
        match answer {
            Ok(Ok(reply)) => match wire::decode::<Result<R::Reply, String>>(&reply) {
                Ok(reply) => reply.map_err(CallError::Refused),
                Err(error) => Err(CallError::Decode(error.to_string())),
            },
            Ok(Err(_)) => Err(CallError::Closed),
            Err(_) => {
                // Nothing arrived in that time: packets may be dropped silently, and only a new
                // connection shows when that is over.
                if self.heard.lock().elapsed() >= timeout {
                    self.waiting.lock().take();
                }
                Err(CallError::Timeout)
            }
        }
    }
}

/// Removes a pending call when its caller stops waiting.
struct Waiter<'a> {
    id: u64,
    waiting: &'a Waiting,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.waiting.lock().as_mut() {
            waiting.remove(&self.id);
        }
    }
}

/// Writes queued frames, with one flush for all that wait. Ends when the sender is dropped or the
/// connection breaks.
pub(crate) async fn write_frames(mut writer: FrameWriter, mut queue: mpsc::Receiver<Bytes>) {
    writer.set_backpressure_boundary(WRITE_BUFFER_BYTES);
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, WRITE_QUEUE_MAX).await > 0 {
        for frame in batch.drain(..) {
            if writer.feed(frame).await.is_err() {
                return;
            }
        }
        if SinkExt::<Bytes>::flush(&mut writer).await.is_err() {
            return;
        }
    }
}

/// Hands replies to their callers.
struct Responses {
    positions: Arc<PeerPositions>,
    waiting: Arc<Waiting>,
    heard: Arc<Mutex<Instant>>,
    link: mpsc::WeakSender<Bytes>,
}

impl Responses {
    async fn read(self, mut reader: FrameReader) {
        while let Some(Ok(frame)) = reader.next().await {
            *self.heard.lock() = Instant::now();
            match wire::split_head::<ReplyHead>(&frame.freeze()) {
                Ok((head, reply)) => {
                    self.positions.record(head.position);
                    self.deliver(head.id, reply);
                }
                Err(error) => {
                    tracing::warn!(%error, "closing a connection after an invalid frame");
                    break;
                }
            }
            if self.link.upgrade().is_none() {
                break;
            }
        }
        self.waiting.lock().take();
    }

    fn deliver(&self, id: u64, reply: Bytes) {
        let waiter = self.waiting.lock().as_mut().and_then(|waiting| waiting.remove(&id));
        if let Some(waiter) = waiter {
            // The caller may just have stopped waiting.
            let _ = waiter.send(reply);
        }
    }
}

pub(crate) fn split(stream: Box<dyn Stream>) -> (FrameReader, FrameWriter) {
    let (read, write) = stream.into_halves();
    (FramedRead::new(read, wire::frames()), FramedWrite::new(write, wire::frames()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use oncekey_storage::disk::SimDisk;
    use oncekey_types::NodeId;
    use serde::{Deserialize, Serialize};
    use tokio_test::{
        assert_pending, assert_ready,
        io::{Builder, Handle},
        task,
    };

    use super::*;
    use crate::cluster::{
        identity::{Identity, LogPosition, LogProgress, PeerError},
        member::Incarnation,
    };

    /// Asks for a number.
    #[derive(Serialize, Deserialize)]
    struct Ask;

    impl Request for Ask {
        const KIND: u8 = 7;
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
        let position = LogPosition { written: 41, proof: 1 };
        frame(&(ReplyHead { id, position }, Ok::<_, String>(number)))
    }

    fn positions() -> Arc<PeerPositions> {
        let disk = Arc::new(SimDisk::new().mount());
        let identity = Identity::open(Path::new("data"), disk, "test", NodeId(1), 4).unwrap();
        let greeted = LogProgress { run: 1, at_start: 0, written: 0, proof: 1 };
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
        let (read, write) = tokio::io::split(stream);
        let reader = FramedRead::new(Box::new(read) as ReadHalf, wire::frames());
        let writer = FramedWrite::new(Box::new(write) as WriteHalf, wire::frames());
        (Link::new(reader, writer, positions), handle)
    }

    /// Asks; the number in the reply.
    async fn asked(link: &Link) -> Option<u16> {
        link.call(Ask, PATIENCE).await.ok()
    }

    #[tokio::test]
    async fn replies_in_any_order_reach_their_callers() {
        let (link, _handle) = link(2, &[reply(1, 71), reply(0, 70)]);
        assert_eq!(tokio::join!(asked(&link), asked(&link)), (Some(70), Some(71)));
    }

    #[tokio::test]
    async fn the_log_position_in_a_reply_is_stored_before_the_caller_has_the_reply() {
        let (link, _handle) = link(1, &[reply(0, 7)]);
        assert_eq!(asked(&link).await, Some(7));
        let old_copy = LogProgress { run: 2, at_start: 40, written: 40, proof: 1 };
        let checked = link.positions.identity.check_peer(PEER, Incarnation(7), old_copy);
        assert!(matches!(checked, Err(PeerError::DiskRolledBack { .. })), "{checked:?}");
    }

    #[tokio::test]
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

    #[tokio::test]
    async fn an_invalid_frame_ends_every_call() {
        let (link, _handle) = link(1, &[vec![0, 0, 0, 3, 0xff, 0xff, 0xff]]);
        let answer = link.call(Ask, PATIENCE).await;
        assert!(matches!(answer, Err(CallError::Closed)));
        assert!(link.is_closed());
        assert!(matches!(link.call(Ask, PATIENCE).await, Err(CallError::Closed)));
    }

    #[tokio::test]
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
