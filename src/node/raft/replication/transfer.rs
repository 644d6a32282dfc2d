//! Transfers of a group's state from one node to another.
//!
//! The node that needs the state pulls it in pieces from a view that the other node [holds
//! open](crate::replication::outgoing), as many at a time as the [`Window`] allows. So both need
//! little memory, whatever the size of the state. A transfer continues after a broken connection,
//! and fails only when nothing arrives for [`SILENCE_MAX`]. The state arrives complete and
//! consistent, and replaces the current one in one step.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, future::try_join3, stream::FuturesOrdered};
use oncekey_storage::{
    state::{ShardStore, Staging},
    threshold::Threshold,
};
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
        outgoing::{OpenSnapshot, OpenedSnapshot, PullSnapshot, Purpose},
        snapshot::{Decoder, StagedSnapshot, chunk_frames},
        staging_space::Reservation,
        types::LogId,
        window::{WINDOW_MAX_BYTES, WINDOW_MIN_BYTES, Window},
    },
    transport::{link::CallError, pool::PeerPool},
};

/// Time without a reply after which a transfer fails.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Pause before a node is asked again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Pieces that have arrived and wait for the disk.
static WAITING_PIECES_MAX: Threshold = Threshold::new("waiting snapshot pieces", 32).lowered_to(1);
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// A snapshot that another node holds open for this one.
pub(crate) struct Transfer<'a> {
    pool: &'a PeerPool,
    node: NodeId,
    shard: ShardId,
    id: u64,
    pub(crate) header: StateHeader,
    /// About how much disk space a copy takes.
    pub(crate) bytes: u64,
}

impl<'a> Transfer<'a> {
    /// Opens a snapshot on `node` that has the entry `needed`.
    pub(crate) async fn open(
        pool: &'a PeerPool,
        node: NodeId,
        shard: ShardId,
        needed: Option<LogId>,
        purpose: Purpose,
    ) -> Result<Self, BoxError> {
        let opened = pool.call(node, OpenSnapshot { group: shard, purpose }, SILENCE_MAX).await;
        let OpenedSnapshot { transfer: id, header, bytes } =
            opened.map_err(|error| format!("node {node}: {error}"))?;

        let header = decode_header(&header)?;
        if header.applied < needed {
            return Err(format!("the state of node {node} is too old").into());
        }
        Ok(Self { pool, node, shard, id, header, bytes })
    }

    /// Copies the state into a staging area of `store`. After an error nothing has changed.
    pub(crate) async fn copy(
        self,
        blocking: &Blocking,
        store: &ShardStore,
        reservation: Option<&Reservation<'_>>,
    ) -> Result<StagedSnapshot, BoxError> {
        let began = Instant::now();
        let (pieces, arrived) = mpsc::channel(WAITING_PIECES_MAX.get());
        let written = write(blocking, store.clone(), reservation, arrived);
        let (bytes, staging, origin) =
            try_join3(self.download(pieces), written, self.origin()).await?;

        let Self { node, shard, header, .. } = self;
        let index = header.applied_index();
        let seconds = began.elapsed().as_secs();
        tracing::info!(%shard, from = node.0, index, bytes, seconds, "snapshot fetched");
        Ok(StagedSnapshot { staging, header: StateHeader { origin, ..header } })
    }

    /// Lets the source read and verify all its records, without copying them. Fails if the source
    /// is damaged or disputed, as a copy would.
    pub(crate) async fn verify(self) -> Result<(), BoxError> {
        let (pieces, mut arrived) = mpsc::channel(WAITING_PIECES_MAX.get());
        let ignored = async move {
            while arrived.recv().await.is_some() {}
            Ok(())
        };
        try_join3(self.download(pieces), ignored, self.origin()).await.map(drop)
    }

    /// Compares the snapshot's checksum with those of the voters. Fails if a voter has a different
    /// one and no majority confirms the snapshot. Otherwise returns the [`Origin`] of our copy,
    /// which says whether the checksum is independently confirmed or rests on the sender alone.
    ///
    /// The sender verifies its records only against its own checksum, and may have diverged from
    /// the other replicas since it last compared. So we ask the voters ourselves. But we cannot
    /// always require a majority, because the sender may have the last intact replica.
    async fn origin(&self) -> Result<Origin, BoxError> {
        let Self { pool, node, shard, ref header, .. } = *self;
        let checksum = header.checksum_at().ok_or_else(|| format!("node {node} has no replica"))?;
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
    }

    async fn download(&self, pieces: mpsc::Sender<Bytes>) -> Result<usize, BoxError> {
        let Self { pool, node, shard, id: transfer, .. } = *self;
        let last_piece_at = Instant::now();
        Download { pool, node, shard, transfer, received: 0, last_piece_at }.run(pieces).await
    }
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

/// The progress of pulling one snapshot, which survives broken connections.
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
        while let Err(error) = self.pull_rest(&pieces).await {
            if matches!(error, CallError::Refused(_)) || self.last_piece_at.elapsed() >= SILENCE_MAX
            {
                let Self { node, received, .. } = self;
                return Err(format!("node {node}, after {received} bytes: {error}").into());
            }
            sleep(RETRY_PAUSE).await;
        }

        // Send one more pull, only to acknowledge the last byte, which closes the snapshot. If this
        // request is lost, the other node closes the snapshot once it is idle.
        let _ = self.pool.call(self.node, self.request(self.received, 1), RETRY_PAUSE).await;
        Ok(self.received)
    }

    /// Pulls from `received` on, until the end or the first error.
    async fn pull_rest(&mut self, pieces: &mpsc::Sender<Bytes>) -> Result<(), CallError> {
        // Connect first. The pulls are not polled while a piece waits for the disk, so a dial
        // inside one of them would stall.
        let link = &self.pool.link(self.node).await?;
        let node = self.node;
        let mut window = Window::between(WINDOW_MIN_BYTES, WINDOW_MAX_BYTES.get());
        let mut pulls = FuturesOrdered::new();
        let mut asked_up_to = self.received;
        let mut reported_at = Instant::now();
        let mut reported_bytes = self.received;

        loop {
            // Fill the window with pulls, and then wait for the oldest one.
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
    store: ShardStore,
    reservation: Option<&Reservation<'_>>,
    mut arrived: mpsc::Receiver<Bytes>,
) -> Result<Staging, BoxError> {
    let decoder = Decoder::of(store.id());
    let staging = blocking.run(move || store.stage()).await??;
    let mut writer =
        StagingWriter { staging, decoder, frames: chunk_frames(), buffer: BytesMut::new() };

    let mut pieces = Vec::new();
    while arrived.recv_many(&mut pieces, WAITING_PIECES_MAX.get()).await > 0 {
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

        if let Some(reservation) = reservation {
            reservation.note_staged(writer.staging.bytes()).await?;
        }
    }

    let StagingWriter { staging, decoder, buffer, .. } = writer;
    if !buffer.is_empty() {
        return Err("the snapshot ends within a chunk".into());
    }
    decoder.finish()?;
    Ok(staging)
}
