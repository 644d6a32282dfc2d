//! Transfers of a group's state from one node to another.
//!
//! The node that needs the state pulls it in pieces from a view that the other node [holds
//! open](crate::replication::outgoing), as many at a time as the [`Window`] allows. So both need little memory,
//! whatever the size of the state. A transfer continues after a broken connection, and fails only when nothing arrives
//! for [`SILENCE_MAX`]; a repair may cancel it sooner. The state arrives complete and consistent, is staged beside the
//! current one, and replaces it in one step.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, future::try_join3, stream::FuturesOrdered};
use oncekey_storage::state::{ShardStore, Staging};
use oncekey_types::{NodeId, ShardId};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_util::codec::{Decoder as _, LengthDelimitedCodec};

use crate::{
    environment::{
        Blocking,
        fault::{BoxError, chain},
    },
    replication::{
        codec::{StateHeader, decode_header},
        comparison::{Comparison, Origin},
        outgoing::{OpenSnapshot, OpenedSnapshot, PullSnapshot},
        snapshot::{Decoder, StagedSnapshot, chunk_frames},
        types::LogId,
        window::Window,
    },
    transport::{link::CallError, pool::PeerPool},
};

/// Time without a reply after which a transfer fails.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Pause before a node is asked again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Pieces that have arrived and wait for the disk.
const WAITING_PIECES_MAX: usize = 32;
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Fetches the state of a group from `node` into a staging area of `store`. It must have the entry `needed`. After an
/// error nothing has changed.
pub(crate) async fn fetch(
    pool: &PeerPool,
    blocking: &Blocking,
    node: NodeId,
    store: &ShardStore,
    needed: Option<LogId>,
) -> Result<StagedSnapshot, BoxError> {
    // An earlier attempt may have left almost a whole state on the disk.
    let earlier = store.clone();
    blocking.run(move || earlier.delete_outdated()).await??;
    let shard = store.id();
    let began = Instant::now();
    let (transfer, header) = open(pool, node, shard, needed).await?;
    let checksum = header.checksum_at().ok_or_else(|| format!("node {node} has no replica"))?;
    // The sender verifies its records against its checksum, but it may have diverged since its last comparison. A
    // majority cannot be demanded here, because the sender may have the last intact replica.
    let origin = async {
        let others = pool.others();
        let comparison = Comparison::new(node, checksum, header.origin, &header.membership);
        let comparison = comparison.ask(pool, shard, |voter| others.contains_key(&voter)).await;
        if comparison.is_contradicted() {
            return Err(format!("the state of node {node} is disputed: {comparison}").into());
        }
        if comparison.is_corroborated() {
            Ok(Origin::Independent)
        } else {
            Ok(Origin::CopyOf(header.origin.source(node)))
        }
    };
    let staging = stage(blocking, store).await?;
    let (pieces, arrived) = mpsc::channel(WAITING_PIECES_MAX);
    let download = Download { pool, node, shard, transfer, received: 0, last_piece_at: began };
    let written = write(blocking, shard, staging, arrived);
    let (bytes, staging, origin) = try_join3(download.run(pieces), written, origin).await?;
    let index = header.applied_index();
    let seconds = began.elapsed().as_secs();
    tracing::info!(%shard, from = node.0, index, bytes, seconds, "snapshot fetched");
    Ok(StagedSnapshot { staging, header: StateHeader { origin, ..header } })
}

/// Opens a snapshot on `node` that has the entry `needed`. Returns the number of its transfer, and its header.
pub(crate) async fn open(
    pool: &PeerPool,
    node: NodeId,
    group: ShardId,
    needed: Option<LogId>,
) -> Result<(u64, StateHeader), BoxError> {
    let opened = pool.call(node, OpenSnapshot { group }, SILENCE_MAX).await;
    let OpenedSnapshot { transfer, header } =
        opened.map_err(|error| format!("node {node}: {error}"))?;
    let header = decode_header(&header)?;
    if header.applied < needed {
        return Err(format!("the state of node {node} is too old").into());
    }
    Ok((transfer, header))
}

/// Makes an `attempt` with each of `nodes` until one succeeds. The error says why each has failed.
pub(crate) async fn from_any<T, F: Future<Output = Result<T, BoxError>>>(
    nodes: Vec<NodeId>,
    attempt: impl Fn(NodeId) -> F,
) -> Result<T, BoxError> {
    if nodes.is_empty() {
        return Err("no other node answers".into());
    }
    let mut failures = Vec::new();
    for node in nodes {
        match attempt(node).await {
            Ok(value) => return Ok(value),
            Err(error) => failures.push(chain(&*error)),
        }
    }
    Err(failures.join("; ").into())
}

