//! Transfers of a group's state from one node to another.
//!
//! The node that needs the state pulls it in chunks from a view that the other node holds open. So
//! both need little memory, whatever the size of the state. The state arrives complete and
//! consistent, is staged beside the current one, and replaces it in one step.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use oncekey_storage::state::{Record, ShardStore, ShardView, Staging};
use oncekey_types::{NodeId, ShardId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    environment::{
        Blocking,
        fault::{BoxError, Fault, FaultSink, chain},
    },
    replication::{
        codec::decode_header,
        snapshot::{Decoder, Encoder, Fetched},
        types::LogId,
    },
    transport::{link::CallError, pool::PeerPool},
};

/// Maximum number of snapshots that a node holds open for others.
const OPEN_MAX: usize = 64;
/// Idle time after which an open snapshot is dropped.
const IDLE_MAX: Duration = Duration::from_secs(60);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause before all nodes are asked again.
const RESTORE_PAUSE: Duration = Duration::from_millis(200);

/// Opens a snapshot of a group's state, for [`PullSnapshot`].
#[derive(Serialize, Deserialize)]
pub(crate) struct OpenSnapshot {
    pub(crate) group: ShardId,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct OpenedSnapshot {
    pub(crate) transfer: u64,
    pub(crate) header: Bytes,
}

/// The next chunk of an opened snapshot; none after the last.
#[derive(Serialize, Deserialize)]
pub(crate) struct PullSnapshot {
    pub(crate) transfer: u64,
}

/// Nothing has changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot fetch a snapshot: {reason}")]
pub(crate) struct FetchError {
    reason: String,
}

/// Fetches the state of `shard` from `node` into a staging area of `space`.
pub(crate) async fn fetch(
    pool: &PeerPool,
    blocking: &Blocking,
    node: u64,
    shard: ShardId,
    space: &ShardStore,
) -> Result<Fetched, FetchError> {
    let failed = |reason: String| FetchError { reason };
    let unanswered = |error: CallError| failed(format!("node {node}: {error}"));
    let opened = pool.call(node, OpenSnapshot { group: shard }, CHUNK_TIMEOUT).await;
    let OpenedSnapshot { transfer, header } = opened.map_err(unanswered)?;
    let header = decode_header(&header).map_err(|error| failed(error.to_string()))?;
    let mut staging = space.stage();
    let mut decoder = Decoder::of(shard);
    let (mut chunks, mut bytes) = (0u64, 0u64);
    while let Some(chunk) =
        pool.call(node, PullSnapshot { transfer }, CHUNK_TIMEOUT).await.map_err(unanswered)?
    {
        (chunks, bytes) = (chunks + 1, bytes + chunk.len() as u64);
        let records = decoder.push(&chunk).map_err(|error| failed(chain(&*error)))?;
        let put = put(blocking, staging, records).await;
        staging = put.map_err(|error| failed(chain(&*error)))?;
    }
    decoder.finish().map_err(|error| failed(chain(&*error)))?;
    let index = header.applied_index();
    tracing::info!(%shard, from = node, index, chunks, bytes, "snapshot fetched");
    Ok(Fetched { staging, header })
}

async fn put(
    blocking: &Blocking,
    mut staging: Staging,
    records: Vec<Record>,
) -> Result<Staging, BoxError> {
    let put = move || {
        staging.put(records)?;
        Ok(staging)
    };
    blocking.run(put).await?
}

/// Fetches the state of a group, before Raft starts, if the state on disk is older than the purged
/// log. Log and votes are intact, so the node may take part again as soon as it has the state. Asks
/// every known node in turn.
pub(crate) async fn restore(
    pool: &Arc<PeerPool>,
    blocking: &Blocking,
    faults: &FaultSink,
    shard: ShardId,
    space: &ShardStore,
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
    space.reset().map_err(|error| fault(&error))?;
    loop {
        for node in pool.others().into_keys() {
            match fetch(pool, blocking, node, shard, space).await {
                Ok(fetched) if fetched.header.applied >= purged => {
                    let installed = blocking.run(move || fetched.install()).await;
                    let installed = installed.map_err(|error| fault(&error))?;
                    return installed.map_err(|error| fault(&*error));
                }
                Ok(_) => tracing::debug!(%shard, node, "the node's state is too old"),
                Err(error) => tracing::debug!(%shard, node, %error, "no snapshot from this node"),
            }
        }
        if let Some(fault) = faults.current() {
            return Err(fault);
        }
        tokio::time::sleep(RESTORE_PAUSE).await;
    }
}

/// Snapshots that other nodes pull. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct SnapshotTransfers {
    open: Arc<Mutex<BTreeMap<u64, Arc<Mutex<Transfer>>>>>,
}

struct Transfer {
    by: NodeId,
    view: ShardView,
    encoder: Encoder,
    used: Instant,
}

impl SnapshotTransfers {
    /// Opens a view of `space`, that of `shard`, for the node `by`. Blocks.
    pub(crate) fn open(
        &self,
        by: NodeId,
        shard: ShardId,
        space: &ShardStore,
    ) -> Result<OpenedSnapshot, BoxError> {
        let view = space.view()?;
        let header = view.header()?.ok_or("the shard has no state yet")?;
        let transfer = Transfer { by, view, encoder: Encoder::of(shard), used: Instant::now() };
        let mut open = self.open.lock();
        if open.len() >= OPEN_MAX {
            return Err("too many snapshots are open".into());
        }
        let number = rand::random();
        open.insert(number, Arc::new(Mutex::new(transfer)));
        Ok(OpenedSnapshot { transfer: number, header: header.into() })
    }

    /// The next chunk of a snapshot; closes it at the end. Blocks.
    pub(crate) fn pull(&self, by: NodeId, number: u64) -> Result<Option<Bytes>, BoxError> {
        let transfer =
            self.open.lock().get(&number).cloned().ok_or("the snapshot is no longer open")?;
        let mut transfer = transfer.lock();
        if transfer.by != by {
            return Err("the snapshot is open for another node".into());
        }
        let Transfer { view, encoder, used, .. } = &mut *transfer;
        *used = Instant::now();
        let chunk = encoder.next_chunk(view)?;
        if chunk.is_none() {
            self.open.lock().remove(&number);
        }
        Ok(chunk.map(Into::into))
    }

    pub(crate) fn drop_idle(&self) {
        self.open.lock().retain(|_, transfer| {
            transfer.try_lock().is_none_or(|transfer| transfer.used.elapsed() < IDLE_MAX)
        });
    }
}
