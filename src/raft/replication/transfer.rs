//! Transfers of a group's state from one node to another.
//!
//! The node that needs the state pulls it in pieces from a view that the other node [holds
//! open](crate::replication::outgoing), as many at a time as the [`Window`] allows. So both need little memory,
//! whatever the size of the state. A transfer continues after a broken connection, and fails only when nothing arrives
//! for [`SILENCE_MAX`]. The state arrives complete and consistent, is staged beside the current one, and replaces it in
//! one step.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, future::try_join, stream::FuturesOrdered};
use oncekey_storage::state::{ShardStore, Staging};
use oncekey_types::{NodeId, ShardId};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_util::codec::Decoder as _;

use crate::{
    environment::{
        Blocking,
        fault::{BoxError, Fault, FaultSink, chain},
    },
    replication::{
        codec::decode_header,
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

/// Fetches the state of a group from `node` into a staging area of `store`. After an error nothing has changed.
pub(crate) async fn fetch(
    pool: &PeerPool,
    blocking: &Blocking,
    node: NodeId,
    store: &ShardStore,
) -> Result<StagedSnapshot, BoxError> {
    // An earlier attempt may have left almost a whole state on the disk.
    let earlier = store.clone();
    blocking.run(move || earlier.delete_outdated()).await??;
    let (shard, began) = (store.id(), Instant::now());
    let opened = pool.call(node, OpenSnapshot { group: shard }, SILENCE_MAX).await;
    let OpenedSnapshot { transfer, header } =
        opened.map_err(|error| format!("node {node}: {error}"))?;
    let header = decode_header(&header)?;
    if header.is_discarded {
        return Err(format!("node {node} has discarded its replica").into());
    }
    let staging = stage(blocking, store).await?;
    let (pieces, arrived) = mpsc::channel(WAITING_PIECES_MAX);
    let download = Download { pool, node, shard, transfer, received: 0, heard: began };
    let (bytes, staging) =
        try_join(download.run(pieces), write(blocking, shard, staging, arrived)).await?;
    let (index, seconds) = (header.applied_index(), began.elapsed().as_secs());
    tracing::info!(%shard, from = node.0, index, bytes, seconds, "snapshot fetched");
    Ok(StagedSnapshot { staging, header })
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
    /// When the last of them did.
    heard: Instant,
}

impl Download<'_> {
    /// Pulls all pieces, and returns the number of their bytes.
    async fn run(mut self, pieces: mpsc::Sender<Bytes>) -> Result<usize, BoxError> {
        self.heard = Instant::now();
        while let Err(error) = self.pull_rest(&pieces).await {
            if matches!(error, CallError::Refused(_)) || self.heard.elapsed() >= SILENCE_MAX {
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
        let (link, node) = (&self.pool.link(self.node).await?, self.node);
        let (mut window, mut pulls) = (Window::default(), FuturesOrdered::new());
        let (mut asked_up_to, mut reported) = (self.received, (Instant::now(), self.received));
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
            self.heard = Instant::now();
            if self.heard - reported.0 >= REPORT_EVERY {
                let (shard, bytes) = (self.shard, self.received);
                let bytes_per_s = (bytes - reported.1) as u64 / (self.heard - reported.0).as_secs();
                tracing::info!(%shard, from = node.0, bytes, bytes_per_s, "fetching a snapshot");
                reported = (self.heard, bytes);
            }
        }
    }

    fn request(&self, offset: usize, length: usize) -> PullSnapshot {
        PullSnapshot { transfer: self.transfer, offset, length, received: self.received }
    }
}

/// Checks the pieces that arrive, and writes their records.
async fn write(
    blocking: &Blocking,
    shard: ShardId,
    staging: Staging,
    mut arrived: mpsc::Receiver<Bytes>,
) -> Result<Staging, BoxError> {
    let mut writer = (staging, Decoder::of(shard), chunk_frames(), BytesMut::new());
    let mut pieces = Vec::new();
    while arrived.recv_many(&mut pieces, WAITING_PIECES_MAX).await > 0 {
        let pieces = std::mem::take(&mut pieces);
        let write = move || {
            let (staging, decoder, frames, buffer) = &mut writer;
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
    let (staging, decoder, _, rest) = writer;
    if !rest.is_empty() {
        return Err("the snapshot ends within a chunk".into());
    }
    decoder.finish()?;
    Ok(staging)
}

/// Fetches the state of a group, before Raft starts, if the state on disk is older than the purged
/// log. Log and votes are intact, so the node may take part again as soon as it has the state. Asks
/// every known node in turn.
pub(crate) async fn replace_lost_state(
    pool: &Arc<PeerPool>,
    blocking: &Blocking,
    faults: &FaultSink,
    shard: ShardId,
    store: &ShardStore,
    purged: Option<LogId>,
) -> Result<(), Fault> {
    let fault = |error: &dyn std::error::Error| {
        let fault = Fault::new(format!("shard {shard}: {}", chain(error)));
        faults.raise(&fault);
        fault
    };
    tracing::warn!(
        %shard,
        purged = purged.map(|purged| purged.index),
        "the state on disk is older than the purged log: deleting it and fetching a snapshot from \
         another node"
    );
    store.reset().map_err(|error| fault(&error))?;
    loop {
        for node in pool.others().into_keys() {
            match fetch(pool, blocking, node, store).await {
                Ok(fetched) if fetched.header.applied >= purged => {
                    let installed = blocking.run(move || fetched.install()).await;
                    let installed = installed.map_err(|error| fault(&error))?;
                    return installed.map_err(|error| fault(&*error));
                }
                Ok(_) => tracing::debug!(%shard, node = node.0, "the node's state is too old"),
                Err(error) => {
                    tracing::debug!(%shard, node = node.0, %error, "no snapshot from this node")
                }
            }
        }
        if let Some(fault) = faults.current() {
            return Err(fault);
        }
        sleep(RETRY_PAUSE).await;
    }
}
