//! The snapshots that other nodes pull from this one.
//!
//! A snapshot is a stream of chunks, each prefixed with its length. A pull requests a range of that
//! stream, and the sender keeps the bytes until a later pull says that they have arrived. So pulls
//! may overlap, and may be repeated after a connection broke.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::{Buf as _, Bytes, BytesMut};
use oncekey_storage::{
    disk::DiskSpace,
    state::{ShardStore, ShardView},
};
use oncekey_types::{NodeId, ShardId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::codec::Encoder as _;

use crate::{
    environment::{Blocking, fault::BoxError},
    replication::{
        codec::encode_header,
        integrity::Integrity,
        records::view_header,
        snapshot::{Encoder, chunk_frames},
        window::{PIECE_MAX_BYTES, WINDOW_MAX_BYTES},
    },
};

/// Maximum number of snapshots that a node holds open for others.
const OPEN_MAX: usize = 64;
/// Idle time after which an open snapshot is dropped.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How many bytes from the start of each chunk are sent for [`Purpose::Verify`].
const PROGRESS_BYTES: usize = 4096;

/// Opens a snapshot of a group's state, for [`PullSnapshot`]. It replaces any snapshot of that
/// group that the requesting node has opened before.
#[derive(Serialize, Deserialize)]
pub(crate) struct OpenSnapshot {
    pub(crate) group: ShardId,
    pub(crate) purpose: Purpose,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    Copy,
    /// The sender reads and verifies all records as for a copy. It sends only the start of each
    /// chunk, as a sign of progress.
    Verify,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct OpenedSnapshot {
    pub(crate) transfer: u64,
    pub(crate) header: Bytes,
    /// About how much disk space a copy takes.
    pub(crate) bytes: u64,
}

/// Asks for a piece of an opened snapshot. The reply is shorter than `length` only at the end.
#[derive(Serialize, Deserialize)]
pub(crate) struct PullSnapshot {
    pub(crate) transfer: u64,
    pub(crate) offset: usize,
    pub(crate) length: usize,
    /// Acknowledges the bytes before this offset. The sender closes the snapshot once the whole
    /// stream is acknowledged.
    pub(crate) received: usize,
}

/// The snapshots that this node holds open, by the id of their transfer. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct SnapshotTransfers {
    open: Arc<Mutex<BTreeMap<u64, SnapshotTransfer>>>,
}

struct SnapshotTransfer {
    shard: ShardId,
    /// The node that pulls the snapshot.
    by: NodeId,
    integrity: Arc<Integrity>,
    used: Instant,
    /// The snapshot is closed when the disk has fewer free bytes than this. It is `None` until the
    /// first check of the disk sets it.
    free_min: Option<u64>,
    /// An async mutex, so that pulls get the stream in the order of their arrival and block no
    /// thread while they wait.
    source: Arc<tokio::sync::Mutex<SnapshotStream>>,
}

struct SnapshotStream {
    integrity: Arc<Integrity>,
    view: ShardView,
    encoder: Encoder,
    purpose: Purpose,
    /// The bytes that have been read from the view, and that the receiver has not acknowledged.
    buffer: BytesMut,
    /// The offset of `buffer` in the stream.
    start: usize,
}

impl SnapshotTransfers {
    /// Opens a snapshot of `store` for the node `by`. This blocks the calling thread.
    pub(crate) fn open(
        &self,
        by: NodeId,
        store: &ShardStore,
        integrity: Arc<Integrity>,
        purpose: Purpose,
    ) -> Result<OpenedSnapshot, BoxError> {
        integrity.check_may_copy()?;

        let shard = store.id();
        let view = integrity.observe(store.view())?;
        let header = integrity.observe(view_header(&view))?;
        if header.checksum_at().is_none() {
            return Err("it has no replica of the shard".into());
        }

        let encoder = integrity.observe(Encoder::of(shard, &view))?;
        let source = SnapshotStream {
            integrity: Arc::clone(&integrity),
            view,
            encoder,
            purpose,
            buffer: BytesMut::new(),
            start: 0,
        };

        let mut open = self.open.lock();
        open.retain(|_, other| (other.shard, other.by) != (shard, by));
        if open.len() >= OPEN_MAX {
            return Err("too many snapshots are open".into());
        }
        let id = rand::random();
        let source = Arc::new(source.into());
        open.insert(
            id,
            SnapshotTransfer { shard, by, integrity, used: Instant::now(), free_min: None, source },
        );

        let header = encode_header(&header)?;
        Ok(OpenedSnapshot { transfer: id, header, bytes: store.live_bytes() })
    }

    /// Answers a [`PullSnapshot`] from the node `by`.
    pub(crate) async fn pull(
        &self,
        by: NodeId,
        pull: PullSnapshot,
        blocking: &Blocking,
    ) -> Result<Bytes, BoxError> {
        let id = pull.transfer;
        let source = {
            let mut open = self.open.lock();
            let transfer = open.get_mut(&id).filter(|transfer| transfer.by == by);
            let transfer = transfer.ok_or("the snapshot is no longer open")?;
            transfer.used = Instant::now();
            Arc::clone(&transfer.source)
        };
        let mut source = source.lock_owned().await;

        // A piece that is already buffered is returned at once, without using the pool of blocking
        // threads. Otherwise, on a busy machine, each pull would wait in turn for a thread. The
        // receiver would mistake that delay for congestion and ask for smaller pieces, each of
        // which would wait just as long.
        let is_buffered = source.has_buffered(&pull);
        let mut read = move || (source.read(&pull), source.buffer.is_empty());
        let (piece, has_all_arrived) =
            if is_buffered { read() } else { blocking.run(read).await? };

        // A failed snapshot is closed as well, because its stream would lack records if it went on.
        if piece.is_err() || has_all_arrived {
            self.open.lock().remove(&id);
        }
        piece
    }

    /// Closes the snapshots that nobody pulls, those of damaged replicas, and those that are about
    /// to fill the `disk`.
    ///
    /// An open snapshot costs disk space, because it pins the files that the engine has replaced
    /// since it was opened.
    pub(crate) fn close_idle_or_costly(&self, disk: DiskSpace) {
        self.open.lock().retain(|_, transfer| {
            let free_min = *transfer.free_min.get_or_insert(disk.reserve().min(disk.free) / 2);
            transfer.used.elapsed() < IDLE_MAX
                && !transfer.integrity.is_damaged()
                && disk.free >= free_min
        });
    }
}

impl SnapshotStream {
    fn has_buffered(&self, pull: &PullSnapshot) -> bool {
        pull.offset.saturating_add(pull.length) <= self.start + self.buffer.len()
    }

    /// Reads the piece that `pull` asks for. Blocks, unless the piece is buffered.
    fn read(&mut self, pull: &PullSnapshot) -> Result<Bytes, BoxError> {
        self.integrity.check_may_copy()?;

        // Drop the bytes that the receiver has acknowledged.
        let arrived = pull.received.saturating_sub(self.start).min(self.buffer.len());
        self.buffer.advance(arrived);
        self.start += arrived;

        // The pull asks for bytes that are already acknowledged. It was delayed on a broken
        // connection, and the receiver has got them on a new one, so nobody needs the reply.
        let Some(from) = pull.offset.checked_sub(self.start) else { return Ok(Bytes::new()) };
        if from > WINDOW_MAX_BYTES.get() || pull.length > PIECE_MAX_BYTES {
            return Err("the node asks for too much of the snapshot at once".into());
        }

        let to = from + pull.length;
        while self.buffer.len() < to
            && let Some(mut chunk) = self.integrity.observe(self.encoder.next_chunk(&self.view))?
        {
            if self.purpose == Purpose::Verify {
                chunk.truncate(PROGRESS_BYTES);
            }
            chunk_frames().encode(Bytes::from(chunk), &mut self.buffer)?;
        }

        let end = self.buffer.len();
        Ok(Bytes::copy_from_slice(&self.buffer[from.min(end)..to.min(end)]))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::pending};
    use oncekey_storage::state::{MemoryState, StateEngine};

    use super::*;
    use crate::environment::fault::FaultSink;

    #[tokio::test]
    async fn a_buffered_piece_waits_for_no_thread() {
        let shard = ShardId::FIRST;
        let by = NodeId(2);
        let engine = StateEngine::in_memory(&MemoryState::new(), 1 << 20);
        let integrity = Arc::new(Integrity::new(shard, FaultSink::default()));
        let source = Arc::new(tokio::sync::Mutex::new(SnapshotStream {
            integrity: Arc::clone(&integrity),
            view: engine.shard(shard).unwrap().view().unwrap(),
            encoder: Encoder::Membership { is_done: true },
            purpose: Purpose::Copy,
            buffer: BytesMut::zeroed(10),
            start: 0,
        }));
        let transfer =
            SnapshotTransfer { shard, by, integrity, used: Instant::now(), free_min: None, source };
        let transfers = SnapshotTransfers::default();
        transfers.open.lock().insert(1, transfer);

        let busy = Blocking::Inline(Arc::new(|_| pending().boxed()));
        let pull = |length| PullSnapshot { transfer: 1, offset: 4, length, received: 4 };
        assert_eq!(transfers.pull(by, pull(6), &busy).now_or_never().unwrap().unwrap().len(), 6);
        assert!(transfers.pull(by, pull(7), &busy).now_or_never().is_none());
    }
}
