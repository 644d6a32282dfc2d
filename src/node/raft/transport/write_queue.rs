//! The frames that wait to be written to one connection, bounded by their bytes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use futures_util::SinkExt;
use oncekey_storage::threshold::Threshold;
use oncekey_types::limits;
use tokio::sync::mpsc;
use tokio_util::codec::{FramedWrite, LengthDelimitedCodec};

use crate::environment::WriteHalf;

/// Enough for the pipelined appends of two shards with the largest entries.
static QUEUE_MAX_BYTES: Threshold =
    Threshold::new("write queue bytes", 8 * limits::FRAME_MAX_BYTES)
        .lowered_to(limits::FRAME_MAX_BYTES + FRAME_OVERHEAD_BYTES);
/// The memory of a frame besides its bytes.
const FRAME_OVERHEAD_BYTES: usize = 64;
/// Frames that wait together are written with one system call, up to about this size.
static WRITE_BUFFER_BYTES: Threshold =
    Threshold::new("write buffer bytes", 256 * 1024).lowered_to(1024);
/// Frames that are taken from the queue at once.
static BATCH_MAX: Threshold = Threshold::new("write batch frames", 4096).lowered_to(1);

pub(crate) type FrameWriter = FramedWrite<WriteHalf, LengthDelimitedCodec>;

/// Why a frame was not queued.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum PushError {
    Full,
    Closed,
}

pub(super) struct WriteQueue {
    frames: mpsc::UnboundedSender<Bytes>,
    bytes: Arc<AtomicUsize>,
}

impl WriteQueue {
    /// Returns an empty queue, and the future that writes its frames to `writer`. The future ends
    /// when the queue is dropped or the connection breaks.
    pub(super) fn new(writer: FrameWriter) -> (Self, impl Future<Output = ()>) {
        let (frames, queue) = mpsc::unbounded_channel();
        let bytes = Arc::default();
        (Self { frames, bytes: Arc::clone(&bytes) }, write(writer, queue, bytes))
    }

    pub(super) fn push(&self, frame: Bytes) -> Result<(), PushError> {
        let add = |bytes| Some(bytes + memory(&frame)).filter(|sum| *sum <= QUEUE_MAX_BYTES.get());
        let added = self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.map_err(|_| PushError::Full)?;
        self.frames.send(frame).map_err(|_| PushError::Closed)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.frames.is_closed()
    }
}

fn memory(frame: &Bytes) -> usize {
    frame.len() + FRAME_OVERHEAD_BYTES
}

/// Writes queued frames, with one flush for all that wait.
async fn write(
    mut writer: FrameWriter,
    mut queue: mpsc::UnboundedReceiver<Bytes>,
    bytes: Arc<AtomicUsize>,
) {
    writer.set_backpressure_boundary(WRITE_BUFFER_BYTES.get());

    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, BATCH_MAX.get()).await > 0 {
        for frame in batch.drain(..) {
            let freed = memory(&frame);
            if writer.feed(frame).await.is_err() {
                return;
            }
            bytes.fetch_sub(freed, Ordering::Relaxed);
        }

        if SinkExt::<Bytes>::flush(&mut writer).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_test::{assert_pending, task};

    use super::*;
    use crate::transport::wire;

    #[test]
    fn a_full_queue_refuses_frames_until_it_is_written() {
        let writer = FramedWrite::new(Box::new(tokio::io::sink()) as WriteHalf, wire::frames());
        let (queue, writing) = WriteQueue::new(writer);
        let frame = Bytes::from(vec![0; limits::MESSAGE_MAX_BYTES]);
        let fill = || (0..100).take_while(|_| queue.push(frame.clone()).is_ok()).count();
        assert_eq!(fill(), QUEUE_MAX_BYTES.get() / memory(&frame));
        assert_eq!(queue.push(frame.clone()), Err(PushError::Full));
        let mut writing = task::spawn(writing);
        assert_pending!(writing.poll());
        assert_eq!(fill(), QUEUE_MAX_BYTES.get() / memory(&frame));
    }
}