pub(crate) async fn stage(blocking: &Blocking, store: &ShardStore) -> Result<Staging, BoxError> {
    let store = store.clone();
    Ok(blocking.run(move || store.stage()).await??)
}

struct Download<'a> {
    pool: &'a PeerPool,
    node: NodeId,
    shard: ShardId,
    transfer: u64,
    /// The number of bytes that have arrived.
    received: usize,
    /// When the last piece arrived.
    last_piece_at: Instant,
}

impl Download<'_> {
    /// Pulls all pieces, and returns the number of their bytes.
    async fn run(mut self, pieces: mpsc::Sender<Bytes>) -> Result<usize, BoxError> {
        self.last_piece_at = Instant::now();
        while let Err(error) = self.pull_rest(&pieces).await {
            if matches!(error, CallError::Refused(_)) || self.last_piece_at.elapsed() >= SILENCE_MAX
            {
                let Self { node, received, .. } = self;
                return Err(format!("node {node}, after {received} bytes: {error}").into());
            }
            sleep(RETRY_PAUSE).await;
        }
        // This closes the snapshot. If it gets lost, the other node does so when the snapshot is idle.
        let _ = self.pool.call(self.node, self.request(self.received, 1), RETRY_PAUSE).await;
        Ok(self.received)
    }

    /// Pulls from `received` on, until the end or the first error.
    async fn pull_rest(&mut self, pieces: &mpsc::Sender<Bytes>) -> Result<(), CallError> {
        // The pulls are not polled while a piece waits for the disk, so none of them may be the one that dials.
        let link = &self.pool.link(self.node).await?;
        let node = self.node;
        let mut window = Window::default();
        let mut pulls = FuturesOrdered::new();
        let mut asked_up_to = self.received;
        let mut reported_at = Instant::now();
        let mut reported_bytes = self.received;
        loop {
            while let Some(length) = window.next_piece(asked_up_to - self.received) {
                let request = self.request(asked_up_to, length);
                asked_up_to += length;
                pulls.push_back(async move {
                    let asked = Instant::now();
                    let piece = link.call(request, SILENCE_MAX).await?;
                    Ok::<_, CallError>((piece, length, asked.elapsed()))
                });
            }
            let (piece, length, took) = pulls.next().await.ok_or(CallError::Closed)??;
            if piece.len() > length {
                return Err(CallError::Refused("a piece of the snapshot is too long".to_owned()));
            }
            window.note_reply(length, took);
            self.received += piece.len();
            let is_last = piece.len() < length;
            // If writing has failed, its error ends the transfer.
            if pieces.send(piece).await.is_err() || is_last {
                return Ok(());
            }
            self.last_piece_at = Instant::now();
            if self.last_piece_at - reported_at >= REPORT_EVERY {
                let shard = self.shard;
                let bytes = self.received;
                let bytes_per_s =
                    (bytes - reported_bytes) as u64 / (self.last_piece_at - reported_at).as_secs();
                tracing::info!(%shard, from = node.0, bytes, bytes_per_s, "fetching a snapshot");
                reported_at = self.last_piece_at;
                reported_bytes = bytes;
            }
        }
    }

    fn request(&self, offset: usize, length: usize) -> PullSnapshot {
        PullSnapshot { transfer: self.transfer, offset, length, received: self.received }
    }
}

/// The state of [`write()`], which moves to a blocking thread and back.
struct StagingWriter {
    staging: Staging,
    decoder: Decoder,
    frames: LengthDelimitedCodec,
    /// The start of a chunk that has not arrived completely.
    buffer: BytesMut,
}

/// Checks the pieces that arrive, and writes their records.
async fn write(
    blocking: &Blocking,
    shard: ShardId,
    staging: Staging,
    mut arrived: mpsc::Receiver<Bytes>,
) -> Result<Staging, BoxError> {
    let mut writer = StagingWriter {
        staging,
        decoder: Decoder::of(shard),
        frames: chunk_frames(),
        buffer: BytesMut::new(),
    };
    let mut pieces = Vec::new();
    while arrived.recv_many(&mut pieces, WAITING_PIECES_MAX).await > 0 {
        let pieces = std::mem::take(&mut pieces);
        let write = move || {
            let StagingWriter { staging, decoder, frames, buffer } = &mut writer;
            for piece in pieces {
                buffer.extend_from_slice(&piece);
                while let Some(chunk) = frames.decode(buffer)? {
                    staging.put(decoder.push(&chunk)?)?;
                }
            }
            Ok::<_, BoxError>(writer)
        };
        writer = blocking.run(write).await??;
    }
    let StagingWriter { staging, decoder, buffer, .. } = writer;
    if !buffer.is_empty() {
        return Err("the snapshot ends within a chunk".into());
    }
    decoder.finish()?;
    Ok(staging)
}
